//! The stream of each change of a name, with its cause.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;

use super::directory::name_of;
use super::{Directory, Registered, Selection};
use crate::rules::ids::Name;
use crate::rules::io::Gone;
use crate::rules::names::{Change, ChangeCause, Record};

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

/// The names of a `NameEvent::Lagged`, which may already include changes that arrive later.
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
        // The snapshot omits the names of holders that were gone by then.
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
    selection: Selection,
    changes: mpsc::Receiver<Told>,
    missed: Arc<AtomicU64>,
    /// After it was too slow.
    snapshot: Option<Snapshot>,
}

impl NameWatch {
    pub(crate) fn new(directory: Arc<Directory>, selection: Selection) -> Self {
        let missed = Arc::<AtomicU64>::default();
        // One more place, for the mark of an overflow.
        let (sender, changes) = mpsc::channel(directory.backlog.max(1) + 1);
        if let Some(watchers) = &mut *directory.watchers.lock() {
            watchers.retain(|watcher| !watcher.changes.is_closed());
            let (selection, missed) = (selection.clone(), missed.clone());
            watchers.push(Watcher { selection, changes: sender, missed });
        }
        Self { directory, selection, changes, missed, snapshot: None }
    }

    /// Returns the number of missed changes, and lets the control loop send changes again.
    fn catch_up(&self) -> u64 {
        // The lock keeps this out of the middle of a turn.
        let _watchers = self.directory.watchers.lock();
        self.missed.swap(0, Ordering::Relaxed)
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
                let missed = self.catch_up();
                let names = self.selection.list(&self.directory.index);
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

/// A change with its sequence number. `None` marks the point at which the buffer overflowed.
type Told = Option<(u64, Change)>;

/// The control loop's end of a [`NameWatch`].
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) selection: Selection,
    changes: mpsc::Sender<Told>,
    /// The number of changes that did not fit into the buffer. No more are sent until the reader has caught up.
    missed: Arc<AtomicU64>,
}

impl Watcher {
    /// Buffers a change, and returns whether the stream still exists.
    pub(super) fn tell(&self, turn: u64, change: &Change) -> bool {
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
