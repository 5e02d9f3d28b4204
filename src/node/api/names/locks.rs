//! Locks: names that are waited for.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;

use super::{Held, Names, RegisterNameError, Registration};
use crate::rules::ids::Name;
use crate::task::yielding::yielding;

/// The delay before another attempt, while a rival has asked for the name and does not hold it yet.
const RETRY_DELAY: Duration = Duration::from_millis(5);

impl Names {
    /// Waits until the name is free, and then registers it. Cancel-safe.
    ///
    /// The wait has no limit, so add a timeout. The lock is not fair: the longest waiter has no
    /// priority.
    ///
    /// A lock is a lease that this node's heartbeat renews, and it is exclusive among nodes that
    /// can reach each other. If the holder's process dies, another node can acquire the lock within
    /// milliseconds. If the holder becomes silent, other nodes wait for the failure timeout
    /// (`silence_floor`, 10 s). A sole remaining node waits for `alone_after` (60 s).
    ///
    /// In the [modes](crate::NodeBuilder::mode) `Lonely` and `Quorum`, an isolated node loses its
    /// locks ([`Held::lost`]) after [`Timing::fence_after`](crate::Timing::fence_after). On that
    /// node, this call waits until the node is reachable again. In `Available`, an isolated node
    /// keeps its locks, so both sides of a partition can hold the same lock. When the partition
    /// heals, the later holder loses the lock.
    ///
    /// To protect an effect that must not happen twice, send the fencing token ([`Held::token`]) to
    /// a receiver that checks it.
    ///
    /// If all kinds of task on the holder's node use `Lonely` or `Quorum`, even a crash frees the
    /// lock only after the failure timeout.
    ///
    /// # Errors
    /// The name is invalid or belongs to a group; this node has reached `max_registrations`; or
    /// this node is not ready or is closed.
    pub async fn lock(&self, name: impl AsRef<str>) -> Result<Registration, RegisterNameError> {
        self.node.local().board.takes_locks.store(true, std::sync::atomic::Ordering::Relaxed);
        let name = Name::new(name)?;
        yielding(pin!(self.wait_for_lock(name))).await
    }

    async fn wait_for_lock(&self, name: Name) -> Result<Registration, RegisterNameError> {
        let directory = self.directory();
        loop {
            directory.until(&name, || directory.may_lock().then_some(())).await;
            match self.register(name.as_str(), &()).await {
                Err(RegisterNameError::Taken { .. } | RegisterNameError::Unreachable { .. }) => {}
                Ok(mut held) => {
                    if held.lock() {
                        return Ok(held);
                    }
                    // This node was fenced meanwhile.
                    continue;
                }
                Err(refused) => return Err(refused),
            }
            if self.lookup(name.as_str()).is_none() {
                sleep(RETRY_DELAY).await;
            }
            let free = || self.lookup(name.as_str()).is_none().then_some(());
            directory.until(&name, free).await;
        }
    }

    /// Acquires a lock as [`Names::lock`] does, runs `work`, and releases the lock.
    ///
    /// If the lock is lost, `work` is dropped at its next `await`. Call [`Held::token`] again for
    /// each write instead of keeping a copy, because the token rises when this node wins a conflict
    /// over the lock.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn with_lock<F: Future>(
        &self,
        name: impl AsRef<str>,
        work: impl FnOnce(Held) -> F,
    ) -> Result<F::Output, LockError> {
        let lock = self.lock(name).await?;
        tokio::select! {
            biased;
            _ = lock.lost() => Err(LockError::Lost),
            result = work(Held::clone(&lock)) => Ok(result),
        }
    }
}

/// The reason why work under a lock did not complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The lock was lost, and the work may be partly done. Another node had acquired the lock
    /// earlier, or this node fenced itself or closed.
    #[error("the lock was lost: check how much of the work was done before repeating it")]
    Lost,
    /// The lock was not acquired, and the work did not start.
    #[error(transparent)]
    NotLocked(#[from] RegisterNameError),
}
