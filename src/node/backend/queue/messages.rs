//! The messages to and from the queue's task. A task of 0.1.0 ignores fields that it does not know.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::listing::Query;
use crate::node::shared::records::summary;
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, Name};
use crate::rules::machine::LastRun;
use crate::rules::queue::Waiter;
use crate::store::{End, Limit, Record, Stage, Summary, Waits, Work};

/// A question about a name, after a change or without one. Repeating it is harmless.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Ask {
    pub(super) name: Name,
    /// The run that the caller means.
    pub(super) run: Option<Uuid>,
    /// A task to enqueue, and whether it follows a run that has ended.
    pub(super) add: Option<(Waiter, bool)>,
    pub(super) cancel: bool,
    /// The live runs that the task in `add` follows instead of joining them. Without `add`, it
    /// reports a cancellation, which drops the run's follow-up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) follow: Option<Follow>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) child: Option<Child>,
    /// A question about all tasks. The name is then unused, and the reply has another type.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) query: Option<Query>,
    /// The name is a key, whose tasks of this kind are not to start for so many milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) hold_back: Option<(Kind, u64)>,
    /// Asks for the cancellations after that of this run. The name is then unused, and the reply has
    /// another type.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cancelled_after: Option<Uuid>,
    /// The key and the limit of a retried run. The reply comes when the run may continue. An older
    /// task replies at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) retry: Option<(Name, u32)>,
    /// The priority of a run that is about to undo its work. With `retry`, no pause delays the reply.
    /// Otherwise it asks for the task that starts next, if that has a higher priority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) undo: Option<i32>,
    /// With `add`: the name's last run, as the caller's node has found it.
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

    /// Whether the queue's task must be started for this message.
    pub(super) fn needs_queue(&self) -> bool {
        self.add.is_some() || self.child.as_ref().is_some_and(|child| child.is_refused)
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
