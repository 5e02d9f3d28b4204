//! Whether an actor has yet to begin, is open or has closed, and the output of a closed one.

use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use tokio::time::timeout;
use uuid::Uuid;

use super::task::TaskRef;
use super::{Backend, Inner};
use crate::codec;
use crate::node::shared::error::{OutputError, RunError};
use crate::node::shared::records::task_state;
use crate::post::Receipts;
use crate::registry::TaskState;
use crate::rules::ids::{Kind, Name};
use crate::rules::machine::Intent;
use crate::rules::record::NodeState;

/// The time limit for reading a closed actor's output.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(10);

/// Where an actor stands in its life.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Life {
    Unborn,
    Open,
    /// It has failed or is paused, and keeps its state for an operator.
    Halted,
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
        let entry = self.local.registry().get(name).filter(|it| !it.expired);
        // The nodes' queue learns of an end later than gossip. The ids of runs begin with their time.
        let row =
            row.filter(|row| entry.as_ref().is_none_or(|it| it.in_store || it.run.uuid < row.run));
        let stored =
            row.map(|row| (row.status.state().map_or(TaskState::Running, task_state), row.run));
        Ok(match stored.or(entry.map(|it| (it.state, it.run.uuid))) {
            None if is_complete => Life::Unborn,
            None => return Err(RunError::NotReady),
            Some((TaskState::Finished | TaskState::Cancelled, run)) => Life::Closed(run),
            Some((TaskState::Failed | TaskState::Paused | TaskState::Quarantined, _)) => {
                Life::Halted
            }
            Some(_) => Life::Open,
        })
    }

    /// False until this node has joined a host of the kind, and while a data directory is awaited.
    async fn knows_runs_of(&self, kind: &str) -> bool {
        let (view, Ok(kind)) = (self.local.board.view(), Kind::new(kind)) else { return true };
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
