//! A loop that starts for a run's undos first waits for the limit and the rate of its key (Rule 39).

use super::TaskLoop;
use crate::rules::ids::Name;
use crate::rules::undo::UndoStage;

impl TaskLoop {
    /// Replaces the turn of a retry, which a pause would hold.
    pub(super) fn ask_for_undo_turn(&mut self) {
        let has_failed = match self.undo_stage() {
            None => return,
            Some(UndoStage::Pending) if !self.past.is_cancelled => return,
            Some(_) => self.turn.take().is_some(),
        };
        let cx = self.cx.share();
        // A run that has never failed still has its place under the limit.
        let must_wait =
            |key: &&Name| has_failed || cx.shared().controls.borrow().rates.contains_key(*key);
        let Some(key) = self.spec.key().filter(must_wait).cloned() else { return };
        let has_store = self.channels.row_lease.is_some();
        self.turn = Some(Box::pin(async move {
            match &cx.shared().queue {
                Some(queue) => queue.turn(&cx.shared().spec, true).await,
                // A store paces only the runs that it assigns, and this one may have been here at its cancel.
                None if has_store => cx.throttle_undo(&key).await,
                None => {}
            }
        }));
    }
}
