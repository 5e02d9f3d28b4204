//! Names: who runs what, as far as this node knows. Lookups are answered from memory and never wait.

mod compact;
mod directory;
mod entry;
mod followers;
mod holders;
mod pulse;
mod registered;
mod retired;
mod selection;
mod watch;

pub(crate) use directory::Directory;
pub use entry::{Entry, TaskState};
pub use holders::Holders;
pub use registered::Registered;
pub(crate) use selection::Selection;
pub use watch::{TaskEvent, Watch};

use std::collections::hash_map::RandomState;

use dashmap::DashMap;
use tokio::sync::broadcast;

use crate::mutex::Mutex;
use crate::rules::claim::Claim;
use crate::rules::ids::Name;
use crate::waiters::{Changes, Waiters};
pub(crate) use watch::Change;

/// Fixed, so that a replayed run visits the shards in the same order.
const SHARDS: usize = 16;

/// The map behind `whereis`, written by the control loop alone.
#[derive(Debug)]
pub(crate) struct Registry {
    /// Boxed: up to half of a hash map is empty.
    entries: DashMap<Name, Box<compact::Compact>, RandomState>,
    holders: Mutex<compact::Holders>,
    retired: retired::Retired,
    /// None once the node has closed, which ends the watchers' streams.
    changes: Mutex<Option<broadcast::Sender<Change>>>,
    waiters: Waiters,
}

impl Registry {
    /// Buffers up to `backlog` changes that a watcher has not read yet.
    pub(crate) fn new(backlog: usize) -> Self {
        Self {
            entries: DashMap::with_capacity_and_hasher_and_shard_amount(
                0,
                RandomState::new(),
                SHARDS,
            ),
            holders: Mutex::default(),
            retired: retired::Retired::default(),
            changes: Mutex::new(Some(broadcast::channel(backlog.max(1)).0)),
            waiters: Waiters::new(),
        }
    }

    /// What is known of a name.
    pub(crate) fn get(&self, name: &Name) -> Option<Entry> {
        self.live(name).or_else(|| self.retired.get(name))
    }

    fn live(&self, name: &Name) -> Option<Entry> {
        self.entries.get(name).map(|entry| entry.unpack(name))
    }

    /// The tasks under a prefix that are in gossip or have left it lately, in the order of names.
    pub(crate) fn list(&self, prefix: &str) -> Vec<Entry> {
        let mut found = self.in_gossip(prefix);
        found.extend(self.retired.recent(prefix));
        // Stable, so that the entry from gossip stays.
        found.sort_by(|a, b| a.name.as_str().cmp(b.name.as_str()));
        found.dedup_by(|a, b| a.name == b.name);
        found
    }

    /// The tasks under a prefix that are in gossip, in the order of names.
    pub(crate) fn in_gossip(&self, prefix: &str) -> Vec<Entry> {
        let mut found: Vec<Entry> = self
            .entries
            .iter()
            .filter(|entry| entry.key().as_str().starts_with(prefix))
            .map(|entry| entry.unpack(entry.key()))
            .collect();
        found.sort_unstable_by(|a, b| a.name.as_str().cmp(b.name.as_str()));
        found
    }

    /// The number of tasks that [`Registry::scan`] and [`Registry::scan_archived`] read, at most.
    pub(crate) fn len(&self) -> usize {
        self.entries.len() + self.archived_counts().iter().map(|(.., count)| count).sum::<usize>()
    }

    /// Reads every entry that is in gossip, in no order. The control loop may have to wait meanwhile: be quick.
    pub(crate) fn scan(&self, mut read: impl FnMut(&Entry)) {
        self.entries.iter().for_each(|entry| read(&entry.unpack(entry.key())));
    }

    /// The claim that owns a name has changed; `revision` is its node's, where known.
    pub(crate) fn set(&self, name: &Name, claim: Option<&Claim>, revision: Option<String>) {
        let live = self.live(name);
        if claim.is_none() && live.is_none() {
            return;
        }
        let old = live.or_else(|| self.retired.get(name));
        let new = claim.map(|claim| Entry::of(claim, revision, old.as_ref()));
        let new = new.or_else(|| self.retired.get(name));
        if old == new {
            return;
        }
        let event = watch::describe(old.as_ref(), new.as_ref());
        match new {
            Some(entry) if entry.retired.is_some() => {
                self.retired.note(name);
                self.entries.remove(name);
            }
            Some(entry) => self.insert(entry),
            None => drop(self.entries.remove(name)),
        }
        self.tell(Change { name: name.clone(), event });
    }

    /// Adds a run from this node's disk that no peer has reported yet.
    pub(crate) fn found(&self, entry: Entry) {
        let name = entry.name.clone();
        self.insert(entry);
        self.tell(Change { name, event: None });
    }

    /// Tells watchers of something that is no change of ownership.
    pub(crate) fn report(&self, name: &Name, event: TaskEvent) {
        self.tell(Change { name: name.clone(), event: Some(event) });
    }

    /// Whether anything has [subscribed](Self::subscribe).
    pub(crate) fn has_watchers(&self) -> bool {
        self.changes.lock().as_ref().is_some_and(|changes| changes.receiver_count() > 0)
    }

    /// What becomes of names from now on; ended at once if the node has closed.
    pub(crate) fn subscribe(&self) -> broadcast::Receiver<Change> {
        match &*self.changes.lock() {
            Some(changes) => changes.subscribe(),
            None => broadcast::channel(1).1,
        }
    }

    /// The changes of one name from now on.
    pub(crate) fn changes_of(&self, name: &Name) -> Changes<'_> {
        self.waiters.subscribe(name)
    }

    /// Has those who wait for a change of one name look again.
    pub(crate) fn touch(&self, name: &Name) {
        self.waiters.notify(name);
    }

    /// The same for all names.
    pub(crate) fn touch_all(&self) {
        self.waiters.notify_all();
    }

    /// Ends all watches.
    pub(crate) fn close(&self) {
        self.waiters.close();
        self.changes.lock().take();
    }

    fn insert(&self, entry: Entry) {
        let name = entry.name.clone();
        let packed = self.holders.lock().pack(entry);
        self.entries.insert(name, packed);
    }

    fn tell(&self, change: Change) {
        self.waiters.notify(&change.name);
        if let Some(changes) = &*self.changes.lock() {
            // Nobody watches: nothing to tell.
            let _ = changes.send(change);
        }
    }
}

#[cfg(test)]
mod tests;
