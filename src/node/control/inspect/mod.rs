//! The edge of [`crate::inspect`]: asking all nodes, answering them, and keeping the history.
//!
//! No part of it runs unless somebody asks, except [`history`], which records rare events.

pub(crate) mod answers;
mod history;
pub(crate) mod inactive;
pub(crate) mod promises;
mod troubles;

pub use self::history::Happenings;
use crate::rules::ids::SessionId;
use crate::rules::time::Time;

/// This folder's part of the control loop's state.
pub(crate) struct Inspection {
    pub(super) chronicle: history::Chronicle,
    promises: promises::Promises,
    pub(crate) symptoms: troubles::Symptoms,
}

impl Inspection {
    pub(crate) fn new(me: &SessionId, now: Time, wall_ms: u64) -> Self {
        Self {
            chronicle: history::Chronicle::new(me, now, wall_ms),
            promises: promises::Promises::default(),
            symptoms: troubles::Symptoms::new(now),
        }
    }
}
