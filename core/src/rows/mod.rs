//! The state machine that reconciles the rows of a store with gossip (Rule 30).
//!
//! The store has one *row* for each name. The store's answers,
//! restored links and time go in. Polls, claims and releases come out. Start reading at [`Reconciler`]. Work that waits
//! for other answers has a separate state, so that it neither delays a poll nor waits for one:
//!
//! | state | one for each | decides |
//! |---|---|---|
//! | [`Reconciler`] | node | when to poll and for what, whom to evict, and what to review |
//! | [`Placement`](placement::Placement) | assigned run | how the run gets into gossip, or back to the store |
//! | [`Claimant`](claimant::Claimant) | task loop | whether to run, stand by, or take the row from its holder |
//! | [`ClaimReview`](stale::ClaimReview) | claim of a relinked peer | whether the row overrules the claim |
//! | [`Observer`](owner::Observer) | feed of events | who owns the run |
//!
//! A node *claims* a task in gossip, and then claims its row. A *grant* is the store's permission to write that row. A
//! *beat* is a poll that increments the session's heartbeat counter. Sessions are strings here, as the store names
//! them. `beats.rs` and `absence.rs` evaluate the beats; `sharing.rs` and `intake.rs` limit what a poll fetches.

mod absence;
mod beats;
pub mod claimant;
mod facts;
mod intake;
mod io;
pub mod owner;
pub mod placement;
mod reconciler;
mod sharing;
pub mod stale;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::absence::Liveness;
pub use self::facts::{Clocks, GossipedRun, GossipedState, Row};
pub use self::intake::MAX_ANNOUNCED;
pub use self::io::{
    Answer, Assignment, Beat, Capacity, ClusterSurvey, Command, Fetched, Input, KindCapacity,
    Output, Poll, PollShare, Wait,
};
pub use self::reconciler::{Reconciler, Settings};
pub use self::sharing::{SHORT_RUN, delay_for_others};

/// The time between two regular heartbeat polls, and so the longest that work waits if no notification arrives.
pub const BEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two heartbeat polls of a node that has tasks, and whose peers could mistake it for dead.
pub const QUICK_BEAT_INTERVAL: Duration = Duration::from_millis(150);
/// A task must use the write permission from a poll within this time of that poll. After a longer stall, the store may
/// have given the run to another node.
pub const POLL_GRANT_TIMEOUT: Duration = Duration::from_secs(1);
