//! Scripted histories of one probe.

#![allow(clippy::unwrap_used)]

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::plan::{Probes, Route};
use super::{Answer, Verb};
use crate::scenario::FaultKind::{self, Crash, Cut, StoreAway};
use crate::workload::tests::History;

const PROBE: &str = "probe-0000";

/// The probe's pause is accepted at this second. Its next call is a resume by filter.
fn paused(fault: FaultKind, second: u64, route: Route) -> History {
    let mut history = History::new(fault, true);
    let model = &mut history.at(second).model;
    model.probes = Probes::draw(&mut SmallRng::seed_from_u64(1), u64::MAX);
    model.probes.add_due(model.now(), None);
    let orders = &mut model.probes.all.get_mut(PROBE).unwrap().orders;
    (orders[0].verb, orders[0].route) = (Verb::Pause, route);
    (orders[1].verb, orders[1].route) = (Verb::Resume, Route::Filter);
    orders.truncate(2);
    model.probe_answered(PROBE, &Answer::Accepted);
    history
}

#[test]
fn an_outage_delays_only_a_command_that_still_awaits_its_poll() {
    for (accepted, route, step, is_allowed) in [
        (99, Route::Filter, 120, true),
        (99, Route::Filter, 140, false),
        (90, Route::Filter, 120, false),
        (99, Route::Handle, 120, false),
    ] {
        let mut history = paused(StoreAway, accepted, route);
        history.at(step).model.probe_steps(PROBE, 0);
        history.assert_verdict(is_allowed, "although Pause was accepted");
    }
}

#[test]
fn a_resume_by_filter_that_finds_nothing_is_repeated_only_in_a_partition() {
    for (fault, open_calls) in [(Cut, 1), (Crash, 0)] {
        let mut history = paused(fault, 105, Route::Handle);
        history.model.probe_answered(PROBE, &Answer::Changed(0));
        assert_eq!(history.model.probes.all[PROBE].orders.len(), open_calls);
    }
}
