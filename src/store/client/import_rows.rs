//! Creates the rows of runs that began without the store (Rule 43).
//!
//! An import needs no request of its own. A run's row begins as a
//! *placeholder*: an enqueued run that is never due. The run's claim or end then completes it.

use bytes::Bytes;
use uuid::Uuid;

use super::{Client, retention};
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::rules::undo::is_pending;
use crate::store::{
    Action, Change, Command, Enqueue, Limit, State, Status, StoreError, StoredSignal, Summary,
    Work, Write,
};

/// The store's row under the name of an imported run.
pub(crate) enum RowFor {
    /// The run needs a new row, and nothing is in its way.
    Missing,
    /// The run has this row already.
    Present(Box<Summary>),
    /// The row belongs to another run, which stays.
    Taken,
}

pub(crate) fn is_placeholder(row: &Summary) -> bool {
    row.status == Status::Scheduled(Enqueue::LATEST_MS)
}

impl Client {
    /// Compares a run with its name's row, and ends the row's run if the cluster has replaced it.
    pub(crate) async fn row_for(&self, spec: &Spec, has_ended: bool) -> Result<RowFor, StoreError> {
        let (name, run) = (&spec.name, spec.run.uuid);
        let is_return = self.import.state().is_return;
        match self.describe(name).await? {
            Some(row) if row.run == run => return Ok(RowFor::Present(Box::new(row))),
            Some(row) if row.run > run && has_ended => return Ok(RowFor::Taken),
            Some(row) if row.run < run && row.status.is_ended() && !is_pending(&row.note) => {}
            Some(row) if self.is_replaced(&row, run, is_return) => {
                let cancel = Action::CancelWithoutUndo { retention: retention(None) };
                self.ask(Command::new(row.name, row.run, cancel)).await;
            }
            Some(_) => {
                self.import.report_start(name, true);
                return Ok(RowFor::Taken);
            }
            None => {}
        }
        if is_return {
            self.import.report_start(name, false);
        }
        Ok(RowFor::Missing)
    }

    fn is_replaced(&self, row: &Summary, run: Uuid, is_return: bool) -> bool {
        let stage = self.import.stage();
        if row.run > run {
            // Enqueued in SQL during the deploy. With the run's row, that call would have joined the run.
            // An earlier attempt may have cancelled it already.
            let is_queued = row.session.is_none()
                && matches!(row.status.state(), Some(State::Waiting | State::Cancelled));
            return is_queued && stage.is_before_switch() && !is_placeholder(row);
        }
        // This import has made the row, and gossip has ended its run since.
        let is_own =
            row.session.as_ref().is_some_and(|it| self.health.borrow().present.contains(it));
        is_placeholder(row) || (is_own && stage.is_importing() && !is_return)
    }

    /// As [`Self::row_for`], and creates a placeholder if the row is missing.
    pub(crate) async fn reserve_row(
        &self,
        spec: &Spec,
        has_ended: bool,
    ) -> Result<RowFor, StoreError> {
        let row = self.row_for(spec, has_ended).await?;
        if matches!(row, RowFor::Missing) {
            let limit = spec.limit().map(|(key, max)| Limit { key, max: max.min(i32::MAX as u32) });
            let how =
                Enqueue { not_before_ms: Some(Enqueue::LATEST_MS), limit, ..Enqueue::default() };
            let mut work = Work::of(spec);
            // A tombstone has no args. This is MessagePack's nil.
            work.args = if work.args.is_empty() { Bytes::from_static(&[0xc0]) } else { work.args };
            let change = Change::Enqueue(work, how.priority(spec.priority()).again());
            self.ask(Write { name: spec.name.clone(), run: spec.run.uuid, change }).await;
        }
        Ok(row)
    }

    /// Records the ids of signals that a run has read, so that its row ignores their repetitions.
    pub(crate) async fn import_signal_keys(&self, name: &Name, run: Uuid, ids: &[i64]) {
        let Ok(signal) = Name::new("handover.imported") else { return };
        let command = |action| Command::new(name.clone(), run, action);
        // In portions, because the inbox may be almost full.
        for ids in ids.chunks(64) {
            for id in ids {
                let read = StoredSignal::new(*id, signal.clone(), Bytes::from_static(&[0xc0]));
                self.send(command(Action::Signal(read)), drop);
            }
            self.ask(command(Action::Consume(ids.to_vec()))).await;
        }
    }
}
