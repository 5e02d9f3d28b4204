//! The node: everything joined, and the library's public face.

mod api;
mod backend;
mod control;
mod shared;
mod startup;
mod wire;

pub use self::api::children::ChildError;
pub use self::api::drain::Trigger;
pub use self::api::handle::{Handle, Sending};
pub use self::api::inspect::{AnyTask, Happenings, ScheduleSource};
pub use self::api::names::locks::LockError;
pub use self::api::names::processes::Process;
pub use self::api::names::{Held, Names, RegisterNameError, Registration};
pub use self::shared::drain::DrainReport;
pub use self::shared::error::{
    ControlError, HandleError, LeaveError, NodeClosed, NodeError, OutputError, RunError,
    SignalError, StartError,
};
pub use self::shared::event::{Events, NodeEvent};
pub use self::shared::executor::Executor;
pub use self::shared::mail::MailError;
pub use self::shared::status::{KindStatus, PeerStatus, RunningTask, Status};
pub use self::startup::builder::NodeBuilder;
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::startup::detached;
pub use self::startup::seeds::Seeds;
pub use self::wire::question::NodeOrder;

use std::fmt;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use self::shared::board::Board;
use self::shared::command::Command;
use self::shared::executor::Running;
use self::shared::fresh_uuid;
use crate::clock::SharedClock;
use crate::registry::{Entry, Registry, Watch};
use crate::rules::claim::Spec;
use crate::rules::ids::{Name, RunId, SessionId};
use crate::rules::io::CallError;
use crate::rules::limits;
use crate::rules::message::Refusal;
use crate::rules::mode::Mode;
use crate::rules::nodes::Nodes;
use crate::rules::placement::Rebalancing;
use crate::rules::record::NodeState;
use crate::store::client::Client;
use crate::task::yielding::{yield_if_draining, yielding};
use crate::task::{EncodeError, Job, Kinds, Value};

/// A member of the cluster. A node starts, finds and watches tasks, and hands its own tasks over
/// when it shuts down.
///
/// Cloning is cheap, and all clones refer to the same node. Dropping the last clone ends the node
/// as if its process had been killed, so call [`Node::leave`] first.
///
/// No method panics. You can cancel any method by dropping its future, but a request that was
/// already sent may still take effect.
#[derive(Clone)]
pub struct Node(Arc<Inner>);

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

struct Inner {
    cluster: String,
    promises: shared::explain::Promises,
    session: SessionId,
    address: SocketAddr,
    clock: SharedClock,
    commands: mpsc::Sender<Command>,
    board: Arc<Board>,
    drain_budget: Duration,
    accept_delay: Duration,
    call_timeout: Duration,
    started: Instant,
    /// How long after its start a node may find names on its disk.
    booting: Duration,
    /// How long any node compares what it has found on its disk with what others have, before it goes on with that.
    comparing: Duration,
    convergence: Duration,
    /// After which a link that says nothing is cut.
    dead_after: Duration,
    kinds: Arc<Kinds>,
    /// The mode of kinds that have none of their own.
    mode: Mode,
    store: Option<Arc<Client>>,
    running: Running,
    /// Set for a node of `handover::testing`, which takes the signals that tasks send.
    #[cfg(any(test, feature = "testing"))]
    detached: Option<mpsc::Sender<detached::SignalRequest>>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("cluster", &self.0.cluster)
            .field("session", &self.0.session)
            .field("address", &self.0.address)
            .finish_non_exhaustive()
    }
}

impl Node {
    /// Starts a task, or joins the existing run with this name. A run that has ended is also
    /// joined, for as long as it is retained.
    ///
    /// The cluster chooses the node that runs the task. The call returns once a second node knows
    /// of the task, if the cluster has a second node. By then, [`Node::whereis`] on this node finds
    /// the task, unless the call has joined a run that only the store has.
    ///
    /// The name alone identifies the task. A call that joins a run does not change the run, and its
    /// `args` are ignored even if they differ from the original arguments.
    ///
    /// Joining a task of another kind is an error. The check uses this node's knowledge, so the
    /// error is guaranteed only once this node knows the run. Simultaneous calls on several nodes
    /// can all return the single run that was started.
    ///
    /// # Errors
    /// See [`RunError`]. After any error except `TimedOut`, `Store`, `Superseded` and `Closed`,
    /// nothing was started. If you drop the future, the task may still start; calling again joins
    /// it.
    pub async fn run<T: Job>(
        &self,
        name: impl AsRef<str>,
        args: T::Args,
    ) -> Result<Handle<T>, RunError> {
        self.start::<T>(name.as_ref(), &args, false, Nodes::all()).await
    }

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

    /// Like [`Node::run`], but starts a new run if the last run with this name has ended.
    ///
    /// The new run uses these `args`, may be of another kind, and may be placed on any node. A run
    /// that has not ended is joined, even while it is being cancelled. To replace such a run, wait
    /// for its end first.
    ///
    /// # Errors
    /// The same as for [`Node::run`].
    pub async fn rerun<T: Job>(
        &self,
        name: impl AsRef<str>,
        args: T::Args,
    ) -> Result<Handle<T>, RunError> {
        self.start::<T>(name.as_ref(), &args, true, Nodes::all()).await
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

    async fn start<T: Job>(
        &self,
        name: &str,
        args: &T::Args,
        again: bool,
        nodes: Nodes,
    ) -> Result<Handle<T>, RunError> {
        let nodes = (nodes != Nodes::all()).then(|| Box::new(nodes));
        let spec = Spec { nodes, ..self.spec::<T>(name, args)? };
        let (name, kind) = (spec.name.clone(), spec.kind.clone());
        if let Some(client) = self.store_of(&kind) {
            return yielding(Box::pin(self.start_stored(client, spec, again)).as_mut()).await;
        }
        // The limit of the spec was that of a store, which `run` does not ask about this kind.
        if spec.args.len() > self.0.kinds.limits().args {
            return Err(EncodeError::TooLarge { what: Value::Args, limit: limits::ARGS }.into());
        }
        let run = self.place(spec, again).await?;
        Ok(Handle::new(self.clone(), Ok(name), Some(run)))
    }

    /// Has the cluster start a run, or join the one that it knows.
    async fn place(&self, spec: Spec, again: bool) -> Result<RunId, RunError> {
        let (name, kind, own) = (spec.name.clone(), spec.kind.clone(), spec.run.uuid);
        let answer = self.call(|reply| Command::Run { spec, again, reply }).await?;
        match answer {
            None => Err(RunError::TimedOut),
            Some(Ok(run)) if run.uuid == own => Ok(run),
            Some(Ok(run)) => match Box::pin(self.kind_of_joined(&name, run)).await {
                Some(running) if running != kind => {
                    Err(RunError::OtherKind { name, running, asked: kind })
                }
                _ => Ok(run),
            },
            Some(Err(CallError::NoNode(Refusal::Incompatible))) => Err(RunError::UnknownKind(kind)),
            Some(Err(CallError::NoNode(Refusal::Excluded))) => Err(RunError::Excluded(kind)),
            Some(Err(CallError::NoNode(Refusal::Full))) => Err(RunError::Full),
            Some(Err(CallError::NoNode(Refusal::TooManyNames))) => Err(RunError::TooManyNames),
            Some(Err(CallError::NoNode(Refusal::NotUp))) => Err(RunError::NotUp(kind)),
            Some(Err(CallError::NoNode(other))) => Err(RunError::Refused(other.to_string())),
            Some(Err(CallError::OtherKind(running))) => {
                Err(RunError::OtherKind { name, running, asked: kind })
            }
            Some(Err(CallError::NotReady)) => Err(RunError::NotReady),
            Some(Err(CallError::Superseded)) => Err(RunError::Superseded),
            Some(Err(other)) => Err(RunError::Refused(other.to_string())),
        }
    }

    /// Returns a handle to the current or future run with this name, without contacting any node.
    /// If the name is invalid or the task is of another kind, the handle's methods report the
    /// error.
    pub fn get<T: Job>(&self, name: &str) -> Handle<T> {
        Handle::new(self.clone(), Name::new(name), None)
    }

    /// Returns this node's record of where the named task is. Reads from memory and never waits.
    /// For registered names, use [`Node::names`] instead.
    ///
    /// `None` means that *this node* does not know the name. The task may still exist, because
    /// gossip may not have delivered its record yet, especially to a node that is not ready. A task
    /// found on this node's disk is reported as [`TaskState::Stored`](crate::TaskState::Stored)
    /// from startup until the node has received its peers' records. To make sure that a task runs,
    /// call [`Node::run`], which joins the task if it exists.
    ///
    /// With eight or more nodes, a task that another node has started can be missing for about
    /// 100 ms. [`AnyTask::info`](crate::AnyTask::info) finds such a task.
    pub fn whereis(&self, name: &str) -> Option<Entry> {
        self.registry().get(&Name::new(name).ok()?)
    }

    /// Returns the tasks whose names start with `prefix`, sorted by name: all unfinished tasks that
    /// this node knows, and the last 10,000 or so that it has seen end. [`Node::whereis`] also
    /// finds older ends. Every entry is copied, so this method is intended for operators and tools.
    pub fn list(&self, prefix: &str) -> Vec<Entry> {
        self.registry().list(prefix)
    }

    /// Streams future events of the tasks whose names start with `prefix`.
    ///
    /// The buffer is bounded. A reader that falls behind receives
    /// [`TaskEvent::Lagged`](crate::TaskEvent::Lagged) with a snapshot of the current entries. The
    /// stream ends when the node closes.
    pub fn watch(&self, prefix: impl Into<String>) -> Watch {
        Watch::new(self.0.board.registry.clone(), prefix.into())
    }

    /// Streams this node's future events.
    ///
    /// The first caller also receives the events since startup, such as damage found in the data
    /// directory. The buffer is bounded, and the stream ends when the node closes.
    pub fn events(&self) -> Events {
        self.0.board.events()
    }

    /// Like [`Node::events`], but streams only future events. The events since startup remain
    /// available to the first caller of [`Node::events`].
    pub fn later_events(&self) -> Events {
        self.0.board.later_events()
    }

    /// Returns this node's session, which identifies the current lifetime of its process.
    pub fn session(&self) -> &SessionId {
        &self.0.session
    }

    /// Returns the address at which other nodes reach this node.
    pub fn address(&self) -> SocketAddr {
        self.0.address
    }

    /// Returns this node's lifecycle state.
    pub fn state(&self) -> NodeState {
        self.0.board.view().state
    }

    /// Returns whether this node is ready for traffic.
    ///
    /// A ready node has joined its cluster and received its peers' records, or is deliberately
    /// alone. It is neither draining nor self-fenced. Use this method for a readiness probe, never
    /// for a liveness probe.
    pub fn is_ready(&self) -> bool {
        self.0.board.view().ready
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
    /// should not restart in that time. This method requires [`Seeds::Dns`] with a name that
    /// resolves to all nodes, ready or not, including this one.
    pub fn may_next_start(&self) -> bool {
        let view = self.0.board.view();
        (view.ready && view.votes) || (view.lacks_nodes && !view.is_over())
    }

    /// Waits until [`Node::is_ready`] is true, which can take a minute. Cancel-safe.
    ///
    /// Run this concurrently with [`Node::drain_on`], so that the process reacts to a stop signal
    /// that arrives during the wait.
    ///
    /// # Errors
    /// The node is closed or draining, and will never become ready. In a step of a task, a drain
    /// interrupts the step instead, which costs no attempt.
    pub async fn wait_ready(&self) -> Result<(), NodeClosed> {
        self.wait_for(1).await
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
        let there = |view: &shared::board::View| {
            view.ready && view.peers.iter().filter(|peer| peer.takes_part()).count() + 1 >= nodes
        };
        let mut views = self.0.board.views();
        if views.wait_for(|view| there(view) || view.is_over()).await.is_ok_and(|it| !it.is_over())
        {
            return Ok(());
        }
        yield_if_draining().await;
        Err(NodeClosed)
    }

    /// Returns the last known status of the other nodes. The list includes peers that are gone;
    /// [`PeerStatus::gone`] marks them.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.0.board.view().peers.to_vec()
    }

    /// Returns this node's full status, which can be serialized as JSON.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn status(&self) -> Result<Status, NodeClosed> {
        self.request(|reply| Command::Status { reply }).await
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
        self.send(Command::Cordon(true)).await
    }

    /// Lets this node accept tasks again after [`Node::cordon`]. Has no effect once a drain has
    /// begun.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn uncordon(&self) -> Result<(), NodeClosed> {
        self.send(Command::Cordon(false)).await
    }

    /// Moves tasks away from this node until other nodes have a similar load. Returns at once.
    ///
    /// Each task moves with its state at the end of a step, after it has run here for the time that
    /// `how` requires. To rebalance whenever a node joins, use [`NodeBuilder::rebalance`].
    ///
    /// # Errors
    /// The node is closed.
    pub async fn rebalance(&self, how: Rebalancing) -> Result<(), NodeClosed> {
        self.send(Command::Rebalance(how)).await
    }

    /// Checks that the node's own thread responds, without contacting other nodes. Use this method
    /// for a liveness probe.
    ///
    /// # Errors
    /// The node is closed.
    pub async fn ping(&self) -> Result<(), NodeClosed> {
        self.request(|reply| Command::Ping { reply }).await
    }

    /// Describes the guarantees of this node's configuration. See [`NodeBuilder::explain`].
    pub fn explain(&self) -> Vec<String> {
        self.0.promises.sentences()
    }

    /// Returns a reference that does not keep the node alive.
    pub fn downgrade(&self) -> WeakNode {
        WeakNode(Arc::downgrade(&self.0))
    }

    /// Returns the cluster-wide registry of names, groups, processes and locks.
    pub fn names(&self) -> Names {
        Names::common(self)
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.0.board.registry
    }

    /// How long a name that exists may be unknown here: until gossip has brought it, or, in a young
    /// node, until what was found on disk has been compared with what others have.
    pub(crate) fn hearsay(&self) -> Duration {
        let young = (self.0.booting).saturating_sub(self.0.started.elapsed());
        self.0.convergence + young
    }

    /// The same for a run that is known to exist: another node may only just have found it on its disk.
    pub(crate) fn hearsay_of(&self, run: Option<RunId>) -> Duration {
        run.map_or_else(|| self.hearsay(), |_| self.0.convergence + self.0.comparing)
    }

    pub(crate) fn kinds(&self) -> &Kinds {
        &self.0.kinds
    }

    /// Asks the control loop and waits for its answer.
    async fn request<R>(
        &self,
        command: impl FnOnce(oneshot::Sender<R>) -> Command,
    ) -> Result<R, NodeClosed> {
        let (reply, answer) = oneshot::channel();
        self.send(command(reply)).await?;
        answer.await.map_err(|_| NodeClosed)
    }

    /// As [`Self::request`], for calls that depend on other nodes; none when no answer came in time.
    async fn call<R>(
        &self,
        command: impl FnOnce(oneshot::Sender<R>) -> Command,
    ) -> Result<Option<R>, NodeClosed> {
        match yielding(pin!(timeout(self.0.call_timeout, self.request(command)))).await {
            Ok(answer) => answer.map(Some),
            Err(_) => Ok(None),
        }
    }

    async fn send(&self, command: Command) -> Result<(), NodeClosed> {
        self.0.commands.send(command).await.map_err(|_| NodeClosed)
    }

    fn fresh_uuid(&self) -> Uuid {
        fresh_uuid(self.0.clock.wall_ms())
    }
}

#[cfg(test)]
mod tests;
