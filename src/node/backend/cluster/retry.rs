//! The retry of one failed task without a ledger. This node claims the run (Rule 12).

use std::collections::BTreeSet;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::node::backend::Backend;
use crate::node::backend::retry::{Failure, FailureRecord, Found};
use crate::node::backend::task::{ATTEMPTS, RETRY, TaskRef, command_result};
use crate::node::shared::command::{Command, Continuation};
use crate::node::shared::error::HandleError;
use crate::node::shared::local::LocalNode;
use crate::node::wire::Query;
use crate::node::wire::question::{Question, Reply};
use crate::registry::{Entry, TaskState};
use crate::rules::branch::Header;
use crate::rules::ids::Name;
use crate::rules::{aside, family};
use crate::store::{End, Record, Stage};

/// Finds a run's failure, with the last state that the nodes have.
pub(crate) async fn failure(backend: &dyn Backend, task: &TaskRef) -> Result<Found, HandleError> {
    task.until_found().await?;
    let name = task.name.clone();
    task.check_kind().await?;
    let mut changes = task.node.registry().changes_of(&task.name);
    for attempt in 0..ATTEMPTS {
        let entry = task.node.registry().get(&name).ok_or(HandleError::Unknown)?;
        let run = entry.run;
        // The run that replaces it may still wait in the queue.
        let is_set_aside =
            task.node.registry().get(&aside::name(&name, family::tag(run))).is_some();
        if is_set_aside || task.run.is_some_and(|asked| asked.is_replaced_by(run)) {
            return Err(HandleError::Superseded);
        }
        match entry.state {
            TaskState::Failed if entry.expired => return Err(HandleError::Gone),
            TaskState::Failed => {}
            TaskState::Finished => return Err(HandleError::Ended),
            TaskState::Cancelled => return Err(HandleError::Cancelled),
            TaskState::Superseded => return Err(HandleError::Superseded),
            state @ (TaskState::Paused | TaskState::Parked | TaskState::Quarantined) => {
                return Ok(Found::Halted(HandleError::not_failed(state, &entry.note)));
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
            _ => return Ok(Found::Continues),
        }
        let Some(last) = task.last_state(run, attempt).await? else {
            sleep(RETRY).await;
            continue;
        };
        let (header, state) = last.unzip();
        let (error, record) = (entry.note.clone(), FailureRecord::Gossip(entry));
        return Ok(Found::Failed(Box::new(Failure { run, error, header, state, record })));
    }
    Err(HandleError::Gone)
}

/// Claims the run above the failure `entry`, and continues it from `last`.
pub(crate) async fn continue_run(
    task: &TaskRef,
    entry: &Entry,
    last: Option<(Header, Bytes)>,
    how: Continuation,
) -> Result<(), HandleError> {
    let (name, run, failure, last) =
        (task.name.clone(), entry.run, entry.epoch, last.map(Box::new));
    let retry = |reply| Command::Retry { name, run, failure, how, last, reply };
    command_result(task.node.call(retry).await?)
}

/// The names of all failed children that gossip and the archive have.
pub(crate) fn failed_children(node: &LocalNode) -> BTreeSet<String> {
    let (registry, mut names) = (node.registry(), BTreeSet::new());
    let mut add = |name: &Name, state| {
        if state == TaskState::Failed && family::parent_of(name).is_some() {
            names.insert(name.as_str().to_owned());
        }
    };
    registry.scan(|it| add(&it.name, it.state));
    if registry.archived_counts().iter().any(|(_, state, _)| *state == TaskState::Failed) {
        registry.scan_archived(|it, state, _| add(&it.name, state));
    }
    names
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
