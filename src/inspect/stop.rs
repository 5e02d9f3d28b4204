//! The answer to "can I stop this node?".

use serde::{Deserialize, Serialize};

use super::LongStep;
use crate::rules::ids::{Name, NodeId};
use crate::rules::{later, limits};

/// A dry run of a node's drain. It changes no task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StopCheck {
    /// The node.
    pub node: NodeId,
    /// The worst verdict of the obstacles.
    #[serde(deserialize_with = "later::known")]
    pub verdict: Verdict,
    /// The verdict with its first reason: "yes", "no: no other node can run render/77".
    pub text: String,
    /// The reasons, the worst first.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::OF_ONE }>")]
    pub obstacles: Vec<Obstacle>,
    /// How many tasks the node holds.
    pub tasks: usize,
    /// How many of them each other node would get.
    #[serde(deserialize_with = "limits::list::<_, _, { StopCheck::MAX_LISTED }>")]
    pub takers: Vec<Taker>,
    /// Where each task would go, those without a taker first. The real drain chooses anew, by the loads of its moment.
    #[serde(deserialize_with = "limits::list::<_, _, { StopCheck::MAX_LISTED }>")]
    pub moves: Vec<Move>,
    /// Tasks, its own or not, whose state or output no other live node is known to hold. A drain copies them to a node that
    /// stays; killing the process would lose them, or leave them on its disk.
    #[serde(deserialize_with = "limits::list::<_, _, { StopCheck::MAX_LISTED }>")]
    pub only_here: Vec<Name>,
    /// Steps that take longer than the drain's budget, the longest first. A drain would cut them off.
    #[serde(deserialize_with = "limits::list::<_, _, { StopCheck::MAX_LISTED }>")]
    pub long_steps: Vec<LongStep>,
    /// The node's drain budget.
    pub budget_ms: u64,
    /// The voters, if the node is one.
    pub votes: Option<Votes>,
    /// For how long the cluster remembers this yes, and tells no other node yes.
    pub reserved_ms: Option<u64>,
}

impl StopCheck {
    /// Bound on each list of tasks.
    pub const MAX_LISTED: usize = 10_000;
}

/// Whether a node may be stopped now, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Verdict {
    /// A drain would cost no work.
    Yes,
    /// Not now. The obstacle is likely to pass: ask again.
    Wait,
    /// The node could not be asked.
    Unknown,
    /// Tasks would stand still or be lost, until somebody changes the cluster.
    No,
}

impl later::Public for Verdict {
    const UNKNOWN: &'static str = "unknown";
}

/// A reason not to stop a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Obstacle {
    /// One word for programs, such as `no_taker`. `docs/operations/operating.md` lists them.
    pub reason: String,
    /// How bad it is.
    #[serde(deserialize_with = "later::known")]
    pub verdict: Verdict,
    /// One sentence.
    pub text: String,
    /// The next step.
    pub advice: String,
}

/// A node that would get tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Taker {
    /// The node.
    pub node: NodeId,
    /// How many.
    pub tasks: usize,
}

/// Where one task would go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Move {
    /// The task.
    pub task: Name,
    /// Its next node; none if no node could take it.
    pub to: Option<NodeId>,
}

/// The voters of [`Mode::Quorum`](crate::Mode::Quorum) without one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Votes {
    /// How many would stay and vote.
    pub staying: usize,
    /// How many are a majority.
    pub needed: usize,
}
