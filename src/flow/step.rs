//! A step that runs the user's code: its attempts, its key and its partial result.

use std::fmt;
use std::future::pending;
use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::call::{Options, Repetition};
use super::engine::{Engine, Found, Yield, encode};
use super::journal::{EntryKind, Stage};
use super::{Call, FlowCx, StepErrorKind, Storable, kind};
use crate::error::{Error, Result};
use crate::task::Cx;
use crate::task::timeouts::STEP;

/// The context of one step of a flow. It dereferences to [`Cx`], which has the clock, the fencing
/// token and the number of the attempt.
pub struct StepCx {
    cx: Cx,
    engine: Arc<Engine>,
    pub(super) path: String,
    resumed: Option<Bytes>,
    /// Cancelled to end the attempt, because the flow moves.
    moves: CancellationToken,
}

#[derive(Debug, thiserror::Error)]
#[error("{STEP} after {0:?}")]
struct TimedOut(Duration);

impl FlowCx {
    /// Runs `work` until it succeeds, and stores its result. A step that has finished is never run
    /// again: the call then returns the stored result.
    ///
    /// The step begins once a replica or the store has all earlier results, so a crash repeats only
    /// the step that was running. Make that repetition harmless with [`StepCx::key`].
    ///
    /// After a retryable error, a panic or a timeout, the function is dropped, and is called again
    /// after the delay of the [retry policy](Call::retry). The call returns an error only after a
    /// fatal error or the last attempt.
    pub fn step<'a, T, Fut>(
        &'a mut self,
        name: impl AsRef<str>,
        work: impl FnOnce(StepCx) -> Fut + Send + 'a,
    ) -> Call<'a, T, kind::Step>
    where
        T: Storable,
        Fut: Future<Output = Result<T>> + Send + 'a,
    {
        let mut call =
            Call::new(self, name.as_ref(), |engine, it| engine.step(it, EntryKind::Step, work));
        call.options.timeout = self.engine.timeout;
        call
    }
}

impl StepCx {
    /// Returns the step's idempotency key, which has 32 hexadecimal digits.
    ///
    /// The key depends only on the run, the step's name, its rounds and its item. So it is the same
    /// in every attempt and every build. If a step has several effects, append a suffix for each.
    pub fn key(&self) -> String {
        self.cx.effect_key("handover.flow", &self.path)
    }

    /// Returns the partial result that an earlier attempt has [saved](StepCx::checkpoint), on any
    /// node. If the result does not fit `P`, the flow waits for a build that fits.
    pub async fn resumed<P: Storable>(&self) -> Option<P> {
        Some(self.engine.decode(&self.path, self.resumed.as_ref()?).await)
    }

    /// Saves a partial result, from which the step continues after a move, a crash or an error.
    ///
    /// The flow can move at this call, and the step is then dropped. So a step that calls this
    /// method regularly may last for longer than the drain budget. Partial results are committed
    /// once per `checkpoint_every`, and a new one resets the count of failed attempts.
    pub fn checkpoint<P: Storable>(
        &mut self,
        partial: &P,
    ) -> impl Future<Output = ()> + Send + use<'_, P> {
        let partial = encode(partial);
        async move {
            let partial = self.engine.or_raise(partial).await;
            let (is_new, has_siblings) = {
                let mut state = self.engine.lock();
                let is_new = state.journal.get_mut(&self.path).is_some_and(
                    |entry| matches!(&entry.stage, Stage::Begun(old) if old.as_ref() != Some(&partial)),
                );
                if is_new {
                    state.advance(&self.path, Stage::Begun(Some(partial)), false);
                }
                (is_new, state.in_flight > 0)
            };
            if has_siblings && self.cx.is_leaving() {
                self.engine.lock().needs_ack = true;
                self.moves.cancel();
                pending::<()>().await;
            }
            if is_new || self.cx.is_leaving() {
                self.engine.yield_with(Yield::Checkpoint).await;
                self.cx.begin(self.engine.cx().turn().clone());
            }
        }
    }
}

impl Engine {
    pub(super) async fn step<T: Storable, Fut: Future<Output = Result<T>>>(
        self: &Arc<Self>,
        options: Options,
        kind: EntryKind,
        work: impl FnOnce(StepCx) -> Fut,
    ) -> Result<T> {
        let stage = match self.find(&options, kind).await? {
            Found::Done(value) => return Ok(self.decode(&options.path, &value).await),
            Found::Open(stage) => stage,
        };
        self.begin(&options, stage.is_none().then_some((kind, Stage::Begun(None)))).await;
        if options.repetition == Repetition::Never {
            if stage.is_some() {
                let message = "the step has begun before, and its outcome is unknown".to_owned();
                return Err(self.fail(&options, StepErrorKind::OutcomeUnknown, message));
            }
            self.lock().unstarted = Some(options.path.clone());
        }
        self.save().await;
        self.lock().unstarted = None;
        // Cheap steps come by the million.
        let span = match self.cx().shared().spec.trace().is_some() && !options.is_cheap() {
            true => tracing::info_span!(target: "handover::task", "step", name = options.label),
            false => Span::none(),
        };
        let attempt = self.attempt((options.path.clone(), stage), options.timeout, work);
        let result = attempt.instrument(span).await;
        self.conclude(&options, result).await
    }

    /// Runs the user's code once.
    pub(super) async fn attempt<T, Fut: Future<Output = Result<T>>>(
        self: &Arc<Self>,
        (path, stage): (String, Option<Stage>),
        limit: Option<Duration>,
        work: impl FnOnce(StepCx) -> Fut,
    ) -> Result<T> {
        let resumed = if let Some(Stage::Begun(partial)) = stage { partial } else { None };
        let (mut cx, moves) = (self.cx().nested(), CancellationToken::new());
        let step = StepCx {
            cx: cx.share(),
            engine: Arc::clone(self),
            path,
            resumed,
            moves: moves.clone(),
        };
        let result = tokio::select! {
            biased;
            result = AssertUnwindSafe(async { work(step).await }).catch_unwind() => {
                result.unwrap_or_else(|panic| Err(Error::panicked("the step", &*panic)))
            }
            () = moves.cancelled() => Err(Error::moved()),
            () = expiry(&cx, limit.unwrap_or_default()), if limit.is_some() => {
                Err(TimedOut(limit.unwrap_or_default()).into())
            }
        };
        result.inspect_err(|_| cx.abandon())
    }

    /// Stores a result, has the task loop retry, or returns the error to the function.
    pub(super) async fn conclude<T: Storable>(
        &self,
        options: &Options,
        result: Result<T>,
    ) -> Result<T> {
        let error = match result {
            Ok(value) => {
                self.cx().join().await;
                self.finish(options, encode(&value)).await;
                return Ok(value);
            }
            Err(error) => error,
        };
        let is_final = error.is_fatal() || options.repetition == Repetition::Never;
        // Items that have finished reset the count of attempts. But a move here would lose a final error.
        if !is_final {
            self.save().await;
        }
        let cx = self.cx();
        let may_retry = error.requested_delay().is_some()
            || cx.attempt() < options.retry.as_ref().unwrap_or(&self.retry).budget();
        if error.is_moved() || (may_retry && !is_final) {
            return self.raise(error).await;
        }
        cx.join().await;
        let kind = match error.downcast_ref::<TimedOut>() {
            Some(_) => StepErrorKind::TimedOut,
            None => StepErrorKind::Failed,
        };
        let message = match is_final {
            true => error.to_string(),
            false => format!("gave up after attempt {}: {error}", cx.attempt()),
        };
        Err(self.fail(options, kind, message))
    }
}

/// Completes after `limit`, not counting the time for which the task waits for rates.
async fn expiry(cx: &Cx, limit: Duration) {
    let throttled = || cx.shared().account.lock().throttled_for(cx.shared().clock.boot());
    let mut left = limit;
    while !left.is_zero() {
        let before = throttled();
        sleep(left).await;
        left = throttled().saturating_sub(before).min(left);
    }
}

impl Deref for StepCx {
    type Target = Cx;

    fn deref(&self) -> &Cx {
        &self.cx
    }
}

impl fmt::Debug for StepCx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StepCx").field(&self.path).field(&self.cx).finish()
    }
}
