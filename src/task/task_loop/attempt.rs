//! One attempt at a step, and what becomes of its state.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::interruption::{drop_time, note_drop};
use super::run_start::keep_initial;
use super::user_code::{discard, guarded};
use super::waits::watched;
use super::{Attempt, TaskLoop, committed, obey, reserve_event};
use crate::error::{Error, Result, one_line};
use crate::rules::branch::Wait;
use crate::rules::interface::Event;
use crate::task::commands::{Halt, changed, gated};
use crate::task::cx::StepIdentity;
use crate::task::erased;
use crate::task::state_checks::Length;

impl TaskLoop {
    /// One attempt at a step, subject to the permit and to a command to stop.
    pub(super) async fn attempt(&mut self) -> Attempt {
        if let Some(error) = self.timeouts.of_run(self.channels.now()) {
            return Attempt::Aborted(error);
        }
        if let Err(why) = self.open() {
            return Attempt::Unreadable(why);
        }
        let Some(instance) = &mut self.instance else { return Attempt::Interrupted };
        let needs_header = self.timeouts.limits_run() || self.settings.is_declared;
        if needs_header && self.chain.kept().is_none() && !self.chain.is_ahead() {
            keep_initial(&mut self.chain, instance.as_mut(), self.channels.clock.wall_ms());
        }
        let token = self.channels.commands.borrow().token;
        if token.is_none() && self.channels.row_lease.is_some() {
            // The store has refused this copy since the boundary. No step may see the epoch of gossip as its token.
            return Attempt::Interrupted;
        }
        self.cx.begin(StepIdentity {
            lease: self.chain.lease().clone(),
            token,
            seq: self.chain.seq(),
            attempt: self.failures.in_a_row + 1,
        });
        let started = self.channels.now();
        let gate = self.channels.gate.clone();
        self.cx.shared().account.lock().begin(started, self.chain.seq() + 1);
        self.cx.shared().account.lock().has_unkept_steps = self.chain.is_ahead();
        let expiry = self.timeouts.expiry(self.cx.shared());
        let shared = Arc::clone(self.cx.shared());
        let step = pin!(guarded(instance.as_mut(), &mut self.cx, expiry));
        let mut step = pin!(gated(gate, watched(self.waits.as_deref_mut(), step)));
        let mut step = std::future::poll_fn(|context| {
            let polled = step.as_mut().poll(context);
            self.has_yielded |= polled.is_pending();
            polled
        });
        let mut may_warn = !self.warned;
        let result = loop {
            let served = shared.inbox.serving_state().change();
            let (halt, commits_requested) =
                obey(&mut self.channels, &mut self.chain, &mut self.awaited);
            let time_left = match halt {
                Some(Halt::By(time)) => Some(self.channels.until(drop_time(&shared, time))),
                _ => None,
            };
            // A long step must not keep the state before it from being committed.
            let uncommitted = self.chain.is_uncommitted();
            let permitted = self.channels.is_permitted();
            let wait = if self.commits < commits_requested {
                Duration::ZERO
            } else {
                self.channels.until(self.chain.due_at())
            };
            let warn = may_warn.then(|| self.channels.until(started + self.drain_budget));
            // One timer is enough for a short step: after the commit, this loop sets the other.
            let warn = warn.filter(|warn| !(uncommitted && permitted && wait < *warn));
            tokio::select! {
                biased;
                result = &mut step => break result,
                () = changed(&mut self.channels.commands) => {}
                () = sleep(time_left.unwrap_or_default()), if time_left.is_some() => {
                    // The step may have left a wait for input since the timer was set.
                    if shared.protected().is_some() {
                        continue;
                    }
                    self.pace.note(self.channels.now().since(started));
                    note_drop(&shared, self.pace.last);
                    return Attempt::Interrupted;
                }
                () = changed(&mut self.channels.permit), if uncommitted && !permitted => {}
                // A caller or a subscriber may have begun to wait for the commit.
                () = served, if uncommitted && !wait.is_zero() => {}
                permit = reserve_event(&self.channels.events, wait), if uncommitted && permitted => {
                    // The permit may have lapsed while the event channel was full.
                    if self.channels.is_permitted()
                        && let Some(event) =
                            committed(&mut self.chain, &self.meters, self.channels.now(), false)
                    {
                        permit.send(event);
                    }
                }
                () = sleep(warn.unwrap_or_default()), if warn.is_some() => {
                    may_warn = false;
                    if shared.protected().is_some() {
                        continue;
                    }
                    // A wait in the library yields to a drain.
                    let account = shared.account.lock();
                    if account.waits() || account.uses_idle {
                        continue;
                    }
                    self.warned = true;
                    tracing::warn!(
                        target: "handover::task",
                        budget = ?self.drain_budget,
                        "a step takes longer than the drain budget: a drain would drop it; \
                         make steps shorter, or set `uninterrupted_for`",
                    );
                }
            }
        };
        self.pace.note(self.channels.now().since(started));
        self.meters.step.record(self.pace.last);
        if result.is_ok() {
            self.meters
                .of_kind
                .stepped(self.channels.now().since(shared.account.lock().busy_since));
        }
        match result {
            Ok(step) => Attempt::Stepped(step),
            Err(error) if error.is_unreadable() => Attempt::Unreadable(error.to_string()),
            Err(error) => Attempt::Failed(error),
        }
    }

    /// A step has gone well, and others may follow.
    pub(super) async fn settle(&mut self, wait: Option<Wait>) -> Result<()> {
        self.chain.advance();
        if let Some(wait) = wait {
            self.chain.begin_wait(wait, self.channels.clock.wall_ms());
        }
        self.cx.shared().account.lock().stepped(self.channels.now());
        self.unkept += self.pace.last;
        let forced = self.cx.takes_force() | self.has_read_signal();
        if !forced && self.cx.shared().leaves.is_cancelled() {
            self.keep_last_step()?;
        } else if forced || self.channels.now() >= self.chain.due_at() {
            self.commit(forced).await?;
            // The control loop may share this thread, and is to have the commit before the next step.
            self.has_yielded = false;
            self.failures.careful &=
                self.failures.in_a_row > 0 || self.chain.seq() <= self.failures.at;
        } else if !self.settings.lazy_encoding
            || self.chain.is_small()
            || self.failures.careful
            || self.cx.shared().account.lock().uses_idle
            || self.chain.serving_state().is_waited_for()
            || self.state_checks.keeps(self.chain.seq())
        {
            // The next step borrows the state, and may wait, block or fail.
            self.keep()?;
            self.chain.deposit(self.channels.now());
        }
        self.follow_undo();
        if self.failures.in_a_row > 0 && self.chain.seq() > self.failures.at {
            self.failures.in_a_row = 0;
            self.cx.shared().account.lock().attempts = 0;
        }
        Ok(())
    }

    /// Encodes the newest state.
    pub(super) fn keep(&mut self) -> Result<()> {
        if !self.chain.is_ahead() {
            return Ok(());
        }
        if let Some(instance) = &mut self.instance {
            let encoded = self.cx.writing(|| catch_unwind(AssertUnwindSafe(|| instance.encode())));
            let own = encoded.unwrap_or_else(|panic| Err(Error::panicked("encoding", &*panic)))?;
            let (state, carried) = self.with_carried(&own)?;
            self.review_actor_state(&state)?;
            let before = Length { seq: self.chain.kept_seq(), bytes: self.chain.kept_len() };
            let now = Length { seq: self.chain.seq(), bytes: state.1.len() };
            let read = || {
                let opened = Some((own.0, &own.1));
                let kind = &*self.kind;
                let instance = erased::open(kind, &self.spec.args, opened, self.writing.clone())?;
                discard(Some(instance));
                // Only the user's own code can tell of an older version.
                let is_newest = state.0 == kind.versions().newest;
                Ok(match is_newest {
                    true => kind.forgets(&own.1, &self.writing.limits),
                    false => Vec::new(),
                })
            };
            let limit = self.writing.limits.state;
            let troubles = self.state_checks.look(before, now, limit, read);
            for trouble in troubles {
                let text = trouble.text(&self.spec, self.kind.state_type(), limit);
                // The log must show this in any case.
                if let Err(unsent) = self.channels.events.try_send(Event::Warning { text })
                    && let Event::Warning { text } = unsent.into_inner()
                {
                    tracing::warn!(target: "handover::task", "{}", one_line(text));
                }
            }
            self.chain.keep(state, self.cx.reported(), self.channels.clock.wall_ms());
            self.carried = carried;
            self.annotate();
            self.annotate_children();
            self.annotate_failure();
            self.unkept = Duration::ZERO;
        }
        Ok(())
    }

    /// What the task makes cannot be kept any more, and steps before that went well whose states were not kept: they are
    /// repeated, and each is kept, up to the one that cannot be. False if there is nothing to win.
    pub(super) fn repeats_closely(&mut self) -> bool {
        let seq = self.chain.seq();
        if self.chain.ahead() <= 1 || !self.state_checks.closes_in(seq) {
            return false;
        }
        tracing::info!(target: "handover::task", seq, "repeating the steps since the last kept state, and keeping the state after each step");
        discard(self.instance.take());
        self.fall_back();
        true
    }

    pub(super) fn fall_back(&mut self) {
        self.cx.shared().processes.kill(|_| true);
        self.chain.fall_back();
        self.unkept = Duration::ZERO;
        self.cx.shared().account.lock().fall_back(self.chain.seq() + 1);
        let kept = self.chain.kept();
        self.cx.report(kept.and_then(|(header, _)| header.progress.clone()));
        self.restore_annotations();
        self.restore_children();
    }

    /// Sends the newest state out, once permitted. If the task is asked to stop before that, what it
    /// leaves behind carries the state instead.
    pub(super) async fn commit(&mut self, forced: bool) -> Result<()> {
        self.cx.shared().has_forced.fetch_or(forced, std::sync::atomic::Ordering::Relaxed);
        self.keep()?;
        while self.permitted().await {
            // Reserve the channel's capacity first. An event that waited for it would enlarge every task's future.
            let room = reserve_event(&self.channels.events, Duration::ZERO).await;
            if !self.channels.is_permitted() {
                continue;
            }
            let event = committed(&mut self.chain, &self.meters, self.channels.now(), forced);
            if let Some(event) = event {
                room.send(event);
                if forced {
                    self.awaited = self.chain.committed();
                }
            }
            break;
        }
        Ok(())
    }
}
