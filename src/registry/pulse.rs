//! Tells the holder of a lock that its process has stalled, even before the control loop has woken and noticed.

use std::time::Duration;

use crate::mutex::Mutex;
use crate::rules::time::Time;

#[derive(Debug, Default)]
pub(crate) struct Pulse(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The control loop has stalled unless it beats again by then. `None` while no peer could take a lock.
    next_by: Option<Time>,
    stall_ended_at: Option<Time>,
}

impl Pulse {
    /// Records a turn of the control loop. A gap longer than `limit` before the next turn is a stall.
    pub(crate) fn beat(&self, now: Time, limit: Option<Duration>) {
        let mut state = self.0.lock();
        if state.next_by.is_some_and(|by| now > by) {
            state.stall_ended_at = Some(now);
        }
        state.next_by = limit.map(|limit| now + limit);
    }

    pub(crate) fn has_stalled_since(&self, since: Time, now: Time) -> bool {
        let state = self.0.lock();
        state.next_by.is_some_and(|by| now > by)
            || state.stall_ended_at.is_some_and(|at| at > since)
    }
}
