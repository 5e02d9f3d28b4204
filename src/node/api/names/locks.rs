//! Locks: names that are waited for.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use super::{Held, Names, RegisterNameError, Registration, free, only};
use crate::node::shared::error::NodeClosed;
use crate::node::shared::names::NameRequest;
use crate::registry::Directory;
use crate::rules::ids::Name;
use crate::task::yielding::yielding;

/// Tells the control loop, when dropped, that a caller has stopped waiting for a lock.
struct Waiting<'a>(&'a Directory);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.abandon_wait();
    }
}

impl Names {
    /// Waits for a lock, which is a name with a queue of waiters and a fixed fencing token.
    /// Cancel-safe. Prefer [`Names::with_lock`], which stops your work if the lock is lost.
    ///
    /// Waiters on all nodes are served roughly in order of arrival. The wait has no limit, so add a
    /// timeout.
    ///
    /// A lock is a lease that this node's heartbeat renews, and it is exclusive among nodes that
    /// can reach each other. If the holder's process dies, another node can acquire the lock at
    /// once. If the holder becomes silent, other nodes wait for the failure timeout
    /// (`silence_floor`, 10 s). A sole remaining node waits for `alone_after` (60 s). If the holder
    /// can send but not receive, they wait up to one and a half failure timeouts.
    ///
    /// A holder has lost the lock ([`Held::lost`]) once it learns that another node has acquired
    /// it. The token ([`Held::token`]) never changes, so a receiver that checks tokens refuses the
    /// writes of a holder that has not learned that yet.
    ///
    /// | [mode](crate::NodeBuilder::mode) | a free lock needs the answer of | an isolated holder |
    /// |---|---|---|
    /// | `Available` | one peer, unless all peers are silent | keeps the lock until the partition heals |
    /// | `Lonely` | one peer, unless there is none | loses it after [`Timing::fence_after`](crate::Timing::fence_after) |
    /// | `Quorum` | a majority of the voters | likewise |
    ///
    /// The call waits while those answers are missing, and while this node is joining. If all kinds
    /// of task on the holder's node use `Lonely` or `Quorum`, even a crash frees the lock only
    /// after the failure timeout.
    ///
    /// # Errors
    /// The name is invalid or belongs to a group; this node has reached `max_registrations`; or
    /// this node is closed.
    pub async fn lock(&self, name: impl AsRef<str>) -> Result<Registration, RegisterNameError> {
        self.node
            .local()
            .shared_state
            .takes_locks
            .store(true, std::sync::atomic::Ordering::Relaxed);
        let name = free(name.as_ref())?;
        loop {
            let lock = self.acquire(name.clone()).await?;
            // The peers' reservations expire. If a fault hid the record from them, they would grant the lock again.
            let witnessed =
                self.node.local().request(|reply| self.wish(NameRequest::Witness { reply }));
            let witnessed = pin!(witnessed);
            tokio::select! {
                biased;
                _ = lock.lost() => continue,
                witnessed = yielding(witnessed) => witnessed?,
            }
            return Ok(lock);
        }
    }

    async fn acquire(&self, name: Name) -> Result<Registration, RegisterNameError> {
        if self.directory().is_closed() {
            return Err(NodeClosed.into());
        }
        // Declared first, so that the reply's channel is closed before the control loop looks at it.
        let waiting = Waiting(self.directory());
        let lock = |reply| self.wish(NameRequest::Lock { name, reply });
        let answer = yielding(pin!(self.node.local().request(lock))).await?;
        std::mem::forget(waiting);
        let (mut held, mut refused) = (Vec::new(), Vec::new());
        self.accept(answer, &mut held, &mut refused)?;
        only((held, refused))
    }

    /// Acquires a lock as [`Names::lock`] does, runs `work`, and releases the lock.
    ///
    /// If the lock is lost, `work` is dropped at its next `await`. After the process has stalled
    /// for half the failure timeout, `work` continues only once a peer has confirmed that nobody
    /// has acquired the lock, or all peers are declared dead.
    ///
    /// In `Available` and `Lonely`, two sides of a partition can each finish work under the same
    /// lock. Send [`Held::token`] with the read and with the write, to a receiver that checks it.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn with_lock<F: Future>(
        &self,
        name: impl AsRef<str>,
        work: impl FnOnce(Held) -> F,
    ) -> Result<F::Output, LockError> {
        let (local, pulse) = (self.node.local(), &self.directory().pulse);
        let mut confirmed_at = local.clock.boot();
        let lock = self.lock(name).await?;
        let (mut lost, mut work) = (pin!(lock.lost()), pin!(work(Held::clone(&lock))));
        // The check precedes each poll of the work: to hold its result across an await, that would have to be `Send`.
        loop {
            let has_stalled = move || pulse.has_stalled_since(confirmed_at, local.clock.boot());
            let stalled = poll_fn(|_| if has_stalled() { Poll::Ready(()) } else { Poll::Pending });
            tokio::select! {
                biased;
                _ = &mut lost => return Err(LockError::Lost),
                () = stalled => {}
                result = &mut work => {
                    let is_held = !has_stalled() && lock.get().is_some();
                    return is_held.then_some(result).ok_or(LockError::Lost);
                }
            }
            confirmed_at = local.clock.boot();
            let confirm =
                |reply| self.wish(NameRequest::Confirm { name: lock.name().clone(), reply });
            tokio::select! {
                biased;
                _ = &mut lost => return Err(LockError::Lost),
                confirmed = local.request(confirm) => confirmed.map_err(|_| LockError::Lost)?,
            }
        }
    }
}

/// The reason why work under a lock did not complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The lock was lost, and the work may be partly or wholly done. Another node has acquired the
    /// lock; or this node fenced itself, closed, or stalled after the work's last `await`.
    #[error("the lock was lost: check how much of the work was done before repeating it")]
    Lost,
    /// The lock was not acquired, and the work did not start.
    #[error(transparent)]
    NotLocked(#[from] RegisterNameError),
}
