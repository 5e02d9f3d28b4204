//! Pause, resume, cancel and retry of one task without a ledger.
//!
//! The control thread's machine keeps the command (`core/src/machine/run/desire.rs`), and the owner
//! shows a pause as the phase of its claim. A task that is still queued can only be cancelled.

use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::node::backend::Backend;
use crate::node::backend::task::{ATTEMPTS, RETRY, TaskRef, command_result};
use crate::node::shared::command::Command;
use crate::node::shared::error::{HandleError, NodeClosed};
use crate::node::wire::Query;
use crate::node::wire::question::{Question, Reply};
use crate::registry::{Entry, TaskState};
use crate::rules::claim::Want;
use crate::rules::ids::Name;
use crate::store::{End, Record, Stage, Status, Summary};

pub(crate) async fn command(
    backend: &dyn Backend,
    task: &TaskRef,
    want: Want,
) -> Result<(), HandleError> {
    if (task.run.is_none() || task.stored.is_some())
        && let Some(summary) = backend.inactive(&task.name).await?
    {
        let run = summary.run;
        match command_inactive(backend, task, summary, want).await {
            Err(HandleError::Unknown) => await_start(task, run).await?,
            result => return result,
        }
    }
    command_in_gossip(task, want).await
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
    timeout(task.node.hearsay(), shown).await.unwrap_or(Err(HandleError::TimedOut))
}

/// Gives a command to a run that a node has. The control thread's machine records the command, and
/// answers once the owner and a second node have it (Rule 23).
pub(crate) async fn command_in_gossip(task: &TaskRef, want: Want) -> Result<(), HandleError> {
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
    let answer = task.node.call(|reply| Command::Want { name, run, want, reply }).await?;
    command_result(answer)
}

/// Gives a command to a run that only the queue has, or a store without a ledger. Fails with
/// [`HandleError::Unknown`] if the run has started meanwhile.
pub(crate) async fn command_inactive(
    backend: &dyn Backend,
    task: &TaskRef,
    summary: Summary,
    want: Want,
) -> Result<(), HandleError> {
    if task.stored.is_some_and(|run| run != summary.run) {
        return Err(HandleError::Superseded);
    }
    task.check_kind_of(&summary)?;
    match (want, &summary.status) {
        (Want::Cancel, _) => backend.cancel_inactive(summary).await,
        (_, Status::Cancelled) => Err(HandleError::Cancelled),
        (_, status) if status.is_ended() => Err(HandleError::Ended),
        (_, Status::Active) => Err(HandleError::Unknown),
        _ => Err(HandleError::queued()),
    }
}

/// Continues a failed run from the last state that the nodes have.
pub(crate) async fn retry(backend: &dyn Backend, task: &TaskRef) -> Result<(), HandleError> {
    let name = task.name.clone();
    task.check_kind().await?;
    let mut changes = task.node.registry().changes_of(&task.name);
    for attempt in 0..ATTEMPTS {
        let entry = task.node.registry().get(&name).ok_or(HandleError::Unknown)?;
        let run = entry.run;
        if task.run.is_some_and(|asked| asked.is_replaced_by(run)) {
            return Err(HandleError::Superseded);
        }
        match entry.state {
            TaskState::Failed if entry.expired => return Err(HandleError::Gone),
            TaskState::Failed => {}
            TaskState::Finished => return Err(HandleError::Ended),
            TaskState::Cancelled => return Err(HandleError::Cancelled),
            TaskState::Superseded => return Err(HandleError::Superseded),
            state @ (TaskState::Paused | TaskState::Parked | TaskState::Quarantined) => {
                return Err(HandleError::not_failed(state, &entry.note));
            }
            // `run` has just joined a failed run of the store, and gossip has yet to learn of the failure.
            _ if has_failed(backend, &name, run.uuid).await => {
                sleep(RETRY).await;
                continue;
            }
            // The caller may know of a failure that gossip has not brought to this node yet.
            _ if !goes_on(task, &entry).await? => {
                let registry = task.node.registry();
                let shown = async {
                    while registry
                        .get(&name)
                        .is_some_and(|it| (it.state, it.epoch) == (entry.state, entry.epoch))
                        && changes.next().await.is_ok()
                    {}
                };
                timeout(task.node.hearsay(), shown).await.map_err(|_| HandleError::TimedOut)?;
                continue;
            }
            // It goes on: somebody else has retried it.
            _ => return Ok(()),
        }
        let Some(last) = task.last_state(run, attempt).await? else {
            sleep(RETRY).await;
            continue;
        };
        let last = last.map(Box::new);
        let retry = |reply| Command::Retry { name, run, last, reply };
        return command_result(task.node.call(retry).await?);
    }
    Err(HandleError::Gone)
}

/// Whether the run's node confirms that it has the run, and that the run has not ended. A node that
/// has just joined may know only an earlier owner, or have no link to the owner yet.
async fn goes_on(task: &TaskRef, entry: &Entry) -> Result<bool, HandleError> {
    // The node has an output or a last state before it publishes the end.
    let query = Query::Output { name: task.name.clone(), run: entry.run };
    let output = task.node.call(|reply| Command::Ask { query, attempt: 0, reply }).await?;
    if output.ok_or(HandleError::TimedOut)?.is_some() {
        return Ok(false);
    }
    let question = (entry.session.clone(), Question::Tasks(vec![entry.name.clone()]));
    let Some(Ok(Reply::Tasks(tasks))) = task.node.inquire_all(vec![question]).await?.pop() else {
        return Ok(false);
    };
    Ok(tasks.iter().any(|it| it.node == entry.node && !it.state.is_ended()))
}

/// Whether the store has this run as failed. False without the store's answer.
async fn has_failed(backend: &dyn Backend, name: &Name, run: Uuid) -> bool {
    let is_failed = |it: Record| it.run == run && matches!(it.stage, Stage::Ended(End::Failed(_)));
    backend.record(name, Some(run)).await.is_ok_and(|it| it.is_some_and(is_failed))
}
