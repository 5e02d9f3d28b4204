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
use super::engine::{Engine, Found, MAX_MESSAGE, encode};
use super::journal::{EntryKind, Misfit, Stage, UNDO, item_path};
use super::watch::{Role, Watch};
use super::{Call, StepCx, Storable, kind};
use crate::error::{Error, Result};
use crate::rules::limits;
use crate::rules::timeline::UNDO_SUFFIX;
use crate::task::undo::{UndoCause, UndoState};

/// Given a call's path, lists its items that have begun, in order, with the results that are known.
pub(super) type Items<'a> =
    Box<dyn FnOnce(String) -> BoxFuture<'a, Vec<(String, Option<Bytes>)>> + Send + 'a>;

impl<'a, T: Send + 'a, K> Call<'a, T, K> {
    /// Names the work that undoes this step after a cancel, after the
    /// [`run_timeout`](super::Flow::run_timeout), or after a [final](super::Flow::is_final) failure.
    ///
    /// The flow undoes each step that has begun, in reverse order. `undo` gets the step's result,
    /// or `None` if the step has failed or was interrupted. Such a step may still have had its
    /// effect: find that by [`StepCx::step_key`], and succeed if there is nothing to undo.
    ///
    /// An undo is a step itself. It survives deploys and crashes, has its own [key](StepCx::key),
    /// and is retried as [`Flow::retry`](super::Flow::retry) allows. A run that finishes undoes
    /// nothing. A [loop](super::FlowCx::repeat) keeps each round that has an undo, so its state
    /// grows.
    ///
    /// ```
    /// # use handover::prelude::*;
    /// # async fn charge(_: String) -> Result<u64> { Ok(1) }
    /// # async fn refund(_: String, _: String) -> Result<()> { Ok(()) }
    /// async fn pay(f: &mut FlowCx) -> Result<u64> {
    ///     f.step("charge", |s| charge(s.key())).undo(|s, _| refund(s.step_key(), s.key())).await
    /// }
    /// ```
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
    /// `undo` gets the item's text, or the child's position from 0, and its part of the call's
    /// result if that is known.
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
            for (id, result) in items.into_iter().rev() {
                let result: Option<T> = match result {
                    Some(value) => Some(engine.decode(&options.path, &value).await),
                    None => None,
                };
                let (item, role) = (id.clone(), Role::Undo { has_result: result.is_some() });
                let undo = move |s| Watch::of(&s, role).around(undo(s, item, result));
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
        // A store answers the commit with a cancel that this node has not heard of.
        self.save_and_continue().await;
        if self.cx().is_leaving() {
            self.raise::<()>(Error::moved()).await;
        }
    }

    /// Begins to undo the flow's work after a failure that the flow declares final.
    pub(super) async fn undo_after<T>(&self, error: Error) -> T {
        let cause = UndoCause::Failure(limits::clipped(error.to_string(), MAX_MESSAGE));
        {
            let mut state = self.lock();
            state.journal.begin_undo(cause);
            state.needs_ack = true;
        }
        self.restart().await
    }

    /// Runs before each call of the function. Ends the run if all its work is undone.
    pub(super) async fn end_if_undone(&self) {
        let UndoState::Done(cause) = self.lock().journal.undo_state() else { return };
        let message = match cause {
            UndoCause::Cancel => "the run was cancelled".to_owned(),
            UndoCause::Failure(message) => message,
        };
        self.raise::<()>(Error::fatal(message)).await;
    }

    /// Gives up on an undo that this build cannot reach, if the operator has said so.
    pub(super) fn skip_unreachable_undo(&self) -> bool {
        let mut state = self.lock();
        let accepts_loss = state.cx.shared().accepts_loss;
        let Some(step) = state.undo_target.take_if(|_| accepts_loss) else { return false };
        tracing::warn!(target: "handover::task", step, "the step is not undone: this build does not reach its undo");
        state.journal.end_undo(&step);
        true
    }

    fn undo_options(&self, of: &Options) -> Options {
        Options {
            path: format!("{}{UNDO}", of.path),
            label: format!("{}{UNDO_SUFFIX}", of.label),
            timeout: self.timeout,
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
