//! The calls that wait for a run's undos (Rule 39).

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

use super::Backend;
use super::retry::RESTART_TIMEOUT;
use super::task::TaskRef;
use crate::node::shared::error::{HandleError, NodeClosed, RunError};
use crate::node::shared::local::LocalNode;
use crate::registry::TaskState;
use crate::rules::claim::{RunCommand, Spec};
use crate::rules::ids::RunId;
use crate::store::{Status, Summary};
use crate::task::yielding::yielding;

/// A start is repeated at least this often while the name's previous run undoes its work.
const START_RETRY_DELAY: Duration = Duration::from_secs(1);

impl dyn Backend {
    /// Cancels a task, with or without its undos.
    pub(crate) async fn cancel(
        &self,
        task: &TaskRef,
        command: RunCommand,
    ) -> Result<(), HandleError> {
        let mut changes = task.node.registry().changes_of(&task.name);
        self.cancel_family(task, command).await?;
        // The tombstone of a store's run does not change if the row ends at once.
        let will_restart = || {
            task.entry().is_some_and(|it| {
                it.has_pending_undos() && (command == RunCommand::Cancel || !it.in_store)
            })
        };
        let is_blocked = |row: Summary| matches!(row.status, Status::Blocked(_));
        if will_restart() && self.row(&task.name).await.is_some_and(is_blocked) {
            return Ok(());
        }
        let restarted = async { while will_restart() && changes.next().await.is_ok() {} };
        let _ = timeout(RESTART_TIMEOUT, restarted).await;
        Ok(())
    }
}

/// As [`LocalNode::place`], but waits while the name's previous run undoes its work.
pub(super) async fn place(node: &LocalNode, spec: Spec, again: bool) -> Result<RunId, RunError> {
    if !again {
        return node.place(spec, again).await;
    }
    let mut changes = node.registry().changes_of(&spec.name);
    let is_stuck = |state| matches!(state, TaskState::Parked | TaskState::Quarantined);
    loop {
        match node.place(spec.clone(), again).await {
            Err(RunError::Undoing)
                if !node.registry().get(&spec.name).is_some_and(|it| is_stuck(it.state)) => {}
            placed => return placed,
        }
        if let Ok(Err(_)) = yielding(pin!(timeout(START_RETRY_DELAY, changes.next()))).await {
            return Err(NodeClosed.into());
        }
    }
}
