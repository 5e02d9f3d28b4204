//! The requests that a node makes of a store, and their answers.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::{Enqueue, Limit};
use crate::rules::ids::{Kind, Name};
use crate::rules::lease::Epoch;

/// The part of a run that never changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Work {
    /// The task's kind.
    pub kind: Kind,
    /// MessagePack with field names; 4 KiB at most.
    pub args: Bytes,
    /// The nodes that may run it, opaque to the store; empty for all.
    pub nodes: Bytes,
}

/// A task's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The number of steps behind it.
    pub seq: u64,
    /// Opaque to the store, and checksummed; 64 MiB and a header at most.
    pub bytes: Bytes,
}

/// How a run has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// With this output, of 64 KiB at most.
    Finished(Bytes),
    /// With this error, in one line. The record keeps its checkpoint.
    Failed(String),
    /// By an order.
    Cancelled,
}

/// One change of one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The task.
    pub name: Name,
    /// The run. Version 7: of two runs of a name the later has the greater id.
    pub run: Uuid,
    /// The change.
    pub change: Change,
}

/// See [`Write`]. All but the first three answer [`Answer::OtherRun`] unless the record is of their run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Makes a record that waits, unless there is one; with [`Enqueue::again`] it replaces another run that has ended.
    /// Answers [`Answer::Run`].
    Enqueue(Work, Enqueue),
    /// Makes a record that has started and has this session as its keeper, unless there is one; it replaces an earlier run
    /// that has ended. Answers [`Answer::Run`].
    Start(Work),
    /// As [`Change::Start`], and then asks for the right to run.
    Claim(Claim),
    /// Keeps a checkpoint, or only asks whether the session still holds the task. A checkpoint behind the record's is
    /// passed over. Answers [`Answer::Holds`], with a new epoch if the generation is new; or a refusal.
    Keep {
        /// The session's right.
        held: Held,
        /// None keeps the one that is there.
        checkpoint: Option<Checkpoint>,
        /// The task has stopped here: any session may claim it.
        release: bool,
    },
    /// Ends the run. Answers [`Answer::Ended`] with the end that stands, or a refusal.
    End {
        /// The session's right. Without it a run is cancelled in any case, and otherwise ended only if nobody holds it.
        held: Option<Held>,
        /// How.
        end: End,
        /// The last state of a run that has failed.
        checkpoint: Option<Checkpoint>,
        /// The record may be deleted after so long.
        retention: Duration,
    },
    /// Notes that a run which has started, and which nobody holds, is to stand still. Answers [`Answer::Paused`].
    Pause,
}

/// A request for the right to run a task. Repeated, it yields the same epoch.
///
/// It succeeds unless another session holds the task, and is not `over`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// For a record that is missing.
    pub work: Work,
    /// The epoch that gossip knows this attempt by. It tells two claims of one session apart; the greater is the later.
    pub lease: u64,
    /// A session that has handed the task over, or has died.
    pub over: Option<String>,
    /// The checkpoint that the claimant has from gossip.
    pub offer: Option<Offer>,
    /// The cluster did not know the run: a pause stands, and a death is counted ([`MAX_DEATHS`](super::MAX_DEATHS)).
    pub fresh: bool,
    /// Somebody has retried the run: a failure is taken back.
    pub revives: bool,
}

/// A checkpoint that a claimant has. The claimant goes on from it if it is not behind the record's, and the record's last
/// owner wrote it since that owner's claim, or the record has no owner. In a new generation a later lease than the owner's
/// will do too: the store may have forgotten that claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The session that wrote it; none for a node in another mode, whose work counts in any case.
    pub writer: Option<String>,
    /// The epoch that gossip knew that session by.
    pub lease: u64,
    /// The number of steps behind it.
    pub seq: u64,
}

/// The right that a claim has given. It stands while the record names this session and lease, or has forgotten the claim: its
/// epoch is of an earlier generation, and not above this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// As in the claim.
    pub lease: u64,
    /// The last epoch that the store gave.
    pub epoch: Epoch,
}

/// The answer to a [`Write`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The name has this run, of this kind.
    Run(Uuid, Kind),
    /// The session holds the task under this epoch. To a claim: it goes on from its offer.
    Holds(Epoch),
    /// The claim has succeeded under this epoch, and the task goes on from this checkpoint, or from its beginning.
    HoldsFrom(Epoch, Option<Checkpoint>),
    /// This session has claimed the task last.
    HeldBy(String),
    /// The run is to stand still.
    Paused,
    /// The run has ended. A claim of a failed run gets the last checkpoint too.
    Ended(End, Option<Checkpoint>),
    /// The name has another run, or no record.
    OtherRun,
    /// A transaction has locked the record. Nothing has changed, and the node asks again.
    Busy,
}

/// A request for work. The store does these things in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Poll {
    /// Counts this session's beat up, lists all beats, and deletes some records whose retention is over.
    pub beat: bool,
    /// Sessions that are gone. Their runs lose their keeper, and nobody holds them. Their beats are deleted.
    pub evict: Vec<String>,
    /// This session's runs that nobody holds in the present generation lose their keeper.
    pub again: bool,
    /// The session becomes the keeper of so many runs at most: first of started ones without a keeper, then of waiting
    /// ones that may start, by priority and then by age.
    pub room: usize,
    /// The kinds that it runs, each with a room of its own.
    pub kinds: Vec<(Kind, usize)>,
}

/// The answer to a [`Poll`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Polled {
    /// See [`GENERATION_SHIFT`](super::GENERATION_SHIFT).
    pub generation: u64,
    /// Each session that has beaten or keeps a run, with the number of its beats.
    pub beats: Vec<(String, u64)>,
    /// The runs that the session keeps now: it has to see to it that the cluster runs them.
    pub runs: Vec<(Name, Uuid, Work)>,
    /// The time until another poll may find more, if that is known.
    pub next: Option<Duration>,
}

/// The record of a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Its run.
    pub run: Uuid,
    /// The run's kind and args.
    pub work: Work,
    /// How far the run is.
    pub stage: Stage,
}

/// How far a run is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It has not started.
    Waiting(Waits),
    /// It has started, and not ended.
    Started,
    /// It has ended.
    Ended(End),
}

/// The thing that an enqueued task waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Waits {
    /// This time, in Unix milliseconds.
    Time(u64),
    /// The end of another task with its key.
    Limit(Limit),
    /// A node that runs its kind and has room.
    Room,
}
