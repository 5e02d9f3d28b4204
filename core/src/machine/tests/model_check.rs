//! The machine under a model checker (docs/internals/model-checking.md): every path of three nodes and one
//! task, with a number of faults at any moments.

use std::collections::BTreeSet;
use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model};

use super::model::{Bound, Fault, trace};
use crate::mode::Mode;
#[cfg(debug_assertions)]
use crate::planted::Bug;

/// Explores all states within a bound. Returns the `sometimes` properties that some state showed.
fn check(bound: Bound) -> Vec<&'static str> {
    let begun = Instant::now();
    let checker =
        bound.checker().threads(2).finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let states = checker.unique_state_count();
    let mut found = Vec::new();
    for (name, path) in checker.discoveries() {
        let what = checker.discovery_classification(name).to_string();
        assert_eq!(what, "example", "{name} does not hold:\n{}", trace(path));
        found.push(name);
    }
    found.sort_unstable();
    let (depth, took) = (checker.max_depth(), begun.elapsed());
    println!("{bound:?}: {states} states, depth {depth}, {took:?}, found {found:?}");
    found
}

const STEADY: Bound = Bound {
    mode: Mode::Available,
    in_order: false,
    faults: &[],
    drains: 0,
    runs: 0,
    ends: 0,
    replicas: 2,
    bug: None,
};

#[test]
fn every_property_holds_with_a_drain_and_a_fault_at_any_moments() {
    let partition = check(Bound { faults: &[Fault::Partition], ..STEADY });
    assert!(partition.contains(&"a duplicate"), "{partition:?}");
    let drained = |faults| check(Bound { faults, drains: 1, ..STEADY });
    assert!(drained(&[Fault::Lost]).contains(&"an ambiguous acknowledgement"));
    drained(&[Fault::Twice]);
    drained(&[Fault::Crash]);
    drained(&[Fault::Crash, Fault::Crash]);
}

#[test]
fn every_property_holds_where_one_node_drains_after_another() {
    let found = check(Bound { drains: 2, ..STEADY });
    assert_eq!(found, ["a third epoch"]);
}

#[test]
#[ignore = "slow"]
fn every_property_holds_with_one_replica() {
    let steady = Bound { replicas: 1, ..STEADY };
    check(Bound { faults: &[Fault::Partition], ..steady });
    for faults in [&[Fault::Lost][..], &[Fault::Twice], &[Fault::Crash, Fault::Crash]] {
        check(Bound { faults, drains: 1, ..steady });
    }
    check(Bound { drains: 2, ..steady });
    check(Bound { faults: &[Fault::Crash], ends: 1, ..steady });
    let quorum = Bound { mode: Mode::Quorum, ..steady };
    check(Bound { faults: &[Fault::Partition, Fault::LongStep], ..quorum });
    check(Bound { faults: &[Fault::Crash], drains: 1, ..quorum });
}

/// Each side of a partition starts the name without knowing of the other.
#[test]
fn two_sides_of_a_partition_can_use_one_epoch() {
    let bound = Bound { faults: &[Fault::Partition], runs: 2, ..STEADY };
    let tied = HasDiscoveries::AnyOf(BTreeSet::from(["an epoch tie"]));
    let checker = bound.checker().finish_when(tied).spawn_bfs().join();
    assert!(checker.discovery("an epoch tie").is_some());
}

#[test]
fn two_callers_start_one_copy() {
    assert!(check(Bound { runs: 2, ..STEADY }).is_empty());
}

/// F1. A long step continues on an isolated node until it is dropped.
#[test]
fn nothing_runs_twice_in_quorum() {
    let quorum = Bound { mode: Mode::Quorum, ..STEADY };
    check(Bound { faults: &[Fault::Partition, Fault::LongStep], ..quorum });
    check(Bound { faults: &[Fault::Crash], drains: 1, ..quorum });
    check(Bound { runs: 2, ..quorum });
}

const ENDING: Bound = Bound { ends: 1, ..STEADY };
/// The model's store records only the end, so it has no crash or partition, after which the row would decide.
const POLLED: Bound = Bound { mode: Mode::External, runs: 1, ..ENDING };

#[track_caller]
fn assert_finds(bound: Bound, examples: &[&str]) {
    let found = check(bound);
    assert!(examples.iter().all(|example| found.contains(example)), "{bound:?}: {found:?}");
}

#[test]
fn a_run_that_ends_is_retired_despite_a_fault() {
    for faults in [&[Fault::Lost], &[Fault::Twice], &[Fault::Crash]] {
        assert_finds(Bound { faults, ..ENDING }, &["a retired run"]);
    }
}

#[test]
#[ignore = "slow"]
fn a_run_that_ends_is_retired_despite_a_drain_a_caller_or_a_partition() {
    assert_finds(Bound { drains: 1, ..ENDING }, &["a retired run"]);
    assert_finds(Bound { runs: 2, ..ENDING }, &["a retired run"]);
    let partitioned = Bound { in_order: true, faults: &[Fault::Partition], ..ENDING };
    assert_finds(partitioned, &["a retired run", "a duplicate"]);
}

#[test]
fn a_quiet_run_ends_quietly_or_enters_gossip() {
    assert_finds(POLLED, &["a quiet start", "a quiet end", "a retired run"]);
}

#[test]
#[ignore = "slow"]
fn a_quiet_run_runs_once_despite_a_lost_message_or_a_drain() {
    for bound in [Bound { faults: &[Fault::Lost], ..POLLED }, Bound { drains: 1, ..POLLED }] {
        assert_finds(bound, &["a quiet start", "a quiet end", "a retired run"]);
    }
}

/// The controls: each planted bug must violate a property.
#[test]
#[cfg(debug_assertions)]
fn bugs_are_noticed() {
    let partition = Bound { faults: &[Fault::Partition], ..STEADY };
    let drain = Bound { drains: 1, ..STEADY };
    let quorum = Bound { mode: Mode::Quorum, ..drain };
    for (bug, bound, properties) in [
        (Bug::LoserNotStopped, partition, &["L1", "S7"][..]),
        (Bug::EpochReused, drain, &["L2"]),
        (Bug::MovedBeforeStopped, drain, &["H1", "H2", "L4"]),
        (Bug::MovedBeforeStopped, quorum, &["F1"]),
        (Bug::StartedTwice, Bound { faults: &[Fault::Twice], ..drain }, &["H3"]),
    ] {
        let bound = Bound { bug: Some(bug), ..bound };
        let checker = bound.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        let broken = properties.iter().find(|property| checker.discovery(property).is_some());
        println!("{bug:?}: {broken:?}");
        assert!(broken.is_some(), "{bug:?} is not noticed");
    }
}

/// Two faults on one path, and more epochs: `cargo test --release --lib with_two_faults -- --ignored --nocapture`.
#[test]
#[ignore = "takes minutes: .ci/long slow-tests"]
fn every_property_holds_with_two_faults() {
    for steady in [Bound { replicas: 1, ..STEADY }, STEADY] {
        for faults in
            [&[Fault::LongStep][..], &[Fault::Lost, Fault::Crash], &[Fault::Lost, Fault::Lost]]
        {
            check(Bound { faults, drains: 1, ..steady });
        }
        check(Bound { faults: &[Fault::Crash], drains: 2, ..steady });
    }
    // Two replicas would multiply the states.
    check(Bound {
        in_order: true,
        faults: &[Fault::Partition, Fault::Partition],
        replicas: 1,
        ..STEADY
    });
}
