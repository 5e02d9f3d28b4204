//! The answer to "can I stop this node?".

use serde::{Deserialize, Serialize};

use super::LongStep;
use crate::rules::ids::{Name, NodeId};
use crate::rules::{forward_compat, limits};

/// The result of a dry run of a node's drain. The dry run changes no task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StopCheck {
    /// The node that would stop.
    pub node: NodeId,
    /// The most severe verdict among the obstacles, or `Yes` if there are none.
    #[serde(deserialize_with = "forward_compat::known")]
    pub verdict: Verdict,
    /// The verdict and its main reason, such as "yes" or "wait: shop-1 is still draining".
    pub text: String,
    /// The reasons not to stop the node, most severe first.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>")]
    pub obstacles: Vec<Obstacle>,
    /// How many tasks the node holds.
    pub tasks: usize,
    /// How many of the node's tasks each other node would receive.
    #[serde(deserialize_with = "limits::list::<_, _, { StopCheck::MAX_LISTED }>")]
    pub takers: Vec<Taker>,
    /// The destination of each task. Tasks that no node can take come first. The real drain places
    /// the tasks again, using the loads at that time.
    #[serde(deserialize_with = "limits::list::<_, _, { StopCheck::MAX_LISTED }>")]
    pub moves: Vec<Move>,
    /// Tasks whose state or output no other live node is known to hold, including tasks for which
    /// this node is only a replica. A drain copies this data to a remaining node. Killing the
    /// process would lose the data, or leave it only on this node's disk.
    #[serde(deserialize_with = "limits::list::<_, _, { StopCheck::MAX_LISTED }>")]
    pub only_here: Vec<Name>,
    /// Steps that take longer than the drain budget, longest first. A drain would interrupt these
    /// steps.
    #[serde(deserialize_with = "limits::list::<_, _, { StopCheck::MAX_LISTED }>")]
    pub long_steps: Vec<LongStep>,
    /// How long a drain of this node waits for steps to finish.
    pub budget_ms: u64,
    /// The votes that would remain, or `None` if the node is not a voter.
    pub votes: Option<Votes>,
    /// How long the next stop is reserved for this node, or `None` if nothing was reserved. During
    /// the reservation, no other node gets the verdict `Yes`.
    pub reserved_ms: Option<u64>,
}

impl StopCheck {
    /// The maximum length of each list of tasks in a `StopCheck`.
    pub const MAX_LISTED: usize = 10_000;
}

/// Whether a node may be stopped now. The variants are ordered from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Verdict {
    /// The node may be stopped. A drain would lose no work.
    Yes,
    /// The node should not be stopped yet. The obstacle is probably temporary, so ask again.
    Wait,
    /// The node could not be asked.
    Unknown,
    /// Tasks would stall or be lost. The verdict stays until an operator changes the cluster.
    No,
}

impl forward_compat::Public for Verdict {
    const UNKNOWN: &'static str = "unknown";
}

/// A reason not to stop a node.
///
/// `handover can-stop` reports these. While another node is joining, each "no" of the first three
/// rows is a "wait".
///
/// | obstacle | verdict | meaning |
/// |---|---|---|
/// | `last_node` | no | No other node would remain. Tasks and results would be lost, or left on this node's disk. |
/// | `no_taker` | no | A running task would be parked (not run), because no other node could take it. The other nodes are full, cordoned, or lack the task's kind, label or state version. The check assumes that all nodes have the same `Task::max_running` limits. |
/// | `voters` | no | The remaining voters would not form a majority. |
/// | `unreplicated` | no | No other node acknowledges the checkpoints of some tasks, so a drain could not hand their states over. |
/// | `long_step` | wait | A step has run longer than a drain waits (`drain_budget`), or the steps of its task or its kind usually do. Or the step has run for a fifth of the budget, and for over twice as long as usual, so its length is unknown. The check ignores steps that wait in `cx.leaving`, `cx.receive` or `cx.wait`. |
/// | `protected_step` | wait | A step with [`uninterrupted_for`](crate::Task::uninterrupted_for) is running. A drain would wait for it, beyond its budget. |
/// | `other_draining` | wait | Another node is still draining. After one drain budget that node only finishes protected steps, and is no obstacle. |
/// | `promised` | wait | `can-stop` recently approved stopping another node, which must stop first. |
/// | `young_voter` | wait | A voter that is needed for a majority has just started, and cannot vote yet. |
/// | `minority` | wait | The node cannot reach a majority of the cluster. Stopping is unsafe, because a node across the partition might also be stopping. |
/// | `unconfirmed` | wait | A live peer has not answered the check. |
/// | `draining` | wait or no | The node is already draining ("wait"), or its finished drain left tasks behind ("no"). |
/// | `unanswered` | unknown | The node that you want to stop could not be asked. |
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Obstacle {
    /// A machine-readable code, such as `no_taker`. [`Obstacle`] lists the codes.
    pub reason: String,
    /// The severity of the obstacle.
    #[serde(deserialize_with = "forward_compat::known")]
    pub verdict: Verdict,
    /// A one-sentence description of the obstacle.
    pub text: String,
    /// Advice for the operator.
    pub advice: String,
}

/// A node that would receive tasks in a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Taker {
    /// The receiving node.
    pub node: NodeId,
    /// The number of tasks that the node would receive.
    pub tasks: usize,
}

/// The destination of one task in a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Move {
    /// The task.
    pub task: Name,
    /// The node that would receive the task, or `None` if no node could take the task.
    pub to: Option<NodeId>,
}

/// The votes in [`Mode::Quorum`](crate::Mode::Quorum) after one voter has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Votes {
    /// The number of voters that would remain and vote.
    pub staying: usize,
    /// The number of votes that form a majority.
    pub needed: usize,
}
