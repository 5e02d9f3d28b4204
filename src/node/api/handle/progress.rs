//! A task's progress and lifecycle state, once or as a stream. A stream keeps its node alive.

use std::pin::Pin;
use std::time::Duration;

use futures_core::Stream;
use futures_core::stream::BoxStream;
use futures_util::future::BoxFuture;
use futures_util::stream;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use crate::node::Node;
use crate::node::backend::task::{ATTEMPTS, RETRY, TaskRef};
use crate::node::shared::error::NodeClosed;
use crate::node::wire::{Answer, Query};
use crate::registry::TaskState;
use crate::rules::branch::Progress;

/// How often a progress stream asks.
const POLL: Duration = Duration::from_millis(250);

pub(super) fn current(task: &TaskRef) -> BoxFuture<'_, Option<Progress>> {
    Box::pin(async move { ask(task).await.ok().flatten() })
}

async fn ask(task: &TaskRef) -> Result<Option<Progress>, NodeClosed> {
    let name = &task.name;
    task.node.await_recent_start(name).await;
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
            _ => sleep(RETRY).await,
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
        watched.node.await_recent_start(&watched.name).await;
        loop {
            // Looked at first: what is read after the end is the last word.
            let ended = watched.state().is_none_or(TaskState::is_ended);
            match ask(watched).await.ok()? {
                Some(progress) if last.as_ref() != Some(&progress) => {
                    return Some((progress.clone(), ((node, task), Some(progress), ended)));
                }
                _ if ended => return None,
                _ => sleep(POLL).await,
            }
        }
    }))
}

pub(super) fn states(
    node: Node,
    task: Option<TaskRef>,
) -> Pin<Box<dyn Stream<Item = TaskState> + Send + Sync>> {
    let changes = node.registry().subscribe();
    let hearsay = node.local().hearsay_of(task.as_ref().and_then(|task| task.run));
    let state = ((node, task), changes, None::<TaskState>);
    Box::pin(stream::unfold(state, move |((node, task), mut changes, last)| async move {
        if last.is_some_and(TaskState::is_ended) {
            return None;
        }
        let unknown = sleep(hearsay);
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
                () = &mut unknown, if last.is_none() => return None,
            }
        }
    }))
}
