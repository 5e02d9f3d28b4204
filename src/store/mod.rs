//! A store that decides and keeps: what [`Mode::External`](crate::Mode::External) asks of a database.
//!
//! Most users need only the crate `handover-postgres` and [`NodeBuilder::store`](crate::NodeBuilder::store). This module is
//! for people who write another store: implement [`Store`], read [`MemoryStore`] as the model, and pass [`conformance`].
//!
//! The store has one record for each name. Gossip says which node should try to run a task; the record says which node may.

pub(crate) mod client;
pub mod conformance;
mod enqueue;
mod memory;
mod pace;
mod requests;
#[cfg(test)]
mod tests;

use std::fmt;

use async_trait::async_trait;
use tokio::sync::watch;

pub use self::enqueue::{Enqueue, Limit};
pub use self::memory::MemoryStore;
pub use self::requests::{
    Answer, Change, Checkpoint, Claim, End, Held, Offer, Poll, Polled, Record, Stage, Waits, Work,
    Write,
};
use crate::rules::ids::Name;

/// An epoch is its generation, shifted left by so many bits, plus a counter. A store begins a new generation whenever it
/// may have forgotten a write, as after a failover, so that it gives no epoch twice.
pub const GENERATION_SHIFT: u32 = 40;

/// A run is paused when so many new clusters in a row have taken it from the store and died before its next checkpoint.
pub const MAX_DEATHS: u32 = 5;

/// See the [module](self).
///
/// A node drops a call that takes too long, and repeats every call that has failed. Each request says what its repetition
/// does.
#[async_trait]
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// Makes each write atomically, and answers in the same order once all are durable. No name occurs twice in a call.
    ///
    /// # Errors
    /// Any of the writes may have been made.
    async fn write(&self, session: &str, writes: &[Write]) -> Result<Vec<Answer>, StoreError>;

    /// Shows that a session lives, and gives it work. Need not be durable.
    ///
    /// # Errors
    /// Runs may have been given to the session: the next poll has [`Poll::again`].
    async fn poll(&self, session: &str, poll: &Poll) -> Result<Polled, StoreError>;

    /// The record of a name, without its checkpoint.
    ///
    /// # Errors
    /// The store did not answer.
    async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError>;

    /// Changes whenever a poll may find new work. It may miss changes, or never change: nodes also poll each second.
    /// Called once by each node, inside a tokio runtime.
    fn wakes(&self) -> watch::Receiver<()>;
}

/// A store did not answer, or not with what was asked. The change may have been made or not.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the store cannot be asked: {0}")]
pub struct StoreError(String);

impl StoreError {
    /// From the cause, in one line for the person on call.
    pub fn new(cause: impl fmt::Display) -> Self {
        Self(crate::error::one_line(cause))
    }
}
