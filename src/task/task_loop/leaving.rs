//! A task that has a target, and waits for a transfer slot: whether it steps on meanwhile (Rule 18).

use std::time::Duration;

use tokio::time::timeout;

use super::TaskLoop;
use crate::error::Result;
use crate::rules::backoff::Backoff;
use crate::rules::machine::LAST_STEP_GRACE;
use crate::rules::time::Time;
use crate::task::commands::{Halt, changed};

/// With a store, more tasks with such steps move at once. They have few chances to leave before
/// they must stop and queue, and the store serves a large batch faster than many small ones.
const LONG_STEP_THRESHOLD: Duration = Duration::from_millis(500);

/// The delay after a step that took less than the first delay. Such a step may have ended early
/// because the node drains, and must not be repeated in a busy loop.
const FAST_STEP_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(1), Duration::from_millis(32));

/// Work in flight waits this long for an acknowledgement before a stop may drop it.
const IN_FLIGHT_ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the steps of a task have taken on this node.
#[derive(Debug, Default)]
pub(super) struct Pace {
    pub(super) last: Duration,
    /// None before the first step.
    longest: Option<Duration>,
    /// The last pause between two steps; zero if there was none.
    paused: Duration,
}

impl Pace {
    pub(super) fn note(&mut self, step: Duration) {
        self.last = step;
        self.longest = self.longest.max(Some(step));
    }

    pub(super) const fn has_stepped(&self) -> bool {
        self.longest.is_some()
    }

    /// How long a task that is leaving waits for a slot before its next step, if at all.
    pub(super) fn next_pause(&mut self) -> Option<Duration> {
        let pause =
            (self.last < FAST_STEP_BACKOFF.first()).then(|| FAST_STEP_BACKOFF.after(self.paused));
        self.paused = pause.unwrap_or_default();
        pause
    }
}

impl TaskLoop {
    /// Whether a task that has no slot yet may begin another step, which is to end by `until`.
    pub(super) fn may_step_on(&self, until: Time) -> bool {
        // A short step ends within the grace that a drain gives after its budget, however late it begins.
        let fits = |step| step < LAST_STEP_GRACE || self.channels.now() + step <= until;
        // A step would end at once after `Cx::leaving`, and a failed one may fare better elsewhere.
        !self.cx.shared().leaves.is_cancelled()
            && self.failures.in_a_row == 0
            && self.pace.longest.is_some_and(fits)
    }

    /// Whether the next step follows at once, even if the task is to stop. The concurrent steps of
    /// a flow get the same grace as any other step, also while their flow waits for a commit.
    pub(super) async fn continues_work_in_flight(&mut self) -> bool {
        let latest = self.channels.now() + IN_FLIGHT_ACK_TIMEOUT;
        loop {
            let end = match self.obey().0 {
                Some(Halt::By(end)) if end <= self.channels.now() => return false,
                Some(Halt::By(end)) => end.min(latest),
                _ => latest,
            };
            if self.awaited.is_none() || end <= self.channels.now() {
                return self.held_by().is_none();
            }
            let _ = timeout(self.channels.until(end), changed(&mut self.channels.commands)).await;
        }
    }

    /// Encodes the state of a step that has ended because it is the task's turn to move. If the step
    /// has changed nothing, it does not count, so the replicas need no new checkpoint.
    pub(super) fn keep_last_step(&mut self) -> Result<()> {
        let before = self.chain.stepped().filter(|_| self.chain.ahead() == 1);
        let before = before.map(|(header, state)| (header.clone(), state.clone()));
        self.keep()?;
        if let Some(before) = before {
            self.chain.undo_if_unchanged(before);
        }
        self.chain.deposit(self.channels.now());
        Ok(())
    }

    /// Charges the task's slot for the state that it hands over.
    pub(super) fn resize_slot(&self) {
        let is_light = self.channels.row_lease.is_some() && self.pace.last >= LONG_STEP_THRESHOLD;
        self.channels.slots.resize(&self.spec.name, self.chain.kept_len(), is_light);
    }

    pub(super) fn takes_slot(&self) -> bool {
        self.channels.slots.try_take(&self.spec.name, self.chain.kept_len())
    }
}
