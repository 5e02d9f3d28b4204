//! `why` names the true reason.

use handover::errors::HandleError;
use handover::inspect::{TaskInfo, Why};

use super::facts::{Activity, Exit, Facts, Phase};
use super::model::Model;
use super::waits::Watch;
use super::{GOSSIP, PATIENCE, SECOND};
use crate::fabric::Nanos;
use crate::verdict::{Excuse, Invariant};

/// The reasons of a task whose last attempt failed. They take precedence over what its step does.
const FAILING: [&str; 3] = ["failing", "step_timed_out", "child_failed"];

impl Model {
    /// Judges an answer, if nothing has changed for long enough that every node knows the truth.
    pub(super) fn check_why(
        &mut self,
        name: &str,
        asked: Nanos,
        last_loss: Option<Nanos>,
        why: Result<&Why, &HandleError>,
    ) {
        let (Some(task), Some(watch)) = (self.tasks.get(name), self.watches.get(name)) else {
            return;
        };
        let since = asked.saturating_sub(GOSSIP);
        let is_steady = task.changed.max(task.job.at) <= since && self.is_calm_for(PATIENCE);
        let reasons = self.true_reasons(task, watch, since).filter(|_| is_steady);
        let Some(mut reasons) = reasons else { return };
        let phase = task.phase(self.now());
        let is_asleep = matches!(phase, Phase::Between(Exit::Sleep(_)) if self.now() < task.due);
        let may_be_queued = task.may_wait_for_slot(&phase) || phase == Phase::Unstarted;
        let was_full = self.node_full >= Some(since) || self.brief_work >= Some(asked);
        if may_be_queued && !is_asleep && was_full {
            reasons.push("waits_for_slot");
        }
        let reason = why.ok().map(|why| why.reason.as_str());
        let is_true = reason.is_some_and(|reason| reasons.contains(&reason));
        let excuse = match reason.filter(|_| !is_true) {
            Some("waits_for_limit") => {
                Excuse::RetriedChildWaits.when(self.may_wait_for_bound(name, task))
            }
            Some("moving") => Excuse::SpreadAfterRestart
                .when(self.health.may_spread(asked) && phase != Phase::Unstarted),
            // Only its row says that a sleeper which has just woken is paused.
            Some("starting" | "waits_for_store") => Excuse::LostRequest.when(
                matches!((&phase, &task.exit), (Phase::Paused, Some((Exit::Sleep(_), _))))
                    && last_loss.is_some_and(|at| asked < at + 2 * SECOND),
            ),
            _ => None,
        };
        self.findings.check_unless(excuse, Invariant::W5, name, is_true, || {
            let said = why.map(|why| (&why.reason, &why.text));
            format!("is {phase:?}, so one of {reasons:?}, and `why` says {said:?}")
        });
    }

    /// Judges the answer after a dismissal that began at `asked`, unless a retry has come since.
    pub(super) fn check_dismissed(&mut self, name: &str, asked: Nanos, info: &TaskInfo) {
        let is_unchanged =
            |task: &Facts| task.commanded.is_none() && task.end.is_some_and(|(_, at)| at < asked);
        if self.tasks.get(name).is_some_and(is_unchanged) && self.is_calm_for(PATIENCE) {
            self.findings.check(Invariant::W5, name, !info.why.needs_you, || {
                format!("was dismissed, and still needs the operator: it {}", info.why.text)
            });
        }
    }

    /// The reasons that were true at some time from `since` on; none if the model cannot tell.
    fn true_reasons(&self, task: &Facts, watch: &Watch, since: Nanos) -> Option<Vec<&'static str>> {
        let now = self.now();
        let phase = task.phase(now);
        let may_time_out = task.may_have_timed_out(now);
        let is_commanded = task.commanded.is_some();
        if (may_time_out && phase != Phase::Paused && task.first_step.is_some())
            || (task.may_be_cancelled && !is_commanded)
        {
            return None;
        }
        let may_be_full = watch.maybe_full >= since;
        let mut reasons = match &phase {
            Phase::Unstarted => return self.reasons_to_wait(task, watch, since),
            Phase::Paused if task.done.or(task.gave_up).is_some() => return None,
            Phase::Paused if !task.open.is_empty() => vec!["pausing"],
            Phase::Paused if may_time_out => vec!["paused", "run_timed_out"],
            Phase::Paused => vec!["paused"],
            Phase::InStep(Activity::Working) => vec!["running"],
            Phase::InStep(Activity::Hanging) => vec!["running", "step_hangs"],
            Phase::InStep(Activity::Receiving { .. }) => vec!["waits_for_message"],
            Phase::InStep(Activity::StartingChild) => vec!["waits_for_room"],
            Phase::InStep(Activity::FanningOut { .. }) => {
                vec!["waits_for_child", "waits_for_room", "running"]
            }
            Phase::InStep(Activity::AwaitingChild(_)) => vec!["waits_for_child"],
            Phase::Between(_) if task.exit_is_doubtful => return None,
            Phase::Between(Exit::Sleep(_)) if now < task.due => vec!["sleeping"],
            Phase::Between(Exit::RetryAfter(_)) if now < task.due => vec!["retry_after"],
            Phase::Between(Exit::Error | Exit::Dropped { .. }) if now < task.due => {
                FAILING.to_vec()
            }
            // The answer may be from just before the step was due.
            Phase::Between(_) if since < task.due => return None,
            // A task that wakes in the store waits there for a node.
            Phase::Between(Exit::Sleep(_))
                if self.cluster.has_store && (may_be_full || self.node_full >= Some(since)) =>
            {
                vec!["waits_for_room", "waits_for_turn", "in_store", "full", "starting", "moving"]
            }
            Phase::Between(_) if may_be_full || self.node_full >= Some(since) => {
                vec!["full", "starting", "moving"]
            }
            _ => return None,
        };
        if task.is_failing && phase != Phase::Paused {
            reasons.extend(FAILING);
        }
        let has_left = task.exit.as_ref().is_some_and(|(_, life)| !self.ready.contains(life));
        if matches!(phase, Phase::Between(_)) && has_left && may_be_full {
            reasons.push("full");
        }
        Some(reasons)
    }

    /// The same for a task that has not started.
    fn reasons_to_wait(
        &self,
        task: &Facts,
        watch: &Watch,
        since: Nanos,
    ) -> Option<Vec<&'static str>> {
        // `run` is refused while the cluster is full, so there is no task to ask about.
        task.accepted.filter(|_| task.job.queueing.is_some())?;
        let mut reasons = if task.is_held { vec!["full", "moving"] } else { Vec::new() };
        if task.not_before() > since {
            reasons.push("waits_for_time");
        }
        if task.not_before() <= self.now() {
            // The watch is a second old at most.
            let mut watch = watch.clone();
            self.note_limit(&mut watch, task);
            if watch.maybe_limited >= since || task.not_before() > since && task.limit().is_some() {
                reasons.push("waits_for_limit");
            }
            // How long a task may take to start with a free slot is the subject of W2.
            if watch.maybe_unlimited >= since {
                reasons.extend(["waits_for_room", "waits_for_turn", "starting"]);
                reasons.extend(["in_store", "waits_for_store"]);
                // Its first step may be about to begin.
                reasons.push("running");
            }
        }
        Some(reasons)
    }
}
