//! The durations in the manifests and on the deploying page are those that the library computes.

use super::*;
use crate::node::control::FLUSH;
use crate::node::shared::drain::WIND_UP;
use crate::rules::machine::GOODBYE;
use crate::rules::mode::Mode;

const PAGE: &str = include_str!("../../../docs/operations/deploying.md");
const SERVICE: &str = include_str!("../../../examples/service/src/main.rs");
const DEPLOYMENT: &str = include_str!("../../../examples/kubernetes/deployment.yaml");
const STATEFUL_SET: &str = include_str!("../../../examples/kubernetes/statefulset.yaml");

fn seconds_after(words: &str, text: &str) -> Duration {
    let (_, rest) = text.split_once(words).expect(words);
    let digits = rest.split(|c: char| !c.is_ascii_digit()).next().unwrap();
    Duration::from_secs(digits.parse().expect(words))
}

#[test]
fn every_platform_allows_the_time_that_the_service_needs_to_stop() {
    let requests = seconds_after("timeout(Duration::from_secs(", SERVICE);
    // The disk is waited for twice: to take what is left, and to close.
    let needed = Node::builder("sheep").0.drain_budget + WIND_UP + requests + GOODBYE + FLUSH * 2;
    assert_eq!(seconds_after("The example needs ", PAGE), needed);
    for (setting, text) in [
        ("terminationGracePeriodSeconds: ", DEPLOYMENT),
        ("terminationGracePeriodSeconds: ", STATEFUL_SET),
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
