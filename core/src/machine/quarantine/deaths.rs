//! The record of the processes that died while a task was in a step (Rule 28).
//!
//! A node that takes a task over from a dead process cannot tell whether the task crashed that process or was a
//! bystander. So each death counts against every task that was not known to wait. A task with [`SUSPECTS`] deaths gets
//! an isolated retry. If that process dies too, the retried task is quarantined. That death also counts against the
//! tasks that ran beside the retry: if one of them is quarantined later, the first task is retried again.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::ids::NodeId;
use crate::lease::Epoch;
use crate::limits;

/// The number of deaths that makes a task a suspect.
pub const SUSPECTS: u8 = 2;
/// With this many deaths, a suspect waits for its isolated retry without a time limit. The next death quarantines it.
pub const LIKELY_POISON: u8 = 4;
/// A process that dies at least this long after a stop signal counts as killed by its platform: no
/// known platform allows less time.
pub const STOPPED: Duration = Duration::from_secs(4);
/// Peers may learn this late that a process has a task, and so underestimate how long the task ran.
const LATE: Duration = Duration::from_millis(100);
/// An isolated retry ignores earlier lifetimes above this multiple of the last one. In those crashes the task was more
/// likely a bystander, and a long retry would keep the other suspects waiting.
const SPREAD: u32 = 5;
/// No step is known to take longer, and a peer may report a wrong time.
const LONGEST_TRIAL: Duration = Duration::from_secs(7 * 24 * 3600);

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
    pub lived: u64,
    /// The hash of the process's revision, from [`revision`]; 0 if unknown.
    #[serde(rename = "r", default, skip_serializing_if = "is_default")]
    pub revision: u64,
    /// The hash of the process, from [`process`]; 0 if unknown.
    #[serde(rename = "i", default, skip_serializing_if = "is_default")]
    pub process: u32,
    /// The task was in an isolated retry in that process.
    #[serde(rename = "t", default, skip_serializing_if = "is_default")]
    pub tried: bool,
}

/// Remembers a task's crashes under one revision after it has made progress under another revision. That progress does
/// not show that the first revision is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The hash of the revision, from [`revision`].
    #[serde(rename = "r")]
    revision: u64,
    /// The epoch of the last crash under this revision.
    #[serde(rename = "e")]
    died: Epoch,
    /// The longest time that the step had run before such a crash, in milliseconds.
    #[serde(rename = "l")]
    lived: u64,
    /// The epoch under which the task got past those crashes on this same revision.
    #[serde(rename = "p")]
    passed: Epoch,
}

impl Mark {
    fn newest(&self) -> Epoch {
        self.died.max(self.passed)
    }
}

/// Hashes a revision's label, to keep claims small.
pub fn revision(label: &str) -> u64 {
    xxh3_64(label.as_bytes())
}

/// Hashes a process's nonce, to keep claims small.
pub fn process(nonce: Uuid) -> u32 {
    let [a, b, c, d, ..] = xxh3_64(nonce.as_bytes()).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// How a task is treated, given its known deaths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The task runs like any other.
    Free,
    /// The task needs an isolated retry.
    Suspect,
    /// The task's process died during its isolated retry. The task waits for `resume`, or for another revision.
    HeldBack,
}

/// The deaths that count against a task. Two records of one run can be merged in any order.
/// Builds without this record still count crashes (the claim's field `x`), and quarantine a task at its fourth start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deaths {
    /// The task has got past all crashes under lower epochs, so they are dropped.
    #[serde(rename = "p", default, skip_serializing_if = "is_default")]
    passed: Epoch,
    /// Deaths under lower epochs no longer count, and are listed only to explain the deaths of other tasks.
    #[serde(rename = "r", default, skip_serializing_if = "is_default")]
    reopened: Epoch,
    /// The task has had or skipped its isolated retry for the deaths under lower epochs. They still count.
    #[serde(rename = "c", default, skip_serializing_if = "is_default")]
    cleared: Epoch,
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
        deserialize_with = "limits::list::<_, _, { Deaths::MAX_MARKS }>"
    )]
    marks: Vec<Mark>,
    /// The session that claims the task runs it as an isolated retry.
    #[serde(rename = "t", default, skip_serializing_if = "is_default")]
    on_trial: bool,
    /// The number of deaths since the run began, including those that the task has got past.
    #[serde(rename = "a", default, skip_serializing_if = "is_default")]
    all: u16,
}

/// The upper bound of a lifetime that other nodes observed as `lived` milliseconds.
fn at_most(lived: u64) -> Duration {
    Duration::from_millis(lived).saturating_add(LATE).min(LONGEST_TRIAL / 2)
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Deaths {
    /// Only this many deaths are listed: the newest.
    pub const MAX: usize = 8;
    /// The most revisions whose crashes are remembered.
    pub const MAX_MARKS: usize = 4;

    /// Whether the record equals the default, and can be left out of a claim.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }

    /// The number of listed deaths that count against the task.
    pub fn count(&self) -> u8 {
        u8::try_from(self.counting().count()).unwrap_or(u8::MAX)
    }

    /// The crash count for a claim whose record comes from a disk, which stores no count. A task that awaits a retry
    /// after its quarantine stays a suspect.
    pub fn strikes(&self) -> u8 {
        if self.is_reopened() { SUSPECTS } else { self.count() }
    }

    /// Whether the task was let out of quarantine for another isolated retry, and has neither passed nor crashed since.
    pub fn is_reopened(&self) -> bool {
        self.list.last().is_some_and(|last| last.epoch < self.reopened)
    }

    /// Whether deaths from before the task's last quarantine are listed.
    pub fn has_uncounted(&self) -> bool {
        self.list.first().is_some_and(|first| first.epoch < self.reopened)
    }

    fn counting(&self) -> impl Iterator<Item = &Death> {
        self.list.iter().filter(|death| death.epoch >= self.reopened)
    }

    /// The number of deaths since the run began, including those that the task has got past.
    pub const fn all(&self) -> u16 {
        self.all
    }

    /// Whether the task's claimant runs it as an isolated retry.
    pub const fn is_on_trial(&self) -> bool {
        self.on_trial
    }

    /// How nodes of `revision` treat the task, since another revision may have fixed the crash. `count` is the claim's
    /// crash count, which also includes crashes that older releases counted without listing them.
    pub fn standing(&self, count: u8, revision: u64) -> Standing {
        let had_it = || self.counting().any(|death| [0, revision].contains(&death.revision));
        match self.counting().last() {
            Some(last) if last.tried && had_it() => Standing::HeldBack,
            _ if self.is_cleared() => Standing::Free,
            _ if self.counted(count, revision) >= SUSPECTS => Standing::Suspect,
            _ => Standing::Free,
        }
    }

    /// Lets the task run on any node without an isolated retry, until a process dies with it under `epoch` or later.
    pub fn clear(&mut self, epoch: Epoch) {
        self.join(&Self { cleared: epoch, ..Self::default() });
    }

    /// Whether no process has died with the task since [`Deaths::clear`].
    pub fn is_cleared(&self) -> bool {
        self.cleared > self.reopened
            && self.list.last().is_none_or(|last| last.epoch < self.cleared)
    }

    /// Whether a process has died during an isolated retry of the task.
    pub fn has_failed_trial(&self) -> bool {
        self.is_reopened() || self.list.iter().any(|death| death.tried)
    }

    /// Whether all processes lived for about the same time with the task, as they do with a poison task that restarts from
    /// its checkpoint.
    pub fn look_alike(&self) -> bool {
        let shortest = self.list.iter().map(|death| death.lived).min().unwrap_or_default();
        self.longest() <= shortest.saturating_mul(2).saturating_add(1000)
    }

    /// How long after its start the task would crash its process, if it is a poison task.
    pub fn lifetime(&self) -> Duration {
        Duration::from_millis(self.lived().unwrap_or_default()).min(LONGEST_TRIAL / 2)
    }

    fn counted(&self, count: u8, revision: u64) -> u8 {
        count.max(self.count()).saturating_add(u8::from(self.mark(revision).is_some()))
    }

    /// Returns the remembered crashes under a revision, unless the task has since made progress under that revision.
    pub fn mark(&self, revision: u64) -> Option<&Mark> {
        self.marks.iter().find(|mark| mark.revision == revision && mark.died >= mark.passed)
    }

    /// Records a death. A second report of the same death is merged with the first.
    pub fn add(&mut self, death: Death) {
        let is_same = |known: &Death| (known.epoch, &known.node) == (death.epoch, &death.node);
        self.all = self.all.saturating_add(u16::from(!self.list.iter().any(is_same)));
        self.join(&Self { list: vec![death], ..Self::default() });
    }

    /// Merges another node's record. `Deaths::on_trial` is not merged, because only the claimant sets it.
    pub fn join(&mut self, other: &Self) {
        self.passed = self.passed.max(other.passed);
        self.reopened = self.reopened.max(other.reopened);
        let cleared = Some(self.cleared.max(other.cleared));
        self.cleared = cleared.filter(|cleared| *cleared > self.passed).unwrap_or_default();
        self.all = self.all.max(other.all);
        self.list.extend(other.list.iter().cloned());
        let passed = self.passed;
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
        self.join_marks(&other.marks);
    }

    fn join_marks(&mut self, others: &[Mark]) {
        for other in others {
            match self.marks.iter_mut().find(|mark| mark.revision == other.revision) {
                None => self.marks.push(*other),
                Some(mark) => {
                    mark.died = mark.died.max(other.died);
                    mark.lived = mark.lived.max(other.lived);
                    mark.passed = mark.passed.max(other.passed);
                }
            }
        }
        self.marks.sort_by_key(|mark| (mark.newest(), mark.revision));
        let surplus = self.marks.len().saturating_sub(Self::MAX_MARKS);
        self.marks.drain(..surplus);
    }

    /// Drops the deaths before `epoch`, because the task has made progress under `revision`. Crashes under other
    /// revisions are remembered. `None`, as for a `resume`, forgives all revisions.
    pub fn pass(&mut self, epoch: Epoch, revision: Option<u64>) {
        let before = |death: &&Death| {
            death.epoch < epoch && ![0, revision.unwrap_or(0)].contains(&death.revision)
        };
        let marks = self.list.iter().filter(before).map(|death| Mark {
            revision: death.revision,
            died: death.epoch,
            lived: death.lived,
            passed: Epoch(0),
        });
        let marks: Vec<Mark> = marks.collect();
        self.join_marks(&marks);
        let is_passed =
            |mark: &&mut Mark| revision.is_none_or(|revision| revision == mark.revision);
        self.marks
            .iter_mut()
            .filter(is_passed)
            .for_each(|mark| mark.passed = mark.passed.max(epoch));
        self.join(&Self { passed: epoch, ..Self::default() });
        self.on_trial = false;
    }

    /// Gives a task that is quarantined under `epoch` another isolated retry. Its deaths no longer count, but stay
    /// listed to explain its neighbours' deaths if it crashes again.
    /// The task stays a suspect on any node, or it would start elsewhere without isolation and crash three more
    /// processes.
    pub fn reopen(&mut self, epoch: Epoch) {
        self.reopened = self.reopened.max(epoch);
        self.marks.iter_mut().for_each(|mark| mark.passed = mark.passed.max(epoch));
    }

    /// How long the task is expected to run before it crashes its process, in milliseconds. After a quarantine this is
    /// the longest lifetime, because another task may have caused the last crash early.
    fn lived(&self) -> Option<u64> {
        let last = self.list.last()?;
        Some(if self.is_reopened() { self.longest() } else { last.lived })
    }

    /// Sets whether the task's next claimant runs it as an isolated retry.
    #[must_use]
    pub fn tried(mut self, on_trial: bool) -> Self {
        self.on_trial = on_trial;
        self
    }

    /// How long the process must survive for an isolated retry to pass, whether or not a step has ended.
    pub fn trial(&self) -> Duration {
        // If an older release has dropped the list of deaths, only the entries by revision remain.
        let marked = || self.marks.iter().map(|mark| mark.lived).max().unwrap_or(0);
        let last = at_most(self.lived().unwrap_or_else(marked));
        let earlier = self.list.iter().map(|death| at_most(death.lived));
        earlier.filter(|lived| *lived <= last * SPREAD).fold(last, Duration::max) * 2
    }

    /// An isolated retry does not begin if less time than this is left for it.
    pub fn shortest_trial(&self) -> Duration {
        at_most(self.lived().unwrap_or_default()) * 2
    }

    /// How long the task must have run before a commit shows that it is past its last crash, capped at `cap`. That is
    /// 1.25 times its last lifetime, since the task first repeats uncommitted steps and can be slower this time. In an
    /// isolated retry it is twice the lifetime.
    pub fn proof(&self, held_back: Duration, revision: u64) -> Duration {
        let marked = self.mark(revision).map_or(0, |mark| mark.lived);
        let lived = self.lived().unwrap_or(0).max(marked);
        let proof = if self.on_trial { at_most(lived) * 2 } else { at_most(lived) * 5 / 4 };
        proof.min(held_back)
    }

    /// Whether deaths are listed, and all of them came before `epoch`.
    pub fn precede(&self, epoch: Epoch) -> bool {
        self.list.last().is_some_and(|last| last.epoch < epoch)
    }

    /// The revision of the last process that died, if that is known.
    pub fn last_revision(&self) -> Option<u64> {
        self.list.last().map(|last| last.revision).filter(|revision| *revision != 0)
    }

    /// Whether a quarantined task was in every one of these processes too, and so is taken to have crashed them.
    pub fn are_explained_by(&self, held_back: &Self) -> bool {
        let ended = held_back.list.last().is_some_and(|last| last.tried);
        ended && self.list.iter().all(|death| held_back.lists(death.process))
    }

    /// Whether a later quarantined task ran beside this task's failed retry, so that either may have caused that crash.
    pub fn are_doubted_by(&self, held_back: &Self) -> bool {
        let ended = held_back.list.last().is_some_and(|last| last.tried);
        ended && held_back.share_last_of(self) && !self.share_last_of(held_back)
    }

    /// Whether this record lists the last death of `other`.
    pub fn share_last_of(&self, other: &Self) -> bool {
        other.list.last().is_some_and(|last| self.lists(last.process))
    }

    /// Whether this record lists the death of a process.
    pub fn lists(&self, process: u32) -> bool {
        process != 0 && self.list.iter().any(|death| death.process == process)
    }

    /// The task's longest lifetime in any listed crash, in milliseconds.
    pub fn longest(&self) -> u64 {
        self.list.iter().map(|death| death.lived).max().unwrap_or_default()
    }

    /// Lists the node and the lifetime of each counted death, for messages to operators.
    pub fn told(&self) -> String {
        let told = self.counting().map(|death| {
            let Death { node, lived, .. } = death;
            format!("{node} after {}.{} s", lived / 1000, lived % 1000 / 100)
        });
        told.collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
pub(crate) mod tests;
