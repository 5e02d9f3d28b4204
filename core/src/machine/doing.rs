//! The states of a task on this node. The state is the only source of the phase that the node's claim says.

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
/// Others see a coarser phase, which lags on purpose: a task that is being sealed still says `Running`, since nobody
/// else may have it before the decision. A state that goes on saying an earlier phase carries that phase.
#[derive(Clone, Debug)]
pub(crate) enum Doing {
    /// Asking every live peer (Rule 13).
    Settling(Box<Settling>),
    /// Settled; looking for its state (Rule 20).
    Finding(Finding),
    /// Settled; the state is on its way from a peer or the store.
    Fetching {
        phase: Holds,
        header: Box<Header>,
        from: Option<SessionId>,
        until: Time,
        /// Peers that did not deliver what they hold: others are asked first.
        failed: BTreeSet<SessionId>,
    },
    /// Settled, and its state is here; asking the voters (Rule 25), or waiting for the disk to know (Rule 28).
    Voting(Box<Voting>),
    /// Its loop runs.
    Running,
    /// Its loop was told to stop.
    Stopping(Why),
    /// Accepted from a source that still has it (Rule 18).
    Incoming {
        phase: Accepted,
        /// The source has decided.
        transferred: bool,
        /// The source itself ran the task when it made the offer: nobody else is asked (Rule 13).
        from_runner: bool,
        /// When the source was last told that it is accepted.
        said: Time,
    },
    /// It has stopped to take in what others have done of it (Rule 22).
    Reconciling(Reconciling),
    /// Holds; nothing runs.
    Kept(Still),
    /// Stopped for handing over: the target is getting the sealed state.
    Sealing { phase: Sealed, since: Time },
    /// Stopped for good: its last commit goes to a replica before it is released.
    Parting { phase: Open, until: Time },
    /// `Transferred` is written: this epoch never runs again.
    Moving { phase: Decided, sent: Time },
    /// Ended; the record is being replicated before anybody is told (Rule 12).
    Ending {
        phase: Holds,
        output: Option<Bytes>,
        copies: Copies,
        /// Others than the replicas have been asked to keep it.
        widened: bool,
    },
    /// Only my record is left.
    Over { phase: Last, dominated: Option<Time> },
}

impl Doing {
    /// This node's part has just ended.
    pub(crate) const fn over(phase: Last) -> Self {
        Self::Over { phase, dominated: None }
    }

    /// The phase that the claim says in this state.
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

    /// The phase, for a next state that goes on saying it. None if that state may not follow this one, which is a bug.
    pub(crate) fn same_phase<S: Subset>(&self) -> Option<S> {
        let same = S::of(self.phase());
        debug_assert!(same.is_some(), "{self:?} is not {}", std::any::type_name::<S>());
        same
    }

    /// Its loop has ended, and it is on its way to somebody else, or over.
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

/// Why a loop was told to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// To hand it over.
    Transfer,
    /// To let anybody take it.
    Release,
    /// Another claim of the run won.
    Yield { to: SessionId },
    /// Another run won, or this run has ended elsewhere.
    Lost,
    /// To make one state of its branches.
    Reconcile,
    /// As desired.
    Pause,
    /// As desired.
    Cancel,
}

#[derive(Clone, Debug)]
pub(crate) struct Settling {
    /// Set while only the witnesses are asked: the time at which all peers are asked instead.
    pub ask_all_at: Option<Time>,
    pub asked: BTreeSet<SessionId>,
    pub waiting: BTreeSet<SessionId>,
    /// One of them has answered, and so knows the spec.
    pub answered: bool,
    /// An answer has shown another claimant, past or present.
    pub has_rival: bool,
    /// The past, as far as the peers that have answered can tell it (Rule 14).
    pub past: Past,
    /// When the claim was made.
    pub since: Time,
    pub until: Time,
}

#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub phase: Holds,
    pub waiting: BTreeSet<SessionId>,
    pub found: Vec<(SessionId, Header)>,
    /// When to stop waiting for those that have not answered.
    pub until: Time,
    /// When to give up looking.
    pub give_up: Time,
    /// Every live peer has been asked, not only the replicas.
    pub everyone: bool,
    /// As in [`Doing::Fetching`].
    pub failed: BTreeSet<SessionId>,
}
