//! The cluster and its nodes at a glance.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Totals, Unanswered, Verdict, Why};
use crate::rules::ids::{Label, Name, NodeId};
use crate::rules::io::Gone;
use crate::rules::record::NodeState;

/// The first screen: whether anything is wrong, and then the nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Overview {
    /// The cluster's name.
    pub cluster: String,
    /// The node whose view this is.
    pub seen_by: NodeId,
    /// The time on that node.
    pub now_unix_ms: u64,
    /// "as shop-2 sees it; it hears all 4 others"
    pub view: String,
    /// "212 tasks: 210 run, 2 move; 1 NEEDS YOU"
    pub summary: String,
    /// "deploy r41 > r42: 3 of 5 nodes", while the nodes have different revisions.
    pub deploy: Option<String>,
    /// How many tasks are known, by [state](crate::TaskState::as_str).
    pub tasks: BTreeMap<String, usize>,
    /// How many tasks and other troubles need a person.
    pub needs_you: usize,
    /// Those troubles, grouped where they are alike: those of nodes first, [`Overview::MAX_TROUBLES`] at most.
    pub troubles: Vec<Trouble>,
    /// The nodes that are there, or have died or fallen silent, in the order of their ids.
    pub nodes: Vec<NodeInfo>,
    /// The last hour in figures.
    pub last_hour: Totals,
}

impl Overview {
    /// Bound on [`Overview::troubles`].
    pub const MAX_TROUBLES: usize = 20;
}

/// Something that needs a person.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Trouble {
    /// The task, if it is about one.
    pub task: Option<Name>,
    /// The task's node, or the node that it is about; none if it is about the whole cluster.
    pub node: Option<NodeId>,
    /// The cause, and the next step.
    pub why: Why,
    /// How many more tasks of the kind, or more nodes, have the same reason.
    pub alike: usize,
}

/// One node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeInfo {
    /// Its id.
    pub node: NodeId,
    /// Its revision; none until gossip has brought that.
    pub revision: Option<String>,
    /// Its state, as last heard.
    pub state: NodeState,
    /// Why it counts as gone, if it does.
    pub gone: Option<Gone>,
    /// Its labels.
    pub labels: Vec<Label>,
    /// How many tasks it holds that have not ended.
    pub tasks: usize,
    /// How many it runs at most.
    pub max_running: Option<u32>,
    /// Whether it may be stopped now. Reserves nothing, unlike [`Node::can_stop`](crate::Node::can_stop).
    pub stop: Verdict,
    /// The same with its first reason: "yes", "wait: render/77 is in a step for 41 s".
    pub stop_text: String,
    /// The facts that only the node knows; none if it has not answered.
    pub report: Option<NodeReport>,
    /// Why it has not answered.
    pub unanswered: Option<Unanswered>,
}

/// The facts about a node that only it knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeReport {
    /// Whether it is [ready](crate::Node::is_ready).
    pub ready: bool,
    /// The age of its process.
    pub up_ms: u64,
    /// The step that has been running there the longest.
    pub longest_step: Option<LongStep>,
    /// How far its drain is, once that has begun.
    pub drain: Option<DrainProgress>,
}

/// A step that runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LongStep {
    /// The task.
    pub task: Name,
    /// For how long the step has run; where it is weighed against a drain, its usual length if that is more.
    pub step_ms: u64,
}

/// How far a drain is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DrainProgress {
    /// How many tasks the node has had to pass on.
    pub total: usize,
    /// How many of those have moved, been released or ended.
    pub done: usize,
    /// The time since the drain began; once it is over, how long it took.
    pub elapsed_ms: u64,
    /// Its budget.
    pub budget_ms: u64,
    /// The drain has given its report.
    pub over: bool,
}
