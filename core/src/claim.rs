//! Claims, specs and desired states, which nodes publish in gossip. A claim is one session's statement that it holds a
//! name under a lease. `Claim::order` decides between competing claims.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::branch::{Ancestor, Header};
use super::deaths::{self, CrashStatus, Deaths};
use super::forward_compat::grows;
use super::ids::{Kind, Name, NodeId, RunId, SessionId};
use super::lease::{Epoch, Lease};
use super::limits;
use super::mode::{Mode, TakeoverTerms};
use super::nodes::Nodes;
use super::timeline::CommandLog;
use super::trace::TraceContext;
use crate::pauses::RunPauses;
use crate::planted::{Bug, planted};
use crate::undo::FinalFailure;

/// The stage of a claim. A phase that only a later build knows is read as `Running`, so the name counts
/// as held.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Phase {
    /// The claimant has yet to start the task: it waits for its peers' consent (Rule 13), the state, or votes.
    Claimed,
    /// The claimant has accepted a handover. The source still runs the task, or the state is on its way (Rule 18).
    Incoming {
        from: SessionId,
    },
    /// The claimant owns the name, lacks a usable state, and asks all live peers for one (Rule 20).
    Recovering,
    Running,
    /// The claimant owns the task, which a command has paused (Rule 23).
    Paused,
    /// The task cannot run at present, and the claimant holds its name so that it is not forgotten (Rule 24).
    Parked {
        /// The task waits for `resume`, because its state is lost or unreadable. Finding a lost state also ends the
        /// wait.
        until_resumed: bool,
    },
    /// The task's process crashed again when the task was retried in isolation (Rule 28). The task waits for `resume`,
    /// or for a build of another revision.
    Quarantined,
    /// The claimant has handed the task over, and has stopped for good under this claim (Rule 18).
    Transferred {
        to: SessionId,
        /// The target's epoch. Other nodes claim above it, even if they have not seen the target's claim.
        #[serde(default)]
        epoch: Epoch,
    },
    /// The task has stopped. Other nodes may take it over in the order of their ranks, without the failure timeout.
    Released,
    /// The claim no longer counts: another run has won (Rule 8), the run ended elsewhere, or a takeover was abandoned.
    Superseded,
    Finished,
    Failed,
    Cancelled,
}

grows!(Phase, "Running");

impl Phase {
    pub const fn is_terminal(&self) -> bool {
        matches!(self, Self::Finished | Self::Failed | Self::Cancelled)
    }

    /// Whether the claimant has given the name up, without handing the task over or ending the run.
    pub const fn is_free(&self) -> bool {
        matches!(self, Self::Released | Self::Superseded)
    }

    /// Whether the claimant holds the name: it runs the task, is about to, or keeps it suspended.
    pub const fn holds_name(&self) -> bool {
        !self.is_terminal() && !self.is_free() && !matches!(self, Self::Transferred { .. })
    }

    /// Whether the claimant holds the name and is past the starting phases, `Claimed` and `Incoming`.
    pub const fn is_active_owner(&self) -> bool {
        self.holds_name() && !matches!(self, Self::Claimed | Self::Incoming { .. })
    }

    pub const fn is_suspended(&self) -> bool {
        matches!(self, Self::Paused | Self::Parked { .. } | Self::Quarantined)
    }

    /// Whether the task stays suspended even if its owner changes. The wait ends with a command, or when a lost state
    /// is found. A quarantine also ends with a newer revision or a new isolated retry (Rules 20, 26 and 28).
    pub const fn waits_for_resume(&self) -> bool {
        matches!(self, Self::Quarantined | Self::Parked { until_resumed: true })
    }

    /// Ranks cancelled above finished, and finished above all else (Rule 9). A failure ranks like a live claim: a
    /// minority that cannot reach its database must not fail a run that the majority has nearly finished.
    const fn rank(&self) -> u8 {
        match self {
            Self::Cancelled => 2,
            Self::Finished => 1,
            _ => 0,
        }
    }
}

/// One session's record of one name. `Claim<()>` is a draft, which has no phase yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Claim<P = Phase> {
    #[serde(rename = "n")]
    pub name: Name,
    /// The claimant.
    #[serde(rename = "s")]
    pub session: SessionId,
    /// The claim's serial number within its session. Datagram headers announce stopped claims by this number (Rule 2).
    #[serde(rename = "c")]
    pub number: u64,
    /// Counts the changes to this claim. Of two copies with one number, the higher version wins.
    #[serde(rename = "v", default)]
    pub version: u32,
    #[serde(rename = "r")]
    pub run: RunId,
    #[serde(rename = "e")]
    pub epoch: Epoch,
    #[serde(rename = "p")]
    pub phase: P,
    /// The owner's mode and timeouts, which any node that takes the task over must obey.
    #[serde(rename = "t")]
    pub terms: TakeoverTerms,
    /// The replicas of the last fully replicated checkpoint.
    #[serde(
        rename = "k",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>"
    )]
    pub replicas: Vec<NodeId>,
    /// The last checkpoint from `checkpoint_now` that a replica or the disk has confirmed. The task may resume only
    /// from this checkpoint or one of its descendants (Rule 20). A commit whose acknowledgement is overdue counts too.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub floor: Option<Ancestor>,
    /// A checkpoint of the run has been acknowledged, or its acknowledgement is late. The run must not restart from its
    /// initial state.
    #[serde(rename = "a", default)]
    pub checkpointed: bool,
    /// How many processes in a row died during the step that the task has yet to complete.
    #[serde(rename = "x", default)]
    pub strikes: u8,
    /// The details of the crashes that `strikes` counts.
    #[serde(rename = "d", default, skip_serializing_if = "Deaths::is_empty")]
    pub deaths: Deaths,
    /// Why the task is parked, failed or quarantined, for operators. At most [`Claim::MAX_NOTE`] bytes.
    #[serde(
        rename = "o",
        default,
        skip_serializing_if = "String::is_empty",
        deserialize_with = "limits::text::<_, { Claim::MAX_NOTE }>"
    )]
    pub note: String,
    /// `DesiredState::version` at the time when the task was parked until `resume`. Only a command with a higher
    /// version resumes the task, even after it has moved to another node.
    #[serde(rename = "h", default, skip_serializing_if = "is_default")]
    pub parked_at_version: u64,
    #[serde(rename = "g", default, skip_serializing_if = "is_default")]
    pub output_expired: bool,
    /// The task is in a wait, so a crash of its process does not count against it (Rule 28).
    #[serde(rename = "w", default, skip_serializing_if = "is_default")]
    pub is_waiting: bool,
    /// The task has waited recently, so it can move to a node without a free slot (Rule 29). Short steps keep this set.
    #[serde(rename = "id", default, skip_serializing_if = "is_default")]
    pub mostly_waits: bool,
    /// The task is parked because its state is lost. A node that finds the state continues the task (Rule 20).
    #[serde(rename = "l", default, skip_serializing_if = "is_default")]
    pub state_lost: bool,
    /// Other nodes neither report this released task as lost, nor claim it during their own drain (Rule 18). Set by a
    /// node that found no peer for the task and told its users, and for every release learnt from a datagram header.
    #[serde(rename = "uk", default, skip_serializing_if = "is_default")]
    pub release_reported: bool,
    /// The last step that a drain interrupted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "cut")]
    pub interrupted_step: Option<InterruptedStep>,
    /// The builds that could not read the run's state or args. Each new owner copies this field.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub unreadable_by: Option<Box<UnreadableBy>>,
    /// The failed attempts since the task last made progress.
    #[serde(rename = "q", default, skip_serializing_if = "Option::is_none")]
    pub failed_attempts: Option<Box<FailedAttempts>>,
    /// The epoch of the run's last failure that was retried. `Failed` claims up to this epoch no longer end the run,
    /// even if gossip still carries them. Each new owner copies this field.
    #[serde(rename = "y", default, skip_serializing_if = "Option::is_none")]
    pub retried_epoch: Option<Epoch>,
    /// Only a build that declares the task may run it (Rule 49). Each new owner copies this field.
    #[serde(rename = "de", default, skip_serializing_if = "is_default")]
    pub is_declared: bool,
}

/// A task's consecutive failed attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempts {
    #[serde(rename = "t")]
    pub count: u32,
    /// The nodes on which the task failed, and which should not try it again.
    #[serde(rename = "n", deserialize_with = "limits::list::<_, _, { limits::PER_NAME }>")]
    pub nodes: Vec<NodeId>,
    /// The delay before the next attempt.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<RetryDelay>,
}

/// The delay after a failed attempt, or after `Error::retry_after`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryDelay {
    /// The number of commits before the failing step. The delay no longer applies to a state with more commits.
    #[serde(rename = "s")]
    pub seq: u64,
    /// When the delay began, in Unix milliseconds.
    #[serde(rename = "b")]
    pub began_ms: u64,
    #[serde(rename = "m")]
    pub ms: u64,
    /// The step asked for this delay with `Error::retry_after`, which does not count as a failure.
    #[serde(rename = "r", default, skip_serializing_if = "is_default")]
    pub is_requested: bool,
    /// The step's error; empty if it is not known.
    #[serde(rename = "e", default, deserialize_with = "limits::text::<_, { Claim::MAX_NOTE }>")]
    pub error: String,
}

/// A step that drains have interrupted. Of two values, the greater is the more recent.
/// A build that does not know this record drops it, which resets the count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InterruptedStep {
    /// The step's number: one more than that of the last step whose state was saved.
    pub step: u64,
    /// The number of consecutive drains that have interrupted the step.
    pub times: u32,
}

/// The builds that cannot read a run's state or args.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreadableBy {
    /// The revisions of those builds, the most recent last.
    #[serde(rename = "r", deserialize_with = "limits::list::<_, _, { UnreadableBy::MAX }>")]
    pub revisions: Vec<Revision>,
    /// The first build's error, for operators.
    #[serde(rename = "o", deserialize_with = "limits::text::<_, { Claim::MAX_NOTE }>")]
    pub error: String,
    /// The args are unreadable. Such a run has no state to park, so it fails once no other build is left to try.
    #[serde(rename = "a", default, skip_serializing_if = "is_default")]
    pub only_args: bool,
}

/// The label of a build.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(#[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")] pub String);

impl UnreadableBy {
    /// The most [`UnreadableBy::revisions`]. Beyond that, the oldest is forgotten, and may be tried once more.
    pub const MAX: usize = 8;

    pub fn contains(&self, revision: &str) -> bool {
        self.revisions.iter().any(|known| known.0 == revision)
    }

    pub fn add(&mut self, revision: &str) {
        if !self.contains(revision) {
            let surplus = (self.revisions.len() + 1).saturating_sub(Self::MAX);
            self.revisions.drain(..surplus);
            self.revisions.push(Revision(revision.to_owned()));
        }
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl<P> Claim<P> {
    pub fn with_phase<Q>(self, phase: Q) -> Claim<Q> {
        Claim {
            phase,
            name: self.name,
            session: self.session,
            number: self.number,
            version: self.version,
            run: self.run,
            epoch: self.epoch,
            terms: self.terms,
            replicas: self.replicas,
            floor: self.floor,
            checkpointed: self.checkpointed,
            strikes: self.strikes,
            deaths: self.deaths,
            note: self.note,
            parked_at_version: self.parked_at_version,
            output_expired: self.output_expired,
            is_waiting: self.is_waiting,
            mostly_waits: self.mostly_waits,
            state_lost: self.state_lost,
            release_reported: self.release_reported,
            interrupted_step: self.interrupted_step,
            unreadable_by: self.unreadable_by,
            failed_attempts: self.failed_attempts,
            retried_epoch: self.retried_epoch,
            is_declared: self.is_declared,
        }
    }

    pub fn lease(&self) -> Lease {
        Lease { epoch: self.epoch, session: self.session.clone() }
    }

    /// Whether the task's crashes restrict how it may run on nodes of this revision (Rule 28).
    pub fn crash_status(&self, revision: &str) -> CrashStatus {
        if self.strikes == 0 {
            CrashStatus::Normal
        } else {
            self.deaths.status(self.strikes, deaths::revision_hash(revision))
        }
    }

    /// Whether the task is suspected of crashing its process. A commit after it has survived for long enough ends the
    /// suspicion (Rule 28).
    pub fn is_blamed(&self) -> bool {
        self.strikes > 0 || self.deaths.is_quarantine_lifted()
    }

    /// Whether the task must have an isolated retry, however long it has to wait for one (Rule 28).
    pub fn is_likely_poison(&self) -> bool {
        self.strikes >= deaths::LIKELY_POISON_THRESHOLD || self.deaths.has_failed_isolated_retry()
    }

    /// Lets a quarantined task be tried again: see [`Deaths::lift_quarantine`].
    pub fn lift_quarantine(&mut self) {
        self.strikes = 0;
        self.deaths.lift_quarantine(self.epoch);
    }

    /// Resets the task's crash count, because it has completed the step that crashed. `revision` is the hash of the
    /// build that ran the step, or `None` if an operator's command resets the count.
    pub fn clear_strikes(&mut self, revision: Option<u64>) {
        self.strikes = 0;
        if !self.deaths.is_empty() {
            self.deaths.forgive_before(self.epoch, revision);
        }
    }
}

impl Claim {
    /// The maximum length of [`Claim::note`] in bytes.
    pub const MAX_NOTE: usize = 512;

    /// Compares two claims to one name, in the same way on every node (Rule 9). The highest claim normally owns the
    /// name; `Claims::owner` has the exceptions.
    pub fn order(&self, other: &Self) -> Ordering {
        self.run
            .cmp(&other.run)
            .then_with(|| self.phase.rank().cmp(&other.phase.rank()))
            .then_with(|| match planted(Bug::LowerEpochWins) {
                true => other.epoch.cmp(&self.epoch),
                false => self.epoch.cmp(&other.epoch),
            })
            .then_with(|| self.session.cmp(&other.session))
    }

    /// Whether this claim records an end that makes `other` obsolete. A finish or cancel does so for its own run, lower
    /// runs, and unstarted runs of the same number. A failure does so only for claims that do not outrank it.
    pub fn ends_run_of(&self, other: &Self) -> bool {
        match self.phase {
            Phase::Finished | Phase::Cancelled => {
                self.run >= other.run || other.only_requests(self.run)
            }
            Phase::Failed => self.order(other).is_ge(),
            _ => false,
        }
    }

    /// Whether this claim's run has the same number as `run`, and is not known to have started. Such duplicates arise
    /// when several nodes start a name without knowing of each other (Rule 8).
    const fn only_requests(&self, run: RunId) -> bool {
        let asked = matches!(self.phase, Phase::Claimed | Phase::Released);
        asked && !self.checkpointed && self.run.number == run.number
    }

    /// Whether `higher` has a run that outranks this one but has the same number. Such duplicates arise when several
    /// nodes start a name without knowing of each other.
    pub fn is_lower_duplicate(&self, higher: &Self) -> bool {
        let Self { run: RunId { number, .. }, .. } = *self;
        higher.run > self.run && higher.run.number == number && number < u64::MAX
    }

    /// Whether this claim's run has a checkpoint, and a higher number than the run of `other` (Rule 8).
    pub const fn is_later_job(&self, other: &Self) -> bool {
        self.checkpointed && self.run.number > other.run.number
    }

    /// Whether this unstarted run duplicates the run of `other`, which has a checkpoint and so wins (Rule 14).
    pub fn yields_to(&self, other: &Self) -> bool {
        other.checkpointed && self.run != other.run && self.only_requests(other.run)
    }

    /// Whether the claim is past the phase `Claimed`, and neither released nor superseded. Only such a claim replaces
    /// other runs.
    pub const fn is_established(&self) -> bool {
        !matches!(self.phase, Phase::Claimed) && !self.phase.is_free()
    }

    /// Whether this claim outranks `other` and makes it obsolete. A claim in the phase `Claimed`, `Released` or
    /// `Superseded` never replaces a claim of another run, which may still be running or have ended (Rule 8).
    pub fn replaces(&self, other: &Self) -> bool {
        let stands = if self.run == other.run {
            self.phase != Phase::Superseded || other.phase == Phase::Superseded
        } else {
            self.is_established()
        };
        stands && self.outranks(other)
    }

    pub fn outranks(&self, other: &Self) -> bool {
        self.order(other) == Ordering::Greater
    }
}

/// The fields of a claim that every build can read: the fallback for a claim that this build cannot decode in full.
#[derive(Debug, Deserialize)]
pub struct ClaimOutline {
    #[serde(rename = "n")]
    name: Name,
    #[serde(rename = "s")]
    session: SessionId,
    #[serde(rename = "c")]
    number: u64,
    #[serde(rename = "v", default)]
    version: u32,
    #[serde(rename = "r")]
    run: RunId,
    #[serde(rename = "e")]
    epoch: Epoch,
}

impl ClaimOutline {
    /// The outline of a claim whose number is unknown. Any other claim of the session replaces it.
    pub(crate) const fn of(name: Name, session: SessionId, run: RunId, epoch: Epoch) -> Self {
        Self { name, session, number: 0, version: 0, run, epoch }
    }
}

impl From<ClaimOutline> for Claim {
    /// Assumes that the session runs the task in an unknown mode, so this node never takes the task over (Rule 11).
    fn from(ClaimOutline { name, session, number, version, run, epoch }: ClaimOutline) -> Self {
        Self {
            name,
            session,
            number,
            version,
            run,
            epoch,
            phase: Phase::Running,
            terms: TakeoverTerms {
                mode: Mode::Unknown,
                ..TakeoverTerms::available(Duration::ZERO)
            },
            replicas: Vec::new(),
            floor: None,
            checkpointed: true,
            strikes: 0,
            deaths: Deaths::default(),
            note: String::new(),
            parked_at_version: 0,
            output_expired: false,
            is_waiting: false,
            mostly_waits: false,
            state_lost: false,
            release_reported: false,
            interrupted_step: None,
            unreadable_by: None,
            failed_attempts: None,
            retried_epoch: None,
            is_declared: false,
        }
    }
}

/// The definition of a run. It is published beside the claims, and kept by every peer that was asked about the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    #[serde(rename = "n")]
    pub name: Name,
    #[serde(rename = "r")]
    pub run: RunId,
    #[serde(rename = "k")]
    pub kind: Kind,
    /// Encoded as MessagePack with field names.
    #[serde(rename = "a", deserialize_with = "limits::bytes::<_, _, { limits::ARGS }>")]
    pub args: Bytes,
    /// The nodes that may run the task. `None` allows all.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Box<Nodes>>,
    /// Optional details, such as the run's key and trace.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub context: Option<Box<RunContext>>,
}

/// Details of a run that it can do without.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunContext {
    /// The key with which the run was enqueued.
    #[serde(rename = "k", default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Name>,
    /// The span that requested the run.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<TraceContext>,
    /// The concurrency limit of `key`, kept so that a retry through the task `handover.queue` obeys it.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub key_limit: Option<u32>,
    /// The priority that the run had in `handover.queue`, kept for an import into a store.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    /// The concurrency limit of the fan-out that started this child, kept for a retry.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub fan_out_limit: Option<u32>,
    /// The session that was granted the run's row, and that the store then evicted.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    pub abandoned_by: Option<Box<SessionId>>,
    /// The run that this one has replaced in a store's row.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub replaced_run: Option<Uuid>,
    /// Set only in a call that starts a run on this node. It never travels.
    #[serde(skip)]
    pub seed: Option<Box<Seed>>,
}

/// The last state of a declared task's cancelled run, from which the name's next run continues (Rule 49).
#[derive(Clone, Debug, PartialEq)]
pub struct Seed {
    pub header: Header,
    pub state: Bytes,
}

impl Eq for Seed {}

impl RunContext {
    /// Returns `None` for a run without a key or a trace, so that such a run needs no allocation.
    pub fn boxed(key: Option<Name>, trace: Option<TraceContext>) -> Option<Box<Self>> {
        (key.is_some() || trace.is_some()).then(|| Box::new(Self { key, trace, ..Self::default() }))
    }
}

impl Spec {
    pub fn key(&self) -> Option<&Name> {
        self.context.as_ref()?.key.as_ref()
    }

    pub fn has_seed(&self) -> bool {
        self.context.as_ref().is_some_and(|context| context.seed.is_some())
    }

    pub fn trace(&self) -> Option<&TraceContext> {
        self.context.as_ref()?.trace.as_ref()
    }

    /// Sets the key. Keeps the trace and the fan-out's limit, and drops the rest of the context.
    #[must_use]
    pub fn with_key(self, key: Option<Name>) -> Self {
        let bound = self.fan_out_limit();
        Self { context: RunContext::boxed(key, self.trace().cloned()), ..self }
            .with_fan_out_limit(bound)
    }

    pub fn fan_out_limit(&self) -> Option<u32> {
        self.context.as_ref()?.fan_out_limit
    }

    #[must_use]
    pub fn with_fan_out_limit(mut self, bound: Option<u32>) -> Self {
        if bound.is_some() {
            self.context.get_or_insert_default().fan_out_limit = bound;
        }
        self
    }

    #[must_use]
    pub fn with_limit(self, limit: Option<(Name, u32)>) -> Self {
        let (key, max) = limit.unzip();
        let mut spec = self.with_key(key);
        spec.context.iter_mut().for_each(|context| context.key_limit = max);
        spec
    }

    #[must_use]
    pub fn with_priority(mut self, priority: i32) -> Self {
        if priority != 0 {
            self.context.get_or_insert_default().priority = Some(priority);
        }
        self
    }

    pub fn priority(&self) -> i32 {
        self.context.as_ref().and_then(|context| context.priority).unwrap_or(0)
    }

    /// The key and its concurrency limit, which is `u32::MAX` if the spec has none.
    pub fn limit(&self) -> Option<(Name, u32)> {
        let context = self.context.as_ref()?;
        Some((context.key.clone()?, context.key_limit.unwrap_or(u32::MAX)))
    }

    /// Whether the task counts against `max_running`. Internal kinds, such as the queue, do not: they must run even on
    /// full nodes, because they start other tasks.
    pub fn needs_slot(&self) -> bool {
        !self.kind.is_internal()
    }
}

impl Kind {
    /// Whether this is one of the library's own kinds, such as the queue.
    #[doc(hidden)]
    pub fn is_internal(&self) -> bool {
        self.as_str().starts_with("handover.")
    }
}

/// The user's command for a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum RunCommand {
    #[default]
    #[serde(rename = "r")]
    Run,
    #[serde(rename = "p")]
    Pause,
    /// End the run. This overrides every pause and resume.
    #[serde(rename = "c")]
    Cancel,
    /// Undo the run's work, and then end it. This command and the next two have no codes of their own, and are encoded
    /// as `Run` or `Cancel`: see [`crate::undo`].
    #[serde(skip)]
    Undo,
    /// Like `Undo`, after an operator has resumed an undo that had failed.
    #[serde(skip)]
    RetryUndo,
    /// End the run without undoing its work.
    #[serde(skip)]
    CancelWithoutUndo,
}

grows!(RunCommand, "r");

/// A run's latest command. The last writer wins, except that no pause or resume replaces a cancel (Rule 23).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct DesiredState {
    #[serde(rename = "n")]
    pub name: Name,
    #[serde(rename = "r")]
    pub run: RunId,
    /// One above the highest version that the writer had seen.
    #[serde(rename = "v")]
    pub version: u64,
    /// Breaks ties between equal versions.
    #[serde(rename = "w")]
    pub writer: SessionId,
    #[serde(rename = "d")]
    pub command: RunCommand,
    /// This command and earlier ones, for operators. Empty if the store has them.
    #[serde(rename = "l", default, skip_serializing_if = "CommandLog::is_empty")]
    pub log: CommandLog,
    /// The run's pauses up to this command.
    #[serde(rename = "p", default, skip_serializing_if = "RunPauses::is_empty")]
    pub pauses: RunPauses,
    /// The error that has caused an undo, so that any copy of the run ends with it.
    #[serde(rename = "e", default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FinalFailure>,
}

impl DesiredState {
    pub fn replaces(&self, other: &Self) -> bool {
        let key = |desired: &Self| (desired.run, desired.command.rank(), desired.version);
        key(self)
            .cmp(&key(other))
            .then_with(|| self.writer.cmp(&other.writer))
            .then_with(|| self.command.cmp(&other.command))
            == Ordering::Greater
    }
}
