//! The pages show code that is built, and their lists are complete.

#![allow(clippy::unwrap_used, clippy::expect_used)]

#[path = "fixtures/snippets.rs"]
#[allow(dead_code, reason = "compiled, not run")]
mod snippets;

const README: &str = include_str!("../README.md");
const DEPLOYING: &str = concat!(
    include_str!("../docs/operations/deploying.md"),
    include_str!("../docs/operations/placement.md"),
    include_str!("../docs/reference/settings.md"),
);
const NAMES: &str =
    concat!(include_str!("../docs/guides/names.md"), include_str!("../docs/guides/messages.md"));
const EVENTS: &str = include_str!("../docs/reference/events.md");
const METRICS: &str = include_str!("../docs/reference/metrics.md");
const QUICKSTART: &str = include_str!("../examples/quickstart.rs");
const SERVICE: &str = include_str!("../examples/service.rs");
const SNIPPETS: &str = include_str!("fixtures/snippets.rs");

/// The Rust code that a page shows.
fn blocks(page: &'static str) -> Vec<&'static str> {
    let after = page.split("```rust\n").skip(1);
    // A block ends with the first line that is a fence; fences in comments are not.
    after.map(|rest| rest.split("\n```\n").next().expect("a closing fence")).collect()
}

/// Whether the lines of a block follow each other in a source, however far they are indented there.
fn is_in(source: &[&str], block: &str) -> bool {
    let shown: Vec<&str> = block.lines().map(str::trim).collect();
    source.windows(shown.len()).any(|lines| lines == shown)
}

#[test]
fn the_readmes_program_is_the_example_that_is_built() {
    let (_header, program) = QUICKSTART.split_once("\n\n").unwrap();
    assert_eq!(blocks(README), [program.trim_end()]);
}

#[test]
fn the_postgres_guide_begins_with_a_short_part_of_an_example() {
    let block = blocks(include_str!("../docs/guides/postgres.md"))[0];
    let example = include_str!("../postgres/examples/postgres_quickstart.rs");
    assert!(is_in(&example.lines().map(str::trim).collect::<Vec<_>>(), block), "{block}");
    assert!(block.lines().count() <= 10);
}

#[test]
fn a_reader_of_the_readme_is_soon_done() {
    assert!(README.lines().count() <= 120);
}

/// In the documentation of the library an example is a test.
#[test]
fn the_timing_and_the_names_of_the_pages_are_those_of_the_documentation() {
    for (page, source) in [
        (DEPLOYING, include_str!("../src/node/startup/builder.rs")),
        (NAMES, include_str!("../src/node/api/names/mod.rs")),
    ] {
        let documented: Vec<&str> = source
            .lines()
            .filter_map(|l| l.trim_start().strip_prefix("/// "))
            .map(str::trim)
            .collect();
        let shown = blocks(page).into_iter().filter(|block| is_in(&documented, block));
        assert_eq!(shown.count(), 1, "{documented:#?}");
    }
}

#[test]
fn whatever_else_the_pages_show_is_part_of_something_that_is_built() {
    let sources =
        [SERVICE, SNIPPETS].map(|source| source.lines().map(str::trim).collect::<Vec<_>>());
    for (page, elsewhere) in [(DEPLOYING, 1), (NAMES, 1)] {
        let blocks = blocks(page);
        let unknown: Vec<&&str> =
            blocks.iter().filter(|block| !sources.iter().any(|s| is_in(s, block))).collect();
        assert!(blocks.len() > 4, "{blocks:#?}");
        assert_eq!(unknown.len(), elsewhere, "besides that of the documentation: {unknown:#?}");
    }
}

#[test]
fn the_service_takes_as_many_lines_as_is_said() {
    let code = SERVICE.lines().map(str::trim);
    let code = code.filter(|line| !line.is_empty() && !line.starts_with("//"));
    assert_eq!(code.count(), 65);
    assert!(DEPLOYING.contains("sixty-five lines of code"));
}

/// The manifests run the example as it is.
#[test]
fn the_manifests_fit_the_service() {
    let deployment = include_str!("../examples/kubernetes/deployment.yaml");
    let set = include_str!("../examples/kubernetes/statefulset.yaml");
    for manifest in [deployment, set] {
        let value = |key: &str| -> &str {
            let (_, rest) = manifest.split_once(&format!("{key}: ")).expect(key);
            rest.split([',', '}', ' ', '\n']).next().unwrap()
        };
        for line in manifest.lines().filter_map(|line| line.trim().strip_prefix("- {name: ")) {
            let name = line.split(',').next().unwrap();
            let is_variable = name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
            let library = include_str!("../src/node/startup/location.rs");
            let is_read = SERVICE.contains(&format!("(\"{name}\")"))
                || library.contains(&format!("\"{name}\""));
            assert!(!is_variable || is_read, "{name}");
        }
        let probe = value("httpGet: {path");
        assert!(SERVICE.contains(&format!(".route(\"{probe}\", ")), "{probe}");
        assert_eq!(value("publishNotReadyAddresses"), "true");
        assert!(value("name: SEED, value").contains(&format!("{}:7946", value("  name"))));
    }
    // The first voter alone is never ready, and Kubernetes would create no second one.
    assert!(set.contains("path: /next") && SERVICE.contains("node.may_next_start()"));
    assert!(deployment.contains("path: /ready") && SERVICE.contains("node.is_ready()"));
    assert!(deployment.contains("rollingUpdate: {maxSurge: 1, maxUnavailable: 0}"));
    assert!(
        set.contains("VOTERS, value: \"sheep-0,sheep-1,sheep-2\"") && set.contains("replicas: 3")
    );
}

/// The variants of a public enumeration.
fn variants<'a>(source: &'a str, name: &str) -> Vec<&'a str> {
    let (_, body) = source.split_once(&format!("pub enum {name} {{\n")).unwrap();
    let (body, _) = body.split_once("\n}\n").unwrap();
    let variant = |line: &'a str| {
        let line = line.strip_prefix("    ")?;
        line.starts_with(char::is_uppercase).then(|| line.trim_end_matches([' ', '{', ',']))
    };
    body.lines().filter_map(variant).collect()
}

/// The names in the first column of the table that has this heading.
fn listed(heading: &str) -> Vec<&'static str> {
    let (_, table) = EVENTS.split_once(&format!("| `{heading}` |")).unwrap();
    let rows = table.lines().skip(2).take_while(|line| line.starts_with('|'));
    rows.flat_map(|row| row.split('|').nth(1).unwrap().split(", "))
        .map(|name| name.trim().trim_matches('`'))
        .collect()
}

#[test]
fn every_event_is_described() {
    for (name, source) in [
        ("NodeEvent", include_str!("../src/node/shared/event.rs")),
        ("TaskEvent", include_str!("../src/registry/watch.rs")),
    ] {
        let (mut variants, mut listed) = (variants(source, name), listed(name));
        assert!(variants.len() > 5, "{variants:?}");
        variants.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, variants, "{name} in docs/reference/events.md");
    }
}

/// Every Rust file below a folder.
fn sources(folder: &str) -> Vec<String> {
    let mut open = vec![std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)];
    let mut sources = Vec::new();
    while let Some(path) = open.pop() {
        if path.is_dir() {
            open.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push(std::fs::read_to_string(path).unwrap());
        }
    }
    sources
}

#[test]
fn every_target_of_a_trace_is_described() {
    let mut targets = std::collections::BTreeSet::new();
    for source in sources("src") {
        let after = source.split("target: \"").skip(1);
        targets.extend(after.map(|rest| rest.split('"').next().unwrap().to_owned()));
    }
    assert!(targets.len() >= 8, "{targets:?}");
    for target in targets {
        assert!(EVENTS.contains(&format!("`{target}`")), "{target}");
    }
}

#[test]
fn every_metric_is_described_once() {
    let rows = METRICS.lines().filter_map(|line| line.strip_prefix("| `handover_"));
    let names: Vec<&str> = rows.map(|row| row.split(['`', '{']).next().unwrap()).collect();
    let once: std::collections::BTreeSet<&str> = names.iter().copied().collect();
    assert!(names.len() > 20);
    assert_eq!(once.len(), names.len(), "{names:?}");
}

/// What looks like the name of a test in a page about what is tested is one, and so is a scenario.
#[test]
fn every_test_that_is_named_exists() {
    let pages =
        [include_str!("../simulations/README.md"), include_str!("../docs/internals/peers.md")];
    let quoted = pages.iter().flat_map(|page| page.split('`').skip(1).step_by(2));
    let named: std::collections::BTreeSet<&str> =
        quoted.filter(|text| text.matches('_').count() > 3 && !text.contains('/')).collect();
    assert!(named.len() > 50, "{named:?}");
    let sources: String =
        ["core", "src", "tests", "simulations"].into_iter().flat_map(sources).collect();
    let missing = named.iter().filter(|name| !sources.contains(&format!("fn {name}(")));
    assert_eq!(missing.collect::<Vec<_>>(), Vec::<&&str>::new());
    for scenario in pages[1].split("scenario `").skip(1).filter_map(|rest| rest.split('`').next()) {
        assert!(
            std::path::Path::new("simulations/scenarios").join(format!("{scenario}.toml")).exists(),
            "{scenario}"
        );
    }
}
