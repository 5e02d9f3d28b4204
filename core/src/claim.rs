//! A claim: one session's published statement "I hold NAME under this lease", and the order of claims.
//!
//! Other releases read this too: see "How formats may grow" in CONTRIBUTING.md before you change it.

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::branch::Ancestor;
use super::deaths::{self, Deaths, Standing};
use super::ids::{Kind, Name, NodeId, RunId, SessionId};
use super::later::grows;
use super::lease::{Epoch, Lease};
use super::limits;
use super::mode::{Mode, Terms};
use super::nodes::Nodes;
use super::timeline::CommandLog;
use super::trace::TraceContext;
use crate::pauses::RunPauses;
use crate::planted::{Bug, planted};
use crate::undo::FinalFailure;

/// The claimant's state with the name. A state that only a later build knows is read as `Running`: it has the name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Phase {
    /// Asking every live peer before it starts (Rule 13).
    Claimed,
    /// Accepted a transfer; the source still runs, or its state is on the way (Rule 18).
    Incoming {
        /// Who hands over.
        from: SessionId,
    },
    /// Owns the name and looks for its state (Rule 20).
    Recovering,
    /// Runs it.
    Running,
    /// Owns it and does not run it, as desired (Rule 23).
    Paused,
    /// Keeps it for a node that can run it (Rule 24).
    Parked {
        /// It waits for `resume`: its state is lost or not readable. A lost state that is found ends the wait too.
        until_resumed: bool,
    },
    /// Its process died while it was on trial (Rule 28); waits for `resume`, or another revision.
    Quarantined,
    /// Stopped for good under this epoch; a higher one is the target's (Rule 18).
    Transferred {
        /// Who has it.
        to: SessionId,
        /// Which: others claim above it, whether or not they have heard of the target's claim.
        #[serde(default)]
        epoch: Epoch,
    },
    /// Stopped; anybody may take it at once.
    Released,
    /// Another run of the name has won; this one has ended (Rule 8).
    Superseded,
    /// Ended with an output.
    Finished,
    /// Ended with an error.
    Failed,
    /// Ended by request.
    Cancelled,
}

grows!(Phase, "Running");

impl Phase {
    /// Ended: the name is not to be run again under this run.
    pub const fn is_terminal(&self) -> bool {
        matches!(self, Self::Finished | Self::Failed | Self::Cancelled)
    }

    /// Nobody holds the name by virtue of this claim.
    pub const fn is_free(&self) -> bool {
        matches!(self, Self::Released | Self::Superseded)
    }

    /// The claimant holds the name: it runs it, is about to, or keeps it.
    pub const fn is_held(&self) -> bool {
        !self.is_terminal() && !self.is_free() && !matches!(self, Self::Transferred { .. })
    }

    /// The claimant has the name, and is not only about to.
    pub const fn has_begun(&self) -> bool {
        self.is_held() && !matches!(self, Self::Claimed | Self::Incoming { .. })
    }

    /// The claimant has the name, and does not run it.
    pub const fn is_kept(&self) -> bool {
        matches!(self, Self::Paused | Self::Parked { .. } | Self::Quarantined)
    }

    /// A change of owner does not end the wait. An order of the user does, as does a lost state that is found, and for a task
    /// that is held back a newer revision or a new trial (Rules 20, 26 and 28).
    pub const fn waits_for_resume(&self) -> bool {
        matches!(self, Self::Quarantined | Self::Parked { until_resumed: true })
    }

    /// Rule 9: cancelled, then finished, then everything else. A failure is compared like a live
    /// claim: a minority whose database is away must not fail what the majority nearly finished.
    const fn class(&self) -> u8 {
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
    /// The name.
    #[serde(rename = "n")]
    pub name: Name,
    /// The claimant.
    #[serde(rename = "s")]
    pub session: SessionId,
    /// Ascending per session: what a release watermark speaks of (Rule 2).
    #[serde(rename = "c")]
    pub number: u64,
    /// Counts the changes of this claim under its number: the later one stands.
    #[serde(rename = "v", default)]
    pub version: u32,
    /// Which run.
    #[serde(rename = "r")]
    pub run: RunId,
    /// Under which epoch.
    #[serde(rename = "e")]
    pub epoch: Epoch,
    /// Doing what.
    #[serde(rename = "p")]
    pub phase: P,
    /// Obeyed by whoever takes over.
    #[serde(rename = "t")]
    pub terms: Terms,
    /// The nodes that acknowledged the newest checkpoint.
    #[serde(
        rename = "k",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { limits::OF_ONE }>"
    )]
    pub replicas: Vec<NodeId>,
    /// The last forced checkpoint: nothing below it may be continued from (Rule 20).
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub floor: Option<Ancestor>,
    /// Whether any checkpoint was ever acknowledged: if so the initial state is no state to start from.
    #[serde(rename = "a", default)]
    pub checkpointed: bool,
    /// Processes in a row that died with it in a step, before it got past that.
    #[serde(rename = "x", default)]
    pub strikes: u8,
    /// What is known of them.
    #[serde(rename = "d", default, skip_serializing_if = "Deaths::is_empty")]
    pub deaths: Deaths,
    /// Why it is parked, failed or quarantined, for people; at most [`Claim::MAX_NOTE`] bytes.
    #[serde(
        rename = "o",
        default,
        skip_serializing_if = "String::is_empty",
        deserialize_with = "limits::text::<_, { Claim::MAX_NOTE }>"
    )]
    pub note: String,
    /// The version of the desired state that was known when it was parked until somebody resumes it:
    /// only a later order does, whoever keeps it by then.
    #[serde(rename = "h", default, skip_serializing_if = "is_default")]
    pub heeded: u64,
    /// It has ended, and its output is kept no longer.
    #[serde(rename = "g", default, skip_serializing_if = "is_default")]
    pub expired: bool,
    /// The task waits, so a crash of its process does not count against it (Rule 28).
    #[serde(rename = "w", default, skip_serializing_if = "is_default")]
    pub resting: bool,
    /// The task has lately waited, so it needs no free slot to move (Rule 29). This is a hint, which
    /// stays set through short steps.
    #[serde(rename = "id", default, skip_serializing_if = "is_default")]
    pub waits: bool,
    /// It is parked for want of its state: whoever comes to have that goes on (Rule 20).
    #[serde(rename = "l", default, skip_serializing_if = "is_default")]
    pub lost: bool,
    /// It was released while nobody stayed who could keep it: its node has reported that, and no other one need
    /// (Rule 18).
    #[serde(rename = "uk", default, skip_serializing_if = "is_default")]
    pub unkept: bool,
    /// The last step that a drain cut off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<Cut>,
    /// The builds that could not read its state or its args. Each session passes this on with the name; builds that do
    /// not know this field drop it, and the name may then be offered to such a build once more.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub unread: Option<Box<Unread>>,
    /// Its failed attempts, since which it has made no progress. Builds that do not know this field begin anew to
    /// count.
    #[serde(rename = "q", default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<Box<Failed>>,
    /// The run failed under this epoch, and somebody retried it: no failure up to there is an end, however long gossip
    /// tells of it. Each session passes this on with the name; builds that do not know this field drop it.
    #[serde(rename = "y", default, skip_serializing_if = "Option::is_none")]
    pub retried: Option<Epoch>,
}

/// Attempts in a row that have failed, and the nodes that are not to try it again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    /// How many.
    #[serde(rename = "t")]
    pub times: u32,
    /// Where.
    #[serde(rename = "n", deserialize_with = "limits::list::<_, _, { limits::OF_ONE }>")]
    pub nodes: Vec<NodeId>,
    /// The delay before the next attempt. Releases before 0.3.0 drop it.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub backoff: Option<Backoff>,
}

/// The delay after a failed attempt, or after `Error::retry_after`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backoff {
    /// The number of steps before the failing one. The state of a later step ends the backoff.
    #[serde(rename = "s")]
    pub seq: u64,
    /// When the delay began, in Unix milliseconds.
    #[serde(rename = "b")]
    pub began_ms: u64,
    /// Its length in milliseconds.
    #[serde(rename = "m")]
    pub ms: u64,
    /// The step has asked for the delay, and has not failed.
    #[serde(rename = "r", default, skip_serializing_if = "is_default")]
    pub is_requested: bool,
    /// The step's error; empty if it is not known.
    #[serde(rename = "e", default, deserialize_with = "limits::text::<_, { Claim::MAX_NOTE }>")]
    pub error: String,
}

/// A step that drains cut off, and how often in a row. Of two the greater is the later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cut {
    /// Its number: one more than that of the last step whose state was kept.
    pub step: u64,
    /// How many drains in a row have cut it off.
    pub times: u32,
}

/// Which builds cannot go on with a run, and why the first of them could not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unread {
    /// Their revisions, the latest last.
    #[serde(rename = "r", deserialize_with = "limits::list::<_, _, { Unread::MAX }>")]
    pub revisions: Vec<Revision>,
    /// For people.
    #[serde(rename = "o", deserialize_with = "limits::text::<_, { Claim::MAX_NOTE }>")]
    pub why: String,
    /// The run has no state to wait with, so it fails once no other build is left to try it.
    #[serde(rename = "a", default, skip_serializing_if = "is_default")]
    pub only_args: bool,
}

/// The label of a build.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(#[serde(deserialize_with = "limits::text::<_, { limits::TEXT }>")] pub String);

impl Unread {
    /// Bound on [`Unread::revisions`]: an older one is forgotten, and tried once more.
    pub const MAX: usize = 8;

    /// Whether a build is among them.
    pub fn is_by(&self, revision: &str) -> bool {
        self.revisions.iter().any(|known| known.0 == revision)
    }

    /// Adds a build.
    pub fn add(&mut self, revision: &str) {
        if !self.is_by(revision) {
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
    /// The same claim with another phase, or with none.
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
            heeded: self.heeded,
            expired: self.expired,
            resting: self.resting,
            waits: self.waits,
            lost: self.lost,
            unkept: self.unkept,
            cut: self.cut,
            unread: self.unread,
            failed: self.failed,
            retried: self.retried,
        }
    }

    /// The lease claimed.
    pub fn lease(&self) -> Lease {
        Lease { epoch: self.epoch, session: self.session.clone() }
    }

    /// Whether it may run on nodes of a revision like any other task (Rule 28).
    pub fn standing(&self, revision: &str) -> Standing {
        if self.strikes == 0 {
            Standing::Free
        } else {
            self.deaths.standing(self.strikes, deaths::revision(revision))
        }
    }

    /// Whether a commit has yet to show that the task does not end its process (Rule 28).
    pub fn is_blamed(&self) -> bool {
        self.strikes > 0 || self.deaths.is_reopened()
    }

    /// Whether the task must have its trial, however long it waits for it (Rule 28).
    pub fn is_likely_poison(&self) -> bool {
        self.strikes >= deaths::LIKELY_POISON || self.deaths.has_failed_trial()
    }

    /// It was held back, and is to be tried again: see [`Deaths::reopen`].
    pub fn reprieve(&mut self) {
        self.strikes = 0;
        self.deaths.reopen(self.epoch);
    }

    /// It has got past what ended processes before this claim, on nodes of a revision; with none, somebody says so.
    pub fn forgive(&mut self, revision: Option<u64>) {
        self.strikes = 0;
        if !self.deaths.is_empty() {
            self.deaths.pass(self.epoch, revision);
        }
    }
}

impl Claim {
    /// Bound on [`Claim::note`] in bytes.
    pub const MAX_NOTE: usize = 512;

    /// The order of claims of one name (Rule 9). The highest owns it, on every node alike.
    pub fn order(&self, other: &Self) -> Ordering {
        self.run
            .cmp(&other.run)
            .then_with(|| self.phase.class().cmp(&other.phase.class()))
            .then_with(|| match planted(Bug::LowerEpochWins) {
                true => other.epoch.cmp(&self.epoch),
                false => self.epoch.cmp(&other.epoch),
            })
            .then_with(|| self.session.cmp(&other.session))
    }

    /// Whether this record ends the run that `other` claims, or one above it, or `other` only asks
    /// for the same job once more. A failure ends only its own claim and what it beats: it is
    /// compared like a live claim.
    pub fn ends(&self, other: &Self) -> bool {
        match self.phase {
            Phase::Finished | Phase::Cancelled => {
                self.run >= other.run || other.never_began(self.run)
            }
            Phase::Failed => self.order(other).is_ge(),
            _ => false,
        }
    }

    /// Whether this merely asks for the job that `run` does too, started on nodes that did not hear of
    /// each other: as far as is known, nobody has run anything under it (Rule 8).
    const fn never_began(&self, run: RunId) -> bool {
        let asked = matches!(self.phase, Phase::Claimed | Phase::Released);
        asked && !self.checkpointed && self.run.number == run.number
    }

    /// Whether `higher` is a higher run of the job that this one does, begun on nodes that did not hear of each other.
    pub fn is_same_job(&self, higher: &Self) -> bool {
        let Self { run: RunId { number, .. }, .. } = *self;
        higher.run > self.run && higher.run.number == number && number < u64::MAX
    }

    /// Whether this run has begun, and is a later job than that of `other` (Rule 8).
    pub const fn succeeds(&self, other: &Self) -> bool {
        self.checkpointed && self.run.number > other.run.number
    }

    /// Whether this merely asks for the job that `other` has a checkpoint of, from before a restart (Rule 14).
    pub fn yields_to(&self, other: &Self) -> bool {
        other.checkpointed && self.run != other.run && self.never_began(other.run)
    }

    /// Whether a run that this claim is of replaces a lower one: it holds the name or has ended,
    /// and does not merely ask.
    pub const fn has_won(&self) -> bool {
        !matches!(self.phase, Phase::Claimed) && !self.phase.is_free()
    }

    /// Whether `other` is of no use any more beside this one: it is lower, and this one does not merely ask or
    /// step back where `other` is of another run, which goes on or has ended without it (Rule 8).
    pub fn replaces(&self, other: &Self) -> bool {
        let stands = if self.run == other.run {
            self.phase != Phase::Superseded || other.phase == Phase::Superseded
        } else {
            self.has_won()
        };
        stands && self.beats(other)
    }

    /// Whether this one is above `other` in the order of claims.
    pub fn beats(&self, other: &Self) -> bool {
        self.order(other) == Ordering::Greater
    }
}

/// The fields of a claim that every build reads. This build may be unable to read the others.
#[derive(Debug, Deserialize)]
pub struct Outline {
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

impl Outline {
    /// The outline of a claim whose number is unknown. Any other claim of the session replaces it.
    pub(crate) const fn of(name: Name, session: SessionId, run: RunId, epoch: Epoch) -> Self {
        Self { name, session, number: 0, version: 0, run, epoch }
    }
}

impl From<Outline> for Claim {
    /// Its session has the name, under terms that are not known: nobody here takes it over (Rule 11).
    fn from(Outline { name, session, number, version, run, epoch }: Outline) -> Self {
        Self {
            name,
            session,
            number,
            version,
            run,
            epoch,
            phase: Phase::Running,
            terms: Terms { mode: Mode::Unknown, ..Terms::available(Duration::ZERO) },
            replicas: Vec::new(),
            floor: None,
            checkpointed: true,
            strikes: 0,
            deaths: Deaths::default(),
            note: String::new(),
            heeded: 0,
            expired: false,
            resting: false,
            waits: false,
            lost: false,
            unkept: false,
            cut: None,
            unread: None,
            failed: None,
            retried: None,
        }
    }
}

/// What to run: published beside the claims, and kept by every peer that was asked about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The name.
    #[serde(rename = "n")]
    pub name: Name,
    /// Which run of it.
    #[serde(rename = "r")]
    pub run: RunId,
    /// Which code.
    #[serde(rename = "k")]
    pub kind: Kind,
    /// MessagePack with field names.
    #[serde(rename = "a", deserialize_with = "limits::bytes::<_, _, { limits::ARGS }>")]
    pub args: Bytes,
    /// Where, if not anywhere.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Box<Nodes>>,
    /// The run's key and trace, if it has either. A node of 0.1.0 drops both.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub context: Option<Box<RunContext>>,
}

/// The facts about a run that a node may lack without harm to the run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunContext {
    /// The key with which the run was enqueued.
    #[serde(rename = "k", default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Name>,
    /// The span that requested the run.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<TraceContext>,
    /// The concurrency limit of the key, for a retry through the nodes' queue. 0.2.0 drops it.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub max: Option<u32>,
    /// The priority with which the run left the nodes' queue, for its row after an import. 0.3.0 drops it.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    /// The bound of the fan-out that the run belongs to, for its retry. 0.3.0 drops it.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub bound: Option<u32>,
    /// The session that the store evicted while it had its poll's claim of the run. 0.3.0 drops it.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    pub abandoned_by: Option<Box<SessionId>>,
    /// The run that this one has replaced in a ledger's row. 0.3.0 drops it.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<Uuid>,
}

impl RunContext {
    /// None for a run that has neither, so that such a run costs no more memory.
    pub fn boxed(key: Option<Name>, trace: Option<TraceContext>) -> Option<Box<Self>> {
        (key.is_some() || trace.is_some()).then(|| Box::new(Self { key, trace, ..Self::default() }))
    }
}

impl Spec {
    /// See [`RunContext::key`].
    pub fn key(&self) -> Option<&Name> {
        self.context.as_ref()?.key.as_ref()
    }

    /// See [`RunContext::trace`].
    pub fn trace(&self) -> Option<&TraceContext> {
        self.context.as_ref()?.trace.as_ref()
    }

    /// The spec of a run that leaves a queue with this key.
    #[must_use]
    pub fn with_key(self, key: Option<Name>) -> Self {
        let bound = self.bound();
        Self { context: RunContext::boxed(key, self.trace().cloned()), ..self }.with_bound(bound)
    }

    /// See [`RunContext::bound`].
    pub fn bound(&self) -> Option<u32> {
        self.context.as_ref()?.bound
    }

    /// The spec of a child of a fan-out with this bound.
    #[must_use]
    pub fn with_bound(mut self, bound: Option<u32>) -> Self {
        if bound.is_some() {
            self.context.get_or_insert_default().bound = bound;
        }
        self
    }

    /// The spec of a run that leaves the nodes' queue with this key and concurrency limit.
    #[must_use]
    pub fn with_limit(self, limit: Option<(Name, u32)>) -> Self {
        let (key, max) = limit.unzip();
        let mut spec = self.with_key(key);
        spec.context.iter_mut().for_each(|context| context.max = max);
        spec
    }

    /// The spec of a run that leaves the nodes' queue with this priority.
    #[must_use]
    pub fn with_priority(mut self, priority: i32) -> Self {
        if priority != 0 {
            self.context.get_or_insert_default().priority = Some(priority);
        }
        self
    }

    /// See [`RunContext::priority`].
    pub fn priority(&self) -> i32 {
        self.context.as_ref().and_then(|context| context.priority).unwrap_or(0)
    }

    /// The key and its concurrency limit, as far as the spec has them.
    pub fn limit(&self) -> Option<(Name, u32)> {
        let context = self.context.as_ref()?;
        Some((context.key.clone()?, context.max.unwrap_or(u32::MAX)))
    }

    /// Whether the task counts against `max_running`. The library's own kinds, which start other tasks, must run on full nodes.
    pub fn takes_place(&self) -> bool {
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

/// What the user wants of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Want {
    /// Run it.
    #[default]
    #[serde(rename = "r")]
    Run,
    /// Keep it, do not run it.
    #[serde(rename = "p")]
    Pause,
    /// End it; absorbs everything else.
    #[serde(rename = "c")]
    Cancel,
    /// Undo its work, and then end it. This and the next two travel in disguise: see [`crate::undo`].
    #[serde(skip)]
    Undo,
    /// The same, after an operator has resumed it.
    #[serde(skip)]
    RetryUndo,
    /// End it, whatever it has to undo.
    #[serde(skip)]
    CancelWithoutUndo,
}

grows!(Want, "r");

/// The desired state of a run: a last-writer-wins register whose join lets `Cancel` absorb (Rule 23).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Desired {
    /// The name.
    #[serde(rename = "n")]
    pub name: Name,
    /// Which run of it.
    #[serde(rename = "r")]
    pub run: RunId,
    /// One above the highest the writer had seen.
    #[serde(rename = "v")]
    pub version: u64,
    /// Breaks ties.
    #[serde(rename = "w")]
    pub writer: SessionId,
    /// The value.
    #[serde(rename = "d")]
    pub want: Want,
    /// This command and those before it, for operators. Empty if a ledger has them.
    #[serde(rename = "l", default, skip_serializing_if = "CommandLog::is_empty")]
    pub log: CommandLog,
    /// The run's pauses up to this command. A node of 0.2.0 or older drops them.
    #[serde(rename = "p", default, skip_serializing_if = "RunPauses::is_empty")]
    pub pauses: RunPauses,
    /// The error that has caused an undo, so that any copy of the run ends with it.
    #[serde(rename = "e", default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<FinalFailure>,
}

impl Desired {
    /// Whether this register value replaces `other`: a newer run's does, then `Cancel`, then the
    /// higher version, then the writer.
    pub fn replaces(&self, other: &Self) -> bool {
        let key = |desired: &Self| (desired.run, desired.want.rank(), desired.version);
        key(self)
            .cmp(&key(other))
            .then_with(|| self.writer.cmp(&other.writer))
            .then_with(|| self.want.cmp(&other.want))
            == Ordering::Greater
    }
}
