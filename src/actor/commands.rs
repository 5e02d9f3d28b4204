//! Carries out an operator's commands for dead letters, and deletes the actor.

use std::time::Duration;

use super::adapter::{Memory, Stepped};
use super::stored::Agenda;
use super::{Actor, Adapter};
use crate::codec;
use crate::error::Result;
use crate::node::ActorCommand;
use crate::post::{MAX_BODY, Request, Undelivered};
use crate::store::timings::MIN_RETENTION;
use crate::task::{Cx, Step};

impl<A: Actor> Adapter<A> {
    /// `has_keys` says that the run has the keys of a closed actor as its arguments.
    pub(super) fn obey(
        cx: &Cx,
        memory: &Memory,
        has_keys: bool,
        agenda: &mut Agenda,
        (command, request): (ActorCommand, Request<()>),
    ) -> Result<Stepped<A>> {
        let (count, step) = match command {
            ActorCommand::Retry => {
                let (has_alarm, parcels) = (agenda.forget_failed_alarm(), agenda.revive());
                let count = parcels.len() + usize::from(has_alarm);
                agenda.alarm_unix_ms = agenda.alarm_unix_ms.or(has_alarm.then(|| cx.wall_ms()));
                memory.courier.send_after_save(cx, parcels, false);
                (count, Step::More)
            }
            ActorCommand::SetAside => {
                (memory.courier.set_aside(cx, &mut agenda.outbox), Step::More)
            }
            ActorCommand::DropDeadLetters => {
                let note = agenda.dead_letters_note();
                note.inspect(|note| tracing::warn!(target: "handover::task", "an operator drops what the actor has given up: {note}"));
                (agenda.drop_dead_letters(), Step::More)
            }
            ActorCommand::DeleteIfBlank if agenda.blank_until_ms.is_none() => (0, Step::More),
            ActorCommand::Delete | ActorCommand::DeleteIfBlank => {
                match obstacle_to_deletion(agenda) {
                    None => (usize::from(has_keys), Self::delete(cx, agenda)),
                    Some(refusal) => {
                        request.refuse(&refusal);
                        return Ok(Step::More);
                    }
                }
            }
        };
        // The first screen must be right when the command returns.
        cx.shared().account.lock().dead_letters = agenda.dead_letters_note().map(Into::into);
        request.answer_encoded(codec::encode(&count, MAX_BODY)?);
        Ok(step)
    }

    pub(super) fn delete(cx: &Cx, agenda: &Agenda) -> Stepped<A> {
        // Without the row, an outdated copy could bring the data back. A blank actor has none.
        let is_blank = agenda.blank_until_ms.is_some();
        let retention = if is_blank { Duration::ZERO } else { MIN_RETENTION };
        cx.shared().account.lock().retention = Some(retention);
        cx.shared().inbox.desk().erase_at_end(is_blank);
        Step::Done(None)
    }
}

/// The actor has promised to deliver its messages, so only an operator may drop them.
fn obstacle_to_deletion(agenda: &Agenda) -> Option<Undelivered> {
    let mut agenda = agenda.clone();
    agenda.forget_failed_alarm();
    if let Some(note) = agenda.dead_letters_note() {
        return Some(Undelivered::failed_fatally(format!(
            "retry or drop its dead letters first: it {note}"
        )));
    }
    let to = &agenda.outbox.first()?.to;
    Some(Undelivered::failed(format!(
        "it must first deliver its messages to {to}: `handover why` shows the cause"
    )))
}
