//! What a node tells its user.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use serde::Serialize;
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;
use tokio_stream::wrappers::errors::BroadcastStreamRecvError;

use crate::registry::TaskState;
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::rules::interface::{Cause, Gone};
use crate::rules::lease::Epoch;
use crate::rules::mode::Mode;
use crate::rules::reason::StartReason;
use crate::rules::record::NodeState;

/// An event that concerns this node.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case", tag = "event")]
#[non_exhaustive]
pub enum NodeEvent {
    /// This node's lifecycle state changed.
    State {
        /// The new state.
        state: NodeState,
    },
    /// This node has fenced itself. No peer has acknowledged its heartbeats for
    /// [`Timing::fence_after`](crate::Timing::fence_after), or in [`Mode::Quorum`] too few voters
    /// have.
    ///
    /// The node stops its tasks of this mode, and other nodes take them over. Until its heartbeats
    /// are acknowledged again, the node is not ready and accepts no such tasks.
    Fenced {
        /// The mode whose tasks are stopped.
        mode: Mode,
    },
    /// This node's heartbeats are acknowledged again, so it accepts tasks of this mode again.
    Unfenced {
        /// The mode whose tasks may run again.
        mode: Mode,
    },
    /// A peer was seen for the first time.
    PeerUp {
        /// The peer's session.
        peer: SessionId,
    },
    /// A peer has left, was replaced, or was declared dead.
    PeerGone {
        /// The peer's session.
        peer: SessionId,
        /// The reason why the peer is gone.
        why: Gone,
    },
    /// A task has started or resumed on this node.
    Started {
        /// The task.
        name: Name,
        /// The epoch of the new lease.
        epoch: Epoch,
        /// The reason why the task came to this node.
        cause: Cause,
        /// The previous owner, if any.
        from: Option<SessionId>,
    },
    /// A task has moved from this node to another node.
    Moved {
        /// The task.
        name: Name,
        /// The new owner.
        to: SessionId,
        /// The epoch of the new owner's lease.
        epoch: Epoch,
    },
    /// This node has released a task, which any node may now take over.
    Released {
        /// The task.
        name: Name,
        /// The number of replicas that hold the task's last committed state.
        replicas: usize,
    },
    /// A task is parked, because no node can run it at present.
    ///
    /// Start a node that provides what `why` names. If that is a revision, that build cannot read
    /// the state, and the task resumes on a compatible build.
    Parked {
        /// The task.
        name: Name,
        /// The reason why the task is parked.
        why: String,
    },
    /// A [poison task](crate::Task#poison-tasks) is quarantined, and waits for `resume` or a new
    /// revision. The log and the task's note name the step and the crashes.
    Quarantined {
        /// The task.
        name: Name,
    },
    /// A task cannot be stopped, and is therefore not released.
    ///
    /// Look for a blocking closure that never returns, or a step without an `await`. After this
    /// process exits, the task is taken over as from a lost host.
    Unstoppable {
        /// The task.
        name: Name,
    },
    /// A task ended on this node.
    Ended {
        /// The task.
        name: Name,
        /// The task's final state.
        state: TaskState,
    },
    /// This node and another node held the same task at the same time (split brain). The event is
    /// emitted once the losing copy has stopped.
    Conflict {
        /// The task.
        name: Name,
        /// The session whose copy continues.
        kept: SessionId,
        /// The session whose copy has stopped.
        stopped: SessionId,
        /// How long both copies ran, measured by the loser from the later start until its own stop.
        /// Zero if one of the nodes held the task without running it. Too low if the other copy
        /// ended over a minute before the discovery.
        overlap: Duration,
    },
    /// The task's [`reconcile`](crate::Task::reconcile) has combined its diverged branches into one
    /// state. The task continues on this node.
    Reconciled {
        /// The task.
        name: Name,
        /// The number of branches that were combined.
        branches: usize,
    },
    /// No reachable node had a task's newest checkpoint, so
    /// [`on_lost_state`](crate::NodeBuilder::on_lost_state) applies.
    StateLost {
        /// The task.
        name: Name,
        /// The action that the node took instead.
        what: String,
    },
    /// A copy of a finished run had started again, as from an outdated data directory, and was
    /// stopped.
    Reborn {
        /// The task.
        name: Name,
    },
    /// Too many nodes became silent at once, so this node delays takeovers.
    Brake {
        /// The length of the delay.
        pause: Duration,
    },
    /// A file in the data directory was damaged. The node uses the intact data before the damage.
    ///
    /// A checkpoint file is also set aside if two processes in a row have died while opening it.
    /// Check the disk.
    Damaged {
        /// A description of the damage, and of the data that is used instead.
        what: String,
    },
    /// This node received datagrams that it cannot authenticate, and did not reply. The sender may
    /// have a different key or cluster name, or may not be a node at all. The event is emitted at
    /// most once in 10 s for each reason.
    Stranger {
        /// The source address of the datagrams, which can be forged.
        from: SocketAddr,
        /// The problem, and what to do.
        why: String,
    },
    /// No seed has responded yet, and the node keeps trying. Check the seeds' addresses, the key
    /// and the cluster name. A seed does not respond to a node with a different key or cluster
    /// name.
    SeedsUnreachable {
        /// The seeds that were tried.
        tried: String,
    },
    /// A peer is reachable by UDP, but has had no TCP connection to this node for longer than the
    /// failure timeout (`silence_floor`), or for half of it after a connection broke.
    ///
    /// Checkpoints, tasks and calls can pass between the two nodes only through a third node. Open
    /// the port for TCP, or fix `advertise` on either node. `Node::overview` names the cause. The
    /// event is repeated only if the fault has ended or changed in between.
    Unlinked {
        /// The peer's session.
        peer: SessionId,
        /// The address at which the peer should be reachable.
        address: SocketAddr,
    },
    /// Gossip stopped unexpectedly and was restarted. Please report this as a bug.
    GossipRestarted {
        /// The reason why gossip stopped.
        why: String,
    },
    /// The runtime on which this node's tasks ran has shut down. The node hands its tasks over with
    /// their last committed state, and accepts no more tasks. Call `leave`.
    RuntimeLost,
    /// Any other problem that needs an operator. Examples are failed writes (at most every 10 s),
    /// and a state that has reached half its size limit or cannot be deserialized.
    Warning {
        /// A description of the problem.
        text: String,
    },
    /// The reader was too slow and missed events.
    Lagged {
        /// The number of missed events.
        missed: u64,
    },
    // New ones come last: the numbers of the others stay.
    /// No peer has acknowledged this node's heartbeats for
    /// [`Timing::fence_after`](crate::Timing::fence_after). Either this node is isolated, or the
    /// other nodes are down or suspended.
    ///
    /// This event is emitted in every mode; [`NodeEvent::Fenced`] reports when a mode stops tasks.
    /// In [`Mode::Available`], this node keeps running its tasks and stays ready. If the other
    /// nodes are alive, they start the same tasks
    /// [`Timing::silence_floor`](crate::Timing::silence_floor) after the partition began, and can
    /// acquire this node's locks. The duplicates last until the partition heals.
    ///
    /// Stop this node if duplicates are harmful.
    CutOff {
        /// The nodes that do not respond, excluding nodes that have left or are known to be dead.
        missed: Vec<NodeId>,
    },
    /// A peer acknowledges this node's heartbeats again, or all unresponsive peers are now known to
    /// have left or died.
    CutOffEnded,
    /// This process stalled for more than half of
    /// [`Timing::silence_floor`](crate::Timing::silence_floor). Possible causes are a suspended
    /// process, a paused machine, or a lack of processor time. The event is emitted once the node
    /// knows what its peers did during the stall.
    StoodStill {
        /// The length of the stall.
        lasted: Duration,
        /// The tasks that other nodes took over from this node.
        elsewhere: Vec<Name>,
    },
    /// Adds detail to the preceding [`Started`](Self::Started) event. If the cause was
    /// [`Cause::Crash`], this event says what happened to the previous owner. It is also emitted
    /// when the task was started by `resume`.
    StartReason {
        /// The task.
        name: Name,
        /// The reason why the task started.
        reason: StartReason,
    },
    /// This node's drain interrupted a step. The task's next owner repeats the step.
    ///
    /// The third time in a row logs a warning. Shorten the step, or raise `drain_budget` and the
    /// platform's grace period.
    StepCut {
        /// The task.
        name: Name,
        /// The number of the step, counted from 1.
        step: u64,
        /// The duration of the lost work.
        lost: Duration,
        /// The number of consecutive drains that have interrupted this step.
        times: u32,
    },
    /// A task's code has run for seconds without an `await`. Such code cannot be stopped, and it
    /// occupies a thread that other tasks need. Move the work into
    /// [`Cx::blocking`](crate::Cx::blocking). The event is emitted once per task.
    Blocking {
        /// The task.
        name: Name,
        /// How long the code has been blocking so far.
        lasts: Duration,
    },
    /// All threads of the tasks' runtime are blocked. The node is not ready and accepts no tasks.
    /// Its own tasks stall and are not taken over; see
    /// [`NodeBuilder::end_if_blocked`](crate::NodeBuilder::end_if_blocked).
    RuntimeBlocked {
        /// The tasks whose code does not return.
        by: Vec<Name>,
        /// How long the runtime has been blocked so far.
        lasts: Duration,
    },
    /// The tasks' runtime is running again after being blocked.
    RuntimeUnblocked,
}

/// The stream that `Node::events` returns. Its buffer is bounded, and it ends when the node closes.
/// Cancel-safe.
#[derive(Debug)]
pub struct Events {
    early: VecDeque<NodeEvent>,
    later: BroadcastStream<NodeEvent>,
}

impl Events {
    /// First what is `early`, then what is received.
    pub(crate) fn new(
        early: VecDeque<NodeEvent>,
        receiver: broadcast::Receiver<NodeEvent>,
    ) -> Self {
        Self { early, later: BroadcastStream::new(receiver) }
    }
}

impl Stream for Events {
    type Item = NodeEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<NodeEvent>> {
        if let Some(event) = self.early.pop_front() {
            return Poll::Ready(Some(event));
        }
        Poll::Ready(match ready!(Pin::new(&mut self.later).poll_next(cx)) {
            Some(Ok(event)) => Some(event),
            Some(Err(BroadcastStreamRecvError::Lagged(missed))) => {
                Some(NodeEvent::Lagged { missed })
            }
            None => None,
        })
    }
}
