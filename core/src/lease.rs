//! Leases and fencing tokens, which put a name's owners in a strict total order.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::ids::SessionId;

/// A number that rises whenever a task changes owner, and when an owner resolves a conflict.
///
/// The epoch does not measure progress, and does not show which side of a partition is more recent.
/// Both sides can issue the same epoch, and the order of their claims then decides (Rule 9 in
/// `docs/internals/protocol.md`).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The next higher epoch.
    #[must_use]
    #[doc(hidden)]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "e{}", self.0)
    }
}

/// The right to run a name: an epoch held by a session. Ordered by epoch, then session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lease {
    pub epoch: Epoch,
    pub session: SessionId,
}

/// A fencing token, with which a database or other receiver can reject writes from a previous
/// owner. See M. Kleppmann, "How to do distributed locking".
///
/// The receiver remembers the highest token that it has accepted. It accepts a token with a higher
/// epoch, or with the same epoch *and* the same session. The first writer of an epoch therefore
/// owns that epoch. The receiver must check the token in the same transaction as the write.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fence {
    /// The lease's epoch.
    pub epoch: Epoch,
    /// The lease's session, as text.
    pub session: String,
}

impl Fence {
    /// Returns whether a receiver should accept this token, given the highest token `high` that it
    /// has accepted so far.
    ///
    /// ```
    /// # extern crate handover_core as handover;
    /// use handover::{Epoch, Fence};
    /// let high = Fence { epoch: Epoch(4), session: "a#1".into() };
    /// let rival = Fence { epoch: Epoch(4), session: "b#2".into() };
    /// let taker = Fence { epoch: Epoch(5), session: "b#2".into() };
    /// assert!(high.accepted_over(Some(&high)));
    /// assert!(!rival.accepted_over(Some(&high)), "the first writer of an epoch owns it");
    /// assert!(taker.accepted_over(Some(&high)));
    /// ```
    pub fn accepted_over(&self, high: Option<&Self>) -> bool {
        high.is_none_or(|high| {
            self.epoch > high.epoch || (self.epoch == high.epoch && self.session == high.session)
        })
    }

    #[doc(hidden)]
    pub fn of(epoch: Epoch, session: &SessionId) -> Self {
        Self { epoch, session: format!("{}/{}", session.node, session.nonce) }
    }
}

impl From<&Lease> for Fence {
    fn from(lease: &Lease) -> Self {
        Self::of(lease.epoch, &lease.session)
    }
}
