//! The events of the last two days, which every node keeps.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::rules::forward_compat::{self, grows};
use crate::rules::ids::{Name, NodeId};
use crate::rules::interface::Cause;
use crate::rules::limits;

/// One entry of the history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Happening {
    /// When the event happened, by the clock of the answering node.
    pub at_unix_ms: u64,
    /// The node that recorded the entry.
    pub node: NodeId,
    /// The task or the lock that the entry is about, if any.
    pub task: Option<Name>,
    /// A one-sentence description, without the task's name.
    pub text: String,
    /// The event as structured data.
    pub what: Happened,
}

/// The event of a [`Happening`]. In JSON, the event is an object with one key, such as
/// `{"conflict": {…}}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Happened {
    /// Two nodes held the task at once (split brain). The node whose copy stopped records the
    /// entry, unless that node's release keeps no history. The entry is also recorded for a lock
    /// that had two holders.
    #[non_exhaustive]
    Conflict {
        /// The node whose copy continued.
        kept: NodeId,
        /// The node whose copy stopped.
        stopped: NodeId,
        /// How long both nodes ran the task, as far as the overlap was measured.
        overlap_ms: u64,
        /// True if both nodes ran steps; false if one node only held the task.
        twice: bool,
        /// True if the entry is about a lock, which `kept` acquired while `stopped` still held it.
        /// The overlap then lasts until `stopped` learnt of that, by the two nodes' wall clocks.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        lock: bool,
    },
    /// The task moved from one process to another.
    #[non_exhaustive]
    Moved {
        /// The previous owner.
        from: NodeId,
        /// The new owner.
        to: NodeId,
        /// Why the task moved.
        #[serde(deserialize_with = "forward_compat::known")]
        cause: Cause,
        /// How long no node ran the task, or `None` if the gap was not measured.
        gap_ms: Option<u64>,
        /// The duration of the repeated work: the time since the last checkpoint, or the time spent
        /// in the interrupted step.
        redone_ms: u64,
        /// The number of the first step on the new owner, counted from 1.
        step: Option<u64>,
    },
    /// A summary of the moves that one node recorded at about the same time. Summaries are kept
    /// longer than individual moves.
    #[non_exhaustive]
    Moves {
        /// The number of moves.
        count: u64,
        /// The longest time for which one of the tasks ran on no node.
        longest_gap_ms: u64,
        /// The longest duration of work that one of the tasks repeated.
        redone_ms: u64,
    },
    /// The task's attempts keep failing. The entry is recorded when the task has used the attempts
    /// allowed on one node, and again whenever the number of attempts has doubled.
    #[non_exhaustive]
    Failing {
        /// The number of consecutive failed attempts.
        attempts: u32,
        /// The last error.
        #[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")]
        error: String,
    },
    /// The task's run has failed, or the task was parked or quarantined.
    #[non_exhaustive]
    Halted {
        /// The task's new state.
        #[serde(deserialize_with = "forward_compat::known")]
        state: crate::registry::TaskState,
        /// The cause.
        #[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")]
        why: String,
    },
    /// A command was sent through [`AnyTask`](crate::tasks::AnyTask) or
    /// `handover drain` and the like.
    #[non_exhaustive]
    Ordered {
        /// The command, such as "pause", "cancel" or "drain".
        #[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")]
        order: String,
        /// The node that the command names, if any.
        node: Option<NodeId>,
    },
    /// The recording node has joined the cluster.
    #[non_exhaustive]
    Joined {
        /// The node's revision.
        #[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")]
        revision: String,
    },
    /// The recording node has begun to drain.
    #[non_exhaustive]
    Draining {
        /// The number of tasks that the node held.
        tasks: usize,
    },
    /// The recording node has drained.
    #[non_exhaustive]
    Drained {
        /// The number of tasks that were handed over or released to other nodes.
        moved: usize,
        /// The number of parked tasks.
        parked: usize,
        /// The number of interrupted steps.
        cut: usize,
        /// How many of those steps were [protected](crate::Task::uninterrupted_for).
        #[serde(default, skip_serializing_if = "super::node::is_zero")]
        cut_protected: usize,
        /// The number of tasks that were left behind or did not stop.
        left: usize,
        /// How long the drain took.
        elapsed_ms: u64,
    },
    /// A process died or became unreachable without leaving the cluster.
    #[non_exhaustive]
    Crashed {
        /// The process's node.
        node: NodeId,
        /// Distinguishes this process from other processes of the same node.
        process: u32,
        /// True if the process only stopped sending heartbeats. Such a process may still be alive,
        /// but partitioned or stalled.
        silent: bool,
        /// The number of tasks that the process held.
        tasks: usize,
    },
    /// An event that a newer release recorded and this release cannot decode.
    Later,
}

grows!(Happened, "later");

/// Selects entries of the history. An entry must match every filter that is set.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct HistoryQuery {
    /// How far back to look. By default, the query covers the whole history, which is at most 48
    /// hours.
    pub since: Duration,
    /// Only the entries about this task or lock.
    pub task: Option<Name>,
    /// Only the entries that this node recorded, or that name it.
    pub node: Option<NodeId>,
    /// Only conflicts.
    pub conflicts: bool,
    /// The maximum number of entries to return, starting with the newest. The default is 200, and
    /// the limit is `HistoryQuery::MAX_LIMIT`.
    pub limit: usize,
}

impl HistoryQuery {
    /// The maximum number of entries in one answer.
    pub const MAX_LIMIT: usize = 10_000;
}

impl Default for HistoryQuery {
    fn default() -> Self {
        Self { since: Duration::MAX, task: None, node: None, conflicts: false, limit: 200 }
    }
}

/// The result of a `HistoryQuery`.
///
/// Every node keeps 48 hours of history in memory, and copies it to joining nodes. A conflict is
/// recorded only after its two nodes reconnect, so the history misses the conflicts of a node that
/// never does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct History {
    /// The node that answered from its copy of the history.
    pub seen_by: NodeId,
    /// No entry of the requested type is missing after this time. The time is later than requested
    /// if the cluster's history begins later, or if older entries were evicted.
    pub complete_since_unix_ms: u64,
    /// The number of entries that match the filters.
    pub total: usize,
    /// The newest matching entries, newest first. A query for one task lists individual moves;
    /// other queries list summaries of moves.
    pub entries: Vec<Happening>,
    /// The totals of the whole cluster for the requested period.
    pub totals: Totals,
}

/// Totals for a period of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Totals {
    /// The number of times that a task moved to another process.
    pub moves: u64,
    /// The longest time for which a moving task ran on no node.
    pub longest_gap_ms: u64,
    /// The longest duration of work that one task repeated.
    pub redone_ms: u64,
    /// The number of processes that died.
    pub crashes: u64,
    /// The number of nodes that became unreachable.
    pub silences: u64,
    /// The number of completed drains.
    pub drains: u64,
    /// How often two nodes ran a task, or held a lock, at once.
    pub twice: u64,
    /// The part of `twice` that is about locks.
    #[serde(default)]
    pub locks_twice: u64,
    /// The totals as text, such as "151 moves, longest gap 9 ms, 2 s redone; 1 crash; run twice:
    /// none".
    pub text: String,
}
