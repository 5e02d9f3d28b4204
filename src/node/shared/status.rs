//! A node's account of itself, for `/status` pages and tools.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::Serialize;

use crate::registry::Entry;
use crate::rules::branch::Progress;
use crate::rules::ids::{Kind, SessionId};
use crate::rules::interface::Gone;
use crate::rules::mode::Mode;
use crate::rules::record::NodeState;

/// A node's view of itself and its cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Status {
    /// The cluster's name.
    pub cluster: String,
    /// This node's session.
    pub session: SessionId,
    /// The address at which other nodes reach this node.
    pub address: SocketAddr,
    /// The label of this node's build.
    pub revision: String,
    /// This node's lifecycle state.
    pub state: NodeState,
    /// Whether this node is ready for traffic.
    pub ready: bool,
    /// The modes ([`Mode::Lonely`], [`Mode::Quorum`]) whose tasks this node has stopped because its
    /// heartbeats are not acknowledged. The node is not ready while the set has an entry.
    pub fenced: BTreeSet<Mode>,
    /// Whether all threads of the tasks' runtime are blocked. A blocked node is not ready.
    pub blocked: bool,
    /// The other nodes, sorted by session.
    pub peers: Vec<PeerStatus>,
    /// The tasks that run on this node, sorted by name.
    pub running: Vec<RunningTask>,
    /// The number of known tasks in each state.
    pub tasks: BTreeMap<&'static str, usize>,
    /// The kinds of tasks that this node can run.
    pub kinds: BTreeMap<Kind, KindStatus>,
}

/// The state versions that a node supports for one kind of task.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct KindStatus {
    /// The oldest version that this build reads.
    pub oldest: u32,
    /// The newest version that this build reads.
    pub newest: u32,
    /// The version that this node currently writes, if the task supports writing it. This is the
    /// newest version that all nodes can read, counting those that were present within the last
    /// [`Timing::finalize_after`](crate::Timing::finalize_after).
    pub writes: u32,
    /// The number of tasks on this node whose newest state an older build in the cluster cannot
    /// read. After a rollback to that build, these tasks would resume from their last checkpoint of
    /// an older version.
    pub one_way: usize,
}

/// A peer, as this node sees it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The peer's session.
    pub session: SessionId,
    /// The peer's address, or `None` while it is unknown.
    pub address: Option<SocketAddr>,
    /// The peer's last known lifecycle state.
    pub state: NodeState,
    /// The reason why the peer's tasks may be taken over, or `None` while the peer is alive. A peer
    /// that left in an orderly way is not listed. A dead or silent peer stays listed until its node
    /// returns or is forgotten.
    pub gone: Option<Gone>,
    /// The label of the peer's build, or `None` until the peer's record arrives.
    pub revision: Option<String>,
    /// The number of tasks that the peer runs.
    pub running: u32,
    /// Whether the peer has no capacity for more tasks.
    pub full: bool,
    /// Whether this node has a connection to the peer.
    pub linked: bool,
    /// The kinds of tasks that the peer can run.
    pub kinds: Vec<Kind>,
}

impl PeerStatus {
    /// Whether it has joined, what it can do is known, and it is to stay.
    pub(crate) fn takes_part(&self) -> bool {
        let stays = matches!(self.state, NodeState::Up | NodeState::Cordoned);
        stays && self.gone.is_none() && self.revision.is_some()
    }
}

/// A task that runs on this node.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct RunningTask {
    /// The task's record in the registry.
    #[serde(flatten)]
    pub entry: Entry,
    /// The task's progress.
    pub progress: Option<Progress>,
}
