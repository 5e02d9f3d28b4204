//! The machine's output.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{CallError, Notice};
use crate::archive::{Change, Tombstone};
use crate::branch::{Ancestor, Header, Position};
use crate::claim::{Claim, DesiredState, Spec};
use crate::ids::{Kind, Name, RunId, SessionId};
use crate::lease::{Epoch, Lease};
use crate::message::Message;
use crate::mode::Mode;
use crate::record::{Load, NodeState};
use crate::stored::{StoredDeaths, StoredEnd};
use crate::time::Time;

/// An effect that the node carries out for the machine.
// An action is queued only for microseconds, so boxing would cost more than it saves.
#[allow(clippy::large_enum_variant)]
#[derive(Clone, Debug)]
pub enum Action {
    /// Send a message over the link to a session, dialling if there is none.
    Send {
        to: SessionId,
        message: Message,
    },
    /// Send a session a datagram that it must answer at once.
    Probe(SessionId),
    /// Publish a claim of this node in gossip.
    Publish(Claim),
    /// Remove this node's claim to a name from gossip.
    Retract(Name),
    PublishSpec(Spec),
    /// Remove a name's spec from gossip.
    RetractSpec(Name),
    PublishDesired(DesiredState),
    /// Remove a name's desired state from gossip.
    RetractDesired(Name),
    /// Put these fields into the header of every datagram from now on (Rule 2).
    SetHeader {
        state: NodeState,
        /// Rises whenever one of the other fields changes.
        version: u64,
        /// This node's claims with a number up to this one have stopped.
        watermark: u64,
        /// The numbers of stopped claims above the watermark.
        released: Vec<u64>,
    },
    /// Publish this node's load in gossip.
    PublishLoad(Load),
    /// This node's import has entered a stage (Rule 43).
    ImportStage(crate::import::ImportStage),
    /// Whether lookups may lack runs that are still only on data directories (Rule 14).
    Resuming(bool),
    /// Start a task's loop on this node.
    Start {
        spec: Spec,
        lease: Lease,
        from: Origin,
        /// The ancestors to list in the headers of the task's checkpoints.
        lineage: Vec<Ancestor>,
        /// The sequence number of the last commit that the task continues from.
        seq: u64,
        /// An operator has resumed the task although builds drop fields of its state, so it continues without those
        /// fields.
        may_drop_fields: bool,
        /// The number of consecutive attempts at the next step that have failed on other nodes.
        failed_attempts: u32,
        /// For this long, every state is committed, so that a crash can be traced to one step.
        commit_all_for: Duration,
        /// The first state after this long is committed at once, as proof that the task did not crash the last process.
        prove_after: Duration,
    },
    /// Let a task continue under a higher epoch from its next step on, without stopping it (Rule 9).
    RaiseEpoch {
        name: Name,
        lease: Lease,
    },
    /// Stop a task; answered by `Stopped`, `Unstoppable`, `Stuck` or `Ended`.
    Stop {
        name: Name,
        how: Stop,
    },
    /// Let a task's code choose which state continues after a conflict; answered by `Reconciled`.
    Reconcile {
        spec: Spec,
        /// Repeated in the answer.
        epoch: Epoch,
        /// The checkpoints to choose from. The winner's comes first, if it has one.
        branches: Vec<(Header, Bytes)>,
    },
    /// Commit every task's state at the end of its current step, even if no checkpoint is due.
    CommitAll,
    /// Free this task's transfer slot, because its handover has succeeded or failed.
    FreeSlot(Name),
    /// Let a task leave its wait, because a replica or the disk has recorded that it wakes (Rule 28).
    Wake {
        name: Name,
        /// The task is still blamed for a crash, and must report its next wait too.
        is_blamed: bool,
    },
    /// The drain's congestion has changed.
    Congestion(Congestion),
    /// Report how many replicas have a task's commit.
    Replicated {
        name: Name,
        position: Position,
        /// The number of replicas that have a copy of the commit.
        replicas: usize,
        /// The number of replicas that the commit could have. Zero if there is no peer.
        wanted: usize,
    },
    /// From now on, write a kind's states in this version if possible. It is the newest version that all nodes read.
    WriteVersion {
        /// A kind that this node runs.
        kind: Kind,
        /// A version that this node's code reads.
        version: u32,
    },
    /// Renew or end the permit without which no task begins a step (Rule 17).
    Permit {
        /// No step starts after this time.
        until: Time,
        /// After these times, the code of a self-fencing task runs only if the task was told to stop (F5).
        fences: FenceDeadlines,
    },
    /// End the process at once: the code of these tasks does not stop, and other nodes are about to run them (Rule 15).
    EndProcess {
        running: Vec<Name>,
    },
    /// Save a checkpoint with its spec; answered by `Stored`.
    Store {
        spec: Spec,
        header: Arc<Header>,
        state: Bytes,
        /// The peer that sent the checkpoint. Repeated in the answer.
        from: Option<SessionId>,
    },
    /// Save a run's spec and desired state, and whether it runs here; answered by `StoredRun`.
    StoreRun {
        spec: Spec,
        desired: Option<DesiredState>,
        /// The processes that are known to have died while they ran the task.
        deaths: StoredDeaths,
    },
    /// Replace a run's checkpoints by the record of its end; answered by `StoredEnd`.
    StoreEnd {
        end: StoredEnd,
        spec: Spec,
        output: Option<Bytes>,
        /// The peer that sent the end. Repeated in the answer.
        from: Option<SessionId>,
    },
    /// Read a checkpoint; answered by `Loaded`.
    Load {
        header: Header,
    },
    /// Read the output of an ended run; answered by `LoadedEnd`.
    LoadEnd {
        name: Name,
        run: RunId,
    },
    /// Read the last state of a failed run, before any later action deletes it. Answered by
    /// `LoadedLastState` if there is a state.
    LoadLastState {
        name: Name,
        run: RunId,
    },
    /// Delete checkpoints of a run.
    Discard {
        name: Name,
        run: RunId,
        /// The checkpoints to delete. If empty, everything of the run is deleted, including the record of its end.
        headers: Vec<Header>,
    },
    /// Delete the output of an ended run, but keep the record of its end.
    DropOutput {
        name: Name,
        run: RunId,
    },
    /// Write changes of the archive to the disk; answered by `Archived`.
    Archive {
        /// Rises with each write, and is repeated in the answer.
        number: u64,
        /// In the order in which they must be applied.
        changes: Vec<Change>,
    },
    /// A peer has started and retired this run, which was never in gossip.
    RanQuietly(Box<Tombstone>),
    /// These names have lost their tombstones.
    Unarchived {
        /// Some of these names may have a later run by now.
        names: Vec<Name>,
    },
    /// The claim that owns a name has changed. Lookups answer from that claim.
    OwnerChanged {
        name: Name,
        /// The highest valid claim. `None` if the name is forgotten or retired.
        claim: Option<Claim>,
    },
    /// A name was found on disk, and has no claim yet. Lookups answer with these facts until an `Action::OwnerChanged` follows
    /// (Rule 14).
    FoundOnDisk {
        name: Name,
        /// The name's newest run.
        run: RunId,
        /// The run's best checkpoint, if it has any.
        best: Option<Header>,
    },
    /// Answer a call. Earlier actions have already updated the lookups of the call's name.
    Reply {
        call: u64,
        result: Result<RunId, CallError>,
    },
    /// The drain is complete: no task is left to move.
    Drained,
    /// This node cannot leave, because these tasks still run here. It stays so that no peer takes them over.
    CannotLeave {
        running: Vec<Name>,
    },
    /// This node has left. The fields count the peers that acknowledged its goodbye, and those that were sent one.
    Left {
        acknowledged: usize,
        notified: usize,
    },
    /// Report something in the user's events, the metrics and the log.
    Notify(Notice),
}

/// The state from which a task starts.
// An origin is queued only for microseconds, so boxing would cost more than it saves.
#[allow(clippy::large_enum_variant)]
#[derive(Clone, Debug, PartialEq)]
pub enum Origin {
    Initial,
    Checkpoint { header: Header, state: Bytes },
}

impl Origin {
    /// The checkpoint's header, unless the task starts from its initial state.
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
    /// Stop at the first end of a step at which a transfer slot is free. Steps continue until then (Rule 18).
    WithSlot,
    /// Stop when the current step ends, or interrupt the step after `grace`.
    Boundary { grace: Duration },
}

/// For each self-fencing mode, the time from which the code of its tasks is no longer polled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceDeadlines {
    pub lonely: Time,
    pub quorum: Time,
}

impl FenceDeadlines {
    /// The deadline of a mode. It never arrives for a mode without self-fencing.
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
    /// The targets keep up.
    #[default]
    None,
    /// Handovers queue, so more tasks move at once.
    Queued,
    /// Handovers queue, and may outlast the budget. No step may begin, and the states are saved first.
    ShortOfTime,
}
