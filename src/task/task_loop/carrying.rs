//! Keeps the fields that another build has added in every state that this loop writes (Rule 31).

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use bytes::Bytes;

use super::TaskLoop;
use crate::error::{Error, Result};
use crate::task::carried::Carried;
use crate::task::codec::{Value, check_len};
use crate::task::erased;

/// An encoded state with its version.
type State = (u32, Bytes);

impl TaskLoop {
    /// Looks once at the args and the state with which the loop has begun.
    ///
    /// # Errors
    /// This build would lose a part of them, and nobody has accepted that.
    pub(super) fn survey(&mut self) -> Result<(), String> {
        if self.has_surveyed {
            return Ok(());
        }
        let state = self.chain.stepped().map(|(header, state)| (header.state_version, state));
        let (kind, is_foreign) = (&*self.kind, self.chain.may_be_foreign());
        let (carried, loss) =
            erased::survey(kind, &self.spec, state, is_foreign, &self.writing.limits);
        if let Some(why) = loss.filter(|_| !self.past.as_is) {
            return Err(format!("kind {}, {why}", self.spec.kind));
        }
        if !carried.is_empty() {
            // `downgrade` does not see these fields, so an older version would lack them.
            self.writing.version = Arc::new(AtomicU32::new(kind.versions().newest));
            self.carried = Some(Box::new(carried));
        }
        self.has_surveyed = true;
        Ok(())
    }

    /// Adds the carried fields to a state. Also returns what is still carried once that state is kept.
    ///
    /// # Errors
    /// The state is too long with them.
    pub(super) fn with_carried(&self, own: &State) -> Result<(State, Option<Box<Carried>>)> {
        let (version, own) = (own.0, &own.1);
        let Some(mut carried) = self.carried.clone().filter(|_| !self.has_reopened(own)) else {
            return Ok(((version, own.clone()), None));
        };
        let state = carried.add_within(own, self.settings.users_part(own));
        check_len(state.len(), Value::State, &self.writing.limits).map_err(Error::stuck)?;
        Ok(((version, state), (!carried.is_empty()).then_some(carried)))
    }

    /// Whether a new actor has taken the place of the closed one, whose fields it must not get.
    fn has_reopened(&self, state: &[u8]) -> bool {
        let both = self.settings.actor.zip(self.chain.kept());
        both.is_some_and(|(actor, (_, kept))| (actor.is_closed)(kept) && !(actor.is_closed)(state))
    }

    /// Adds the carried fields to the last state in a closed actor's output.
    ///
    /// # Errors
    /// The output is too long with them.
    pub(super) fn output_with_carried(&mut self, output: Bytes) -> Result<Bytes, String> {
        let last = self.settings.actor.and_then(|actor| (actor.last_state)(&output));
        let Some((carried, last)) = self.carried.as_mut().zip(last) else { return Ok(output) };
        let output = carried.add_within(&output, last);
        check_len(output.len(), Value::Output, &self.writing.limits).map(|()| output).map_err(|_| {
            "the closed actor's last state is too large with the fields that this build does not know: run a build that knows them".to_owned()
        })
    }
}
