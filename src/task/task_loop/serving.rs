//! What a loop does for its callers and subscribers when it starts, moves or ends (Rules 40 and 42).

use std::pin::pin;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::holding::{must_go, overdue};
use super::resting::MIN_TIME_IN_MEMORY;
use super::sleep::Sleep;
use super::{TaskLoop, committed, reserve_event};
use crate::rules::interface::Event;
use crate::rules::time::Time;
use crate::task::activity::{Wait, Waiting};
use crate::task::capacity::Rank;
use crate::task::commands::{Halt, changed};
use crate::task::yielding::YIELD_DELAY;

/// A task that stops for another reason than a move waits this long for its answers to be saved.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// A task that waits to move gets no new messages, so that it can finish. If a request is still open
/// after this time, others must not wait with it. The last part of the wait is as quiet.
const QUIET_PERIOD: Duration = Duration::from_millis(250);
/// A task that waits to move checks its mailbox and its sleep at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The end of a run waits this long for its followers to fetch its last events.
const LAST_EVENTS_TIMEOUT: Duration = Duration::from_secs(1);

impl TaskLoop {
    /// Call it once the loop has its checkpoint.
    pub(super) fn begin_serving(&self) {
        let inbox = &self.cx.shared().inbox;
        inbox.open_serving_state();
        if let Some(after) = self.settings.idle_after.filter(|_| self.channels.row_lease.is_some())
        {
            inbox.idle_after(after, after.max(MIN_TIME_IN_MEMORY));
        }
    }

    /// The task is about to stop. Waits for its open calls first, and returns true if they need
    /// another step. `asleep` is the delay before that step.
    pub(super) async fn serves_on(&mut self, asleep: Option<Sleep>) -> bool {
        let shared = std::sync::Arc::clone(self.cx.shared());
        let serving_state = shared.inbox.serving_state();
        if self.has_served_on.is_none() {
            // The library's own tasks hold requests that their callers repeat.
            if self.spec.kind.is_internal()
                || !(serving_state.is_serving() || serving_state.is_waited_for())
            {
                return false;
            }
            self.has_served_on = Some(false);
            shared.leaves.cancel();
            self.channels.slots.lend(&self.spec.name);
        }
        let began = serving_state.leaving_since();
        loop {
            let change = serving_state.change();
            let (may_step, until) = self.time_to_serve(began);
            let may_step = may_step && self.settings.uninterrupted_for.is_none();
            let (is_serving, now) = (may_step && serving_state.is_serving(), self.channels.now());
            if now >= until || !(is_serving || serving_state.is_waited_for()) {
                break;
            }
            let is_slow = now >= began + QUIET_PERIOD
                && now + QUIET_PERIOD < until
                && serving_state.has_early_request();
            shared.inbox.serve_while_leaving(is_slow);
            let has_message = is_slow && !shared.inbox.is_empty();
            let is_due = serving_state.wants_commit() && self.chain.is_uncommitted();
            let is_awake = asleep.is_none_or(|sleep| {
                sleep.until <= now
                    || serving_state.waits_for_step()
                    || (has_message && sleep.ends_on_call)
            });
            let is_free = self.held_by().is_none() && shared.paused_by().is_none();
            if is_serving && is_free && !is_due && is_awake {
                let pauses = self.has_served_on == Some(true) && !has_message;
                if let Some(pause) = self.pace.next_pause().filter(|_| pauses) {
                    let _ = timeout(pause, change).await;
                }
                if !serving_state.is_serving() {
                    continue;
                }
                if !shared.slot_handle.take(Rank::Begun) {
                    shared.slot_handle.overdraw();
                }
                self.has_served_on = Some(true);
                self.prepare_signals(asleep);
                return true;
            }
            let wait = self.channels.until(until).min(POLL_INTERVAL);
            let may_commit = is_due && self.channels.is_permitted();
            tokio::select! {
                biased;
                permit = reserve_event(&self.channels.events, Duration::ZERO), if may_commit => {
                    if self.channels.is_permitted()
                        && let Some(event) = committed(&mut self.chain, &self.meters, self.channels.now(), false)
                    {
                        permit.send(event);
                    }
                }
                () = changed(&mut self.channels.commands) => {}
                () = changed(&mut self.channels.permit) => {}
                () = change => {}
                () = sleep(wait) => {}
            }
        }
        if !self.must_stop() && !self.takes_slot() {
            must_go(&mut self.channels, &self.spec.name, self.chain.kept_len()).await;
        }
        false
    }

    /// Whether further steps may begin for the open calls, and until when the task waits for them.
    fn time_to_serve(&mut self, began: Time) -> (bool, Time) {
        let grace = began + self.cx.shared().stop_grace;
        match self.obey().0 {
            Some(Halt::By(end)) if self.cx.draining() => (true, end.min(grace)),
            // The task is paused or cancelled, or another copy continues.
            Some(Halt::By(end)) => (false, end.min(began + LAST_SAVE_TIMEOUT)),
            _ => (true, grace),
        }
    }

    /// Asks whether a task that takes calls or signals may end its run, which replaces all other copies (Rule 51).
    pub(super) async fn may_end(&mut self) -> bool {
        let shared = std::sync::Arc::clone(self.cx.shared());
        let serves = self.settings.actor.is_some()
            || shared.reader.get().is_some()
            || shared.inbox.was_read()
            || shared.inbox.serving_state().is_used();
        // The library's own tasks merge their copies.
        if !self.past.needs_majority || !serves || self.spec.kind.is_internal() {
            return true;
        }
        let (name, epoch) = (self.spec.name.clone(), self.chain.lease().epoch);
        Box::pin(self.channels.send(Event::EndRequested { name, epoch })).await;
        let mut commands = self.channels.commands.clone();
        let answer = async {
            let mut answer = pin!(async {
                commands
                    .wait_for(|it| it.may_end.is_some())
                    .await
                    .is_ok_and(|it| it.may_end == Some(true))
            });
            if let Ok(may_end) = timeout(YIELD_DELAY, answer.as_mut()).await {
                return may_end;
            }
            let _waiting = Waiting::new(&shared, Wait::Majority);
            answer.await
        };
        let late = async {
            overdue(&mut self.channels).await;
            sleep(QUIET_PERIOD).await;
        };
        tokio::select! {
            biased;
            may_end = Box::pin(answer) => may_end,
            () = Box::pin(late) => false,
        }
    }

    /// The run ends. Gives the nodes that follow it their last events first, since this node may exit next.
    pub(super) async fn end_serving(&mut self, has_succeeded: bool) {
        let serving_state = std::sync::Arc::clone(self.cx.shared().inbox.serving_state());
        serving_state.end(has_succeeded);
        if !serving_state.owes_last_events() {
            return;
        }
        let fetched = async {
            loop {
                let change = serving_state.change();
                if !serving_state.owes_last_events() {
                    break;
                }
                change.await;
            }
        };
        tokio::select! {
            biased;
            _ = timeout(LAST_EVENTS_TIMEOUT, fetched) => {}
            () = overdue(&mut self.channels) => {}
        }
    }
}
