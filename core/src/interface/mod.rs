//! The machine's whole interface: an `Event` goes in, and `Action`s come out. Some carry a `Notice` for users.

mod action;
mod event;
mod notice;

pub use action::{Action, Congestion, FenceDeadlines, Origin, Stop};
pub use event::{Event, Outcome, Stuck};
pub use notice::{CallError, Cause, CutStep, Gone, Notice};

use super::time::Time;

/// The two clocks, which the machine's caller reads once for each event.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The boot clock. All deadlines use it.
    pub at: Time,
    /// Unix milliseconds, for the lower bound of a first epoch (Rule 10), and for times that are saved to disk.
    pub wall_ms: u64,
}

impl Now {
    pub const fn unix_secs(&self) -> u64 {
        self.wall_ms / 1000
    }
}
