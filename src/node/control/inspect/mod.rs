//! The control thread's part of [`crate::inspect`]: it answers questions, and keeps the history.
//!
//! No part of it runs unless somebody asks, except [`history`], which records rare events, and [`network`].

mod answers;
mod history;
mod inactive;
mod names;
mod network;
mod overview;
mod promises;
mod troubles;

use crate::rules::faults::Faults;
use crate::rules::ids::SessionId;
use crate::rules::lost::LostPeers;
use crate::rules::time::Time;

/// This folder's part of the control loop's state.
pub(crate) struct Inspection {
    pub(super) history: history::HistoryKeeper,
    faults: Faults,
    pub(super) lost: LostPeers,
    promises: promises::Promises,
    pub(crate) symptoms: troubles::Symptoms,
}

impl Inspection {
    pub(crate) fn new(me: &SessionId, now: Time, wall_ms: u64) -> Self {
        Self {
            history: history::HistoryKeeper::new(me, now, wall_ms),
            faults: Faults::default(),
            lost: LostPeers::default(),
            promises: promises::Promises::default(),
            symptoms: troubles::Symptoms::new(now),
        }
    }
}
