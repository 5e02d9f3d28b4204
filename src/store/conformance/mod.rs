//! The test suite that Postgres and the model of a [`Store`] must pass.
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

mod batch_laws;
mod crash_laws;
mod generator;
mod laws;
mod model;
mod operator_laws;
mod poll_claim_laws;
mod row_laws;
mod session_laws;
mod signal_laws;
mod undo_laws;
mod version_laws;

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
    row_laws::check(store).await?;
    operator_laws::check(store).await?;
    version_laws::check(store).await?;
    undo_laws::check(store).await?;
    session_laws::check(store).await?;
    batch_laws::check(store).await?;
    poll_claim_laws::check(store).await?;
    for seed in seeds {
        model::compare(store, seed).await?;
    }
    Ok(())
}

impl From<crate::rules::ids::InvalidName> for Violation {
    fn from(error: crate::rules::ids::InvalidName) -> Self {
        Self(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use async_trait::async_trait;

    use super::*;
    use crate::store::proxy::Proxy;
    use crate::store::{Action, Answer, Change, Command, MemoryStore, Write, Written};

    /// A store that gets one kind of write wrong.
    #[derive(Debug)]
    struct FaultyWrites(MemoryStore, fn(&mut Change));

    #[async_trait]
    impl Proxy for FaultyWrites {
        fn inner(&self) -> &MemoryStore {
            &self.0
        }

        async fn on_write(
            &self,
            session: &str,
            revision: &str,
            writes: &[Write],
        ) -> Result<Written, StoreError> {
            let mut writes = writes.to_vec();
            writes.iter_mut().for_each(|write| self.1(&mut write.change));
            self.0.write(session, revision, &writes).await
        }
    }

    /// A store that gets one kind of command wrong.
    #[derive(Debug)]
    struct FaultyCommands(MemoryStore, fn(&mut Action));

    #[async_trait]
    impl Proxy for FaultyCommands {
        fn inner(&self) -> &MemoryStore {
            &self.0
        }

        async fn on_apply(
            &self,
            session: &str,
            commands: &[Command],
        ) -> Result<Vec<Answer>, StoreError> {
            let mut commands = commands.to_vec();
            commands.iter_mut().for_each(|command| self.1(&mut command.action));
            self.0.apply(session, &commands).await
        }
    }

    #[tokio::test]
    async fn comparison_with_the_model_finds_each_faulty_command() {
        let faults: [fn(&mut Action); 5] = [
            |action| {
                if let Action::Sleep(sleep) = action {
                    sleep.listens = true;
                }
            },
            |action| {
                if let Action::Sleep(sleep) = action {
                    sleep.error = None;
                }
            },
            |action| {
                if *action == Action::Retry {
                    *action = Action::Wake;
                }
            },
            |action| {
                if *action == Action::Resume {
                    *action = Action::Wake;
                }
            },
            |action| {
                if let Action::Quarantine(_) = action {
                    *action = Action::Pause;
                }
            },
        ];
        for (number, fault) in faults.into_iter().enumerate() {
            let (store, mut is_found) = (FaultyCommands(MemoryStore::default(), fault), false);
            for seed in 0..20 {
                is_found = is_found || model::compare(&store, seed).await.is_err();
            }
            assert!(is_found, "fault {number}");
        }
    }

    #[tokio::test]
    async fn the_model_passes_and_each_planted_fault_is_found() {
        check(&FaultyWrites(MemoryStore::default(), |_| ()), 0..20).await.unwrap();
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
            let found = check(&FaultyWrites(MemoryStore::default(), fault), 0..20).await;
            assert!(found.is_err(), "fault {number}");
        }
    }
}
