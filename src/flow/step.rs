//! A step that runs the user's code: its attempts, its key and its partial result.

use std::fmt;
use std::future::pending;
use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::call::{Options, Repetition};
use super::engine::{Engine, Found, Yield, encode};
use super::journal::{EntryKind, Stage, UNDO};
use super::watch::{Role, Watch};
use super::{Call, FlowCx, StepErrorKind, Storable, kind};
use crate::error::{Error, Result};
use crate::messaging::AttemptId;
use crate::mutex::Mutex;
use crate::node::Transaction;
use crate::task::carried::Carried;
use crate::task::rate_waits::RateWaits;
use crate::task::survey::Survey;
use crate::task::timeouts::STEP;
use crate::task::{Cx, Retry};

/// The context of one step of a flow. It dereferences to [`Cx`], which has the clock, the fencing
/// token and the number of the attempt.
pub struct StepCx {
    cx: Cx,
    engine: Arc<Engine>,
    pub(super) path: String,
    resumed: Option<Bytes>,
    /// The fields of that partial result which this build does not know.
    carried: Mutex<Carried>,
    /// Cancelled to end the attempt, because the flow moves.
    moves: CancellationToken,
    asks: Arc<Transaction>,
}

pub(super) const OUTCOME_UNKNOWN: &str = "the step has begun before, and its outcome is unknown";

#[derive(Debug, thiserror::Error)]
#[error("{STEP} after {0:?}")]
struct TimedOut(Duration);

impl FlowCx {
    /// Runs `work` until it succeeds, and stores its result. A step that has finished is never run
    /// again: the call then returns the stored result. So return what the step has found, instead of
    /// writing it to a variable of the function.
    ///
    /// The step begins once a replica or the store has all earlier results, so a crash repeats only
    /// the step that was running. Make that repetition harmless with [`StepCx::key`].
    ///
    /// After a retryable error, a panic or a timeout, the function is dropped, and is called again
    /// after the delay of the [retry policy](Call::retry). The call returns an error only after a
    /// fatal error or the last attempt.
    ///
    /// A move carries all results, so return ids instead of large documents. As in JSON,
    /// `Some(None)` is read back as `None`. Without a store, both sides of a partition can run the
    /// same steps, with the same keys.
    pub fn step<'a, T, Fut>(
        &'a mut self,
        name: impl AsRef<str>,
        work: impl FnOnce(StepCx) -> Fut + Send + 'a,
    ) -> Call<'a, T, kind::Step>
    where
        T: Storable,
        Fut: Future<Output = Result<T>> + Send + 'a,
    {
        let mut call = Call::new(self, name.as_ref(), |engine, options| {
            let role = Role::Step { is_cheap: options.is_cheap() };
            engine.step(options, EntryKind::Step, move |s| Watch::of(&s, role).around(work(s)))
        });
        call.options.timeout = self.engine.timeout;
        call.options.uninterrupted_for = self.engine.uninterrupted_for;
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

    /// In an [undo](Call::undo), returns the [key](StepCx::key) of the step that is undone. Use it
    /// to find what the step has done when its result is not known. In any other step, it is the
    /// same as `key`.
    pub fn step_key(&self) -> String {
        self.cx.effect_key("handover.flow", self.path.strip_suffix(UNDO).unwrap_or(&self.path))
    }

    /// Returns the partial result that an earlier attempt has [saved](StepCx::checkpoint), on any
    /// node. If the result does not fit `P`, the flow waits for a build that fits.
    pub async fn resumed<P: Storable>(&self) -> Option<P> {
        let stored = self.resumed.as_ref()?;
        let Survey { carried, loss } = Survey::of::<P>(stored, false);
        self.engine.check_replacing(&self.path, loss).await;
        *self.carried.lock() = carried;
        Some(self.engine.decode(&self.path, stored).await)
    }

    /// Saves a partial result, from which the step continues after a move, a crash or an error.
    ///
    /// The flow can move at this call, and the step is then dropped. So a step that calls this
    /// method regularly may last for longer than the drain budget. Partial results are committed
    /// once per `checkpoint_every`, and a new one resets the count of failed attempts.
    ///
    /// The step keeps its [fencing token](Cx::fence) across this call. If the task has a newer one
    /// by then, a retryable error repeats the step under that token, and uses up no attempt.
    ///
    /// ```
    /// # use handover::prelude::*;
    /// # async fn copy_page(_after: u64) -> Result<Option<u64>> { Ok(None) }
    /// async fn export(f: &mut FlowCx) -> Result<u64> {
    ///     let export = f.step("export", |mut s| async move {
    ///         let mut cursor = s.resumed().await.unwrap_or(0);
    ///         while let Some(last) = copy_page(cursor).await? {
    ///             cursor = last;
    ///             s.checkpoint(&cursor).await; // the flow can move here
    ///         }
    ///         Ok(cursor)
    ///     });
    ///     export.await
    /// }
    /// ```
    pub fn checkpoint<P: Storable>(
        &mut self,
        partial: &P,
    ) -> impl Future<Output = ()> + Send + use<'_, P> {
        crate::codec::spot_check(partial);
        let partial = encode(partial).map(|it| self.carried.lock().add_to(it));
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
            let has_new_round = is_new && self.engine.renew_asks(&self.path, &self.asks);
            if let Some(attempt) = self.cx.concurrent.filter(|_| is_new) {
                self.cx.shared().inbox.serving_state().keep_events(attempt);
            }
            self.cx.lift_protection();
            if has_siblings && self.cx.winds_down() {
                self.engine.lock().needs_ack = true;
                self.moves.cancel();
                pending::<()>().await;
            }
            if is_new || self.cx.winds_down() {
                // The task loop may hold the step here, for a pause or for a slot.
                let held = self.cx.rate_waits.as_deref().map(RateWaits::begin);
                match self.cx.must_finish && !has_siblings && !self.cx.winds_down() {
                    true => self.engine.save_and_continue().await,
                    false if has_new_round => self.engine.yield_with(Yield::Commit).await,
                    false => self.engine.yield_with(Yield::Checkpoint).await,
                }
                drop(held);
                self.cx.continue_in(self.engine.cx().turn());
            }
            self.cx.renew_protection();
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
        let is_announced = stage.is_none() && options.is_guarded();
        let new = (stage.is_none() && !is_announced).then_some((kind, Stage::Begun(None)));
        self.begin(&options, new).await;
        if is_announced {
            // The announcement keeps the flow's slot.
            if self.cx().shared().slot_handle.is_contended() {
                self.yield_with(Yield::Checkpoint).await;
            }
            while !self.announce(&[(&options.path, kind, &options)]).await {
                self.stand_by().await;
            }
        } else if options.repetition == Repetition::Never {
            return Err(self.fail(&options, StepErrorKind::OutcomeUnknown, OUTCOME_UNKNOWN.into()));
        } else {
            self.save().await;
            if !self.cx().may_protect(options.uninterrupted_for) {
                return self.raise(Error::moved()).await;
            }
        }
        // Cheap steps come by the million.
        let span = match self.cx().shared().spec.trace().is_some() && !options.is_cheap() {
            true => tracing::info_span!(
                target: "handover::task",
                "step",
                name = options.label,
                // In JSON, the span's own name replaces the field `name`.
                step = options.label,
                task = self.cx().task().as_str(),
            ),
            false => Span::none(),
        };
        let attempt = self.attempt(&options, &options.path, (self.cx().attempt(), None), work);
        let result = attempt.instrument(span).await;
        self.conclude(&options, result).await
    }

    /// Runs the user's code once.
    pub(super) async fn attempt<T, Fut: Future<Output = Result<T>>>(
        self: &Arc<Self>,
        options: &Options,
        path: &str,
        (number, concurrent): (u32, Option<AttemptId>),
        work: impl FnOnce(StepCx) -> Fut,
    ) -> Result<T> {
        self.lock().show_attempt(options, number - 1);
        let stage = self.lock().journal.stage(path);
        let resumed = if let Some(Stage::Begun(partial)) = stage { partial } else { None };
        let (limit, rate_waits) = (options.timeout, Arc::<RateWaits>::default());
        let mut cx = self.cx().nested(number, Arc::clone(&rate_waits));
        cx.must_finish = options.repetition == Repetition::Never;
        cx.concurrent = concurrent;
        cx.child_limit.clone_from(&options.child_limit);
        let _protected = options.uninterrupted_for.map(|limit| cx.protect(limit));
        let (moves, asks) = (CancellationToken::new(), self.begin_asks(path));
        let step = StepCx {
            cx: cx.share(),
            engine: Arc::clone(self),
            path: path.to_owned(),
            resumed,
            carried: Mutex::default(),
            moves: moves.clone(),
            asks: Arc::clone(&asks),
        };
        let result = tokio::select! {
            biased;
            result = AssertUnwindSafe(asks.run(async { work(step).await })).catch_unwind() => {
                result.unwrap_or_else(|panic| Err(Error::panicked("the step", &*panic)))
            }
            () = moves.cancelled() => Err(Error::moved()),
            () = rate_waits.expiry(&cx, limit.unwrap_or_default()), if limit.is_some() => {
                Err(TimedOut(limit.unwrap_or_default()).into())
            }
        };
        let result = cx.unless_interrupted(result);
        if !result.as_ref().is_err_and(Error::is_moved) {
            cx.lift_protection();
        }
        let result = result.map_err(|error| {
            // The task loop sees only its own token, so it cannot excuse a write under an older one.
            let is_outdated = !cx.must_finish && cx.fence() != self.cx().fence();
            let error = if is_outdated { error.into_uncounted() } else { error };
            self.lock().show_error(options, path, &error);
            cx.abandon();
            error
        });
        cx.end_own_processes().await;
        match &result {
            Ok(_) => self.release_asks(&asks),
            Err(error) if error.is_moved() => {}
            Err(_) => _ = self.renew_asks(path, &asks),
        }
        result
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
        let cx = self.cx();
        let Some((kind, message)) = self.last_failure(options, &error, cx.attempt()) else {
            // The task loop would take the checkpoint with the step's new round for progress.
            let has_new_round =
                self.lock().needs_ack && !error.is_moved() && error.requested_delay().is_none();
            let jitter = f64::from(cx.run().uuid.as_u128() as u8) / 256.0;
            let delay = self.policy(options).delay(cx.attempt(), jitter).filter(|_| has_new_round);
            let counted = delay.map(|delay| Error::counted(error.to_string(), cx.attempt(), delay));
            return self.raise(counted.unwrap_or(error)).await;
        };
        cx.join().await;
        Err(self.fail(options, kind, message))
    }

    /// Describes the error of an attempt, unless another attempt follows.
    pub(super) fn last_failure(
        &self,
        options: &Options,
        error: &Error,
        attempt: u32,
    ) -> Option<(StepErrorKind, String)> {
        let is_fatal = error.is_fatal() || options.repetition == Repetition::Never;
        let may_retry =
            error.requested_delay().is_some() || attempt < self.policy(options).budget();
        if error.is_moved() || (may_retry && !is_fatal) {
            return None;
        }
        let kind = match error.downcast_ref::<TimedOut>() {
            Some(_) => StepErrorKind::TimedOut,
            None => StepErrorKind::Failed,
        };
        let message = match is_fatal {
            true => error.to_string(),
            false => format!("gave up after attempt {attempt}: {error}"),
        };
        Some((kind, message))
    }

    pub(super) fn policy<'a>(&'a self, options: &'a Options) -> &'a Retry {
        options.retry.as_ref().unwrap_or(&self.retry)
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
