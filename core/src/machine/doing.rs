//! The states of a task on this node. The phase that the node's claim publishes is derived from the state alone.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::begin::voting::Voting;
use super::conflict::reconcile::Reconciling;
use super::copies::Copies;
use super::phases::{Accepted, Decided, Holds, Last, Open, Sealed, Still, Subset};
use crate::branch::Header;
use crate::claim::Phase;
use crate::ids::SessionId;
use crate::message::Past;
use crate::time::Time;

/// The state of a task on this node.
///
/// A claim normally passes `Settling`, `Finding`, `Fetching` and `Voting`, as far as it needs them, and then runs.
///
/// Peers see a coarser [`Phase`], which lags on purpose. For example, a task that has stopped for a handover still
/// publishes `Running`, because no other node may take it before the transfer. Such a state stores its earlier phase.
#[derive(Clone, Debug)]
pub(crate) enum Doing {
    /// The claim is published, and the peers are asked whether the name is free (Rule 13).
    Settling(Box<Settling>),
    /// The claim is settled, and the peers are asked for their checkpoints (Rule 20).
    Finding(Finding),
    /// The chosen checkpoint is being fetched from a peer, or from the local store if `from` is `None`.
    Fetching {
        phase: Holds,
        header: Box<Header>,
        from: Option<SessionId>,
        until: Time,
        /// The peers that failed to deliver a checkpoint. Other holders are asked first.
        failed: BTreeSet<SessionId>,
    },
    /// The task is ready to start, but waits for votes (Rule 25), or for the disk to record the start (Rule 28).
    Voting(Box<Voting>),
    /// The task's loop runs.
    Running,
    /// The task's loop was asked to stop, and has not stopped yet.
    Stopping(Why),
    /// This node has accepted a handover, and waits for the source to complete it (Rule 18).
    Incoming {
        phase: Accepted,
        /// The source has written `Transferred`.
        transferred: bool,
        /// The source was running the task when it made the offer, so the claim needs no settling (Rule 13).
        from_runner: bool,
        /// When the acceptance was last sent to the source.
        said: Time,
    },
    /// The task has stopped to merge the branches that other copies of it have written (Rule 22).
    Reconciling(Reconciling),
    /// This node owns the task but does not run it, because the task is paused, parked or quarantined.
    Kept(Still),
    /// The task has stopped for a handover, and its final checkpoint is being sent to the target.
    Sealing { phase: Sealed, since: Time },
    /// The task has stopped, and is released as soon as a replica has its last commit.
    Parting { phase: Open, until: Time },
    /// `Transferred` is written, so this epoch never runs again. The target has yet to take the task.
    Moving { phase: Decided, sent: Time },
    /// The run has ended. Its end record is replicated before the end is published (Rule 12).
    Ending {
        phase: Holds,
        output: Option<Bytes>,
        copies: Copies,
        /// Peers other than the replicas were asked to store the end record.
        widened: bool,
    },
    /// This node has finished with the task, and only its last claim remains.
    Over { phase: Last, dominated: Option<Time> },
}

impl Doing {
    pub(crate) const fn over(phase: Last) -> Self {
        Self::Over { phase, dominated: None }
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
            Self::Sealing { phase, .. } => phase,
            Self::Parting { phase, .. } => phase,
            Self::Moving { phase, .. } => phase,
            Self::Over { phase, .. } => phase,
        }
    }

    /// The current phase, converted for a next state that keeps publishing it. `None` means an illegal transition.
    pub(crate) fn same_phase<S: Subset>(&self) -> Option<S> {
        let same = S::of(self.phase());
        debug_assert!(same.is_some(), "{self:?} is not {}", std::any::type_name::<S>());
        same
    }

    /// Whether the loop has stopped permanently on this node, because the task is moving away or has ended.
    pub(crate) const fn has_stopped(&self) -> bool {
        matches!(
            self,
            Self::Sealing { .. }
                | Self::Parting { .. }
                | Self::Moving { .. }
                | Self::Ending { .. }
                | Self::Over { .. }
        )
    }
}

/// Why a task's loop was asked to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// A handover to a chosen target.
    Transfer,
    /// A release, after which any node may take the task.
    Release,
    /// The claim of session `to` has won a conflict over the same run.
    Yield { to: SessionId },
    /// Another run won, or this run has ended elsewhere.
    Lost,
    /// The task's branches must be merged into one state.
    Reconcile,
    /// A user's pause.
    Pause,
    /// A user's cancel.
    Cancel,
}

/// The progress of asking the peers about a new claim.
#[derive(Clone, Debug)]
pub(crate) struct Settling {
    /// Set while only the witnesses are asked: the time at which all peers are asked instead.
    pub ask_all_at: Option<Time>,
    pub asked: BTreeSet<SessionId>,
    pub waiting: BTreeSet<SessionId>,
    /// At least one peer has answered, and therefore knows the spec.
    pub answered: bool,
    /// An answer has shown another claimant, past or present.
    pub has_rival: bool,
    /// Whether the peers that have answered know all names from before a restart (Rule 14).
    pub past: Past,
    /// When the claim was made.
    pub since: Time,
    pub until: Time,
}

/// The progress of searching the peers for a task's checkpoints.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub phase: Holds,
    pub waiting: BTreeSet<SessionId>,
    pub found: Vec<(SessionId, Header)>,
    /// When to stop waiting for the missing answers.
    pub until: Time,
    /// When to treat the state as lost.
    pub give_up: Time,
    /// Every live peer has been asked, not only the replicas.
    pub everyone: bool,
    /// The peers that failed to deliver a checkpoint. Other holders are asked first.
    pub failed: BTreeSet<SessionId>,
}
