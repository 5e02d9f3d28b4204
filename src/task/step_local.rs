//! Facts about one step, which all of its contexts share.

use tokio::time::Instant;

use crate::mutex::Mutex;

/// A task has one for all of its steps, and each attempt of a flow's step has its own.
#[derive(Debug, Default)]
pub(crate) struct StepLocal {
    /// When [`Cx::idle`](super::Cx::idle) first returned `None`.
    interrupted_at: Mutex<Option<Instant>>,
}

impl StepLocal {
    pub(super) fn begin_step(&self) {
        *self.interrupted_at.lock() = None;
    }

    pub(super) fn interrupt(&self) {
        self.interrupted_at.lock().get_or_insert_with(Instant::now);
    }

    pub(super) fn interrupted_at(&self) -> Option<Instant> {
        *self.interrupted_at.lock()
    }
}
