//! The time between two steps: commits, sleeps, pauses, and the wait for a slot.

use std::sync::Arc;

use futures_util::future::{BoxFuture, OptionFuture};
use tokio::time::{sleep, timeout};

use super::sleep::Sleep;
use super::waits::{MIN_REPORTED_WAIT, Waits};
use super::{Next, TaskLoop, signals};
use crate::error::Result;
use crate::task::activity::Held;
use crate::task::capacity::Rank;
use crate::task::commands::{Halt, changed};
use crate::task::slots::Urgency;

impl TaskLoop {
    /// Between two steps: commits what is due, waits for what has to be waited for, and says
    /// whether another step may begin.
    pub(super) async fn boundary(&mut self, mut asleep: Option<Sleep>) -> Result<Next> {
        // Work that has begun is not held for a pause, for other tasks, or by an overload.
        let is_in_flight = self.instance.as_ref().is_some_and(|it| it.has_work_in_flight());
        if !is_in_flight {
            self.cx.shared().slot_handle.take_turns();
        } else if Box::pin(self.continues_work_in_flight()).await {
            self.confirm_signals();
            self.prepare_signals(None);
            return Ok(Next::Step);
        }
        // The task keeps its place at the gate through the rounds of this loop.
        let (mut has_entered, mut delay) = (is_in_flight, None);
        let serving_state = Arc::clone(self.cx.shared().inbox.serving_state());
        loop {
            let served = serving_state.change();
            if let Some(sleep) = &mut asleep {
                sleep.until = self.timeouts.cap(sleep.due);
            }
            let resume_at = asleep.map(|sleep| sleep.until);
            let (halt, commits_requested) = self.obey();
            self.confirm_signals();
            let sleeps = resume_at.is_some_and(|at| at > self.channels.now());
            let pause = if sleeps || is_in_flight { None } else { self.cx.shared().paused_by() };
            let awaits_turn = !sleeps && self.turn.is_some();
            let is_idle = sleeps || pause.is_some() || awaits_turn;
            if is_idle {
                self.cx.shared().slot_handle.release();
            }
            let steps_on = match halt {
                Some(Halt::By(_)) => return Ok(Next::Stop),
                Some(Halt::WithSlot(until)) => self.may_step_on(until),
                None => true,
            };
            let steps_on = steps_on && (is_in_flight || !self.winds_down());
            if !is_idle && !std::mem::replace(&mut has_entered, true) {
                delay = self.enter_gate();
            }
            let is_delayed = !is_idle && delay.is_some();
            let steps_on = steps_on && !is_delayed;
            let leaving = halt.is_some();
            let urgency = if steps_on || is_idle { Urgency::Unhurried } else { Urgency::Stalled };
            // A task that serves its last calls takes its slot after them.
            if leaving && (self.has_served_on.is_some() || self.takes_slot()) {
                return Ok(Next::Stop);
            }
            if let Some(sleep) = asleep.as_mut().filter(|_| sleeps && !leaving)
                && self.is_for_store(sleep)
            {
                return Ok(Next::Store(*sleep));
            }
            let pending = self.chain.is_ahead() || self.chain.is_uncommitted();
            let due = pending && self.channels.now() >= self.chain.due_at();
            let held_by = self.held_by();
            let held = held_by.is_some();
            let is_ready = !is_idle && !held && steps_on;
            let is_queued = is_ready && !self.takes_step_slot();
            let may_commit = is_idle || is_queued || !steps_on;
            if self.commits < commits_requested || (may_commit && due) {
                if pending {
                    self.commit(false).await?;
                }
                self.commits = commits_requested;
                continue;
            }
            let rests = is_queued
                || pause.is_some()
                || awaits_turn
                || resume_at.is_some_and(|at| self.channels.until(at) >= MIN_REPORTED_WAIT);
            let is_news = |waits: &&mut Waits| rests && waits.is_needed() && !waits.is_resting();
            if let Some(waits) = self.waits.as_deref_mut().filter(is_news) {
                Box::pin(waits.begin()).await;
                continue;
            }
            let len = self.chain.kept_len();
            if is_ready && !is_queued {
                if let Some(waits) = self.waits.as_deref_mut().filter(|waits| waits.is_resting()) {
                    Box::pin(waits.end()).await;
                    continue;
                }
                if leaving && let Some(pause) = self.pace.next_pause() {
                    let slot = self.channels.slots.reserve(&self.spec.name, len, urgency);
                    let is_reserved = Box::pin(timeout(pause, slot)).await.is_ok();
                    if is_reserved || self.must_stop() {
                        continue;
                    }
                }
                self.prepare_signals(asleep);
                return Ok(Next::Step);
            }
            let timer = match is_queued {
                true => self.timeouts.run_ends(),
                false => resume_at.filter(|_| sleeps),
            };
            let commit_at = (pending && may_commit).then(|| self.chain.due_at());
            let timer = timer.into_iter().chain(commit_at).min();
            let store_at = asleep.and_then(|sleep| sleep.store_at).filter(|_| sleeps && !leaving);
            let wait = timer.into_iter().chain(store_at).min().map(|at| self.channels.until(at));
            {
                let mut account = self.cx.shared().account.lock();
                (account.next, account.held) = (
                    resume_at.filter(|_| sleeps),
                    pause
                        .clone()
                        .map(Held::Paused)
                        .or(awaits_turn.then_some(Held::Limit))
                        .or(held_by)
                        .or(is_delayed.then_some(Held::Overload)),
                );
            }
            let listens = sleeps && asleep.is_some_and(|sleep| sleep.ends_on_call);
            let awaits_signal = sleeps && asleep.is_some_and(|sleep| sleep.ends_on_signal);
            tokio::select! {
                biased;
                () = changed(&mut self.channels.commands) => {}
                () = changed(&mut self.channels.permit), if held => {}
                () = served, if commit_at.is_some() => {}
                Some(()) = OptionFuture::from(delay.as_mut()) => delay = None,
                Some(()) = OptionFuture::from(self.turn.as_mut()) => self.take_turn(),
                () = self.channels.slots.reserve(&self.spec.name, len, urgency), if leaving => {}
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
                () = self.cx.shared().pause_changed(pause.as_ref()), if pause.is_some() => {}
                () = self.cx.shared().slot_handle.granted(), if is_queued => {}
                () = self.cx.shared().inbox.needs_step(), if listens => asleep = None,
                () = signals::arrival(self.cx.shared()), if awaits_signal => asleep = None,
            }
        }
    }

    /// Returns a future if an overload delays the next step. Tasks that others wait for are not
    /// delayed, nor is the step with which a task resumes.
    fn enter_gate(&self) -> Option<BoxFuture<'static, ()>> {
        let is_urgent = || !self.pace.has_stepped() || self.cx.shared().inbox.was_read();
        (!self.spec.kind.is_internal()).then(|| self.channels.step_gate.enter(is_urgent))?
    }

    /// Takes a slot for the next step, or queues for one. A run whose time is over needs none to fail.
    fn takes_step_slot(&self) -> bool {
        // A task may have waited on another node in its first step, and so have no checkpoint.
        let has_begun = self.past.waits
            || self.chain.seq() > 0
            || self.failures.in_a_row > 0
            || self.pace.has_stepped();
        self.cx.shared().slot_handle.take(if has_begun { Rank::Begun } else { Rank::New })
            || self.timeouts.of_run(self.channels.now()).is_some()
    }

    /// The reason for which no step may begin.
    pub(super) fn held_by(&self) -> Option<Held> {
        match &self.channels.row_lease {
            Some(row_lease) if self.awaited.is_some() || row_lease.client().is_overdue() => {
                Some(Held::Store)
            }
            _ if self.awaited.is_some() => Some(Held::Replica),
            _ => (!self.channels.is_permitted()).then_some(Held::Permit),
        }
    }
}
