//! Locks: names that are waited for.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;

use crate::node::names::{Held, Names, RegisterNameError, Registration};
use crate::rules::ids::Name;
use crate::task::yielding::yielding;

/// Before a name is asked for again that somebody else has asked for and does not hold yet.
const AGAIN: Duration = Duration::from_millis(5);

impl Names {
    /// Registers a name as soon as nobody else holds it, and waits for as long as that takes: use a timeout. Who waits
    /// longest has no better chance than others. Cancel-safe.
    ///
    /// A lock is a lease that this node's heartbeat renews, among nodes that hear each other. If its process dies, others
    /// have it within milliseconds; if it falls silent, after the silence floor (10 s; where only one is left that could
    /// take it, `alone_after`, 60 s). In the modes `Lonely` and `Quorum`
    /// ([`NodeBuilder::mode`](crate::NodeBuilder::mode)) a node that is cut off loses its locks ([`Held::lost`]) after
    /// [`Timing::fence_after`](crate::Timing::fence_after), and waits here until it is heard again. In `Available` nothing
    /// stops a holder that was merely cut off: each side can have the lock, and where they meet again the later one is
    /// lost. What must not happen twice needs the token that the guard gives ([`Held::token`]), and a sink that checks it.
    ///
    /// # Errors
    /// The name cannot be one, or is in a group, this node holds as many as it may, or it is not ready, or closed.
    pub async fn lock(&self, name: impl AsRef<str>) -> Result<Registration, RegisterNameError> {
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
                sleep(AGAIN).await;
            }
            let free = || self.lookup(name.as_str()).is_none().then_some(());
            directory.until(&name, free).await;
        }
    }

    /// Locks a name as [`Names::lock`] does, does `work`, and releases the name. Should the lock be lost meanwhile, the work
    /// is dropped where it awaits something. Give the sink [`Held::token`] with each write, and not a copy of it: it rises
    /// where this node keeps the lock against another one.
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

/// Why work was not done under a lock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another node turned out to have had the lock before, or this one was fenced, or has closed. How far the work had come is not
    /// known.
    #[error("the lock was lost: see how far the work has come before doing it again")]
    Lost,
    /// It was not locked, and nothing done.
    #[error(transparent)]
    NotLocked(#[from] RegisterNameError),
}
