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
    /// Like [`Action::Probe`], but regardless of the rate limit, because a missing answer is evidence of death (Rule 5).
    ProbeRefusing(SessionId),
    /// Try one connection to a session, unless its link is being dialled. A refusal causes an `Event::DialRefused`.
    Dial(SessionId),
    PublishClaim(Claim),
    RetractClaim(Name),
    PublishSpec(Spec),
    RetractSpec(Name),
    PublishDesired(DesiredState),
    RetractDesired(Name),
    /// Put these fields into the header of every datagram from now on (Rule 2).
    SetHeader {
        state: NodeState,
        /// Rises whenever one of the other fields changes.
        version: u64,
        /// This node numbers its claims. The tasks of all claims up to this number have stopped here.
        watermark: u64,
        /// The numbers of stopped claims above the watermark.
        released: Vec<u64>,
    },
    PublishLoad(Load),
    /// This node has entered the given stage of importing its tasks into the store (Rule 43).
    ImportStage(crate::import::ImportStage),
    /// Set whether the cluster is still resuming from its disks, so that lookups may miss some runs (Rule 14).
    SetResuming(bool),
    /// This node has lost (`false`) or regained its majority, without which callers must wait (Rule 51).
    SetMajority(bool),
    /// Start a task's loop on this node.
    Start {
        spec: Spec,
        lease: Lease,
        from: Origin,
        /// The earlier checkpoints from which the state descends. Each new checkpoint's header lists them.
        lineage: Vec<Ancestor>,
        /// The sequence number of the commit from which the task continues.
        seq: u64,
        /// The task may lose the state fields that this build does not know, because an operator has resumed it anyway.
        may_drop_fields: bool,
        /// The number of consecutive attempts at the next step that have failed on other nodes.
        failed_attempts: u32,
        /// For this long, every state is committed, so that a crash can be traced to one step.
        commit_all_for: Duration,
        /// The first state after this long is committed at once, to prove that the task does not crash its process.
        survival_time: Duration,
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
        /// Whether the winner's branch was written with a majority. `None` if the task needs none (Rule 51).
        had_majority: Option<bool>,
    },
    /// Answers `Event::EndRequested`. A task that is refused stops without its last step.
    PermitEnd {
        name: Name,
        is_granted: bool,
    },
    /// Commit every task's state at the end of its current step, even if no checkpoint is due.
    CommitAll,
    /// This task's handover has succeeded or failed, so another task may begin its own.
    FreeTransferSlot(Name),
    /// Let a task that is blamed for a crash stop waiting: a replica or the disk has recorded that it wakes (Rule 28).
    EndWait {
        name: Name,
        /// The task is still blamed for a crash, and must report its next wait too.
        is_blamed: bool,
    },
    SetCongestion(Congestion),
    /// Report how many replicas have a copy of a task's commit.
    Replicated {
        name: Name,
        position: Position,
        replicas: usize,
        /// The number of replicas that should get a copy. Zero if there is no peer.
        wanted: usize,
        /// The commit's saved answers and events may leave. If not, the commit is reported again once they may (Rule 51).
        is_confirmed: bool,
    },
    /// From now on, write a kind's states in this format version if possible: the newest that all nodes read.
    SetWriteVersion {
        kind: Kind,
        version: u32,
    },
    /// Renew or end the permit without which no task begins a step (Rule 17).
    PermitSteps {
        /// No step starts after this time.
        until: Time,
        /// After these times, a self-fencing task's code is suspended, unless the task has been told to stop.
        fences: FenceDeadlines,
    },
    /// End the process at once: the code of these tasks does not stop, and other nodes are about to run them (Rule 15).
    EndProcess {
        running: Vec<Name>,
    },
    /// Write a checkpoint and its spec to the checkpoint store; answered by `Event::StoredState`.
    StoreState {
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
    /// Read a checkpoint from the checkpoint store; answered by `Event::LoadedState`.
    LoadState {
        header: Header,
    },
    /// Read the output of an ended run; answered by `LoadedEnd`.
    LoadEnd {
        name: Name,
        run: RunId,
    },
    /// Read a failed run's last state before a later action deletes it; answered by `LoadedLastState` if there is one.
    LoadLastState {
        name: Name,
        run: RunId,
    },
    DiscardStates {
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
    /// Write changes of the retired runs' tombstones to the disk; answered by `Event::ArchiveWritten`.
    WriteArchive {
        /// Rises with each write, and is repeated in the answer.
        number: u64,
        /// In the order in which they must be applied.
        changes: Vec<Change>,
    },
    /// A peer has retired this run, which was never published in gossip.
    QuietRunRetired(Box<Tombstone>),
    TombstonesRemoved {
        /// Some of these names may have a later run by now.
        names: Vec<Name>,
    },
    /// The claim that owns a name has changed. Lookups answer from that claim.
    OwnerChanged {
        name: Name,
        /// The highest valid claim. `None` if the name is forgotten or retired.
        claim: Option<Claim>,
    },
    /// A run was found on a disk, and has no claim yet. Lookups report it until an `Action::OwnerChanged` (Rule 14).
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
    pub const fn header(&self) -> Option<&Header> {
        match self {
            Self::Initial => None,
            Self::Checkpoint { header, .. } => Some(header),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Stop after the first step that ends while another handover may begin. Steps continue until then (Rule 18).
    WhenSlotFree,
    /// Stop when the current step ends, or interrupt the step after `grace`.
    AtStepEnd { grace: Duration },
}

/// For each self-fencing mode, when its tasks' code is suspended, unless peers acknowledge newer datagrams first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceDeadlines {
    pub lonely: Time,
    pub quorum: Time,
}

impl FenceDeadlines {
    /// The deadline of a mode. It never arrives for a mode without self-fencing.
    pub const fn for_mode(&self, mode: Mode) -> Time {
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
    #[default]
    None,
    /// Handovers are waiting for their targets, so more tasks may move at once.
    Queued,
    /// The waiting handovers may miss the drain's deadline. No step may begin, and the states are saved first.
    ShortOfTime,
}
