//! The state that a flow's function shares with its task loop, and the ways to yield to that loop.

use std::future::pending;
use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

use super::call::{Options, Repetition};
use super::hash_order::Reordered;
use super::inputs::Displaced;
use super::journal::{EntryKind, Journal, Misfit, Stage};
use super::{StepError, StepErrorKind, Storable};
use crate::codec;
use crate::error::{Error, Result};
use crate::mutex::Mutex;
use crate::rules::limits;
use crate::task::codec::{Limits, Value};
use crate::task::dropped::{self, Loss};
use crate::task::{Cx, Retry, erased};

/// The longest stored error message, in bytes.
pub(super) const MAX_MESSAGE: usize = 4096;

/// The reason why the function ends a step of the task loop.
pub(super) enum Yield {
    /// The journal is committed when the throttle allows.
    Checkpoint,
    /// The function continues once the journal is acknowledged.
    Commit,
    Wait(Duration),
    /// Like `Commit`, but the function is dropped, and the next step calls it again.
    Restart,
    /// The function is dropped, and the loop handles the error.
    Error(Error),
}

pub(super) struct Engine {
    state: Mutex<State>,
    /// Holds one request for each step or item that runs. The function continues at the reply.
    yields: mpsc::UnboundedSender<(Yield, oneshot::Sender<()>)>,
    /// The kind's defaults.
    pub(super) retry: Retry,
    pub(super) timeout: Option<Duration>,
    pub(super) uninterrupted_for: Option<Duration>,
}

pub(super) struct State {
    pub(super) journal: Journal,
    /// The context of the task loop's present step.
    pub(super) cx: Cx,
    /// The journal has changed since the last yield.
    pub(super) has_changed: bool,
    /// The journal has a change that must be acknowledged before the next step begins.
    pub(super) needs_ack: bool,
    /// The call that has not returned yet.
    pub(super) open_call: Option<String>,
    /// The errors of the last call, with their paths. They are stored only if the function continues.
    failures: Vec<(String, StepError)>,
    /// The [guarded](Options::is_guarded) entries whose work has not begun.
    pub(super) unstarted: Vec<String>,
    /// The number of concurrent steps that are running.
    pub(super) in_flight: usize,
    /// Set if the function is called only to find out where it would wait.
    pub(super) probed: Option<crate::task::probe::Probed>,
    /// The function must continue as soon as its commit is acknowledged.
    pub(super) is_urgent: bool,
    /// The entry that this call of the function is to reach and undo.
    pub(super) undo_target: Option<String>,
    /// The function has called `undo_and_finish`.
    pub(super) is_finishing: bool,
    pub(super) displaced: Vec<Displaced>,
    /// The number of calls that have begun or continued since the function was called.
    pub(super) begun_calls: u64,
    /// The loop whose finished round is being replayed as a check.
    pub(super) replayed_loop: Option<String>,
}

/// How a call finds its entry.
pub(super) enum Found {
    Done(Bytes),
    /// The call has not ended. With its stage, if it has begun.
    Open(Option<Stage>),
}

/// The result of an `added` call that the flow has passed. [`super::Call::added`] makes it `None`.
#[derive(Debug, thiserror::Error)]
#[error("the step was added after the flow had passed it")]
pub(super) struct Skipped;

/// The result of a call that was only looked up, and has not ended.
#[derive(Debug, thiserror::Error)]
#[error("the call has not run: a call of `join` runs only if the closure returns it")]
pub(super) struct Unfinished;

impl State {
    /// Changes an entry's stage.
    pub(super) fn advance(&mut self, path: &str, stage: Stage, needs_ack: bool) {
        self.journal.advance(path, stage);
        self.has_changed = true;
        self.needs_ack |= needs_ack;
    }

    /// Ends the previous call for good, because the function has continued.
    pub(super) fn next_call(&mut self) -> Result<(), Misfit> {
        if self.is_finishing {
            return Err(Misfit::AfterFinish);
        }
        for (path, error) in std::mem::take(&mut self.failures) {
            self.advance(&path, Stage::Failed(error), true);
        }
        self.check_no_open_call()
    }

    pub(super) fn check_no_open_call(&self) -> Result<(), Misfit> {
        self.open_call.clone().map_or(Ok(()), |path| Err(Misfit::Dropped(path)))
    }

    /// Refuses anything new until this executable has once asked for every stored entry. After
    /// that, the calls may come in any order. A flow that undoes its work runs nothing but undos.
    pub(super) fn check_replayed(
        &mut self,
        instead: impl FnOnce() -> String,
    ) -> Result<(), Misfit> {
        if let Some(target) = &self.undo_target {
            return Err(Misfit::UndoMissing { target: target.clone(), instead: instead() });
        }
        if let Some(path) = &self.replayed_loop {
            return Err(Misfit::HashOrder(path.clone()));
        }
        if self.journal.written_here_after().is_none() {
            self.check_all_asked("", instead)?;
            self.journal.adopt();
        }
        Ok(())
    }

    /// Refuses to leave an entry under `prefix` behind, unless the operator has said so.
    pub(super) fn check_all_asked(
        &mut self,
        prefix: &str,
        instead: impl FnOnce() -> String,
    ) -> Result<(), Misfit> {
        let Some(stored) = self.journal.first_unasked(prefix) else { return Ok(()) };
        if !self.cx.shared().accepts_loss {
            let (stored, instead) = (stored.to_owned(), instead());
            return Err(match self.journal.written_here_after() {
                Some(_) => Misfit::OtherBranch { stored, instead },
                None => Misfit::Unasked { stored, instead },
            });
        }
        self.journal.waive_unasked();
        (self.has_changed, self.needs_ack) = (true, true);
        Ok(())
    }

    /// Creates the entry of a call, or of one of its items.
    pub(super) fn create(&mut self, path: &str, (kind, stage): (EntryKind, Stage), of: &Options) {
        self.journal.create(path, kind, stage, of.is_added);
        if of.has_undo && path == of.path {
            self.journal.mark_undo(path);
        }
        if path == of.path {
            self.describe(of);
        }
        self.has_changed = true;
    }

    fn describe(&mut self, call: &Options) {
        let is_once = call.repetition == Repetition::Never;
        self.has_changed |= self.journal.describe(&call.path, &call.label, is_once);
    }

    /// Removes the entries whose work has not begun. Returns whether there were any.
    pub(super) fn withdraw_unstarted(&mut self) -> bool {
        let unstarted = std::mem::take(&mut self.unstarted);
        unstarted.iter().for_each(|path| self.journal.remove(path));
        !unstarted.is_empty()
    }

    /// Runs when the flow ends, because only then has it counted all of its work.
    pub(super) fn warn_of_numbered_work(&self) {
        if self.probed.is_none()
            && let Some(warning) = self.journal.reordered.numbered_work(&self.journal)
        {
            tracing::warn!(target: "handover::task", task = self.cx.name(), "{warning}");
        }
    }

    fn end_call(&mut self, options: &Options, error: Option<&StepError>) {
        self.show_ended(options, error);
        self.open_call = None;
    }
}

impl Engine {
    pub(super) fn new(
        mut journal: Journal,
        cx: Cx,
        yields: mpsc::UnboundedSender<(Yield, oneshot::Sender<()>)>,
        (retry, timeout, uninterrupted_for): (Retry, Option<Duration>, Option<Duration>),
    ) -> Self {
        journal.executable = cx.shared().executable;
        let state = State {
            undo_target: journal.next_undo().map(str::to_owned),
            journal,
            cx,
            has_changed: false,
            needs_ack: false,
            open_call: None,
            failures: Vec::new(),
            unstarted: Vec::new(),
            in_flight: 0,
            probed: None,
            is_urgent: false,
            is_finishing: false,
            displaced: Vec::new(),
            begun_calls: 0,
            replayed_loop: None,
        };
        Self { state: Mutex::new(state), yields, retry, timeout, uninterrupted_for }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn cx(&self) -> Cx {
        self.lock().cx.share()
    }

    /// Ends the task loop's step, and returns in its next step. Never returns if the task stops.
    pub(super) async fn yield_with(&self, reason: Yield) {
        let (resume, resumed) = oneshot::channel();
        if self.yields.send((reason, resume)).is_err() || resumed.await.is_err() {
            pending::<()>().await;
        }
    }

    /// Commits the journal's changes, as firmly as they need.
    pub(super) async fn save(&self) {
        let reason = match &*self.lock() {
            State { needs_ack: true, .. } => Yield::Commit,
            State { has_changed: true, .. } => Yield::Checkpoint,
            _ => return,
        };
        self.yield_with(reason).await;
    }

    /// Like [`Engine::save`], but neither a pause nor a move holds the function afterwards.
    pub(super) async fn save_and_continue(&self) {
        self.lock().is_urgent = true;
        self.save().await;
        self.lock().is_urgent = false;
    }

    /// Drops the function, and calls it again.
    pub(super) async fn restart<T>(&self) -> T {
        self.yield_with(Yield::Restart).await;
        pending().await
    }

    /// Passes an error to the task loop, so that no code of the flow can catch it. The loop goes
    /// back to its last state, so finished steps are saved first.
    pub(super) async fn raise<T>(&self, error: Error) -> T {
        self.save_and_continue().await;
        self.yield_with(Yield::Error(error)).await;
        pending().await
    }

    /// Applies a rule of the journal, and leaves the flow to another build if the rule refuses.
    pub(super) async fn checked<T>(&self, rule: impl FnOnce(&mut State) -> Result<T, Misfit>) -> T {
        let misfit = match rule(&mut self.lock()) {
            Ok(value) => return value,
            Err(misfit) => misfit,
        };
        self.raise(Error::unreadable(misfit)).await
    }

    /// Looks a call up.
    ///
    /// # Errors
    /// The call's stored error, [`Skipped`], or [`Unfinished`] for a peek.
    pub(super) async fn find(&self, options: &Options, kind: EntryKind) -> Result<Found> {
        let path = &options.path;
        self.checked(|state| {
            state.next_call()?;
            let stage = match options.is_peek {
                true => state.journal.stage(path),
                false => state.journal.ask(path, kind)?,
            };
            // A deploy may have renamed the step, or added the undo.
            state.describe(options);
            if options.has_undo && state.journal.mark_undo(path) {
                (state.has_changed, state.needs_ack) = (true, true);
            }
            let is_over = options.is_peek || state.journal.is_undoing();
            let may_skip = options.is_added && state.undo_target.as_ref() != Some(path);
            Ok(match stage {
                Some(Stage::Done(value)) => Ok(Found::Done(value)),
                Some(Stage::Failed(error)) => Err(error.into_fatal()),
                Some(_) if options.is_peek && !may_skip => {
                    Err(Error::from(Unfinished).into_fatal())
                }
                _ if options.is_added && (is_over || state.journal.has_passed(path)) => {
                    Err(Skipped.into())
                }
                stage => Ok(Found::Open(stage)),
            })
        })
        .await
    }

    /// Begins or continues a call that has not ended, and creates the entry `new`.
    pub(super) async fn begin(&self, options: &Options, new: Option<(EntryKind, Stage)>) {
        self.checked(|state| {
            if !options.is_undo {
                state.check_replayed(|| format!("reaches \"{}\"", options.path))?;
            }
            if state.probed.is_some() {
                return Ok(());
            }
            state.begun_calls += 1;
            state.show_begun(options, new.as_ref().map(|(kind, _)| *kind));
            state.open_call = Some(options.path.clone());
            if let Some(new) = new {
                state.create(&options.path, new, options);
                state.needs_ack |= !options.is_cheap();
            }
            Ok(())
        })
        .await;
        self.stop_probe().await;
    }

    /// Creates the missing entries of steps that are about to begin, and commits them if one is
    /// [guarded](Options::is_guarded). Returns `false`, and leaves no guarded entry behind, if a
    /// pause or a move keeps the steps from beginning.
    pub(super) async fn announce(&self, steps: &[(&str, EntryKind, &Options)]) -> bool {
        let longest = steps.iter().filter_map(|(.., options)| options.uninterrupted_for).max();
        let may_begin = || {
            let cx = self.cx();
            cx.may_protect(longest) && !cx.winds_down() && cx.shared().paused_by().is_none()
        };
        if !may_begin() {
            return false;
        }
        {
            let (mut state, mut calls) = (self.lock(), Vec::new());
            for &(path, kind, options) in steps {
                if state.journal.get(path).is_none() {
                    calls.extend((path == options.path).then_some(path));
                    state.create(path, (kind, Stage::Begun(None)), options);
                    state.unstarted.extend(options.is_guarded().then(|| path.to_owned()));
                }
            }
            if calls.len() > 1 {
                state.journal.mark_joined(&calls);
            }
            if state.unstarted.is_empty() {
                return true;
            }
            state.needs_ack = true;
        }
        self.save_and_continue().await;
        if may_begin() {
            self.lock().unstarted.clear();
            return true;
        }
        {
            let mut state = self.lock();
            state.needs_ack |= state.withdraw_unstarted();
        }
        self.save().await;
        false
    }

    /// Leaves it to the task loop to wait for the end of a pause, or to move the flow.
    pub(super) async fn stand_by(&self) {
        match self.cx().winds_down() {
            true => self.raise(Error::moved()).await,
            false => self.yield_with(Yield::Checkpoint).await,
        }
    }

    /// Ends a call with its result, which the next commit carries.
    pub(super) async fn finish(&self, options: &Options, result: Result<Bytes>) {
        let value = self.or_raise(result).await;
        let mut state = self.lock();
        state.advance(&options.path, Stage::Done(value), !options.is_cheap());
        state.end_call(options, None);
    }

    /// Ends a call with an error for the function.
    pub(super) fn fail(&self, options: &Options, kind: StepErrorKind, message: String) -> Error {
        let message = limits::clipped(message, MAX_MESSAGE);
        let error = StepError { step: options.label.clone(), kind, message };
        let mut state = self.lock();
        state.failures.push((options.path.clone(), error.clone()));
        state.end_call(options, Some(&error));
        error.into_fatal()
    }

    pub(super) async fn or_raise<T>(&self, result: Result<T>) -> T {
        match result {
            Ok(value) => value,
            Err(error) => self.raise(error).await,
        }
    }

    /// Decodes a stored value. A build that would lose a part of the value does not fit.
    pub(super) async fn decode<T: Storable>(&self, path: &str, bytes: &[u8]) -> T {
        let value = codec::decode(bytes).map_err(codec::DecodeError::into_cause);
        let loss = dropped::loss::<T>(bytes, Value::State, &Limits::default());
        let source = || format!("the value of \"{path}\"");
        let reordered =
            value.as_ref().map(|it| Reordered::of(it, bytes, source)).unwrap_or_default();
        self.checked(|state| {
            // A set in a loop's value often has one member for each round.
            if state.journal.kind(path) != Some(EntryKind::Repeat) && state.replayed_loop.is_none()
            {
                state.journal.reordered.add(reordered);
            }
            let unreadable = |why| Misfit::Unreadable(path.to_owned(), why);
            let accepts_loss = state.cx.shared().accepts_loss;
            match (loss, state.journal.get_mut(path)) {
                (Some(_), Some(entry)) if accepts_loss => entry.may_lose_fields = true,
                // The advice for args fits, because a flow has no state versions either.
                (Some(loss), Some(entry)) if !entry.may_lose_fields => {
                    return Err(unreadable(loss.told(Value::Args)));
                }
                _ => {}
            }
            value.map_err(unreadable)
        })
        .await
    }

    /// Call it before a stored value is replaced by its successor. A build that cannot carry a part of the value does
    /// not fit.
    pub(super) async fn check_replacing(&self, path: &str, loss: Option<Loss>) {
        let Some(loss) = loss else { return };
        self.checked(|state| {
            let was_accepted = state.journal.get(path).is_some_and(|it| it.may_lose_fields);
            match was_accepted || state.cx.shared().accepts_loss {
                true => Ok(()),
                false => Err(Misfit::Unreadable(path.to_owned(), loss.told(Value::Args))),
            }
        })
        .await;
    }
}

/// Encodes a value for the journal. The error parks the flow.
pub(super) fn encode(value: &impl Serialize) -> Result<Bytes> {
    erased::encode(value, Value::State, &Limits::default())
}
