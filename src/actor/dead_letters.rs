//! The messages, starts and alarms that an actor has given up, and keeps for an operator (Rule 50).
//!
//! A dead letter stays in the outbox, as the start of a kind that cannot exist. This is a stored format.

use bytes::Bytes;
use metrics::counter;

use super::stored::{Action, ActorMeta, OutboxEntry};
use crate::inspect::serving::dead_letters_note;
use crate::rules::claim::Claim;
use crate::rules::ids::Name;
use crate::rules::limits;

/// The receiver of all dead letters.
const NOBODY: &str = "handover.dead-letters";
/// The key and the action of a failed alarm.
const ALARM: &str = "alarm";
const ACTIONS: [(Action, &str); 3] =
    [(Action::Start, "start"), (Action::Send, "send"), (Action::SendOrReopen, "send_or_reopen")];

/// The lines in the `kind` of a dead letter. A real kind has no line break.
struct Label<'a> {
    action: &'a str,
    kind: &'a str,
    to: &'a str,
    error: &'a str,
}

impl OutboxEntry {
    pub(super) fn is_dead(&self) -> bool {
        self.to.as_str() == NOBODY
    }

    fn label(&self) -> Option<Label<'_>> {
        let mut lines = self.is_dead().then(|| self.kind.splitn(4, '\n'))?;
        Some(Label {
            action: lines.next()?,
            kind: lines.next()?,
            to: lines.next()?,
            error: lines.next()?,
        })
    }

    fn dead(
        key: String,
        Label { action, kind, to, error }: Label<'_>,
        body: Bytes,
    ) -> Option<Self> {
        let error = limits::clipped(error.to_owned(), Claim::MAX_NOTE);
        let kind = [action, kind, to, &error].join("\n");
        Some(Self { key, action: Action::Start, to: Name::new(NOBODY).ok()?, kind, body })
    }

    /// Makes the parcel a dead letter, unless it is one.
    pub(super) fn bury(&mut self, error: &str) {
        let action = ACTIONS.iter().find(|it| it.0 == self.action).map_or("", |it| it.1);
        let label = Label { action, kind: &self.kind, to: self.to.as_str(), error };
        if !self.is_dead()
            && let Some(dead) = Self::dead(self.key.clone(), label, self.body.clone())
        {
            *self = dead;
        }
    }

    /// Undoes [`OutboxEntry::bury`].
    fn revived(&self) -> Option<Self> {
        let Label { action, kind, to, .. } = self.label()?;
        let action = ACTIONS.iter().find(|it| it.1 == action)?.0;
        Some(Self { action, to: Name::new(to).ok()?, kind: kind.to_owned(), ..self.clone() })
    }

    fn is_failed_alarm(&self) -> bool {
        self.key == ALARM
    }
}

pub(super) fn count_dead_letter(kind: &str) {
    counter!("handover_dead_letters_total", "kind" => kind.to_owned()).increment(1);
}

impl ActorMeta {
    /// Clears the alarm, and keeps its error.
    pub(super) fn fail_alarm(&mut self, error: &str) {
        self.forget_failed_alarm();
        self.alarm_unix_ms = None;
        let label = Label { action: ALARM, kind: "", to: "", error };
        self.outbox.extend(OutboxEntry::dead(ALARM.to_owned(), label, Bytes::new()));
    }

    /// Returns whether an alarm had failed.
    pub(super) fn forget_failed_alarm(&mut self) -> bool {
        self.outbox.extract_if(.., |it| it.is_failed_alarm()).count() > 0
    }

    /// Makes all dead letters deliverable again, and returns them.
    pub(super) fn revive(&mut self) -> Vec<OutboxEntry> {
        let revive = |parcel: &mut OutboxEntry| {
            *parcel = parcel.revived()?;
            Some(parcel.clone())
        };
        self.outbox.iter_mut().filter_map(revive).collect()
    }

    /// Returns the number of the dead letters.
    pub(super) fn drop_dead_letters(&mut self) -> usize {
        self.outbox.extract_if(.., |it| it.is_dead()).count()
    }

    pub(super) fn deliverable(&self) -> impl Iterator<Item = &OutboxEntry> {
        self.outbox.iter().filter(|it| !it.is_dead())
    }

    /// None without dead letters.
    pub(super) fn dead_letters_note(&self) -> Option<String> {
        let labels = || self.outbox.iter().filter_map(OutboxEntry::label);
        let mut letters = labels().filter(|it| it.action != ALARM);
        let first = letters.next().map(|first| (letters.count() + 1, first.to, first.error));
        dead_letters_note(first, labels().find(|it| it.action == ALARM).map(|it| it.error))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::rules::ids::Kind;

    #[test]
    fn a_dead_letter_is_a_start_that_no_release_can_make_and_comes_back_as_it_was() {
        for (action, word) in ACTIONS {
            let to = Name::new("k/1").unwrap();
            let parcel =
                OutboxEntry { key: "ab/1".into(), action, to, kind: "k".into(), body: "b".into() };
            let mut meta = ActorMeta { outbox: vec![parcel.clone()], ..ActorMeta::default() };
            meta.outbox[0].bury("two\nlines");
            meta.outbox[0].bury("again");
            meta.fail_alarm("late");
            let dead = &meta.outbox[0];
            assert_eq!(
                (dead.to.as_str(), &*dead.kind),
                (NOBODY, &*format!("{word}\nk\nk/1\ntwo\nlines"))
            );
            assert!(
                meta.outbox
                    .iter()
                    .all(|it| it.action == Action::Start && Kind::new(&it.kind).is_err())
            );
            assert_eq!(meta.revive(), std::slice::from_ref(&parcel));
            assert!(meta.forget_failed_alarm());
            assert_eq!(meta.outbox, [parcel]);
        }
    }
}
