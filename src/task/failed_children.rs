//! Notes which failures of its children a task has handled, so that its retry leaves those alone.

use super::Cx;
use crate::rules::family::{self, Handled};
use crate::rules::ids::Name;

/// The failures that a task has been given, beyond those in the header of its kept state.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailedChildren {
    /// From `Cx::wait`. They count as handled once their step has succeeded.
    pub(super) awaited: Handled,
    /// From `Cx::fan_out_results`, and all that the run's headers have had.
    pub(super) handled: Handled,
}

impl Cx {
    /// The step gets the failure of a task, which may be a child of this run.
    pub(crate) fn note_failed_child(&self, child: &Name) {
        if let Some(key) = family::key_of(child, self.task(), self.run()) {
            self.shared().account.lock().failed_children.get_or_insert_default().awaited.add(key);
        }
    }

    /// The step gets failures of a fan-out as values.
    pub(crate) fn note_failed_fan_out(&self, key: &str) {
        let mut account = self.shared().account.lock();
        account.failed_children.get_or_insert_default().handled.add(&format!("{key}/"));
    }
}
