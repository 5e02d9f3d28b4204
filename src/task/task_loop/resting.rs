//! Hands a task that sleeps for long to the store, and ends its loop (Rule 30).

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::TaskLoop;
use super::holding::must_go;
use super::sleep::Sleep;
use crate::error::one_line;
use crate::rules::branch::Wait;
use crate::rules::interface::Event;
use crate::rules::time::Time;

/// A task that reads messages stays in memory this long, because one message often follows another.
/// A task that came back for a message stays long enough for its sender to find it.
pub(super) const MIN_TIME_IN_MEMORY: Duration = Duration::from_secs(2);

impl TaskLoop {
    /// When the store is to take over a delay that begins now. None if the delay stays in memory.
    pub(super) fn store_at(&self, sleep: &Sleep) -> Option<Time> {
        let has_store = self.channels.row_lease.is_some() && self.may_sleep_in_store();
        // The delay has just begun, so a length of exactly `Wait::LONG` is a moment shorter by now.
        let is_long = self.channels.until(sleep.until) >= Wait::LONG - Wait::LONG / 100;
        let stay = match self.cx.shared().inbox.idle_in().filter(|_| sleep.ends_on_call) {
            Some(idle_in) => idle_in,
            None if sleep.ends_on_call || sleep.ends_on_signal => MIN_TIME_IN_MEMORY,
            None => Duration::ZERO,
        };
        // Any node could wake a task from the store, and only a node reports that a task is failing.
        let may_leave = self.spec.needs_slot() && !self.settings.is_declared;
        (has_store && is_long && may_leave).then(|| self.channels.now() + stay)
    }

    /// Whether the store can take the task now. If not, sets the time of the next look.
    pub(super) fn is_for_store(&self, sleep: &mut Sleep) -> bool {
        let now = self.channels.now();
        let (Some(row_lease), true) =
            (&self.channels.row_lease, sleep.store_at.is_some_and(|at| at <= now))
        else {
            return false;
        };
        sleep.store_at =
            Some(now + MIN_TIME_IN_MEMORY).filter(|at| *at + MIN_TIME_IN_MEMORY < sleep.until);
        // The store keeps neither messages nor open calls.
        self.cx.shared().inbox.is_empty()
            && !self.chain.serving_state().is_serving()
            && !self.chain.serving_state().is_waited_for()
            && self.reader().is_none_or(|reader| reader.may_rest(sleep.ends_on_signal))
            && row_lease.is_sole.load(Ordering::Relaxed)
            && row_lease.client().takes_sleepers()
    }

    /// Saves the task in the store until the end of its delay. Returns the loop's last event.
    pub(super) async fn sleep_in_store(mut self: Box<Self>, sleep: Sleep) -> Event {
        if self.keep().is_err() {
            return self.stop(None).await;
        }
        self.keep_initial_if_none();
        let (Some(row_lease), Some((header, state))) =
            (self.channels.row_lease.clone(), self.chain.checkpoint())
        else {
            return self.stop(None).await;
        };
        let (failed, mut error) = (self.failures.in_a_row, None);
        if sleep.is_backoff && failed > 0 {
            let account = self.cx.shared().account.lock();
            let last = account.failure.as_ref().and_then(|failure| failure.error.as_ref());
            let last = last.map(|last| format!(": {}", one_line(last))).unwrap_or_default();
            error = account.postponed.is_none().then(|| format!("attempt {failed} failed{last}"));
        }
        let error = error
            .or_else(|| self.cx.shared().account.lock().dead_letters.as_deref().map(str::to_owned));
        self.cx.shared().inbox.leave();
        self.joined().await;
        let delay = self.channels.until(sleep.until);
        let signals = if sleep.ends_on_signal { self.awaited_signals() } else { Vec::new() };
        let is_stored = tokio::select! {
            biased;
            is_stored = row_lease.sleep((&header, &state), delay, (sleep.ends_on_call, signals), error) => is_stored,
            () = must_go(&mut self.channels, &self.spec.name, state.len()) => false,
        };
        if is_stored {
            self.chain.serving_state().saved(header.position.seq);
        }
        match self.stopped(None).await {
            Event::Stopped { name, epoch, final_checkpoint, .. } if is_stored => {
                Event::FellAsleep { name, epoch, final_checkpoint }
            }
            stopped => stopped,
        }
    }
}
