//! How long a failed run is kept without a store (Rule 12): until it is retried, replaced or dismissed, and then for
//! the retention. A kind with a retention of its own keeps its failures only for that time.
//!
//! A dismissal does not name its failure (`archive/dismissal.rs`), so the failure looks for it: a whole end whenever
//! its retention is read, and a tombstone in each pass of the archive's sweep.

use std::collections::BTreeMap;
use std::time::Duration;

use super::outputs::End;
use super::retire::RetireStage;
use crate::archive::{Failure, Tombstone};
use crate::claim::{Claim, Phase};
use crate::ids::{Kind, Name};
use crate::interface::Notice;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::record::NodeRecord;
use crate::time::Time;

/// The first screen reports an eviction for this long, so that one in the night is seen.
const EVICTION_REPORT_TIME: Duration = Duration::from_secs(24 * 3600);

/// The failures that `max_ended_bytes` has forced out of this node, whole or by their states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictedFailures {
    pub count: usize,
    pub last: Name,
    pub last_at: Time,
}

/// The failures that this node publishes, and whose states are too large for tombstones.
#[derive(Clone, Debug, Default)]
pub(crate) struct LargeFailures {
    /// The size of each state, by the time of the failure.
    sizes: BTreeMap<(Time, Name), usize>,
    bytes: usize,
}

impl LargeFailures {
    /// Replaces a failure's entry, which has its time and the size of its state.
    pub(super) fn update(
        &mut self,
        name: &Name,
        before: Option<(Time, usize)>,
        now: Option<(Time, usize)>,
    ) {
        if let Some((at, _)) = before {
            self.bytes -= self.sizes.remove(&(at, name.clone())).unwrap_or(0);
        }
        if let Some((at, len)) = now {
            self.sizes.insert((at, name.clone()), len);
            self.bytes += len;
        }
    }
}

impl End {
    const fn failure(&self) -> Failure<'_> {
        Failure { name: &self.claim.name, run: self.claim.run, epoch: self.claim.epoch }
    }
}

impl Env {
    /// Whether the kind's failures stay until they are resolved. An actor's retention is only about closed actors.
    pub(super) fn keeps_failures_of(&self, kind: &Kind) -> bool {
        self.own_retention_of(kind).is_none() || self.config.actor_kinds.contains(kind)
    }

    /// The age at which a kept failure expires, if it is dismissed. It must not outlast its dismissal, which 0.5.0
    /// keeps only briefly.
    fn dismissed_retention(&self, of: Failure<'_>, kind: &Kind, at: Time) -> Option<Duration> {
        let (dismissal, now) = {
            let archive = &self.retired.archives.read().replicated;
            (archive.dismissal_of(of)?, archive.time())
        };
        Some(now.back(dismissal.age).since(at) + self.retention_of(kind).min(dismissal.retention))
    }

    /// The tombstone of an open failure with the retention that it should have now. `None` if it has that already.
    /// `has_continued` says that a retry or a later run is known.
    pub(super) fn revised_failure(&self, it: &Tombstone, has_continued: bool) -> Option<Tombstone> {
        if !it.is_open_failure() {
            return None;
        }
        let failure = Failure { name: &it.name, run: it.run, epoch: it.epoch };
        let resolved = match has_continued {
            true => Some(it.age.saturating_add(self.retention_of(&it.kind))),
            false => self.dismissed_retention(failure, &it.kind, self.now.at.back(it.age)),
        };
        // Only a node with the kind corrects the choice of the tombstone's writer, which may be another build.
        let was_kept = it.retention >= NodeRecord::MAX_RETENTION;
        let has_kind = self.config.record.kinds.contains_key(&it.kind);
        let retention = match if has_kind { self.keeps_failures_of(&it.kind) } else { was_kept } {
            true => resolved.unwrap_or(NodeRecord::MAX_RETENTION),
            false if was_kept => self.retention_of(&it.kind),
            false => it.retention,
        };
        (resolved.is_some() || retention != it.retention).then(|| Tombstone {
            retention,
            is_resolved: resolved.is_some(),
            ..it.clone()
        })
    }

    pub(super) fn note_evicted_failures(&mut self, count: usize, last: Name) {
        let before = self.retired.evicted_failures.as_ref().map_or(0, |it| it.count);
        if before == 0 {
            self.notify(Notice::Warning(format!(
                "failed runs fill their share of `max_ended_bytes`, so the oldest, such as {last}, \
                 can no longer be retried: retry or dismiss the others, or raise the limit on \
                 every node"
            )));
        }
        self.retired.evicted_failures =
            Some(EvictedFailures { count: before + count, last, last_at: self.now.at });
    }
}

impl Task {
    /// The retention of this node's copy of the end, if that is a failure that stays until it is resolved.
    pub(super) fn retention_of_failure(&self, env: &Env) -> Option<Duration> {
        let end = self.end.as_deref().filter(|end| end.claim.phase == Phase::Failed)?;
        let kind = &self.spec_of(end.claim.run).or(self.spec.as_ref())?.kind;
        let replaces = |claim: &Claim| claim.is_established() && claim.run > end.claim.run;
        if !env.keeps_failures_of(kind) || self.is_in_store(env) || self.claims.iter().any(replaces)
        {
            return None;
        }
        env.dismissed_retention(end.failure(), kind, end.ended_at)
            .or_else(|| (!end.claim.output_expired).then_some(NodeRecord::MAX_RETENTION))
    }
}

impl Machine {
    /// Lets the tombstone of a failure expire once the failure is resolved.
    pub(super) fn review_failure(&mut self, tombstone: &Tombstone) {
        let task = self.tasks.get(&tombstone.name);
        let has_continued = task.is_some_and(|it| it.has_continued_past_tombstone(tombstone));
        if let Some(revised) = self.env.revised_failure(tombstone, has_continued) {
            self.env.retired.archives.write().replicated.revise(&revised);
            if self.env.has_children(&revised.name) {
                self.env.scheduler.dirty.insert(revised.name);
            }
        }
    }

    /// Retires one large failure without its state, if those states exceed the budget. The dismissed ones go first,
    /// and then the oldest.
    pub(super) fn limit_large_failures(&mut self) {
        let retired = &self.env.retired;
        if retired.large_failures.bytes <= retired.archives.read().replicated.budget() {
            return;
        }
        let is_dismissed = |name: &Name| {
            let end = self.tasks.get(name).and_then(|task| task.end.as_deref());
            end.is_some_and(|end| retired.archives.is_dismissed(end.failure()))
        };
        let names = retired.large_failures.sizes.keys().map(|(_, name)| name);
        let ranked = names.map(|name| (!is_dismissed(name), name));
        let Some((is_open, name)) = ranked.min_by_key(|(is_open, _)| *is_open) else { return };
        let name = name.clone();
        self.update(&name, |task, _| task.rare.retiring = Some(RetireStage::Evicted));
        self.env.scheduler.dirty.insert(name.clone());
        if is_open {
            self.env.note_evicted_failures(1, name);
        }
    }

    /// The failures that this node has evicted, if the last eviction is recent.
    pub fn evicted_failures(&self) -> Option<&EvictedFailures> {
        let evicted = self.env.retired.evicted_failures.as_ref();
        evicted.filter(|it| self.env.now.at.since(it.last_at) < EVICTION_REPORT_TIME)
    }

    /// Whether failures fill so much of their memory that this node has evicted some, or soon will.
    pub fn is_crowded_by_failures(&self) -> bool {
        let retired = &self.env.retired;
        let archive = &retired.archives.read().replicated;
        archive.is_crowded_by_failures() || retired.large_failures.bytes > archive.budget() / 4 * 3
    }
}
