//! Processes that died while they had a task in a step, and what follows for the task (Rule 28).
//!
//! A node that takes a task over from a dead process cannot tell whether the task crashed that process or was a bystander.
//! So each death counts against every task that was not known to wait. A task with [`SUSPECTS`] deaths is retried in
//! isolation, *on trial*. If that process dies too, the task on trial is quarantined. That death also counts against the
//! tasks that ran beside the trial: if one of them is quarantined later, the first task is tried again.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::ids::NodeId;
use crate::lease::Epoch;
use crate::limits;

/// From this many deaths on a task is a suspect.
pub const SUSPECTS: u8 = 2;
/// From this many deaths on, a suspect waits for its trial without a time limit. The next death quarantines it.
pub const LIKELY_POISON: u8 = 4;
/// A process that dies at least this long after a stop signal counts as killed by its platform: no
/// known platform allows less time.
pub const STOPPED: Duration = Duration::from_secs(4);
/// Peers may learn this late that a process has a task, and so underestimate how long the task ran.
const LATE: Duration = Duration::from_millis(100);
/// One task may take so many times as long to end one process as another. A task that had lived for longer than that was
/// more likely a bystander, whose long trial would keep the other suspects waiting.
const SPREAD: u32 = 5;
/// No step is known to take longer, and a peer may report a wrong time.
const LONGEST_TRIAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// A process that died while it had the task in a step.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Death {
    /// Under which epoch it had the task.
    #[serde(rename = "e")]
    pub epoch: Epoch,
    /// Where.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// How long the step had run, in milliseconds, for all that others heard.
    #[serde(rename = "l", default)]
    pub lived: u64,
    /// Its revision, as [`revision`] tells them apart; 0 if that is not known.
    #[serde(rename = "r", default, skip_serializing_if = "is_default")]
    pub revision: u64,
    /// Which process, as [`process`] tells them apart; 0 if that is not known.
    #[serde(rename = "i", default, skip_serializing_if = "is_default")]
    pub process: u32,
    /// The task was on trial there.
    #[serde(rename = "t", default, skip_serializing_if = "is_default")]
    pub tried: bool,
}

/// A revision that a task has ended processes of, or was there when they ended, before it got on with another revision:
/// that shows nothing of this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Which, as [`revision`] tells them apart.
    #[serde(rename = "r")]
    revision: u64,
    /// Under which epoch the last of them died.
    #[serde(rename = "e")]
    died: Epoch,
    /// How long the step had run then at most, in milliseconds.
    #[serde(rename = "l")]
    lived: u64,
    /// The task has got past that on the same revision, under this epoch.
    #[serde(rename = "p")]
    passed: Epoch,
}

impl Mark {
    fn newest(&self) -> Epoch {
        self.died.max(self.passed)
    }
}

/// Tells revisions apart in a few bytes.
pub fn revision(label: &str) -> u64 {
    xxh3_64(label.as_bytes())
}

/// Tells processes apart in a few bytes.
pub fn process(nonce: Uuid) -> u32 {
    let [a, b, c, d, ..] = xxh3_64(nonce.as_bytes()).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// The consequence for a task of the deaths that are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It runs like any other.
    Free,
    /// It runs on trial.
    Suspect,
    /// Its process died in a trial: it waits for an order, or for another revision.
    HeldBack,
}

/// The deaths that count against a task. A join: of two records of a run both say nothing wrong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deaths {
    /// The task has got past all that ended processes under lower epochs.
    #[serde(rename = "p", default, skip_serializing_if = "is_default")]
    passed: Epoch,
    /// Deaths under lower epochs count no longer, and are listed only to explain those of other tasks.
    #[serde(rename = "r", default, skip_serializing_if = "is_default")]
    reopened: Epoch,
    /// The task has had its trial for the deaths under lower epochs, or has resumed without a trial. They still count.
    #[serde(rename = "c", default, skip_serializing_if = "is_default")]
    cleared: Epoch,
    /// Ascending.
    #[serde(
        rename = "d",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { Deaths::MAX }>"
    )]
    list: Vec<Death>,
    /// By revision.
    #[serde(
        rename = "m",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { Deaths::MAX_MARKS }>"
    )]
    marks: Vec<Mark>,
    /// The session that claims the task now has it on trial.
    #[serde(rename = "t", default, skip_serializing_if = "is_default")]
    on_trial: bool,
    /// How many there were in the life of the run, also those that it has got past.
    #[serde(rename = "a", default, skip_serializing_if = "is_default")]
    all: u16,
}

/// For how long a process may have lived with a task if others saw it live for `lived` milliseconds.
fn at_most(lived: u64) -> Duration {
    Duration::from_millis(lived).saturating_add(LATE).min(LONGEST_TRIAL / 2)
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Deaths {
    /// Bound on the deaths remembered, the newest ones.
    pub const MAX: usize = 8;
    /// Bound on the revisions remembered.
    pub const MAX_MARKS: usize = 4;

    /// Whether there is nothing to say.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }

    /// How many count.
    pub fn count(&self) -> u8 {
        u8::try_from(self.counting().count()).unwrap_or(u8::MAX)
    }

    /// The count for a claim that knows these deaths from a disk, which keeps no count. A task that was to be tried again
    /// stays a suspect.
    pub fn strikes(&self) -> u8 {
        if self.is_reopened() { SUSPECTS } else { self.count() }
    }

    /// Whether the task was held back, is to be tried again, and has neither passed nor ended a process since.
    pub fn is_reopened(&self) -> bool {
        self.list.last().is_some_and(|last| last.epoch < self.reopened)
    }

    /// Whether deaths are listed from before the task was last held back.
    pub fn has_uncounted(&self) -> bool {
        self.list.first().is_some_and(|first| first.epoch < self.reopened)
    }

    fn counting(&self) -> impl Iterator<Item = &Death> {
        self.list.iter().filter(|death| death.epoch >= self.reopened)
    }

    /// How many processes died with the task since its run began, whatever it got past.
    pub const fn all(&self) -> u16 {
        self.all
    }

    /// Whether whoever claims the task has it on trial.
    pub const fn is_on_trial(&self) -> bool {
        self.on_trial
    }

    /// The consequence on nodes of a revision, where `count` processes have died: builds that list no deaths count them all
    /// the same. What has ended processes of one revision may be mended in another.
    pub fn standing(&self, count: u8, revision: u64) -> Standing {
        let had_it = || self.counting().any(|death| [0, revision].contains(&death.revision));
        match self.counting().last() {
            Some(last) if last.tried && had_it() => Standing::HeldBack,
            _ if self.is_cleared() => Standing::Free,
            _ if self.counted(count, revision) >= SUSPECTS => Standing::Suspect,
            _ => Standing::Free,
        }
    }

    /// Lets the task run without a trial, on any node, until a process dies with it under `epoch` or a later one.
    pub fn clear(&mut self, epoch: Epoch) {
        self.join(&Self { cleared: epoch, ..Self::default() });
    }

    /// Whether no process has died with the task since [`Deaths::clear`].
    pub fn is_cleared(&self) -> bool {
        self.cleared > self.reopened
            && self.list.last().is_none_or(|last| last.epoch < self.cleared)
    }

    /// Whether a process has died during a trial of the task.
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

    /// Whether processes of a revision have died with the task, and it has not got on with that revision since.
    pub fn mark(&self, revision: u64) -> Option<&Mark> {
        self.marks.iter().find(|mark| mark.revision == revision && mark.died >= mark.passed)
    }

    /// One more process has died with the task.
    pub fn add(&mut self, death: Death) {
        let is_same = |known: &Death| (known.epoch, &known.node) == (death.epoch, &death.node);
        self.all = self.all.saturating_add(u16::from(!self.list.iter().any(is_same)));
        self.join(&Self { list: vec![death], ..Self::default() });
    }

    /// Takes in what somebody else knows. Who has the task on trial only its claimant says.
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
        // Each observer of one death saw something else.
        self.list.reverse();
        self.list.dedup_by(|a, b| (a.epoch, &a.node) == (b.epoch, &b.node));
        // Or heard of it under an earlier epoch.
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

    /// The task has got past what ended processes before it ran under this epoch, on nodes of a revision; on those of any
    /// with none, as where somebody says so.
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

    /// The task that is held back under this epoch gets another trial. Its deaths count no longer, but stay listed: they
    /// explain those of its neighbours if it fails again.
    pub fn reopen(&mut self, epoch: Epoch) {
        self.reopened = self.reopened.max(epoch);
        self.marks.iter_mut().for_each(|mark| mark.passed = mark.passed.max(epoch));
    }

    /// How long the task is expected to take to end a process, in milliseconds. Another task may have cut a trial short
    /// that is repeated.
    fn lived(&self) -> Option<u64> {
        let last = self.list.last()?;
        Some(if self.is_reopened() { self.longest() } else { last.lived })
    }

    /// Whether the task is on trial with whoever claims it from now on.
    #[must_use]
    pub fn tried(mut self, on_trial: bool) -> Self {
        self.on_trial = on_trial;
        self
    }

    /// A trial that the process has survived for so long is over, whether or not a step has ended.
    pub fn trial(&self) -> Duration {
        // A build that lists no deaths has had it since: then the marks alone tell of them.
        let marked = || self.marks.iter().map(|mark| mark.lived).max().unwrap_or(0);
        let last = at_most(self.lived().unwrap_or_else(marked));
        let earlier = self.list.iter().map(|death| at_most(death.lived));
        earlier.filter(|lived| *lived <= last * SPREAD).fold(last, Duration::max) * 2
    }

    /// A trial is not begun if less time than this is left for it.
    pub fn shortest_trial(&self) -> Duration {
        at_most(self.lived().unwrap_or_default()) * 2
    }

    /// After how long a commit shows that the task is past what ended the last process: a quarter more than that process
    /// had lived, since the task first does steps again that nobody had been told of, and can be slower this time. On trial
    /// it is twice that time. Commits are not held back for longer than `held_back`.
    pub fn proof(&self, held_back: Duration, revision: u64) -> Duration {
        let marked = self.mark(revision).map_or(0, |mark| mark.lived);
        let lived = self.lived().unwrap_or(0).max(marked);
        let proof = if self.on_trial { at_most(lived) * 2 } else { at_most(lived) * 5 / 4 };
        proof.min(held_back)
    }

    /// Whether every death that is listed came before a state of this epoch.
    pub fn precede(&self, epoch: Epoch) -> bool {
        self.list.last().is_some_and(|last| last.epoch < epoch)
    }

    /// The revision of the last process that died, if that is known.
    pub fn last_revision(&self) -> Option<u64> {
        self.list.last().map(|last| last.revision).filter(|revision| *revision != 0)
    }

    /// Whether a task that was held back was in all these processes as well: then it has ended them.
    pub fn are_explained_by(&self, held_back: &Self) -> bool {
        let ended = held_back.list.last().is_some_and(|last| last.tried);
        ended && self.list.iter().all(|death| held_back.lists(death.process))
    }

    /// Whether a task that was held back later ran beside the trial that this task is held back for: either may have
    /// ended that process.
    pub fn are_doubted_by(&self, held_back: &Self) -> bool {
        let ended = held_back.list.last().is_some_and(|last| last.tried);
        ended && held_back.share_last_of(self) && !self.share_last_of(held_back)
    }

    /// Whether the last process that died with another task is among these.
    pub fn share_last_of(&self, other: &Self) -> bool {
        other.list.last().is_some_and(|last| self.lists(last.process))
    }

    /// Whether the death of a process is among these.
    pub fn lists(&self, process: u32) -> bool {
        process != 0 && self.list.iter().any(|death| death.process == process)
    }

    /// How long any of them had lived with the task, in milliseconds.
    pub fn longest(&self) -> u64 {
        self.list.iter().map(|death| death.lived).max().unwrap_or_default()
    }

    /// Where processes died, and after how long, for people.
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
