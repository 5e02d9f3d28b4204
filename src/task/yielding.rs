//! Lets a step's waits in `Node`, `Handle` and `Names` yield to a drain.
//!
//! Those calls know of no task, and callers take their errors for real failures. So a wait that
//! yields returns nothing: it has the whole step dropped, as the end of the drain's budget would.

use std::future::{Future, pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, sleep_until};

use super::activity::{Wait, Waiting};
use super::cx::Shared;
use crate::error::{Error, Result};
use crate::rules::ids::Name;

/// A call that returns within this time never yields: dropping its step would repeat the step's
/// earlier effects, to save the drain next to nothing.
pub(crate) const YIELD_DELAY: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The task whose step is being polled.
    static STEP: Arc<Shared>;
}

/// Polls a step. Returns [`Error::moved`] as soon as one of its waits yields.
pub(super) fn interruptible<T>(
    shared: Arc<Shared>,
    mut step: impl Future<Output = Result<T>> + Unpin,
) -> impl Future<Output = Result<T>> {
    let has_yielded = || STEP.with(|shared| shared.yielded.load(Ordering::Relaxed) > 0);
    let step = poll_fn(move |cx| {
        // Twice: the task's turn may have come after the step polled its own `Cx::leaving`.
        for _ in 0..2 {
            match step.poll_unpin(cx) {
                Poll::Pending if has_yielded() => {}
                polled => return polled,
            }
        }
        Poll::Ready(Err(Error::moved()))
    });
    STEP.scope(shared, step)
}

/// Awaits a call that is safe to drop and to repeat. In a step, the call yields once it has lasted
/// for [`YIELD_DELAY`] and the task is leaving. Elsewhere this changes nothing.
pub(crate) async fn yielding<F: Future>(call: Pin<&mut F>) -> F::Output {
    yielding_since(Instant::now(), call).await
}

/// As [`yielding`], for a part of a call that began earlier.
pub(crate) async fn yielding_since<F: Future>(began: Instant, call: Pin<&mut F>) -> F::Output {
    let Ok(shared) = STEP.try_with(Arc::clone) else { return call.await };
    tokio::select! {
        biased;
        output = call => output,
        // Boxed, so that callers' futures stay small.
        never = Box::pin(give_up(&shared, began)) => never,
    }
}

/// The task whose step is the caller.
pub(super) fn current_step() -> Option<Arc<Shared>> {
    STEP.try_with(Arc::clone).ok()
}

/// Whether the caller is a step of one of the library's own tasks, such as a schedule.
pub(crate) fn is_internal_step() -> bool {
    STEP.try_with(|shared| shared.spec.kind.is_internal()).unwrap_or(false)
}

/// Awaits another task or process, which may need the calling step's slot to answer.
pub(crate) async fn answered<F: Future>(call: Pin<&mut F>) -> F::Output {
    let shared = STEP.try_with(Arc::clone).ok();
    let _waiting = shared.as_deref().map(|shared| Waiting::new(shared, Wait::Answer));
    call.await
}

/// Awaits a call to a task, and lets `why` name that task if a step makes the call.
pub(crate) async fn asking<F: Future>(task: Option<&Name>, call: Pin<&mut F>) -> F::Output {
    let shared = STEP.try_with(Arc::clone).ok();
    let _waiting = shared
        .as_deref()
        .zip(task)
        .map(|(shared, task)| Waiting::new(shared, Wait::Asked(task.clone())));
    call.await
}

/// The task whose step is the caller, if that step has looked for messages.
pub(crate) fn serving_task() -> Option<Name> {
    STEP.try_with(|shared| shared.inbox.was_read().then(|| shared.spec.name.clone())).ok()?
}

/// For a call that has failed because a node drains or is closed. If this is a step on a draining
/// node, the call yields instead of returning, so that its error costs the task no attempt.
pub(crate) async fn yield_if_draining() {
    let Ok(shared) = STEP.try_with(Arc::clone) else { return };
    let began = Instant::now();
    // Tasks learn of a drain a moment after handles do.
    sleep_until(began + YIELD_DELAY).await;
    if shared.drain.borrow().is_some() {
        match Box::pin(give_up(&shared, began)).await {}
    }
}

async fn give_up(shared: &Shared, began: Instant) -> ! {
    let _waiting = Waiting::new(shared, Wait::Call);
    sleep_until(began + YIELD_DELAY).await;
    // Not sooner: parents that start children would give their slots to more parents.
    let _idle = Waiting::new(shared, Wait::LongCall);
    shared.yields().await;
    drop_step(shared).await
}

/// Has the calling step dropped, with [`Error::moved`].
pub(super) async fn drop_step(shared: &Shared) -> ! {
    let _yielded = Yielded::new(&shared.yielded);
    pending().await
}

/// Counts a wait that has yielded. A step that drops the wait at once, as in a `select!` with
/// `Cx::leaving`, is left to end in its own way.
struct Yielded<'a>(&'a AtomicU32);

impl<'a> Yielded<'a> {
    fn new(count: &'a AtomicU32) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Yielded<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
