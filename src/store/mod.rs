//! The types around the database that assigns tasks and keeps their state in
//! [`Mode::External`](crate::Mode::External). To use one, pass the `Postgres` of the crate
//! `handover-postgres` to [`NodeBuilder::store`](crate::NodeBuilder::store).
//!
//! The store has one record for each task name. Gossip decides which node should try to run a task,
//! and the record decides which node is allowed to run it.
//!
//! # Stability
//! The trait `Store` and its requests are hidden, because they are **unstable**. They exist for
//! `handover-postgres`, and can change in any release. The same holds for `MemoryStore` and the
//! `conformance` suite, which need the feature `testing`.

#[doc(hidden)]
pub mod call;
pub(crate) mod client;
mod commands;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod conformance;
mod enqueue;
pub(crate) mod facts;
pub(crate) mod heartbeats;
mod interface;
mod listing;
#[cfg(any(test, feature = "testing"))]
mod memory;
mod pace;
mod polls;
#[cfg(test)]
pub(crate) mod proxy;
mod requests;
mod sessions;
mod stats;
#[cfg(test)]
mod tests;
pub(crate) mod timings;
pub(crate) mod versions;

use std::fmt;

pub use self::enqueue::{Enqueue, Limit};
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub use self::memory::MemoryStore;
pub use self::stats::Stats;
#[doc(hidden)]
pub use self::{
    commands::{Action, Applied, Command, Sleep},
    interface::Store,
    listing::{Count, Filter, Listing, Order, State, Status, Summary},
    polls::{Admitted, MAX_INLINE_ARGS, MAX_WOKEN, Poll, Polled, Unread, Watched},
    requests::{
        Answer, Change, Checkpoint, Claim, End, Held, MAX_PAYLOAD, Offer, Record, Stage, Suspect,
        Waits, Work, Write, Written,
    },
    sessions::{ActiveRuns, Report, Session},
    stats::Sample,
};
#[doc(hidden)]
pub use crate::rules::{
    controls::ControlChange,
    delta,
    inbox::{MAX_INBOX_BYTES, MAX_SIGNALS, StoredSignal},
    rates::Permits,
    timeline::{CommandLog, LoggedCommand},
    undo::UndoStage,
};

/// The position of the generation within an epoch: an epoch is `generation << GENERATION_SHIFT`,
/// plus a counter.
///
/// A store begins a new generation whenever it may have lost a write, as after a failover. That
/// way, it never assigns the same epoch twice.
#[doc(hidden)]
pub const GENERATION_SHIFT: u32 = 40;

/// The number of consecutive crashes after which the store pauses a run. A crash counts when a new
/// cluster takes the run from the store and dies before the run's next checkpoint, unless the task
/// was [only waiting](Action::Waiting).
#[doc(hidden)]
pub const MAX_DEATHS: u32 = 5;

/// A request to the store failed, or got an invalid answer. The requested change may or may not
/// have been applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request to the store failed: {0}")]
pub struct StoreError(String);

impl StoreError {
    /// Creates an error from its cause, formatted as a single line for the log.
    pub fn new(cause: impl fmt::Display) -> Self {
        Self(crate::error::one_line(cause))
    }
}
