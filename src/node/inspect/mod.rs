//! The edge of [`crate::inspect`]: asking all nodes, answering them, and keeping the history.
//!
//! No part of it runs unless somebody asks, except [`history`], which records rare events.

mod answers;
mod any_task;
mod bulk;
mod data;
pub(super) mod explain;
mod history;
mod inactive;
mod kinds;
mod listing;
mod overview;
mod promises;
mod question;
mod schedules;
mod selection;
mod stopping;
#[cfg(test)]
mod tests;
mod troubles;

pub use any_task::AnyTask;
pub use history::Happenings;
pub(super) use inactive::task_state;
pub(crate) use question::{Question, Read, Reply};
pub use schedules::ScheduleSource;
pub use stopping::{NodeError, NodeOrder};

use crate::rules::ids::SessionId;
use crate::rules::time::Time;

/// This folder's part of the control loop's state.
pub(super) struct Inspection {
    pub(super) chronicle: history::Chronicle,
    promises: promises::Promises,
    pub(super) symptoms: troubles::Symptoms,
}

impl Inspection {
    pub(super) fn new(me: &SessionId, now: Time, wall_ms: u64) -> Self {
        Self {
            chronicle: history::Chronicle::new(me, now, wall_ms),
            promises: promises::Promises::default(),
            symptoms: troubles::Symptoms::new(now),
        }
    }
}
