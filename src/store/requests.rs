//! The writes that a node sends to a store, their answers, and the records that they make.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::{Enqueue, Limit};
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;
use crate::rules::undo::UndoStage;

/// The maximum size of a task's arguments, and of its output, in a store: 1 MiB.
pub const MAX_PAYLOAD: usize = 1 << 20;

/// The immutable part of a run: its kind, arguments and placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Work {
    /// The task's kind.
    pub kind: Kind,
    /// The task's arguments as MessagePack with field names: at most [`MAX_PAYLOAD`] bytes.
    pub args: Bytes,
    /// The nodes that may run the task, and its trace context. The bytes are opaque to the store,
    /// and empty for a task without either.
    pub nodes: Bytes,
}

/// A task's saved state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The number of steps completed before this checkpoint.
    pub seq: u64,
    /// The encoded state with a checksum, opaque to the store. At most 64 MiB plus a header.
    pub bytes: Bytes,
}

impl Checkpoint {
    /// Returns how far the state is with undoing its run's work, or `None` if it has no undos.
    pub fn undo(&self) -> Option<UndoStage> {
        UndoStage::of_version(crate::checkpoint::envelope::state_version(&self.bytes)?)
    }
}

/// How a run ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The run finished with this output, of at most [`MAX_PAYLOAD`] bytes.
    Finished(Bytes),
    /// The run failed with this one-line error. The record keeps its checkpoint.
    Failed(String),
    /// The run was cancelled.
    Cancelled,
}

/// One change to one task's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The task's name.
    pub name: Name,
    /// The run's id, a version 7 UUID. A later run of the same name has a greater id.
    pub run: Uuid,
    /// The change to apply.
    pub change: Change,
}

/// The operation of a [`Write`]. Except for `Enqueue`, `Start` and `Claim`, each operation answers
/// [`Answer::OtherRun`] if the record does not belong to the write's run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Creates a waiting record, unless the name already has a record. With [`Enqueue::again`], it
    /// replaces the record of a different run that has ended. Answers [`Answer::Run`].
    Enqueue(Work, Enqueue),
    /// Creates a started record with this session as its assignee, unless the name already has a record. It replaces
    /// the record of an earlier run that has ended. Answers [`Answer::Run`].
    Start(Work),
    /// Creates the record as [`Change::Start`] does, and then requests the right to run the task.
    Claim(Claim),
    /// Saves a checkpoint, or only confirms that the session still holds the task. A checkpoint
    /// older than the record's checkpoint is ignored. Answers [`Answer::Holds`], with a new epoch
    /// if the generation has changed, or a refusal.
    Keep {
        /// The right that the session got from its claim.
        held: Held,
        /// The new checkpoint. `None` keeps the record's checkpoint.
        checkpoint: Option<Checkpoint>,
        /// Whether the task has stopped on this session, so that any session may claim it.
        release: bool,
    },
    /// Ends the run. Answers [`Answer::Ended`] with the end that the record now has, or a refusal.
    End {
        /// The right that the session got from its claim. With `None`, a cancellation always
        /// applies, and any other end applies only if no session holds the task.
        held: Option<Held>,
        /// How the run ended.
        end: End,
        /// The last state of a failed run, or the last progress and the record of a finished one.
        /// A state is saved only with `held`.
        checkpoint: Option<Checkpoint>,
        /// The time after which the record may be deleted. The store keeps most failures for longer:
        /// see [`Store::note_retentions`](crate::store::Store::note_retentions).
        retention: Duration,
    },
    /// Marks a run as paused, if it has started and no session holds it. Answers
    /// [`Answer::Paused`].
    Pause,
}

/// A request for the right to run a task. Repeating the request yields the same epoch.
///
/// The claim succeeds unless the task is held by another session that is not named in `over`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The data from which the record is created if it is missing.
    pub work: Work,
    /// The epoch of this claim in gossip. It orders the claims of one session: a later claim has a
    /// greater value.
    pub lease: u64,
    /// A session from which the task may be taken, because that session has handed it over or has
    /// died.
    pub over: Option<String>,
    /// The checkpoint that the claimant received from its peers.
    pub offer: Option<Offer>,
    /// Whether the cluster did not know the run. If so, a paused run stays paused, and a crash is
    /// counted towards [`MAX_DEATHS`](super::MAX_DEATHS).
    pub fresh: bool,
    /// Whether a caller has retried the run. If so, the claim reopens a failed run.
    pub revives: bool,
}

/// A checkpoint that a claimant already has.
///
/// The claimant resumes from this checkpoint if it is not older than the record's checkpoint, and
/// one of these conditions holds:
///
/// - The record has no owner.
/// - The record's last owner wrote the checkpoint after claiming the task.
/// - The generation has changed, and the checkpoint has a later lease than the owner's. The store
///   may have lost that later claim.
/// - The claim is a repetition, and its offer was accepted before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The session that wrote the checkpoint. `None` stands for a node in another mode, whose
    /// checkpoint is accepted regardless of the record's owner.
    pub writer: Option<String>,
    /// The epoch in gossip under which the writer held the task.
    pub lease: u64,
    /// The number of steps completed before the checkpoint.
    pub seq: u64,
}

/// The right to run a task, granted by a claim.
///
/// The right is valid while the record names this session and lease. It is also valid if the store
/// has lost the claim, which means that the record's epoch belongs to an earlier generation and is
/// not above this epoch.
///
/// A store should refuse a right whose epoch is of the present generation and below the record's,
/// even if session and lease match. A delayed claim has then returned the record to a copy that
/// was replaced. The epoch is zero in a release whose claim has had no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// The value of [`Claim::lease`] in the claim.
    pub lease: u64,
    /// The last epoch that the store assigned to the session.
    pub epoch: Epoch,
}

/// The answer to a [`Write`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The name's record belongs to this run, of this kind.
    Run(Uuid, Kind),
    /// The session holds the task under this epoch. After a claim, the task resumes from the
    /// offered checkpoint.
    Holds(Epoch),
    /// The claim succeeded under this epoch. The task resumes from this checkpoint, or starts from
    /// the beginning if there is none.
    HoldsFrom(Epoch, Option<Checkpoint>),
    /// The request is refused, because the named session made the latest claim.
    HeldBy(String),
    /// The run is paused.
    Paused,
    /// The signal is refused, because the run's inbox is full.
    InboxFull,
    /// The run has ended. The answer to a claim of a failed run includes the last checkpoint.
    Ended(End, Option<Checkpoint>),
    /// The name has no record, or its record belongs to another run.
    OtherRun,
    /// A transaction has locked the record. Nothing has changed, and the node will retry.
    Busy,
}

/// The answer to [`Store::write`](super::Store::write).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// One answer per write, in the same order.
    pub answers: Vec<Answer>,
    /// The granted claims whose runs have two or more [crashes](super::MAX_DEATHS)
    /// against them. Only these tasks report [when they wait](super::Action::Waiting).
    pub suspects: Vec<(Name, Suspect)>,
}

/// The crashes that count against a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Suspect {
    /// Their number.
    pub crashes: u32,
    /// The longest time from the run's claim, or the end of its wait, to the last heartbeat of an
    /// evicted holder. The first crash is not measured.
    pub lived: Option<Duration>,
}

impl Suspect {
    /// Creates a suspect.
    pub const fn new(crashes: u32, lived: Option<Duration>) -> Self {
        Self { crashes, lived }
    }
}

impl Written {
    /// Creates an answer without suspects.
    pub const fn new(answers: Vec<Answer>) -> Self {
        Self { answers, suspects: Vec::new() }
    }
}

/// The store's record of a task name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The id of the name's run.
    pub run: Uuid,
    /// The run's kind and arguments.
    pub work: Work,
    /// Whether the run is waiting, has started or has ended.
    pub stage: Stage,
}

/// The stage of a run in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The run has not started.
    Waiting(Waits),
    /// The run has started and not ended.
    Started,
    /// The run has ended.
    Ended(End),
}

/// The reason why an enqueued task has not started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Waits {
    /// The task waits for this start time, in Unix milliseconds.
    Time(u64),
    /// The task's concurrency limit is reached, so another task with the same key must end first.
    Limit(Limit),
    /// The task waits for a node that runs its kind and has capacity.
    Room,
}
