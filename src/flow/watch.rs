//! Lets `handover::testing` see the attempts of a flow's steps, fail them, and replace their results.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryFutureExt;
use futures_util::future::Either;

use super::engine::encode;
use super::journal::UNDO;
use super::{StepCx, Storable};
use crate::codec;
use crate::error::Result;

tokio::task_local! {
    /// Set only in a test, around each step of the task loop.
    pub(crate) static WATCHER: Arc<dyn Watcher>;
}

/// Sees the user's code in the steps of the task that is being polled.
pub(crate) trait Watcher: Send + Sync {
    /// Returns a number for the attempt, or fails it. An undo has the path of its step.
    fn begin(&self, path: &str, role: Role) -> Result<usize>;

    /// The attempt whose code runs from now on.
    fn enter(&self, attempt: Option<usize>);

    /// Fails an attempt that has succeeded, or returns another result for it.
    fn end(&self, attempt: usize, result: Bytes) -> Result<Option<Bytes>>;
}

/// What the user's code is to its flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Step { is_cheap: bool },
    Undo { has_result: bool },
}

impl Role {
    /// An item, or a step of a join.
    pub(super) const CONCURRENT: Self = Self::Step { is_cheap: false };
}

/// One attempt. Empty outside tests.
pub(super) struct Watch(Option<(Arc<dyn Watcher>, String, Role)>);

impl Watch {
    pub(super) fn of(s: &StepCx, role: Role) -> Self {
        let path = s.path.strip_suffix(UNDO).unwrap_or(&s.path);
        Self(WATCHER.try_with(|watcher| (Arc::clone(watcher), path.to_owned(), role)).ok())
    }

    pub(super) fn around<T: Storable, Fut: Future<Output = Result<T>>>(
        self,
        work: Fut,
    ) -> impl Future<Output = Result<T>> {
        let work = work.inspect_ok(codec::spot_check);
        let Some((watcher, path, role)) = self.0 else { return Either::Left(work) };
        Either::Right(Box::pin(async move {
            let (attempt, mut work) = (watcher.begin(&path, role)?, pin!(work));
            let watched = poll_fn(|context| {
                watcher.enter(Some(attempt));
                let polled = work.as_mut().poll(context);
                watcher.enter(None);
                polled
            });
            let value = watched.await?;
            // The engine reports a result that cannot be encoded.
            let Ok(result) = encode(&value) else { return Ok(value) };
            let other = watcher.end(attempt, result)?;
            Ok(other.and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or(value))
        }))
    }
}
