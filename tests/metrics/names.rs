//! Every metric is described and documented, and every documented one exists.

use std::collections::BTreeSet;

use handover::Node;

use super::recorder::Recorded;

const PAGE: &str = include_str!("../../docs/reference/metrics.md");

fn described_by_a_node() -> Recorded {
    let recorded = Recorded::default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    metrics::with_local_recorder(&recorded, || {
        runtime.block_on(async {
            Node::builder("names").node_id("a").start().await.unwrap().close().await;
        });
    });
    recorded
}

#[test]
fn the_documented_metrics_are_those_that_a_node_describes() {
    let recorded = described_by_a_node();
    let rows = PAGE.lines().filter_map(|line| line.strip_prefix("| `handover_"));
    // The admin router computes these gauges, and its tests compare them with the page.
    let rows = rows.filter(|row| !row.starts_with("cluster_"));
    let documented: BTreeSet<String> =
        rows.map(|row| format!("handover_{}", row.split(['`', '{']).next().unwrap())).collect();
    assert_eq!(documented, recorded.described());
}

/// Dashboards and alerts depend on them. A metric may gain labels.
#[test]
fn released_metrics_keep_their_names_types_and_labels() {
    fn words(series: &str) -> Vec<&str> {
        series.split(['{', ',', '}']).filter(|word| !word.is_empty()).collect()
    }
    let recorded = described_by_a_node();
    let rows = PAGE.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let documented: Vec<_> = rows.map(words).collect();
    let released = [
        include_str!("../fixtures/v1/metrics"),
        include_str!("../fixtures/v1/5d8bce0/metrics"),
        include_str!("../fixtures/v1/91730a90/metrics"),
        include_str!("../fixtures/v1/9ed75392/metrics"),
    ];
    for line in released.into_iter().flat_map(str::lines) {
        let (series, of_type) = line.split_once(' ').unwrap();
        let series = words(series);
        assert_eq!(recorded.type_of(series[0]), Some(of_type), "{line}");
        let has_all = |today: &Vec<&str>| series.iter().all(|word| today.contains(word));
        assert!(documented.iter().any(has_all), "{line} has lost a label");
    }
}

/// An alert on `increase` misses the first event of a counter that did not exist before.
#[test]
fn counters_for_alerts_start_at_zero() {
    let counters = described_by_a_node().to_string();
    let rows = PAGE.lines().filter(|row| row.contains("| **Alert.**"));
    let names = rows.filter_map(|row| row.split(['`', '{']).nth(1));
    let names: Vec<_> = names.filter(|name| name.ends_with("_total")).collect();
    assert!(!names.is_empty());
    for name in names {
        assert!(counters.lines().any(|it| it.contains(name) && it.ends_with(" 0")), "{name}");
    }
}
