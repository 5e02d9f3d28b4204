//! Discards the work of an attempt that has not succeeded, and chooses the delay before the next.

use std::time::Duration;

use super::TaskLoop;
use super::user_code::discard;
use crate::error::{Error, one_line};
use crate::messaging::{Loss, Undelivered};
use crate::rules::claim::Claim;
use crate::rules::limits;
use crate::task::Retry;
use crate::task::row_lease::RowLease;

/// With a store, attempts are at least this far apart, because each failure causes a request.
const MIN_STORE_RETRY_DELAY: Duration = Duration::from_millis(20);

impl TaskLoop {
    /// Discards what the attempt did. From here on every state is kept until the step succeeds.
    pub(super) fn undo_attempt(&mut self) {
        discard(self.instance.take());
        self.failures.at = self.failures.at.max(self.chain.seq());
        self.failures.careful = true;
        self.fall_back();
    }

    /// Handles an error that concerns only one call or an actor's alarm. False for any other error.
    pub(super) fn contains(&mut self, error: &Error) -> bool {
        let is_ordinary =
            !error.is_fatal() && error.count().is_none() && !self.spec.kind.is_internal();
        let fails_call = is_ordinary && self.chain.serving_state().blames_call();
        let is_contained = fails_call || error.is_contained();
        if is_contained {
            self.roll_back_without_attempt(error, fails_call);
        }
        is_contained
    }

    /// Handles a state that cannot be encoded, if an actor's message has made it.
    pub(super) fn refuses_state(&mut self, error: &Error) -> bool {
        let is_refused = self.cx.shared().actor.get().is_some()
            && self.chain.serving_state().refuse_unkept(&Undelivered::failed(error));
        if is_refused {
            self.roll_back_without_attempt(error, true);
        }
        is_refused
    }

    fn roll_back_without_attempt(&mut self, error: &Error, fails_call: bool) {
        if fails_call {
            Loss::Failed.count(1);
            tracing::warn!(target: "handover::task", error = one_line(error), "a call failed, and its changes were rolled back");
        }
        self.undo_attempt();
        self.meters.of_kind.failed();
        let text = limits::clipped(error.to_string(), Claim::MAX_NOTE);
        self.cx.shared().account.lock().failed(self.channels.now(), self.failures.in_a_row, text);
    }

    /// Handles `Error::retry_after`.
    pub(super) fn postpone(&mut self, error: &Error, delay: Duration) {
        self.undo_attempt();
        let (now, cause) = (self.channels.now(), limits::clipped(one_line(error), Claim::MAX_NOTE));
        tracing::debug!(target: "handover::task", cause, ?delay, "the step is repeated later");
        self.cx.shared().account.lock().postpone(now, now + delay, cause);
        // The task writes no checkpoint meanwhile, and would not learn of a cancel in the store.
        self.channels.row_lease.iter().for_each(RowLease::recheck);
    }

    /// Discards what the attempt did; the delay before the next, or why there is none.
    pub(super) fn failed(&mut self, error: &Error) -> Result<Duration, String> {
        self.keep_trail();
        self.undo_attempt();
        let (failures, own_delay) = error.count().unzip();
        self.failures.in_a_row = failures.unwrap_or(self.failures.in_a_row + 1);
        self.meters.of_kind.failed();
        let attempts = self.failures.in_a_row;
        let text = limits::clipped(error.to_string(), Claim::MAX_NOTE);
        self.cx.shared().account.lock().failed(self.channels.now(), attempts, text);
        let delay = own_delay.or_else(|| self.retry().delay(attempts, (self.jitter)()));
        let floor =
            if self.channels.row_lease.is_some() { MIN_STORE_RETRY_DELAY } else { Duration::ZERO };
        // Retrying cannot help a state that cannot be saved, or a flow that has stored its failure.
        let outlasts_fatal = self.settings.is_declared && !error.is_stuck() && !self.kind.is_flow();
        match delay.filter(|_| outlasts_fatal || !error.is_fatal()).map(|delay| delay.max(floor)) {
            Some(delay) => {
                tracing::warn!(
                    target: "handover::task", error = one_line(error), attempts, ?delay, "an attempt failed"
                );
                Ok(delay)
            }
            None => {
                if !error.is_stuck() {
                    self.keep_children();
                }
                let then = match error.is_stuck() || self.cx.shared().is_undoing() {
                    true => "it is parked with its last state: fix the cause, then `resume`",
                    false => {
                        "the run has failed, and its last state is kept: fix the cause, then call `Handle::retry`"
                    }
                };
                tracing::error!(target: "handover::task", error = one_line(error), attempts, "the task cannot continue; {then}");
                Err(if error.is_fatal() {
                    error.to_string()
                } else {
                    format!("gave up after attempt {attempts}: {error}")
                })
            }
        }
    }

    /// The retry policy of the present step.
    pub(super) fn retry(&self) -> Retry {
        let account = self.cx.shared().account.lock();
        let retry = account.retry.as_deref().unwrap_or(&self.settings.retry).clone();
        if self.settings.is_declared { retry.for_ever() } else { retry }
    }
}
