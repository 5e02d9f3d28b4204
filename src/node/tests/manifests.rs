//! The durations in the manifests and on the deploying page are those that the library computes.

use super::*;
use crate::node::shared::timings::{DISK_FLUSH_TIMEOUT, RELEASE_TIMEOUT};
use crate::rules::machine::GOODBYE_TIMEOUT;
use crate::rules::mode::Mode;

const PAGE: &str = include_str!("../../../docs/operations/deploying.md");
const RUN: &str = include_str!("../../../admin/src/run/settings.rs");
const DEPLOYMENT: &str = include_str!("../../../examples/kubernetes/deployment.yaml");
const STATEFUL_SET: &str = include_str!("../../../examples/kubernetes/statefulset.yaml");
const POSTGRES: &str = include_str!("../../../examples/kubernetes/postgres.yaml");

fn seconds_after(words: &str, text: &str) -> Duration {
    let (_, rest) = text.split_once(words).expect(words);
    let digits = rest.split(|c: char| !c.is_ascii_digit()).next().unwrap();
    Duration::from_secs(digits.parse().expect(words))
}

/// The longest time from SIGTERM to the exit. Open requests finish during the drain.
fn time_to_stop(drain_budget: Duration) -> Duration {
    let grace = seconds_after("REQUEST_GRACE: Duration = Duration::from_secs(", RUN);
    let requests = Node::builder("sheep").0.accept_delay + grace;
    // The disk is waited for twice: to take what is left, and to close.
    (drain_budget + RELEASE_TIMEOUT).max(requests) + GOODBYE_TIMEOUT + DISK_FLUSH_TIMEOUT * 2
}

#[test]
fn every_manifest_allows_the_time_that_its_budget_needs() {
    for manifest in [DEPLOYMENT, STATEFUL_SET, POSTGRES] {
        let needed = time_to_stop(seconds_after("HANDOVER_DRAIN_BUDGET, value: \"", manifest));
        assert!(seconds_after("terminationGracePeriodSeconds: ", manifest) > needed);
    }
}

#[test]
fn every_platform_allows_the_time_that_the_service_needs_to_stop() {
    let needed = time_to_stop(Node::builder("sheep").0.drain_budget);
    assert_eq!(seconds_after("A node needs ", PAGE), needed);
    for (setting, text) in [
        ("TimeoutStopSec=", PAGE),
        ("docker stop -t ", PAGE),
        ("stop_grace_period: ", PAGE),
        ("kill_timeout = \"", PAGE),
        ("stopTimeout: ", PAGE),
        ("| Fly.io | 5 s | `kill_timeout = ", PAGE),
        ("DRAINING_SECONDS=", PAGE),
    ] {
        assert!(seconds_after(setting, text) > needed, "{setting}");
    }
}

#[test]
fn the_wait_between_two_voters_is_stated_as_it_is() {
    let wait = Timing::of_mode(Mode::Quorum).silence_floor;
    assert_eq!(seconds_after("gives no votes for ", PAGE), wait);
    assert_eq!(seconds_after("or restart: ", STATEFUL_SET), wait);
}
