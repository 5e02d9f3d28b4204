//! Retries with a store. The run goes through the queue again.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::{STATEMENT_BATCH, StoreBackend};
use crate::checkpoint::envelope;
use crate::node::backend::bulk::AT_ONCE;
use crate::node::backend::retry::{Failure, FailureRecord, Found, is_flow};
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{HandleError, RunError};
use crate::registry::TaskState;
use crate::rules::aside;
use crate::rules::branch::Header;
use crate::rules::ids::{Name, RunId};
use crate::store::{Action, Checkpoint, Command, End, Filter, State, Status, StoreError, Summary};

/// The delay before another attempt, if a transaction has locked the row or the store has failed.
pub(super) const WRITE_RETRY_DELAY: Duration = Duration::from_millis(200);

impl StoreBackend {
    /// Returns `None` if gossip has to handle the retry.
    pub(super) async fn failure_in_store(
        &self,
        task: &TaskRef,
    ) -> Result<Option<Found>, HandleError> {
        task.node.ensure_open()?;
        let Some(summary) = self.summary(task).await? else { return Ok(None) };
        let halted = |state, note| Ok(Some(Found::Halted(HandleError::not_failed(state, note))));
        match summary.status {
            Status::Failed => {}
            Status::Finished => return Err(HandleError::Ended),
            Status::Cancelled | Status::Cancelling => return Err(HandleError::Cancelled),
            Status::Paused | Status::Quarantined if task.active().is_some() => return Ok(None),
            Status::Paused => return halted(TaskState::Paused, ""),
            Status::Quarantined => return halted(TaskState::Quarantined, &summary.note),
            _ => return Ok(Some(Found::Continues)),
        }
        let (header, state) = self.last_state(&summary).await.map_err(refused)?;
        let (run, error) = (RunId { number: 0, uuid: summary.run }, summary.note.clone());
        let failure = Failure { run, error, header, state, record: FailureRecord::Row(summary) };
        Ok(Some(Found::Failed(Box::new(failure))))
    }

    /// Reads as much of a failed run's checkpoint as a retry needs: a large state only of a flow.
    async fn last_state(
        &self,
        of: &Summary,
    ) -> Result<(Option<Header>, Option<Bytes>), StoreError> {
        if self.is_simple(of) {
            return Ok((None, None));
        }
        let read = |len| self.0.client.checkpoint_prefix(&of.name, of.run, len);
        let Some(mut bytes) = read(envelope::MAX_PREFIX).await? else { return Ok((None, None)) };
        let header = envelope::peek(&bytes);
        let has_steps = || header.as_ref().is_some_and(|it| it.trail.is_some());
        if bytes.len() == envelope::MAX_PREFIX
            && is_flow(&self.0.node, &of.kind).unwrap_or_else(has_steps)
        {
            bytes = read(usize::MAX).await?.unwrap_or_default();
        }
        Ok(envelope::decode(&bytes).map_or((header, None), |it| (Some(it.0), Some(it.1))))
    }

    /// Whether a run's retry concerns neither a journal nor children.
    fn is_simple(&self, run: &Summary) -> bool {
        !run.has_children
            && is_flow(&self.0.node, &run.kind) == Some(false)
            && !aside::is_set_aside(&run.name, RunId { number: 0, uuid: run.run })
    }

    pub(super) async fn retry_row(
        &self,
        failure: &Summary,
        rewound: Option<(Header, Bytes)>,
    ) -> Result<(), HandleError> {
        if let Some((header, state)) = rewound {
            let bytes = envelope::encode(&header, &state).map_err(refused)?.into();
            let checkpoint = Checkpoint { seq: header.position.seq, bytes };
            let attempts = timeout(self.0.node.call_timeout, self.rewind(failure, &checkpoint));
            return attempts.await.unwrap_or(Err(HandleError::TimedOut));
        }
        match self.apply(Command::new(failure.name.clone(), failure.run, Action::Retry)).await? {
            Some(End::Cancelled) => Err(HandleError::Cancelled),
            Some(_) => Err(HandleError::Ended),
            None => Ok(()),
        }
    }

    /// Every attempt names the same failure, so at most one takes effect.
    async fn rewind(&self, failure: &Summary, checkpoint: &Checkpoint) -> Result<(), HandleError> {
        let mut may_have_written = false;
        loop {
            match self.0.client.retry_from(failure, checkpoint).await {
                Ok(applied) if applied.changed > 0 => return Ok(()),
                Ok(applied) if applied.locked > 0 => {}
                Ok(_) if may_have_written => return Err(HandleError::TimedOut),
                Ok(_) => return Err(HandleError::Superseded),
                Err(_) => may_have_written = true,
            }
            sleep(WRITE_RETRY_DELAY).await;
        }
    }

    pub(super) async fn failed_rows(&self, prefix: &str) -> Result<Vec<Name>, HandleError> {
        let mut names = Vec::new();
        loop {
            let filter = Filter {
                prefix: prefix.to_owned(),
                states: vec![State::Failed],
                folded: true,
                after: names.last().cloned(),
                limit: STATEMENT_BATCH,
                ignores_total: true,
                ..Filter::default()
            };
            let runs = self.0.client.list(&filter).await.map_err(refused)?.runs;
            let is_last = runs.len() < STATEMENT_BATCH;
            names.extend(runs.into_iter().map(|run| run.name));
            if is_last {
                return Ok(names);
            }
        }
    }

    /// The next rows of a retry by filter, unless one statement can retry the whole next batch.
    pub(super) async fn rows_to_retry_singly(
        &self,
        filter: &Filter,
    ) -> Result<Option<Vec<(Name, Option<Summary>)>>, RunError> {
        let batch = Filter { limit: STATEMENT_BATCH, ignores_total: true, ..filter.clone() };
        let mut runs = self.0.client.list(&batch).await?.runs;
        runs.retain(|run| !run.kind.is_internal());
        if runs.iter().all(|run| self.is_simple(run)) {
            return Ok(None);
        }
        Ok(Some(runs.into_iter().take(AT_ONCE).map(|run| (run.name, None)).collect()))
    }
}

fn refused(error: impl ToString) -> HandleError {
    HandleError::Refused(error.to_string())
}
