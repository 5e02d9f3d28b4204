//! The states of a task on this node. The phase that the node's claim publishes is derived from the state alone.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::begin::voting::Voting;
use super::conflict::reconcile::Reconciling;
use super::copies::Copies;
use super::phases::{
    FinalPhase, HandoverPhase, HeldPhase, IncomingPhase, OpenPhase, PhaseSubset, StoppedPhase,
    TransferredPhase,
};
use crate::branch::Header;
use crate::claim::Phase;
use crate::ids::SessionId;
use crate::message::NameHistory;
use crate::time::Time;

/// The state of a task on this node.
///
/// A claim passes through `Settling`, `Finding`, `Fetching` and `Voting`, skipping those it does not need, and runs.
///
/// Peers see a coarser [`Phase`], which lags on purpose. For example, a task that has stopped for a handover still
/// publishes `Running`, because no other node may take it before the transfer. Such a state stores its earlier phase.
#[derive(Clone, Debug)]
pub(crate) enum Activity {
    /// The claim is published, and the peers are asked whether the name is free (Rule 13).
    Settling(Box<Settling>),
    /// The claim is settled, and the peers are asked for their checkpoints (Rule 20).
    Finding(Finding),
    /// The chosen checkpoint is being fetched from a peer, or from this node's checkpoint store if `from` is `None`.
    Fetching {
        phase: HeldPhase,
        header: Box<Header>,
        from: Option<SessionId>,
        until: Time,
        /// The peers that failed to deliver a checkpoint. Other holders are asked first.
        failed_peers: BTreeSet<SessionId>,
    },
    /// The task waits to start: for votes in `quorum` (Rule 25), and in any mode for the disk to record it (Rule 28).
    Voting(Box<Voting>),
    Running,
    /// The task's loop was asked to stop, and has not stopped yet.
    Stopping(StopReason),
    /// This node has accepted a handover, and waits for the source to complete it (Rule 18).
    Incoming {
        phase: IncomingPhase,
        /// The source has published the phase `Transferred`.
        is_transferred: bool,
        /// The source was running the task when it made the offer, so the claim needs no settling (Rule 13).
        was_running: bool,
        accept_sent_at: Time,
    },
    /// The task has stopped to merge the branches that other copies of it have written (Rule 22).
    Reconciling(Reconciling),
    /// This node owns the task but does not run it, because the task is paused, parked or quarantined.
    Kept(StoppedPhase),
    /// The task has stopped for a handover, and its final checkpoint is being sent to the target.
    SendingCheckpoint {
        phase: HandoverPhase,
        since: Time,
    },
    /// The task has stopped, and is released as soon as a replica has its last commit.
    Releasing {
        phase: OpenPhase,
        until: Time,
    },
    /// This node has published `Transferred`, and never runs this epoch again. The target has yet to take the task.
    Transferring {
        phase: TransferredPhase,
        sent_at: Time,
    },
    /// The run has ended. Its end record is replicated before the end is published (Rule 12).
    Ending {
        phase: HeldPhase,
        output: Option<Bytes>,
        copies: Copies,
        asked_non_replicas: bool,
    },
    /// This node has finished with the task, and only its last claim remains.
    Closed {
        phase: FinalPhase,
        outranked_since: Option<Time>,
    },
}

impl Activity {
    pub(crate) const fn closed(phase: FinalPhase) -> Self {
        Self::Closed { phase, outranked_since: None }
    }

    /// The phase that the claim publishes in this state.
    pub(crate) fn phase(&self) -> &Phase {
        match self {
            Self::Settling(_) => &Phase::Claimed,
            Self::Running | Self::Stopping(_) => &Phase::Running,
            Self::Finding(Finding { phase, .. })
            | Self::Fetching { phase, .. }
            | Self::Ending { phase, .. } => phase,
            Self::Voting(voting) => &voting.phase,
            Self::Incoming { phase, .. } => phase,
            Self::Reconciling(Reconciling { phase, .. }) | Self::Kept(phase) => phase,
            Self::SendingCheckpoint { phase, .. } => phase,
            Self::Releasing { phase, .. } => phase,
            Self::Transferring { phase, .. } => phase,
            Self::Closed { phase, .. } => phase,
        }
    }

    /// The current phase, converted for a next state that keeps publishing it. `None` means an illegal transition.
    pub(crate) fn phase_as<S: PhaseSubset>(&self) -> Option<S> {
        let same = S::of(self.phase());
        debug_assert!(same.is_some(), "{self:?} is not {}", std::any::type_name::<S>());
        same
    }

    /// Whether the loop has stopped permanently on this node, because the task is moving away or has ended.
    pub(crate) const fn has_stopped(&self) -> bool {
        matches!(
            self,
            Self::SendingCheckpoint { .. }
                | Self::Releasing { .. }
                | Self::Transferring { .. }
                | Self::Ending { .. }
                | Self::Closed { .. }
        )
    }
}

/// Why a task's loop was asked to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// A handover to a chosen target.
    Transfer,
    /// A release, after which any node may take the task.
    Release,
    /// The claim of session `to` has won a conflict over the same run.
    Yield {
        to: SessionId,
    },
    /// Another run won, or this run has ended elsewhere.
    Lost,
    Reconcile,
    Pause,
    Cancel,
}

/// The progress of asking the peers about a new claim.
#[derive(Clone, Debug)]
pub(crate) struct Settling {
    /// Set while only the witnesses are asked: the time at which all peers are asked instead.
    pub ask_all_at: Option<Time>,
    pub asked: BTreeSet<SessionId>,
    pub awaited: BTreeSet<SessionId>,
    /// At least one peer has answered, and therefore knows the spec.
    pub has_answer: bool,
    /// An answer has shown another claimant, past or present.
    pub has_rival: bool,
    /// Whether the peers that have answered know all names from before a restart (Rule 14).
    pub name_history: NameHistory,
    pub claimed_at: Time,
    pub until: Time,
}

/// The progress of searching the peers for a task's checkpoints.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub phase: HeldPhase,
    pub awaited: BTreeSet<SessionId>,
    pub reported: Vec<(SessionId, Header)>,
    /// When to stop waiting for the missing answers.
    pub until: Time,
    /// When to treat the state as lost.
    pub give_up_at: Time,
    /// Every live peer has been asked, not only the replicas.
    pub has_asked_all: bool,
    /// The peers that failed to deliver a checkpoint. Other holders are asked first.
    pub failed_peers: BTreeSet<SessionId>,
}
