//! The delay between two steps. A checkpoint carries a `Step::Wait`, so the wait outlasts the loop.

use std::time::Duration;

use super::TaskLoop;
use crate::rules::branch::Wait;
use crate::rules::time::Time;

/// A delay before the next step: a `Step::Wait`, a backoff, or an `Error::retry_after`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sleep {
    /// The end of the delay, or that of the run's time if it comes first.
    pub(super) until: Time,
    /// The end of the delay itself.
    pub(super) due: Time,
    /// A message in the task's mailbox ends the delay.
    pub(super) ends_on_call: bool,
    /// A signal that the last step has looked for ends the delay.
    pub(super) ends_on_signal: bool,
    /// The delay follows an error, so the kept state does not carry it.
    pub(super) is_backoff: bool,
    /// When the task is next offered to the store.
    pub(super) store_at: Option<Time>,
}

impl Sleep {
    /// A delay after an error, which no call ends.
    pub(super) const fn until(until: Time) -> Self {
        Self {
            until,
            due: until,
            ends_on_call: false,
            ends_on_signal: false,
            is_backoff: true,
            store_at: None,
        }
    }
}

impl TaskLoop {
    fn sleep_of(&self, wait: Wait, until: Time) -> Sleep {
        let (ends_on_call, ends_on_signal) =
            (wait.ends_on_call(), !self.awaited_signals().is_empty());
        Sleep { ends_on_call, ends_on_signal, is_backoff: false, ..Sleep::until(until) }
    }

    /// Begins the wait that a step has returned. Also returns the wait for the header of that
    /// step's state.
    pub(super) fn begin_wait(&self, length: Duration) -> (Sleep, Option<Wait>) {
        let wait = Wait::new(length, self.cx.shared().inbox.was_read());
        let sleep = self.sleep_of(wait, self.channels.now() + length);
        // The library's own tasks read the clock, and must see a new build's settings at once.
        (sleep, (wait.ms > 0 && self.spec.needs_slot()).then_some(wait))
    }

    /// Continues the wait or the backoff with which this loop starts. With a store, call this
    /// after the claim, which brings the checkpoint.
    ///
    /// # Errors
    /// This build cannot read the task. That must show now, while the previous build may still run.
    pub(super) fn resume_wait(&mut self) -> Result<Option<Sleep>, String> {
        let wall_ms = self.channels.clock.wall_ms();
        let is_outdated = |header| self.settings.actor.is_some_and(|it| it.outdates_wait(header));
        let kept = self.chain.kept().filter(|(header, _)| !is_outdated(header));
        let wait = kept.and_then(|(it, _)| Some((it.wait?, it.remaining_wait(wall_ms))));
        // Before `resume_backoff`, which would hide the error of a first `open`.
        if wait.is_some() || self.past.backoff.is_some() {
            self.open()?;
        }
        let backoff = self.resume_backoff();
        if wait.is_some_and(|(wait, _)| wait.reads_messages) {
            self.cx.shared().inbox.listen();
        }
        let now = self.channels.now();
        Ok(match (backoff, wait) {
            (Some(rest), _) if !rest.is_zero() => Some(Sleep::until(now + rest)),
            (_, Some((wait, rest))) if !wait.is_backoff => Some(self.sleep_of(wait, now + rest)),
            _ => None,
        })
    }

    /// The delay that the loop is about to begin, ended by the run's time limit at the latest.
    /// Every delay passes here once, whether it is new or resumed.
    pub(super) fn before_sleep(&self, sleep: Sleep) -> Sleep {
        let sleep = Sleep { until: self.timeouts.cap(sleep.until), ..sleep };
        Sleep { store_at: self.store_at(&sleep), ..sleep }
    }
}
