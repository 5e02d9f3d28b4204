//! Dismissing a failure without a store: every node gets a tombstone that records the dismissal
//! (`core/src/archive/dismissal.rs`).

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::node::backend::Backend;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{HandleError, NodeClosed};
use crate::node::shared::local::LocalNode;
use crate::node::shared::records::task_state;
use crate::node::wire::question::Question;
use crate::registry::TaskState;
use crate::rules::undo::is_pending;

const DISK_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) async fn dismiss(backend: &dyn Backend, task: &TaskRef) -> Result<(), HandleError> {
    task.until_found().await?;
    task.catch_up().await;
    let node = &task.node;
    if let Some(summary) = backend.inactive(&task.name).await? {
        if !task.means(summary.run) {
            return Err(HandleError::Superseded);
        }
        check_failed(summary.status.state().map_or(TaskState::Running, task_state))?;
        let why = "the failure is not known to this node yet: try again";
        return Err(HandleError::Refused(why.to_owned()));
    }
    task.check_kind().await?;
    let entry = task.entry().ok_or(HandleError::Unknown)?;
    if !task.means(entry.run.uuid) {
        return Err(HandleError::Superseded);
    }
    check_failed(entry.state)?;
    check_undone(&entry.note)?;
    let dismissal =
        node.read(move |control| control.machine().dismissal_tombstone(entry.failure())).await?;
    let question = Question::Dismiss(Box::new(dismissal.ok_or(HandleError::Unknown)?));
    let copies = node.inquire_reachable(question).await?.len();
    // Nodes that have missed the dismissal get it when they compare their archives.
    if copies < node.present().await?.len().min(2) {
        return Err(HandleError::TimedOut);
    }
    Ok(timeout(node.call_timeout, until_on_disk(node))
        .await
        .map_err(|_| HandleError::TimedOut)??)
}

async fn until_on_disk(node: &LocalNode) -> Result<(), NodeClosed> {
    let writes = || node.read(|control| control.machine().archive_writes());
    let (awaited, mut ended) = writes().await?;
    while ended < awaited {
        sleep(DISK_POLL_INTERVAL).await;
        (_, ended) = writes().await?;
    }
    Ok(())
}

/// Refuses to dismiss a run in this state, unless the run has failed.
pub(crate) fn check_failed(state: TaskState) -> Result<(), HandleError> {
    match state {
        TaskState::Failed => Ok(()),
        TaskState::Finished => Err(HandleError::Ended),
        TaskState::Cancelled => Err(HandleError::Cancelled),
        TaskState::Superseded => Err(HandleError::Superseded),
        _ => Err(HandleError::Refused(format!(
            "only a failed task can be dismissed, and this one is {state}; to end it, use `cancel`"
        ))),
    }
}

/// Refuses to dismiss a failure with this error, if the run's work would stay done in silence.
pub(crate) fn check_undone(error: &str) -> Result<(), HandleError> {
    let why = "the run's steps are not undone: `cancel` undoes them, and `cancel --without-undo` leaves them";
    if is_pending(error) { Err(HandleError::Refused(why.to_owned())) } else { Ok(()) }
}
