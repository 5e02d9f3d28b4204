//! `LeaseStore` of the first release. No node calls it; it stays so that programs that use it compile.

use std::collections::BTreeMap;
use std::fmt;

use async_trait::async_trait;

use crate::mutex::Mutex;
use crate::rules::lease::{Epoch, Fence};

/// A store that decides who has a task: it mints the epochs, each for one
/// session, so that two nodes can never hold a task under the same one, whatever the network does.
///
/// **No node calls it**: a node takes a [`Store`](crate::store::Store), which keeps states too. This trait stays for programs
/// that use it themselves; [`MemoryLeases`] does what it asks in the fewest lines. In every mode you can give [`Cx::fence`](crate::Cx::fence) to the store with every write, and have
/// it refuse what [`Fence::accepted_over`] refuses.
///
/// Everything is one atomic operation on one record for each name, which is never deleted while the name may be used
/// again: its epoch must not go back.
///
/// - **Postgres**: `mint` is `UPDATE leases SET epoch = $seen + 1, owner = $session WHERE name = $name AND epoch <= $seen
///   RETURNING epoch`, `release` sets `owner` to null under the same condition as `check`. A write of the task's own
///   carries `WHERE name = $name AND epoch = $epoch AND owner = $session`, in the transaction of what it guards.
/// - **etcd**: one key for each name; `mint` is a transaction that compares the key's version and puts the session, and the
///   key's new version is the epoch. Writes compare that version in their own transactions.
/// - **S3** and its like: `mint` is a conditional `PUT` (`If-Match`) of the object that holds the task's state itself, with
///   epoch and session inside it. With a lock object beside the state, a stale writer can still overwrite that.
#[async_trait]
pub trait LeaseStore: fmt::Debug + Send + Sync + 'static {
    /// Gives a task to a session, under an epoch that nobody has had: one above `seen`, the newest that the claimant knows.
    /// Repeated by the same session, as after an answer that was lost, it yields what it has given already.
    ///
    /// # Errors
    /// [`LeaseError::Newer`] if the store knows a newer epoch: somebody else was quicker. Nothing has changed then.
    async fn mint(&self, name: &str, session: &str, seen: Epoch) -> Result<Fence, LeaseError>;

    /// Whether a session still has a task. By the time the answer is there it may have lost it: what must not happen twice
    /// is to be written under the same condition instead.
    ///
    /// # Errors
    /// [`LeaseError::Newer`] if it has not.
    async fn check(&self, name: &str, fence: &Fence) -> Result<(), LeaseError>;

    /// Lets go of a task, for anybody to take at once. The epoch stays. Doing it again changes nothing.
    ///
    /// # Errors
    /// [`LeaseError::Newer`] if somebody has taken it already.
    async fn release(&self, name: &str, fence: &Fence) -> Result<(), LeaseError>;
}

/// Why a [`LeaseStore`] did not do what was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseError {
    /// The task has been given away under a newer epoch.
    #[error("the task has been given away under {0}: stop, or claim it above that")]
    Newer(Epoch),
    /// The store did not answer, or not with what was asked: the change may have been made or not.
    #[error("the lease store cannot be asked ({0}): ask again")]
    Unavailable(String),
}

/// A [`LeaseStore`] in this process's memory: what such a store has to do, for tests of others. It decides among those who
/// share it, and forgets everything with the process.
#[derive(Debug, Default)]
pub struct MemoryLeases(Mutex<BTreeMap<String, (Epoch, Option<String>)>>);

impl MemoryLeases {
    /// One atomic operation on the record of a name.
    fn with<T>(&self, name: &str, act: impl FnOnce(&mut (Epoch, Option<String>)) -> T) -> T {
        let mut leases = self.0.lock();
        act(leases.entry(name.to_owned()).or_default())
    }
}

#[async_trait]
impl LeaseStore for MemoryLeases {
    async fn mint(&self, name: &str, session: &str, seen: Epoch) -> Result<Fence, LeaseError> {
        self.with(name, |(epoch, owner)| {
            let given = owner.as_deref() == Some(session) && *epoch > seen;
            if !given {
                if *epoch > seen {
                    return Err(LeaseError::Newer(*epoch));
                }
                (*epoch, *owner) = (seen.next(), Some(session.to_owned()));
            }
            Ok(Fence { epoch: *epoch, session: session.to_owned() })
        })
    }

    async fn check(&self, name: &str, fence: &Fence) -> Result<(), LeaseError> {
        self.with(name, |(epoch, owner)| match owner {
            Some(owner) if (*epoch, &*owner) == (fence.epoch, &fence.session) => Ok(()),
            _ => Err(LeaseError::Newer(*epoch)),
        })
    }

    async fn release(&self, name: &str, fence: &Fence) -> Result<(), LeaseError> {
        self.with(name, |(epoch, owner)| match owner {
            None if *epoch == fence.epoch => Ok(()),
            Some(by) if (*epoch, &*by) == (fence.epoch, &fence.session) => {
                *owner = None;
                Ok(())
            }
            _ => Err(LeaseError::Newer(*epoch)),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// F6: one session for each epoch, and epochs that never go back.
    #[tokio::test]
    async fn of_two_claimants_one_is_given_the_task() {
        let leases = MemoryLeases::default();
        let first = leases.mint("t", "a", Epoch(0)).await.unwrap();
        assert_eq!(leases.mint("t", "b", Epoch(0)).await, Err(LeaseError::Newer(first.epoch)));
        assert_eq!(leases.mint("t", "a", Epoch(0)).await, Ok(first.clone()), "the answer was lost");
        let second = leases.mint("t", "b", first.epoch).await.unwrap();
        assert!(second.accepted_over(Some(&first)) && !first.accepted_over(Some(&second)));
        let newer = Err(LeaseError::Newer(second.epoch));
        assert_eq!(leases.check("t", &first).await, newer);
        assert_eq!(leases.release("t", &first).await, newer, "it is another's by now");
        assert_eq!(leases.check("t", &second).await, Ok(()));
    }

    #[tokio::test]
    async fn what_was_released_is_given_under_a_higher_epoch() {
        let leases = MemoryLeases::default();
        let first = leases.mint("t", "a", Epoch(7)).await.unwrap();
        for _ in 0..2 {
            assert_eq!(leases.release("t", &first).await, Ok(()));
        }
        assert!(leases.check("t", &first).await.is_err());
        assert_eq!(leases.mint("t", "a", first.epoch).await.unwrap().epoch, Epoch(9));
    }
}
