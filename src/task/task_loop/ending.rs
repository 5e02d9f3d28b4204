//! How a task's loop ends: nothing of the task runs any more when it says so.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::{sleep, timeout};

use super::user_code::{Contained, discard};
use super::{TaskLoop, obey};
use crate::error::one_line;
use crate::rules::claim::Claim;
use crate::rules::interface::{Event, Outcome, Stuck};
use crate::rules::limits;
use crate::task::commands::{Halt, changed, gated};
use crate::task::dropped::without_resume;
use crate::task::last;

impl TaskLoop {
    /// The task has ended by itself.
    pub(super) async fn ended(mut self: Box<Self>, outcome: Outcome) -> Event {
        self.record_flow(&outcome);
        self.joined().await;
        self.permitted().await;
        self.chain.drop_wait();
        if matches!(outcome, Outcome::Done(_)) && !self.may_end().await {
            return self.stopped(None).await;
        }
        self.end_serving(matches!(outcome, Outcome::Done(_))).await;
        if !self.note_last_reads(&outcome).await || !self.store_end(&outcome).await {
            return self.stopped(None).await;
        }
        let stored = self
            .channels
            .row_lease
            .is_some()
            .then(|| Arc::clone(self.cx.shared().inbox.serving_state()));
        let event = self.last_event(outcome);
        // Without a store, the control loop learns when the end is recorded.
        stored.inspect(|serving_state| serving_state.ended(true));
        event
    }

    pub(super) fn last_event(mut self: Box<Self>, outcome: Outcome) -> Event {
        self.obey();
        let (name, epoch) = (self.spec.name.clone(), self.chain.lease().epoch);
        let text = match outcome {
            Outcome::Failed(text) => text,
            Outcome::Cancelled => {
                let last = self.settings.is_declared.then(|| self.chain.into_final_checkpoint());
                let last_state = last.and_then(|last| last::pack(last.as_ref()));
                return Event::Ended { name, epoch, outcome, last_state };
            }
            Outcome::Done(mut output) => {
                // Readers find an output that is too large for the links in the store.
                if output.len() > limits::OUTPUT {
                    output = Bytes::new();
                }
                return Event::Ended {
                    name,
                    epoch,
                    outcome: Outcome::Done(output),
                    last_state: None,
                };
            }
        };
        let text = limits::clipped(text, Claim::MAX_NOTE);
        self.chain.drop_wait();
        let final_checkpoint = self.chain.into_final_checkpoint();
        match last::pack(final_checkpoint.as_ref()) {
            Some(last) => {
                Event::Ended { name, epoch, outcome: Outcome::Failed(text), last_state: Some(last) }
            }
            // A failed run could not be retried from this state, so the task is parked instead, and nothing is lost.
            None => Event::Stuck { name, epoch, final_checkpoint, why: Stuck::Unsavable(text) },
        }
    }

    /// This build cannot read the task. A task with a state waits for a build that can. Without one,
    /// only the args can be wrong, and the run must not keep its limit's slot for ever.
    pub(super) async fn unreadable(self: Box<Self>, why: String) -> Event {
        if self.instance.is_some() || self.chain.kept().is_some() {
            return self.stuck(Stuck::UnreadableState(why)).await;
        }
        if !self.past.is_last_build {
            return self.stuck(Stuck::UnreadableArgs(why)).await;
        }
        let error = one_line(without_resume(&why));
        tracing::error!(target: "handover::task", error, "the run has failed before its first step");
        self.ended(Outcome::Failed(error)).await
    }

    /// Stops a task that this build cannot continue, leaving its last kept state.
    pub(super) async fn stuck(mut self: Box<Self>, why: Stuck) -> Event {
        self.joined().await;
        self.permitted().await;
        self.obey();
        let why = match why {
            Stuck::UnreadableState(why) => {
                Stuck::UnreadableState(limits::clipped(why, Claim::MAX_NOTE))
            }
            Stuck::UnreadableArgs(why) => {
                Stuck::UnreadableArgs(limits::clipped(why, Claim::MAX_NOTE))
            }
            Stuck::Undeclared => Stuck::Undeclared,
            Stuck::Quarantined(why) => Stuck::Quarantined(limits::clipped(why, Claim::MAX_NOTE)),
            Stuck::Unsavable(why) => Stuck::Unsavable(limits::clipped(why, Claim::MAX_NOTE)),
        };
        let (name, epoch) = (self.spec.name, self.chain.lease().epoch);
        Event::Stuck { name, epoch, final_checkpoint: self.chain.into_final_checkpoint(), why }
    }

    /// Stops the task, and returns when none of its code runs any more (Rule 15). The final checkpoint is the newest
    /// state. If a step was interrupted and work was lost, it is the state that was kept before.
    pub(super) async fn stop(mut self: Box<Self>, mut lost: Option<Duration>) -> Event {
        if lost.is_none() {
            if self.instance.as_mut().is_some_and(|instance| instance.prepare_to_stop()) {
                self.chain.advance();
            }
            match self.keep() {
                Ok(()) => {
                    self.resize_slot();
                    self.hand_over().await;
                }
                // After several steps, the next owner repeats them, and parks the task at the step whose state cannot be kept.
                Err(error) if error.is_stuck() && self.chain.ahead() <= 1 => {
                    return self.stuck(Stuck::Unsavable(error.to_string())).await;
                }
                Err(error) if error.is_fatal() && !error.is_stuck() => {
                    let exit = self.give_up(error.to_string());
                    return self.exit(exit).await;
                }
                Err(error) => {
                    tracing::warn!(
                        target: "handover::task", error = one_line(&error), "the newest state could not be kept"
                    );
                    lost = Some(self.unkept);
                }
            }
        }
        self.stopped(lost).await
    }

    /// Makes the kept state the final checkpoint, once none of the task's code runs any more.
    pub(super) async fn stopped(mut self: Box<Self>, lost: Option<Duration>) -> Event {
        self.report_backoff().await;
        let step = self.cx.shared().account.lock().step_name();
        self.joined().await;
        let lost = self.log_interruption(&step, lost);
        self.obey();
        // The step of a copy that the store has refused does not count as interrupted by a drain.
        let is_refused =
            self.channels.row_lease.is_some() && self.channels.commands.borrow().token.is_none();
        let lost = lost.filter(|_| !is_refused);
        Event::Stopped {
            name: self.spec.name,
            epoch: self.chain.lease().epoch,
            final_checkpoint: self.chain.into_final_checkpoint(),
            lost_work: lost,
        }
    }

    /// Drops the user's code and waits for its closures; says so if they do not return (Rule 15).
    pub(super) async fn joined(&mut self) {
        discard(self.instance.take());
        self.cx.abandon();
        if timeout(self.cx.shared().stop_grace, self.cx.join()).await.is_err() {
            tracing::error!(
                target: "handover::task",
                "the task cannot be stopped: a closure has not returned",
            );
            let unstoppable = Event::Unstoppable {
                name: self.spec.name.clone(),
                epoch: self.chain.lease().epoch,
            };
            Box::pin(self.channels.send(unstoppable)).await;
            self.cx.join().await;
        }
        // A store must get no checkpoint after the end or the sleep that follows.
        self.chain.withdraw();
    }

    /// Lets a run whose checkpoint is pending return, for no longer than a step could run.
    async fn hand_over(&mut self) {
        let Some(instance) = &mut self.instance else { return };
        let code = gated(self.channels.gate.clone(), Contained(Some(instance.hand_over())));
        let mut returned = pin!(AssertUnwindSafe(code).catch_unwind());
        let patience = self.channels.now() + self.cx.shared().stop_grace;
        let has_returned = loop {
            let until = match obey(&mut self.channels, &mut self.chain, &mut self.awaited).0 {
                Some(Halt::By(time)) => time.min(patience),
                _ => patience,
            };
            let wait = self.channels.until(until);
            tokio::select! {
                biased;
                result = &mut returned => break result.is_ok(),
                () = changed(&mut self.channels.commands) => {}
                () = sleep(wait) => break false,
            }
        };
        if !has_returned {
            tracing::warn!(target: "handover::task", "`Run::run` did not return when the task was handed over");
        }
    }
}
