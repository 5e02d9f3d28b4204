//! Watching names: a bounded stream of what happens to them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use serde::Serialize;
use tokio_stream::wrappers::BroadcastStream;
use tokio_stream::wrappers::errors::BroadcastStreamRecvError;

use super::{Entry, Registry, TaskState};
use crate::rules::branch::Progress;
use crate::rules::ids::{Name, NodeId};
use crate::rules::lease::Epoch;

/// A change to a task, as observed by this node.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case", tag = "event")]
#[non_exhaustive]
pub enum TaskEvent {
    /// The task started running, for the first time in this run or after a pause.
    Started {
        /// The task.
        name: Name,
        /// The node that runs the task.
        node: NodeId,
        /// The epoch under which the task runs. It is 0 for a job that only the store knows of.
        epoch: Epoch,
    },
    /// The task moved to another node, or to a new process of the same node.
    Moved {
        /// The task.
        name: Name,
        /// The previous owner.
        from: NodeId,
        /// The new owner.
        to: NodeId,
        /// The epoch under which the new owner runs the task.
        epoch: Epoch,
    },
    /// This node stored, or resumed from, a checkpoint that reports progress. Nodes without the
    /// checkpoint do not emit this event.
    Progress {
        /// The task.
        name: Name,
        /// The task's progress at the checkpoint.
        progress: Progress,
    },
    /// The task was paused.
    Paused {
        /// The task.
        name: Name,
    },
    /// The task was parked because no node can run it, or was quarantined.
    Parked {
        /// The task.
        name: Name,
        /// A human-readable description of what the task needs in order to continue.
        needs: String,
    },
    /// The run finished, failed, was cancelled, or was replaced by another run.
    Finished {
        /// The task.
        name: Name,
        /// The final state: finished, failed, cancelled or superseded.
        state: TaskState,
    },
    /// Two nodes held the task at once, and one of them has stopped its copy. Every peer that the
    /// losing node reaches within a minute emits this event.
    Conflict {
        /// The task.
        name: Name,
        /// The node whose copy continues.
        kept: NodeId,
        /// The node whose copy stopped.
        stopped: NodeId,
        /// How long both nodes ran the task. Zero if one node held the task without running it.
        overlap: Duration,
    },
    /// The task's record was removed from this node: its retention expired, or the node's memory for
    /// ended tasks was full. With a store, the task can still have a row, even as a sleeping task.
    Forgotten {
        /// The task.
        name: Name,
    },
    /// The receiver was too slow and missed events. This event carries the current state instead.
    Lagged {
        /// A lower bound on the number of missed changes, including changes outside the prefix.
        missed: u64,
        /// The current entries of all tasks under the watched prefix.
        entries: Vec<Entry>,
    },
}

/// One change in the registry; without an event if it is a step between.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) name: Name,
    pub(crate) event: Option<TaskEvent>,
}

/// What to tell watchers of a change of ownership; nothing of the steps between.
pub(super) fn describe(old: Option<&Entry>, new: Option<&Entry>) -> Option<TaskEvent> {
    let Some(new) = new else {
        return old.map(|old| TaskEvent::Forgotten { name: old.name.clone() });
    };
    let name = new.name.clone();
    let same_run = old.filter(|old| old.run == new.run);
    if same_run.is_some_and(|old| old.state == new.state && old.session == new.session) {
        return None;
    }
    match new.state {
        TaskState::Running => match same_run.and_then(|old| old.ran_on.as_ref()) {
            None => Some(TaskEvent::Started { name, node: new.node.clone(), epoch: new.epoch }),
            // An offer that came to nothing: it never stopped.
            Some(from) if *from == new.session => None,
            Some(from) => Some(TaskEvent::Moved {
                name,
                from: from.node.clone(),
                to: new.node.clone(),
                epoch: new.epoch,
            }),
        },
        TaskState::Paused => Some(TaskEvent::Paused { name }),
        TaskState::Parked | TaskState::Quarantined => {
            Some(TaskEvent::Parked { name, needs: new.note.clone() })
        }
        state if state.is_ended() => Some(TaskEvent::Finished { name, state }),
        _ => None,
    }
}

/// The endless stream of task events that `Node::watch` returns. Its buffer is bounded, so a slow
/// receiver gets [`TaskEvent::Lagged`] and never blocks the node. Cancel-safe.
#[derive(Debug)]
pub struct Watch {
    registry: Arc<Registry>,
    prefix: String,
    changes: BroadcastStream<Change>,
}

impl Watch {
    pub(crate) fn new(registry: Arc<Registry>, prefix: String) -> Self {
        let changes = BroadcastStream::new(registry.subscribe());
        Self { registry, prefix, changes }
    }
}

impl Stream for Watch {
    type Item = TaskEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<TaskEvent>> {
        loop {
            let next = ready!(Pin::new(&mut self.changes).poll_next(cx));
            match next {
                None => return Poll::Ready(None),
                Some(Err(BroadcastStreamRecvError::Lagged(missed))) => {
                    // What is queued is older than what is listed.
                    self.changes = BroadcastStream::new(self.registry.subscribe());
                    return Poll::Ready(Some(TaskEvent::Lagged {
                        missed,
                        entries: self.registry.list(&self.prefix),
                    }));
                }
                Some(Ok(change)) if change.name.as_str().starts_with(&self.prefix) => {
                    if let Some(event) = change.event {
                        return Poll::Ready(Some(event));
                    }
                }
                Some(Ok(_)) => {}
            }
        }
    }
}
