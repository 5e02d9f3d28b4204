//! Answers reads from the last saved state, beside the actor's loop. A read waits for no handler, and writes nothing.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::Actor;
use super::messages::reader_version;
use super::stored::ActorMeta;
use crate::codec;
use crate::error::{Error, Result};
use crate::messaging::{Body, EventPosition, MAX_BODY, SavedState, Shortcut, Undelivered};
use crate::task::{Shared, gated};

/// The most reads of one actor that are under way at once.
const MAX_READS: usize = 1024;

/// The position is `None` for the last state of a closed actor.
pub(super) type Snapshot<A> = (<A as Actor>::State, Option<EventPosition>);

pub(super) fn shortcut<A: Actor>(actor: Arc<A>, task: Weak<Shared>) -> Shortcut {
    let reads = Arc::new(Semaphore::new(MAX_READS));
    Arc::new(move |message, reply| {
        // The loop moves the actor to a newer build for a newer reader.
        let version = reader_version(message).filter(|version| *version <= A::STATE_VERSION);
        let Some((version, task)) = version.zip(task.upgrade()) else { return Some(reply) };
        let Ok(permit) = Arc::clone(&reads).try_acquire_owned() else {
            reply.send(Err(Undelivered::Full));
            return None;
        };
        let (actor, serving_state) = (Arc::clone(&actor), Arc::clone(task.inbox.serving_state()));
        let read = async move {
            if let Some(saved) = serving_state.saved_state().await {
                let answer = encode_snapshot(&*actor, &saved, version);
                reply.send(answer.map(Body::Encoded).map_err(Undelivered::refused));
            }
            drop(permit);
        };
        // A node that has fenced itself may have an outdated state.
        let read = gated(task.gate.clone(), read);
        task.handle.spawn(task.life.clone().run_until_cancelled_owned(read));
        None
    })
}

/// The position and the state, for a reader of this state version.
fn encode_snapshot<A: Actor>(actor: &A, saved: &SavedState, reader: u32) -> Result<Bytes> {
    if let Some((_, stored)) = saved.state.as_ref().filter(|(version, _)| *version == reader) {
        let (meta, state) = ActorMeta::split(stored)?;
        let position = (!meta.is_closed).then_some(saved.position);
        return Ok(codec::encode(&(position, stored.slice_ref(state)), MAX_BODY)?);
    }
    let (state, position) = snapshot_of(Some(actor), saved)?;
    let is_older = (A::OLDEST_STATE_VERSION..A::STATE_VERSION).contains(&reader);
    let older = if is_older { actor.downgrade(reader, &state)? } else { None };
    let state = older.map_or_else(|| codec::encode(&state, MAX_BODY), |it| Ok(it.into()))?;
    Ok(codec::encode(&(position, state), MAX_BODY)?)
}

pub(super) fn snapshot_of<A: Actor>(actor: Option<&A>, saved: &SavedState) -> Result<Snapshot<A>> {
    let Some((version, stored)) = &saved.state else {
        return Ok((A::State::default(), Some(saved.position)));
    };
    let (meta, state) = ActorMeta::split(stored)?;
    Ok((decode_state(actor, state, Some(*version))?, (!meta.is_closed).then_some(saved.position)))
}

/// Decodes or upgrades a state. `actor` is `None` on a node that does not register the kind.
pub(super) fn decode_state<A: Actor>(
    actor: Option<&A>,
    state: &[u8],
    version: Option<u32>,
) -> Result<A::State> {
    let (oldest, newest) = (A::OLDEST_STATE_VERSION, A::STATE_VERSION);
    let Some(version) = version.or((oldest == newest).then_some(newest)) else {
        return Err(Error::fatal(format!(
            "it has closed under handover 0.4.0, so its state may have any version from {oldest} to {newest}"
        )));
    };
    match actor {
        _ if version == newest => Ok(codec::decode(state)?),
        _ if !(oldest..newest).contains(&version) => Err(Error::fatal(format!(
            "its state has version {version}, but this build reads {oldest} to {newest}"
        ))),
        Some(actor) => actor.upgrade(version, state),
        None => Err(Error::fatal(format!(
            "its state has version {version}, and only a node that registers the kind can upgrade it to {newest}"
        ))),
    }
}
