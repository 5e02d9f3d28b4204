//! The machine's reports to users and operators, and the errors of calls.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::claim::Phase;
use crate::forward_compat;
use crate::ids::{Kind, Name, NodeId, SessionId};
use crate::lease::Epoch;
use crate::message::Refusal;
use crate::mode::Mode;
use crate::reason::StartReason;
use crate::record::NodeState;
use crate::time::Time;

/// A fact for the user's events, the metrics and the log.
#[derive(Clone, Debug, PartialEq)]
pub enum Notice {
    StateChanged(NodeState),
    /// Too few peers acknowledge this node's datagrams, so this node stops its tasks of the given mode.
    Fenced(Mode),
    /// Enough peers acknowledge this node's datagrams again, so it may run tasks of the given mode.
    Unfenced(Mode),
    /// No peer has acknowledged this node's datagrams for `fence_after`. Reported in every mode.
    Isolated {
        /// The peers that do not answer, and may be alive.
        silent_peers: Vec<NodeId>,
    },
    /// A peer acknowledges this node's datagrams again, or no peer is left that could.
    IsolationEnded,
    /// This process did not run for a while, for example because it was suspended.
    Stalled {
        lasted: Duration,
        /// This node's tasks that other nodes took over meanwhile.
        taken_over: Vec<Name>,
    },
    /// A peer was seen for the first time.
    PeerUp(SessionId),
    PeerGone {
        session: SessionId,
        why: Gone,
        /// Whether `PeerUp` was reported for the session. Not so if it had ended before this node started.
        was_announced: bool,
    },
    /// A task has started on this node.
    Started {
        name: Name,
        epoch: Epoch,
        cause: Cause,
        reason: Option<StartReason>,
        /// The task's previous owner, if any.
        from: Option<SessionId>,
        /// When this node learned that the task was released, if it was.
        freed_at: Option<Time>,
    },
    Moved {
        name: Name,
        to: SessionId,
        epoch: Epoch,
    },
    /// A task of this node was released, so that any node may take it.
    Released {
        name: Name,
        /// The number of replicas that have a copy of the task's last commit.
        replicas: usize,
    },
    /// A task cannot run on any node for now.
    Parked {
        name: Name,
        why: String,
    },
    /// A task no longer runs, because it is blamed for crashing its processes (Rule 28).
    Quarantined {
        name: Name,
        /// What happened, and what an operator can do.
        why: String,
    },
    /// A task cannot be stopped and is therefore not released.
    Unstoppable {
        name: Name,
    },
    /// A drain has interrupted a step, which will be repeated.
    StepInterrupted(CutStep),
    Ended {
        name: Name,
        phase: Phase,
    },
    Reconciled {
        name: Name,
        branches: usize,
        /// The sequence number from which the run continues.
        seq: u64,
    },
    /// Two live sessions claimed the same task.
    Conflict {
        name: Name,
        kept: SessionId,
        stopped: SessionId,
    },
    /// A task's newest state could not be recovered. `fallback` says what was done instead.
    StateLost {
        name: Name,
        fallback: String,
    },
    /// A run that had already ended was started again, and that second copy was stopped.
    EndedRunRestarted {
        name: Name,
    },
    /// Takeovers pause, because too many nodes fell silent at once (the brake, Rule 7).
    TakeoversPaused {
        until: Time,
    },
    /// A write to a checkpoint store failed. On a full disk, this repeats for every checkpoint.
    WriteFailed {
        /// The write that failed, and the error.
        text: String,
        on_peer: bool,
    },
    Warning(String),
}

/// A step that was interrupted because a drain ran out of time. The task's next owner repeats the
/// step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CutStep {
    /// The task.
    pub name: Name,
    /// The number of the step, counted from 1.
    pub step: u64,
    /// The duration of the lost work: this step's running time, plus that of earlier steps whose
    /// state was not saved.
    pub lost: Duration,
    /// The number of consecutive drains that have interrupted this step, including this drain. From
    /// the third on, the node logs a warning, because the step may never finish.
    pub times: u32,
}

/// The reason why a task came to a node. [`StartReason`] gives more detail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// The task is new.
    Start,
    /// A draining node handed the task over, or claimed it only to pass it on.
    #[default]
    Drain,
    /// A node that stays up handed the task over, on request or to rebalance its load.
    Moved,
    /// A draining node handed the task over to a revision that was deployed before its own.
    Rollback,
    /// The task was taken over from a dead or silent session.
    Crash,
    /// The task was taken over after its owner released it.
    Released,
    /// The task resumed from disk after a restart.
    Boot,
    /// The task was parked, and can run again.
    Unparked,
}

impl Cause {
    /// The value of the label `reason` in metrics and logs.
    #[doc(hidden)]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Drain => "drain",
            Self::Moved => "moved",
            Self::Rollback => "rollback",
            Self::Crash => "crash",
            Self::Released => "released",
            Self::Boot => "boot",
            Self::Unparked => "unparked",
        }
    }
}

impl forward_compat::Public for Cause {
    const UNKNOWN: &'static str = "moved";
}

/// The reason why a session is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Gone {
    /// The session announced that it was leaving.
    Left,
    /// A newer process of the same node proved that it replaces the session.
    /// See Rule 6 in `docs/internals/protocol.md`.
    Superseded,
    /// The session's connections broke, and its address refuses new connections.
    /// See Rule 5 in `docs/internals/protocol.md`.
    Dead,
    /// The session was silent for the failure timeout (`silence_floor`).
    Silent,
}

// An unknown reason is decoded as `Silent`, which is safe: no node acts on a peer's report of silence.
impl forward_compat::Public for Gone {
    const UNKNOWN: &'static str = "silent";
}

/// Why a call on a task, such as `run`, `pause` or `cancel`, failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum CallError {
    /// No node that can run the task accepted it. Nothing was started.
    #[error("no node accepted the task: {0}; start a node that registers its kind, or try again")]
    NoNode(Refusal),
    #[error("this node knows no task with this name: check the name, or wait for gossip")]
    UnknownName,
    #[error("the task has ended already")]
    Ended,
    /// No later command reverses a cancellation (Rule 23).
    #[error("the task has been cancelled, which cannot be undone")]
    Cancelled,
    /// Nothing was started, because the name belongs to a task of this other kind.
    #[error("the name belongs to a task of kind {0}: choose another name")]
    OtherKind(Kind),
    /// Another run of the name won (Rule 8).
    #[error("another run with this name exists")]
    Superseded,
    /// This node is still joining, or has fenced itself, so it cannot answer for the cluster. Nothing was started.
    #[error("this node has not joined its cluster yet: wait until it is ready")]
    NotReady,
    /// An absent node may know more about the name (Rule 14). The call had no effect.
    #[error(
        "the cluster waits for {nodes}, which may have saved newer states before all nodes \
         stopped: start {nodes} with the old data directory, or accept older states with \
         `handover stop-waiting {here}`"
    )]
    AwaitsNodes {
        /// The ids of the nodes that are absent, or lack their directories.
        nodes: String,
        /// This node.
        here: NodeId,
    },
    /// This node hears no majority of the members (Rule 51). The text says which it misses. The call had no effect.
    #[error("{0}")]
    NoMajority(String),
    /// The name's last run must undo its work first (Rule 39). Nothing was started.
    #[error("the name's previous run is undoing its work: wait until it has ended")]
    Undoing,
    /// Only a running task can be moved.
    #[error("the task is not running: it is waiting, paused or moving")]
    NotRunning,
    /// The task's owner or a second node has not acknowledged the command, which may still take effect (Rule 23).
    #[error("the command was not confirmed in time, and may still take effect: repeat it")]
    Unconfirmed,
}
