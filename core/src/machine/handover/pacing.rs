//! A drain offers its tasks only as fast as the targets answer (Rule 18). Otherwise stopped tasks
//! would wait behind thousands of offers, and late offers would be withdrawn and repeated.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::drain::Drain;
use crate::ids::{Name, SessionId};
use crate::interface::{Action, Congestion};
use crate::machine::Env;
use crate::machine::activity::Activity;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::time::Time;
use crate::window::DEFAULT_TRANSFERS;

/// A busy task, one that does not mostly wait, is offered only while fewer answers than this are pending. Each pending
/// answer lengthens the downtime of the tasks that have stopped.
pub(crate) const MAX_WORKING_IN_FLIGHT: usize = 32;
/// The limit of pending answers for a task that mostly waits, and for all tasks of a congested drain.
pub(crate) const MAX_IN_FLIGHT: usize = 256;
/// A drain is congested once offers have been unanswered for this long without a break.
const CONGESTION_THRESHOLD: Duration = Duration::from_secs(1);
/// Congestion is measured across pauses shorter than this, as occur between two batches of offers.
const MIN_BREAK: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, Default)]
pub(crate) struct Pacing {
    /// The tasks that wait for their target's answer.
    in_flight: BTreeSet<Name>,
    deferred: BTreeSet<DeferredOffer>,
    peak_deferred: usize,
    /// The time of each target's last answer.
    answered_at: BTreeMap<SessionId, Time>,
    /// The targets that have let an offer time out, and have not answered since.
    pub late_targets: BTreeSet<SessionId>,
    /// The first and the last tick of the present period with pending answers.
    busy_period: Option<(Time, Time)>,
    congestion: Congestion,
    has_sent_commit_all: bool,
}

/// A task whose offer must wait. Busy tasks sort before idle ones, and then the most recently active first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DeferredOffer {
    is_idle: bool,
    active_at: Reverse<Time>,
    name: Name,
}

impl Pacing {
    /// Whether offers are queueing at their targets. If only a few are stuck, stopping other tasks would not help.
    fn has_queue(&self, since: Time) -> bool {
        self.in_flight.len() >= DEFAULT_TRANSFERS || self.answered_at.values().any(|at| *at > since)
    }
}

impl Drain {
    /// Whether half of the drain's time is spent, or its offers are behind schedule in the last `stop_grace`. The
    /// second test is for short drains, where half of the time may not suffice to save all states.
    fn is_late(&self, now: Time, stop_grace: Duration) -> bool {
        let (spent, left) = (self.elapsed(now), self.time_left(now));
        let waiting = self.pacing.deferred.len() as u128;
        let offered = (self.pacing.peak_deferred as u128).saturating_sub(waiting);
        let is_behind = waiting * spent.as_millis() > offered * left.as_millis();
        spent >= left || (left <= stop_grace && is_behind)
    }
}

impl Local {
    /// Whether the target's answer is pending. False while the step ends, so that long steps do not delay other tasks.
    fn awaits_target(&self) -> bool {
        let is_sending = matches!(self.activity, Activity::SendingCheckpoint { .. });
        self.handover.as_deref().is_some_and(|handover| !handover.is_accepted || is_sending)
    }
}

impl Task {
    /// Returns whether the offer was deferred, because too many are in flight.
    pub(super) fn defer_offer(&self, env: &mut Env) -> bool {
        let Some(local) = &self.local else { return false };
        let (is_idle, active) =
            (local.draft.mostly_waits || !local.runs(), Reverse(local.loop_state.progressed_at));
        let defers = !env.may_offer(is_idle);
        if let Some(drain) = env.drain.as_mut().filter(|_| defers) {
            let Pacing { deferred, peak_deferred: most_deferred, .. } = &mut drain.pacing;
            deferred.insert(DeferredOffer { is_idle, active_at: active, name: self.name.clone() });
            *most_deferred = deferred.len().max(*most_deferred);
        }
        defers
    }

    /// Updates the set of tasks that await their target's answer. Must be called after each change to the task.
    pub(crate) fn track_offer_in_flight(&self, env: &mut Env) {
        let Some(drain) = &mut env.drain else { return };
        if self.local.as_deref().is_some_and(Local::awaits_target) {
            drain.pacing.in_flight.insert(self.name.clone());
        } else {
            drain.pacing.in_flight.remove(&self.name);
        }
    }
}

impl Env {
    /// Whether this node drains, and has stopped its steps in order to save all states.
    pub(crate) fn is_short_of_time(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| drain.pacing.congestion == Congestion::ShortOfTime)
    }

    /// Whether a drain that is short of time has last states queued for a responsive replica. Those go ahead of further
    /// offers, because a handover takes several times as much work as a checkpoint.
    fn is_saving_states(&self) -> bool {
        let Some(drain) = self.drain.as_ref().filter(|_| self.is_short_of_time()) else {
            return false;
        };
        let responds =
            |peer| drain.last_ack_at.contains_key(peer) && !self.unresponsive.is_unresponsive(peer);
        self.backpressure.peers_with_backlog().any(responds)
    }

    fn may_offer(&self, waits: bool) -> bool {
        let Some(pacing) = self.drain.as_ref().map(|drain| &drain.pacing) else { return true };
        if self.is_saving_states() {
            return false;
        }
        let is_wide = waits || pacing.congestion != Congestion::None;
        pacing.in_flight.len() < if is_wide { MAX_IN_FLIGHT } else { MAX_WORKING_IN_FLIGHT }
            // A target is timing out, and the drain has no time left to wait for that, so lift the limit.
            || (!pacing.late_targets.is_empty() && !self.has_time_to_drain())
    }

    /// Schedules one deferred task, if it may be offered now. Returns whether it did.
    pub(crate) fn resume_deferred_offer(&mut self) -> bool {
        let first = self.drain.as_ref().and_then(|drain| drain.pacing.deferred.first());
        let may = first.is_some_and(|task| self.may_offer(task.is_idle));
        let next =
            self.drain.as_mut().filter(|_| may).and_then(|it| it.pacing.deferred.pop_first());
        next.map(|task| self.scheduler.dirty.insert(task.name)).is_some()
    }

    /// A target has answered an offer, or has acknowledged a final checkpoint.
    pub(super) fn note_target_answer(&mut self, target: &SessionId) {
        if let Some(drain) = &mut self.drain {
            drain.pacing.answered_at.insert(target.clone(), self.now.at);
            drain.pacing.late_targets.remove(target);
        }
    }

    /// When the timeout starts for a request that was `sent` to a target. Each answer restarts it, because a target
    /// that answers earlier requests is only busy.
    pub(super) fn timeout_start(&self, target: &SessionId, sent: Time) -> Time {
        let answered = self.drain.as_ref().and_then(|drain| drain.pacing.answered_at.get(target));
        answered.map_or(sent, |at| sent.max(*at)) + self.extra_timeout(target)
    }

    /// Tells all tasks to commit, once per drain, in case the process is killed. If offers are deferred, this waits for
    /// `CONGESTION_THRESHOLD`: most tasks leave by then, and commits would only delay them.
    pub(super) fn commit_for_drain(&mut self) {
        let Some(drain) = &mut self.drain else { return };
        let elapsed = drain.elapsed(self.now.at);
        let is_due = (elapsed.is_zero() && drain.pacing.deferred.is_empty())
            || elapsed >= CONGESTION_THRESHOLD;
        if is_due && !std::mem::replace(&mut drain.pacing.has_sent_commit_all, true) {
            self.push(Action::CommitAll);
        }
    }

    pub(crate) fn tick_pacing(&mut self) {
        self.commit_for_drain();
        let (now, was_short, is_saving) =
            (self.now.at, self.is_short_of_time(), self.is_saving_states());
        let Some(drain) = &mut self.drain else { return };
        let is_late = was_short || drain.is_late(now, self.config.timing.stop_grace);
        let is_slow = || self.members.live().any(|peer| self.members.is_slow(peer));
        if drain.pacing.in_flight.len() >= DEFAULT_TRANSFERS || is_slow() {
            drain.postpone_copy_replacement(now);
        }
        let pacing = &mut drain.pacing;
        pacing.busy_period = match pacing.in_flight.is_empty() && !is_saving {
            true => pacing
                .busy_period
                .filter(|(_, last)| now.since(*last) < MIN_BREAK + self.members.lag()),
            false => Some((pacing.busy_period.map_or(now, |(first, _)| first), now)),
        };
        let congestion = match pacing
            .busy_period
            .filter(|(first, last)| last.since(*first) >= CONGESTION_THRESHOLD)
        {
            None => Congestion::None,
            Some((first, _)) if is_saving || (is_late && pacing.has_queue(first)) => {
                Congestion::ShortOfTime
            }
            Some(_) => Congestion::Queued,
        };
        if std::mem::replace(&mut pacing.congestion, congestion) != congestion {
            self.push(Action::SetCongestion(congestion));
            if congestion == Congestion::ShortOfTime {
                self.push(Action::CommitAll);
            }
        }
    }
}
