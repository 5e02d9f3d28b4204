//! The lists in the pages are complete, and the manifests fit the example.

#![allow(clippy::unwrap_used, clippy::expect_used)]

// Users have copied this code from the manuals of earlier releases.
#[path = "fixtures/snippets.rs"]
#[allow(dead_code, reason = "compiled, not run")]
mod snippets;

const README: &str = include_str!("../README.md");
const EVENTS: &str = include_str!("../src/public.rs");
const METRICS: &str = include_str!("../docs/reference/metrics.md");
const SERVICE: &str = include_str!("../examples/service/src/main.rs");

#[test]
fn a_reader_of_the_readme_is_soon_done() {
    assert!(README.lines().count() <= 120);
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
