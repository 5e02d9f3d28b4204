//! Different steps at once, each with its own type.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::call::{Options, Repetition};
use super::children::run_child;
use super::concurrent::{Attempt, Item, OnFailure, Work};
use super::engine::{Engine, Found, Skipped, Unfinished, encode};
use super::journal::{EntryKind, Misfit};
use super::step::OUTCOME_UNKNOWN;
use super::watch::{Role, Watch};
use super::{Call, FlowCx, StepCx, StepErrorKind, Storable, kind};
use crate::error::{Error, Result};
use crate::task::Job;

/// Makes the calls of a [`FlowCx::join`].
#[derive(Clone, Copy, Debug)]
pub struct JoinCx<'a>(&'a FlowCx);

/// A tuple of two to eight [calls](Call) of a [`JoinCx`]. This trait is sealed.
#[diagnostic::on_unimplemented(
    message = "the closure of `join` must return a tuple of two to eight calls",
    note = "write `f.join(|f| (f.step(..), f.step(..)))`, without `await` inside"
)]
pub trait Calls<'a>: sealed::Sealed {
    /// The tuple of the calls' results.
    type Output;

    #[doc(hidden)]
    fn run(self) -> BoxFuture<'a, Result<Self::Output>>;
}

mod sealed {
    pub trait Sealed {}
}

impl FlowCx {
    /// Runs different steps or children at once, and returns a tuple of their results.
    ///
    /// Each call has its own name, key, options and attempts, as if it stood alone. So a deploy can
    /// put consecutive steps into a join. The steps run on this node, in the flow's one slot. Not
    /// cancel-safe, like a [`Call`].
    ///
    /// The closure returns a tuple of two to eight calls, without awaiting them. To run two
    /// sequences of steps at once, make each a flow, and join two calls of [`JoinCx::child`]. A
    /// retry of the run continues with the calls that have not finished.
    ///
    /// # Errors
    /// Once a call has failed for good, no further attempt begins. The join waits for the attempts
    /// that are running, and returns the error of the first call that has failed. Children keep
    /// running, until the flow is cancelled or [undoes its work](super::Flow::is_final).
    ///
    /// ```
    /// # use handover::prelude::*;
    /// # async fn book_flight(_: String) -> Result<u64> { Ok(1) }
    /// # async fn book_hotel(_: String) -> Result<String> { Ok(String::new()) }
    /// async fn book(f: &mut FlowCx) -> Result<(u64, String)> {
    ///     f.join(|f| {
    ///         let flight = f.step("flight", |s| book_flight(s.key()));
    ///         let hotel = f.step("hotel", |s| book_hotel(s.key()));
    ///         (flight, hotel)
    ///     })
    ///     .await
    /// }
    /// ```
    #[must_use = "the calls of a join run only when you `await` it"]
    pub fn join<'a, C: Calls<'a>>(
        &'a mut self,
        calls: impl FnOnce(JoinCx<'a>) -> C,
    ) -> BoxFuture<'a, Result<C::Output>> {
        calls(JoinCx(self)).run()
    }
}

impl<'a> JoinCx<'a> {
    /// Like [`FlowCx::step`]. The flow calls `work` again for each attempt, while the other steps
    /// keep running.
    pub fn step<T, Fut>(
        self,
        name: impl AsRef<str>,
        mut work: impl FnMut(StepCx) -> Fut + Send + 'a,
    ) -> Call<'a, T, kind::Step>
    where
        T: Storable,
        Fut: Future<Output = Result<T>> + Send + 'a,
    {
        let mut call =
            Call::new(self.0, name.as_ref(), |engine, it| engine.stored(it, EntryKind::Step));
        call.options.timeout = self.0.engine.timeout;
        call.options.uninterrupted_for = self.0.engine.uninterrupted_for;
        let attempt = move |s| encoded(Watch::of(&s, Role::CONCURRENT).around(work(s)));
        let work = Work::Repeatable(Box::new(attempt));
        call.joined = Some((EntryKind::Step, work));
        call
    }

    /// Like [`FlowCx::child`].
    pub fn child<T: Job>(
        self,
        name: impl AsRef<str>,
        args: T::Args,
    ) -> Call<'a, T::Output, kind::Wait> {
        let mut call = Call::new(self.0, name.as_ref(), |engine, options| async move {
            match engine.unstored_output::<T>(&options).await {
                Some(output) => output,
                None => engine.stored(options, EntryKind::Child).await,
            }
        });
        let work = Work::Once(Box::new(move |s| encoded(run_child::<T>(s, args))));
        call.joined = Some((EntryKind::Child, work));
        call
    }
}

fn encoded<'a, T: Storable>(work: impl Future<Output = Result<T>> + Send + 'a) -> Attempt<'a, ()> {
    work.map(|result| Ok((encode(&result?)?, ()))).boxed()
}

/// A call of a join, with its work.
type Joined<'a, 'o> = (&'o Options, Option<(EntryKind, Work<'a, ()>)>);

impl Engine {
    /// Returns a call's result, without running the call.
    async fn stored<T: Storable>(&self, options: Options, kind: EntryKind) -> Result<T> {
        match self.find(&options, kind).await? {
            Found::Done(value) => Ok(self.decode(&options.path, &value).await),
            Found::Open(_) => Err(Error::from(Unfinished).into_fatal()),
        }
    }

    /// Runs the calls until the journal has all of their results. Returns `false` without a look at
    /// them if one is to be undone.
    async fn join(self: &Arc<Self>, calls: Vec<Joined<'_, '_>>) -> Result<bool> {
        if calls.iter().any(|(options, _)| self.is_undo_target(options)) {
            return Ok(false);
        }
        let (mut open, mut stored_error) = (Vec::new(), None);
        for (options, work) in calls {
            let is_twice = open.iter().any(|(it, ..): &(&Options, _, _)| it.path == options.path);
            let work = self.checked(|_| match is_twice {
                true => Err(Misfit::Repeated(options.path.clone())),
                false => work.ok_or_else(|| Misfit::NotJoined(options.path.clone())),
            });
            let work = work.await;
            match self.find(options, work.0).await {
                Ok(Found::Open(stage)) => open.push((options, work, stage.is_some())),
                Ok(Found::Done(_)) => {}
                Err(error) if error.downcast_ref::<Skipped>().is_some() => {
                    let has_begun = self.lock().journal.get(&options.path).is_some();
                    open.push((options, work, has_begun));
                }
                Err(error) => stored_error = stored_error.or(Some(error)),
            }
        }
        if let Some(error) = stored_error {
            return Err(error);
        }
        // Only now is it known whether the flow has passed the join: its own calls do not count.
        open.retain(|(options, ..)| {
            let state = self.lock();
            let is_over = || state.journal.is_undoing() || state.journal.has_passed(&options.path);
            !(options.is_added && is_over())
        });
        if open.is_empty() {
            return Ok(true);
        }
        let (mut items, mut unended, mut errors) = (Vec::new(), Vec::new(), Vec::new());
        for (index, (options, work, has_begun)) in open.into_iter().enumerate() {
            self.begin(options, None).await;
            if has_begun && options.repetition == Repetition::Never {
                errors.push((options, StepErrorKind::OutcomeUnknown, OUTCOME_UNKNOWN.to_owned()));
                unended.push(None);
                continue;
            }
            let names = (options.path.clone(), options.label.clone());
            items.push(Item::new(index, names, work, options));
            unended.push(Some(options));
        }
        if errors.is_empty() {
            self.lock().has_changed = true;
            let ended = self.run_items(items, usize::MAX, OnFailure::Stop).await;
            for (index, result) in ended {
                if let (Some(options), Err(error)) = (unended[index].take(), result) {
                    errors.push((options, error.kind, error.message));
                }
            }
        }
        let errors = errors.into_iter().map(|(of, kind, message)| self.fail(of, kind, message));
        let first = Vec::from_iter(errors).into_iter().next();
        let mut state = self.lock();
        unended.into_iter().flatten().for_each(|options| state.show_abandoned(options));
        state.open_call = None;
        first.map_or(Ok(true), Err)
    }
}

macro_rules! tuple_of_calls {
    ($($index:tt $T:ident $K:ident),+) => {
        impl<$($T, $K),+> sealed::Sealed for ($(Call<'_, $T, $K>,)+) {}

        impl<'a, $($T: Send + 'a, $K: Send + 'a),+> Calls<'a> for ($(Call<'a, $T, $K>,)+) {
            type Output = ($($T,)+);

            fn run(mut self) -> BoxFuture<'a, Result<Self::Output>> {
                Box::pin(async move {
                    let calls = vec![$((&self.$index.options, self.$index.joined.take())),+];
                    let has_run = self.0.engine.join(calls).await?;
                    $(self.$index.options.is_peek = has_run;)+
                    // An error must not keep a later call from its undo.
                    let results = ($(self.$index.await,)+);
                    Ok(($(results.$index?,)+))
                })
            }
        }
    };
}

tuple_of_calls!(0 T0 K0, 1 T1 K1);
tuple_of_calls!(0 T0 K0, 1 T1 K1, 2 T2 K2);
tuple_of_calls!(0 T0 K0, 1 T1 K1, 2 T2 K2, 3 T3 K3);
tuple_of_calls!(0 T0 K0, 1 T1 K1, 2 T2 K2, 3 T3 K3, 4 T4 K4);
tuple_of_calls!(0 T0 K0, 1 T1 K1, 2 T2 K2, 3 T3 K3, 4 T4 K4, 5 T5 K5);
tuple_of_calls!(0 T0 K0, 1 T1 K1, 2 T2 K2, 3 T3 K3, 4 T4 K4, 5 T5 K5, 6 T6 K6);
tuple_of_calls!(0 T0 K0, 1 T1 K1, 2 T2 K2, 3 T3 K3, 4 T4 K4, 5 T5 K5, 6 T6 K6, 7 T7 K7);
