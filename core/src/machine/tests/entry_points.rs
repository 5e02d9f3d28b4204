//! Each folder of the machine lists its entry points in its `mod.rs`, and keeps its other methods private.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The entry points of all folders. Lower it when one goes. Before you raise it, try to move the caller instead.
const MAX_ENTRY_POINTS: usize = 402;

/// The types to which every folder adds methods. The `pub` methods of `Machine` are the crate's API, and not listed.
const SHARED_TYPES: [&str; 4] = ["Task", "Local", "Env", "Machine"];

/// A file's name, a type and a method.
type Method = (String, String, String);

fn children(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

fn folders() -> Vec<PathBuf> {
    let machine = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/machine");
    children(&machine).filter(|path| path.is_dir() && !path.ends_with("tests")).collect()
}

/// The methods that code outside a file's folder can call. Relies on rustfmt's layout.
fn exposed_in(file: &str, source: &str) -> Vec<Method> {
    let (mut found, mut shared_type, mut previous) = (Vec::new(), None, "");
    for line in source.lines() {
        if let Some(header) = line.strip_prefix("impl ") {
            let name = header.trim_end_matches(" {").rsplit("::").next();
            shared_type = name.filter(|name| SHARED_TYPES.contains(name));
        } else if line == "}" {
            shared_type = None;
        } else if let Some(shared_type) = shared_type
            && let Some((prefix, rest)) = line.split_once(" fn ")
            && let Some(visibility) = prefix.strip_prefix("    pub")
        {
            let is_api = shared_type == "Machine" && !visibility.starts_with('(');
            let is_private = visibility.starts_with("(super)") && file != "mod.rs";
            if !(is_api || is_private || previous.trim() == "#[cfg(test)]") {
                let name = rest.split(['(', '<']).next().unwrap();
                found.push((file.to_owned(), shared_type.to_owned(), name.to_owned()));
            }
        }
        previous = line;
    }
    found
}

/// The methods under the heading "Entry points" of a module's comment.
fn listed_in(source: &str) -> BTreeSet<Method> {
    let comment = source.lines().map_while(|line| line.strip_prefix("//!")).collect::<String>();
    let (_, list) = comment.split_once("# Entry points").expect("a list of entry points");
    let mut found = BTreeSet::new();
    for item in list.split(" - ").skip(1) {
        let mut quoted = item.split('`').skip(1).step_by(2);
        let file = quoted.next().unwrap();
        for (shared_type, names) in quoted.map(|group| group.split_once("::").unwrap()) {
            let names = names.trim_matches(['{', '}']).split(',').map(str::trim);
            found.extend(names.map(|it| (file.to_owned(), shared_type.to_owned(), it.to_owned())));
        }
    }
    found
}

fn exposed_by(folder: &Path) -> BTreeSet<Method> {
    let methods = |path: PathBuf| {
        exposed_in(path.file_name().unwrap().to_str().unwrap(), &fs::read_to_string(&path).unwrap())
    };
    children(folder).filter(|path| path.is_file()).flat_map(methods).collect()
}

#[test]
fn each_folder_lists_exactly_the_methods_that_it_exposes() {
    assert!(folders().len() >= 8);
    for folder in folders() {
        let listed = listed_in(&fs::read_to_string(folder.join("mod.rs")).unwrap());
        let exposed = exposed_by(&folder);
        let (unlisted, missing) = (&exposed - &listed, &listed - &exposed);
        assert!(unlisted.is_empty(), "{folder:?}: list these, or make them private: {unlisted:?}");
        assert!(missing.is_empty(), "{folder:?}: listed, but not exposed: {missing:?}");
    }
}

#[test]
fn entry_points_stay_within_their_budget() {
    let count: usize = folders().iter().map(|folder| exposed_by(folder).len()).sum();
    assert!(count <= MAX_ENTRY_POINTS, "{count} entry points");
}

#[test]
fn a_method_is_exposed_if_its_visibility_reaches_beyond_the_folder() {
    let source = [
        "impl Machine {",
        "    pub fn api() {}",
        "    pub(crate) const fn wide<T>() {}",
        "    pub(super) fn narrow() {}",
        "    fn private() {}",
        "}",
        "impl OwnType {",
        "    pub(crate) fn own() {}",
        "}",
    ];
    let names = |file| exposed_in(file, &source.join("\n")).into_iter().map(|(.., name)| name);
    assert!(names("rule.rs").eq(["wide"]));
    assert!(names("mod.rs").eq(["wide", "narrow"]));
}
