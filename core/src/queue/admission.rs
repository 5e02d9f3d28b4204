//! Decides which queued tasks start now, and when to try again.
//!
//! The queue task works in passes. It calls [`Pass::next`], performs the [`Next`] step, reports the
//! result, and repeats that until the pass is over. [`Pass::finish`] then plans the next pass.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use uuid::Uuid;

use super::gates::Gates;
use super::{ObservedRun, Queue};
use crate::backoff::Backoff;
use crate::claim::Spec;
use crate::controls::Controls;
use crate::ids::{Kind, Name};
use crate::time::Time;

/// The maximum number of steps in one pass, including the tasks that it skips.
const MAX_STEPS: usize = 256;
/// A pass starts no more tasks once it has lasted this long, because the queue answers no request during a pass.
const MAX_PASS_TIME: Duration = Duration::from_millis(200);
/// The delay before another pass, while a due task finds no node. A task that begins to sleep frees
/// its slot without any change in the registry.
pub const REFUSED_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// A step that the queue task has to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// Let the retried runs with at least this priority start, ahead of the queued tasks.
    Readmit(i32),
    /// Place a task on a node. If `again` is set, the task replaces an ended run of its name.
    Start { spec: Spec, again: bool, key: Option<Name>, due_ms: u64 },
}

/// The state of one pass over the queue.
#[derive(Debug, Default)]
pub struct Pass {
    steps: usize,
    queued_before: usize,
    has_new_follow_up: bool,
    /// The time until the next delayed task is due.
    until_due: Option<Duration>,
    /// This pass has already returned `Next::Readmit` for the retried runs with at least this priority.
    readmitted: Option<i32>,
    /// The kinds that the pass skips.
    refused: BTreeSet<Kind>,
    /// The kinds for which a start has found no node with a free slot.
    full: BTreeSet<Kind>,
    /// The kinds in `full` that have had their one extra attempt, after another task's start succeeded.
    reopened: BTreeSet<Kind>,
}

impl Pass {
    /// Begins a pass, and makes the delayed tasks that are due eligible to start. `now_ms` is in Unix milliseconds.
    pub fn begin(queue: &mut Queue, now_ms: u64) -> Self {
        let until_due = queue.release_due(now_ms).map(|at| Duration::from_millis(at - now_ms));
        Self { queued_before: queue.queued(), until_due, ..Self::default() }
    }

    /// Whether the pass has used up its time. Always false until a task has left the queue, because a
    /// kind that is slow to be refused would otherwise block the rest.
    pub fn is_overdue(&self, queue: &Queue, elapsed: Duration) -> bool {
        elapsed >= MAX_PASS_TIME && queue.queued() < self.queued_before
    }

    /// Returns the next step, or `None` when the pass is over. Skips paused kinds, and paused or rate-limited keys.
    pub fn next(
        &mut self,
        queue: &mut Queue,
        gates: &mut Gates,
        controls: &Controls,
        now: Time,
        has_retries: bool,
    ) -> Option<Next> {
        while self.steps < MAX_STEPS {
            self.steps += 1;
            let waiter = queue.next(&self.refused).cloned();
            let lowest = waiter.as_ref().map_or(i32::MIN, |it| it.priority);
            if has_retries && self.readmitted.is_none_or(|from| lowest < from) {
                self.readmitted = Some(lowest);
                return Some(Next::Readmit(lowest));
            }
            let waiter = waiter?;
            let (key, due_ms) = (waiter.key().cloned(), waiter.due_ms());
            if controls.paused_kinds.contains_key(&waiter.spec.kind) {
                self.refuse(waiter.spec.kind);
            } else if !key.as_ref().is_some_and(|key| gates.closes(queue, key, controls, now)) {
                let again = !waiter.joins_retained_run() || queue.is_follow_up(&waiter.spec.name);
                let spec = waiter.spec.with_limit(waiter.limit).with_priority(waiter.priority);
                return Some(Next::Start { spec, again, key, due_ms });
            }
        }
        None
    }

    /// Makes a queued task wait for `failed`, the name's run that must first undo its work. That run then ends as
    /// cancelled, and the queued task must neither join it nor be cancelled with it.
    pub fn follow_undo(&mut self, queue: &mut Queue, name: &Name, failed: Uuid) {
        if (!queue.is_follow_up(name) || queue.follow_up_of(name, failed).is_some())
            && let Some(waiter) = queue.get(name).cloned()
        {
            queue.add_follow_up(waiter, None);
            self.has_new_follow_up = true;
        }
    }

    /// Records a successful start. It suggests that slots have become free, so each kind that found all nodes full gets
    /// one more attempt in this pass.
    pub fn started(&mut self, queue: &mut Queue, name: &Name, run: Uuid) {
        self.refused
            .retain(|kind| !(self.full.contains(kind) && self.reopened.insert(kind.clone())));
        queue.observe(name, Some(ObservedRun::Live(run)));
    }

    /// Records that no node had a slot for a kind. The kind is skipped only the second time, because a slot that was
    /// freed while the refusal was in transit must not go to a task further back in the queue.
    pub fn found_full(&mut self, kind: Kind) {
        if !self.full.insert(kind.clone()) {
            self.refuse(kind);
        }
    }

    /// Skips a kind for the rest of the pass.
    pub fn refuse(&mut self, kind: Kind) {
        self.refused.insert(kind);
    }

    /// Whether the pass has changed the part of the queue that is saved in its checkpoint.
    pub fn has_changed(&self, queue: &Queue) -> bool {
        queue.queued() < self.queued_before || self.has_new_follow_up
    }

    /// Returns the time until the next pass, or `Duration::MAX` if no task needs one.
    pub fn finish(&self, queue: &Queue, backoff: &mut Backoff) -> Duration {
        let has_shrunk = queue.queued() < self.queued_before;
        if has_shrunk {
            backoff.reset();
        }
        let retry = backoff.next_delay();
        let delay = match queue.next(&self.refused) {
            Some(_) if has_shrunk => Duration::ZERO,
            None if self.refused.is_empty() => Duration::MAX,
            _ => retry,
        };
        delay.min(self.until_due.unwrap_or(Duration::MAX))
    }
}
