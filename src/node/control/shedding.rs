//! A node that falls behind says so, and delays steps and starts (Rule 37).

use std::collections::VecDeque;
use std::time::Duration;

use super::Control;
use super::calls::Caller;
use crate::rules::claim::Spec;
use crate::rules::interface::{Congestion, Event};
use crate::rules::overload::{Admission, Overload, StepRate};
use crate::rules::time::Time;

/// Further starts are not delayed.
const MAX_DELAYED: usize = 16_384;
/// The delayed starts that one turn resumes, and the calls that may be open while the node is behind.
const AT_ONCE: usize = 16;
/// A node that is behind makes only one of this many periodic passes over its tasks.
const SCANS: u8 = 5;

/// The node's health, and the work that waits because of it.
#[derive(Debug, Default)]
pub(crate) struct Shedding {
    pub(crate) overload: Overload,
    rate: StepRate,
    congestion: Congestion,
    is_behind: bool,
    skipped_scans: u8,
    starts: VecDeque<Start>,
}

/// A call of `run` or `rerun`.
#[derive(Debug)]
pub(super) struct Start {
    pub(super) spec: Spec,
    pub(super) again: bool,
    pub(super) reply: Caller,
}

impl Shedding {
    pub(super) fn may_scan(&mut self) -> bool {
        self.skipped_scans = if self.is_behind { (self.skipped_scans + 1) % SCANS } else { 0 };
        self.skipped_scans == 0
    }

    pub(super) fn has_due_starts(&self) -> bool {
        !self.is_behind && !self.starts.is_empty()
    }

    /// Whether a new start would wait for its turn.
    pub(super) fn delays_starts(&self) -> bool {
        self.is_behind || !self.starts.is_empty()
    }
}

impl Control {
    /// Call it after each turn.
    pub(super) fn shed_work(&mut self, now: Time, measured: Duration) {
        self.record_lag(now, measured);
        let Shedding { overload, rate, congestion, is_behind, .. } = &mut self.shedding;
        if *congestion != Congestion::None {
            overload.note_handover(now);
        }
        *is_behind = overload.is_behind(now);
        let gate = self.runner.step_gate();
        let admission = rate.admit(now, gate.take_passed(), *is_behind);
        if let Some(admission) = admission {
            let is_closed = *congestion == Congestion::ShortOfTime;
            gate.admit(if is_closed { Admission::None } else { admission });
        }
        if admission.is_some() && !self.shedding.starts.is_empty() {
            self.calls.prune();
        }
        let open = if self.shedding.is_behind { self.calls.len() } else { 0 };
        for _ in open..AT_ONCE {
            let mut starts = std::iter::from_fn(|| self.shedding.starts.pop_front());
            let Some(start) = starts.find(|start| !start.reply.is_closed()) else { break };
            self.start_now(start);
        }
        self.act();
    }

    fn record_lag(&mut self, now: Time, measured: Duration) {
        let overload = &mut self.shedding.overload;
        let before = overload.overload_lag();
        overload.record(now, measured);
        let lag = overload.overload_lag();
        match (before, lag) {
            _ if before == lag => return,
            (None, Some(lag)) => {
                tracing::warn!(target: "handover::node", session = %self.me, ?lag, "this node is overloaded: it handles its own events late, and delays steps and starts when it must catch up. Check its CPU limit and the load of its machine, or lower `max_running`");
            }
            (Some(_), None) => {
                tracing::info!(target: "handover::node", session = %self.me, "this node has recovered from its overload");
            }
            _ => {}
        }
        self.links.set_lag(lag.unwrap_or_default());
        self.gossip.set_lag(lag.unwrap_or_default());
        self.feed(Event::Lag(lag.unwrap_or_default()));
    }

    pub(super) fn on_congestion(&mut self, congestion: Congestion) {
        self.shedding.congestion = congestion;
        if congestion != Congestion::None {
            self.runner.widen_transfers();
        }
        if congestion == Congestion::ShortOfTime {
            tracing::warn!(target: "handover::drain", "the drain may not hand over all tasks within its budget: no further step begins, and the states are saved first");
        }
    }

    /// Passes a start to the machine, or delays it. A call that only joins a known task is cheap.
    pub(super) fn start_in_turn(&mut self, start: Start) {
        let (delays, starts) = (self.shedding.delays_starts(), &mut self.shedding.starts);
        let is_new = || start.again || self.shared_state.registry.get(&start.spec.name).is_none();
        if delays && starts.len() < MAX_DELAYED && is_new() {
            starts.push_back(start);
        } else {
            self.start_now(start);
        }
    }

    fn start_now(&mut self, Start { spec, again, reply }: Start) {
        let call = self.calls.add(reply);
        self.feed(Event::Run { call, spec, is_rerun: again });
    }
}
