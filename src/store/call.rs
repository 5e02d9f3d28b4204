//! What a store and its node tell each other while a call runs.
//!
//! The call is a task-local value, so it also reaches a store that another store wraps. Outside a
//! node's call, these functions do nothing.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::StoreError;
use crate::mutex::Mutex;
use crate::rules::ids::Name;

/// A request or an answer with more bytes than this takes the large lane.
pub const MAX_SMALL: usize = 256 << 10;

tokio::task_local! {
    static CALL: Arc<Call>;
}

/// Large requests have calls and connections of their own, so that small ones never wait for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Lane {
    /// The store may [`defer`] a request whose answer is large.
    #[default]
    Small,
    /// The store answers every request.
    Large,
}

/// One call, or several calls that follow each other.
#[derive(Default)]
pub(crate) struct Call {
    lane: Lane,
    /// The store is at work, and its next sign of progress counts from this time.
    busy_until: Mutex<Option<Instant>>,
    deferred: Mutex<Vec<(Name, usize)>>,
}

/// Returns the lane of the current call.
pub fn lane() -> Option<Lane> {
    CALL.try_with(|call| call.lane).ok()
}

/// Restarts the timeout of the current call.
pub fn note_progress() {
    allow(Duration::ZERO);
}

/// Stops the timeout of the current call for this long, or until the next [`note_progress`].
pub fn allow(time: Duration) {
    let _ = CALL.try_with(|call| *call.busy_until.lock() = Instant::now().checked_add(time));
}

/// Asks the node to repeat a write in the large lane, because its answer has this many bytes. The
/// store must not apply the write, and must answer it with `Busy`.
pub fn defer(name: &Name, bytes: usize) {
    let _ = CALL.try_with(|call| call.deferred.lock().push((name.clone(), bytes)));
}

/// The answer to a read that the node is to repeat in the large lane.
pub fn too_large() -> StoreError {
    StoreError::new("the answer is too large for a batch")
}

impl Call {
    pub(crate) fn new(lane: Lane) -> Arc<Self> {
        Arc::new(Self { lane, ..Self::default() })
    }

    /// Gives `call` up once it has made no progress for `patience`.
    pub(crate) async fn run<T>(
        self: &Arc<Self>,
        patience: Duration,
        call: impl Future<Output = T>,
    ) -> Result<T, StoreError> {
        self.wait(patience, CALL.scope(Arc::clone(self), call)).await
    }

    /// As [`Call::run`], for a future that waits for the call.
    pub(crate) async fn wait<T>(
        &self,
        patience: Duration,
        waiter: impl Future<Output = T>,
    ) -> Result<T, StoreError> {
        let (mut waiter, mut deadline) = (pin!(waiter), Instant::now() + patience);
        loop {
            if let Ok(answer) = timeout_at(deadline, &mut waiter).await {
                return Ok(answer);
            }
            let (now, busy_until) = (Instant::now(), *self.busy_until.lock());
            // An allowance can end early, so it is read again after `patience` at the latest.
            match busy_until.map(|until| until.min(now) + patience) {
                Some(later) if later > now => deadline = later,
                _ => {
                    return Err(StoreError::new(format!(
                        "no answer came in {} s",
                        patience.as_secs()
                    )));
                }
            }
        }
    }

    pub(crate) fn has_made_progress(&self) -> bool {
        self.busy_until.lock().is_some()
    }

    /// The bytes of the answer, if the store has deferred the write of this name.
    pub(crate) fn deferred_bytes(&self, name: &Name) -> Option<usize> {
        self.deferred.lock().iter().find(|(of, _)| of == name).map(|(_, bytes)| *bytes)
    }
}
