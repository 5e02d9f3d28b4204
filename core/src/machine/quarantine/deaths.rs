//! The record of the processes that died while a task was in a step (Rule 28).
//!
//! A node that takes a task over from a dead process cannot tell whether the task crashed that process. So each death
//! counts against every task that was not known to wait. A task with [`SUSPECT_THRESHOLD`] deaths gets an isolated
//! retry. If that process dies too, the retried task is quarantined. That death also counts against the tasks that ran
//! beside the retry: if one of them is quarantined later, the first task is retried again.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::ids::NodeId;
use crate::lease::Epoch;
use crate::limits;
use crate::suspects::turn_duration;

/// The number of deaths that makes a task a suspect.
pub const SUSPECT_THRESHOLD: u8 = 2;
/// With this many deaths, a suspect waits for its isolated retry without a time limit. The next death quarantines it.
pub const LIKELY_POISON_THRESHOLD: u8 = 4;
/// A process that dies at least this long after a stop signal counts as killed by its platform: no
/// known platform allows less time.
pub const MIN_KILL_DELAY: Duration = Duration::from_secs(4);
/// Peers may learn this late that a process has a task, and so underestimate how long the task ran.
const MAX_CLAIM_DELAY: Duration = Duration::from_millis(100);
/// An isolated retry ignores earlier lifetimes above this multiple of the last one. In those crashes the task was more
/// likely a bystander, and a long retry would keep the other suspects waiting.
const MAX_LIFETIME_RATIO: u32 = 5;
/// No step is known to take longer, and a peer may report a wrong time.
const MAX_ISOLATED_RETRY_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// A process that died while it had the task in a step.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Death {
    /// The epoch under which the process had the task.
    #[serde(rename = "e")]
    pub epoch: Epoch,
    /// The node whose process died.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// How long the step had run, in milliseconds, as other nodes observed it.
    #[serde(rename = "l", default)]
    pub lifetime_ms: u64,
    /// The hash of the process's revision, from [`revision_hash`]; 0 if unknown.
    #[serde(rename = "r", default, skip_serializing_if = "is_default")]
    pub revision: u64,
    /// The hash of the process, from [`process_hash`]; 0 if unknown.
    #[serde(rename = "i", default, skip_serializing_if = "is_default")]
    pub process: u32,
    /// The task was in an isolated retry in that process.
    #[serde(rename = "t", default, skip_serializing_if = "is_default")]
    pub in_isolated_retry: bool,
}

/// Remembers a task's crashes under one revision after it has made progress under another revision. That progress does
/// not show that the first revision is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionCrashes {
    /// The hash of the revision, from [`revision_hash`].
    #[serde(rename = "r")]
    revision: u64,
    /// The epoch of the last crash under this revision.
    #[serde(rename = "e")]
    crash_epoch: Epoch,
    /// The longest time that the step had run before such a crash, in milliseconds.
    #[serde(rename = "l")]
    lifetime_ms: u64,
    /// Crashes below this epoch are forgiven: the task then made progress on this revision, or was resumed.
    #[serde(rename = "p")]
    progress_epoch: Epoch,
}

impl RevisionCrashes {
    fn newest_epoch(&self) -> Epoch {
        self.crash_epoch.max(self.progress_epoch)
    }
}

/// Hashes a revision's label, to keep claims small.
pub fn revision_hash(label: &str) -> u64 {
    xxh3_64(label.as_bytes())
}

/// Hashes a process's nonce, to keep claims small.
pub fn process_hash(nonce: Uuid) -> u32 {
    let [a, b, c, d, ..] = xxh3_64(nonce.as_bytes()).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// How a task is treated, given its known deaths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashStatus {
    /// The task runs like any other.
    Normal,
    /// The task needs an isolated retry.
    Suspect,
    /// The task's process died during its isolated retry. The task waits for `resume`, or for another revision.
    Quarantined,
}

/// The deaths that count against a task. Two records of one run can be merged in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deaths {
    /// Deaths under epochs below this one are dropped: the task has since made progress, or was resumed.
    #[serde(rename = "p", default, skip_serializing_if = "is_default")]
    forgiven_below: Epoch,
    /// Deaths under epochs below this one no longer count, and are listed only to explain the deaths of other tasks.
    #[serde(rename = "r", default, skip_serializing_if = "is_default")]
    uncounted_below: Epoch,
    /// Deaths under epochs below this one still count, but the task has had or skipped its isolated retry for them.
    #[serde(rename = "c", default, skip_serializing_if = "is_default")]
    waived_below: Epoch,
    /// Sorted by epoch, oldest first.
    #[serde(
        rename = "d",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { Deaths::MAX }>"
    )]
    list: Vec<Death>,
    /// At most one entry for each revision.
    #[serde(
        rename = "m",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { Deaths::MAX_REVISIONS }>"
    )]
    by_revision: Vec<RevisionCrashes>,
    #[serde(rename = "t", default, skip_serializing_if = "is_default")]
    in_isolated_retry: bool,
    /// The number of deaths since the run began, including forgiven ones.
    #[serde(rename = "a", default, skip_serializing_if = "is_default")]
    total: u16,
}

/// The upper bound of a lifetime that other nodes observed as `lived` milliseconds.
fn max_lifetime(lived: u64) -> Duration {
    Duration::from_millis(lived).saturating_add(MAX_CLAIM_DELAY).min(MAX_ISOLATED_RETRY_TIME / 2)
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Deaths {
    /// Only this many deaths are listed: the newest.
    pub const MAX: usize = 8;
    /// The most revisions whose crashes are remembered.
    pub const MAX_REVISIONS: usize = 4;

    /// Whether the record equals the default, and can be left out of a claim.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }

    /// The number of listed deaths that count against the task.
    pub fn count(&self) -> u8 {
        u8::try_from(self.counted_deaths().count()).unwrap_or(u8::MAX)
    }

    /// The crash count for a record that was read from a disk, which stores no count. A task that awaits an isolated
    /// retry after its quarantine stays a suspect.
    pub fn strikes(&self) -> u8 {
        if self.is_quarantine_lifted() { SUSPECT_THRESHOLD } else { self.count() }
    }

    /// Whether the task was let out of quarantine for another isolated retry, and has neither passed nor crashed since.
    pub fn is_quarantine_lifted(&self) -> bool {
        self.list.last().is_some_and(|last| last.epoch < self.uncounted_below)
    }

    /// Whether deaths from before the task's last quarantine are listed.
    pub fn has_uncounted(&self) -> bool {
        self.list.first().is_some_and(|first| first.epoch < self.uncounted_below)
    }

    fn counted_deaths(&self) -> impl Iterator<Item = &Death> {
        self.list.iter().filter(|death| death.epoch >= self.uncounted_below)
    }

    /// The number of deaths since the run began, including forgiven ones.
    pub const fn total(&self) -> u16 {
        self.total
    }

    /// Whether the task's claimant runs it as an isolated retry.
    pub const fn is_in_isolated_retry(&self) -> bool {
        self.in_isolated_retry
    }

    /// How nodes of `revision` treat the task, since another revision may have fixed the crash. `count` is the claim's
    /// crash count, which also includes crashes that are counted but not listed, as in old stored claims.
    pub fn status(&self, count: u8, revision: u64) -> CrashStatus {
        let crashed_revision =
            || self.counted_deaths().any(|death| [0, revision].contains(&death.revision));
        match self.counted_deaths().last() {
            Some(last) if last.in_isolated_retry && crashed_revision() => CrashStatus::Quarantined,
            _ if self.is_retry_waived() => CrashStatus::Normal,
            _ if self.effective_count(count, revision) >= SUSPECT_THRESHOLD => CrashStatus::Suspect,
            _ => CrashStatus::Normal,
        }
    }

    /// Lets the task run on any node without an isolated retry, until a process dies with it under `epoch` or later.
    pub fn waive_retry(&mut self, epoch: Epoch) {
        self.merge(&Self { waived_below: epoch, ..Self::default() });
    }

    /// Whether no process has died with the task since [`Deaths::waive_retry`].
    pub fn is_retry_waived(&self) -> bool {
        self.waived_below > self.uncounted_below
            && self.list.last().is_none_or(|last| last.epoch < self.waived_below)
    }

    /// Whether a process has died during an isolated retry of the task.
    pub fn has_failed_isolated_retry(&self) -> bool {
        self.is_quarantine_lifted() || self.list.iter().any(|death| death.in_isolated_retry)
    }

    /// Whether all crashes came after about the same time in the step, as they do with a poison task.
    pub fn have_similar_lifetimes(&self) -> bool {
        let shortest = self.list.iter().map(|death| death.lifetime_ms).min().unwrap_or_default();
        self.longest_lifetime_ms() <= shortest.saturating_mul(2).saturating_add(1000)
    }

    /// How long after its start the task would crash its process, if it is a poison task.
    pub fn expected_lifetime(&self) -> Duration {
        Duration::from_millis(self.expected_lifetime_ms().unwrap_or_default())
            .min(MAX_ISOLATED_RETRY_TIME / 2)
    }

    fn effective_count(&self, count: u8, revision: u64) -> u8 {
        count
            .max(self.count())
            .saturating_add(u8::from(self.crashes_on_revision(revision).is_some()))
    }

    /// Returns the remembered crashes under a revision, unless the task has since made progress under that revision.
    pub fn crashes_on_revision(&self, revision: u64) -> Option<&RevisionCrashes> {
        self.by_revision
            .iter()
            .find(|mark| mark.revision == revision && mark.crash_epoch >= mark.progress_epoch)
    }

    /// Records a death. A second report of the same death is merged with the first.
    pub fn add(&mut self, death: Death) {
        let is_same = |known: &Death| (known.epoch, &known.node) == (death.epoch, &death.node);
        self.total = self.total.saturating_add(u16::from(!self.list.iter().any(is_same)));
        self.merge(&Self { list: vec![death], ..Self::default() });
    }

    /// Merges another node's record, except `in_isolated_retry`, which only the claimant sets.
    pub fn merge(&mut self, other: &Self) {
        self.forgiven_below = self.forgiven_below.max(other.forgiven_below);
        self.uncounted_below = self.uncounted_below.max(other.uncounted_below);
        let cleared = Some(self.waived_below.max(other.waived_below));
        self.waived_below =
            cleared.filter(|cleared| *cleared > self.forgiven_below).unwrap_or_default();
        self.total = self.total.max(other.total);
        self.list.extend(other.list.iter().cloned());
        let passed = self.forgiven_below;
        self.list.retain(|death| death.epoch >= passed);
        self.list.sort();
        // Observers of one death measure different lifetimes. Keep the longest.
        self.list.reverse();
        self.list.dedup_by(|a, b| (a.epoch, &a.node) == (b.epoch, &b.node));
        // Observers may also have seen one process under different epochs. Keep the latest.
        let mut processes = Vec::with_capacity(self.list.len());
        self.list.retain(|death| {
            let is_new = death.process == 0 || !processes.contains(&death.process);
            processes.push(death.process);
            is_new
        });
        self.list.truncate(Self::MAX);
        self.list.reverse();
        self.merge_revisions(&other.by_revision);
    }

    fn merge_revisions(&mut self, others: &[RevisionCrashes]) {
        for other in others {
            match self.by_revision.iter_mut().find(|mark| mark.revision == other.revision) {
                None => self.by_revision.push(*other),
                Some(mark) => {
                    mark.crash_epoch = mark.crash_epoch.max(other.crash_epoch);
                    mark.lifetime_ms = mark.lifetime_ms.max(other.lifetime_ms);
                    mark.progress_epoch = mark.progress_epoch.max(other.progress_epoch);
                }
            }
        }
        self.by_revision.sort_by_key(|mark| (mark.newest_epoch(), mark.revision));
        let surplus = self.by_revision.len().saturating_sub(Self::MAX_REVISIONS);
        self.by_revision.drain(..surplus);
    }

    /// Drops the deaths before `epoch`, because the task has made progress under `revision`. Crashes under other
    /// revisions are remembered. `None`, as for a `resume`, forgives all revisions.
    pub fn forgive_before(&mut self, epoch: Epoch, revision: Option<u64>) {
        let before = |death: &&Death| {
            death.epoch < epoch && ![0, revision.unwrap_or(0)].contains(&death.revision)
        };
        let marks = self.list.iter().filter(before).map(|death| RevisionCrashes {
            revision: death.revision,
            crash_epoch: death.epoch,
            lifetime_ms: death.lifetime_ms,
            progress_epoch: Epoch(0),
        });
        let marks: Vec<RevisionCrashes> = marks.collect();
        self.merge_revisions(&marks);
        let is_passed =
            |mark: &&mut RevisionCrashes| revision.is_none_or(|revision| revision == mark.revision);
        self.by_revision
            .iter_mut()
            .filter(is_passed)
            .for_each(|mark| mark.progress_epoch = mark.progress_epoch.max(epoch));
        self.merge(&Self { forgiven_below: epoch, ..Self::default() });
        self.in_isolated_retry = false;
    }

    /// Gives a task that is quarantined under `epoch` another isolated retry. Its deaths no longer count, but stay
    /// listed to explain other tasks' deaths if it crashes again. The task stays a suspect on any node, or it would
    /// start elsewhere without isolation and crash three more processes.
    pub fn lift_quarantine(&mut self, epoch: Epoch) {
        self.uncounted_below = self.uncounted_below.max(epoch);
        self.by_revision
            .iter_mut()
            .for_each(|mark| mark.progress_epoch = mark.progress_epoch.max(epoch));
    }

    /// How long the task is expected to run before it crashes its process, in milliseconds. After a quarantine this is
    /// the longest lifetime, because another task may have caused the last crash early.
    fn expected_lifetime_ms(&self) -> Option<u64> {
        let last = self.list.last()?;
        Some(if self.is_quarantine_lifted() {
            self.longest_lifetime_ms()
        } else {
            last.lifetime_ms
        })
    }

    /// Sets whether the task's next claimant runs it as an isolated retry.
    #[must_use]
    pub fn with_isolated_retry(mut self, is_retry: bool) -> Self {
        self.in_isolated_retry = is_retry;
        self
    }

    /// How long the process must survive for an isolated retry to pass, whether or not a step has ended.
    pub fn retry_duration(&self) -> Duration {
        // Without a listed death, only the entries by revision remain.
        let marked = || self.by_revision.iter().map(|mark| mark.lifetime_ms).max().unwrap_or(0);
        let last = max_lifetime(self.expected_lifetime_ms().unwrap_or_else(marked));
        let earlier = self.list.iter().map(|death| max_lifetime(death.lifetime_ms));
        let similar = earlier.filter(|lived| *lived <= last * MAX_LIFETIME_RATIO);
        turn_duration(similar.fold(last, Duration::max))
    }

    /// An isolated retry does not begin if less time than this is left for it.
    pub fn min_retry_duration(&self) -> Duration {
        turn_duration(max_lifetime(self.expected_lifetime_ms().unwrap_or_default()))
    }

    /// How long the task must have run before a commit shows that it is past its last crash, capped at `cap`. That is
    /// 1.25 times its last lifetime, since the task first repeats uncommitted steps and can be slower this time. In an
    /// isolated retry it is twice the lifetime.
    pub fn min_survival_time(&self, cap: Duration, revision: u64) -> Duration {
        let marked = self.crashes_on_revision(revision).map_or(0, |mark| mark.lifetime_ms);
        let lived = self.expected_lifetime_ms().unwrap_or(0).max(marked);
        let time = if self.in_isolated_retry {
            turn_duration(max_lifetime(lived))
        } else {
            max_lifetime(lived) * 5 / 4
        };
        time.min(cap)
    }

    /// Whether deaths are listed, and all of them came before `epoch`.
    pub fn are_all_before(&self, epoch: Epoch) -> bool {
        self.list.last().is_some_and(|last| last.epoch < epoch)
    }

    /// The revision of the last process that died, if that is known.
    pub fn last_revision(&self) -> Option<u64> {
        self.list.last().map(|last| last.revision).filter(|revision| *revision != 0)
    }

    /// Whether a quarantined task was in every one of these processes too, and so is taken to have crashed them.
    pub fn are_explained_by(&self, quarantined: &Self) -> bool {
        let failed_retry = quarantined.list.last().is_some_and(|last| last.in_isolated_retry);
        failed_retry && self.list.iter().all(|death| quarantined.lists_process(death.process))
    }

    /// Whether a later quarantined task ran beside this task's failed retry, so that either may have caused that crash.
    pub fn are_put_in_doubt_by(&self, quarantined: &Self) -> bool {
        let failed_retry = quarantined.list.last().is_some_and(|last| last.in_isolated_retry);
        failed_retry
            && quarantined.lists_last_death_of(self)
            && !self.lists_last_death_of(quarantined)
    }

    /// Whether this record lists the last death of `other`.
    pub fn lists_last_death_of(&self, other: &Self) -> bool {
        other.list.last().is_some_and(|last| self.lists_process(last.process))
    }

    /// Whether this record lists the death of a process.
    pub fn lists_process(&self, process: u32) -> bool {
        process != 0 && self.list.iter().any(|death| death.process == process)
    }

    /// The task's longest lifetime in any listed crash, in milliseconds.
    pub fn longest_lifetime_ms(&self) -> u64 {
        self.list.iter().map(|death| death.lifetime_ms).max().unwrap_or_default()
    }

    /// Lists the node and the lifetime of each counted death, for messages to operators.
    pub fn describe(&self) -> String {
        let parts = self.counted_deaths().map(|death| {
            let Death { node, lifetime_ms, .. } = death;
            format!("{node} after {}.{} s", lifetime_ms / 1000, lifetime_ms % 1000 / 100)
        });
        parts.collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
pub(crate) mod tests;
