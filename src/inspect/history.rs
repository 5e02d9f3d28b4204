//! The events of the last two days, which every node keeps.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::rules::ids::{Name, NodeId};
use crate::rules::io::Cause;
use crate::rules::later::{self, grows};
use crate::rules::limits;

/// One entry of the history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Happening {
    /// When, by the clock of the node that answers.
    pub at_unix_ms: u64,
    /// The node that recorded it.
    pub node: NodeId,
    /// The task, if it is about one.
    pub task: Option<Name>,
    /// One sentence, without the task's name.
    pub text: String,
    /// The facts.
    pub what: Happened,
}

/// The facts of a [`Happening`]. In JSON an object with one key, such as `{"conflict": {…}}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Happened {
    /// Two nodes held the task at once. The recording node's copy is the one that stopped, unless that node cannot record.
    #[non_exhaustive]
    Conflict {
        /// The node that went on.
        kept: NodeId,
        /// The node that stopped.
        stopped: NodeId,
        /// For how long both ran it, as far as that was measured.
        overlap_ms: u64,
        /// Both ran steps. False if one of them only held the task.
        twice: bool,
    },
    /// The task went from one process to another.
    #[non_exhaustive]
    Moved {
        /// The node that had it.
        from: NodeId,
        /// The node that has it.
        to: NodeId,
        /// Why.
        #[serde(deserialize_with = "later::known")]
        cause: Cause,
        /// For how long no node ran it, where that was measured.
        gap_ms: Option<u64>,
        /// The work that was done again: the time since its last checkpoint, or of the step that was cut off.
        redone_ms: u64,
        /// The first step that ran on the new node, from 1.
        step: Option<u64>,
    },
    /// The sum of the moves that one node recorded at about the same time. It outlasts the single entries.
    #[non_exhaustive]
    Moves {
        /// How many.
        count: u64,
        /// The longest gap.
        longest_gap_ms: u64,
        /// The most work that one of the tasks did again.
        redone_ms: u64,
    },
    /// The task's attempts fail. Recorded after the node's share of the attempts, and each time that their number has doubled.
    #[non_exhaustive]
    Failing {
        /// How many in a row.
        attempts: u32,
        /// The last error.
        #[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")]
        error: String,
    },
    /// The task's run has failed, or the task was parked or quarantined.
    #[non_exhaustive]
    Halted {
        /// Its state from then on.
        #[serde(deserialize_with = "later::known")]
        state: crate::TaskState,
        /// The cause.
        #[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")]
        why: String,
    },
    /// Somebody gave an order through [`AnyTask`](crate::AnyTask) or [`Node::order`](crate::Node::order).
    #[non_exhaustive]
    Ordered {
        /// "pause", "cancel", "drain"…
        #[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")]
        order: String,
        /// The node that the order names.
        node: Option<NodeId>,
    },
    /// The recording node has joined the cluster.
    #[non_exhaustive]
    Joined {
        /// Its revision.
        #[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")]
        revision: String,
    },
    /// The recording node has begun to drain.
    #[non_exhaustive]
    Draining {
        /// How many tasks it held.
        tasks: usize,
    },
    /// The recording node has drained.
    #[non_exhaustive]
    Drained {
        /// How many tasks went to other nodes, or were released to them.
        moved: usize,
        /// How many are parked.
        parked: usize,
        /// How many steps were cut off.
        cut: usize,
        /// How many tasks were left behind, or did not stop.
        left: usize,
        /// How long it took.
        elapsed_ms: u64,
    },
    /// A process ended or fell silent without a goodbye.
    #[non_exhaustive]
    Crashed {
        /// Its node.
        node: NodeId,
        /// Tells the process from others of the node.
        process: u32,
        /// It only fell silent: it may be cut off, or stand still.
        silent: bool,
        /// How many tasks it held.
        tasks: usize,
    },
    /// A later release recorded something that this one does not know.
    Later,
}

grows!(Happened, "later");

/// Which part of the history to read. Every filter that is set must hold.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct HistoryQuery {
    /// How far back. Default: all that is kept, which is 48 hours at most.
    pub since: Duration,
    /// Only the entries about this task.
    pub task: Option<Name>,
    /// Only the entries that this node recorded, or that name it.
    pub node: Option<NodeId>,
    /// Only conflicts.
    pub conflicts: bool,
    /// How many entries to return, the newest: 200 by default, [`HistoryQuery::MAX_LIMIT`] at most.
    pub limit: usize,
}

impl HistoryQuery {
    /// The most entries in one answer.
    pub const MAX_LIMIT: usize = 10_000;
}

impl Default for HistoryQuery {
    fn default() -> Self {
        Self { since: Duration::MAX, task: None, node: None, conflicts: false, limit: 200 }
    }
}

/// A part of the history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct History {
    /// The node whose copy this is.
    pub seen_by: NodeId,
    /// Entries of the kind asked for are complete from this time on. It is later than was asked for if the cluster's
    /// history begins later, or if older entries had to make room.
    pub complete_since_unix_ms: u64,
    /// How many entries pass the filters.
    pub total: usize,
    /// The newest of those, the newest first. Single moves are listed for a task; otherwise their sums are.
    pub entries: Vec<Happening>,
    /// The figures of the whole cluster for the time asked for.
    pub totals: Totals,
}

/// A stretch of the history in figures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Totals {
    /// How often tasks went to another process.
    pub moves: u64,
    /// The longest time for which a task stood still in a move.
    pub longest_gap_ms: u64,
    /// The most work that one task did again.
    pub redone_ms: u64,
    /// Processes that died.
    pub crashes: u64,
    /// Nodes that fell silent.
    pub silences: u64,
    /// Drains that have ended.
    pub drains: u64,
    /// How often two nodes ran a task at once.
    pub twice: u64,
    /// "151 moves, longest gap 9 ms, 2 s redone; 1 crash; run twice: none"
    pub text: String,
}
