//! Stores the tombstones of retired runs, in about 130 bytes each (Rule 32). Start reading at `Archive::insert`.
//!
//! A name's hash picks one of a fixed number of buckets, each one byte string (`packed.rs`). So no index takes memory,
//! expiry visits a few buckets at a time, and two nodes find their differences by comparing a digest of each bucket.
//! `budgets.rs` limits the memory, `dismissal.rs` marks dismissed failures, `shared.rs` adds a lock.

mod budgets;
mod dismissal;
mod packed;
mod shared;
#[cfg(test)]
mod tests;
mod tombstone;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use budgets::{Budgets, Pool};
pub use dismissal::Failure;
pub(crate) use dismissal::is_dismissed_name;
use packed::Packed;
pub use shared::{Archives, SharedArchives};
pub use tombstone::{Body, Tombstone};

use crate::claim::Phase;
use crate::ids::{Kind, Name};
use crate::time::Time;

/// The number of buckets. Nodes compare buckets by number, so this never changes.
pub const BUCKETS: u32 = 1 << 14;
/// The default memory limit of an archive, in bytes.
pub const DEFAULT_BUDGET: usize = 256 << 20;
/// From this age on, a sweep asks whether a child's parent has ended, so that its result loses its precedence.
const PIN_REVIEW_AGE: Duration = Duration::from_secs(3600);

/// A change to an archive, for the disk and for watchers.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "most changes are the large variant")]
pub enum Change {
    /// A tombstone was added or changed, for example because its body has expired.
    Put(Tombstone),
    /// A tombstone has expired, was evicted, or was replaced by a later run.
    Removed(Name),
}

/// A set of tombstones, at most one for each name, within a memory budget.
#[derive(Clone)]
pub struct Archive {
    buckets: BTreeMap<u32, Vec<u8>>,
    counts: BTreeMap<Kind, [usize; 4]>,
    /// The allocated capacity of all buckets.
    bytes: usize,
    budget: usize,
    /// How long a tombstone is kept without its body, once its retention has expired.
    extra_retention: Duration,
    now: Time,
    sweep_cursor: u32,
    evicted_count: u64,
    /// The open failures that were evicted since [`Archive::take_evicted_failures`], and the last of them.
    evicted_failures: Option<(usize, Name)>,
    budgets: Budgets,
    changes: Vec<Change>,
}

const PHASES: [Phase; 4] = [Phase::Finished, Phase::Failed, Phase::Cancelled, Phase::Released];

const fn bucket_of(name: &Name) -> u32 {
    (name.digest() >> (u64::BITS - BUCKETS.ilog2())) as u32
}

impl Archive {
    /// An empty archive of at most `budget` bytes, as much again for closed actors, and an eighth for the step histories of flows.
    pub const fn new(budget: usize, extra_retention: Duration, now: Time) -> Self {
        Self {
            buckets: BTreeMap::new(),
            counts: BTreeMap::new(),
            bytes: 0,
            budget,
            extra_retention,
            now,
            sweep_cursor: 0,
            evicted_count: 0,
            evicted_failures: None,
            budgets: Budgets::EMPTY,
            changes: Vec::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory limit in bytes. Closed actors and the step histories of flows count in [`Archive::bytes`], but have limits of their own.
    pub const fn budget(&self) -> usize {
        self.budget
    }

    /// The number of tombstones that were forgotten early, for lack of memory.
    pub const fn evicted_count(&self) -> u64 {
        self.evicted_count
    }

    pub(crate) const fn take_evicted_failures(&mut self) -> Option<(usize, Name)> {
        self.evicted_failures.take()
    }

    fn count_eviction(&mut self, tombstone: &Tombstone) {
        self.evicted_count += 1;
        if tombstone.is_open_failure() {
            let before = self.evicted_failures.as_ref().map_or(0, |(count, _)| *count);
            self.evicted_failures = Some((before + 1, tombstone.name.clone()));
        }
    }

    /// The number of tombstones of each kind and phase, without those that a sweep has found expired.
    pub fn counts(&self) -> impl Iterator<Item = (&Kind, Phase, usize)> {
        let of_kind = |(kind, counts): (_, &[usize; 4])| {
            PHASES.into_iter().zip(*counts).map(move |(phase, count)| (kind, phase, count))
        };
        self.counts.iter().flat_map(of_kind).filter(|(_, _, count)| *count > 0)
    }

    pub fn get(&self, name: &Name) -> Option<Tombstone> {
        let (_, packed, tombstone) = self.find(name)?;
        (!self.has_expired(packed)).then_some(tombstone)
    }

    pub fn read_buckets(&self, buckets: Range<u32>) -> impl Iterator<Item = Tombstone> {
        let all = self.buckets.range(buckets).flat_map(|(_, bucket)| packed::entries(bucket));
        all.filter(|(_, it)| !self.has_expired(*it)).filter_map(|(_, it)| it.unpack(self.now))
    }

    fn find(&self, name: &Name) -> Option<(usize, Packed<'_>, Tombstone)> {
        let bucket = self.buckets.get(&bucket_of(name))?;
        packed::entries(bucket).filter(|(_, it)| it.may_match(name)).find_map(|(offset, it)| {
            Some((offset, it, it.unpack(self.now).filter(|found| found.name == *name)?))
        })
    }

    fn has_expired(&self, it: Packed<'_>) -> bool {
        !it.is_pinned() && it.has_outlived(self.extra_retention, self.now)
    }

    fn is_evicted(&self, it: Packed<'_>) -> bool {
        self.budgets.evicts(Pool::of(it), it)
    }

    /// The archive's current time, to which the ages of its tombstones refer.
    pub const fn time(&self) -> Time {
        self.now
    }

    pub const fn set_time(&mut self, now: Time) {
        self.now = now;
    }

    /// Adds a tombstone unless it is too old or the name's present one takes precedence. Returns whether it was added.
    pub fn insert(&mut self, tombstone: &Tombstone) -> bool {
        let bytes = packed::pack(tombstone, self.now);
        if self.has_expired(Packed(&bytes))
            || self.is_evicted(Packed(&bytes))
            || self.get(&tombstone.name).is_some_and(|old| !tombstone.replaces(&old))
        {
            return false;
        }
        if self.budgets.evicts(Pool::Outputs, Packed(&bytes)) {
            let mut rest = tombstone.clone();
            self.strip(Packed(&bytes), &mut rest);
            self.revise(&rest);
        } else {
            self.put(tombstone, &bytes);
            self.trim();
        }
        true
    }

    /// Replaces the name's tombstone, whichever takes precedence.
    pub(crate) fn revise(&mut self, tombstone: &Tombstone) {
        self.put(tombstone, &packed::pack(tombstone, self.now));
        self.trim();
    }

    fn put(&mut self, tombstone: &Tombstone, bytes: &[u8]) {
        self.take(&tombstone.name);
        self.edit_bucket(bucket_of(&tombstone.name), |bucket| {
            if bucket.capacity() < bucket.len() + bytes.len() {
                // Grow by an eighth only, because doubling would waste a third of the memory.
                bucket.reserve_exact(bytes.len() + bucket.len() / 8);
            }
            bucket.extend_from_slice(bytes);
        });
        self.budgets.add(Packed(bytes));
        self.adjust_count(tombstone, isize::from(!tombstone.is_expired()));
        self.changes.push(Change::Put(tombstone.clone()));
    }

    pub fn remove(&mut self, name: &Name) {
        if self.take(name) {
            self.changes.push(Change::Removed(name.clone()));
        }
    }

    fn take(&mut self, name: &Name) -> bool {
        let Some((offset, packed, old)) = self.find(name) else { return false };
        let (range, was_counted) = (offset..offset + packed.0.len(), packed.has_body());
        let mut budgets = self.budgets;
        budgets.subtract(packed);
        self.budgets = budgets;
        self.edit_bucket(bucket_of(name), |bucket| {
            bucket.drain(range);
            bucket.shrink_to(bucket.len() + bucket.len() / 8);
        });
        self.adjust_count(&old, -isize::from(was_counted));
        true
    }

    /// Lets a child's tombstone expire, once its parent can no longer ask for the result.
    pub fn unpin(&mut self, name: &Name) {
        if let Some(tombstone) = self.get(name) {
            let body = tombstone.body.filter(|_| tombstone.age < tombstone.retention);
            self.revise(&Tombstone { pinned: false, body, ..tombstone });
        }
    }

    fn edit_bucket(&mut self, number: u32, change: impl FnOnce(&mut Vec<u8>)) {
        let bucket = self.buckets.entry(number).or_default();
        self.bytes -= bucket.capacity();
        change(bucket);
        if bucket.is_empty() {
            self.buckets.remove(&number);
        } else {
            self.bytes += bucket.capacity();
        }
    }

    fn adjust_count(&mut self, tombstone: &Tombstone, by: isize) {
        let counts = self.counts.entry(tombstone.kind.clone()).or_default();
        for (count, _) in counts.iter_mut().zip(PHASES).filter(|(_, of)| *of == tombstone.phase) {
            *count = count.saturating_add_signed(by);
        }
        if *counts == [0; 4] {
            self.counts.remove(&tombstone.kind);
        }
    }

    /// Frees expired data in the next `buckets` buckets. Returns the tombstones there that do not expire by
    /// themselves, for a review: open failures, and pinned children that are not new.
    pub fn sweep(&mut self, buckets: usize) -> Vec<Tombstone> {
        let mut kept = Vec::new();
        for _ in 0..buckets.min(self.buckets.len()) {
            let swept = self.sweep_next().and_then(|number| self.buckets.get(&number));
            let all = swept.into_iter().flat_map(|bucket| packed::entries(bucket));
            let due = all.filter(|(_, it)| it.is_open_failure() || self.is_pin_due(*it));
            kept.extend(due.filter_map(|(_, it)| it.unpack(self.now)));
        }
        kept
    }

    fn is_pin_due(&self, it: Packed<'_>) -> bool {
        let is_old = self.now.since(it.ended_at()) >= PIN_REVIEW_AGE;
        it.is_pinned() && (is_old || it.has_outlived(Duration::ZERO, self.now))
    }

    /// Sweeps one bucket, and returns its number.
    fn sweep_next(&mut self) -> Option<u32> {
        self.budgets.note_sweep();
        let next = self.buckets.range(self.sweep_cursor..).next();
        let (&number, bucket) = next.or_else(|| self.buckets.first_key_value())?;
        self.sweep_cursor = number + 1;
        if !packed::entries(bucket).any(|(_, it)| self.needs_sweep(it)) {
            return Some(number);
        }
        let (old, mut kept) = (bucket.clone(), Vec::new());
        for (_, it) in packed::entries(&old) {
            if !self.needs_sweep(it) {
                kept.extend_from_slice(it.0);
                continue;
            }
            self.budgets.subtract(it);
            if let Some(mut tombstone) = it.unpack(self.now) {
                self.adjust_count(&tombstone, -isize::from(it.has_body()));
                if self.has_expired(it) || self.is_evicted(it) {
                    if !self.has_expired(it) {
                        self.count_eviction(&tombstone);
                    }
                    self.changes.push(Change::Removed(tombstone.name));
                } else {
                    // Either the body has expired, or only a part of it is being evicted.
                    self.strip(it, &mut tombstone);
                    self.adjust_count(&tombstone, isize::from(!tombstone.is_expired()));
                    let rest = packed::pack(&tombstone, self.now);
                    self.budgets.add(Packed(&rest));
                    kept.extend(rest);
                    self.changes.push(Change::Put(tombstone));
                }
            }
        }
        kept.shrink_to_fit();
        self.edit_bucket(number, |bucket| *bucket = kept);
        Some(number)
    }

    /// Whether a sweep would free all or part of this tombstone.
    fn needs_sweep(&self, it: Packed<'_>) -> bool {
        let expires = it.has_body() && !it.is_pinned() && it.has_outlived(Duration::ZERO, self.now);
        expires
            || self.has_expired(it)
            || self.is_evicted(it)
            || self.budgets.evicts(Pool::Records, it)
            || self.budgets.evicts(Pool::Outputs, it)
    }

    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// The age up to which to compare tombstones with a peer's, since full archives evict different ones. `None`: all.
    pub fn max_compared_age(&self) -> Option<Duration> {
        let horizon = self.budgets.horizon(Pool::Tasks).max(self.budgets.horizon(Pool::Children));
        horizon.map(|horizon| self.now.since(horizon) / 4 * 3)
    }

    /// A digest of a bucket's tombstones up to an age. Zero if there are none.
    pub fn digest(&self, bucket: u32, up_to: Option<Duration>) -> u32 {
        let all = self.buckets.get(&bucket).into_iter().flat_map(|bucket| packed::entries(bucket));
        // Ended jobs do not shorten the time for which closed actors, failures and the children of live parents are
        // compared. Otherwise a new node would miss them.
        let compares_actors = self.budgets.horizon(Pool::Actors).is_none();
        let is_young = |it: Packed<'_>| {
            let age = self.now.since(it.ended_at());
            (compares_actors && it.is_closed_actor())
                || it.is_open_failure()
                || (it.is_pinned() && age >= PIN_REVIEW_AGE * 2)
                || up_to.is_none_or(|up_to| age < up_to)
        };
        let compared = all.filter(|(_, it)| is_young(*it) && !self.has_expired(*it));
        compared.fold(0, |digest, (_, it)| digest.wrapping_add(it.identity_hash()))
    }

    pub fn bucket_size(&self, bucket: u32) -> usize {
        self.buckets.get(&bucket).map_or(0, Vec::len)
    }

    /// The first bucket from `from` on that has a tombstone, or [`BUCKETS`].
    pub fn next_bucket(&self, from: u32) -> u32 {
        self.buckets.range(from..).next().map_or(BUCKETS, |(number, _)| *number)
    }
}

impl Default for Archive {
    fn default() -> Self {
        Self::new(DEFAULT_BUDGET, crate::Timing::default().tombstone_retention, Time::ZERO)
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archive").field("counts", &self.counts).finish_non_exhaustive()
    }
}
