//! Names that sessions hold: what their readers see.

use std::collections::HashMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::{FutureExt, StreamExt};
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, mpsc};

use super::pulse::Pulse;
use crate::codec::{self, DecodeError};
use crate::error;
use crate::mutex::Mutex;
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::rules::io::Gone;
use crate::rules::lease::Epoch;
use crate::rules::names::{Change, ChangeCause, NameIndex, Reachability, Record};

/// Shared by the control loop and everybody who reads or releases names.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) index: Arc<NameIndex>,
    /// None once the node has closed, which ends their streams.
    watchers: Mutex<Option<Vec<Watcher>>>,
    /// How often changes were told: the book has those of the next time before anybody is told.
    turns: AtomicU64,
    /// Where those are told that wait for something to happen to one name, and how many they are.
    waiting: Mutex<HashMap<Name, (usize, Arc<Notify>)>>,
    /// What guards that were dropped held: as many as there were guards.
    released: Mutex<Vec<(Name, u64)>>,
    has_abandoned_waits: AtomicBool,
    pub(crate) pulse: Pulse,
    /// Of the control loop; all directories of a node have the same.
    wake: Arc<Notify>,
    backlog: usize,
}

impl Directory {
    /// Buffers up to `backlog` changes that a watcher has not read yet.
    pub(crate) fn new(backlog: usize) -> Self {
        Self::waking(Arc::default(), backlog)
    }

    /// One more for the same control loop.
    pub(crate) fn another(&self) -> Self {
        Self::waking(self.wake.clone(), self.backlog)
    }

    fn waking(wake: Arc<Notify>, backlog: usize) -> Self {
        let watchers = Mutex::new(Some(Vec::new()));
        let (book, turns, waiting, released, has_abandoned_waits, pulse) = Default::default();
        Self {
            index: book,
            watchers,
            turns,
            waiting,
            released,
            has_abandoned_waits,
            pulse,
            wake,
            backlog,
        }
    }

    /// A guard is gone; whoever was woken takes the name from [`Self::take_released`].
    pub(crate) fn release(&self, name: Name, born: u64) {
        self.released.lock().push((name, born));
        self.wake.notify_one();
    }

    /// Reports that a caller has stopped waiting for a lock.
    pub(crate) fn abandon_wait(&self) {
        self.has_abandoned_waits.store(true, Ordering::SeqCst);
        self.wake.notify_one();
    }

    /// Whether a caller has stopped waiting for a lock since the last call.
    pub(crate) fn take_abandoned_waits(&self) -> bool {
        self.has_abandoned_waits.swap(false, Ordering::SeqCst)
    }

    /// Returns when something was released in any of them. Cancel-safe; for one waiter.
    pub(crate) async fn released(&self) {
        self.wake.notified().await;
    }

    /// What was released, so many at most; whoever waits for the rest is woken again.
    pub(crate) fn take_released(&self, most: usize) -> Vec<(Name, u64)> {
        let mut released = self.released.lock();
        let left = released.len().saturating_sub(most);
        if left > 0 {
            self.wake.notify_one();
        }
        released.split_off(left)
    }

    /// Something has happened to a name: whoever waits for that looks again.
    pub(crate) fn touch(&self, name: &Name) {
        if let Some((_, waiting)) = self.waiting.lock().get(name) {
            waiting.notify_waiters();
        }
    }

    /// Tells all that has changed in the book since the last time.
    pub(crate) fn tell(&self, changes: Vec<Change>) {
        let waiting = self.waiting.lock();
        if !waiting.is_empty() {
            for (_, told) in changes.iter().filter_map(|change| waiting.get(name_of(change)?)) {
                told.notify_waiters();
            }
        }
        drop(waiting);
        let turn = self.turns.load(Ordering::SeqCst);
        if let Some(watchers) =
            self.watchers.lock().as_mut().filter(|watchers| !watchers.is_empty())
        {
            for change in changes {
                let name = name_of(&change).map(Name::as_str).unwrap_or_default();
                watchers.retain(|watcher| {
                    !name.starts_with(&watcher.prefix) || watcher.tell(turn, &change)
                });
            }
        }
        self.turns.fetch_add(1, Ordering::SeqCst);
    }

    /// Looks at a name whenever something happens to it, until there is something to say. None: the node has closed.
    /// Cancel-safe.
    pub(crate) async fn until<T>(&self, name: &Name, look: impl Fn() -> Option<T>) -> Option<T> {
        let interest = Interest::new(self, name);
        loop {
            let changed = interest.told.notified();
            tokio::pin!(changed);
            // What happens from here on is not missed.
            changed.as_mut().enable();
            if let Some(found) = look() {
                return Some(found);
            }
            if self.watchers.lock().is_none() {
                return None;
            }
            changed.await;
        }
    }

    fn subscribe(&self, prefix: &str, missed: &Arc<AtomicU64>) -> mpsc::Receiver<Told> {
        // With a place for the word that there was none.
        let (changes, told) = mpsc::channel(self.backlog.max(1) + 1);
        if let Some(watchers) = &mut *self.watchers.lock() {
            watchers.retain(|watcher| !watcher.changes.is_closed());
            watchers.push(Watcher { prefix: prefix.to_owned(), changes, missed: missed.clone() });
        }
        told
    }

    /// How much a watcher has missed. From now on it is told everything again.
    fn catch_up(&self, missed: &AtomicU64) -> u64 {
        // Not in the midst of a turn.
        let _told = self.watchers.lock();
        missed.swap(0, Ordering::Relaxed)
    }

    /// Ends all watches and waits, and forgets all names: nobody says any more what becomes of them.
    pub(crate) fn close(&self) {
        self.index.clear();
        self.watchers.lock().take();
        self.waiting.lock().values().for_each(|(_, waiting)| waiting.notify_waiters());
    }

    /// Everything under a prefix, in the order of names.
    pub(crate) fn list(&self, prefix: &str) -> Vec<Registered> {
        let found = self.index.collect(|record| record.name.as_str().starts_with(prefix));
        let mut found: Vec<Registered> = found.into_iter().map(Registered).collect();
        found.sort_unstable_by(|a, b| a.name().as_str().cmp(b.name().as_str()));
        found
    }
}

fn name_of(change: &Change) -> Option<&Name> {
    change.after.as_ref().or(change.before.as_ref()).map(|record| &record.name)
}

/// A change with its sequence number. `None` marks the point at which the buffer overflowed.
type Told = Option<(u64, Change)>;

/// Somebody is told of all changes under a prefix.
#[derive(Debug)]
struct Watcher {
    prefix: String,
    changes: mpsc::Sender<Told>,
    /// The number of changes that did not fit into the buffer. No more are sent until the reader has caught up.
    missed: Arc<AtomicU64>,
}

impl Watcher {
    /// Whether it still reads.
    fn tell(&self, turn: u64, change: &Change) -> bool {
        if self.missed.load(Ordering::Relaxed) == 0 {
            if self.changes.capacity() > 1 {
                return self.changes.try_send(Some((turn, change.clone()))).is_ok();
            }
            // Closed: see below.
            let _ = self.changes.try_send(None);
        }
        self.missed.fetch_add(1, Ordering::Relaxed);
        !self.changes.is_closed()
    }
}

/// Somebody waits for something to happen to a name.
struct Interest<'a> {
    directory: &'a Directory,
    name: &'a Name,
    told: Arc<Notify>,
}

impl<'a> Interest<'a> {
    fn new(directory: &'a Directory, name: &'a Name) -> Self {
        let mut waiting = directory.waiting.lock();
        let (count, told) = waiting.entry(name.clone()).or_default();
        *count += 1;
        Self { directory, name, told: told.clone() }
    }
}

impl Drop for Interest<'_> {
    fn drop(&mut self) {
        let mut waiting = self.directory.waiting.lock();
        if let Some((count, _)) = waiting.get_mut(self.name) {
            *count -= 1;
            if *count == 0 {
                waiting.remove(self.name);
            }
        }
    }
}

/// A snapshot of a registered name, taken at the time of the lookup. Cheap to clone.
#[derive(Clone)]
pub struct Registered(pub(crate) Arc<Record>);

impl Registered {
    /// Returns the registered name.
    pub fn name(&self) -> &Name {
        &self.0.name
    }

    /// Returns the node that holds the name.
    pub fn node(&self) -> &NodeId {
        &self.0.holder.session.node
    }

    /// Returns the session that holds the name.
    pub fn session(&self) -> &SessionId {
        &self.0.holder.session
    }

    /// Returns the registration's epoch, which is higher than the epoch of every previous holder
    /// that this holder knew of. The epoch and the session form a fencing token; see
    /// [`Held::token`](crate::Held::token).
    pub fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    /// Decodes the metadata that the holder attached to the name.
    ///
    /// # Errors
    /// The metadata cannot be deserialized as `M`.
    pub fn meta<M: DeserializeOwned>(&self) -> error::Result<M> {
        codec::decode(self.0.meta.as_ref()).map_err(|error: DecodeError| error.into())
    }

    /// Returns whether this node is currently connected to the holder. If not, the snapshot dates
    /// from before the connection broke, or comes from other nodes. The name stays taken until its
    /// holder is declared dead.
    pub fn is_reachable(&self) -> bool {
        self.0.holder.reachability() == Reachability::Linked
    }
}

impl fmt::Debug for Registered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}, {})", self.name(), self.session(), self.epoch())
    }
}

/// A change to a registered name, as observed by this node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NameEvent {
    /// A free name was registered.
    Registered(Registered),
    /// The holder changed the metadata, got a higher fencing token, or registered the name again.
    Updated(Registered),
    /// The name passed to another session.
    Moved {
        /// The previous registration.
        from: Registered,
        /// The new registration.
        to: Registered,
    },
    /// Two sessions held the name, and one of them lost it. Every node that knew of both
    /// registrations emits this event.
    Conflict {
        /// The registration that won.
        kept: Registered,
        /// The registration that lost.
        lost: Registered,
    },
    /// The name is free, because its holder released it.
    Released(Registered),
    /// The name is free, because its holder is gone or has left the name's scope.
    HolderGone {
        /// The registration that ended.
        was: Registered,
        /// Why the holder is gone.
        why: Gone,
    },
    /// The receiver was too slow and missed events. This event carries the current state instead.
    Lagged {
        /// The number of missed changes.
        missed: u64,
        /// The current registrations under the watched prefix.
        names: Vec<Registered>,
    },
}

impl NameEvent {
    fn of(Change { before, after, cause: why }: Change) -> Option<Self> {
        let (before, after) = (before.map(Registered), after.map(Registered));
        Some(match (before, after, why) {
            (None, None, _) => return None,
            (None, Some(new), _) => Self::Registered(new),
            (Some(old), None, ChangeCause::HolderGone(why)) => Self::HolderGone { was: old, why },
            (Some(old), None, _) => Self::Released(old),
            (Some(old), Some(new), _) if old.session() == new.session() => Self::Updated(new),
            (Some(lost), Some(kept), ChangeCause::Conflict) => Self::Conflict { kept, lost },
            (Some(from), Some(to), _) => Self::Moved { from, to },
        })
    }
}

/// What a watcher was told at once, which changes that are told later may be in.
#[derive(Debug)]
struct Snapshot {
    /// The last turn of which that may be so.
    upto: u64,
    names: HashMap<Name, Registered>,
}

impl Snapshot {
    fn of(directory: &Directory, names: &[Registered]) -> Self {
        let names = names.iter().map(|it| (it.name().clone(), it.clone())).collect();
        Self { upto: directory.turns.load(Ordering::SeqCst), names }
    }

    /// Applies a change if it follows from the known record, and returns whether it did.
    fn take(&mut self, name: &Name, change: &Change) -> bool {
        let which = |record: &Arc<Record>| (Arc::as_ptr(&record.holder), record.seq);
        let known = self.names.get(name).map(|known| which(&known.0));
        // What a holder had that was gone by then was left out.
        let free = |before: &Arc<Record>| known.is_none() && before.holder.is_gone();
        let taken = change.after.is_some() && change.before.as_ref().is_some_and(free);
        let continues = known == change.before.as_ref().map(which);
        let is_new = change.cause == ChangeCause::Conflict || continues || taken;
        if is_new {
            match &change.after {
                Some(after) => self.names.insert(name.clone(), Registered(after.clone())),
                None => self.names.remove(name),
            };
        }
        is_new
    }
}

/// The endless stream of name events that `Names::watch` returns. Its buffer is bounded, so a slow
/// receiver gets [`NameEvent::Lagged`] and never blocks the node. Cancel-safe.
#[derive(Debug)]
pub struct NameWatch {
    directory: Arc<Directory>,
    prefix: String,
    changes: mpsc::Receiver<Told>,
    missed: Arc<AtomicU64>,
    /// After it was too slow.
    snapshot: Option<Snapshot>,
}

impl NameWatch {
    pub(crate) fn new(directory: Arc<Directory>, prefix: String) -> Self {
        let missed = Arc::default();
        let changes = directory.subscribe(&prefix, &missed);
        Self { directory, prefix, changes, missed, snapshot: None }
    }

    /// Waits for an event, and returns it with those that have arrived by then, up to `most` in
    /// all. Returns `None` once the node has closed. Cancel-safe.
    pub async fn batch(&mut self, most: usize) -> Option<Vec<NameEvent>> {
        let mut events = vec![self.next().await?];
        while events.len() < most
            && let Some(Some(event)) = self.next().now_or_never()
        {
            events.push(event);
        }
        Some(events)
    }
}

impl Stream for NameWatch {
    type Item = NameEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<NameEvent>> {
        loop {
            let Some(told) = ready!(self.changes.poll_recv(cx)) else { return Poll::Ready(None) };
            let Some((turn, change)) = told else {
                let missed = self.directory.catch_up(&self.missed);
                let names = self.directory.list(&self.prefix);
                self.snapshot = Some(Snapshot::of(&self.directory, &names));
                return Poll::Ready(Some(NameEvent::Lagged { missed, names }));
            };
            let Some(name) = name_of(&change).cloned() else { continue };
            self.snapshot.take_if(|snapshot| turn > snapshot.upto);
            if self.snapshot.as_mut().is_none_or(|snapshot| snapshot.take(&name, &change))
                && let Some(event) = NameEvent::of(change)
            {
                return Poll::Ready(Some(event));
            }
        }
    }
}
