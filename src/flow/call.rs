//! One call of a flow, with its options.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::concurrent::Work;
use super::engine::{Engine, Skipped};
use super::journal::{EntryKind, join};
use super::undo::Items;
use super::{FlowCx, StepError, StepErrorKind};
use crate::error::{Error, Result};
use crate::task::protection::checked_limit;
use crate::task::{ChildLimit, Retry};

/// Markers that decide which options a [`Call`] has.
pub mod kind {
    /// A call of [`FlowCx::step`](crate::flow::FlowCx::step).
    #[derive(Debug)]
    #[non_exhaustive]
    pub struct Step;

    /// A call of [`FlowCx::all`](crate::flow::FlowCx::all).
    #[derive(Debug)]
    #[non_exhaustive]
    pub struct All;

    /// A call of [`FlowCx::signal`](crate::flow::FlowCx::signal).
    #[derive(Debug)]
    #[non_exhaustive]
    pub struct Signal;

    /// A sleep, or a wait for children.
    #[derive(Debug)]
    #[non_exhaustive]
    pub struct Wait;

    /// The calls that run your code, and so have attempts.
    #[diagnostic::on_unimplemented(
        message = "only `step` and `all` have retries and a timeout",
        note = "limit a signal with `.within`, and a child with the child's own `run_timeout`"
    )]
    pub trait Attempted {}

    impl Attempted for Step {}
    impl Attempted for All {}

    /// The calls that can have items.
    #[diagnostic::on_unimplemented(
        message = "only `all` and `children` have items",
        note = "use `.undo` for a single step"
    )]
    pub trait Many {}

    impl Many for All {}
    impl Many for Wait {}
}

#[derive(Debug, Default)]
pub(super) struct Options {
    /// The path under which the call is stored.
    pub(super) path: String,
    /// The path that operators see. It differs after [`Call::was`].
    pub(super) label: String,
    pub(super) is_added: bool,
    pub(super) repetition: Repetition,
    pub(super) retry: Option<Retry>,
    pub(super) timeout: Option<Duration>,
    pub(super) uninterrupted_for: Option<Duration>,
    pub(super) deadline: Option<Deadline>,
    /// The most items that run at a time.
    pub(super) at_once: usize,
    pub(super) child_limit: Option<Arc<ChildLimit>>,
    pub(super) has_undo: bool,
    /// The call is the undo of another call.
    pub(super) is_undo: bool,
    /// The call only returns what the journal has, and never begins.
    pub(super) is_peek: bool,
    /// The deadline of this wait is no failure.
    pub(super) may_expire: bool,
}

/// When a step may be repeated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Repetition {
    #[default]
    UntilFinished,
    AlsoAfterFinishing,
    Never,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Deadline {
    After(Duration),
    At(SystemTime),
}

impl Options {
    pub(super) fn is_cheap(&self) -> bool {
        self.repetition == Repetition::AlsoAfterFinishing
    }

    /// Whether the journal must know exactly that the work has begun. Its entry is then committed
    /// right before the work, and not while a pause holds the flow.
    pub(super) fn is_guarded(&self) -> bool {
        self.has_undo || self.repetition == Repetition::Never
    }
}

/// A step, a sleep or another call on a [`FlowCx`]. It runs when you `await` it, and yields a
/// `Result<T>` whose error is a [`StepError`].
///
/// Not cancel-safe: a flow that drops an unfinished call and continues is parked. Use
/// [`Call::timeout`] or [`Call::within`] instead of `select!`.
///
/// Do not wrap a call in `tokio::time::timeout` either. Such a timer cannot wake a sleeping flow.
#[must_use = "a step of a flow runs only when you `await` it"]
pub struct Call<'a, T, K> {
    pub(super) engine: &'a Arc<Engine>,
    prefix: &'a str,
    pub(super) options: Options,
    run: Run<'a, T>,
    /// The work of a call of a join, whose `run` only looks the result up.
    pub(super) joined: Option<(EntryKind, Work<'a, ()>)>,
    pub(super) items: Option<Items<'a>>,
    kind: PhantomData<K>,
}

pub(super) type Run<'a, T> = Box<dyn FnOnce(Options) -> BoxFuture<'a, Result<T>> + Send + 'a>;

impl<'a, T: 'a, K> Call<'a, T, K> {
    pub(super) fn new<Fut: Future<Output = Result<T>> + Send + 'a>(
        f: &'a FlowCx,
        name: &str,
        run: impl FnOnce(&'a Arc<Engine>, Options) -> Fut + Send + 'a,
    ) -> Self {
        let path = join(&f.prefix, name);
        Self {
            engine: &f.engine,
            prefix: &f.prefix,
            options: Options { label: path.clone(), path, ..Options::default() },
            run: Box::new(|options| run(&f.engine, options).boxed()),
            joined: None,
            items: None,
            kind: PhantomData,
        }
    }

    pub(super) fn with_items(self, items: Items<'a>) -> Self {
        Self { items: Some(items), ..self }
    }

    /// Puts `around` around the call.
    pub(super) fn wrap<U, Fut: Future<Output = Result<U>> + Send + 'a>(
        self,
        around: impl FnOnce(Run<'a, T>, Options) -> Fut + Send + 'a,
    ) -> Call<'a, U, K> {
        let Self { engine, prefix, options, run, joined, items, kind } = self;
        let run: Run<'a, U> = Box::new(move |options| around(run, options).boxed());
        Call { engine, prefix, options, run, joined, items, kind }
    }

    /// Renames a step. The step is still stored under its first name and keeps its key, in new
    /// runs too, so a rollback is safe. Keep this line for as long as the step exists.
    pub fn was(mut self, first_name: impl AsRef<str>) -> Self {
        self.options.path = join(self.prefix, first_name.as_ref());
        self
    }

    /// Marks a step that is new in this build. A flow that has already passed this point skips the
    /// step, and gets `None`. After a rollback, the previous build ignores the step. Remove the
    /// mark when all runs from before the deploy have ended.
    ///
    /// To insert a loop, put it into a child, and mark the call of [`FlowCx::child`].
    pub fn added(mut self) -> Call<'a, Option<T>, K> {
        self.options.is_added = true;
        self.none_if(|error| error.downcast_ref::<Skipped>().is_some())
    }

    fn none_if(self, is_none: fn(&Error) -> bool) -> Call<'a, Option<T>, K> {
        let convert = move |result: Result<T>| match result {
            Err(error) if is_none(&error) => Ok(None),
            result => result.map(Some),
        };
        self.wrap(move |run, options| run(options).map(convert))
    }

    /// Replaces [`Flow::retry`](super::Flow::retry) for this step, or for each item of `all`.
    pub fn retry(mut self, retry: Retry) -> Self
    where
        K: kind::Attempted,
    {
        self.options.retry = Some(retry);
        self
    }

    /// Replaces [`Flow::timeout`](super::Flow::timeout) for this step, or for each item of `all`.
    /// An attempt that takes longer is dropped, and counts as failed.
    pub fn timeout(mut self, limit: Duration) -> Self
    where
        K: kind::Attempted,
    {
        self.options.timeout = Some(limit);
        self
    }

    /// Says how long an attempt of this step, or of each item of `all`, may take to finish. For that
    /// time, drains, pauses and moves wait for it, as [`Task::uninterrupted_for`](crate::Task::uninterrupted_for)
    /// describes. Replaces [`Flow::uninterrupted_for`](super::Flow::uninterrupted_for), and zero
    /// turns that off.
    ///
    /// While such a stop waits, concurrent steps that have begun continue, and no other step
    /// begins. The flow can stop at a [`checkpoint`](super::StepCx::checkpoint) of the step, where
    /// the time restarts. The step stays protected in all of its waits.
    ///
    /// The node learns this time only when the step first runs, so a warning about its grace period
    /// comes then.
    ///
    /// ```
    /// # use handover::prelude::*;
    /// # use std::time::Duration;
    /// # async fn transcode() -> Result<u64> { Ok(0) }
    /// async fn upload(f: &mut FlowCx) -> Result<u64> {
    ///     f.step("transcode", |_| transcode()).uninterrupted_for(Duration::from_secs(3600)).await
    /// }
    /// ```
    pub fn uninterrupted_for(mut self, limit: Duration) -> Self
    where
        K: kind::Attempted,
    {
        self.options.uninterrupted_for = checked_limit(Some(limit));
        self
    }
}

impl<T> Call<'_, T, kind::Step> {
    /// Lets consecutive steps share a commit, as those of a [`Task`](crate::Task) do. They then
    /// cost microseconds each, and a crash repeats those of the last second (`checkpoint_every`).
    /// Replaces [`Call::at_most_once`].
    pub const fn cheap(mut self) -> Self {
        self.options.repetition = Repetition::AlsoAfterFinishing;
        self
    }

    /// Never repeats the step, for an effect that has no idempotency key. Replaces [`Call::cheap`].
    ///
    /// Any error reaches the function at once. If the step was interrupted, or the run is retried
    /// after the step's error, the error is [`StepErrorKind::OutcomeUnknown`]. Handle it in the
    /// function. Without a store, both sides of a network partition can still run the step.
    ///
    /// If the run has failed here, check whether the step had its effect. If not,
    /// [retry from the step](crate::Handle::retry_from). The pause of a kind or key holds no call
    /// inside such a step, because a deploy or a crash would then fail it.
    pub const fn at_most_once(mut self) -> Self {
        self.options.repetition = Repetition::Never;
        self
    }
}

impl<T> Call<'_, T, kind::Wait> {
    /// Gives a limit key to the children of [`child`](FlowCx::child),
    /// [`children`](FlowCx::children) or [`children_results`](FlowCx::children_results). At most
    /// `max` children with this key run in the cluster, and a pause of the key holds them. The flow
    /// itself may have the same key. [`Cx::limited`](crate::Cx::limited) has the details and the errors.
    ///
    /// The limit is not stored with the step, so a deploy may add or change it. Children that exist
    /// keep theirs. A sleep has no children, and is not limited.
    ///
    /// ```
    /// # use handover::prelude::*;
    /// async fn transcode<T: Task<Args = u32, Output = u64>>(f: &mut FlowCx) -> Result<Vec<u64>> {
    ///     f.children::<T>("size", 3, [480, 720, 1080]).limit("customer/7", 2).await
    /// }
    /// ```
    pub fn limit(mut self, key: impl AsRef<str>, max: u32) -> Self {
        self.options.child_limit = Some(Arc::new(ChildLimit { key: key.as_ref().to_owned(), max }));
        self
    }
}

impl<'a, T: 'a> Call<'a, T, kind::Signal> {
    /// Fails with [`StepErrorKind::TimedOut`] if no signal has come this long after the flow first
    /// reached the call. With zero, the call only looks into the inbox.
    ///
    /// The deadline limits the wait, and does not reject late signals. A flow that is paused or
    /// busy at its deadline still reads a signal that arrives before it continues. If lateness
    /// matters, put the time into the value.
    ///
    /// If the run has failed at the deadline, a plain retry only looks into the inbox again. Send
    /// the signal first, or [retry from this step](crate::Handle::retry_from) to wait again.
    pub const fn within(mut self, limit: Duration) -> Self {
        self.options.deadline = Some(Deadline::After(limit));
        self
    }

    /// Like [`Call::within`], with a time on the nodes' wall clocks.
    pub const fn until(mut self, deadline: SystemTime) -> Self {
        self.options.deadline = Some(Deadline::At(deadline));
        self
    }

    /// Yields `None` at the deadline, instead of an error.
    pub fn or_none(mut self) -> Call<'a, Option<T>, kind::Signal> {
        self.options.may_expire = true;
        self.none_if(|error| {
            error.downcast_ref().is_some_and(|it: &StepError| it.kind == StepErrorKind::TimedOut)
        })
    }
}

impl<'a, T, K> IntoFuture for Call<'a, T, K> {
    type Output = Result<T>;
    type IntoFuture = BoxFuture<'a, Result<T>>;

    fn into_future(self) -> Self::IntoFuture {
        (self.run)(self.options)
    }
}

impl<T, K> fmt::Debug for Call<'_, T, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Call").field(&self.options).finish()
    }
}
