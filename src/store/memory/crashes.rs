//! Counts the crashes of whole clusters against a run, and begins and ends its quarantine.

use std::time::Duration;

use super::row::Row;
use crate::store::{Action, MAX_DEATHS, Suspect};

/// The most revisions for which a quarantine holds.
const MAX_REVISIONS: usize = 8;

/// A record's facts about crashes, beside their number.
#[derive(Clone, Debug, Default)]
pub(super) struct Crashes {
    /// The revision of the last claim's node; empty if the node did not name it.
    pub(super) revision: String,
    /// The revisions under which the run was quarantined since its last checkpoint.
    revisions: Vec<String>,
    /// A command has paused the run too, so the end of its quarantine does not end its pause.
    stays_paused: bool,
    /// The holder has reported that the task only waits.
    is_waiting: bool,
    /// That wait is for its turn among the suspects.
    awaits_turn: bool,
    /// The time of the last claim, or of the last report about a wait.
    awake_ms: u64,
    /// See [`Suspect::lived`].
    lived_ms: Option<u64>,
}

impl Crashes {
    pub(super) const fn note_wait(&mut self, report: &Action, now_ms: u64) {
        self.is_waiting = !matches!(report, Action::Waiting { is_waiting: false, .. });
        (self.awaits_turn, self.awake_ms) = (matches!(report, Action::AwaitTurn(_)), now_ms);
    }

    fn add(&mut self, revision: String) {
        self.revisions.retain(|known| *known != revision);
        self.revisions.push(revision);
        self.revisions.drain(..self.revisions.len().saturating_sub(MAX_REVISIONS));
    }
}

impl Row {
    /// Pauses the run by a command.
    pub(super) const fn pause(&mut self) {
        (self.paused, self.crashes.stays_paused) = (true, true);
    }

    /// Pauses the run as a poison task under the revision of its last claim.
    pub(super) fn quarantine(&mut self, reason: String) {
        let Crashes { revision, stays_paused, .. } = &mut self.crashes;
        *stays_paused = self.paused && (self.quarantine.is_none() || *stays_paused);
        let revision = revision.clone();
        self.crashes.add(revision);
        (self.paused, self.quarantine) = (true, Some(reason));
    }

    /// Counts the crash that a fresh claim reveals, and ends a quarantine that the claim escapes.
    pub(super) fn judge_crashes(&mut self, is_fresh: bool, revision: &str) {
        // A stored claim may name no revision. Its quarantine then holds for the first one that meets it.
        let is_unnamed = self.crashes.revisions.last().is_some_and(String::is_empty);
        if is_fresh && self.quarantine.is_some() && is_unnamed {
            self.crashes.add(revision.to_owned());
        }
        let was_stopped = self.paused || self.lease_is_void || self.crashes.awaits_turn;
        if is_fresh && self.owner.is_some() && !was_stopped {
            self.deaths = if self.crashes.is_waiting { 0 } else { self.deaths + 1 };
        }
        if is_fresh && self.deaths >= MAX_DEATHS {
            self.quarantine(format!(
                "its nodes died {MAX_DEATHS} times in a row before its next checkpoint"
            ));
        }
        // Another revision may have the fix. A cluster that knows the run has its own rules for a quarantine.
        let holds = is_fresh && self.crashes.revisions.iter().any(|known| known == revision);
        if self.quarantine.take_if(|_| !holds).is_some() {
            self.paused &= self.crashes.stays_paused;
            self.deaths = if is_fresh { 0 } else { self.deaths };
        }
    }

    /// The session whose poll made the last claim of a run without an assignee, and that saved nothing.
    pub(super) fn abandoned_by(&self) -> Option<&String> {
        let (by, held) = self.owner.as_ref()?;
        let is_unsaved = self.started && self.checkpoint.is_none() && !self.lease_is_void;
        (self.was_claimed_by_poll && held.lease == 0 && is_unsaved).then_some(by)
    }

    /// The run has a checkpoint of a later step.
    pub(super) fn forget_crashes(&mut self) {
        self.deaths = 0;
        if self.quarantine.is_none() {
            self.crashes.revisions.clear();
        }
    }

    /// A claim is granted.
    pub(super) fn begin_life(&mut self, revision: &str, now_ms: u64) {
        let crashes = &mut self.crashes;
        revision.clone_into(&mut crashes.revision);
        (crashes.is_waiting, crashes.awaits_turn, crashes.awake_ms) = (false, false, now_ms);
        crashes.lived_ms.take_if(|_| self.deaths <= 1);
    }

    /// The run's assignee is evicted.
    pub(super) fn end_life(&mut self, last_beat_ms: u64) {
        let Crashes { is_waiting, awake_ms, lived_ms, .. } = self.crashes;
        if self.held && self.deaths > 0 && !is_waiting {
            self.crashes.lived_ms = lived_ms.max(Some(last_beat_ms.saturating_sub(awake_ms)));
        }
    }

    pub(super) fn suspect(&self) -> Option<Suspect> {
        let lived = self.crashes.lived_ms.map(Duration::from_millis);
        (self.deaths > 1).then_some(Suspect::new(self.deaths, lived))
    }
}
