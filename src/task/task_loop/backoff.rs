//! Keeps the failed attempts and the delay before the next one across a move, a pause or a crash.
//!
//! A failed attempt makes no new checkpoint, so gossip carries both in the task's claim. A store
//! gets them in the header of the last checkpoint, which it lets its holder overwrite.

use std::time::Duration;

use super::TaskLoop;
use super::sleep::Sleep;
use super::waits::MIN_REPORTED_WAIT;
use crate::error::{Error, one_line};
use crate::rules::branch::Wait;
use crate::rules::claim::{Claim, RetryDelay};
use crate::rules::interface::Event;
use crate::rules::limits;

/// An attempt that waits for input for this long has reached its source.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

impl TaskLoop {
    /// Begins the delay after an attempt that has been undone.
    pub(super) async fn back_off(
        &mut self,
        error: &Error,
        delay: Duration,
        is_requested: bool,
    ) -> Sleep {
        let sleep = Sleep::until(self.channels.now() + delay);
        let backoff = RetryDelay {
            seq: self.failures.at,
            began_ms: self.channels.clock.wall_ms(),
            ms: Wait::new(delay, false).ms,
            is_requested,
            error: limits::clipped(one_line(error), Claim::MAX_NOTE),
        };
        self.note_for_store(&backoff);
        self.failures.unreported = Some(Box::new(backoff));
        // Each report is a new version of the claim, and a step may ask for delays without end.
        if delay >= if is_requested { Wait::LONG } else { MIN_REPORTED_WAIT } {
            self.report_backoff().await;
            // Otherwise the header goes with the sleep or the commit that follows, or with the release.
            let is_due =
                delay < Wait::LONG && self.chain.is_small() && !self.chain.is_uncommitted();
            if let Some(row_lease) = self.channels.row_lease.as_ref().filter(|_| is_due) {
                row_lease
                    .keep(self.chain.checkpoint().as_ref().map(|(header, state)| (header, state)));
            }
        }
        sleep
    }

    /// Puts the last backoff into the task's claim, unless its step has succeeded since.
    pub(super) async fn report_backoff(&mut self) {
        let unreported = self.failures.unreported.take();
        if let Some(backoff) = unreported.filter(|backoff| self.chain.seq() <= backoff.seq) {
            let (name, epoch) = (self.spec.name.clone(), self.chain.lease().epoch);
            let times = self.failures.in_a_row;
            self.channels
                .send(Event::RetryDelay { name, epoch, failures: times, delay: backoff })
                .await;
        }
    }

    /// Continues the attempts of an earlier loop, by the claim or the checkpoint, whichever is later.
    /// Returns the rest of the delay, if there was one.
    pub(super) fn resume_backoff(&mut self) -> Option<Duration> {
        let seq = self.chain.seq();
        let stored = self.chain.kept().and_then(|(header, _)| {
            let Wait { ms, failures: failed, .. } =
                header.wait.filter(|it| it.is_backoff || it.failures > 0)?;
            let (began_ms, is_requested) = (header.wall_ms, failed == 0);
            Some((failed, RetryDelay { seq, began_ms, ms, is_requested, error: String::new() }))
        });
        let mut claimed = self.past.backoff.take().map(|it| (self.failures.in_a_row, *it));
        // A store may have had a later state than gossip.
        if claimed.take_if(|(_, backoff)| backoff.seq < seq).is_some() {
            self.forget_attempts();
        }
        let both = stored.into_iter().chain(claimed);
        let (failed, backoff) = both.max_by_key(|(failed, backoff)| (*failed, backoff.began_ms))?;
        self.failures.in_a_row = self.failures.in_a_row.max(failed);
        self.failures.at = self.failures.at.max(backoff.seq);
        self.note_for_store(&backoff);

        let length = Duration::from_millis(backoff.ms);
        let rest =
            Wait::new(length, false).remaining(backoff.began_ms, self.channels.clock.wall_ms());
        let mut error = Some(backoff.error).filter(|error| !error.is_empty());
        let (now, mut account) = (self.channels.now(), self.cx.shared().account.lock());
        if backoff.is_requested {
            let cause = error.take().unwrap_or_else(|| "the step asked for a delay".to_owned());
            account.postpone(now.back(length - rest), now + rest, cause);
        }
        account.inherit_failures(self.failures.in_a_row, error);
        Some(rest)
    }

    /// Drops the attempts that gossip has passed on, when another owner has had the task since.
    /// That owner's attempts come with its checkpoint.
    pub(super) fn forget_attempts(&mut self) {
        (self.failures.in_a_row, self.past.backoff) = (0, None);
        self.cx.shared().account.lock().inherit_failures(0, None);
    }

    /// Ends a declared task's row of failures, if the attempt that has just ended has waited for input for long. A quiet
    /// feed gives its consumer no checkpoint, so its delays would otherwise grow with each reconnect.
    pub(super) fn forget_outlived_failures(&mut self) {
        let shared = self.cx.shared();
        let has_recovered = self.settings.is_declared
            && !self.kind.is_flow()
            && self.failures.in_a_row > 0
            && self.pace.last >= RECOVERY_TIME
            && shared.account.lock().uses_idle
            && !self.chain.serving_state().blames_call();
        if !has_recovered {
            return;
        }
        self.undo_attempt();
        self.forget_attempts();
        self.failures.unreported = None;
        // Only a later state ends the failures in the task's claim and in a store.
        if self.open().is_ok() {
            self.chain.advance();
            self.keep().unwrap_or_else(|_| self.fall_back());
        }
    }

    /// Has every later write of the kept state to the store carry the backoff.
    fn note_for_store(&mut self, backoff: &RetryDelay) {
        let Some(row_lease) = &self.channels.row_lease else { return };
        let failed = self.failures.in_a_row;
        let wait =
            Wait { ms: backoff.ms, reads_messages: false, failures: failed, is_backoff: true };
        row_lease.note_backoff(self.chain.seq(), backoff.began_ms, wait);
        self.keep_initial_if_none();
    }
}
