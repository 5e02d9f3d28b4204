//! How `run` finds and joins a run that the ledger has.

use std::time::Duration;

use async_trait::async_trait;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::LedgerBackend;
use crate::node::backend::store::{StoreAccess, StoreBackend};
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{NodeClosed, RunError};
use crate::node::shared::local::LocalNode;
use crate::node::shared::records::task_state;
use crate::rules::ids::Name;
use crate::store::{Status, Summary};

/// A cancelled run whose step has not stopped yet is checked at least this often.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[async_trait]
impl StoreBackend for LedgerBackend {
    fn store(&self) -> &StoreAccess {
        &self.0
    }

    /// With `again`, waits until a run that was cancelled or has ended has stopped on its node.
    async fn previous_run(&self, name: &Name, again: bool) -> Result<Option<Summary>, RunError> {
        let mut changes = self.0.node.registry().changes_of(name);
        let until = Instant::now() + self.0.node.call_timeout;
        loop {
            let found = self.0.client.describe(name).await?;
            let active = self.0.active_run(name);
            let found = found.filter(|found| active.is_none_or(|run| run <= found.run));
            let is_stopping = |it: &Summary| {
                (it.status == Status::Cancelling && !it.is_undoing)
                    || (it.status.is_ended() && active.is_some())
            };
            if !(again && found.as_ref().is_some_and(is_stopping)) {
                return Ok(found);
            }
            if Instant::now() >= until {
                let why = "the name's previous run was cancelled or has ended, and has not stopped";
                return Err(RunError::Refused(why.to_owned()));
            }
            if let Ok(Err(_)) = timeout(STOP_POLL_INTERVAL, changes.next()).await {
                return Err(NodeClosed.into());
            }
        }
    }

    async fn join_run(&self, summary: Summary) -> Result<TaskRef, RunError> {
        let is_in_reach = self.unlinked_assignee(&summary).await.is_none();
        self.ask_for_quiet_runs(Some(&summary)).await;
        let Summary { name, run, status, .. } = summary;
        let end = status.state().filter(|_| status.is_ended()).map(task_state);
        if status.state().is_none() && is_in_reach {
            until_gossiped(&self.0.node, &name, run).await;
        }
        Ok(TaskRef::joined(&self.0.node, name, run, end))
    }
}

/// Gives gossip the time to bring a run that a node has, so that `whereis` finds it after `run`.
async fn until_gossiped(node: &LocalNode, name: &Name, run: Uuid) {
    let mut changes = node.registry().changes_of(name);
    let is_known = || node.registry().get(name).is_some_and(|entry| entry.run.uuid == run);
    let known = async { while !is_known() && changes.next().await.is_ok() {} };
    let _ = timeout(node.convergence, known).await;
}
