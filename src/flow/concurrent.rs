//! Runs the items of `all`, or the steps of a join, side by side. Each has attempts of its own.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use super::call::Options;
use super::engine::{Engine, MAX_MESSAGE, Yield, encode};
use super::journal::{EntryKind, Failures, Stage};
use super::{StepCx, StepError};
use crate::clock::ms;
use crate::error::{Error, Result, one_line};
use crate::messaging::AttemptEvents;
use crate::rules::claim::Claim;
use crate::rules::limits;
use crate::task::Wait;

/// This minimum keeps an item from failing in a busy loop.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);

/// One attempt. It yields the value for the journal, and the value for the caller.
pub(super) type Attempt<'a, T> = BoxFuture<'a, Result<(Bytes, T)>>;

/// The user's code for one item.
pub(super) enum Work<'a, T> {
    /// Only a new call of the flow's function provides a second attempt.
    Once(Box<dyn FnOnce(StepCx) -> Attempt<'a, T> + Send + 'a>),
    Repeatable(Box<dyn FnMut(StepCx) -> Attempt<'a, T> + Send + 'a>),
}

/// An item or a step that has not ended.
pub(super) struct Item<'a, 'o, T> {
    /// Its place in the caller's list.
    index: usize,
    path: String,
    /// How errors and the log name it.
    label: String,
    kind: EntryKind,
    options: &'o Options,
    /// `None` when the work has been used up.
    work: Option<Work<'a, T>>,
    /// A copy of what the journal has.
    failures: Option<Box<Failures>>,
}

/// What follows an item's last failed attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnFailure {
    /// No further attempt begins.
    Stop,
    /// The item's result is stored as `Err`.
    Continue,
}

impl<'a, 'o, T> Item<'a, 'o, T> {
    pub(super) fn new(
        index: usize,
        (path, label): (String, String),
        (kind, work): (EntryKind, Work<'a, T>),
        options: &'o Options,
    ) -> Self {
        Self { index, path, label, kind, options, work: Some(work), failures: None }
    }

    fn retry_at(&self) -> u64 {
        self.failures.as_ref().map_or(0, |it| it.retry_at)
    }

    /// A wait for a child can be dropped, and does not keep the flow from moving.
    fn is_work(&self) -> bool {
        self.kind != EntryKind::Child
    }

    fn start(&mut self, s: StepCx) -> Attempt<'a, T> {
        match self.work.take() {
            Some(Work::Once(work)) => work(s),
            Some(Work::Repeatable(mut work)) => {
                let attempt = work(s);
                self.work = Some(Work::Repeatable(work));
                attempt
            }
            None => Box::pin(async { Err(Error::retry("the item has no work left")) }),
        }
    }

    /// The error with which the task loop waits for this item's next attempt.
    fn backoff(&self, now_ms: u64) -> Error {
        let delay = Duration::from_millis(self.retry_at().saturating_sub(now_ms));
        match self.failures.as_deref() {
            Some(Failures { error, is_requested: true, .. }) => {
                Error::retry_after_because(delay, error.clone())
            }
            Some(Failures { error, count, .. }) => Error::counted(error.clone(), *count, delay),
            None => Error::moved(),
        }
    }
}

impl Engine {
    /// Runs the items, `at_once` at a time, and stores their results. An item keeps its place while
    /// it waits for its next attempt, so an outage is met by `at_once` items only.
    ///
    /// Returns the items that have ended, by index. Others remain only after [`OnFailure::Stop`].
    pub(super) async fn run_items<T>(
        self: &Arc<Self>,
        items: Vec<Item<'_, '_, T>>,
        at_once: usize,
        on_failure: OnFailure,
    ) -> Vec<(usize, Result<T, StepError>)> {
        let (mut queued, mut admitted) = (VecDeque::from(items), Vec::new());
        let (mut running, mut working, mut ended) = (FuturesUnordered::new(), 0, Vec::new());
        let (mut failed, mut has_moved, mut has_news) = (Vec::new(), false, false);
        for item in &mut queued {
            item.failures = self.lock().journal.get(&item.path).and_then(|it| it.failures.clone());
        }
        self.save().await;
        loop {
            let shared = Arc::clone(self.cx().shared());
            let (now_ms, pause) = (self.cx().wall_ms(), shared.paused_by());
            let is_paused = pause.is_some();
            let is_due = |item: &Item<'_, '_, T>| item.retry_at() <= now_ms;
            let is_leaving = has_moved || self.cx().winds_down();
            let needs_restart = admitted.iter().any(|item| is_due(item) && item.work.is_none());
            let may_begin = failed.is_empty() && !is_leaving && !needs_restart && !is_paused;
            if may_begin {
                let free = at_once.max(1).saturating_sub(running.len() + admitted.len());
                admitted.extend(queued.drain(..free.min(queued.len())));
                let due = admitted.iter().filter(|item| is_due(item));
                let steps = Vec::from_iter(due.map(|it| (it.path.as_str(), it.kind, it.options)));
                self.lock().in_flight = working;
                if !steps.is_empty() && !self.announce(&steps).await {
                    continue;
                }
                for item in admitted.extract_if(.., |item| is_due(item)) {
                    working += usize::from(item.is_work());
                    running.push(self.attempt_item(item));
                }
            }
            self.lock().in_flight = working;
            let is_left = !admitted.is_empty() || !queued.is_empty();
            if working == 0 {
                if !failed.is_empty() || (running.is_empty() && !is_left && !has_moved) {
                    break;
                }
                if is_leaving {
                    return self.raise(Error::moved()).await;
                }
                if is_paused && is_left {
                    self.stand_by().await;
                    continue;
                }
                if let Some(next) = admitted.iter().min_by_key(|item| item.retry_at())
                    && (needs_restart || running.is_empty())
                {
                    return self.raise(next.backoff(now_ms)).await;
                }
            }
            if std::mem::take(&mut has_news) && self.lock().has_changed {
                self.yield_with(Yield::Checkpoint).await;
            }
            let next_retry = admitted.iter().map(Item::retry_at).min().filter(|_| may_begin);
            let delay = next_retry.map(|at| at.saturating_sub(self.cx().wall_ms()));
            let first = tokio::select! {
                biased;
                Some(attempt) = running.next() => attempt,
                () = sleep(Duration::from_millis(delay.unwrap_or(0))), if delay.is_some() => continue,
                () = shared.pause_changed(pause.as_ref()), if is_paused && is_left => continue,
                else => continue,
            };
            // Items that have ended together share the next commit.
            let others = std::iter::from_fn(|| running.next().now_or_never().flatten());
            for (mut item, result, events) in Vec::from_iter([first].into_iter().chain(others)) {
                (working, has_news) = (working - usize::from(item.is_work()), true);
                let before = ended.len();
                match result {
                    Ok((stored, value)) => {
                        self.store_result(&item, stored);
                        ended.push((item.index, Ok(value)));
                    }
                    Err(error) if error.is_stuck() => return self.raise(error).await,
                    Err(error) if error.is_moved() => has_moved = true,
                    Err(error) => match self.count_failure(&mut item, &error) {
                        None => admitted.push(item),
                        Some(error) if on_failure == OnFailure::Continue => {
                            let stored = self.or_raise(encode(&Err::<(), _>(&error))).await;
                            self.store_result(&item, stored);
                            ended.push((item.index, Err(error)));
                        }
                        Some(error) => {
                            ended.push((item.index, Err(error)));
                            failed.push(item);
                        }
                    },
                }
                if ended.len() > before {
                    shared.inbox.serving_state().keep_events(events.id);
                }
            }
        }
        drop(running);
        // A retry of the run gives each item all of its attempts again.
        for item in failed.iter().chain(&admitted).chain(&queued) {
            let mut state = self.lock();
            let had = state.journal.get_mut(&item.path).and_then(|entry| entry.failures.take());
            state.has_changed |= had.is_some();
        }
        self.cx().join().await;
        ended.sort_by_key(|(index, _)| *index);
        ended
    }

    async fn attempt_item<'a, 'o, T>(
        self: &Arc<Self>,
        mut item: Item<'a, 'o, T>,
    ) -> (Item<'a, 'o, T>, Result<(Bytes, T)>, AttemptEvents) {
        let number = item.failures.as_ref().map_or(0, |it| it.count).saturating_add(1);
        let (options, path) = (item.options, item.path.clone());
        let cx = self.cx();
        let _joined = (path == options.path).then(|| cx.waiting(Wait::Joined));
        let events = cx.shared().inbox.serving_state().begin_attempt();
        let result =
            self.attempt(options, &path, (number, Some(events.id)), |s| item.start(s)).await;
        (item, result, events)
    }

    fn store_result<T>(&self, item: &Item<'_, '_, T>, value: Bytes) {
        let mut state = self.lock();
        state.advance(&item.path, Stage::Done(value), true);
        if item.path == item.options.path {
            state.show_ended(item.options, None);
        }
    }

    /// Plans an item's next attempt, or returns its error if it has none left.
    fn count_failure<T>(&self, item: &mut Item<'_, '_, T>, error: &Error) -> Option<StepError> {
        let cx = self.cx();
        // A partial result has reset the journal's count.
        let before =
            self.lock().journal.get(&item.path)?.failures.as_ref().map_or(0, |it| it.count);
        let attempt = before.saturating_add(1);
        if let Some((kind, message)) = self.last_failure(item.options, error, attempt) {
            let message = limits::clipped(message, MAX_MESSAGE);
            return Some(StepError { step: item.label.clone(), kind, message });
        }
        let hash = xxh3_64(cx.effect_key(&item.path, attempt).as_bytes());
        let backoff = self.policy(item.options).delay(attempt, hash as f64 / u64::MAX as f64);
        let delay = error.requested_delay().or(backoff).unwrap_or_default().max(MIN_RETRY_DELAY);
        let is_requested = error.requested_delay().is_some();
        let text = limits::clipped(format!("step \"{}\": {error}", item.label), Claim::MAX_NOTE);
        if !is_requested {
            tracing::warn!(
                target: "handover::task", error = one_line(&text), attempts = attempt, ?delay, "an attempt failed"
            );
        }
        item.failures = Some(Box::new(Failures {
            count: if is_requested { before } else { attempt },
            retry_at: cx.wall_ms().saturating_add(ms(delay)),
            is_requested,
            error: text,
        }));
        let mut state = self.lock();
        state.has_changed = true;
        state.journal.get_mut(&item.path)?.failures.clone_from(&item.failures);
        None
    }
}
