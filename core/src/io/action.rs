//! Actions: all that the machine has the node do.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{CallError, Notice};
use crate::archive::{Change, Tombstone};
use crate::branch::{Ancestor, Header, Position};
use crate::claim::{Claim, Desired, Spec};
use crate::ids::{Kind, Name, RunId, SessionId};
use crate::lease::{Epoch, Lease};
use crate::message::Message;
use crate::mode::Mode;
use crate::record::{Load, NodeState};
use crate::stored::{StoredDeaths, StoredEnd};
use crate::time::Time;

/// Something to do.
// Lives in a queue for microseconds: a box would cost more than the bytes.
#[allow(clippy::large_enum_variant)]
#[derive(Clone, Debug)]
pub enum Action {
    /// Send a message over the link to a session, dialling if there is none.
    Send {
        /// To whom.
        to: SessionId,
        /// What.
        message: Message,
    },
    /// Send a session a datagram that it answers at once.
    Probe(SessionId),
    /// Publish a claim of mine.
    Publish(Claim),
    /// Publish no claim of mine of this name any more.
    Retract(Name),
    /// Publish a spec.
    PublishSpec(Spec),
    /// Publish this spec no more.
    RetractSpec(Name),
    /// Publish a desired state.
    PublishDesired(Desired),
    /// Publish this desired state no more.
    RetractDesired(Name),
    /// Put this into the header of every datagram (Rule 2).
    Header {
        /// My state.
        state: NodeState,
        /// Ascends with every change of the others.
        version: u64,
        /// All claims numbered at most this have stopped.
        watermark: u64,
        /// Later ones that have stopped too.
        released: Vec<u64>,
    },
    /// Publish my load.
    PublishLoad(Load),
    /// This node's import has entered a stage (Rule 43).
    ImportStage(crate::import::ImportStage),
    /// Whether lookups may lack runs that are still only on data directories (Rule 14).
    Resuming(bool),
    /// Run a task.
    Start {
        /// What.
        spec: Spec,
        /// Under which lease.
        lease: Lease,
        /// From where.
        from: Origin,
        /// The line of descent so far, for the headers it will write.
        lineage: Vec<Ancestor>,
        /// Sequence number of the last commit in the line.
        seq: u64,
        /// Somebody has resumed it although builds would drop a part of its state: it goes on without that part.
        as_is: bool,
        /// How many attempts in a row at its next step have failed on other nodes.
        failed: u32,
        /// For so long every state is committed: if the process dies, the step is known in which it was.
        closely: Duration,
        /// The first state after so long is committed at once: it shows that the task did not end the last process.
        proof: Duration,
    },
    /// Go on under a higher epoch, from the next step on; nothing stops (Rule 9).
    Reepoch {
        /// The task.
        name: Name,
        /// Under which lease.
        lease: Lease,
    },
    /// Stop a task; answered by `Stopped`, `Unstoppable`, `Stuck` or `Ended`.
    Stop {
        /// The task.
        name: Name,
        /// How.
        how: Stop,
    },
    /// Have a task's code choose what state goes on where its copies have met; answered by `Reconciled`.
    Reconcile {
        /// What it is.
        spec: Spec,
        /// To be repeated in the answer.
        epoch: Epoch,
        /// The winner's own first, if it has any.
        branches: Vec<(Header, Bytes)>,
    },
    /// Commit every task's state at its next boundary, whatever the throttle says.
    CommitAll,
    /// The transfer of this task is decided one way or the other: its slot is free.
    FreeSlot(Name),
    /// A task may leave its wait: a replica or the disk knows that it wakes (Rule 28).
    Wake {
        /// The task.
        name: Name,
        /// It still has a crash against it, and is to report its next wait as well.
        is_blamed: bool,
    },
    /// The drain's congestion has changed.
    Congestion(Congestion),
    /// A commit of this task has reached this many replicas.
    Replicated {
        /// The task.
        name: Name,
        /// Which commit.
        position: Position,
        /// How many replicas hold it.
        replicas: usize,
        /// How many it could have; zero when there is no peer.
        wanted: usize,
    },
    /// From now on, write a kind's state in this version, if that is possible: the newest one that all nodes read.
    WriteVersion {
        /// The kind, one that this node runs.
        kind: Kind,
        /// One that its code reads.
        version: u32,
    },
    /// Renew every task's permit (Rule 17), or end it.
    Permit {
        /// No step starts after this.
        until: Time,
        /// After that no code of tasks whose mode fences runs but what has been told to stop (F5).
        fences: Fences,
    },
    /// End the process at once: code of these tasks goes on, which others are about to run (Rule 15).
    EndProcess {
        /// What runs.
        running: Vec<Name>,
    },
    /// Keep a checkpoint with its spec; answered by `Stored`.
    Store {
        /// What it is of.
        spec: Spec,
        /// Its header.
        header: Arc<Header>,
        /// The state.
        state: Bytes,
        /// To be repeated in the answer.
        from: Option<SessionId>,
    },
    /// Keep what a run is, what is wanted of it, and whether it runs here; answered by `StoredRun`.
    StoreRun {
        /// What it is.
        spec: Spec,
        /// What is wanted of it, if anything is.
        desired: Option<Desired>,
        /// The processes that are known to have died with it.
        deaths: StoredDeaths,
    },
    /// Keep a terminal record instead of a run's checkpoints; answered by `StoredEnd`.
    StoreEnd {
        /// How it ended, and when.
        end: StoredEnd,
        /// Its spec.
        spec: Spec,
        /// The output.
        output: Option<Bytes>,
        /// To be repeated in the answer.
        from: Option<SessionId>,
    },
    /// Read a checkpoint; answered by `Loaded`.
    Load {
        /// Which.
        header: Header,
    },
    /// Read the output of an end; answered by `LoadedEnd`.
    LoadEnd {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
    },
    /// Read the last state of a failed run, before any later action deletes it. Answered by
    /// `LoadedLastState` if there is a state.
    LoadLastState {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
    },
    /// Delete checkpoints of a run.
    Discard {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
        /// Which; all of the run, its terminal record included, if empty.
        headers: Vec<Header>,
    },
    /// Delete the output of a terminal record, keep the tombstone.
    DropOutput {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
    },
    /// Write changes of the archive to the disk; answered by `Archived`.
    Archive {
        /// To be repeated in the answer. Ascends.
        number: u64,
        /// In order.
        changes: Vec<Change>,
    },
    /// A peer has started and retired this run, which was never in gossip.
    RanQuietly(Box<Tombstone>),
    /// These names have lost their tombstones.
    Unarchived {
        /// A name can have a later run by now.
        names: Vec<Name>,
    },
    /// The claim that owns a name has changed: what lookups answer from.
    Owner {
        /// The name.
        name: Name,
        /// The highest claim that counts; none when the name is forgotten or retired.
        claim: Option<Claim>,
    },
    /// A name was found on disk, and nothing else is known of it yet: until `Owner` says more, lookups
    /// answer with that (Rule 14).
    Found {
        /// The name.
        name: Name,
        /// Its newest run.
        run: RunId,
        /// The best checkpoint of it, if there is any.
        best: Option<Header>,
    },
    /// A call has its result; what lookups say of its name has been told before.
    Reply {
        /// Which call.
        call: u64,
        /// Its result.
        result: Result<RunId, CallError>,
    },
    /// The drain has come to its end: nothing is left to move.
    Drained,
    /// There is no goodbye: these tasks still run here. The node stays, so that nobody takes them.
    Stays {
        /// What runs.
        running: Vec<Name>,
    },
    /// The goodbye was heard by this many of so many peers.
    Left {
        /// Peers that acknowledged.
        heard: usize,
        /// Peers that were told.
        told: usize,
    },
    /// Tell the user, the metrics and the log.
    Tell(Notice),
}

/// Where a task begins.
// Lives in a queue for microseconds: a box would cost more than the bytes.
#[allow(clippy::large_enum_variant)]
#[derive(Clone, Debug, PartialEq)]
pub enum Origin {
    /// At the initial state.
    Initial,
    /// At a checkpoint.
    Checkpoint {
        /// Its header.
        header: Header,
        /// The state.
        state: Bytes,
    },
}

impl Origin {
    /// The header of its checkpoint.
    pub const fn header(&self) -> Option<&Header> {
        match self {
            Self::Initial => None,
            Self::Checkpoint { header, .. } => Some(header),
        }
    }
}

/// How a task is to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// At a step boundary at which a transfer slot is free; steps go on until then (Rule 18).
    WithSlot,
    /// At the next step boundary; the step is dropped after the grace.
    Boundary {
        /// How long the step may still take.
        grace: Duration,
    },
}

/// From when on the code of tasks stands still, by their mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fences {
    /// In [`Mode::Lonely`].
    pub lonely: Time,
    /// In [`Mode::Quorum`].
    pub quorum: Time,
}

impl Fences {
    /// That of a mode; never where it does not fence.
    pub const fn of(&self, mode: Mode) -> Time {
        match mode {
            Mode::Lonely => self.lonely,
            Mode::Quorum => self.quorum,
            _ => Time::from_micros(u64::MAX),
        }
    }
}

/// Whether the targets of a drain keep up with its handovers (Rule 18).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Congestion {
    /// They keep up.
    #[default]
    None,
    /// Handovers queue, so more tasks move at once.
    Queued,
    /// Handovers queue, and may outlast the budget. No step may begin, and the states are saved first.
    ShortOfTime,
}
