//! A node's copy of a task's events, which all its subscribers on that node read (Rule 40).

mod source;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use crate::messaging::{Batch, EventPosition, Located, Log};
use crate::mutex::Mutex;
use crate::node::backend::Inner;
use crate::node::backend::task::TaskRef;
use crate::rules::ids::Name;
use crate::rules::time::Time;

/// A new subscriber waits this long to learn the task's last event. After that it begins earlier.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// The newest feed of each name that has subscribers on this node.
#[derive(Default)]
pub(crate) struct Feeds(Mutex<BTreeMap<Name, Weak<Feed>>>);

/// Lives as long as it has a reader.
struct Feed {
    node: Arc<Inner>,
    name: Name,
    buffer: Arc<Buffer>,
    _source: AbortOnDropHandle<()>,
}

/// What the source writes, and the readers read.
#[derive(Default)]
struct Buffer {
    state: Mutex<State>,
    /// A reader wants a new round.
    wanted: Notify,
    /// A round has ended.
    synced: Notify,
}

#[derive(Default)]
struct State {
    /// None until the name has a run.
    run: Option<Uuid>,
    /// None until the source has found the run's events, or knows that there are none yet.
    log: Option<Log>,
    saved: u64,
    /// Each new reader asks for a round, in which the source looks at the task anew.
    wanted_round: u64,
    synced_round: u64,
    /// The last round in which the task's own loop has answered.
    live_round: u64,
    /// The last round whose answer was [`Origin::Current`] or [`Origin::Asleep`]. Only those prove a rollback.
    trusted_round: u64,
    end: Option<End>,
    readers: BTreeMap<u64, Place>,
    /// The number of readers that take only saved events.
    saved_readers: usize,
}

/// Where a batch comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The task's running loop, or the last loop of a run that has ended.
    Current,
    /// A running loop on this node, while the store does not answer. Another node may have replaced it.
    Isolated,
    /// The last loop that gossip knows, which has ended.
    Stopped,
    /// The row of a task that may be running.
    Row,
    /// The checkpoint of a task that slept or was paused after the round had begun. No loop has a later saved event.
    Asleep,
}

/// How a feed has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The log has the run's last events.
    Complete,
    /// The run has emitted nothing that its last node still has.
    Empty,
    /// The run's last events may be missing.
    Incomplete,
    NodeClosed,
}

/// A reader's place in a feed. Its key is the round that it has asked for.
struct Place {
    /// None until the feed has a log, for a reader that begins at the present.
    position: Option<EventPosition>,
    /// The subscriber knows that position, so it must be told if that is rolled back.
    is_known: bool,
    saved_only: bool,
    /// The subscriber has named no run.
    is_by_name: bool,
    /// The feed has changed to another run, and the reader does not know that yet.
    has_lost_run: bool,
    is_done: bool,
    waker: Option<Waker>,
}

/// What a reader gets next.
pub(crate) enum Item {
    Event(EventPosition, Bytes),
    RolledBack(EventPosition),
    Lagged(Option<u64>),
}

/// One subscriber.
pub(crate) struct Reader {
    feed: Arc<Feed>,
    round: u64,
}

impl Reader {
    /// Begins after a position, or else at the present. Cancel-safe.
    pub(crate) async fn open(
        node: &Arc<Inner>,
        task: &TaskRef,
        after: Option<EventPosition>,
        saved_only: bool,
    ) -> Self {
        let place = || Place {
            position: after,
            is_known: after.is_some(),
            saved_only,
            is_by_name: task.uuid().is_none(),
            has_lost_run: false,
            is_done: false,
            waker: None,
        };
        let reader = node.feeds.join(node, task, place());
        let buffer = &reader.feed.buffer;
        // An owner that has just woken from a stall lacks the saved events of its successor.
        let lacks_saved = |log: &Log| {
            let located = after.filter(|it| !log.is_of_another_run(*it)).map(|it| log.locate(it));
            saved_only && matches!(located, Some(Located::RolledBack(_) | Located::Lagged(None)))
        };
        let is_ready = |state: &State| {
            state.synced_round >= reader.round && !state.log.as_ref().is_some_and(lacks_saved)
        };
        let synced = async {
            loop {
                let synced = buffer.synced.notified();
                if buffer.read(|state| is_ready(state) || state.end.is_some()) {
                    break;
                }
                synced.await;
            }
        };
        let _ = timeout(SYNC_TIMEOUT, synced).await;
        if buffer.read(|state| state.end.is_none() && state.log.as_ref().is_some_and(lacks_saved)) {
            // That owner may have stopped since its answer, so only a new round proves the rollback.
            return node.feeds.join(node, task, place());
        }
        let mut state = buffer.state.lock();
        let (last, has_ended) =
            (state.log.as_ref().map(|log| log.position(log.last())), state.end.is_some());
        if let Some(place) = state.readers.get_mut(&reader.round).filter(|_| after.is_none()) {
            (place.position, place.is_done) = (last, has_ended);
        }
        drop(state);
        reader
    }

    /// Where the reader stands. It must be told from now on if that is rolled back.
    pub(crate) fn position(&self) -> Option<EventPosition> {
        let mut state = self.feed.buffer.state.lock();
        let State { log, saved, readers, .. } = &mut *state;
        let place = readers.get_mut(&self.round)?;
        if let Some(log) = log.as_ref().filter(|_| place.saved_only && !place.is_known) {
            place.go_back_to_saved(log, *saved);
        }
        place.is_known |= place.position.is_some();
        place.position
    }

    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        let mut state = self.feed.buffer.state.lock();
        let State { log, saved, trusted_round, end, readers, .. } = &mut *state;
        let Some(place) = readers.get_mut(&self.round).filter(|it| !it.is_done) else {
            return Poll::Ready(None);
        };
        if std::mem::take(&mut place.has_lost_run) {
            (place.position, place.is_done) = (Some(EventPosition::START), !place.is_by_name);
            return Poll::Ready(Some(Item::Lagged(None)));
        }
        let is_final = matches!(end, Some(End::Complete));
        let last = if place.saved_only && !is_final { *saved } else { u64::MAX };
        let trusts_log = *trusted_round >= self.round || is_final;
        if let Some(item) = log.as_ref().and_then(|log| place.advance(log, last, trusts_log)) {
            return Poll::Ready(Some(item));
        }
        let Some(end) = end else {
            place.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        place.is_done = true;
        let may_have_missed = match end {
            End::Complete | End::NodeClosed => false,
            End::Empty => place.is_behind(log.as_ref()),
            End::Incomplete => true,
        };
        Poll::Ready(may_have_missed.then_some(Item::Lagged(None)))
    }
}

impl State {
    /// Whether a reader has a position that the log lacks, and waits for the proof of a rollback.
    fn awaits_proof(&self) -> bool {
        self.log.as_ref().is_some_and(|log| self.unproved_positions().any(|it| !log.has(it)))
    }

    /// The positions of the readers that have come since the last batch that could prove a rollback.
    fn unproved_positions(&self) -> impl Iterator<Item = EventPosition> {
        self.readers.range(self.trusted_round + 1..).filter_map(|(_, place)| place.position)
    }

    /// Forgets the run's events, and begins with those of another run.
    fn change_run(&mut self, run: Uuid) {
        (self.run, self.log, self.saved, self.live_round) = (Some(run), None, 0, 0);
        self.readers.values_mut().for_each(|place| place.has_lost_run = true);
    }

    /// Drops the events beyond the backlog that all readers have had.
    fn trim(&mut self) {
        let positions = self.readers.values().filter_map(|place| place.position);
        let slowest = positions.map(|it| it.number()).min().unwrap_or(u64::MAX);
        self.log.iter_mut().for_each(|log| log.trim(|number, _| number <= slowest));
    }
}

impl Place {
    /// Whether the reader may lack events at the feed's end. The owner can save its last events,
    /// and crash before it reports that.
    fn is_behind(&self, log: Option<&Log>) -> bool {
        log.map_or(self.is_known, |log| self.position.is_some_and(|it| it.number() < log.last()))
    }

    /// A reader that begins at the present may stand behind unsaved events, which can be rolled back.
    fn go_back_to_saved(&mut self, log: &Log, saved: u64) {
        let Some(position) = self.position.as_mut().filter(|_| !self.is_done) else { return };
        let number = match log.locate(*position) {
            Located::Continues => position.number(),
            Located::RolledBack(to) => to,
            Located::Lagged(_) => return,
        };
        *position = log.position(number.min(saved));
    }

    /// Moves on by one item, but not beyond the event `last`.
    fn advance(&mut self, log: &Log, last: u64, trusts_log: bool) -> Option<Item> {
        let position = self.position.as_mut()?;
        let trusts_log = trusts_log || log.is_of_another_run(*position);
        loop {
            let item = match log.locate(*position) {
                Located::Continues => {
                    let next = position.number() + 1;
                    let event = log.get(next).filter(|_| next <= last)?;
                    *position = log.position(next);
                    Item::Event(*position, event.body.clone())
                }
                // The log may be older than the position.
                Located::RolledBack(_) | Located::Lagged(None) if !trusts_log => return None,
                Located::RolledBack(to) => {
                    *position = log.position(to);
                    if !self.is_known {
                        continue;
                    }
                    Item::RolledBack(*position)
                }
                Located::Lagged(missed) => {
                    *position = log.position(log.first());
                    Item::Lagged(missed)
                }
            };
            self.is_known = true;
            return Some(item);
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut state = self.feed.buffer.state.lock();
        let place = state.readers.remove(&self.round);
        state.saved_readers -= usize::from(place.is_some_and(|place| place.saved_only));
    }
}

impl Feeds {
    /// Adds a reader to the feed of the task's run, and asks for a round.
    fn join(&self, node: &Arc<Inner>, task: &TaskRef, mut place: Place) -> Reader {
        let entry = task.entry().filter(|it| !it.state.is_ended());
        let run = task.uuid().or(entry.as_ref().map(|it| it.run.uuid));
        let is_certain = task.uuid().is_some()
            || !entry.as_ref().is_some_and(|it| it.facts().state.may_lose_its_name());
        let mut feeds = self.0.lock();
        let known = feeds.get(&task.name).and_then(Weak::upgrade);
        let fits = |state: &State| {
            state.end.is_none() && (run.is_none() || state.run.is_none() || state.run == run)
        };
        let feed = known.clone().filter(|feed| feed.buffer.read(fits)).unwrap_or_else(|| {
            let buffer = Arc::new(Buffer::default());
            buffer.state.lock().run = run.filter(|_| is_certain);
            let source = source::follow(Arc::clone(node), task.clone(), Arc::clone(&buffer));
            let _source = AbortOnDropHandle::new(node.local.runtime.spawn(source));
            let feed =
                Arc::new(Feed { node: Arc::clone(node), name: task.name.clone(), buffer, _source });
            // A handle of an earlier run must not displace the feed of the present one.
            let is_later = |state: &State| state.end.is_none() && state.run > run;
            if !known.as_ref().is_some_and(|known| known.buffer.read(is_later)) {
                feeds.insert(task.name.clone(), Arc::downgrade(&feed));
            }
            feed
        });
        // Before `known`, whose drop may need the lock.
        drop(feeds);
        let mut state = feed.buffer.state.lock();
        // The source may have changed its run since `fits`.
        place.has_lost_run = task.uuid().zip(state.run).is_some_and(|(own, run)| own != run);
        state.wanted_round += 1;
        let round = state.wanted_round;
        state.saved_readers += usize::from(place.saved_only);
        state.readers.insert(round, place);
        drop(state);
        feed.buffer.wanted.notify_waiters();
        Reader { feed, round }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        let mut feeds = self.node.feeds.0.lock();
        if feeds.get(&self.name).is_some_and(|feed| feed.strong_count() == 0) {
            feeds.remove(&self.name);
        }
    }
}

impl Buffer {
    /// Adds a batch that was asked for in `round`.
    fn absorb(&self, batch: Batch, round: u64, origin: Origin) {
        let mut state = self.state.lock();
        let State { log, saved, live_round, trusted_round, readers, .. } = &mut *state;
        let before = log.as_ref().map(|log| (log.position(log.last()), *saved));
        let log = log.get_or_insert_default();
        // A row may be older than what the readers have. After a failover, so may a sleeper's.
        let must_keep = match origin {
            Origin::Row => Some(log.last()),
            Origin::Asleep => Some(*saved),
            _ => None,
        };
        if must_keep.is_some_and(|number| !log.is_kept_by(&batch.page, number)) {
            return;
        }
        log.absorb(batch.page, 0, Time::ZERO);
        *saved = batch.saved.min(log.last());
        // Without news, the round is for new readers only.
        let has_news = before != Some((log.position(log.last()), *saved));
        let first = if has_news { 0 } else { *trusted_round + 1 };
        match origin {
            Origin::Current => (*live_round, *trusted_round) = (round, round),
            Origin::Isolated => *live_round = round,
            Origin::Asleep => *trusted_round = round,
            Origin::Stopped | Origin::Row => {}
        }
        let mut wakers = Vec::new();
        for (_, place) in readers.range_mut(first..) {
            // Any of these events may have been emitted since the reader has subscribed.
            place.position.get_or_insert(EventPosition::START);
            wakers.extend(place.waker.take());
        }
        if has_news {
            state.trim();
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Changes the state, and wakes the readers.
    fn write(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        let wakers: Vec<_> = state.readers.values_mut().filter_map(|it| it.waker.take()).collect();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// The source has done what it can for this round.
    fn sync(&self, round: u64) {
        self.state.lock().synced_round = round;
        self.synced.notify_waiters();
    }

    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state.lock())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The owner has saved its last event, and has crashed before it could report that.
    #[test]
    fn a_reader_of_saved_events_is_behind_an_event_that_it_has_not_got() {
        let page = json!({"r": 1, "n": 0, "a": [0, 0], "e": [[[3, 0], ["a", "b"]]]});
        let log = Log::of(crate::released::parse(page));
        let mut place = Place {
            position: Some(EventPosition::START),
            is_known: true,
            saved_only: true,
            is_by_name: true,
            has_lost_run: false,
            is_done: false,
            waker: None,
        };
        for saved in [1, 2] {
            while place.advance(&log, saved, true).is_some() {}
            assert_eq!(place.is_behind(Some(&log)), saved == 1);
        }
    }
}
