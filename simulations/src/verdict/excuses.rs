//! The reasons for which a rule is waived. `README.md` explains each.

use std::fmt;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// A case under an excuse cannot fail, so it does not count as checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Excuse {
    StartedInFault,
    EndOutOfReach,
    AcceptedInFault,
    SecondCopy,
    DiscardedState,
    RunLostInFailover,
    WriteLostInFailover,
    WriteLostToRival,
    RoomHasEnded,
    StaleOwner,
    CommandAwaitsStore,
    LatePause,
    LostRequest,
    NodeCloses,
    NodeFull,
    NotCalm,
    Importing,
    SpreadAfterRestart,
    NapResumed,
    RetriedChildWaits,
    FrozenOwner,
}

impl Excuse {
    pub(crate) fn when(self, applies: bool) -> Option<Self> {
        applies.then_some(self)
    }

    /// The most that this excuse may cover in all scenarios together, under two seeds. Most changes draw other runs,
    /// so a cap is about 1.5 times the usual count, and allows for a few tasks where an excuse is rare.
    #[cfg(test)]
    pub(crate) const fn cap(self) -> Excused {
        let (cases, broken) = match self {
            Self::NotCalm => (30_000, 8_500),
            Self::AcceptedInFault | Self::DiscardedState => (3_300, 15),
            Self::StartedInFault => (2_500, 15),
            Self::SecondCopy | Self::NodeFull => (2_000, 20),
            Self::RetriedChildWaits => (200, 5),
            Self::NodeCloses => (120, 100),
            Self::EndOutOfReach
            | Self::RunLostInFailover
            | Self::WriteLostInFailover
            | Self::WriteLostToRival => (30, 10),
            Self::RoomHasEnded
            | Self::StaleOwner
            | Self::CommandAwaitsStore
            | Self::LatePause
            | Self::LostRequest
            | Self::Importing
            | Self::SpreadAfterRestart
            | Self::NapResumed
            | Self::FrozenOwner => (10, 8),
        };
        Excused { cases, broken }
    }
}

impl fmt::Display for Excuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}"))
    }
}

/// The cases that one excuse has covered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Excused {
    pub(crate) cases: u64,
    /// Cases in which the model saw the rule broken. In the others it held, or was not evaluated.
    pub(crate) broken: u64,
}

impl AddAssign for Excused {
    fn add_assign(&mut self, other: Self) {
        self.cases += other.cases;
        self.broken += other.broken;
    }
}
