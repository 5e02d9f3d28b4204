//! The node: its lookups, its state, placement, and the commands about itself.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use crate::node::Handle;
use crate::node::backend::{Backend, Inner};
use crate::node::shared::command::Command;
use crate::node::shared::error::{NodeClosed, RunError};
use crate::node::shared::event::Events;
use crate::node::shared::local::LocalNode;
use crate::node::shared::shared_state::View;
use crate::node::shared::status::{PeerStatus, Status};
use crate::registry::{Entry, Registry, Watch};
use crate::rules::ids::{Name, SessionId};
use crate::rules::nodes::Nodes;
use crate::rules::placement::Rebalancing;
use crate::rules::record::NodeState;
use crate::task::Job;
use crate::task::yielding::yield_if_draining;

/// A member of the cluster. A node starts, finds and watches tasks, and hands its own tasks over
/// when it shuts down.
///
/// Cloning is cheap, and all clones refer to the same node. Dropping the last clone ends the node
/// as if its process had been killed, so call [`Node::leave`] first.
///
/// No method panics. You can cancel any method by dropping its future, but a request that was
/// already sent may still take effect.
///
/// Use a node in this order:
///
/// 1. Configure it with [`Node::builder`], start it, and await [`Node::wait_ready`].
/// 2. Start tasks and flows with [`Node::run`] or [`Node::enqueue`]. Reach them from any node with
///    [`Node::get`], and reach actors with [`Node::actor`].
/// 3. Shut it down with [`Node::drain_on`], and then [`Node::leave`].
#[derive(Clone)]
pub struct Node(pub(crate) Arc<Inner>);

/// A reference that does not keep its [`Node`] alive. Use it in background work that should end
/// with the node.
#[derive(Clone, Debug)]
pub struct WeakNode(Weak<Inner>);

impl WeakNode {
    /// Returns the node, or `None` if the node's last clone has been dropped.
    pub fn upgrade(&self) -> Option<Node> {
        self.0.upgrade().map(Node)
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("cluster", &self.local().cluster)
            .field("session", &self.local().session)
            .field("address", &self.address())
            .finish_non_exhaustive()
    }
}

/// # Look up and watch
impl Node {
    /// Returns this node's record of where the named task is. Reads from memory and never waits.
    /// For registered names, use [`Node::names`] instead.
    ///
    /// `None` means that *this node* does not know the name. The task may still exist, because
    /// gossip may not have delivered its record yet, especially to a node that is not ready. A task
    /// found on this node's disk is reported as [`TaskState::Stored`](crate::tasks::TaskState::Stored)
    /// from startup until the node has received its peers' records. To make sure that a task runs,
    /// call [`Node::run`], which joins the task if it exists.
    ///
    /// With a store, or with eight or more nodes, a task that another node has started can be missing for
    /// about 100 ms, and the job of a busy worker for 5 s. [`AnyTask::info`](crate::tasks::AnyTask::info) finds such a task.
    ///
    /// A task that sleeps in the store, or has ended there, is found only while this node caches
    /// it. Nodes that share only Postgres do not see each other's tasks here.
    pub fn whereis(&self, name: &str) -> Option<Entry> {
        self.registry().get(&Name::new(name).ok()?)
    }

    /// Returns the tasks whose names start with `prefix`, sorted by name: all unfinished tasks that
    /// this node knows, and the last 10,000 or so that it has seen end. [`Node::whereis`] also
    /// finds older ends, and says how late a start can appear. Every entry is copied, so this method is intended for operators and tools.
    pub fn list(&self, prefix: &str) -> Vec<Entry> {
        self.registry().list(prefix)
    }

    /// Streams future events of the tasks whose names start with `prefix`.
    ///
    /// With a store, the start of a job on a busy worker may arrive with its end, or up to 5 s late.
    ///
    /// The buffer is bounded. A reader that falls behind receives
    /// [`TaskEvent::Lagged`](crate::events::TaskEvent::Lagged) with a snapshot of the current entries. The
    /// stream ends when the node closes.
    pub fn watch(&self, prefix: impl Into<String>) -> Watch {
        Watch::new(self.local().shared_state.registry.clone(), prefix.into())
    }

    /// Streams this node's future events.
    ///
    /// The first caller also receives the events since startup, such as damage found in the data
    /// directory. The buffer is bounded, and the stream ends when the node closes.
    pub fn events(&self) -> Events {
        self.local().shared_state.events()
    }
}

/// # Inspect this node
impl Node {
    /// Returns this node's full status, which can be serialized as JSON.
    ///
    /// In JSON, a session is `{"node", "nonce"}`, a run is `{"number", "uuid"}`, and states are in
    /// snake_case.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn status(&self) -> Result<Status, NodeClosed> {
        self.local().request(|reply| Command::Status { reply }).await
    }

    /// Returns this node's lifecycle state.
    pub fn state(&self) -> NodeState {
        self.local().shared_state.view().state
    }

    /// Returns the last known status of the other nodes. The list includes peers that are gone;
    /// [`PeerStatus::gone`] marks them.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.local().shared_state.view().peers.to_vec()
    }

    /// Returns the address at which other nodes reach this node. An address that the node has chosen
    /// itself can change when it meets its peers: see [`advertise`](crate::NodeBuilder::advertise).
    pub fn address(&self) -> SocketAddr {
        self.local().advertised.borrow().address
    }

    /// Returns this node's session, which identifies the current lifetime of its process.
    pub fn session(&self) -> &SessionId {
        &self.local().session
    }

    /// Checks that the node's own thread responds, without contacting other nodes. Use this method
    /// for a liveness probe.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn ping(&self) -> Result<(), NodeClosed> {
        self.local().ping().await
    }

    /// Returns whether a platform that starts or replaces nodes one at a time may proceed to the
    /// next node.
    ///
    /// The result is true if this node is ready, or is waiting for nodes that do not exist yet. Use
    /// it for the readiness probe of a Kubernetes StatefulSet. A StatefulSet creates the second pod
    /// only after the first is ready, but the first node of a `quorum` cannot become ready alone.
    ///
    /// A voter casts no votes during the first
    /// [`Timing::silence_floor`](crate::Timing::silence_floor) after it starts, and the next node
    /// should not restart in that time. This method requires [`Seeds::Dns`](crate::Seeds::Dns) with
    /// a name that resolves to all nodes, ready or not, including this one.
    pub fn may_next_start(&self) -> bool {
        let view = self.local().shared_state.view();
        // A node that is up waits for no further node, but for its check.
        let is_held_by_check = view.ready && view.is_unchecked;
        (view.serves() && view.votes) || (view.lacks_nodes && !view.is_over() && !is_held_by_check)
    }

    /// Waits until this node is ready and knows at least `nodes` active nodes, including itself.
    /// Cancel-safe.
    ///
    /// An active node has joined, and is neither leaving nor self-fenced. Tasks can be placed on an
    /// active node unless it is cordoned.
    ///
    /// # Errors
    /// The same as for [`Node::wait_ready`].
    pub async fn wait_for(&self, nodes: usize) -> Result<(), NodeClosed> {
        let there = |view: &View| {
            view.ready && view.peers.iter().filter(|peer| peer.takes_part()).count() + 1 >= nodes
        };
        let mut views = self.local().shared_state.views();
        if views.wait_for(|view| there(view) || view.is_over()).await.is_ok_and(|it| !it.is_over())
        {
            return Ok(());
        }
        yield_if_draining().await;
        Err(NodeClosed)
    }

    /// Describes the guarantees of this node's configuration. See
    /// [`NodeBuilder::explain`](crate::NodeBuilder::explain).
    pub fn explain(&self) -> Vec<String> {
        self.local().promises.sentences()
    }
}

/// # Choose where tasks run
impl Node {
    /// Like [`Node::run`], but restricts the task to `nodes` for the whole run. If the call joins
    /// an existing run, that run keeps its own restriction.
    ///
    /// # Errors
    /// The same as for [`Node::run`].
    pub async fn run_on<T: Job>(
        &self,
        name: impl AsRef<str>,
        args: T::Args,
        nodes: Nodes,
    ) -> Result<Handle<T>, RunError> {
        self.start::<T>(name.as_ref(), &args, false, nodes).await
    }

    /// Like [`Node::rerun`], but restricts the new run to `nodes`. The restriction of the previous
    /// run does not carry over.
    ///
    /// # Errors
    /// The same as for [`Node::run`].
    pub async fn rerun_on<T: Job>(
        &self,
        name: impl AsRef<str>,
        args: T::Args,
        nodes: Nodes,
    ) -> Result<Handle<T>, RunError> {
        self.start::<T>(name.as_ref(), &args, true, nodes).await
    }

    /// Stops this node from accepting new tasks, which is useful at the start of a deploy.
    ///
    /// Running tasks continue, and `run` still works but places tasks on other nodes. This node
    /// still keeps other nodes' checkpoints if no node that is up can keep them. The call returns
    /// once this node has the command. Its peers learn of the change within one round of gossip.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn cordon(&self) -> Result<(), NodeClosed> {
        self.local().send(Command::Cordon(true)).await
    }

    /// Lets this node accept tasks again after [`Node::cordon`]. Has no effect once a drain has
    /// begun.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn uncordon(&self) -> Result<(), NodeClosed> {
        self.local().send(Command::Cordon(false)).await
    }

    /// Moves tasks away from this node until other nodes have a similar load. Returns at once.
    ///
    /// Each task moves with its state at the end of a step, after it has run here for the time that
    /// `how` requires. To rebalance whenever a node joins, use
    /// [`NodeBuilder::rebalance`](crate::NodeBuilder::rebalance).
    ///
    /// # Errors
    /// The node is closed.
    pub async fn rebalance(&self, how: Rebalancing) -> Result<(), NodeClosed> {
        self.local().send(Command::Rebalance(how)).await
    }
}

/// # For tools and tests
impl Node {
    /// Like [`Node::events`], but streams only future events. The events since startup remain
    /// available to the first caller of [`Node::events`].
    pub fn later_events(&self) -> Events {
        self.local().shared_state.later_events()
    }

    /// Returns a reference that does not keep the node alive.
    pub fn downgrade(&self) -> WeakNode {
        WeakNode(Arc::downgrade(&self.0))
    }

    /// Makes the current drain stop waiting for steps to finish. Running steps are interrupted, and
    /// their tasks are handed over with their last committed state.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn hurry(&self) -> Result<(), NodeClosed> {
        self.local().send(Command::Hurry { signal: None }).await
    }

    /// Closes the node at once without notifying its peers, to imitate a crash in tests. The peers
    /// take over its tasks when they detect the failure.
    pub async fn close(&self) {
        // Closed already: nothing to ask for.
        let _ = self.local().send(Command::Close).await;
        self.local().running.join().await;
    }

    /// The runtime for work that several callers share. For the project's other crates.
    #[doc(hidden)]
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.local().runtime
    }

    pub(crate) fn local(&self) -> &Arc<LocalNode> {
        &self.0.local
    }

    pub(crate) fn backend(&self) -> &dyn Backend {
        self.0.backend()
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.local().shared_state.registry
    }
}
