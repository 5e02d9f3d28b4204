//! The user's code, which may panic, and may be dropped before its end.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::idle::in_slot;
use crate::error::{Error, Result, one_line};
use crate::task::Step;
use crate::task::cx::Cx;
use crate::task::erased::Instance;
use crate::task::yielding::interruptible;

/// Runs a step to its end, or until `expiry`. Nothing that a failed attempt began may run beside the next one.
pub(super) async fn guarded(
    instance: &mut dyn Instance,
    cx: &mut Cx,
    expiry: Option<BoxFuture<'static, Error>>,
) -> Result<Step<Bytes>> {
    let shared = Arc::clone(cx.shared());
    cx.local.begin_step();
    let step = {
        let step = pin!(interruptible(Arc::clone(&shared), Contained(Some(instance.step(cx)))));
        tokio::select! {
            biased;
            step = AssertUnwindSafe(in_slot(&shared, step)).catch_unwind() => step,
            error = Contained(expiry) => Ok(Err(error)),
        }
    };
    let result = step.unwrap_or_else(|panic| Err(Error::panicked("a step", &*panic)));
    let result = match result {
        Ok(Step::More | Step::Wait(_)) => result,
        end => cx.unless_interrupted(end),
    };
    if let Err(error) = &result {
        cx.abandon();
        cx.shared().account.lock().unjoined = Some(one_line(error).into());
        cx.join().await;
        cx.shared().account.lock().unjoined = None;
    }
    result
}

/// A user's future, which is dropped before its end if a step is interrupted.
pub(super) struct Contained<'a, T>(pub Option<BoxFuture<'a, T>>);

impl<T> Future for Contained<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        self.0.as_mut().map_or(Poll::Pending, |future| future.as_mut().poll(cx))
    }
}

impl<T> Drop for Contained<'_, T> {
    fn drop(&mut self) {
        discard(self.0.take());
    }
}

/// Drops what is the user's. A panic in that says nothing of the work that was done, nor of what is kept of it.
pub(super) fn discard<T>(users: T) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| drop(users))) {
        let error = Error::panicked("dropping a task's code", &*panic);
        tracing::warn!(target: "handover::task", error = one_line(&error), "a destructor in the task's code panicked: the panic is ignored");
    }
}
