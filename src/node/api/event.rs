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
use crate::rules::io::{Cause, Gone};
use crate::rules::lease::Epoch;
use crate::rules::mode::Mode;
use crate::rules::reason::StartReason;
use crate::rules::record::NodeState;

/// Something that happened on or to this node.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case", tag = "event")]
#[non_exhaustive]
pub enum NodeEvent {
    /// The node's own state changed.
    State {
        /// To this.
        state: NodeState,
    },
    /// Nobody has echoed this node for [`Timing::fence_after`](crate::Timing::fence_after), or in
    /// [`Mode::Quorum`] too few voters have. It stops its tasks of this mode, is not ready, and takes none before it is
    /// heard again; others go on with them.
    Fenced {
        /// The mode.
        mode: Mode,
    },
    /// This node is heard again, and takes tasks of this mode as before.
    Unfenced {
        /// The mode.
        mode: Mode,
    },
    /// A peer was seen for the first time.
    PeerUp {
        /// Which.
        peer: SessionId,
    },
    /// A peer is gone.
    PeerGone {
        /// Which.
        peer: SessionId,
        /// Why.
        why: Gone,
    },
    /// A task runs here now.
    Started {
        /// The task.
        name: Name,
        /// Under which epoch.
        epoch: Epoch,
        /// Why.
        cause: Cause,
        /// Who had it before.
        from: Option<SessionId>,
    },
    /// A task of this node runs elsewhere now.
    Moved {
        /// The task.
        name: Name,
        /// Where.
        to: SessionId,
        /// Under which epoch.
        epoch: Epoch,
    },
    /// A task of this node was released, to be taken by anybody.
    Released {
        /// The task.
        name: Name,
        /// How many replicas hold its last commit.
        replicas: usize,
    },
    /// A task cannot run anywhere now.
    Parked {
        /// The task.
        name: Name,
        /// Why.
        why: String,
    },
    /// Three takeovers in a row brought a task no further: it waits for `resume`.
    Quarantined {
        /// The task.
        name: Name,
    },
    /// A task cannot be stopped, and is therefore not released.
    Unstoppable {
        /// The task.
        name: Name,
    },
    /// A task ended here.
    Ended {
        /// The task.
        name: Name,
        /// How.
        state: TaskState,
    },
    /// Two nodes held a task at once, and this was one of them. Told once the loser has stopped.
    Conflict {
        /// The task.
        name: Name,
        /// Who goes on.
        kept: SessionId,
        /// Who has stopped.
        stopped: SessionId,
        /// For how long both ran it, as measured by the loser: from the later start to its stop. Zero if one of
        /// them only held it.
        overlap: Duration,
    },
    /// What copies of a task had done apart has become one state again, as its
    /// [`reconcile`](crate::Task::reconcile) says; it goes on here.
    Reconciled {
        /// The task.
        name: Name,
        /// How many there were.
        branches: usize,
    },
    /// A task's newest state could not be had.
    StateLost {
        /// The task.
        name: Name,
        /// What was done instead.
        what: String,
    },
    /// A finished run ended a copy of itself that had been born again.
    Reborn {
        /// The task.
        name: Name,
    },
    /// Too many nodes fell silent at once: takeover pauses (the brake).
    Brake {
        /// For how long.
        pause: Duration,
    },
    /// A file of the data directory was damaged; what was intact before it is used.
    Damaged {
        /// What was damaged, and what is used instead.
        what: String,
    },
    /// Datagrams come that this node cannot open: somebody has another key or cluster name, or knocks.
    /// Told once in ten seconds at most for each reason. Nothing was answered.
    Stranger {
        /// Where they seem to come from: nothing proves it.
        from: SocketAddr,
        /// What is wrong, and what to do.
        why: String,
    },
    /// No seed has answered so far; the node goes on trying. Check their addresses, the key and the
    /// cluster's name: who has others is not answered.
    SeedsUnreachable {
        /// Which were tried.
        tried: String,
    },
    /// A peer is heard by datagrams, and for longer than the silence floor no link to it has stood:
    /// checkpoints, tasks and calls go between the two by way of a third node at best.
    /// Open the port for TCP too, or mend `advertise` there or here. Told once, and again only if a
    /// link has stood in between.
    Unlinked {
        /// Which.
        peer: SessionId,
        /// Where it should be reached.
        address: SocketAddr,
    },
    /// Gossip ended unexpectedly and was started anew.
    GossipRestarted {
        /// Why it ended.
        why: String,
    },
    /// The runtime that this node was started on, where its tasks ran, has been shut down. What it ran
    /// is handed over from the last commits, and it takes nothing more: let it leave.
    RuntimeLost,
    /// Something a person should look at.
    Warning {
        /// What.
        text: String,
    },
    /// The reader was too slow and missed events.
    Lagged {
        /// How many.
        missed: u64,
    },
    // New ones come last: the numbers of the others stay.
    /// Nobody has echoed this node for [`Timing::fence_after`](crate::Timing::fence_after), in any mode: it is cut off, or
    /// the other nodes are down or stand still. In [`Mode::Available`] nothing stops here and the node stays ready; if
    /// others live, they run its tasks too from [`Timing::silence_floor`](crate::Timing::silence_floor) after the cut, and
    /// can have its locks, until they meet again. What a mode stops is told by [`NodeEvent::Fenced`].
    CutOff {
        /// The nodes that do not answer. Those that have left, or are known to be dead, are not among them.
        missed: Vec<NodeId>,
    },
    /// Somebody hears this node again; or all that it missed have turned out to have left or died.
    CutOffEnded,
    /// This process did not run at all for longer than half of [`Timing::silence_floor`](crate::Timing::silence_floor):
    /// it was stopped, its machine was paused, or it got no processor time. Told once it is known what others did meanwhile.
    StoodStill {
        /// For how long.
        lasted: Duration,
        /// The tasks that ran here before and went on elsewhere.
        elsewhere: Vec<Name>,
    },
    /// Tells more of the [`Started`](Self::Started) before it: what had happened to the node that had the task, where its
    /// cause is [`Cause::Crash`], or that somebody has resumed the task.
    StartReason {
        /// The task.
        name: Name,
        /// Why it started.
        reason: StartReason,
    },
    /// A drain of this node has cut off a step, which is done again by whoever has the task next.
    StepCut {
        /// The task.
        name: Name,
        /// The number of the step, from 1.
        step: u64,
        /// The work that is lost.
        lost: Duration,
        /// How many drains in a row have cut it off.
        times: u32,
    },
    /// Code of a task has run for seconds without an `await`. Nothing can stop it, and it keeps a thread from all other
    /// tasks: do such work in [`Cx::blocking`](crate::Cx::blocking). Told once for each task.
    Blocking {
        /// The task.
        name: Name,
        /// For how long so far.
        lasts: Duration,
    },
    /// Nothing runs any more on the runtime that this node's tasks share, since something blocks all of its threads. The node
    /// is not ready, takes no tasks, and keeps those it has, which stand still: see
    /// [`NodeBuilder::end_if_blocked`](crate::NodeBuilder::end_if_blocked).
    RuntimeBlocked {
        /// The tasks whose code does not return.
        by: Vec<Name>,
        /// For how long so far.
        lasts: Duration,
    },
    /// That runtime works again.
    RuntimeUnblocked,
}

/// The stream behind `Node::events`: bounded; it ends when the node closes. Cancel-safe.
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
