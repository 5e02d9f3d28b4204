//! The source keeps the layout that ARCHITECTURE.md describes.

#![allow(clippy::unwrap_used)]

#[path = "layers/source.rs"]
mod source;

use std::sync::LazyLock;

use self::source::{Crate, File};

static LIBRARY: LazyLock<Crate> = LazyLock::new(Crate::library);

/// From the top. Imports point down, and every other module of `src` is below all of these.
const LAYERS: [&str; 18] = [
    "testing",
    "actor",
    "flow",
    "node/startup",
    "node/api",
    "node/messaging",
    "node/backend",
    "node/control",
    "node/shared",
    "node/wire",
    "inspect",
    "task",
    "registry",
    "messaging",
    "store",
    "checkpoint",
    "gossip",
    "link",
];

/// These run on the caller's runtime, and reach `node/control` only through `node/shared`.
const CALLERS: [&str; 3] = ["node/api", "node/messaging", "node/backend"];

/// The files that only re-export, and so name every layer.
const FRONTS: [&str; 3] = ["lib.rs", "public.rs", "node/mod.rs"];

/// Types, and the only folders that may add methods to them.
const HOMES: [(&str, &[&str]); 2] =
    [("Control", &["node/control/"]), ("Node", &["node/api/", "node/startup/"])];

/// The ways to ask whether a node has a store, or whether a task is in it.
const STORE_QUESTIONS: [&[&str]; 5] = [
    &["has_store"],
    &["uses_store"],
    &["is_listed_by_store"],
    &[".", "store_driver"],
    &[".", "in_store"],
];

/// The parts of `node` that may ask, and why. All others call a method of `Backend`.
const MAY_ASK: [(&str, &str); 8] = [
    ("node/startup/", "builds the store's client"),
    ("node/backend/", "gives the answer"),
    ("node/messaging/", "looks for the events and answers of a task that no node has"),
    ("node/shared/records.rs", "defines which tasks the store lists, for both threads"),
    ("node/control/store/", "polls and writes the store, on the control thread"),
    ("node/control/requests.rs", "sends no peer a tombstone that only caches a row"),
    ("node/control/pauses.rs", "must not obey the peers' pauses over those of the store"),
    ("node/control/inspect/", "omits the tasks that the store lists, and names the store in `why`"),
];

/// The layer of a module or an item, by its path from the crate's root.
fn layer(path: &[String]) -> String {
    let depth = if path.first().is_some_and(|top| top == "node") { 2 } else { 1 };
    path[..depth.min(path.len())].join("/")
}

fn may_import(from: &str, to: &str) -> bool {
    let depth = |layer| LAYERS.iter().position(|it| *it == layer).unwrap_or(LAYERS.len());
    // A call asks the backend where its task is, and the queue's backend calls the queue's task.
    let are_peers = (from, to) == ("node/backend", "node/messaging");
    (depth(from) <= depth(to) || are_peers) && !(CALLERS.contains(&from) && to == "node/control")
}

fn forbidden_imports(library: &Crate) -> Vec<String> {
    let mut found = Vec::new();
    for file in library.files.iter().filter(|file| !FRONTS.contains(&file.name.as_str())) {
        let from = layer(&file.module);
        let forbidden =
            library.imports(file).into_iter().filter(|to| !may_import(&from, &layer(to)));
        found.extend(forbidden.map(|to| format!("{}: {}", file.name, to.join("::"))));
    }
    found
}

fn misplaced_impls(library: &Crate) -> Vec<String> {
    let mut found = Vec::new();
    for file in library.files.iter().filter(|file| file.name.starts_with("node/")) {
        for (name, homes) in HOMES {
            if file.implements(name) && !homes.iter().any(|home| file.name.starts_with(home)) {
                found.push(format!("{}: impl {name}", file.name));
            }
        }
    }
    found
}

/// The files of `node` that ask about the store.
fn askers(library: &Crate) -> Vec<&str> {
    let asks = |file: &&File| STORE_QUESTIONS.iter().any(|tokens| file.contains(tokens));
    let files = library.files.iter().filter(|file| file.name.starts_with("node/"));
    files.filter(asks).map(|file| file.name.as_str()).collect()
}

#[test]
fn imports_point_down_and_callers_do_not_import_the_control_thread() {
    assert!(LIBRARY.files.len() > 100, "{} files", LIBRARY.files.len());
    assert_eq!(forbidden_imports(&LIBRARY), [""; 0]);
}

#[test]
fn each_file_of_the_node_is_in_a_layer() {
    for file in LIBRARY.files.iter().filter(|file| file.name.starts_with("node/")) {
        let is_listed = LAYERS.contains(&layer(&file.module).as_str());
        assert!(is_listed || FRONTS.contains(&file.name.as_str()), "{}", file.name);
    }
}

#[test]
fn methods_are_on_the_side_of_their_type() {
    assert_eq!(misplaced_impls(&LIBRARY), [""; 0]);
}

#[test]
fn only_the_backend_and_a_few_listed_parts_ask_about_the_store() {
    let mut askers = askers(&LIBRARY);
    for (part, reason) in MAY_ASK {
        let asking = askers.extract_if(.., |name| name.starts_with(part)).count();
        assert!(asking > 0, "{part} no longer asks: remove it from the list ({reason})");
    }
    assert_eq!(askers, [""; 0], "add a method to `Operations` or `Inspection` instead");
}

/// A small crate with one file under test.
fn crate_with(name: &str, text: &str) -> Crate {
    Crate::of([
        ("lib.rs", "mod node; mod public; pub use self::public::*;"),
        ("public.rs", "pub mod tasks { pub use crate::node::Node; }"),
        ("node/mod.rs", "mod api; mod control; pub use api::Node; use self::control::Control;"),
        (name, text),
    ])
}

#[test]
fn a_forbidden_import_is_found_however_it_is_written() {
    for (name, text, expected) in [
        ("messaging/a.rs", "use crate::node::wire;", "node::wire"),
        ("node/api/a.rs", "use crate::node::control::Control;", "node::control::Control"),
        ("node/api/a.rs", "use crate::node::Control;", "node::control::Control"),
        ("node/backend/mod.rs", "use super::control::*;", "node::control"),
        ("node/backend/a.rs", "use super::super::{shared, api::{self as up}};", "node::api"),
        (
            "node/shared/a.rs",
            "use crate::{\nlink::Class,\nnode::{wire, Node},\n};",
            "node::api::Node",
        ),
        ("node/shared/a.rs", "fn f(_: &crate::tasks::Node) {}", "node::api::Node"),
        ("node/shared/a.rs", "use crate::node as n; fn f() { n::api::f::<u8>() }", "node::api::f"),
        ("node/control/mod.rs", "use super::*; fn f(_: Node) {}", "node::api::Node"),
        ("node/wire/mod.rs", "mod inner { use super::super::shared; }", "node::shared"),
        ("node/wire/a.rs", "mod tests { fn f() {} } use crate::node::api;", "node::api"),
        ("node/wire/a.rs", "const Q: char = '\"'; use crate::node::api;", "node::api"),
    ] {
        let found = forbidden_imports(&crate_with(name, text));
        assert_eq!(found, [format!("{name}: {expected}")], "{text}");
    }
}

#[test]
fn comments_strings_unit_tests_and_downward_imports_are_allowed() {
    let text = r#"
        use crate::node::wire::Query; // crate::node::api
        const TEXT: &str = "\" crate::node::api";
        mod tests { use crate::node::Node; }
    "#;
    assert_eq!(forbidden_imports(&crate_with("node/shared/a.rs", text)), [""; 0]);
}

#[test]
fn a_misplaced_impl_and_a_question_about_the_store_are_found() {
    let library = crate_with("node/startup/a.rs", "impl Node {} impl Drop for control::Control {}");
    assert_eq!(misplaced_impls(&library), ["node/startup/a.rs: impl Control"]);
    let library = crate_with("node/control/a.rs", "impl Node {}");
    assert_eq!(misplaced_impls(&library), ["node/control/a.rs: impl Node"]);
    let library = crate_with("node/api/a.rs", "fn f(it: &Entry) -> bool { it\n.in_store }");
    assert_eq!(askers(&library), ["node/api/a.rs"]);
}
