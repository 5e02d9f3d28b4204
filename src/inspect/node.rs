//! The cluster and its nodes at a glance.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{KindCounts, ThrottleInfo, Totals, Unanswered, Verdict, Why};
use crate::rules::controls::Controls;
use crate::rules::ids::{Kind, Label, Name, NodeId};
use crate::rules::interface::Gone;
use crate::rules::record::NodeState;

/// The cluster's problems and nodes, as `handover status` shows them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Overview {
    /// The cluster's name.
    pub cluster: String,
    /// The node that answered. The overview is that node's view of the cluster.
    pub seen_by: NodeId,
    /// The current time on the answering node.
    pub now_unix_ms: u64,
    /// Which peers the answering node reaches, such as "as shop-2 sees it; it reaches all 4
    /// others".
    pub view: String,
    /// A one-line summary, such as "212 tasks: 210 running, 2 moving; 1 NEEDS YOU".
    pub summary: String,
    /// The progress of a deploy, such as "deploy r41 > r42: 3 of 5 nodes". `None` if all nodes have
    /// the same revision.
    pub deploy: Option<String>,
    /// How many tasks are known, by [state](crate::tasks::TaskState::as_str).
    pub tasks: BTreeMap<String, usize>,
    /// The number of problems that need an operator, including problems of tasks.
    pub needs_you: usize,
    /// The problems that need an operator, with similar problems grouped. Problems of nodes come
    /// first. The list has at most [`Overview::MAX_TROUBLES`] entries.
    pub troubles: Vec<Trouble>,
    /// The live, dead and unreachable nodes, ordered by id.
    pub nodes: Vec<NodeInfo>,
    /// The history's totals for the last hour.
    pub last_hour: Totals,
    /// The tasks of each kind, except the library's own kinds. Of the kinds that no node runs, all
    /// beyond the first 100 are added up under the name `(other)`.
    #[serde(default)]
    pub kinds: BTreeMap<Kind, KindCounts>,
    /// Whether the store or the queue did not answer, so that its tasks are missing from all counts.
    #[serde(default)]
    pub backlog_unknown: bool,
    /// The cluster's pauses and rates.
    #[serde(default)]
    pub controls: Controls,
    /// Up to [`Overview::MAX_THROTTLES`] keys for which calls are waiting, the busiest first.
    #[serde(default)]
    pub throttles: Vec<ThrottleInfo>,
}

impl Overview {
    /// The maximum length of [`Overview::troubles`].
    pub const MAX_TROUBLES: usize = 20;
    /// The maximum length of [`Overview::throttles`].
    pub const MAX_THROTTLES: usize = 100;
}

/// A problem that needs an operator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Trouble {
    /// The affected task, if any.
    pub task: Option<Name>,
    /// The affected node, or the affected task's node. `None` if the problem affects the whole
    /// cluster.
    pub node: Option<NodeId>,
    /// The cause, and what to do.
    pub why: Why,
    /// The number of other nodes, or other tasks of the same kind, that have the same problem.
    pub alike: usize,
}

/// One node in an [`Overview`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeInfo {
    /// The node's id.
    pub node: NodeId,
    /// The node's revision, or `None` until gossip has delivered it.
    pub revision: Option<String>,
    /// The node's last known state.
    pub state: NodeState,
    /// Why the node is considered gone, or `None` if the node is live.
    pub gone: Option<Gone>,
    /// The node's labels.
    pub labels: Vec<Label>,
    /// The node's [zone](crate::NodeBuilder::zone), if it names one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The node's [host](crate::NodeBuilder::host), if it names one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The number of unfinished tasks that the node holds.
    pub tasks: usize,
    /// The node's capacity: the maximum number of tasks that it runs.
    pub max_running: Option<u32>,
    /// Whether the node may be stopped now. Unlike `handover can-stop`, this
    /// verdict does not reserve the stop.
    pub stop: Verdict,
    /// The verdict and its main reason, such as "yes" or "wait: shop-1 is still draining".
    pub stop_text: String,
    /// The node's own report, or `None` if the node did not answer.
    pub report: Option<NodeReport>,
    /// Why the node did not answer.
    pub unanswered: Option<Unanswered>,
}

/// Details that a node reports about itself when asked.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeReport {
    /// Whether the node is [ready](crate::Node::is_ready).
    pub ready: bool,
    /// The uptime of the node's process.
    pub up_ms: u64,
    /// The node's longest-running current step.
    pub longest_step: Option<LongStep>,
    /// The progress of the node's drain, or `None` if no drain has begun.
    pub drain: Option<DrainProgress>,
}

/// A running step and its duration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LongStep {
    /// The task.
    pub task: Name,
    /// How long the step has been running. In `handover can-stop`, the value is the
    /// usual step duration of the task or its kind if that is longer.
    pub step_ms: u64,
}

/// The progress of a drain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DrainProgress {
    /// The number of tasks that the drain has had to move so far.
    pub total: usize,
    /// The number of tasks that have moved, been released or ended.
    pub done: usize,
    /// The time since the drain began, or the total duration of a finished drain.
    pub elapsed_ms: u64,
    /// How long the drain waits for steps to finish, counted from its beginning. That is more than
    /// the drain budget if it has protected steps.
    pub budget_ms: u64,
    /// Whether the drain has finished and produced its report.
    pub over: bool,
    /// The number of tasks whose [protected](crate::Task::uninterrupted_for) steps the drain waits
    /// for.
    #[serde(skip_serializing_if = "is_zero")]
    pub protected_steps: usize,
}

pub(super) const fn is_zero(count: &usize) -> bool {
    *count == 0
}
