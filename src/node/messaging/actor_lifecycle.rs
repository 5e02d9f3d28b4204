//! Whether an actor has yet to begin, is open or has closed, and the output of a closed one.

use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use tokio::time::timeout;
use uuid::Uuid;

use crate::checkpoint::envelope;
use crate::codec;
use crate::messaging::{Receipts, SavedState};
use crate::node::backend::task::TaskRef;
use crate::node::backend::{Backend, Inner};
use crate::node::shared::error::{OutputError, RunError};
use crate::node::shared::records::task_state;
use crate::registry::TaskState;
use crate::rules::actors::DELETED_OUTPUT;
use crate::rules::ids::{Kind, Name};
use crate::rules::machine::Intent;
use crate::rules::record::NodeState;
use crate::store::{End, Record, Stage, Status};

/// The time limit for reading a closed actor's output.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) const NO_STORE: &str = "the actor may be in the store that this cluster has used: restore \
    the node's `store` setting, or leave those actors behind with `without_store`";

/// Where an actor stands in its life.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Life {
    Unborn,
    /// As `Unborn`, but there still is a record of this run. A row has to be replaced.
    Deleted {
        run: Uuid,
        has_row: bool,
    },
    /// With its run.
    Open(Uuid),
    /// It is paused or quarantined, and keeps its state for an operator.
    Halted,
    /// It has failed, as actors did up to 0.4.0.
    Failed,
    /// With the run that has closed.
    Closed(Uuid),
}

impl Inner {
    /// Asks the store or the peers, unless a node is known to run the actor. Fails if the actor is
    /// unknown, and may still exist.
    pub(crate) async fn life_of(&self, kind: &str, name: &Name) -> Result<Life, RunError> {
        let (mut row, mut is_complete) = (None, false);
        if self.local.registry().get(name).is_none_or(|it| it.state != TaskState::Running) {
            self.local.until_resumed().await.map_err(RunError::Refused)?;
            row = self.backend().describe(name, None).await?;
            is_complete = self.has_runs_in_store() || self.knows_runs_of(kind).await;
            if !self.has_runs_in_store() {
                self.local.last_run(name, Intent::Enqueue).await?;
            }
        }
        let mut entry = self.local.registry().get(name);
        let expired = entry.take_if(|it| it.expired).map(|it| it.run.uuid);
        let is_closed = |run| {
            entry.as_ref().is_some_and(|it| it.run.uuid == run && it.state == TaskState::Finished)
        };
        let may_be_deleted = row
            .as_ref()
            .map_or(expired.is_some(), |row| row.status == Status::Finished && !is_closed(row.run));
        if may_be_deleted && self.has_runs_in_store() {
            let record = self.backend().record(name, None).await?;
            if record.as_ref().map(|it| it.run) != row.as_ref().map(|it| it.run) && row.is_some() {
                return Err(RunError::NotReady);
            }
            if let Some(Record { run, stage: Stage::Ended(End::Finished(output)), .. }) = record
                && output == DELETED_OUTPUT
            {
                return Ok(Life::Deleted { run, has_row: true });
            }
        }
        // The nodes' queue learns of an end later than gossip. The ids of runs begin with their time.
        let row =
            row.filter(|row| entry.as_ref().is_none_or(|it| it.in_store || it.run.uuid < row.run));
        let stored =
            row.map(|row| (row.status.state().map_or(TaskState::Running, task_state), row.run));
        Ok(match stored.or(entry.map(|it| (it.state, it.run.uuid))) {
            None if is_complete && self.lacks_store().await => {
                return Err(RunError::Refused(NO_STORE.to_owned()));
            }
            None if is_complete => {
                expired.map_or(Life::Unborn, |run| Life::Deleted { run, has_row: false })
            }
            None => return Err(RunError::NotReady),
            Some((TaskState::Finished | TaskState::Cancelled, run)) => Life::Closed(run),
            Some((TaskState::Failed, _)) => Life::Failed,
            Some((TaskState::Paused | TaskState::Quarantined, _)) => Life::Halted,
            Some((_, run)) => Life::Open(run),
        })
    }

    /// Whether an actor that no node knows may sleep in a store that this node lacks.
    pub(crate) async fn lacks_store(&self) -> bool {
        !self.has_runs_in_store() && self.local.misses_store().await
    }

    /// The state in an actor's row. None if the actor has no such state, or the store does not give it.
    pub(crate) async fn stored_state(&self, name: &Name, run: Uuid) -> Option<SavedState> {
        let has_row = self.has_runs_in_store()
            && self.local.registry().get(name).is_none_or(|it| it.in_store)
            && !self.backend().is_unavailable();
        let kept = has_row.then(|| self.backend().kept_checkpoint(name, run))?;
        let (header, state) = envelope::decode(&kept.await.ok()??).ok()?;
        // The row of an actor that has just closed keeps only a header.
        (!state.is_empty()).then(|| SavedState::stored(header, state))
    }

    /// False until this node has joined a host of the kind, and while a data directory is awaited.
    async fn knows_runs_of(&self, kind: &str) -> bool {
        let (view, Ok(kind)) = (self.local.shared_state.view(), Kind::new(kind)) else {
            return true;
        };
        let has_host = self.local.kinds.get(&kind).is_some() || view.hosted_kinds().contains(&kind);
        let is_settled = !view.resuming
            && view.runs_found_at.is_none_or(|at| at.elapsed() >= self.local.convergence);
        let has_joined = view.ready || view.state != NodeState::Joining;
        has_joined && has_host && is_settled && self.local.restart_wait().await.is_none()
    }
}

/// The output of a run that has ended, which is empty if it was not kept. None if the name may
/// have another run by now.
pub(crate) async fn last_output(backend: &dyn Backend, name: &Name, run: Uuid) -> Option<Bytes> {
    let task = TaskRef::stored(backend.node(), name.clone(), run);
    let mut changes = task.node.registry().changes_of(name);
    let is_replaced = || {
        task.node.registry().get(name).is_some_and(|it| it.run.uuid != run && !it.state.is_ended())
    };
    tokio::select! {
        biased;
        () = async { while !is_replaced() && changes.next().await.is_ok() {} } => None,
        output = timeout(OUTPUT_TIMEOUT, backend.output(&task)) => match output.ok()? {
            Err(OutputError::Superseded) => None,
            output => Some(output.unwrap_or_default()),
        },
    }
}

/// The keys in an actor's output.
pub(crate) fn receipts_in(output: &[u8]) -> Receipts {
    #[derive(Deserialize)]
    struct Last {
        keys: Bytes,
    }
    codec::try_decode(output).map(|Last { keys }| Receipts::decode(&keys)).unwrap_or_default()
}
