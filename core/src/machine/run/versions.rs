//! Chooses the state version that each kind writes, so that a deploy can be rolled back (Rule 31).
//!
//! While nodes of an older build are present, or were recently, states are written in a version that they read. If that
//! is impossible, the last checkpoint that they can read is pinned. Once no such node has been seen for
//! `finalize_after`, the newest version is written, and nothing is pinned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::branch::Header;
use crate::ids::{Kind, Name, RunId};
use crate::interface::Action;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::record::Versions;
use crate::time::Time;

/// The versions that the present nodes can read are checked at this interval.
const READER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most kinds whose readers are tracked, including kinds that only peers run.
const MAX_KINDS: usize = 1_000;
const MAX_RANGES: usize = 32;

/// The builds in the cluster, and the state versions that they read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Revisions {
    pub readers: VersionReaders,
    /// When each revision was first seen, by the clocks of the nodes that run it.
    pub first_seen: BTreeMap<String, u64>,
}

/// For each kind, the ranges of state versions that peers read, and when a peer with each range was last seen.
#[derive(Clone, Debug, Default)]
pub(crate) struct VersionReaders {
    last_seen: BTreeMap<Kind, BTreeMap<(u32, u32), Time>>,
    /// The version that each kind was last told to write.
    written_versions: BTreeMap<Kind, u32>,
    /// The names of the tasks for which this node keeps an older checkpoint for a rollback.
    pinned_names: BTreeSet<Name>,
    checked_at: Option<Time>,
}

impl VersionReaders {
    pub(crate) fn observe(&mut self, now: Time, kind: &Kind, versions: Versions) {
        if !self.last_seen.contains_key(kind) && self.last_seen.len() >= MAX_KINDS {
            return;
        }
        let ranges = self.last_seen.entry(kind.clone()).or_default();
        let range = (versions.oldest, versions.newest);
        if ranges.len() < MAX_RANGES || ranges.contains_key(&range) {
            ranges.insert(range, now);
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.last_seen.len() + self.written_versions.len() + self.pinned_names.len()
    }

    /// The version ranges of a kind that present or recent peers read.
    fn ranges_of(&self, kind: &Kind) -> impl Iterator<Item = Versions> {
        let ranges = self.last_seen.get(kind).into_iter().flat_map(BTreeMap::keys);
        ranges.map(|(oldest, newest)| Versions { oldest: *oldest, newest: *newest })
    }

    /// The version to write: the newest that all peers read, within this build's own range.
    fn common_version(&self, kind: &Kind, own: Versions) -> u32 {
        let newest = self.ranges_of(kind).map(|versions| versions.newest).min();
        newest.map_or(own.newest, |newest| newest.clamp(own.oldest, own.newest))
    }

    fn can_all_read(&self, kind: &Kind, version: u32) -> bool {
        self.ranges_of(kind).all(|versions| versions.reads(version))
    }
}

impl Task {
    /// Adds the task to `pinned_names` if the run has a checkpoint that is pinned for a rollback.
    pub(crate) fn note_pins(&mut self, env: &mut Env, run: RunId) {
        let branches = self.branches.get(&run);
        if branches.is_some_and(|branches| branches.pinned().next().is_some()) {
            env.versions.readers.pinned_names.insert(self.name.clone());
        }
    }

    /// Whether a present or recent peer cannot read the newest state, so that a rollback would lose progress.
    pub(crate) fn is_rollback_lossy(&self, env: &Env) -> bool {
        let Some(local) = self.local.as_deref().filter(|local| local.phase().holds_name()) else {
            return false;
        };
        let version = self.state_version(local);
        version.is_some_and(|version| !env.versions.readers.can_all_read(&local.spec.kind, version))
    }

    /// Loads the task's pinned checkpoints and unreconciled branches, to send them to its replicas and handover target.
    pub(crate) fn send_extra_checkpoints(&mut self, env: &mut Env) {
        for header in self.extra_checkpoints() {
            env.push(Action::LoadState { header });
        }
    }

    fn extra_checkpoints(&self) -> Vec<Header> {
        let local = self.local.as_deref();
        let branches = local.and_then(|local| self.branches.get(&local.draft.run));
        let pinned = branches.into_iter().flat_map(|branches| branches.pinned());
        // Unreconciled branches must follow the task, because only the node that runs it can merge them (Rule 22).
        pinned.cloned().chain(self.foreign_branches()).collect()
    }

    /// Discards the pinned checkpoints whose descendants all peers can read.
    fn drop_rollback_copies(&mut self, env: &mut Env) {
        let readers = &env.versions.readers;
        let is_read = |h: &Header| readers.can_all_read(&h.kind, h.state_version);
        let mut obsolete: Vec<(RunId, Vec<Header>)> = Vec::new();
        let mut is_pinned = false;
        for (run, branches) in self.branches.iter_mut() {
            let is_needed = |pinned: &Header| {
                branches.iter().any(|h| h != pinned && h.descends_from(pinned) && !is_read(h))
            };
            let (needed, headers): (Vec<_>, Vec<_>) =
                branches.pinned().cloned().partition(is_needed);
            is_pinned |= !needed.is_empty();
            headers.iter().for_each(|header| branches.drop_exact(header));
            obsolete.push((*run, headers));
        }
        for (run, headers) in obsolete.into_iter().filter(|(_, headers)| !headers.is_empty()) {
            env.push(Action::DiscardStates { name: self.name.clone(), run, headers });
        }
        if !is_pinned {
            env.versions.readers.pinned_names.remove(&self.name);
        }
    }

    pub(super) fn is_extra_checkpoint(&self, header: &Header) -> bool {
        self.extra_checkpoints().contains(header)
    }
}

impl Machine {
    pub(crate) fn tick_versions(&mut self) {
        let now = self.env.now.at;
        if self
            .env
            .versions
            .readers
            .checked_at
            .is_some_and(|at| now.since(at) < READER_CHECK_INTERVAL)
        {
            return;
        }
        self.env.versions.readers.checked_at = Some(now);
        self.env.evaluate_readers();
        self.unpin_all();
    }

    /// Discards the pinned checkpoints that no rollback can need.
    fn unpin_all(&mut self) {
        // A node that has just started does not know which builds were present before.
        if self.env.now.at.since(self.env.health.started_at) < self.env.config.timing.finalize_after
        {
            return;
        }
        for name in self.env.versions.readers.pinned_names.clone() {
            self.update(&name, Task::drop_rollback_copies);
        }
    }

    /// Each kind that this node runs, with the state versions that it reads and the one that it currently writes.
    pub fn kinds(&self) -> impl Iterator<Item = (&Kind, Versions, u32)> {
        self.env.config.record.kinds.iter().map(|(kind, own)| {
            let own = own.without_undo();
            (
                kind,
                own,
                self.env.versions.readers.written_versions.get(kind).copied().unwrap_or(own.newest),
            )
        })
    }
}

impl Env {
    /// Updates which versions the peers read, and emits an action for each kind whose written version changes.
    pub(crate) fn evaluate_readers(&mut self) {
        let now = self.now.at;
        for (_, peer) in self.members.iter().filter(|(_, peer)| peer.gone.is_none()) {
            for (kind, versions) in peer.record.iter().flat_map(|record| &record.kinds) {
                self.versions.readers.observe(now, kind, *versions);
            }
        }
        let finalize_after = self.config.timing.finalize_after;
        self.versions.readers.last_seen.retain(|_, ranges| {
            ranges.retain(|_, at| now.since(*at) < finalize_after);
            !ranges.is_empty()
        });
        for (kind, own) in &self.config.record.kinds {
            let own = own.without_undo();
            let version = self.versions.readers.common_version(kind, own);
            let before = self.versions.readers.written_versions.insert(kind.clone(), version);
            if before.unwrap_or(own.newest) != version {
                self.out.actions.push_back(Action::SetWriteVersion { kind: kind.clone(), version });
            }
        }
    }

    /// Whether this node or any live peer reads this version of a kind's state, even if it takes no tasks right now.
    pub(super) fn has_reader(&self, kind: &Kind, version: u32) -> bool {
        let reads = |kinds: &BTreeMap<Kind, Versions>| {
            kinds.get(kind).is_some_and(|versions| versions.reads(version))
        };
        reads(&self.config.record.kinds)
            || self
                .members
                .iter()
                .filter(|(_, peer)| peer.is_live())
                .any(|(_, peer)| peer.record.as_ref().is_some_and(|record| reads(&record.kinds)))
    }
}
