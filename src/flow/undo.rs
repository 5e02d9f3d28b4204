//! Undoes a flow's steps, the last one first.
//!
//! An undo borrows from the flow's function, so it exists only while that function is at its call.
//! For each undo, the function is therefore called from the top, and dropped afterwards.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::call::Options;
use super::concurrent::{Item, OnFailure, Work};
use super::engine::{Engine, Found, MAX_MESSAGE, State, encode};
use super::journal::{EntryKind, Misfit, Stage, UNDO, item_path};
use super::watch::{Role, Watch};
use super::{Call, FlowCx, StepCx, Storable, kind};
use crate::error::{Error, Result};
use crate::rules::limits;
use crate::rules::timeline::UNDO_SUFFIX;
use crate::task::undo::{UndoCause, UndoState};

/// Given a call's path, lists its items that have begun, in order.
pub(super) type Items<'a> = Box<dyn FnOnce(String) -> BoxFuture<'a, Vec<BegunItem>> + Send + 'a>;

/// An item of `all`, or a child of `children`.
pub(super) struct BegunItem {
    /// Its name in paths and keys.
    pub(super) id: String,
    /// Its name for the user's undo. A child's input may have another position than at first.
    pub(super) text: String,
    pub(super) result: Option<Bytes>,
}

impl FlowCx {
    /// Undoes the flow's steps, and then finishes the run with `output`. Use it for an end that is
    /// no incident, such as a declined card: nothing is logged as an error, and no operator is called.
    ///
    /// Return the result from [`Flow::run`](super::Flow::run). The flow then stops its children and
    /// runs its [undos](Call::undo) as after a cancel, and shows as `cancelling` meanwhile. Callers get
    /// the output after the last undo. A flow that makes another call instead is parked.
    ///
    /// # Errors
    /// None. The `Result` is that of the flow's function, so the compiler checks the output's type.
    ///
    /// ```
    /// # use handover::prelude::*;
    /// # async fn reserve(_: String) -> Result<()> { Ok(()) }
    /// # async fn release(_: String) -> Result<()> { Ok(()) }
    /// # async fn charge(_: String) -> Result<Option<u64>> { Ok(None) }
    /// enum Order { Paid(u64), Declined }
    ///
    /// async fn order(f: &mut FlowCx) -> Result<Order> {
    ///     f.step("reserve", |s| reserve(s.key())).undo(|s, _| release(s.step_key())).await?;
    ///     match f.step("charge", |s| charge(s.key())).await? {
    ///         Some(receipt) => Ok(Order::Paid(receipt)),
    ///         None => f.undo_and_finish(Order::Declined).await,
    ///     }
    /// }
    /// ```
    pub async fn undo_and_finish<O>(&mut self, output: O) -> Result<O> {
        self.engine.checked(State::next_call).await;
        self.engine.lock().is_finishing = true;
        Ok(output)
    }
}

impl<'a, T: Send + 'a, K> Call<'a, T, K> {
    /// Names the work that undoes this step after a cancel, after the
    /// [`run_timeout`](super::Flow::run_timeout), or after a [final](super::Flow::is_final) failure.
    ///
    /// The flow undoes each step that has begun, in reverse order. `undo` gets the step's result,
    /// or `None` if the step has failed or was interrupted. Such a step may still have had its
    /// effect: find that by [`StepCx::step_key`], and succeed if there is nothing to undo.
    ///
    /// An undo is a step itself. It survives deploys and crashes, has its own [key](StepCx::key),
    /// and is retried as [`Flow::retry`](super::Flow::retry) allows. A run that returns `Ok` undoes
    /// nothing, except through [`FlowCx::undo_and_finish`]. A [loop](FlowCx::repeat) keeps each round
    /// that has an undo: its results, and what it has changed in the loop's value.
    ///
    /// ```
    /// # use handover::prelude::*;
    /// # async fn charge(_: String) -> Result<u64> { Ok(1) }
    /// # async fn refund(_: String, _: String) -> Result<()> { Ok(()) }
    /// async fn pay(f: &mut FlowCx) -> Result<u64> {
    ///     f.step("charge", |s| charge(s.key())).undo(|s, _| refund(s.step_key(), s.key())).await
    /// }
    /// ```
    ///
    /// # Writing an undo
    /// An undo can borrow from the flow, but cannot make calls on `f`. It has the flow's retry
    /// policy and timeout, whatever options its step has. A step without an undo is left as it is,
    /// so put such steps last.
    ///
    /// If there is no result and the service cancels only by its own id, repeat the step's request
    /// with `step_key`. The service returns its first answer, or books now. Either way you have an
    /// id to cancel.
    ///
    /// The request of a dropped step can reach a slow service after its undo. If the service is
    /// yours, let it remember the keys that it has released, and refuse them later.
    ///
    /// # When undos begin
    /// `cancel` returns before the undos have run, and `output` returns after them. The run is
    /// `cancelling` meanwhile. The present step gets [`stop_grace`](crate::Timing::stop_grace) to
    /// finish, and is then dropped. No pause holds an undo. Otherwise the run waits as a new run
    /// does:
    ///
    /// - A run that had failed waits for a place under its key's limit. Any other run still has its
    ///   place. Both keep it until they end, also while an undo needs an operator.
    /// - Runs begin their undos at the rate of their key.
    /// - Undos and queued tasks get free slots by priority. With Postgres, a run that is on a node
    ///   at its cancel takes that node's next slot.
    ///
    /// # Children
    /// Before its first undo, a flow cancels its running children, and waits until they have undone
    /// their own steps. A finished child undoes nothing, so give the call of [`FlowCx::child`] an
    /// undo too. That undo gets the output of a finished child. With `None`, the child has not
    /// finished, and its own undos have run.
    ///
    /// The cancel of a parent without any undo reaches its children too, but does not wait for
    /// them. If such a parent fails or times out, a retry continues the family, and a cancel has
    /// the children undone.
    ///
    /// # Failures and deploys
    /// An undo that fails for good stops the remaining undos. An operator then resumes the run, or
    /// cancels it without undoing.
    ///
    /// You can add an undo in any deploy. It applies to a running flow once the new build has
    /// passed that step again, as it does when the flow wakes. A build that lacks a needed undo
    /// parks the run, and `resume` does not skip it. To drop an undo, leave its body empty.
    pub fn undo<Fut>(mut self, undo: impl FnOnce(StepCx, Option<T>) -> Fut + Send + 'a) -> Self
    where
        Fut: Future<Output = Result<()>> + Send + 'a,
    {
        self.options.has_undo = true;
        let engine = self.engine;
        self.wrap(move |run, options| async move {
            if !engine.is_undo_target(&options) {
                return run(options).await;
            }
            let of_undo = engine.undo_options(&options);
            let result = run(Options { is_peek: true, ..options }).await.ok();
            let role = Role::Undo { has_result: result.is_some() };
            let undo = move |s| Watch::of(&s, role).around(undo(s, result));
            let undone = engine.step(of_undo, EntryKind::Step, undo).await;
            engine.end_undo(undone).await
        })
    }
}

impl<'a, T: Storable, K: kind::Many> Call<'a, Vec<T>, K> {
    /// Like [`Call::undo`], for each item of `all` or each child of `children` that has begun, the
    /// last one first. As many undos run at a time as items did; those of children run one by one.
    ///
    /// `undo` gets the item's text, or the position of the child's input from 0, and its part of the
    /// call's result if that is known.
    pub fn undo_each<Fut>(
        mut self,
        undo: impl Fn(StepCx, String, Option<T>) -> Fut + Send + Sync + 'a,
    ) -> Self
    where
        Fut: Future<Output = Result<()>> + Send + 'a,
    {
        self.options.has_undo = true;
        let (engine, items) = (self.engine, self.items.take());
        self.wrap(move |run, options| async move {
            let items =
                engine.checked(|_| items.ok_or_else(|| Misfit::NoItems(options.path.clone())));
            let items = items.await;
            if !engine.is_undo_target(&options) {
                return run(options).await;
            }
            let (undo, mut work) = (&undo, Vec::new());
            let items = items(options.path.clone()).await;
            for BegunItem { id, text, result } in items.into_iter().rev() {
                let result: Option<T> = match result {
                    Some(value) => Some(engine.decode(&options.path, &value).await),
                    None => None,
                };
                let role = Role::Undo { has_result: result.is_some() };
                let undo = move |s| Watch::of(&s, role).around(undo(s, text, result));
                let attempt = move |s| undo(s).map(|it| Ok((encode(&it?)?, ()))).boxed();
                work.push((id, Work::Once(Box::new(attempt))));
            }
            let undone = engine.undo_items(&options, work).await;
            engine.end_undo(undone).await
        })
    }
}

impl Engine {
    pub(super) fn is_undo_target(&self, options: &Options) -> bool {
        !options.is_peek && self.lock().undo_target.as_ref() == Some(&options.path)
    }

    /// Runs before the flow finishes, so that a cancel during the last step still undoes the work.
    pub(super) async fn let_cancel_pass(&self) {
        if self.lock().journal.undo_state() != UndoState::Pending {
            return;
        }
        // A store answers the commit with any cancel that this node has not received yet.
        self.save_and_continue().await;
        if self.cx().is_leaving() {
            self.raise::<()>(Error::moved()).await;
        }
    }

    /// Begins to undo the flow's work after a failure that the flow declares final.
    pub(super) async fn undo_after<T>(&self, error: Error) -> T {
        self.turn_to_undos(UndoCause::Failure(limits::clipped(error.to_string(), MAX_MESSAGE)))
            .await
    }

    /// Stores the output before the undos begin. Their beginning spreads as a command, and a node
    /// that has that command without the output would end the run as cancelled.
    pub(super) async fn undo_before<T>(&self, output: Bytes) -> T {
        {
            let mut state = self.lock();
            (state.journal.output, state.needs_ack) = (Some(output), true);
        }
        self.save_and_continue().await;
        self.turn_to_undos(UndoCause::Cancel).await
    }

    async fn turn_to_undos<T>(&self, cause: UndoCause) -> T {
        {
            let mut state = self.lock();
            state.journal.begin_undo(cause);
            state.needs_ack = true;
        }
        self.restart().await
    }

    /// Runs before each call of the function. Once all work is undone, ends the run, or returns the
    /// output with which it finishes.
    pub(super) async fn end_if_undone(&self) -> Option<Bytes> {
        let (undo_state, output) = {
            let state = self.lock();
            (state.journal.undo_state(), state.journal.output.clone())
        };
        if let UndoState::Done(_) = undo_state {
            self.lock().warn_of_numbered_work();
        }
        let message = match (undo_state, output) {
            (UndoState::Done(_), Some(output)) => return Some(output),
            (UndoState::Done(UndoCause::Cancel), None) => "the run was cancelled".to_owned(),
            (UndoState::Done(UndoCause::Failure(message)), None) => message,
            (UndoState::Nothing | UndoState::Pending, Some(_)) => {
                return self.turn_to_undos(UndoCause::Cancel).await;
            }
            _ => return None,
        };
        self.raise(Error::fatal(message)).await
    }

    fn undo_options(&self, of: &Options) -> Options {
        Options {
            path: format!("{}{UNDO}", of.path),
            label: format!("{}{UNDO_SUFFIX}", of.label),
            timeout: self.timeout,
            uninterrupted_for: self.uninterrupted_for,
            is_undo: true,
            ..Options::default()
        }
    }

    async fn undo_items(
        self: &Arc<Self>,
        of: &Options,
        work: Vec<(String, Work<'_, ()>)>,
    ) -> Result<()> {
        let options = self.undo_options(of);
        let Found::Open(stage) = self.find(&options, EntryKind::All).await? else { return Ok(()) };
        self.begin(&options, stage.is_none().then_some((EntryKind::All, Stage::Begun(None)))).await;
        let mut items = Vec::new();
        for (id, work) in work {
            let path = item_path(&of.path, &id) + UNDO;
            if !matches!(self.lock().journal.stage(&path), Some(Stage::Done(_))) {
                let names = (path, item_path(&of.label, &id) + UNDO_SUFFIX);
                items.push(Item::new(items.len(), names, (EntryKind::Step, work), &options));
            }
        }
        let ended = self.run_items(items, of.at_once, OnFailure::Stop).await;
        if let Some(error) = ended.into_iter().find_map(|(_, result)| result.err()) {
            self.fail(&options, error.kind, error.message.clone());
            return Err(error.into_fatal());
        }
        self.finish(&options, encode(&())).await;
        Ok(())
    }

    /// Continues with the next undo, or passes this one's error to the task loop.
    async fn end_undo<T>(&self, result: Result<()>) -> T {
        self.or_raise(result).await;
        {
            let mut state = self.lock();
            if let Some(path) = state.undo_target.take() {
                state.journal.end_undo(&path);
            }
            // The next undo commits before it begins.
            state.needs_ack = false;
        }
        self.restart().await
    }
}
