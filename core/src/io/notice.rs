//! Notices for people, and the errors of calls.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::claim::Phase;
use crate::ids::{Kind, Name, NodeId, SessionId};
use crate::later;
use crate::lease::Epoch;
use crate::message::Refusal;
use crate::mode::Mode;
use crate::reason::StartReason;
use crate::record::NodeState;
use crate::time::Time;

/// Something a user wants to know.
#[derive(Clone, Debug, PartialEq)]
pub enum Notice {
    /// My own state changed.
    State(NodeState),
    /// This node is not heard, and stops what it runs in this mode.
    Fenced(Mode),
    /// It is heard again, and takes part in it as before.
    Unfenced(Mode),
    /// Nobody has heard this node for F, whatever its mode does about that.
    CutOff {
        /// Nodes that may live and do not answer.
        missed: Vec<NodeId>,
    },
    /// Somebody hears it again, or nobody is left who could.
    CutOffEnded,
    /// This process did not run for a while.
    StoodStill {
        /// For how long.
        lasted: Duration,
        /// Its tasks that went on elsewhere meanwhile.
        elsewhere: Vec<Name>,
    },
    /// A peer was seen for the first time.
    PeerUp(SessionId),
    /// A peer is gone, and why.
    PeerGone {
        /// Which.
        session: SessionId,
        /// Why.
        why: Gone,
        /// A [`Notice::PeerUp`] came before: gossip also tells of sessions that ended before this node began.
        announced: bool,
    },
    /// A task runs here now.
    Started {
        /// The task.
        name: Name,
        /// Under which epoch.
        epoch: Epoch,
        /// Why.
        cause: Cause,
        /// Why, in more detail.
        reason: Option<StartReason>,
        /// The session it came from, if any.
        from: Option<SessionId>,
        /// Since when it had been known to be free, if it was released.
        freed: Option<Time>,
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
    /// A task is held back: its process died while it was on trial (Rule 28).
    Quarantined {
        /// The task.
        name: Name,
        /// What happened, and what to do.
        why: String,
    },
    /// A task cannot be stopped and is therefore not released.
    Unstoppable {
        /// The task.
        name: Name,
    },
    /// A drain has cut a step off: it is done again, elsewhere or later.
    StepCut(CutStep),
    /// A task ended.
    Ended {
        /// The task.
        name: Name,
        /// How.
        phase: Phase,
    },
    /// Branches of a run have become one.
    Reconciled {
        /// The task.
        name: Name,
        /// How many there were.
        branches: usize,
        /// Where it goes on.
        seq: u64,
    },
    /// Two live claims met.
    Conflict {
        /// The task.
        name: Name,
        /// Who goes on.
        kept: SessionId,
        /// Who stops.
        stopped: SessionId,
    },
    /// The newest state could not be had; what was done instead.
    StateLost {
        /// The task.
        name: Name,
        /// What was done.
        what: String,
    },
    /// A finished run ended a copy of itself that was born again.
    Reborn {
        /// The task.
        name: Name,
    },
    /// Too many nodes fell silent at once: takeover pauses (the brake, Rule 7).
    Brake {
        /// Until when.
        until: Time,
    },
    /// Something could not be stored: on a full disk, each checkpoint of each task.
    Unstored {
        /// What, and why.
        text: String,
        /// It was a peer that could not.
        elsewhere: bool,
    },
    /// Something a person should look at.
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
    /// A draining node handed the task over, or took the task into its keeping.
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

impl later::Public for Cause {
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

// Silence is for every node to see for itself.
impl later::Public for Gone {
    const UNKNOWN: &'static str = "silent";
}

/// Why `run`, `pause`, `resume` or `cancel` failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum CallError {
    /// No node that can run it took it. Nothing was started.
    #[error("no node accepted the task: {0}; start a node that registers its kind, or try again")]
    NoNode(Refusal),
    /// The name is unknown here.
    #[error("this node knows no task with this name: check the name, or wait for gossip")]
    Unknown,
    /// It has ended already.
    #[error("the task has ended already")]
    Ended,
    /// It has been cancelled, and nothing takes that back (Rule 23).
    #[error("the task has been cancelled, which cannot be undone")]
    Cancelled,
    /// The name has a run of a task of this other kind. Nothing was started.
    #[error("the name belongs to a task of kind {0}: choose another name")]
    OtherKind(Kind),
    /// Another run of the name won (Rule 8).
    #[error("another run with this name exists")]
    Superseded,
    /// This node is joining or fenced and cannot answer for the cluster. Nothing was started.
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
    /// The name's last run must undo its work first (Rule 39). Nothing was started.
    #[error("the name's previous run is undoing its work: wait until it has ended")]
    Undoing,
    /// Nothing runs that could move.
    #[error("the task is not running: it is waiting, paused or moving")]
    NotRunning,
    /// The owner or a second node has not acknowledged a command. It may still take effect (Rule 23).
    #[error("the command was not confirmed in time, and may still take effect: repeat it")]
    Unconfirmed,
}
