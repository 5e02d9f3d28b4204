//! The interface to the database that assigns tasks and keeps their state in
//! [`Mode::External`](crate::Mode::External).
//!
//! Most users need only the crate `handover-postgres` and
//! [`NodeBuilder::store`](crate::NodeBuilder::store). To support another database, implement
//! [`Store`], use [`MemoryStore`] as the reference, and run the [`conformance`] suite.
//!
//! The store has one record for each task name. Gossip decides which node should try to run a task,
//! and the record decides which node is allowed to run it.
//!
//! To keep sleeping and ended tasks out of the nodes' memory, also implement [`Ledger`], and return
//! it from [`Store::ledger`]. The suite then tests the ledger too. Override the methods whose names
//! end in `_many` to serve a burst of reads with few requests. `MemoryStore` can also replace the
//! database in your own tests.

// For handover-postgres, and no part of the API.
#[doc(hidden)]
pub mod call;
pub(crate) mod client;
pub mod conformance;
mod enqueue;
pub(crate) mod facts;
pub(crate) mod heartbeats;
mod ledger;
mod memory;
mod pace;
mod requests;
mod sessions;
mod stats;
#[cfg(test)]
mod tests;
pub(crate) mod timings;
pub(crate) mod versions;

use std::fmt;
use std::net::SocketAddr;

use async_trait::async_trait;
use tokio::sync::watch;

pub use self::enqueue::{Enqueue, Limit};
pub use self::ledger::{
    Action, Admitted, Applied, Assigned, Command, Count, Filter, INBOX_FULL, Ledger, Listing,
    MAX_INLINE_ARGS, MAX_PAYLOAD, MAX_WOKEN, Order, Sleep, State, Status, Summary, Unread, Watched,
};
pub use self::memory::MemoryStore;
pub use self::requests::{
    Answer, Change, Checkpoint, Claim, End, Held, Offer, Poll, Polled, Record, Stage, Suspect,
    Waits, Work, Write, Written,
};
pub use self::sessions::{ActiveRuns, Report, Session};
pub use self::stats::{Sample, Stats};
// For handover-postgres, and no part of the API.
#[doc(hidden)]
pub use crate::rules::delta;
use crate::rules::ids::Name;
#[doc(inline)]
pub use crate::rules::inbox::{MAX_INBOX_BYTES, MAX_SIGNALS, StoredSignal};
#[doc(inline)]
pub use crate::rules::timeline::{CommandLog, LoggedCommand};
#[doc(inline)]
pub use crate::rules::undo::UndoStage;
#[doc(inline)]
pub use crate::rules::{controls::ControlChange, rates::Permits};

/// The position of the generation within an epoch: an epoch is `generation << GENERATION_SHIFT`,
/// plus a counter.
///
/// A store begins a new generation whenever it may have lost a write, as after a failover. That
/// way, it never assigns the same epoch twice.
pub const GENERATION_SHIFT: u32 = 40;

/// The number of consecutive crashes after which the store pauses a run. A crash counts when a new
/// cluster takes the run from the store and dies before the run's next checkpoint, unless the task
/// was [only waiting](Action::Waiting).
pub const MAX_DEATHS: u32 = 5;

/// A database that assigns tasks to sessions and keeps their checkpoints. See the [module](self).
///
/// A node drops a call that takes too long, and retries every call that fails. It can have two calls
/// with writes on their way, for different names. The documentation of
/// each request says what happens when the request is repeated.
#[async_trait]
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// Applies each write atomically. Returns one answer per write, in the same order, once all
    /// writes are durable. No task name occurs twice in one call.
    ///
    /// # Errors
    /// After an error, any of the writes may have been applied.
    async fn write(&self, session: &str, writes: &[Write]) -> Result<Vec<Answer>, StoreError>;

    /// Like [`Store::write`], for a node of this [revision](crate::NodeBuilder::revision). Nodes
    /// call this method, which by default ignores the revision.
    ///
    /// A store that overrides it records the revision of each claim. A quarantine then holds only
    /// for the revision of the last claim before it, and for those of earlier quarantines since the
    /// last checkpoint. A [fresh](Claim::fresh) claim of another revision ends the quarantine, but
    /// no [pause](Action::Pause).
    ///
    /// # Errors
    /// The same as for `write`.
    async fn write_as(
        &self,
        session: &str,
        _revision: &str,
        writes: &[Write],
    ) -> Result<Written, StoreError> {
        self.write(session, writes).await.map(Written::new)
    }

    /// Records a session's heartbeat, and assigns runs to the session. The changes need not be
    /// durable.
    ///
    /// # Errors
    /// After an error, runs may have been assigned to the session. The node therefore sets
    /// [`Poll::again`] in its next poll.
    async fn poll(&self, session: &str, poll: &Poll) -> Result<Polled, StoreError>;

    /// Reads the record of a task name, without its checkpoint.
    ///
    /// # Errors
    /// The store did not answer.
    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError>;

    /// Answers [`Store::read`] for many names. A node sends all its concurrent reads through this
    /// method, one call at a time.
    ///
    /// Returns one result per name, in the same order. A store may answer only the first names, for
    /// example to limit the size of the answer, but must answer at least one. The node then asks
    /// again for the others. The default makes up to 32 single calls concurrently.
    async fn read_many(&self, names: &[Name]) -> Vec<Result<Option<Record>, StoreError>> {
        singly(names, |name| self.read(name)).await
    }

    /// Checks that a node of this cluster may use the store. Each node calls this method once, when
    /// it starts. By default, every cluster is admitted.
    ///
    /// # Errors
    /// The store belongs to another cluster, or did not answer. The node then does not start.
    async fn admit(&self, _cluster: &str) -> Result<(), StoreError> {
        Ok(())
    }

    /// Records the address at which other nodes reach a session, for
    /// [`Seeds::Store`](crate::Seeds::Store). Returns one entry for each other session that has
    /// recently sent a heartbeat or first announced itself: its address, or `None` if it has
    /// announced none. Of two concurrent calls, at least one must see the other.
    ///
    /// # Errors
    /// The store did not answer. By default, the method always fails.
    async fn announce(
        &self,
        _session: &str,
        _address: SocketAddr,
    ) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        Err(StoreError::new("this store does not list nodes: give the node other `seeds`"))
    }

    /// Returns a channel that signals when a poll may find new work. The channel may miss changes
    /// or never signal, because nodes also poll every second. Each node calls this method once,
    /// inside a tokio runtime.
    fn wakes(&self) -> watch::Receiver<()>;

    /// Returns the second part of the interface, if this store implements it. Without a [`Ledger`],
    /// the nodes keep sleeping and ended tasks in their own memory, and list no queued tasks.
    fn ledger(&self) -> Option<&dyn Ledger> {
        None
    }
}

/// Answers the first requests of a batch with one call each. They are few, because they share one
/// timeout, and the store may serve them one after another.
async fn singly<'a, R, F: Future>(
    requests: &'a [R],
    call: impl FnMut(&'a R) -> F,
) -> Vec<F::Output> {
    futures_util::future::join_all(requests.iter().take(32).map(call)).await
}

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
