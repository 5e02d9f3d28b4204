//! The reasons for which the workload's model waives a rule. `README.md` explains each.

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
    CastInFault,
    RoomHasEnded,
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
}

impl Excuse {
    pub(crate) fn when(self, applies: bool) -> Option<Self> {
        applies.then_some(self)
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
