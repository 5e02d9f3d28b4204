//! The questions that people have one node ask of another.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

#[cfg(test)]
mod tests;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::inspect::{
    NodeReport, Overview, Rest, StopCheck, TaskInfo, TaskQuery, ThrottleInfo, Trouble, Verdict,
};
use crate::registry::TaskState;
use crate::rules::archive::Tombstone;
use crate::rules::controls::Settings;
use crate::rules::forward_compat::{self, grows};
use crate::rules::ids::{Kind, Name, NodeId, SessionId};
use crate::rules::limits;
use crate::rules::rates::{Permits, Rate};
use crate::store::Sample;

/// A [`Question::Promise`] expires after this time.
pub(crate) const PROMISE_TTL: Duration = Duration::from_secs(60);
/// Bound on the names in [`Reply::Troubled`]: the default of `max_names`.
pub(crate) const MAX_TROUBLED: usize = 100_000;
/// Bound on the counts in a [`Brief`], and on the samples in a reply.
pub(crate) const MAX_COUNTS: usize = 20_000;

/// Sent only to nodes whose record says that they inspect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) enum Question {
    /// How are these tasks of yours?
    Tasks(#[serde(deserialize_with = "limits::list::<_, _, { TaskQuery::MAX_LIMIT }>")] Vec<Name>),
    /// Which of your tasks fail, or need a person?
    Troubled,
    /// How are you?
    Brief,
    /// Could you be stopped?
    Stop,
    /// Tell no other session yes for a minute, unless you have promised that for another one.
    Promise { to: SessionId, ticket: u64 },
    /// That promise has come to nothing.
    Withdraw { ticket: u64 },
    /// Do this.
    Order(NodeOrder),
    /// Merge these settings.
    Settings(Settings),
    /// Reserve turns under a rate.
    Reserve { key: Name, rate: Rate, wanted: u32 },
    /// Which of your tasks are not awake?
    Resting,
    /// When did the runs end whose ends you publish in gossip?
    Ends,
    /// Send your numbers for the charts.
    Samples { first: u32, minutes: u32 },
    /// Keep this record of a dismissal.
    Dismiss(Box<Tombstone>),
    /// Stop reporting this node as lost. Only a node that has lost it replies.
    DismissLost(NodeId),
    /// Publish your claim of this name, or all your quiet runs.
    Reveal(Option<Name>),
    /// A question of a later build. Never sent.
    #[serde(skip_serializing)]
    Later,
}

grows!(Question, "Later");

/// The answer to a [`Question`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) enum Reply {
    /// The tasks that the node knows, of those asked for.
    Tasks(
        #[serde(deserialize_with = "limits::list::<_, _, { TaskQuery::MAX_LIMIT }>")] Vec<TaskInfo>,
    ),
    Troubled(#[serde(deserialize_with = "limits::list::<_, _, MAX_TROUBLED>")] Vec<Name>),
    Brief(Box<Brief>),
    Stop(Box<StopCheck>),
    /// The promise is given. A voter that has just started gives no votes yet.
    Promised {
        votes: bool,
    },
    /// Another node has the promise, for so much longer.
    Taken {
        by: NodeId,
        left_ms: u64,
    },
    Done,
    Reserved(Permits),
    /// In Unix milliseconds.
    Ends(#[serde(deserialize_with = "limits::rows::<_, _, MAX_TROUBLED>")] Vec<(Name, u64)>),
    Resting {
        #[serde(deserialize_with = "limits::list::<_, _, MAX_TROUBLED>")]
        sleeping: Vec<Name>,
        #[serde(deserialize_with = "limits::list::<_, _, MAX_TROUBLED>")]
        held: Vec<Name>,
    },
    Samples(#[serde(deserialize_with = "limits::list::<_, _, MAX_COUNTS>")] Vec<Sample>),
    /// An answer of a later build. Never sent.
    #[serde(skip_serializing)]
    Later,
}

grows!(Reply, "Later");

/// One node's part of the first screen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Brief {
    pub(crate) report: NodeReport,
    /// How many tasks it holds.
    pub(crate) tasks: usize,
    #[serde(deserialize_with = "forward_compat::known")]
    pub(crate) stop: Verdict,
    pub(crate) stop_text: String,
    /// How many troubles it has, listed or not.
    pub(crate) needs_you: usize,
    /// Each with the key under which it is grouped with others.
    #[serde(deserialize_with = "limits::rows::<_, _, { Overview::MAX_TROUBLES }>")]
    pub(crate) troubles: Vec<(String, Trouble)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "limits::list::<_, _, MAX_COUNTS>")]
    pub(crate) counts: Vec<OwnCount>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "limits::list::<_, _, { Overview::MAX_THROTTLES }>")]
    pub(crate) throttles: Vec<ThrottleInfo>,
}

/// A command that [`Node::order`](crate::Node::order) sends to any node of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[non_exhaustive]
pub enum NodeOrder {
    /// The node accepts no new tasks, as after [`Node::cordon`](crate::Node::cordon).
    Cordon,
    /// The node accepts tasks again, as after [`Node::uncordon`](crate::Node::uncordon).
    Uncordon,
    /// The node drains, as on SIGTERM. Its [`Node::drain_on`](crate::Node::drain_on) returns the
    /// report, after which most programs leave the cluster and exit. A drain cannot be undone.
    Drain,
    /// A command from a newer release. This release does not execute it.
    #[doc(hidden)]
    Later,
    /// After a restart of all nodes, the node and its peers continue without the nodes that stopped
    /// last. Tasks then resume from older states. The command does nothing unless the node waits.
    /// If only one node is missing, the command also takes that node's id.
    ///
    /// `NodeBuilder::data_dir` describes the wait. A node that has not met its cluster
    /// (`NodeBuilder::wait_for_cluster`) only starts without it, and may then need the command again.
    ///
    /// A node without a majority (`NodeBuilder::require_majority`) stops counting the members that it does
    /// not hear, and so do its peers. With the id of a silent or lost node, all nodes stop counting and
    /// reporting that node.
    ///
    /// After this command, each task that may be out of date is reported as `StateLost`. If the
    /// missing node returns, its states are reconciled as after a partition. That is impossible for
    /// a run that has ended, started afresh or been imported into a store meanwhile.
    StopWaiting,
}

grows!(NodeOrder, "later");

/// The number of one node's tasks that have the same kind and state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OwnCount {
    pub(crate) kind: Kind,
    #[serde(deserialize_with = "forward_compat::known")]
    pub(crate) state: TaskState,
    #[serde(deserialize_with = "forward_compat::known")]
    pub(crate) rest: Rest,
    pub(crate) tasks: u32,
}

/// A task's trouble, with the key under which it is grouped with others: its reason, its remedy and its kind.
pub(crate) fn keyed(task: TaskInfo) -> (String, Trouble) {
    // One reason can have several remedies: the command's verb tells them apart.
    let verb = task.why.command.as_ref().and_then(|command| command.split(' ').nth(1));
    let kind = task.kind.as_ref().map_or("", |kind| kind.as_str());
    let key = format!("{} {} {kind}", task.why.reason, verb.unwrap_or_default());
    (key, Trouble { task: Some(task.name), node: Some(task.node), why: task.why, alike: 0 })
}
