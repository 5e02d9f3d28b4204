//! What goes into the machine and what comes out: the whole interface between deciding and doing.

mod action;
mod event;
mod notice;

pub use action::{Action, Congestion, Fences, Origin, Stop};
pub use event::{Event, Outcome, Stuck};
pub use notice::{CallError, Cause, CutStep, Gone, Notice};

use super::time::Time;

/// The two clocks, read once per event by whoever calls the machine.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Boot time; every deadline is in it.
    pub at: Time,
    /// Unix milliseconds: for the floor of a first epoch (Rule 10), and for what the next process reads.
    pub wall_ms: u64,
}

impl Now {
    /// Unix seconds.
    pub const fn unix(&self) -> u64 {
        self.wall_ms / 1000
    }
}
