//! What the loop does only for actors (Rule 50).

use std::time::Duration;

use bytes::Bytes;

use super::TaskLoop;
use crate::error::{Error, Result};
use crate::messaging::MAX_BODY;
use crate::rules::actors::DELETED_OUTPUT;
use crate::rules::interface::Outcome;

/// The longest state that fits into the answer to a read.
pub(crate) const MAX_ACTOR_STATE: usize = MAX_BODY - 128;

impl TaskLoop {
    /// Call it once the loop has its checkpoint.
    pub(super) fn prepare_actor(&self) {
        let Some(actor) = self.settings.actor else { return };
        let first = self.chain.stepped().map(|(it, state)| (it.state_version, state.clone()));
        // The loop may continue a sleep, and return to the store without a step.
        let note = first.as_ref().and_then(|(_, state)| (actor.dead_letters_note)(state));
        self.chain.serving_state().keep_saved_states(first);
        let mut account = self.cx.shared().account.lock();
        (account.follows_crash, account.dead_letters) =
            (self.waits.is_some(), note.map(Into::into));
    }

    /// Compares an actor's newest state with the kept one.
    ///
    /// # Errors
    /// A message has made the state too large to read. A state that already was may stay so.
    pub(super) fn review_actor_state(&self, (version, state): &(u32, Bytes)) -> Result<()> {
        let Some(actor) = self.settings.actor else { return Ok(()) };
        let before = match self.chain.stepped() {
            Some((header, _)) if header.state_version != *version => return Ok(()),
            before => before.map(|(_, state)| state),
        };
        if before == Some(state) {
            self.chain.serving_state().note_unchanged(self.chain.seq());
        } else if state.len() > MAX_ACTOR_STATE && self.chain.serving_state().has_unkept_call() {
            let len = (actor.state_len)(state);
            if len > MAX_ACTOR_STATE && len > before.map_or(0, |it| (actor.state_len)(it)) {
                return Err(Error::retry(format!(
                    "the actor's new state has {len} bytes, and nobody could read over 16 MiB: keep \
                     bulk data elsewhere, or split the actor"
                )));
            }
        }
        Ok(())
    }

    /// How long a store keeps the row, if that is not the kind's retention.
    pub(super) fn retention_of(&self, outcome: &Outcome) -> Option<Duration> {
        let is_deleted = matches!(outcome, Outcome::Done(output) if output == DELETED_OUTPUT);
        self.cx.shared().account.lock().retention.filter(|_| is_deleted)
    }
}
