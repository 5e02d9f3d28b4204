//! Keeps `Header::children` in step with the task's checkpoints.

use super::TaskLoop;
use crate::task::failed_children::ChildKeys;

impl TaskLoop {
    /// Goes back to what the kept state's header says.
    pub(super) fn restore_children(&self) {
        let kept = self.chain.kept().and_then(|(header, _)| ChildKeys::of(header));
        let mut account = self.cx.shared().account.lock();
        if let Some(kept) = kept {
            account.failed_children.get_or_insert_default().handled.add_all(&kept);
        }
        if let Some(failed) = &mut account.failed_children {
            failed.awaited = Default::default();
        }
    }

    /// Completes the header of the kept state.
    pub(super) fn annotate_children(&mut self) {
        let account = self.cx.shared().account.lock();
        if account.has_children || account.failed_children.is_some() {
            // A flow's journal says which failures it has handled.
            let failed = account.failed_children.as_deref().filter(|_| !self.kind.is_flow());
            let mut failed = failed.cloned().unwrap_or_default();
            failed.handled.add_all(&failed.awaited);
            drop(account);
            self.chain.annotate_children(failed.handled);
        }
    }

    /// Tells a later retry about the children of the attempt that has failed the run.
    pub(super) fn keep_children(&mut self) {
        if self.cx.shared().account.lock().has_children {
            self.keep_initial_if_none();
            self.annotate_children();
        }
    }
}
