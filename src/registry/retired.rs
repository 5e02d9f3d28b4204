//! Lookups of runs that have left gossip. They are answered from the machine's tombstones.

use std::collections::VecDeque;
use std::sync::OnceLock;

use super::{Entry, Registry, TaskEvent, TaskState};
use crate::clock::{SharedClock, ms};
use crate::mutex::Mutex;
use crate::rules::archive::{Archive, BUCKETS, Failure, SharedArchives, Tombstone};
use crate::rules::ids::{Kind, Name, NodeId};
use crate::rules::lease::Epoch;

/// The number of retired runs that `list` shows.
const RECENT: usize = 10_000;
/// A scan holds the lock for this many buckets: a thousand tombstones out of a million.
const SCANNED: u32 = 16;

#[derive(Debug, Default)]
pub(super) struct Retired {
    archives: OnceLock<SharedArchives>,
    clock: OnceLock<SharedClock>,
    /// The names that left gossip last, oldest first.
    recent: Mutex<VecDeque<Name>>,
}

impl Retired {
    pub(super) fn get(&self, name: &Name) -> Option<Entry> {
        self.archives.get()?.get(name).map(Entry::of_tombstone)
    }

    /// The time from which an archive counts ages, in Unix milliseconds.
    fn wall_ms_of(&self, archive: &Archive) -> u64 {
        self.clock
            .get()
            .map_or(0, |it| it.wall_ms().saturating_sub(ms(it.boot().since(archive.time()))))
    }

    pub(super) fn note(&self, name: &Name) {
        let mut recent = self.recent.lock();
        if recent.len() >= RECENT {
            recent.pop_front();
        }
        recent.push_back(name.clone());
    }

    pub(super) fn recent(&self, prefix: &str) -> impl Iterator<Item = Entry> {
        let recent = self.recent.lock();
        let names = recent.iter().filter(|name| name.as_str().starts_with(prefix));
        let names: Vec<Name> = names.cloned().collect();
        names.into_iter().filter_map(|name| self.get(&name))
    }
}

impl Registry {
    /// Answers from these archives for the names that are not in gossip.
    pub(crate) fn fall_back_to(&self, archives: SharedArchives, clock: SharedClock) {
        self.retired.archives.get_or_init(|| archives);
        self.retired.clock.get_or_init(|| clock);
    }

    /// When a retired run ended, in Unix milliseconds. None if only the store knows.
    pub(crate) fn ended_ms(&self, entry: &Entry) -> Option<u64> {
        entry.retired.as_ref()?;
        let archive = &self.retired.archives.get()?.read().replicated;
        Some(self.retired.wall_ms_of(archive).saturating_sub(ms(archive.get(&entry.name)?.age)))
    }

    /// Whether the run has failed, can be retried, and is dismissed. A store keeps its own marks.
    pub(crate) fn is_dismissed(&self, entry: &Entry) -> bool {
        entry.state == TaskState::Failed && !entry.expired && self.has_dismissal(entry.failure())
    }

    /// The same for a run that [`Registry::scan_archived`] has read.
    pub(crate) fn is_archived_dismissed(&self, it: &Tombstone) -> bool {
        self.has_dismissal(Failure { name: &it.name, run: it.run, epoch: it.epoch })
    }

    fn has_dismissal(&self, failure: Failure<'_>) -> bool {
        self.retired.archives.get().is_some_and(|archives| archives.is_dismissed(failure))
    }

    /// Whether the tombstone of a name has an output.
    pub(crate) fn has_archived_output(&self, name: &Name) -> bool {
        self.retired.archives.get().and_then(|it| it.get(name)?.body?.output).is_some()
    }

    /// Reports the start and the end of a peer's run that was never in gossip.
    pub(crate) fn ran_quietly(
        &self,
        Tombstone { name, session, epoch, phase, run, .. }: Tombstone,
    ) {
        self.retired.note(&name);
        self.report(&name, TaskEvent::Started { name: name.clone(), node: session.node, epoch });
        if phase.is_terminal() {
            self.report(
                &name,
                TaskEvent::Finished { name: name.clone(), state: TaskState::of(&phase) },
            );
        }
        // Events name no run, so the last one must be about the next run, if that was faster.
        let next = self.live(&name).filter(|it| it.run.uuid > run.uuid);
        if let Some(event) = super::watch::describe(None, next.as_ref()) {
            self.report(&name, event);
        }
    }

    /// The same for a run that has finished, and whose tombstone was lost. Only that had its epoch.
    pub(crate) fn finished_unseen(&self, name: &Name, node: &NodeId) {
        let (node, state) = (node.clone(), TaskState::Finished);
        self.report(name, TaskEvent::Started { name: name.clone(), node, epoch: Epoch(0) });
        self.report(name, TaskEvent::Finished { name: name.clone(), state });
    }

    /// Reports the names that are forgotten with their tombstones.
    pub(crate) fn unarchived(&self, names: Vec<Name>) {
        for name in names.into_iter().filter(|name| self.get(name).is_none()) {
            self.report(&name, TaskEvent::Forgotten { name: name.clone() });
        }
    }

    /// Counts the ended runs that have left gossip, that no store answers for, and whose retention
    /// has not expired. An expired run is counted for up to a minute longer.
    pub(crate) fn archived_counts(&self) -> Vec<(Kind, TaskState, usize)> {
        let Some(archives) = self.retired.archives.get() else { return Vec::new() };
        let archives = archives.read();
        let counts = archives.replicated.counts();
        counts.map(|(kind, phase, count)| (kind.clone(), TaskState::of(&phase), count)).collect()
    }

    /// Reads the same runs with the times of their ends, in no order, except for names that [`Registry::scan`] has. A million
    /// take about half a second, so do not call this on the control thread.
    pub(crate) fn scan_archived(&self, mut read: impl FnMut(&Tombstone, TaskState, u64)) {
        let Some(archives) = self.retired.archives.get() else { return };
        let mut from = archives.read().replicated.next_bucket(0);
        while from < BUCKETS {
            let (some, now_ms): (Vec<Tombstone>, _) = {
                let archive = &archives.read().replicated;
                let buckets = from..from + SCANNED;
                from = archive.next_bucket(buckets.end);
                (
                    archive.read_buckets(buckets).filter(|it| !it.is_expired()).collect(),
                    self.retired.wall_ms_of(archive),
                )
            };
            for it in some.iter().filter(|it| !self.entries.contains_key(&it.name)) {
                read(it, TaskState::of(&it.phase), now_ms.saturating_sub(ms(it.age)));
            }
        }
    }
}
