//! The registered names of one scope, as the control loop and their readers share them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use super::Registered;
use super::followers::Followers;
use super::pulse::Pulse;
use super::selection::Selection;
use crate::mutex::Mutex;
use crate::rules::ids::Name;
use crate::rules::names::{Change, NameIndex};

/// Shared by the control loop and everybody who reads or releases names.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) index: Arc<NameIndex>,
    pub(super) followers: Followers,
    is_closed: AtomicBool,
    /// Where those are told that wait for something to happen to one name, and how many they are.
    waiting: Mutex<HashMap<Name, (usize, Arc<Notify>)>>,
    /// What guards that were dropped held: as many as there were guards.
    released: Mutex<Vec<(Name, u64)>>,
    has_abandoned_waits: AtomicBool,
    pub(crate) pulse: Pulse,
    /// Of the control loop; all directories of a node have the same.
    wake: Arc<Notify>,
    pub(super) backlog: usize,
}

impl Directory {
    /// Buffers up to `backlog` changes that a follower has not read yet.
    pub(crate) fn new(backlog: usize) -> Self {
        Self::waking(Arc::default(), backlog)
    }

    /// One more for the same control loop.
    pub(crate) fn another(&self) -> Self {
        Self::waking(self.wake.clone(), self.backlog)
    }

    fn waking(wake: Arc<Notify>, backlog: usize) -> Self {
        let (index, is_closed, waiting, released, has_abandoned_waits, pulse) = Default::default();
        Self {
            index,
            followers: Followers::default(),
            is_closed,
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

    /// Lets followers look up a name that is in a conflict, which may last until a holder is declared dead.
    pub(crate) fn note_conflict(&self, name: &Name) {
        self.followers.tell(std::iter::once(name));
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
        self.followers.tell(changes.iter().filter_map(name_of));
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
            if self.is_closed() {
                return None;
            }
            changed.await;
        }
    }

    /// Whether the node has closed, or has left the scope.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Ends all streams and waits, and forgets all names: nobody says any more what becomes of them.
    pub(crate) fn close(&self) {
        // First, or a follower would report the forgotten names as free.
        self.followers.close();
        self.index.clear();
        self.is_closed.store(true, Ordering::SeqCst);
        self.waiting.lock().values().for_each(|(_, waiting)| waiting.notify_waiters());
    }

    /// Everything under a prefix, in the order of names.
    pub(crate) fn list(&self, prefix: &str) -> Vec<Registered> {
        Selection::prefix(prefix).list(&self.index)
    }
}

fn name_of(change: &Change) -> Option<&Name> {
    change.after.as_ref().or(change.before.as_ref()).map(|record| &record.name)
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
