//! Runs with undos, which no cancel ends: see the section on undos of `Store`.

use std::time::Duration;

use super::Tables;
use super::row::{Alarm, Row};
use crate::rules::claim::RunCommand;
use crate::rules::ids::{Kind, Name};
use crate::rules::undo::UndoStage;
use crate::store::Action;
use crate::store::timings::DEFAULT_RETENTION;

/// The number of undos of a kind that a node has at a time, if it takes them without a free slot.
const SPARE_UNDOS: usize = 4;

impl Alarm {
    /// Marks a cancelled run that waits for a node to undo its work.
    pub(super) const UNDO: Self = Self { at_ms: 0, listens: false };
}

impl Row {
    pub(super) const fn is_undoing(&self) -> bool {
        self.undo.is_some() && self.cancelling.is_some()
    }

    pub(super) fn awaits_undo(&self) -> bool {
        self.sleep == Some(Alarm::UNDO)
    }

    /// Whether the run waits for its turn among the new runs.
    pub(super) fn is_queued(&self) -> bool {
        !self.started || self.awaits_undo()
    }

    /// Whether a cancel has work to do: the run has not ended, or has failed with undos.
    pub(super) const fn is_open(&self) -> bool {
        self.end.is_none() || self.undo.is_some()
    }

    /// The retention with which the run ends as cancelled, once no session holds it.
    pub(super) fn due_cancel(&self) -> Option<Duration> {
        self.cancelling.filter(|_| self.undo.is_none())
    }

    pub(super) const fn has_cancel_command(&self) -> bool {
        matches!(self.command, Some(Action::Cancel { .. }))
    }

    /// Notes the stage of a new checkpoint. A run that begins to undo by itself keeps its follow-up.
    pub(super) fn note_undo(&mut self, stage: Option<UndoStage>) {
        self.undo = stage.or(self.undo);
        if stage.is_some_and(|it| it != UndoStage::Pending) && self.cancelling.is_none() {
            (self.cancelling, self.paused, self.command) = (Some(DEFAULT_RETENTION), false, None);
        }
    }
}

impl Tables {
    /// How many more sleepers a full node takes for their undos. Runs that may wait for other runs or
    /// for an operator do not count.
    pub(super) fn spare_undos(&self, session: &str, kind: &Kind) -> usize {
        let kept = self.rows.iter().filter(|(name, row)| {
            (row.is_undoing() && row.assignee.as_deref() == Some(session) && row.work.kind == *kind)
                && (row.held || row.undo == Some(UndoStage::Pending))
                && !self.has_children(name, row.run)
        });
        SPARE_UNDOS.saturating_sub(kept.count())
    }

    /// Has a run with undos cancelled by a node.
    pub(super) fn request_undo(&mut self, name: &Name, retention: Duration) {
        let Some(row) = self.rows.get_mut(name).filter(|row| !row.has_cancel_command()) else {
            return;
        };
        let has_failed = row.end.take().is_some();
        let needs_place = row.key().is_some() && (has_failed || row.counted_key().is_none());
        if has_failed || !row.started || row.sleep.is_some() {
            row.sleep = Some(Alarm::UNDO);
        }
        (row.retried, row.lease_is_void) =
            (row.retried || has_failed, row.lease_is_void || has_failed);
        (row.started, row.cancelling, row.last_error) = (!needs_place, Some(retention), None);
        row.how.not_before_ms = None;
        self.send_cancel(name, "cancel");
    }

    /// Gives the assignee of a cancelling run its cancel, with a new version. `logged` is what the caller asked for. An
    /// odd version tells a resume from a repeated cancel.
    pub(super) fn send_cancel(&mut self, name: &Name, logged: &str) {
        let Some(version) =
            self.rows.get(name).map(|row| self.next_version(row, RunCommand::Cancel))
        else {
            return;
        };
        if let Some(row) = self.rows.get_mut(name) {
            let cancel = Action::Cancel { retention: row.cancelling.unwrap_or(DEFAULT_RETENTION) };
            (row.command, row.version) = (Some(cancel), version + u64::from(logged == "resume"));
            row.commands.push(logged, self.now_ms);
            (row.paused, row.quarantine, row.deaths) = (false, None, 0);
        }
        self.notify_assignee(name);
    }
}
