//! Subsets of [`Phase`]. Each state of [`Doing`](super::doing::Doing) holds the subset that its claim may say.

use std::ops::Deref;

use crate::claim::Phase;
use crate::ids::SessionId;
use crate::lease::Epoch;

/// Some of the phases. The field is private, so that no other phase gets in.
pub(crate) trait Subset: Sized {
    /// None if the phase is not among them.
    fn of(phase: &Phase) -> Option<Self>;
}

macro_rules! subset {
    ($(#[$doc:meta])* $name:ident: |$phase:ident| $test:expr) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        pub(crate) struct $name(Phase);

        impl Subset for $name {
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
    Holds: |phase| phase.is_held()
}

subset! {
    /// This node has accepted an offer.
    Accepted: |phase| matches!(phase, Phase::Incoming { .. })
}

subset! {
    /// The task is this node's, and no loop runs. A task that has only stopped, as for a move, still says `Running`.
    Still: |phase| phase.is_kept() || *phase == Phase::Running
}

subset! {
    /// The task is a target's (Rule 18).
    Decided: |phase| matches!(phase, Phase::Transferred { .. })
}

subset! {
    /// The task has stopped for a target. A decision for an earlier target stands until the next one.
    Sealed: |phase| Still::of(phase).is_some() || Decided::of(phase).is_some()
}

subset! {
    /// The task has neither ended nor been released.
    Open: |phase| !phase.is_terminal() && !phase.is_free()
}

subset! {
    /// This node's last word on the task. The last node of a cluster leaves a task that waits for a person as it is.
    Last: |phase| !phase.is_held() || phase.waits_for_resume()
}

impl Holds {
    pub(crate) const RECOVERING: Self = Self(Phase::Recovering);
}

impl Accepted {
    pub(crate) const fn new(from: SessionId) -> Self {
        Self(Phase::Incoming { from })
    }
}

impl Still {
    pub(crate) const PAUSED: Self = Self(Phase::Paused);
    pub(crate) const QUARANTINED: Self = Self(Phase::Quarantined);

    pub(crate) const fn parked(until_resumed: bool) -> Self {
        Self(Phase::Parked { until_resumed })
    }

    /// The phase, if the next owner is to keep the task in it.
    pub(crate) fn until_resumed(phase: &Phase) -> Option<Self> {
        Self::of(phase).filter(|still| still.waits_for_resume())
    }
}

impl Decided {
    pub(crate) const fn new(to: SessionId, epoch: Epoch) -> Self {
        Self(Phase::Transferred { to, epoch })
    }
}

impl Last {
    pub(crate) const FINISHED: Self = Self(Phase::Finished);
    pub(crate) const RELEASED: Self = Self(Phase::Released);
    pub(crate) const SUPERSEDED: Self = Self(Phase::Superseded);
}
