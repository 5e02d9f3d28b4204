//! The lists in the pages are complete, and the manifests fit the example.

#![allow(clippy::unwrap_used, clippy::expect_used)]

const README: &str = include_str!("../README.md");
const EVENTS: &str = include_str!("../src/public.rs");
const METRICS: &str = include_str!("../docs/reference/metrics.md");
/// The code that reads variables.
const ENTRY: [&str; 3] = [
    include_str!("../src/node/startup/environment/grace.rs"),
    include_str!("../src/node/startup/environment.rs"),
    include_str!("../admin/src/run/settings.rs"),
];
const PROBES: &str = include_str!("../admin/src/run/front.rs");

#[test]
fn a_reader_of_the_readme_is_soon_done() {
    assert!(README.lines().count() <= 120);
}

/// A misspelt variable would be ignored.
#[test]
fn manifests_and_pages_name_only_variables_that_are_read() {
    let pages = [
        include_str!("../examples/kubernetes/deployment.yaml"),
        include_str!("../examples/kubernetes/statefulset.yaml"),
        include_str!("../examples/kubernetes/postgres.yaml"),
        include_str!("../docs/operations/deploying.md"),
        include_str!("../docs/operations/changing.md"),
    ];
    let words =
        pages.iter().flat_map(|page| page.split(|c: char| !c.is_alphanumeric() && c != '_'));
    for name in words.filter(|word| word.starts_with("HANDOVER_")) {
        assert!(ENTRY.iter().any(|code| code.contains(&format!("\"{name}\""))), "{name}");
    }
}

/// The manifests run the example as it is.
#[test]
fn the_manifests_fit_the_service() {
    let deployment = include_str!("../examples/kubernetes/deployment.yaml");
    let set = include_str!("../examples/kubernetes/statefulset.yaml");
    let postgres = include_str!("../examples/kubernetes/postgres.yaml");
    let value = |manifest: &'static str, key: &str| {
        let (_, rest) = manifest.split_once(&format!("{key}: ")).expect(key);
        rest.split([',', '}', ' ', '\n']).next().unwrap()
    };
    // The first voter alone is never ready, so the StatefulSet asks `/next`.
    for (manifest, probe) in [(deployment, "/ready"), (set, "/next"), (postgres, "/ready")] {
        assert_eq!(value(manifest, "httpGet: {path"), probe);
        assert!(PROBES.contains(&format!(".route(\"{probe}\", ")), "{probe}");
    }
    for manifest in [deployment, set] {
        assert_eq!(value(manifest, "publishNotReadyAddresses"), "true");
        let headless = format!("{}:7946", value(manifest, "  name"));
        assert!(value(manifest, "HANDOVER_SEEDS, value").contains(&headless));
    }
    assert!(deployment.contains("rollingUpdate: {maxSurge: 1, maxUnavailable: 0}"));
    assert!(
        set.contains("VOTERS, value: \"sheep-0,sheep-1,sheep-2\"") && set.contains("replicas: 3")
    );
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
