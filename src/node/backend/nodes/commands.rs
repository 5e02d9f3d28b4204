//! Pause, resume and cancel of one task without a store.
//!
//! The control thread's machine keeps the command (`core/src/machine/run/command.rs`), and the owner
//! shows a pause as the phase of its claim. A task that is still queued can only be cancelled.

use tokio::time::timeout;
use uuid::Uuid;

use crate::node::backend::Backend;
use crate::node::backend::task::{TaskRef, command_result};
use crate::node::shared::command::Command;
use crate::node::shared::error::{HandleError, NodeClosed};
use crate::rules::claim::RunCommand;
use crate::store::{Status, Summary};

pub(crate) async fn command(
    backend: &dyn Backend,
    task: &TaskRef,
    command: RunCommand,
) -> Result<(), HandleError> {
    task.until_found().await?;
    if (task.run.is_none() || task.stored.is_some())
        && let Some(summary) = backend.inactive(&task.name).await?
    {
        let run = summary.run;
        match command_inactive(backend, task, summary, command).await {
            Err(HandleError::Unknown) => await_start(task, run).await?,
            result => return result,
        }
    }
    command_in_gossip(task, command).await
}

/// Waits until gossip shows a run that has just left the queue.
async fn await_start(task: &TaskRef, run: Uuid) -> Result<(), HandleError> {
    let registry = task.node.registry();
    let mut changes = registry.changes_of(&task.name);
    let shown = async {
        while registry.get(&task.name).is_none_or(|it| it.run.uuid < run) {
            changes.next().await.map_err(|_| NodeClosed)?;
        }
        Ok(())
    };
    timeout(task.node.discovery_time(), shown).await.unwrap_or(Err(HandleError::TimedOut))
}

/// Gives a command to a run that a node has. The control thread's machine records the command, and
/// answers once the owner and a second node have it (Rule 23).
pub(crate) async fn command_in_gossip(
    task: &TaskRef,
    command: RunCommand,
) -> Result<(), HandleError> {
    let name = task.name.clone();
    task.check_kind().await?;
    let run = match (task.stored, task.node.registry().get(&name)) {
        (Some(run), Some(entry)) if run != entry.run.uuid => {
            return Err(HandleError::Superseded);
        }
        // The number of a run changes when it comes back from the store.
        (_, Some(entry)) if task.uuid() == Some(entry.run.uuid) => Some(entry.run),
        _ => task.run,
    };
    let answer = task.node.call(|reply| Command::ControlRun { name, run, command, reply }).await?;
    command_result(answer)
}

/// Gives a command to a run that only the queue has. Fails with
/// [`HandleError::Unknown`] if the run has started meanwhile.
pub(crate) async fn command_inactive(
    backend: &dyn Backend,
    task: &TaskRef,
    summary: Summary,
    command: RunCommand,
) -> Result<(), HandleError> {
    if task.stored.is_some_and(|run| run != summary.run) {
        return Err(HandleError::Superseded);
    }
    task.check_kind_of(&summary)?;
    match (command, &summary.status) {
        _ if command.is_cancel() => {
            backend.call(Some(&task.name), |it| it.cancel_inactive(summary)).await
        }
        (_, Status::Cancelled) => Err(HandleError::Cancelled),
        (_, status) if status.is_ended() => Err(HandleError::Ended),
        (_, Status::Active) => Err(HandleError::Unknown),
        _ => Err(HandleError::queued()),
    }
}
