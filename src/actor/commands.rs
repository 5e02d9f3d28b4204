//! Carries out an operator's commands for dead letters, and deletes the actor.

use std::time::Duration;

use super::adapter::{Memory, Stepped};
use super::stored::ActorMeta;
use super::{Actor, Adapter};
use crate::codec;
use crate::error::Result;
use crate::messaging::{MAX_BODY, Request, Undelivered};
use crate::node::ActorCommand;
use crate::store::timings::MIN_RETENTION;
use crate::task::{Cx, Step};

impl<A: Actor> Adapter<A> {
    /// `has_keys` says that the run has the keys of a closed actor as its arguments.
    pub(super) fn obey(
        cx: &Cx,
        memory: &Memory,
        has_keys: bool,
        meta: &mut ActorMeta,
        (command, request): (ActorCommand, Request<()>),
    ) -> Result<Stepped<A>> {
        let (count, step) = match command {
            ActorCommand::Retry => {
                let (has_alarm, parcels) = (meta.forget_failed_alarm(), meta.revive());
                let count = parcels.len() + usize::from(has_alarm);
                meta.alarm_unix_ms = meta.alarm_unix_ms.or(has_alarm.then(|| cx.wall_ms()));
                memory.sender.send_after_save(cx, parcels, false);
                (count, Step::More)
            }
            ActorCommand::SetAside => (memory.sender.set_aside(cx, &mut meta.outbox), Step::More),
            ActorCommand::DropDeadLetters => {
                let note = meta.dead_letters_note();
                note.inspect(|note| tracing::warn!(target: "handover::task", "an operator drops what the actor has given up: {note}"));
                (meta.drop_dead_letters(), Step::More)
            }
            ActorCommand::DeleteIfBlank if meta.blank_until_ms.is_none() => (0, Step::More),
            ActorCommand::Delete | ActorCommand::DeleteIfBlank => {
                match obstacle_to_deletion(meta) {
                    None => (usize::from(has_keys), Self::delete(cx, meta)),
                    Some(refusal) => {
                        request.refuse(&refusal);
                        return Ok(Step::More);
                    }
                }
            }
        };
        // The first screen must be right when the command returns.
        cx.shared().account.lock().dead_letters = meta.dead_letters_note().map(Into::into);
        request.answer_encoded(codec::encode(&count, MAX_BODY)?);
        Ok(step)
    }

    pub(super) fn delete(cx: &Cx, meta: &ActorMeta) -> Stepped<A> {
        // Without the row, an outdated copy could bring the data back. A blank actor has none.
        let is_blank = meta.blank_until_ms.is_some();
        let retention = if is_blank { Duration::ZERO } else { MIN_RETENTION };
        cx.shared().account.lock().retention = Some(retention);
        cx.shared().inbox.serving_state().erase_at_end(is_blank);
        Step::Done(None)
    }
}

/// The actor has promised to deliver its messages, so only an operator may drop them.
fn obstacle_to_deletion(meta: &ActorMeta) -> Option<Undelivered> {
    let mut meta = meta.clone();
    meta.forget_failed_alarm();
    if let Some(note) = meta.dead_letters_note() {
        return Some(Undelivered::failed_fatally(format!(
            "retry or drop its dead letters first: it {note}"
        )));
    }
    let to = &meta.outbox.first()?.to;
    Some(Undelivered::failed(format!(
        "it must first deliver its messages to {to}: `handover why` shows the cause"
    )))
}
