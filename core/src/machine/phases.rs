//! Subsets of [`Phase`]. Each variant of [`Activity`](super::activity::Activity) stores one of these types, so it
//! cannot publish a phase that contradicts it.

use std::ops::Deref;

use crate::claim::Phase;
use crate::ids::SessionId;
use crate::lease::Epoch;

/// A `Phase` that is restricted to some of its variants. The wrapped value is private, so the restriction always holds.
pub(crate) trait PhaseSubset: Sized {
    fn of(phase: &Phase) -> Option<Self>;
}

macro_rules! subset {
    ($(#[$doc:meta])* $name:ident: |$phase:ident| $test:expr) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        pub(crate) struct $name(Phase);

        impl PhaseSubset for $name {
            fn of($phase: &Phase) -> Option<Self> {
                ($test).then(|| Self($phase.clone()))
            }
        }

        impl Deref for $name {
            type Target = Phase;

            fn deref(&self) -> &Phase {
                &self.0
            }
        }
    };
}

subset! {
    /// This node holds the name.
    HeldPhase: |phase| phase.holds_name()
}

subset! {
    /// This node has accepted an offer.
    IncomingPhase: |phase| matches!(phase, Phase::Incoming { .. })
}

subset! {
    /// This node owns the task, but no loop runs. Includes `Running`, which a task still publishes during a brief stop.
    StoppedPhase: |phase| phase.is_suspended() || *phase == Phase::Running
}

subset! {
    /// This node has transferred the task to a handover's target (Rule 18).
    TransferredPhase: |phase| matches!(phase, Phase::Transferred { .. })
}

subset! {
    /// The task has stopped for a handover. Includes `Transferred`, which stays published if a target has failed.
    HandoverPhase: |phase| StoppedPhase::of(phase).is_some() || TransferredPhase::of(phase).is_some()
}

subset! {
    /// The task has neither ended nor been released.
    OpenPhase: |phase| !phase.is_terminal() && !phase.is_free()
}

subset! {
    /// The phase of a closed claim. A task that waits for `resume` keeps its phase if the cluster's last node stops.
    FinalPhase: |phase| !phase.holds_name() || phase.waits_for_resume()
}

impl HeldPhase {
    pub(crate) const RECOVERING: Self = Self(Phase::Recovering);
}

impl IncomingPhase {
    pub(crate) const fn new(from: SessionId) -> Self {
        Self(Phase::Incoming { from })
    }
}

impl StoppedPhase {
    pub(crate) const PAUSED: Self = Self(Phase::Paused);
    pub(crate) const QUARANTINED: Self = Self(Phase::Quarantined);

    pub(crate) const fn parked(until_resumed: bool) -> Self {
        Self(Phase::Parked { until_resumed })
    }

    /// Returns the phase if it lasts until a `resume`, so that the next owner must preserve it.
    pub(crate) fn if_awaiting_resume(phase: &Phase) -> Option<Self> {
        Self::of(phase).filter(|still| still.waits_for_resume())
    }
}

impl TransferredPhase {
    pub(crate) const fn new(to: SessionId, epoch: Epoch) -> Self {
        Self(Phase::Transferred { to, epoch })
    }
}

impl FinalPhase {
    pub(crate) const FINISHED: Self = Self(Phase::Finished);
    pub(crate) const RELEASED: Self = Self(Phase::Released);
    pub(crate) const SUPERSEDED: Self = Self(Phase::Superseded);
}
