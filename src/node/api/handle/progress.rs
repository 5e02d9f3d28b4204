//! A task's progress and lifecycle state, once or as a stream. A stream keeps its node alive.

use std::pin::Pin;
use std::time::Duration;

use futures_core::Stream;
use futures_core::stream::BoxStream;
use futures_util::future::BoxFuture;
use futures_util::stream;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::node::Node;
use crate::node::backend::Committed;
use crate::node::backend::task::{ATTEMPTS, QUERY_RETRY_DELAY, TaskRef};
use crate::node::shared::error::NodeClosed;
use crate::node::wire::{Answer, Query};
use crate::registry::TaskState;
use crate::rules::branch::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A store's checkpoints change once a second by default.
const STORE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One look at a task's progress.
struct Look {
    progress: Option<Progress>,
    /// The time until the next look. `None` if the run has ended or is unknown.
    again_in: Option<Duration>,
}

pub(super) fn current<'a>(node: &'a Node, task: &'a TaskRef) -> BoxFuture<'a, Option<Progress>> {
    Box::pin(async move { look(node, task).await.ok()?.progress })
}

/// Asks the task's node, or else the store.
async fn look(node: &Node, task: &TaskRef) -> Result<Look, NodeClosed> {
    task.node.await_recent_start(&task.name).await;
    // Read first: the progress that is read after the end is the last.
    let known = task.entry().and(task.state());
    let is_on_node = known.is_some_and(|it| !it.is_ended() && it != TaskState::Waiting);
    if is_on_node && let Some(progress) = ask(task).await? {
        return Ok(Look { progress: Some(progress), again_in: Some(POLL_INTERVAL) });
    }
    let Some(Committed { progress, state }) = node.backend().committed_progress(task).await else {
        let progress = if is_on_node { None } else { ask(task).await? };
        // A task in the store outlasts an outage.
        let continues = known.map_or(node.backend().is_unavailable(), |it| !it.is_ended());
        return Ok(Look { progress, again_in: continues.then_some(POLL_INTERVAL) });
    };
    // Reading the row has brought a quiet run into gossip.
    let is_revealed = !is_on_node && state.is_none() && task.entry().is_some();
    if is_revealed && let Some(progress) = ask(task).await? {
        return Ok(Look { progress: Some(progress), again_in: Some(POLL_INTERVAL) });
    }
    let has_ended = state.is_some_and(TaskState::is_ended);
    // The nodes also know the progress after the last commit.
    let remembered = if has_ended && known == state { ask(task).await? } else { None };
    let has_begun = state != Some(TaskState::Waiting) && state != Some(TaskState::Cancelled);
    let progress = remembered.or(progress).or_else(|| has_begun.then(Progress::default));
    Ok(Look { progress, again_in: (!has_ended).then_some(STORE_POLL_INTERVAL) })
}

async fn ask(task: &TaskRef) -> Result<Option<Progress>, NodeClosed> {
    let name = &task.name;
    for attempt in 0..ATTEMPTS {
        let known = task.entry().map(|entry| entry.run);
        let run = match (task.run, known) {
            (Some(run), Some(known)) if run.is_replaced_by(known) => return Ok(None),
            // A run of our own is known to exist, though its claim may still be on its way.
            (Some(run), Some(known)) if run.uuid != known.uuid => run,
            (Some(_), Some(known)) => known,
            (Some(run), None) | (None, Some(run)) => run,
            (None, None) => return Ok(None),
        };
        let query = Query::Progress { name: name.clone(), run };
        match task.ask(query, attempt).await? {
            Some(Answer::Progress(progress)) => return Ok(Some(progress)),
            _ => sleep(QUERY_RETRY_DELAY).await,
        }
    }
    Ok(None)
}

/// `task` is `None` for an invalid name.
pub(super) fn changes(node: Node, task: Option<TaskRef>) -> BoxStream<'static, Progress> {
    let state = ((node, task), None::<Progress>, false);
    Box::pin(stream::unfold(state, |((node, task), last, ended)| async move {
        if ended {
            return None;
        }
        let watched = task.as_ref()?;
        loop {
            let Look { progress, again_in } = look(&node, watched).await.ok()?;
            match progress {
                Some(progress) if last.as_ref() != Some(&progress) => {
                    let ended = again_in.is_none();
                    return Some((progress.clone(), ((node, task), Some(progress), ended)));
                }
                _ => sleep(again_in?).await,
            }
        }
    }))
}

pub(super) fn states(
    node: Node,
    task: Option<TaskRef>,
) -> Pin<Box<dyn Stream<Item = TaskState> + Send + Sync>> {
    let changes = node.registry().subscribe();
    let discovery_time = node.local().discovery_time_of(task.as_ref().and_then(|task| task.run));
    let state = ((node, task), changes, None::<TaskState>);
    Box::pin(stream::unfold(state, move |((node, task), mut changes, last)| async move {
        if last.is_some_and(TaskState::is_ended) {
            return None;
        }
        let unknown = sleep(discovery_time);
        tokio::pin!(unknown);
        loop {
            match task.as_ref().and_then(TaskRef::state) {
                Some(state) if Some(state) != last => {
                    return Some((state, ((node, task), changes, Some(state))));
                }
                None if last.is_some() => return None,
                _ => {}
            }
            tokio::select! {
                biased;
                change = changes.recv() => {
                    if let Err(RecvError::Closed) = change {
                        return None;
                    }
                }
                () = &mut unknown, if last.is_none() => {
                    let task = task.as_ref()?;
                    reveal(&node, task).await;
                    task.state()?;
                }
            }
        }
    }))
}

/// Brings the run into gossip if it is quiet (Rule 30). In a task of its own, because the backend's futures are not `Sync`.
async fn reveal(node: &Node, task: &TaskRef) {
    let (node, name) = (node.clone(), task.name.clone());
    let lookup = tokio::spawn(async move {
        if node.0.has_runs_in_store() {
            let _ = node.backend().inactive(&name).await;
        }
    });
    let _ = AbortOnDropHandle::new(lookup).await;
}
