//! Translates between the store's types and those of the core's machine for rows.

use super::client::session_of;
use super::versions::command_of;
use super::{Answer, Checkpoint, Command, End, MAX_WOKEN, Poll, Polled, Status, Summary, Work};
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::rules::interface::Outcome;
use crate::rules::rows::claimant::{Input, Pause};
use crate::rules::rows::placement::Origin;
use crate::rules::rows::{self, Assignment, Row};
use crate::rules::time::Time;

/// What the node adds to the answer of a poll.
pub(crate) struct Receipt {
    pub(crate) received: Time,
    pub(crate) knows_controls: bool,
    pub(crate) decode: fn(Work, Name, uuid::Uuid) -> Result<Spec, String>,
}

/// Where a task continues after the answer to its claim.
pub(crate) enum Resume {
    FromOffer,
    FromRow(Option<Checkpoint>),
}

impl Poll {
    pub(crate) fn of(poll: &rows::Poll) -> Self {
        let &rows::Poll { beat, again, room: capacity, .. } = poll;
        Self { beat, evict: poll.evict.clone(), again, room: capacity, kinds: poll.kinds.clone() }
    }
}

impl Polled {
    pub(crate) fn into_facts(self, receipt: &Receipt) -> rows::Answer {
        let mut admitted = self.admitted.into_iter();
        let runs = self.runs.into_iter().map(|(name, run, work)| {
            let admitted = admitted.next().unwrap_or_default();
            let kind = work.kind.clone();
            let mut spec =
                (receipt.decode)(work, name.clone(), run).map(|it| it.with_key(admitted.key));
            if let (Ok(spec), Some((_, by))) =
                (&mut spec, self.abandoned.iter().find(|it| it.0 == name))
            {
                spec.context.get_or_insert_default().abandoned_by = session_of(by).map(Box::new);
            }
            if let (Ok(spec), Some((_, previous))) =
                (&mut spec, self.replaced.iter().find(|it| it.0 == name))
            {
                spec.context.get_or_insert_default().replaced_run = Some(*previous);
            }
            Assignment {
                kind,
                spec,
                origin: match () {
                    () if self.retried.contains(&name) => Origin::Retried,
                    () if self.woken.contains(&name) => Origin::Woken,
                    () if admitted.waited.is_none() => Origin::Orphaned,
                    () => Origin::Queued,
                },
                grant: admitted.epoch,
                name,
                run,
            }
        });
        let command = |Command { name, run, action, version }| {
            Some(rows::Command { name, run, command: command_of(&action)?, version: version? })
        };
        rows::Answer {
            received_at: receipt.received,
            generation: self.generation,
            counters: self.beats,
            runs: runs.collect(),
            has_more_sleepers: self.woken.len() >= MAX_WOKEN,
            next_work_in: self.next,
            earlier_grants: self.earlier_claims,
            signalled: self.signalled,
            cancelled: self.cancelled,
            commands: self.commands.into_iter().filter_map(command).collect(),
            knows_controls: receipt.knows_controls,
        }
    }
}

impl Answer {
    /// Splits the answer to a claim into the claimant's input and the state that the task gets.
    pub(crate) fn into_facts(
        self,
        is_reachable: impl FnOnce(&str) -> bool,
    ) -> (Input, Option<Resume>) {
        match self {
            Self::Holds(_) => (Input::Granted, Some(Resume::FromOffer)),
            Self::HoldsFrom(_, stored) => (Input::Granted, Some(Resume::FromRow(stored))),
            Self::HeldBy(holder) => {
                (Input::HeldBy { is_reachable: is_reachable(&holder), holder }, None)
            }
            Self::Paused => (Input::Paused, None),
            Self::Ended(End::Cancelled, _) => (Input::Ended(Outcome::Cancelled), None),
            Self::Ended(End::Finished(output), _) => (Input::Ended(Outcome::Done(output)), None),
            Self::Ended(End::Failed(error), last) => {
                (Input::Ended(Outcome::Failed(error)), Some(Resume::FromRow(last)))
            }
            Self::OtherRun | Self::Run(..) | Self::InboxFull | Self::Busy => {
                (Input::OtherRun, None)
            }
        }
    }
}

impl Summary {
    pub(crate) fn facts(&self) -> Row {
        Row {
            run: self.run,
            is_ended: self.status.is_ended(),
            is_asleep: matches!(self.status, Status::Sleeping(_)),
            session: self.session.clone(),
        }
    }

    pub(crate) fn pause(&self) -> Option<Pause> {
        match (&self.status, self.parked()) {
            (Status::Quarantined, _) => Some(Pause::Quarantined(self.note.clone())),
            (Status::Paused, Some(why)) => Some(Pause::Parked(why.to_owned())),
            (Status::Paused, None) => {
                Some(Pause::Commanded { run: self.run, version: self.version })
            }
            _ => None,
        }
    }
}
