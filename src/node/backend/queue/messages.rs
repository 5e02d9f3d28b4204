//! The messages to and from the queue task.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::listing::Query;
use crate::node::shared::records::summary;
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, Name};
use crate::rules::machine::LastRun;
use crate::rules::queue::QueuedTask;
use crate::store::{End, Limit, Record, Stage, Summary, Waits, Work};

/// A request to the queue task. Repeating it is harmless. Between nodes it travels as an [`Ask`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "Ask", into = "Ask")]
pub(super) struct QueueCall {
    pub(super) name: Name,
    /// The run that the caller means.
    pub(super) run: Option<Uuid>,
    pub(super) action: Action,
}

/// What a [`QueueCall`] asks for. The reply is an `Option<Found>`, unless the variant names another.
#[derive(Clone)]
pub(super) enum Action {
    /// Lists or counts all tasks. The name is unused, and the reply is a `Page`.
    Query(Query),
    /// Lists the cancellations after that of this run. The name is unused, and the reply is a `Cancelled`.
    CancelledAfter(Uuid),
    /// The name is a key, whose tasks of this kind are not to start for so many milliseconds.
    HoldBack(Kind, u64),
    /// Asks for the task that starts next, if its priority is above this one.
    NextAbove(i32),
    /// Waits until a retried run may continue under its key and limit. An older queue replies at once.
    /// `undo` is the priority of a run that is about to undo its work, which no pause delays.
    Retry { limit: (Name, u32), undo: Option<i32> },
    /// Enqueues a task, or joins the name's run.
    Add(Box<Add>),
    /// Offers a child to the queue.
    Child(Child),
    /// Cancels the run, if it is queued.
    Cancel,
    /// Reports that this live run was cancelled, which drops its follow-up.
    ReportCancelled(Uuid),
    /// Describes the name's run.
    Read,
}

#[derive(Clone)]
pub(super) struct Add {
    pub(super) waiter: QueuedTask,
    /// Whether the task follows a run that has ended.
    pub(super) again: bool,
    /// The live runs that the task follows instead of joining them.
    pub(super) follow: Option<Follow>,
    /// The name's last run, as the caller's node has found it.
    pub(super) last: Option<LastRun>,
}

impl QueueCall {
    pub(super) fn new(name: &Name, run: Option<Uuid>, action: Action) -> Self {
        Self { name: name.clone(), run, action }
    }

    pub(super) fn as_add(&self) -> Option<&Add> {
        if let Action::Add(add) = &self.action { Some(add) } else { None }
    }

    pub(super) const fn is_child(&self) -> bool {
        matches!(self.action, Action::Child(_))
    }

    /// Whether the queue task must be started for this message.
    pub(super) const fn needs_queue(&self) -> bool {
        matches!(self.action, Action::Add(_) | Action::Child(Child { is_refused: true, .. }))
    }
}

/// The transmitted form of a [`QueueCall`], in which the fields that are set select the action.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Ask {
    pub(super) name: Name,
    pub(super) run: Option<Uuid>,
    pub(super) add: Option<(QueuedTask, bool)>,
    pub(super) cancel: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) follow: Option<Follow>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) child: Option<Child>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) query: Option<Query>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) hold_back: Option<(Kind, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cancelled_after: Option<Uuid>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) retry: Option<(Name, u32)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) undo: Option<i32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) last: Option<LastRun>,
}

impl Ask {
    pub(super) const fn read(name: Name, run: Option<Uuid>) -> Self {
        Self {
            name,
            run,
            add: None,
            cancel: false,
            follow: None,
            child: None,
            query: None,
            hold_back: None,
            cancelled_after: None,
            retry: None,
            undo: None,
            last: None,
        }
    }
}

impl From<Ask> for QueueCall {
    /// The order of the arms is part of the format.
    fn from(ask: Ask) -> Self {
        let action = match ask {
            Ask { query: Some(query), .. } => Action::Query(query),
            Ask { cancelled_after: Some(run), .. } => Action::CancelledAfter(run),
            Ask { hold_back: Some((kind, ms)), .. } => Action::HoldBack(kind, ms),
            Ask { retry: Some(limit), undo, .. } => Action::Retry { limit, undo },
            Ask { undo: Some(priority), .. } => Action::NextAbove(priority),
            Ask { add: Some((waiter, again)), follow, last, .. } => {
                Action::Add(Box::new(Add { waiter, again, follow, last }))
            }
            Ask { child: Some(child), .. } => Action::Child(child),
            Ask { cancel: true, run: Some(_), .. } => Action::Cancel,
            Ask { follow, .. } => {
                follow.and_then(|it| it.cancelled).map_or(Action::Read, Action::ReportCancelled)
            }
        };
        Self { name: ask.name, run: ask.run, action }
    }
}

impl From<QueueCall> for Ask {
    fn from(QueueCall { name, run, action }: QueueCall) -> Self {
        let read = Self::read(name, run);
        match action {
            Action::Query(query) => Self { query: Some(query), ..read },
            Action::CancelledAfter(run) => Self { cancelled_after: Some(run), ..read },
            Action::HoldBack(kind, ms) => Self { hold_back: Some((kind, ms)), ..read },
            Action::NextAbove(priority) => Self { undo: Some(priority), ..read },
            Action::Retry { limit, undo } => Self { retry: Some(limit), undo, ..read },
            Action::Add(add) => {
                let Add { waiter, again, follow, last } = *add;
                Self { add: Some((waiter, again)), follow, last, ..read }
            }
            Action::Child(child) => Self { child: Some(child), ..read },
            Action::Cancel => Self { cancel: true, ..read },
            Action::ReportCancelled(run) => {
                Self { follow: Some(Follow { any_run: false, cancelled: Some(run) }), ..read }
            }
            Action::Read => read,
        }
    }
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Follow {
    /// Whether the caller asked for a [follow-up](crate::Enqueue::follow_up).
    pub(super) any_run: bool,
    /// A run that was cancelled or had ended before the call. The queue may still see it as live.
    pub(super) cancelled: Option<Uuid>,
}

/// A child that its parent wants to start. An empty reply lets the parent start the child itself.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Child {
    pub(super) spec: Spec,
    /// Whether the parent has tried that, and found all nodes full.
    pub(super) is_refused: bool,
}

/// The reply, where the name has a run.
#[derive(Serialize, Deserialize)]
pub(super) struct Found {
    pub(super) run: Uuid,
    pub(super) kind: Kind,
    pub(super) started: bool,
    pub(super) cancelled: bool,
    pub(super) not_before_ms: Option<u64>,
    pub(super) limit: Option<(Name, u32)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<Name>,
    /// Empty except in the reply to a plain read of a waiting run.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub(super) args: Bytes,
    /// See [`Work::nodes`].
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub(super) nodes: Bytes,
}

impl Found {
    /// A run that waits only for a node.
    pub(super) const fn ready(run: Uuid, kind: Kind) -> Self {
        Self {
            run,
            kind,
            started: false,
            cancelled: false,
            not_before_ms: None,
            limit: None,
            key: None,
            args: Bytes::new(),
            nodes: Bytes::new(),
        }
    }

    pub(super) fn into_summary(self, name: Name) -> Summary {
        Summary { key: self.key.clone(), ..summary(name, self.into_record()) }
    }

    pub(super) fn into_record(self) -> Record {
        let stage = match (self.not_before_ms, self.limit) {
            _ if self.started => Stage::Started,
            _ if self.cancelled => Stage::Ended(End::Cancelled),
            (Some(at), _) => Stage::Waiting(Waits::Time(at)),
            (_, Some((key, max))) => Stage::Waiting(Waits::Limit(Limit { key, max })),
            _ => Stage::Waiting(Waits::Room),
        };
        let work = Work { kind: self.kind, args: self.args, nodes: self.nodes };
        Record { run: self.run, work, stage }
    }
}
