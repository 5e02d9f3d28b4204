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

mod batch_laws;
mod crash_laws;
mod dice;
mod laws;
mod ledger_laws;
mod model;
mod operator_laws;
mod poll_claim_laws;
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
/// for each seed, which the store must answer as a [`MemoryStore`](super::MemoryStore) does. If the
/// store has a [`Ledger`](super::Ledger), the suite tests the ledger in the same two ways.
///
/// # Errors
/// The error names the violated law, or the seed and the request that got a wrong answer.
pub async fn check(store: &dyn Store, seeds: Range<u64>) -> Result<(), Violation> {
    laws::check(store).await?;
    for seed in seeds.clone() {
        model::compare(store, None, seed).await?;
    }
    if let Some(ledger) = store.ledger() {
        ledger_laws::check(store, ledger).await?;
        operator_laws::check(store, ledger).await?;
        if ledger.versions_commands() {
            version_laws::check(store, ledger).await?;
        }
        if ledger.keeps_undos() {
            undo_laws::check(store, ledger).await?;
        }
        session_laws::check(store, ledger).await?;
        batch_laws::check(store, ledger).await?;
        poll_claim_laws::check(store, ledger).await?;
        for seed in seeds {
            model::compare(store, Some(ledger), seed).await?;
        }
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
    use uuid::Uuid;

    use super::*;
    use crate::Name;
    use crate::controls::{Controls, Rate};
    use crate::store::{
        Action, Answer, Applied, Assigned, Change, Checkpoint, Command, ControlChange, Count,
        Filter, Ledger, Listing, MemoryStore, Permits, Poll, Polled, Record, Sample, StoredSignal,
        Summary, Write,
    };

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

    /// A ledger that gets one kind of command wrong.
    struct FaultyLedger<'a>(&'a MemoryStore, fn(&mut Action));

    #[async_trait]
    impl Ledger for FaultyLedger<'_> {
        async fn apply(
            &self,
            session: &str,
            commands: &[Command],
        ) -> Result<Vec<Answer>, StoreError> {
            let mut commands = commands.to_vec();
            commands.iter_mut().for_each(|command| self.1(&mut command.action));
            self.0.apply(session, &commands).await
        }

        async fn assign(&self, session: &str, poll: &Poll) -> Result<Assigned, StoreError> {
            self.0.assign(session, poll).await
        }

        async fn describe(&self, name: &Name) -> Result<Option<Summary>, StoreError> {
            self.0.describe(name).await
        }

        async fn signals(
            &self,
            name: &Name,
            run: Uuid,
            known: &[i64],
        ) -> Result<Vec<StoredSignal>, StoreError> {
            self.0.signals(name, run, known).await
        }

        async fn checkpoint(
            &self,
            name: &Name,
            run: Uuid,
        ) -> Result<Option<Checkpoint>, StoreError> {
            self.0.checkpoint(name, run).await
        }

        async fn list(&self, filter: &Filter) -> Result<Listing, StoreError> {
            self.0.list(filter).await
        }

        async fn counts(&self) -> Result<Vec<Count>, StoreError> {
            self.0.counts().await
        }

        async fn apply_all(&self, filter: &Filter, action: &Action) -> Result<Applied, StoreError> {
            self.0.apply_all(filter, action).await
        }

        async fn controls(&self) -> Result<(u64, Controls), StoreError> {
            self.0.controls().await
        }

        async fn control(&self, change: &ControlChange) -> Result<(), StoreError> {
            self.0.control(change).await
        }

        async fn reserve(
            &self,
            key: &Name,
            rate: Rate,
            wanted: u32,
        ) -> Result<Permits, StoreError> {
            self.0.reserve(key, rate, wanted).await
        }

        async fn add_samples(&self, samples: &[Sample]) -> Result<(), StoreError> {
            self.0.add_samples(samples).await
        }

        async fn samples(&self, first: u32, minutes: u32) -> Result<Vec<Sample>, StoreError> {
            self.0.samples(first, minutes).await
        }
    }

    #[tokio::test]
    async fn comparison_with_the_model_finds_each_fault_of_a_ledger() {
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
            let (store, mut is_found) = (MemoryStore::default(), false);
            for seed in 0..20 {
                let ledger = FaultyLedger(&store, fault);
                is_found = is_found || model::compare(&store, Some(&ledger), seed).await.is_err();
            }
            assert!(is_found, "fault {number}");
        }
    }

    #[tokio::test]
    async fn store_without_a_ledger_passes() {
        check(&Faulty(MemoryStore::default(), |_| ()), 0..3).await.unwrap();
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
