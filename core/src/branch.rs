//! Checkpoint headers, and which checkpoints a replica keeps (Rule 19).
//!
//! A *branch* is one history of a run's checkpoints. Two copies of a task, as during a partition, each write their own
//! branch. A header lists its ancestors, so `Branches` can tell which checkpoints a newer one replaces.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::declared::DeclaredMark;
use super::family::HandledKeys;
use super::ids::{Kind, Name, RunId, SessionId};
use super::inbox::SignalMarks;
use super::lease::Epoch;
use super::limits;
use super::timeline::CallKind;
use super::undo::FinalFailure;
use crate::planted::{Bug, planted};

/// A checkpoint's position in its branch, ordered by epoch and then by sequence number.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position {
    #[serde(rename = "e")]
    pub epoch: Epoch,
    /// The number of the commit. A new owner continues the count.
    #[serde(rename = "s")]
    pub seq: u64,
}

/// The part of a branch that was written under one lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ancestor {
    #[serde(rename = "e")]
    pub epoch: Epoch,
    /// Needed beside the epoch, because both sides of a partition can write under one epoch.
    #[serde(rename = "w")]
    pub writer: SessionId,
    /// The sequence number of the branch's last commit under this epoch and writer.
    #[serde(rename = "s")]
    pub seq: u64,
}

/// The later of two values of `Claim::floor`, the oldest checkpoint from which a task may resume.
pub fn higher_floor(a: Option<Ancestor>, b: Option<Ancestor>) -> Option<Ancestor> {
    let order = |floor: &Option<Ancestor>| floor.as_ref().map(|point| (point.epoch, point.seq));
    if order(&b) > order(&a) { b } else { a }
}

/// The progress that a task reports, in units that the task chooses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// The number of completed units.
    pub done: u64,
    /// The total number of units, or zero if it is unknown.
    pub total: u64,
    /// A human-readable status line.
    #[serde(default, deserialize_with = "limits::text::<_, { limits::TEXT }>")]
    pub note: String,
}

/// The start of a run, for `Task::run_timeout`. It is kept in checkpoints, which are the only data of a run that can
/// change after the `enqueue` and survives a restart of all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunStart {
    /// When the run's first step began, or the first after its last retry, in Unix milliseconds.
    #[serde(rename = "t")]
    pub unix_ms: u64,
    /// The run has been retried after a failure.
    #[serde(rename = "r", default, skip_serializing_if = "std::ops::Not::not")]
    pub was_retried: bool,
    /// Set once the last retry has restarted the clock.
    #[serde(rename = "a", default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<ClockRestart>,
}

/// The moment at which a retry gave a run its whole time limit again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockRestart {
    /// The epoch of the run's claim. The retry of a failure from this epoch on is a further one.
    #[serde(rename = "e")]
    pub epoch: Epoch,
    /// For how long commands had paused the run before.
    #[serde(rename = "p", default, skip_serializing_if = "is_zero")]
    pub paused_ms: u64,
}

impl RunStart {
    pub const fn new(unix_ms: u64) -> Self {
        Self { unix_ms, was_retried: false, restart: None }
    }

    /// The start in the last state of a failed run. Only a retry continues from that state.
    #[must_use]
    pub const fn for_retry(self) -> Self {
        Self { was_retried: true, restart: None, ..self }
    }

    /// The start of a run whose failure under this epoch was retried.
    #[must_use]
    pub fn after_retry_of(self, failure: Epoch) -> Self {
        if self.restart.is_some_and(|it| it.epoch > failure) { self } else { self.for_retry() }
    }

    /// Whether the run was retried, and its clock has yet to restart.
    pub const fn awaits_restart(self) -> bool {
        self.was_retried && self.restart.is_none()
    }

    /// The part of the run's pauses that its present clock has seen.
    pub fn pauses_since(self, all: Duration) -> Duration {
        all.saturating_sub(Duration::from_millis(self.restart.map_or(0, |it| it.paused_ms)))
    }

    /// Accounts for the run's first pauses, which are about to be forgotten.
    pub fn forget_pauses(&mut self, mut ms: u64) {
        if let Some(ClockRestart { paused_ms, .. }) = &mut self.restart {
            (*paused_ms, ms) = (paused_ms.saturating_sub(ms), ms.saturating_sub(*paused_ms));
        }
        self.unix_ms = self.unix_ms.saturating_add(ms);
    }

    /// The time that counts against `Task::run_timeout`, or `None` until the clock restarts.
    pub fn elapsed(self, wall_ms: u64) -> Option<Duration> {
        (!self.awaits_restart())
            .then(|| Duration::from_millis(wall_ms.saturating_sub(self.unix_ms)))
    }
}

/// The wait that follows a checkpoint. It began at the header's `wall_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    #[serde(rename = "m")]
    pub ms: u64,
    /// The step that began the wait has checked for messages, so a call can end a long wait.
    #[serde(rename = "l", default, skip_serializing_if = "std::ops::Not::not")]
    pub reads_messages: bool,
    /// The failed attempts in a row, if the wait is a backoff.
    #[serde(rename = "f", default, skip_serializing_if = "is_zero")]
    pub failures: u32,
    /// The wait follows an error. Checkpoints from before 0.3.0 have only `failures`.
    #[serde(rename = "b", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_backoff: bool,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl Wait {
    /// A wait of at least this length is a long sleep, which a call can end.
    pub const LONG: Duration = Duration::from_secs(10);
    /// The length of a wait without a deadline.
    pub const ENDLESS: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

    /// The record of a `Step::Wait`, whose length is rounded up to whole milliseconds.
    pub fn new(length: Duration, reads_messages: bool) -> Self {
        let ms = u64::try_from(length.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        Self { ms, reads_messages, failures: 0, is_backoff: false }
    }

    /// The time left at `wall_ms` of a wait that began at `began_ms`. A clock that went back cannot lengthen the wait.
    pub const fn remaining(self, began_ms: u64, wall_ms: u64) -> Duration {
        // Both readings are rounded down, so their difference may be almost 1 ms too long.
        let elapsed = wall_ms.saturating_sub(began_ms).saturating_sub(1);
        Duration::from_millis(self.ms.saturating_sub(elapsed))
    }

    pub fn is_long(self) -> bool {
        Duration::from_millis(self.ms) >= Self::LONG
    }

    pub fn ends_on_call(self) -> bool {
        self.reads_messages && self.is_long()
    }
}

/// The last steps of a flow, the oldest first, for display to operators. Add steps with [`Trail::push`], which also
/// keeps the run's first steps and those that had errors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trail(
    #[serde(deserialize_with = "limits::list::<_, _, { Trail::MAX }>")] pub Vec<TrailStep>,
);

impl Trail {
    pub const MAX: usize = 32;
    /// The length in bytes to which a step's name is truncated.
    pub const MAX_NAME: usize = 200;

    pub fn current_step(&self) -> Option<&str> {
        self.0.iter().rfind(|step| step.took_ms.is_none()).map(|step| step.name.as_str())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrailStep {
    /// The step's name, prefixed with the names of its enclosing loops.
    #[serde(rename = "n", deserialize_with = "limits::text::<_, { Trail::MAX_NAME }>")]
    pub name: String,
    /// When the step began, in Unix milliseconds.
    #[serde(rename = "b")]
    pub began_ms: u64,
    /// How long the step took. `None` until it has ended.
    #[serde(rename = "t", skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<u64>,
    /// The failed attempts before the last attempt.
    #[serde(rename = "r", skip_serializing_if = "is_zero")]
    pub retries: u32,
    #[serde(rename = "f", skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// The type of the call.
    #[serde(rename = "k", skip_serializing_if = "CallKind::is_step")]
    pub kind: CallKind,
    /// The call reached its deadline, and the flow treats that as a normal outcome.
    #[serde(rename = "x", skip_serializing_if = "std::ops::Not::not")]
    pub has_expired: bool,
    /// The flow has moved on, although the call had not ended.
    #[serde(rename = "i", skip_serializing_if = "std::ops::Not::not")]
    pub is_interrupted: bool,
    /// The error of the last failed attempt.
    #[serde(
        rename = "e",
        skip_serializing_if = "String::is_empty",
        deserialize_with = "limits::text::<_, { Trail::MAX_ERROR }>"
    )]
    pub error: String,
    /// The name of the signal that the call has read.
    #[serde(
        rename = "s",
        skip_serializing_if = "String::is_empty",
        deserialize_with = "limits::text::<_, { Trail::MAX_SIGNAL }>"
    )]
    pub signal: String,
    #[serde(rename = "o", skip_serializing_if = "is_zero")]
    pub omitted_before: u64,
    /// Older steps that are still kept; set only on a trail's first entry. They stay encoded, because they seldom
    /// change and every commit copies them. Read them with [`Trail::kept_steps`].
    #[serde(
        rename = "p",
        skip_serializing_if = "Bytes::is_empty",
        deserialize_with = "limits::bytes::<_, _, { Trail::MAX_EARLIER_BYTES }>"
    )]
    pub earlier_steps: Bytes,
}

/// A checkpoint's metadata: everything except the state's bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Header {
    pub name: Name,
    pub run: RunId,
    pub kind: Kind,
    pub position: Position,
    pub writer: SessionId,
    /// The ancestors under earlier leases, the newest last. At most [`Header::MAX_LINEAGE`] are kept.
    #[serde(deserialize_with = "limits::list::<_, _, { Header::MAX_LINEAGE }>")]
    pub lineage: Vec<Ancestor>,
    /// The version of the state's format.
    pub state_version: u32,
    #[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")]
    pub revision: String,
    /// When the checkpoint was written, or when its `wait` began, in Unix milliseconds. Never used to order
    /// checkpoints.
    pub wall_ms: u64,
    pub len: u64,
    /// xxh3-128 of the state.
    pub hash: u128,
    pub progress: Option<Progress>,
    /// When the run began. `None` in a header that 0.1.0 has stored, so use [`Header::run_start`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<RunStart>,
    /// The wait before the next step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Wait>,
    /// The `Step::Wait` during which the run failed. A retry skips this wait, but it continues if a higher claim
    /// overrides the failure (Rule 9).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_wait: Option<Wait>,
    /// The signals that the state has read or waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signals: Option<Arc<SignalMarks>>,
    /// A flow's last steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trail: Option<Arc<Trail>>,
    /// The children whose failures the task has handled. Set once the run has started a child.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub children: Option<Arc<HandledKeys>>,
    /// A four-byte hash of each handled child's key that does not fit into `children`. If a stored header lacks
    /// this field and `children` is full, every child counts as handled.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "limits::optional_bytes::<_, { HandledKeys::MAX_MORE_BYTES }>"
    )]
    pub more_handled: Option<Bytes>,
    /// The error after which the run undoes its work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FinalFailure>,
    /// The task's call keys and events, unless those are appended to the state.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "limits::optional_bytes::<_, { Header::MAX_ATTACHMENT }>"
    )]
    pub attachment: Option<Bytes>,
    /// The writer's build declares the task (Rule 49).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<DeclaredMark>,
}

/// Ignores the fields that older releases drop, so that a copy which such a release has stored still equals the
/// original.
impl PartialEq for Header {
    fn eq(&self, other: &Self) -> bool {
        let Self {
            name,
            run,
            kind,
            position,
            writer,
            lineage,
            state_version,
            revision,
            wall_ms,
            len,
            hash,
            progress,
            start: _,
            wait: _,
            ended_wait: _,
            signals: _,
            trail: _,
            children: _,
            more_handled: _,
            failure: _,
            attachment: _,
            declared: _,
        } = self;
        (position, hash, writer, run) == (&other.position, &other.hash, &other.writer, &other.run)
            && (name, kind, lineage, revision)
                == (&other.name, &other.kind, &other.lineage, &other.revision)
            && (state_version, wall_ms, len, progress)
                == (&other.state_version, &other.wall_ms, &other.len, &other.progress)
    }
}

impl Header {
    /// The most entries of [`Header::lineage`]. Older ones are forgotten, which at worst keeps a branch for longer than
    /// needed.
    pub const MAX_LINEAGE: usize = 32;

    /// The maximum size of [`Header::attachment`], in bytes.
    pub const MAX_ATTACHMENT: usize = 16 << 10;

    pub fn hash_of(state: &[u8]) -> u128 {
        xxh3_128(state)
    }

    /// The start of the run. If an older release has dropped `start`, falls back to the timestamp in the run's id.
    pub fn run_start(&self) -> Option<RunStart> {
        self.start.or_else(|| self.run.started_unix_ms().map(RunStart::new))
    }

    /// When the checkpoint's wait ends, in Unix milliseconds.
    pub fn wakes_at_ms(&self) -> Option<u64> {
        self.wait.map(|wait| self.wall_ms.saturating_add(wait.ms))
    }

    pub fn remaining_wait(&self, wall_ms: u64) -> Duration {
        self.wait.map_or(Duration::ZERO, |wait| wait.remaining(self.wall_ms, wall_ms))
    }

    pub fn matches_state(&self, state: &[u8]) -> bool {
        self.len == state.len() as u64 && self.hash == Self::hash_of(state)
    }

    /// Half of the state's hash. It distinguishes checkpoints at one position, but a hostile peer could forge it.
    pub const fn short_hash(&self) -> u64 {
        self.hash as u64
    }

    /// Identifies the checkpoint within its run.
    pub fn key(&self) -> (Position, &SessionId) {
        (self.position, &self.writer)
    }

    /// Whether `other` is this checkpoint or one of its ancestors.
    pub fn descends_from(&self, other: &Self) -> bool {
        self.run == other.run
            && ((self.position.epoch == other.position.epoch
                && self.writer == other.writer
                && self.position.seq >= other.position.seq)
                || self.lineage.iter().any(|ancestor| {
                    ancestor.epoch == other.position.epoch
                        && ancestor.writer == other.writer
                        && ancestor.seq >= other.position.seq
                }))
    }

    /// Whether this checkpoint makes `other` obsolete: it descends from `other`, and every build that reads `other`
    /// also reads it. So the last checkpoint of an older state version stays, *pinned*, for a rollback to resume from.
    pub fn replaces(&self, other: &Self) -> bool {
        // A state from before the first undoable step lists no undos, so it is never kept for a rollback.
        (self.state_version <= other.state_version || self.undo_stage().is_some())
            && self.descends_from(other)
            || planted(Bug::BranchDropped) && self.position.epoch > other.position.epoch
    }

    /// Whether this checkpoint descends from `point`. Also true if `point` is older than every entry of a full lineage,
    /// because it may have been dropped from that list.
    pub fn has_ancestor(&self, point: &Ancestor) -> bool {
        let own = self.position.epoch == point.epoch
            && self.writer == point.writer
            && self.position.seq >= point.seq;
        let forgotten = self.lineage.len() >= Self::MAX_LINEAGE
            && self.lineage.first().is_some_and(|oldest| oldest.epoch > point.epoch);
        own || forgotten
            || self.lineage.iter().any(|ancestor| {
                ancestor.epoch == point.epoch
                    && ancestor.writer == point.writer
                    && ancestor.seq >= point.seq
            })
    }

    pub fn as_ancestor(&self) -> Ancestor {
        Ancestor { epoch: self.position.epoch, writer: self.writer.clone(), seq: self.position.seq }
    }

    /// The lineage of a checkpoint that continues this one under another lease.
    pub fn next_lineage(&self) -> Vec<Ancestor> {
        let mut lineage = self.lineage.clone();
        lineage.push(self.as_ancestor());
        let surplus = lineage.len().saturating_sub(Self::MAX_LINEAGE);
        lineage.drain(..surplus);
        lineage
    }
}

/// The newest checkpoint of each branch of one run, and those of older state versions that are kept for a rollback.
/// They are sorted by position and writer, so equality does not depend on the order of arrival. Each header is in an
/// `Arc`, which the machine shares with the checkpoint store.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Branches(Vec<Arc<Header>>);

#[derive(Clone, Debug, PartialEq)]
pub enum Admission {
    Kept {
        /// The checkpoints to delete. A position alone would not identify one, because both sides of a partition can
        /// write at the same position.
        superseded: Vec<Header>,
    },
    /// A checkpoint that is already kept replaces the offered one.
    Redundant,
    /// There are [`Branches::MAX`] unrelated branches already.
    Full,
}

impl Branches {
    /// The most branches of one run that a replica keeps until they are reconciled.
    pub const MAX: usize = 8;

    pub fn iter(&self) -> impl Iterator<Item = &Header> {
        self.0.iter().map(Arc::as_ref)
    }

    pub fn single(&self) -> Option<&Header> {
        match self.0.as_slice() {
            [only] => Some(only),
            _ => None,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a checkpoint, and drops those that it replaces.
    pub fn admit(&mut self, header: impl Into<Arc<Header>>) -> Admission {
        let header = header.into();
        let stays = |kept: &Header| {
            kept.replaces(&header) || planted(Bug::OlderCheckpoint) && header.replaces(kept)
        };
        if self.iter().any(stays) {
            return Admission::Redundant;
        }
        let mut superseded: Vec<Header> =
            self.0.extract_if(.., |kept| header.replaces(kept)).map(Arc::unwrap_or_clone).collect();
        // At the limit, drop a checkpoint that is kept only for a rollback, rather than refuse the new one.
        if self.0.len() >= Self::MAX
            && let Some(pin) =
                self.0.iter().position(|old| header.descends_from(old) || self.has_descendant(old))
        {
            superseded.push(Arc::unwrap_or_clone(self.0.remove(pin)));
        }
        if self.0.len() >= Self::MAX {
            return Admission::Full;
        }
        let at = self.0.partition_point(|kept| kept.key() < header.key());
        // Nearly every run has one branch, and a node has many runs, so allocate no spare capacity.
        self.0.reserve_exact(1);
        self.0.insert(at, header);
        Admission::Kept { superseded }
    }

    /// The checkpoints of older state versions that are kept beside a newer descendant.
    pub fn pinned(&self) -> impl Iterator<Item = &Header> {
        self.iter().filter(|old| self.has_descendant(old))
    }

    fn has_descendant(&self, old: &Header) -> bool {
        self.iter().any(|other| other != old && other.descends_from(old))
    }

    pub fn remove(&mut self, position: Position, writer: &SessionId) -> Option<Header> {
        let at = self.0.iter().position(|kept| kept.key() == (position, writer))?;
        Some(Arc::unwrap_or_clone(self.0.remove(at)))
    }

    /// The checkpoint from which a new owner resumes by default. Compares progress if all branches report it, then the
    /// number of commits, then position and writer. Only the last checkpoint of each branch competes, because a task
    /// may reset its progress.
    pub fn best(&self) -> Option<&Header> {
        let newest = || self.iter().filter(|header| !self.has_descendant(header));
        let all_report_progress = newest().all(|header| header.progress.is_some());
        newest().max_by(|a, b| {
            let done = |header: &Header| match (&header.progress, all_report_progress) {
                (Some(progress), true) => progress.done,
                _ => 0,
            };
            done(a)
                .cmp(&done(b))
                .then(a.position.seq.cmp(&b.position.seq))
                .then_with(|| a.key().cmp(&b.key()))
        })
    }

    /// The best checkpoint that descends from `floor`, the oldest checkpoint from which the task may resume (Rule 20).
    /// A higher position is not enough, because a branch may have forked before `floor`.
    pub fn best_from(&self, floor: Option<&Ancestor>) -> Option<&Header> {
        self.best_readable(floor, |_| true)
    }

    /// Like `Branches::best_from`, among the checkpoints whose state version `reads` accepts.
    pub fn best_readable(
        &self,
        floor: Option<&Ancestor>,
        reads: impl Fn(u32) -> bool,
    ) -> Option<&Header> {
        let fits = |header: &&Arc<Header>| {
            floor.is_none_or(|floor| header.has_ancestor(floor)) && reads(header.state_version)
        };
        let best = Self(self.0.iter().filter(fits).cloned().collect()).best().cloned()?;
        self.iter().find(|header| **header == best)
    }

    /// Removes a checkpoint that could not be written or read.
    pub fn drop_exact(&mut self, header: &Header) {
        self.0.retain(|kept| **kept != *header);
    }

    /// Removes and returns the checkpoints that `header` replaces, including `header` itself.
    pub fn drop_replaced(&mut self, header: &Header) -> Vec<Header> {
        self.0.extract_if(.., |kept| header.replaces(kept)).map(Arc::unwrap_or_clone).collect()
    }
}

#[cfg(test)]
mod tests;
