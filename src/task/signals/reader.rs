//! A running task's copy of its inbox, and the background work that keeps the copy current.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{FirstOf, is_full};
use crate::error::{Error, Result, one_line};
use crate::rules::backoff::Backoff;
use crate::rules::claim::{Claim, Spec};
use crate::rules::ids::Name;
use crate::rules::inbox::{MAX_AWAITED, SignalFilter, SignalMarks, StoredSignal};
use crate::rules::limits;
use crate::store::client::Client;
use crate::store::{Action, Command};

const REQUEST_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(500));
/// The store is read at this interval even if no poll has reported a signal.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);

/// The place where the signals of runs wait. Errors are sentences for the operator.
#[async_trait]
pub(crate) trait Inboxes: Send + Sync {
    /// Returns the wanted signals, the oldest first.
    async fn fetch(&self, of: &Spec, filter: SignalFilter) -> Result<Vec<StoredSignal>, String>;

    async fn consume(&self, of: &Spec, ids: &[i64]) -> Result<(), String>;

    /// Names the unconsumed signals that count as read if the run ends now. Returns once the run may
    /// end. A store learns of them through the task's `RowLease` instead.
    async fn note_last_reads(&self, _of: &Spec, _ids: Vec<i64>) {}

    /// Whether a task on the nodes keeps signals of this name or run, which a store would lack.
    fn has_signals_of(&self, _task: &Name, _run: Option<uuid::Uuid>) -> bool {
        false
    }

    /// Completes when a fetch may find a wanted signal. Cancel-safe.
    async fn changed(&self, of: &Spec, filter: SignalFilter);
}

#[async_trait]
impl Inboxes for Client {
    async fn fetch(&self, of: &Spec, filter: SignalFilter) -> Result<Vec<StoredSignal>, String> {
        let known = Vec::from_iter(filter.known);
        self.signals(&of.name, of.run.uuid, known).await.map_err(|error| error.to_string())
    }

    async fn consume(&self, of: &Spec, ids: &[i64]) -> Result<(), String> {
        self.ask(Command::new(of.name.clone(), of.run.uuid, Action::Consume(ids.to_vec()))).await;
        Ok(())
    }

    /// The node's polls report new signals through [`Reader::refresh`].
    async fn changed(&self, _: &Spec, _: SignalFilter) {
        sleep(REVIEW_INTERVAL).await;
    }
}

/// The facts about a task's signals that `why` needs.
#[derive(Clone, Debug, Default)]
pub(crate) struct SignalFacts {
    /// The signals that end the wait between two steps.
    pub(crate) awaited: Vec<Name>,
    /// The unread signals whose values the task could not decode, each with the reason.
    pub(crate) unreadable: Vec<(Name, String)>,
    /// The inbox refuses signals, although the task waits for one.
    pub(crate) is_full: bool,
    /// Why the last request to the inbox has failed.
    pub(crate) trouble: Option<String>,
}

#[derive(Clone, Default)]
pub(crate) struct Reader(watch::Sender<State>);

#[derive(Default)]
struct State {
    /// The fetched signals that the inbox has not consumed, in order.
    fetched: Vec<StoredSignal>,
    unreadable: BTreeMap<i64, (Name, String)>,
    /// The marks of the task's newest state, including the present step.
    marks: SignalMarks,
    has_read: bool,
    /// The reads that a durable checkpoint has recorded.
    durable: BTreeSet<i64>,
    /// Fetches are numbered: the last that was requested, that a read must wait for, and that has ended.
    requested: u64,
    required: u64,
    answered: u64,
    trouble: Option<String>,
}

impl State {
    fn unread(&self) -> impl Iterator<Item = &StoredSignal> {
        let read: BTreeSet<i64> = self.marks.read.iter().copied().collect();
        self.fetched.iter().filter(move |signal| !read.contains(&signal.id))
    }

    fn consumable(&self) -> impl Iterator<Item = i64> {
        self.fetched.iter().map(|signal| signal.id).filter(|id| self.durable.contains(id))
    }

    fn filter(&self) -> SignalFilter {
        let known = self.fetched.iter().map(|signal| signal.id).collect();
        SignalFilter { known, redeliver: self.marks.redeliver.clone() }
    }

    const fn is_loaded(&self) -> bool {
        self.answered > 0 && self.answered >= self.required
    }
}

impl Reader {
    /// Marks the oldest unread signal that decodes as read.
    pub(super) fn read<T>(&self, signals: &FirstOf<T>) -> Option<(StoredSignal, T)> {
        self.start();
        // The decoders are the user's code, so they run without the lock.
        let unread: Vec<StoredSignal> = self.0.borrow().unread().cloned().collect();
        for signal in unread {
            match signals.decode(&signal) {
                Some(Ok(value)) if self.mark_read(signal.id) => return Some((signal, value)),
                Some(Err(why)) => self.mark_unreadable(signal, &why),
                _ => {}
            }
        }
        None
    }

    fn mark_read(&self, id: i64) -> bool {
        self.0.send_if_modified(|State { fetched, marks, has_read, unreadable, .. }| {
            if marks.read.contains(&id) {
                return false;
            }
            marks.record_read(id, |old| fetched.iter().any(|signal| signal.id == old));
            unreadable.remove(&id);
            *has_read = true;
            true
        })
    }

    fn mark_unreadable(&self, StoredSignal { id, name, .. }: StoredSignal, why: &str) {
        let why = limits::clipped(one_line(why), Claim::MAX_NOTE);
        let entry = (name.clone(), why.clone());
        if self.0.send_if_modified(|state| state.unreadable.insert(id, entry).is_none()) {
            tracing::warn!(target: "handover::task", signal = ?name, "a signal does not fit the task's type, and stays unread: {why}");
        }
    }

    /// Lets these signals end the wait that follows the present step.
    pub(super) fn await_after_step(&self, mut names: Vec<Name>) -> Result<()> {
        names.extend(self.awaited());
        names.sort_unstable_by(|a, b| a.as_str().cmp(b.as_str()));
        names.dedup();
        if names.len() > MAX_AWAITED {
            return Err(Error::fatal(format!(
                "a step can wait for {MAX_AWAITED} signal names at most: use one name, and put the rest into the value"
            )));
        }
        self.0.send_modify(|state| state.marks.awaited = names);
        Ok(())
    }

    /// The signals that the last step has looked for in vain.
    pub(crate) fn awaited(&self) -> Vec<Name> {
        self.0.borrow().marks.awaited.clone()
    }

    /// Completes when a readable signal with one of these names is unread. Cancel-safe.
    pub(crate) async fn arrived(&self, names: &[Name]) {
        self.start();
        self.until(|state| {
            state
                .unread()
                .any(|it| names.contains(&it.name) && !state.unreadable.contains_key(&it.id))
        })
        .await;
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.0.borrow().is_loaded()
    }

    pub(super) async fn loaded(&self) {
        self.until(State::is_loaded).await;
    }

    /// Requests the first fetch. A task that never looks for signals asks no inbox.
    fn start(&self) {
        self.0.send_if_modified(|state| {
            let is_first = state.requested == 0;
            state.requested += u64::from(is_first);
            is_first
        });
    }

    /// Requests a fetch, if the task has looked for signals.
    pub(crate) fn refresh(&self) {
        self.0.send_modify(|state| state.requested += u64::from(state.requested > 0));
    }

    /// Requests a fetch, for which the next read waits if it finds no signal.
    pub(crate) fn invalidate(&self) {
        self.0.send_modify(|state| {
            state.requested += 1;
            state.required = state.requested;
        });
    }

    pub(crate) fn begin_step(&self) {
        self.0.send_if_modified(|state| {
            (state.has_read, state.marks.awaited) = (false, Vec::new());
            false
        });
    }

    /// Whether the present or last step has read a signal.
    pub(crate) fn has_read(&self) -> bool {
        self.0.borrow().has_read
    }

    /// The marks for a checkpoint of the newest state.
    pub(crate) fn marks(&self) -> Option<Arc<SignalMarks>> {
        let marks = &self.0.borrow().marks;
        (*marks != SignalMarks::default()).then(|| Arc::new(marks.clone()))
    }

    /// Goes back to the marks of a checkpoint.
    pub(crate) fn restore(&self, marks: Option<&SignalMarks>) {
        self.0.send_modify(|state| state.marks = marks.cloned().unwrap_or_default());
    }

    /// The checkpoint with these marks is durable, so the inbox may consume its reads.
    pub(crate) fn confirm(&self, marks: &SignalMarks) {
        self.0.send_modify(|state| state.durable = marks.read.iter().copied().collect());
    }

    /// The reads of a state that the inbox may not have consumed.
    pub(crate) fn unconsumed(&self, marks: &SignalMarks) -> Vec<i64> {
        let state = self.0.borrow();
        let is_open = |id: &i64| state.answered == 0 || state.fetched.iter().any(|it| it.id == *id);
        marks.read.iter().copied().filter(is_open).collect()
    }

    /// Whether the task may sleep in the store. A store would wake it at once for a signal that is
    /// unreadable, or that is read and not yet consumed.
    pub(crate) fn may_rest(&self, is_awaiting: bool) -> bool {
        let state = self.0.borrow();
        let is_awaited = |signal: &StoredSignal| state.marks.awaited.contains(&signal.name);
        state.unread().count() == state.fetched.len()
            && !(is_awaiting && state.fetched.iter().any(is_awaited))
    }

    pub(crate) fn facts(&self) -> SignalFacts {
        let state = self.0.borrow();
        SignalFacts {
            awaited: state.marks.awaited.clone(),
            unreadable: state.unreadable.values().cloned().collect(),
            is_full: !state.marks.awaited.is_empty() && is_full(state.unread()),
            trouble: state.trouble.clone(),
        }
    }

    /// Talks to the inbox, for ever. One request at a time, so that no fetch overtakes a consumption.
    pub(crate) async fn synchronize(self, inboxes: Arc<dyn Inboxes>, spec: Spec) {
        self.until(|state| state.requested > 0).await;
        let mut backoff = REQUEST_BACKOFF;
        loop {
            let trouble = self.exchange(&*inboxes, &spec).await.err();
            let has_failed = trouble.is_some();
            self.0.send_modify(|state| state.trouble = trouble);
            if has_failed {
                sleep(backoff.next_delay()).await;
                continue;
            }
            backoff.reset();
            let filter = self.0.borrow().filter();
            let has_work =
                |it: &State| it.requested > it.answered || it.consumable().next().is_some();
            tokio::select! {
                biased;
                () = self.until(has_work) => {}
                () = inboxes.changed(&spec, filter) => self.refresh(),
            }
        }
    }

    async fn exchange(&self, inboxes: &dyn Inboxes, spec: &Spec) -> Result<(), String> {
        let due = {
            let state = self.0.borrow();
            (state.requested > state.answered).then(|| (state.requested, state.filter()))
        };
        if let Some((number, filter)) = due {
            let news = inboxes.fetch(spec, filter).await?;
            self.0.send_modify(|state| {
                state.fetched.extend(news);
                state.answered = number;
            });
        }
        let ids: Vec<i64> = self.0.borrow().consumable().collect();
        if !ids.is_empty() {
            inboxes.consume(spec, &ids).await?;
            self.0.send_modify(|state| state.fetched.retain(|signal| !ids.contains(&signal.id)));
        }
        Ok(())
    }

    async fn until(&self, holds: impl FnMut(&State) -> bool) {
        // `self` is a sender, so the channel stays open.
        let _ = self.0.subscribe().wait_for(holds).await;
    }
}
