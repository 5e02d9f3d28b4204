//! The test suite that every [`Store`] implementation must pass.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), handover::store::conformance::Violation> {
//! use handover::store::{MemoryStore, conformance};
//!
//! conformance::check(&MemoryStore::default(), 0..2).await?;
//! # Ok(()) }
//! ```
//!
//! The suite cannot trigger a failover, or lock a record from outside. Test those cases separately,
//! with your database's own tools.

mod laws;
mod model;

use std::ops::Range;

use super::{Store, StoreError};

/// The first check that a store failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(String);

impl From<StoreError> for Violation {
    fn from(error: StoreError) -> Self {
        Self(error.to_string())
    }
}

/// Tests a store, which must be empty and have no other clients.
///
/// The suite first checks the laws that nodes rely on. Then it sends a few hundred random requests
/// for each seed, which the store must answer as a [`MemoryStore`](super::MemoryStore) does.
///
/// # Errors
/// The error names the violated law, or the seed and the request that got a wrong answer.
pub async fn check(store: &dyn Store, seeds: Range<u64>) -> Result<(), Violation> {
    laws::check(store).await?;
    for seed in seeds {
        model::compare(store, seed).await?;
    }
    Ok(())
}

impl From<crate::InvalidName> for Violation {
    fn from(error: crate::InvalidName) -> Self {
        Self(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use async_trait::async_trait;
    use tokio::sync::watch;

    use super::*;
    use crate::Name;
    use crate::store::{Answer, Change, MemoryStore, Poll, Polled, Record, Write};

    /// A store that gets one kind of write wrong.
    #[derive(Debug)]
    struct Faulty(MemoryStore, fn(&mut Change));

    #[async_trait]
    impl Store for Faulty {
        async fn write(&self, session: &str, writes: &[Write]) -> Result<Vec<Answer>, StoreError> {
            let mut writes = writes.to_vec();
            writes.iter_mut().for_each(|write| self.1(&mut write.change));
            self.0.write(session, &writes).await
        }

        async fn poll(&self, session: &str, poll: &Poll) -> Result<Polled, StoreError> {
            self.0.poll(session, poll).await
        }

        async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
            self.0.read(name).await
        }

        fn wakes(&self) -> watch::Receiver<()> {
            self.0.wakes()
        }
    }

    #[tokio::test]
    async fn the_model_passes_and_each_planted_fault_is_found() {
        check(&MemoryStore::default(), 0..20).await.unwrap();
        let faults: [fn(&mut Change); 6] = [
            |change| {
                if let Change::Keep { release, .. } = change {
                    *release = false;
                }
            },
            |change| {
                if let Change::End { held, .. } = change {
                    *held = None;
                }
            },
            |change| {
                if let Change::Claim(claim) = change {
                    claim.fresh = false;
                }
            },
            |change| {
                if let Change::Claim(claim) = change {
                    claim.offer = None;
                }
            },
            |change| {
                if let Change::Enqueue(_, how) = change {
                    how.limit = None;
                }
            },
            |change| {
                if let Change::Enqueue(_, how) = change {
                    how.priority = 0;
                }
            },
        ];
        for (number, fault) in faults.into_iter().enumerate() {
            let found = check(&Faulty(MemoryStore::default(), fault), 0..20).await;
            assert!(found.is_err(), "fault {number}");
        }
    }
}
