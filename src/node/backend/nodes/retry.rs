//! The retry of one failed task without a store. This node claims the run (Rule 12).

use std::collections::BTreeSet;

use bytes::Bytes;
use tokio::time::sleep;
use uuid::Uuid;

use crate::node::backend::Backend;
use crate::node::backend::retry::{Failure, FailureRecord, Found};
use crate::node::backend::task::{ATTEMPTS, QUERY_RETRY_DELAY, TaskRef, command_result};
use crate::node::shared::command::{Command, Continuation};
use crate::node::shared::error::HandleError;
use crate::node::shared::local::LocalNode;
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
    for attempt in 0..ATTEMPTS {
        let entry = task.node.registry().get(&name).ok_or(HandleError::Unknown)?;
        let run = entry.run;
        // The run that replaces it may still wait in the queue.
        let is_set_aside =
            task.node.registry().get(&aside::new_name(&name, family::tag(run))).is_some();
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
                sleep(QUERY_RETRY_DELAY).await;
                continue;
            }
            _ if task.await_news(&entry).await? => continue,
            // The run continues, because another caller has retried it.
            _ => return Ok(Found::Continues),
        }
        let Some(last) = task.last_state(run, attempt).await? else {
            sleep(QUERY_RETRY_DELAY).await;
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

/// Whether the store has this run as failed. False without the store's answer.
async fn has_failed(backend: &dyn Backend, name: &Name, run: Uuid) -> bool {
    let is_failed = |it: Record| it.run == run && matches!(it.stage, Stage::Ended(End::Failed(_)));
    backend.record(name, Some(run)).await.is_ok_and(|it| it.is_some_and(is_failed))
}
