//! The rules about time: nothing waits while its condition holds and a slot is free, tasks start in
//! order, and in the end every task has ended or waits for a stated reason.

use std::cmp::Reverse;

use super::facts::{Activity, End, Ending, Facts, Phase};
use super::model::Model;
use super::script::STEP_TIMEOUT;
use super::{GOSSIP, PATIENCE, SECOND};
use crate::fabric::{Nanos, nanos};
use crate::verdict::{Excuse, Invariant, seconds};

/// For how long conditions have held without a break, as seen once a second while all was calm.
#[derive(Clone, Debug, Default)]
pub(super) struct Watch {
    /// The library has owed the task something since then.
    owed: Option<Nanos>,
    /// The task has waited in the queue for nothing but a slot since then.
    eligible: Option<Nanos>,
    /// A task that was behind this one in the queue has started.
    overtaken: Option<(Nanos, String)>,
    /// The last time at which the model could not rule out that all slots were taken, or all
    /// places of the task's limit.
    pub(super) maybe_full: Nanos,
    pub(super) maybe_limited: Nanos,
    /// The last time at which the task's limit may have had a free place.
    pub(super) maybe_unlimited: Nanos,
}

impl Model {
    /// Called once a second.
    pub(super) fn check_waits(&mut self) {
        let (now, is_calm) = (self.now(), self.is_calm_for(0));
        let taken = self.tasks.values().filter(|task| task.may_hold_slot(now)).count();
        let is_free = taken < self.cluster.nodes * self.cluster.max_running;
        let is_node_full = self.note_full_nodes();
        let mut watches = std::mem::take(&mut self.watches);
        for (name, task) in &self.tasks {
            let phase = task.phase(now);
            if matches!(phase, Phase::Planned | Phase::Ended(_)) || task.may_be_lost_asleep(&phase)
            {
                watches.remove(name);
                continue;
            }
            let watch = watches.entry(name.clone()).or_default();
            let since =
                |held: Option<Nanos>, holds| (holds && is_calm).then(|| held.unwrap_or(now));
            // A task that wakes waits for a slot of its own node, whatever other nodes have.
            let is_queued = is_node_full && task.may_wait_for_slot(&phase);
            let mut owed = self.owed(name, task, &phase, is_free).filter(|_| !is_queued);
            if matches!(phase, Phase::Unstarted | Phase::Between(_))
                && self.may_wait_for_bound(name, task)
                && owed.take().is_some()
                && is_calm
            {
                self.findings.skip(Excuse::RetriedChildWaits);
            }
            // Progress begins the wait again.
            watch.owed = since(watch.owed, owed.is_some()).map(|since| since.max(task.changed));
            let is_eligible =
                phase == Phase::Unstarted && !task.is_requeued && self.may_start(task);
            watch.eligible = since(watch.eligible, is_eligible && task.accepted.is_some());
            // A task that started with the overtaker may have taken the last place of the limit.
            let was_limited = |at: Nanos| !is_eligible && now <= at + 2 * SECOND;
            watch
                .overtaken
                .take_if(|(at, _)| phase != Phase::Unstarted || !is_calm || was_limited(*at));
            if !is_free {
                watch.maybe_full = now;
            }
            self.note_limit(watch, task);
            if let Some(((invariant, what), since)) = owed.zip(watch.owed) {
                // Calls wait for a part of an import, and then compete for the slots (Rule 43).
                let excuse = Excuse::Importing.when(
                    phase == Phase::Unstarted
                        && self.cluster.has_store
                        && since < self.import.end
                        && (since + PATIENCE..since + 2 * PATIENCE).contains(&now),
                );
                self.findings.check_unless(excuse, invariant, name, now < since + PATIENCE, || {
                    let (since, reason) = (seconds(since), &task.reason);
                    format!("has waited for {what} since {since}: {phase:?}, `why` says {reason:?}")
                });
            }
            if let Some((at, other)) = &watch.overtaken {
                self.findings.check(Invariant::W3, name, now < at + PATIENCE, || {
                    let reason = &task.reason;
                    format!(
                        "waits, and {other} overtook it at {}; `why` says {reason:?}",
                        seconds(*at)
                    )
                });
            }
        }
        self.watches = watches;
        self.check_follow_ups(is_calm && is_free && !is_node_full);
        self.check_callers(is_calm && is_free && !is_node_full);
        self.check_signals(is_calm && is_free && !is_node_full);
        self.check_probes(is_calm && is_free && !is_node_full);
        self.check_sagas(is_calm && is_free && !is_node_full);
        self.check_digests(is_calm && is_free && !is_node_full);
        self.check_rooms(is_free && !is_node_full);
        if self.is_calm_for(PATIENCE) {
            let unstarted = self
                .tasks
                .values_mut()
                .filter(|it| it.phase(now) == Phase::Unstarted && !it.is_requeued);
            unstarted.for_each(|task| task.unstarted_at = now - PATIENCE);
        }
    }

    pub(super) fn note_limit(&self, watch: &mut Watch, task: &Facts) {
        let now = self.now();
        // A task that has left the queue has a place of its limit before its first step.
        let may_have_place =
            |it: &&Facts| it.may_be_under_way(now) || (it.end.is_none() && it.not_before() <= now);
        let limit = task.limit();
        if limit.is_some_and(|(key, max)| {
            self.with_key(key).filter(may_have_place).count() > max as usize
        }) {
            watch.maybe_limited = now;
        }
        if !self.is_surely_limited(task) {
            watch.maybe_unlimited = now;
        }
    }

    /// Called before a task takes a place of its limit, which may have been free for only a moment.
    pub(super) fn note_free_places(&mut self) {
        let mut watches = std::mem::take(&mut self.watches);
        for (name, watch) in &mut watches {
            if self.tasks.get(name).is_some_and(|task| !self.is_surely_limited(task)) {
                watch.maybe_unlimited = self.now();
            }
        }
        self.watches = watches;
    }

    fn is_surely_limited(&self, task: &Facts) -> bool {
        task.limit().is_some_and(|(key, max)| {
            self.with_key(key).filter(|it| it.is_surely_under_way(self.now())).count()
                >= max as usize
        })
    }

    /// Whether a task's time has come, and its limit surely has a free place.
    fn may_start(&self, task: &Facts) -> bool {
        let now = self.now();
        let has_place = |(key, max): (&str, u32)| {
            let others = self.with_key(key).filter(|it| !std::ptr::eq(*it, task));
            others.filter(|it| it.may_be_under_way(now)).count() < max as usize
        };
        task.not_before() <= now && task.limit().is_none_or(has_place)
    }

    /// The progress that the library owes a task now, and the invariant that says so.
    fn owed(
        &self,
        name: &str,
        task: &Facts,
        phase: &Phase,
        is_free: bool,
    ) -> Option<(Invariant, &'static str)> {
        let now = self.now();
        let has_lasted = |duration| task.changed + duration <= now;
        let has_ended = |child: &str| {
            self.tasks.get(child).is_some_and(|it| matches!(it.phase(now), Phase::Ended(_)))
        };
        let (is_owed, invariant, what) = match phase {
            Phase::Unstarted => (is_free && self.may_start(task), Invariant::W2, "its start"),
            Phase::Between(_) => (is_free && task.due <= now, Invariant::W2, "its next step"),
            Phase::InStep(Activity::StartingChild) => (is_free, Invariant::W2, "a child's start"),
            Phase::InStep(Activity::AwaitingChild(child)) => {
                (has_ended(child), Invariant::W2, "the result of a child that has ended")
            }
            Phase::InStep(Activity::FanningOut { family }) => {
                (is_free && self.may_fan_out(name, *family), Invariant::W2, "its fan-out")
            }
            Phase::InStep(Activity::Receiving { due }) => {
                (due.is_some_and(|due| due <= now), Invariant::W2, "a message that was sent")
            }
            Phase::InStep(Activity::Hanging) => {
                (has_lasted(nanos(STEP_TIMEOUT)), Invariant::W7, "its step's timeout")
            }
            Phase::Ending(Ending::Returned) => {
                (is_free && has_lasted(GOSSIP), Invariant::W2, "its end")
            }
            // A task that is parked for lack of a slot fails when it gets one.
            Phase::Ending(Ending::TimedOut) => {
                (is_free && has_lasted(GOSSIP), Invariant::W7, "its run's timeout")
            }
            Phase::Ending(Ending::Cancelled) => {
                (has_lasted(self.cluster.stop_grace), Invariant::W8, "its cancellation")
            }
            Phase::Paused => {
                let is_late = !task.open.is_empty() && has_lasted(self.cluster.stop_grace);
                (is_late, Invariant::W8, "its pause")
            }
            Phase::InStep(Activity::Working)
            | Phase::Planned
            | Phase::Unknown
            | Phase::Ended(_) => {
                return None;
            }
        };
        is_owed.then_some((invariant, what))
    }

    /// Notes the tasks that had to start before this one: by priority, then in order of arrival.
    pub(super) fn note_overtaking(&mut self, name: &str) {
        let now = self.now();
        let priority = |task: &Facts| Some(Reverse(task.job.queueing.as_ref()?.priority));
        let Some(task) = self.tasks.get(name).filter(|task| !task.is_exempt) else { return };
        let Some(own) = priority(task) else { return };
        for (other_name, watch) in &mut self.watches {
            let other = self.tasks.get(other_name).filter(|other| !other.is_exempt);
            let rank = other.and_then(|other| priority(other).zip(other.accepted));
            let is_ahead = rank.is_some_and(|(of, at)| (of, at + GOSSIP) < (own, task.job.at));
            if is_ahead && watch.eligible.is_some_and(|since| since + PATIENCE <= now) {
                watch.overtaken.get_or_insert_with(|| (now, name.to_owned()));
            }
        }
    }

    /// Whether nothing more is to happen to a task: it has ended, or `why` has stated the reason
    /// for which the plan has it wait for ever.
    pub(super) fn is_settled(&self, task: &Facts) -> bool {
        let now = self.now();
        let reason = match task.phase(now) {
            Phase::Ended(End::Failed) => return !task.will_be_retried(),
            Phase::Ended(_) => return true,
            ref phase if task.may_be_lost_asleep(phase) => return true,
            // The next run of the schedule.
            Phase::Planned => return task.accepted.is_some(),
            Phase::Paused if task.resumes_at().is_none() => "paused",
            Phase::InStep(Activity::Receiving { due: None }) => "waits_for_message",
            Phase::Unstarted if task.not_before() > now + super::plan::NEVER / 2 => {
                "waits_for_time"
            }
            Phase::Unstarted if self.is_limited_for_ever(task) => "waits_for_limit",
            _ => return false,
        };
        task.reason.as_deref() == Some(reason)
    }

    fn is_limited_for_ever(&self, task: &Facts) -> bool {
        let stays =
            |it: &&Facts| !it.is_held && it.may_be_under_way(self.now()) && self.is_settled(it);
        task.limit()
            .is_some_and(|(key, max)| self.with_key(key).filter(stays).count() >= max as usize)
    }

    /// At the end of the run.
    pub(super) fn check_settled(&mut self) {
        self.check_indexes_current();
        self.check_accounts_complete();
        self.check_probes_settled();
        self.check_sagas_settled();
        self.check_digests_complete();
        self.check_rooms_closed();
        self.check_sales();
        for (name, task) in &self.tasks {
            let (is_settled, phase) = (self.is_settled(task), task.phase(self.now()));
            if task.may_be_lost_asleep(&phase) {
                self.findings.tolerate(Excuse::RunLostInFailover);
                continue;
            }
            self.findings.check(Invariant::W1, name, is_settled, || {
                format!(
                    "has not ended: {phase:?}, {:?}, `why` says {:?}",
                    task.commanded, task.reason
                )
            });
        }
    }
}
