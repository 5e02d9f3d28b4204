//! The machine's input.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::archive::Tombstone;
use crate::branch::{Header, Progress};
use crate::claim::{Claim, DesiredState, RunCommand, Spec};
use crate::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::lease::Epoch;
use crate::message::Message;
use crate::placement::Rebalancing;
use crate::reconcile::Side;
use crate::record::{Load, NodeRecord, NodeState};
use crate::seeds::SeedAnswer;
use crate::time::Time;
use crate::timeline::FlowRecord;

/// An input to the machine: from the network, a caller, a task loop, the checkpoint store or the clock.
///
/// A field `call` identifies a caller's request, and is repeated in the `Action::Reply`.
#[allow(
    clippy::large_enum_variant,
    reason = "an event lives for one step; a box for every message is dearer"
)]
#[derive(Clone, Debug)]
pub enum Event {
    /// An authenticated datagram arrived from a peer (Rule 2). The fields come from its header.
    Datagram {
        from: SessionId,
        state: NodeState,
        /// Rises whenever the content of the sender's header changes.
        version: u64,
        /// The sender's claims with a number up to this one have stopped.
        watermark: u64,
        /// The numbers of stopped claims above the watermark.
        released: Vec<u64>,
        /// When this node sent the newest datagram that the sender echoes.
        echoed: Option<Time>,
    },
    /// The released claims of an [`Event::Datagram`] that was handled earlier without them (Rule 37).
    Releases {
        of: SessionId,
        /// The session's claims with a number up to this one have stopped.
        watermark: u64,
        /// The numbers of stopped claims above the watermark.
        released: Vec<u64>,
    },
    /// This node is overloaded, and handles events this late. Zero ends the overload (Rule 37).
    Lag(Duration),
    /// Gossip brought a newer heartbeat of a session, directly or through other nodes.
    Heartbeat { of: SessionId },
    /// The phi failure detector began or ceased to suspect a session. The detector can only delay a takeover.
    Suspicion { of: SessionId, suspected: bool },
    /// Gossip brought a session's static record.
    PeerRecord { of: SessionId, record: NodeRecord },
    /// Gossip brought a session's load.
    PeerLoad { of: SessionId, load: Load },
    /// Gossip brought the claims of a session that are new, changed or retracted.
    Claims {
        of: SessionId,
        /// The new claim for each name, or `None` if the claim was retracted.
        changes: Vec<(Name, Option<Claim>)>,
    },
    /// Gossip brought new or changed specs.
    Specs { specs: Vec<Spec> },
    /// Gossip brought new or changed desired states.
    DesiredStates { desires: Vec<DesiredState> },
    /// This node has a session's gossip records up to the version that the session's first reply announced (Rule 14).
    CaughtUp { of: SessionId },
    /// A link's handshake completed.
    LinkUp { with: SessionId },
    /// A link broke.
    LinkDown {
        with: SessionId,
        /// A new connection was refused, and so was a datagram on platforms that report such refusals (Rule 5).
        refused: bool,
    },
    /// A message arrived over a link.
    Message {
        /// The authenticated session at the other end of the link.
        from: SessionId,
        message: Message,
    },
    /// The user calls `run` or `rerun`.
    Run {
        call: u64,
        /// The task to start. Its run id is only a proposal: number 0 and a fresh uuid.
        spec: Spec,
        /// Start a new run even if the name's last run has ended.
        is_rerun: bool,
    },
    /// A task that slept in the store is due. If all nodes are full, it waits for a slot here.
    Wake { call: u64, spec: Spec },
    /// A poll of the store has claimed a new run for this node. The run starts here, or is refused.
    RunHere {
        call: u64,
        spec: Spec,
        /// The run is expected to end soon, so it may stay out of gossip.
        is_short: bool,
    },
    /// Publish the quiet run of this name in gossip, because something depends on it. `None` means all quiet runs (Rule
    /// 30).
    RevealQuiet(Option<Name>),
    /// The user pauses, resumes or cancels a task.
    Command {
        call: u64,
        name: Name,
        /// `None` addresses the name's current run.
        run: Option<RunId>,
        command: RunCommand,
    },
    /// The node reports on its stage of an import (Rule 43).
    ImportProgress {
        /// The number of things that the stage still waits for on this node.
        left: usize,
    },
    /// The ledger has stored the row for this claim, whose run has no task loop (Rule 43).
    Imported(Box<Claim>),
    /// The store's row contradicts this claim of a peer. The claim is dropped unless it has changed since (Rule 32).
    ClaimOverruled(Box<Claim>),
    /// A pause, resume or cancel was read from the task's row in the store, which has given it a version.
    StoreCommand {
        name: Name,
        /// Only the run's uuid, because the store does not know run numbers.
        run: uuid::Uuid,
        command: RunCommand,
        /// Orders the command among all others of the run.
        version: u64,
    },
    /// A failed run is about to be replaced, and is to be [set aside](crate::aside).
    SetAside {
        call: u64,
        name: Name,
        run: RunId,
        /// The payload to keep with the failure under its new name. `None` if the last state is lost.
        payload: Option<Bytes>,
    },
    /// The user retries a failed run.
    Retry {
        call: u64,
        name: Name,
        run: RunId,
        /// The run's last state, if it had one.
        last_state: Option<(Header, Bytes)>,
    },
    /// The user cancels a failed run and its descendants.
    CancelFailure {
        call: u64,
        name: Name,
        run: RunId,
        /// The run's last state, if it had one.
        last_state: Option<(Header, Bytes)>,
    },
    /// The user moves a task to a node.
    Move {
        /// The reply says only whether the move is attempted.
        call: u64,
        name: Name,
        /// `None` addresses the name's current run.
        run: Option<RunId>,
        node: NodeId,
    },
    /// The user asks this node to move its surplus tasks to less busy nodes.
    Rebalance(Rebalancing),
    /// The user cordons this node (`true`), or lets it accept tasks again (`false`).
    Cordon(bool),
    /// The user continues without the nodes that a full restart (Rule 14) or a start (Rule 44) waits for.
    StopWaiting,
    /// The latest answers of all the addresses that the seeds list (Rule 44).
    Seeds(Vec<SeedAnswer>),
    /// The service's own readiness check has passed (Rule 45).
    CheckPassed,
    /// The code of these tasks does not yield, and blocks the runtime that all tasks here share. `None` means that the
    /// runtime runs again.
    RuntimeBlocked(Option<Vec<Name>>),
    /// The user starts a drain, whose budget ends at `deadline`.
    Drain { deadline: Time },
    /// The drain stops waiting for steps to end, because its budget is spent or a second stop signal came.
    DrainNow,
    /// All tasks have stopped, so this node can tell its peers that it leaves.
    Leave,
    /// A task's loop committed a state.
    Committed {
        header: Header,
        state: Bytes,
        /// The task waits until the checkpoint is replicated (`checkpoint_now`).
        forced: bool,
    },
    /// A task's loop has obeyed `Action::Stop`. No code of the task runs any more.
    Stopped {
        name: Name,
        epoch: Epoch,
        /// The task's last commit, if it ever committed.
        final_checkpoint: Option<(Header, Bytes)>,
        /// The duration of the work since that commit, if a step was interrupted.
        lost_work: Option<Duration>,
    },
    /// A task's loop has ended because the store has the task until its sleep is over (Rule 30).
    Slept {
        name: Name,
        epoch: Epoch,
        /// The state that the store has.
        final_checkpoint: Option<(Header, Bytes)>,
    },
    /// A task did not stop within its grace period, and some of its code still runs (Rule 15).
    Unstoppable { name: Name, epoch: Epoch },
    /// A task's loop reports a warning for operators.
    Warning { text: String },
    /// A task that is blamed for a crash has begun to wait, or asks to leave its wait.
    /// [`Action::Wake`](super::Action::Wake) answers that request.
    Resting {
        name: Name,
        epoch: Epoch,
        /// `true` if the wait begins, `false` if the task asks to leave it.
        resting: bool,
    },
    /// The number of task loops of each kind that neither hold nor want a slot (Rule 29).
    Idle(BTreeMap<Kind, usize>),
    /// A task has begun, or ceased, to spend most of its time waiting (Rule 29).
    MostlyWaiting {
        name: Name,
        epoch: Epoch,
        /// `true` if the task has begun to mostly wait.
        waits: bool,
    },
    /// The store has granted this node a task that is blamed for a crash. None of the task's code has run here yet.
    Granted { name: Name },
    /// A task waits for its next attempt. The loop reports long delays at once, and the last one when it stops.
    RetryDelay {
        name: Name,
        epoch: Epoch,
        /// The number of consecutive failed attempts, including those on other nodes.
        times: u32,
        delay: Box<crate::claim::RetryDelay>,
    },
    /// A task has failed so often in a row that another node should try it.
    Failing {
        name: Name,
        epoch: Epoch,
        /// The number of consecutive failed attempts, including those on other nodes.
        times: u32,
    },
    /// A task's loop has reached the end of its run.
    Ended {
        name: Name,
        epoch: Epoch,
        outcome: Outcome,
        /// For a failed run, the state from which a retry continues. It is saved with the end, like an output.
        last_state: Option<Bytes>,
    },
    /// A task's loop has ended because this build cannot continue the run. No code of the task runs any more.
    Stuck {
        name: Name,
        epoch: Epoch,
        /// The task's last saved state.
        final_checkpoint: Option<(Header, Bytes)>,
        why: Stuck,
    },
    /// The checkpoint store has written a checkpoint, or has failed with `error`.
    Stored {
        header: Header,
        /// The peer that waits for an acknowledgement. `None` for this node's own checkpoint.
        from: Option<SessionId>,
        error: Option<String>,
    },
    /// The answer to `Action::StoreRun`, even if the write has failed.
    StoredRun { name: Name },
    /// The checkpoint store has written a run's end, or has failed with `error`.
    StoredEnd {
        name: Name,
        run: RunId,
        /// The peer that waits for an acknowledgement. `None` for an end of this node's own task.
        from: Option<SessionId>,
        error: Option<String>,
    },
    /// The answer to [`Action::Load`](super::Action::Load).
    Loaded {
        header: Header,
        /// `None` if the state is missing or unreadable.
        state: Option<Bytes>,
        /// The read failed, so the state may still exist.
        failed: bool,
    },
    /// The answer to [`Action::LoadEnd`](super::Action::LoadEnd).
    LoadedEnd {
        name: Name,
        run: RunId,
        /// `None` if the output is missing or unreadable.
        output: Option<Bytes>,
    },
    /// The answer to [`Action::LoadLastState`](super::Action::LoadLastState).
    LoadedLastState { header: Header, state: Bytes },
    /// A flow's record of its steps, sent just before its [`Event::Ended`] or [`Event::Stopped`], because no checkpoint
    /// has the last step.
    FlowRecorded { name: Name, epoch: Epoch, record: Box<FlowRecord> },
    /// The last progress of a run whose end this node publishes, for the run's tombstone.
    LastProgress { name: Name, run: RunId, progress: Progress },
    /// An operator has dismissed a failure: see [`Failure`](crate::archive::Failure).
    Dismissed(Tombstone),
    /// A peer has answered a question about a name with this tombstone.
    FetchedTombstone(Tombstone),
    /// The answer to [`Action::Archive`](super::Action::Archive), also if the write has failed.
    Archived {
        /// The number of the `Action::Archive` that is answered.
        number: u64,
    },
    /// The checkpoint store found a checkpoint damaged, and fell back to an older one of the same branch (C2).
    FellBack { damaged: Header, to: Header },
    /// The answer to [`Action::Reconcile`](super::Action::Reconcile).
    Reconciled {
        name: Name,
        epoch: Epoch,
        /// The chosen state. `None` if the task's code made no choice.
        chosen: Option<Side>,
    },
    /// Only the time has advanced. The machine checks its timers.
    Tick,
}

/// How a task's run ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The run finished with this output (MessagePack with field names).
    Done(Bytes),
    /// The run failed with this error message.
    Failed(String),
    /// The run was cancelled, and has undone its work.
    Cancelled,
}

/// Why this build cannot continue a run. Each text explains the reason to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stuck {
    /// This build cannot read the run's state.
    Unreadable(String),
    /// This build cannot read the args of a run that has no state yet. Another build may be able to.
    UnreadableArgs(String),
    /// The run's next state or its output cannot be saved: it exceeds a limit, or cannot be encoded.
    Unsavable(String),
    /// The store has marked the task as a poison task.
    Quarantined(String),
}
