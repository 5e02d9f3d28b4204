//! This node's archives of tombstones: adds and expires them, and sends the changes to peers and the disk (Rule 32).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::exchange::ArchiveExchange;
use super::failures::{EvictedFailures, LargeFailures};
use super::reminders::TombstoneRelay;
use crate::archive::{
    Archive, Archives, Change, Failure, SharedArchives, Tombstone, is_dismissed_name,
};
use crate::aside;
use crate::claim::Phase;
use crate::family::{self, Parent};
use crate::ids::{Kind, Name, RunId, SessionId};
use crate::interface::{Action, Notice};
use crate::limits;
use crate::machine::begin::last_run::MissedEnds;
use crate::machine::{Env, Machine, MachineConfig};
use crate::message::Message;
use crate::record::NodeRecord;
use crate::time::Time;

/// The memory for tombstones of runs that a store records: about 30,000 of them. Late gossip of a run is recognised
/// for as long as its tombstone lasts.
const CACHE_BYTES: usize = 4 << 20;
/// The buckets swept in one tick, so that a pass over all of them takes under a minute.
const BUCKETS_PER_TICK: usize = 32;
/// The most entries in [`Retirement::kinds`].
const MAX_KINDS: usize = 4096;
/// A batch of tombstones is sent to the peers once its outputs and flow records have this many bytes.
const BATCH_BYTES: usize = 256 << 10;

/// The shortest time between two batches of tombstones of runs that were never in gossip. Callers may wait for them.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Each batch wakes every peer, so a larger cluster batches more. The next tick sends a batch at the latest.
const BATCH_INTERVAL_PER_PEER: Duration = Duration::from_millis(10);

/// The archives, and this node's progress in retiring ended runs (Rule 32).
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Retirement {
    pub archives: SharedArchives,
    /// The ends that this node publishes and has not begun to retire, oldest first.
    pub unretired_ends: BTreeSet<(Time, Name)>,
    pub large_failures: LargeFailures,
    pub evicted_failures: Option<EvictedFailures>,
    /// Retired claims that are still in gossip, with the time at which each is retracted.
    pub retractions: VecDeque<(Time, Name)>,
    /// [`Env::may_retire`] at the last tick.
    pub could_retire: bool,
    pub exchange: ArchiveExchange,
    pub missed_ends: MissedEnds,
    pub relay: TombstoneRelay,
    /// The number of the last [`Action::WriteArchive`], and of the last one that was answered.
    pub archive_writes: (u64, u64),
    /// The kinds of archived runs, so that `Machine::archived_kind` can return a reference.
    kinds: BTreeSet<Kind>,
    /// The next batch of tombstones for the peers, each with the time of its end, and the batch's size in bytes.
    unsent_batch: (Vec<(Time, Tombstone)>, usize),
    /// When `unsent_batch` is due, if it has a run that was never in gossip. Otherwise it waits for the next tick.
    pub batch_due_at: Option<Time>,
    batch_sent_at: Time,
    has_warned_of_budget: bool,
}

impl Retirement {
    pub(crate) fn new(now: Time, config: &mut MachineConfig) -> Self {
        let mut replicated = std::mem::take(&mut config.archive);
        replicated.set_time(now);
        let cached = Archive::new(CACHE_BYTES, config.timing.tombstone_retention, now);
        Self {
            kinds: replicated.counts().map(|(kind, ..)| kind.clone()).collect(),
            archives: SharedArchives::new(Archives { replicated, cached }),
            unretired_ends: BTreeSet::new(),
            large_failures: LargeFailures::default(),
            evicted_failures: None,
            retractions: VecDeque::new(),
            could_retire: false,
            exchange: ArchiveExchange::default(),
            missed_ends: MissedEnds::default(),
            relay: TombstoneRelay::default(),
            archive_writes: (0, 0),
            unsent_batch: (Vec::new(), 0),
            batch_due_at: None,
            batch_sent_at: now,
            has_warned_of_budget: false,
        }
    }
}

impl Env {
    pub(crate) fn tombstone(&self, name: &Name) -> Option<Tombstone> {
        self.retired.archives.get(name)
    }

    /// Adds a tombstone to the archive for its mode. Returns whether the tombstone is new.
    pub(crate) fn archive(&mut self, tombstone: &Tombstone) -> bool {
        if self.retired.kinds.len() < MAX_KINDS {
            self.retired.kinds.insert(tombstone.kind.clone());
        }
        let revised = self.revised_failure(tombstone, false);
        let tombstone = revised.as_ref().unwrap_or(tombstone);
        self.retired.relay.update(tombstone, self.now.at);
        let Archives { replicated, cached } = &mut *self.retired.archives.write();
        let (to, other) =
            if tombstone.in_store { (cached, replicated) } else { (replicated, cached) };
        // The other archive has the name only if the task's mode has changed.
        if other.get(&tombstone.name).is_some_and(|known| known.epoch > tombstone.epoch) {
            return false;
        }
        other.remove(&tombstone.name);
        to.set_time(self.now.at);
        // A tombstone that was stored before 0.5.0 lacks the mark.
        let is_actor = !tombstone.is_expired() && self.config.actor_kinds.contains(&tombstone.kind);
        match is_actor && !tombstone.is_closed_actor && !tombstone.in_store {
            true => to.insert(&Tombstone { is_closed_actor: true, ..tombstone.clone() }),
            false => to.insert(tombstone),
        }
    }

    pub(crate) fn unarchive(&mut self, name: &Name) {
        let Archives { replicated, cached } = &mut *self.retired.archives.write();
        replicated.remove(name);
        cached.remove(name);
    }

    /// Writes the archives' changes to the disk, if there is one, and reports the removed names.
    pub(super) fn store_archive(&mut self) {
        let (mut changes, cached) = {
            let mut archives = self.retired.archives.write();
            (archives.replicated.take_changes(), archives.cached.take_changes())
        };
        let removed = changes.iter().chain(&cached).filter_map(|change| match change {
            Change::Removed(name) if !is_dismissed_name(name) => Some(name.clone()),
            _ => None,
        });
        let names: Vec<Name> = removed.collect();
        if !names.is_empty() {
            self.push(Action::TombstonesRemoved { names });
        }
        if self.config.durable && !changes.is_empty() {
            self.retired.archive_writes.0 += 1;
            changes.shrink_to_fit();
            self.push(Action::WriteArchive { number: self.retired.archive_writes.0, changes });
        }
    }

    pub(crate) fn announce_retired(&mut self, tombstone: Tombstone) {
        if tombstone.was_quiet && self.retired.batch_due_at.is_none() {
            let interval = BATCH_INTERVAL_PER_PEER * self.members.live().count() as u32;
            let due = self.retired.batch_sent_at + interval.max(MIN_BATCH_INTERVAL);
            self.retired.batch_due_at = Some(due);
        }
        let (unsent, bytes) = &mut self.retired.unsent_batch;
        let parts = tombstone.body.iter().flat_map(|body| [&body.output, &body.record]);
        *bytes += parts.flatten().map(|part| part.len()).sum::<usize>();
        unsent.push((self.now.at.back(tombstone.age), tombstone));
        if unsent.len() >= limits::PER_MESSAGE || *bytes >= BATCH_BYTES || self.drain.is_some() {
            self.flush_tombstones();
        }
    }

    pub(crate) fn send_due_tombstones(&mut self) {
        if self.retired.batch_due_at.is_some_and(|at| at <= self.now.at) {
            self.flush_tombstones();
        }
    }

    pub(crate) fn flush_tombstones(&mut self) {
        let (unsent, _) = std::mem::take(&mut self.retired.unsent_batch);
        if unsent.is_empty() {
            return;
        }
        (self.retired.batch_due_at, self.retired.batch_sent_at) = (None, self.now.at);
        let aged = |(at, tombstone)| Tombstone { age: self.now.at.since(at), ..tombstone };
        let message = Message::Retired { tombstones: unsent.into_iter().map(aged).collect() };
        let peers =
            self.members.iter().filter(|(_, peer)| peer.gone.is_none() && peer.has_record());
        let peers: Vec<SessionId> = peers.map(|(session, _)| session.clone()).collect();
        self.send_all(&peers, &message);
    }
}

impl Machine {
    /// The archives, for lookups.
    pub const fn archives(&self) -> &SharedArchives {
        &self.env.retired.archives
    }

    /// The number of archive writes that were requested from the disk, and the number that have ended.
    pub const fn archive_writes(&self) -> (u64, u64) {
        self.env.retired.archive_writes
    }

    /// A tombstone that dismisses a failure for as long as the failure is kept.
    pub fn dismissal_tombstone(&self, failure: Failure<'_>) -> Option<Tombstone> {
        // A node that was stopped, or that runs 0.5.0, may bring a kept failure back at any time.
        let of_kind = self.kind_of(failure.name, failure.run);
        let of_kind = of_kind.filter(|it| !self.env.keeps_failures_of(it));
        let retention = of_kind.map_or(NodeRecord::MAX_RETENTION, |it| self.env.retention_of(it));
        let retired = self.env.tombstone(failure.name);
        let retention = retired.map_or(retention, |it| it.retention.max(retention));
        failure.dismissal(self.env.config.me.clone(), retention)
    }

    pub(crate) fn archived_kind(&self, name: &Name, run: RunId) -> Option<&Kind> {
        self.env.retired.kinds.get(&self.env.tombstone(name).filter(|it| it.run == run)?.kind)
    }

    pub(crate) fn tick_archive(&mut self) {
        self.env.flush_tombstones();
        let (kept, has_evicted, budget) = {
            let Archives { replicated, cached } = &mut *self.env.retired.archives.write();
            replicated.set_time(self.env.now.at);
            cached.set_time(self.env.now.at);
            cached.sweep(BUCKETS_PER_TICK);
            (replicated.sweep(BUCKETS_PER_TICK), replicated.has_evicted(), replicated.budget())
        };
        for tombstone in kept {
            self.review_failure(&tombstone);
            if tombstone.is_pin_due()
                && !family::parent_of(&tombstone.name)
                    .is_some_and(|(parent, _)| self.may_need_child_results(&parent))
            {
                self.env.retired.archives.write().replicated.unpin(&tombstone.name);
            }
        }
        self.env.store_archive();
        let evicted = self.env.retired.archives.write().replicated.take_evicted_failures();
        if let Some((count, last)) = evicted {
            self.env.note_evicted_failures(count, last);
        }
        if has_evicted && !std::mem::replace(&mut self.env.retired.has_warned_of_budget, true) {
            self.env.notify(Notice::Warning(format!(
                "the records of ended tasks fill their {budget} bytes (`max_ended_bytes`), so \
                 this node drops the oldest large outputs early, and then the oldest records, whose \
                 names `run` starts again: raise the limit on every node, or shorten `retention`"
            )));
        }
    }

    /// Whether a parent may still ask for the results of its children (Rule 29).
    fn may_need_child_results(&self, parent: &Parent) -> bool {
        let is_parent = |run| family::tag(run) == parent.run_tag;
        let second = aside::new_name(&parent.name, parent.run_tag);
        let is_set_aside =
            self.tasks.get(&second).is_some() || self.env.tombstone(&second).is_some();
        let name = if is_set_aside { &second } else { &parent.name };
        if let Some(task) = self.tasks.get(name) {
            if let Some(claim) = task.claims.owner().filter(|claim| is_parent(claim.run)) {
                let can_be_retried = claim.phase == Phase::Failed && task.is_retained(&self.env);
                return can_be_retried || !claim.phase.is_terminal();
            }
            if task.found_run().is_some_and(is_parent) {
                return true;
            }
        }
        match self.env.tombstone(name).filter(|it| is_parent(it.run)) {
            Some(it) => !it.phase.is_terminal() || it.phase == Phase::Failed && !it.is_expired(),
            // The parent is unknown, but soon after this node's start it may still arrive by gossip or from a disk.
            None => {
                let since =
                    self.env.boot.up_since().map(|up| up.max(self.env.restart.wait_ends_at));
                let up_for = since.map(|up| self.env.now.at.since(up));
                up_for.is_none_or(|up_for| up_for < self.env.config.timing.dead_node_grace)
            }
        }
    }
}
