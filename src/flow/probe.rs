//! Calls a flow's function to find out where it would wait, and lets nothing begin.

use super::engine::{Engine, Yield};
use crate::rules::ids::Name;
use crate::task::probe::Probed;

impl Engine {
    /// From now on, the function stops at its first call that has not ended.
    pub(super) fn begin_probe(&self) {
        self.lock().probed = Some(Probed::Continues);
    }

    /// Notes that this call is a wait that has begun before.
    pub(super) fn note_wait(&self, signals: impl FnOnce() -> Vec<Name>) {
        if let Some(probed) = &mut self.lock().probed {
            *probed = Probed::Waits(signals());
        }
    }

    /// Never returns in a probe. Every call passes here before it does anything.
    pub(super) async fn stop_probe(&self) {
        let is_probe = self.lock().probed.is_some();
        if is_probe {
            self.yield_with(Yield::Checkpoint).await;
        }
    }

    /// The result of a probe whose function has yielded.
    pub(super) fn end_probe(&self, reason: &Yield) -> Probed {
        let mut state = self.lock();
        match reason {
            Yield::Error(error) if error.is_unreadable() => Probed::Misfit,
            // A change of the journal, such as an added undo, needs a real step to be stored.
            Yield::Checkpoint if !state.has_changed => state.probed.take().unwrap_or_default(),
            _ => Probed::Continues,
        }
    }
}
