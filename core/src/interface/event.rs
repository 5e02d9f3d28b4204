//! The machine's input.

use std::collections::BTreeMap;
use std::net::SocketAddr;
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
    /// An authenticated datagram arrived from a peer (Rule 2). The fields come from the datagram's header.
    Datagram {
        from: SessionId,
        state: NodeState,
        /// Rises whenever the content of the sender's header changes.
        version: u64,
        /// The sender numbers its claims. The tasks of all claims up to this number have stopped there.
        watermark: u64,
        /// The numbers of stopped claims above the watermark.
        released: Vec<u64>,
        /// When this node sent the newest datagram that the sender acknowledges.
        echoed_at: Option<Time>,
    },
    /// The `watermark` and `released` of an [`Event::Datagram`] that was handled earlier without them (Rule 37).
    StoppedClaims {
        of: SessionId,
        watermark: u64,
        released: Vec<u64>,
    },
    /// This node is overloaded, and handles events this late. Zero ends the overload (Rule 37).
    Lag(Duration),
    /// Gossip brought a newer heartbeat of a session, directly or through other nodes.
    Heartbeat {
        of: SessionId,
    },
    /// The phi-accrual failure detector began or ceased to suspect a session. Its opinion can only delay a takeover.
    Suspicion {
        of: SessionId,
        suspected: bool,
    },
    /// Gossip brought a session's static record.
    PeerRecord {
        of: SessionId,
        record: NodeRecord,
    },
    /// Gossip brought a session's load.
    PeerLoad {
        of: SessionId,
        load: Load,
    },
    /// Gossip brought the claims of a session that are new, changed or retracted.
    Claims {
        of: SessionId,
        /// The new claim for each name, or `None` if the claim was retracted.
        changes: Vec<(Name, Option<Claim>)>,
    },
    /// Gossip brought new or changed specs.
    Specs {
        specs: Vec<Spec>,
    },
    /// Gossip brought new or changed desired states.
    DesiredStates {
        states: Vec<DesiredState>,
    },
    /// This node has received all gossip records that a session had when it first replied (Rule 14).
    CaughtUp {
        of: SessionId,
    },
    LinkUp {
        with: SessionId,
    },
    LinkDown {
        with: SessionId,
        /// A new connection was refused, and so was a datagram (Rule 5).
        port_refused: bool,
    },
    /// A session's address refused a connection, or another process answered there. A firewall may be the cause.
    DialRefused {
        by: SessionId,
    },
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
    WakeSleeper {
        call: u64,
        spec: Spec,
    },
    /// A poll of the store has fetched a new run for this node. The run starts here, or is refused.
    RunHere {
        call: u64,
        spec: Spec,
        /// The node is busy, so the run may stay out of gossip.
        is_quiet: bool,
    },
    /// Publish a run that was kept out of gossip, as something depends on it. `None` means all such runs (Rule 30).
    RevealQuiet(Option<Name>),
    /// The user pauses, resumes or cancels a task.
    Command {
        call: u64,
        name: Name,
        /// `None` addresses the name's current run.
        run: Option<RunId>,
        command: RunCommand,
    },
    /// This node's progress in importing its tasks into the store (Rule 43).
    ImportProgress {
        /// The number of items that this node has yet to finish in the import's current stage.
        remaining: usize,
    },
    /// An import has written the row of this claim's run, which has no task loop, to the store (Rule 43).
    ClaimImported(Box<Claim>),
    /// The store contradicts this claim of a peer. The claim is dropped unless it has changed since (Rule 32).
    ClaimOverruled(Box<Claim>),
    /// A peer lacks this node's claim of the name, and has asked for it (Rule 32).
    ClaimRequested(Name),
    /// A pause, resume or cancel was read from the task's row in the store.
    RowCommand {
        name: Name,
        /// Only the run's uuid, because the store does not know run numbers.
        run: uuid::Uuid,
        command: RunCommand,
        /// Orders the command among all others of the run.
        version: u64,
    },
    /// A new run is about to replace this failed run, so keep the failure under another name: see [`crate::aside`].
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
        last_state: Option<(Header, Bytes)>,
    },
    /// The user cancels a failed run and its descendants.
    CancelFailure {
        call: u64,
        name: Name,
        run: RunId,
        last_state: Option<(Header, Bytes)>,
    },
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
    /// The user stops waiting for absent nodes: at this node's start (Rule 44), in a minority (Rule 51), or after a full
    /// restart (Rule 14).
    StopWaiting,
    /// The user says that this node is gone for good (Rule 51).
    NodeLost(NodeId),
    /// All DNS names of the seeds have resolved, to these addresses (Rule 51).
    SeedsListed(Vec<SocketAddr>),
    /// The latest answer from each seed address (Rule 44).
    SeedAnswers(Vec<SeedAnswer>),
    /// Whether there is evidence that other nodes cannot reach this joining node (Rule 44).
    Unreachable(bool),
    /// The service's own readiness check has passed (Rule 45).
    ReadyCheckPassed,
    /// The code of these tasks does not yield, and blocks the async runtime. `None` means that the block has ended.
    RuntimeBlocked(Option<Vec<Name>>),
    Drain {
        deadline: Time,
    },
    /// The drain stops waiting for steps to end, because its time is up or a second stop signal came.
    DrainNow,
    /// All tasks have stopped, so this node can tell its peers that it leaves.
    Leave,
    Committed {
        header: Header,
        state: Bytes,
        /// The task waits until the checkpoint is replicated (`checkpoint_now`).
        is_forced: bool,
    },
    /// A task's loop has obeyed `Action::Stop`. No code of the task runs any more.
    Stopped {
        name: Name,
        epoch: Epoch,
        /// The task's last commit, if it ever committed.
        final_checkpoint: Option<(Header, Bytes)>,
        /// The duration of the work since the last commit, if a step was interrupted.
        lost_work: Option<Duration>,
    },
    /// A task's loop has ended, because the task sleeps in the store (Rule 30).
    FellAsleep {
        name: Name,
        epoch: Epoch,
        /// The state that the store has.
        final_checkpoint: Option<(Header, Bytes)>,
    },
    /// A task did not stop within its grace period, and some of its code still runs (Rule 15).
    Unstoppable {
        name: Name,
        epoch: Epoch,
    },
    Warning {
        text: String,
    },
    /// A task that is blamed for a crash has begun to wait, or asks to leave its wait (answered by `Action::EndWait`).
    BlamedWait {
        name: Name,
        epoch: Epoch,
        /// `false` if the task asks to leave its wait.
        is_waiting: bool,
    },
    /// For each kind, the number of task loops that neither hold a slot nor wait for one (Rule 29).
    IdleCounts(BTreeMap<Kind, usize>),
    /// The kinds that count as full here, because so many of their tasks wait for a rate (Rule 34).
    SaturatedKinds(std::collections::BTreeSet<Kind>),
    /// A task has begun, or ceased, to spend most of its time waiting (Rule 29).
    MostlyWaiting {
        name: Name,
        epoch: Epoch,
        is_waiting: bool,
    },
    /// Planned stops wait for the task's running step until this time, or no longer wait (Rule 18).
    Protected {
        name: Name,
        epoch: Epoch,
        until: Option<Time>,
    },
    /// The store has let this node run a task that was on standby, or is blamed for a crash. None of its code
    /// has run here yet.
    RowGranted {
        name: Name,
    },
    /// A task waits to retry a step. A long delay is reported at once, and the current delay when the task stops.
    RetryDelay {
        name: Name,
        epoch: Epoch,
        /// The number of consecutive failed attempts, including those on other nodes.
        failures: u32,
        delay: Box<crate::claim::RetryDelay>,
    },
    /// A task has failed so often in a row that another node should try it.
    Failing {
        name: Name,
        epoch: Epoch,
        /// The number of consecutive failed attempts, including those on other nodes.
        failures: u32,
    },
    /// A task that takes calls or signals asks whether it may end its run; answered by `Action::PermitEnd` (Rule 51).
    EndRequested {
        name: Name,
        epoch: Epoch,
    },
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
    StoredState {
        header: Header,
        /// The peer that waits for an acknowledgement. `None` for this node's own checkpoint.
        from: Option<SessionId>,
        error: Option<String>,
    },
    /// The answer to `Action::StoreRun`, even if the write has failed.
    StoredRun {
        name: Name,
    },
    /// The checkpoint store has written a run's end, or has failed with `error`.
    StoredEnd {
        name: Name,
        run: RunId,
        /// The peer that waits for an acknowledgement. `None` for an end of this node's own task.
        from: Option<SessionId>,
        error: Option<String>,
    },
    LoadedState {
        header: Header,
        /// `None` if the state is missing or unreadable.
        state: Option<Bytes>,
        /// The read failed, so the state may still exist.
        read_failed: bool,
    },
    LoadedEnd {
        name: Name,
        run: RunId,
        /// `None` if the output is missing or unreadable.
        output: Option<Bytes>,
    },
    LoadedLastState {
        header: Header,
        state: Bytes,
    },
    /// A flow's step history, sent just before `Ended` or `Stopped`, because no checkpoint includes the last step.
    FlowRecorded {
        name: Name,
        epoch: Epoch,
        record: Box<FlowRecord>,
    },
    /// The last progress of a run whose end this node publishes, for the run's tombstone.
    LastProgress {
        name: Name,
        run: RunId,
        progress: Progress,
    },
    /// An operator has dismissed a failure: see [`Failure`](crate::archive::Failure).
    FailureDismissed(Tombstone),
    /// A peer has sent this tombstone of a retired run, in answer to a lookup of its name.
    FetchedTombstone(Tombstone),
    /// The answer to [`Action::WriteArchive`](super::Action::WriteArchive), also if the write has failed.
    ArchiveWritten {
        number: u64,
    },
    /// The checkpoint store found a checkpoint damaged, and loaded an older one of the same branch instead.
    StateDamaged {
        damaged: Header,
        fallback: Header,
    },
    Reconciled {
        name: Name,
        epoch: Epoch,
        /// The chosen state. `None` if the task's code made no choice.
        chosen: Option<Side>,
    },
    /// Only the time has advanced. The machine checks its timers.
    Tick,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The run finished with this output (MessagePack with field names).
    Done(Bytes),
    Failed(String),
    /// The run was cancelled, and has undone its work.
    Cancelled,
}

/// Why this build cannot continue a run. Each text explains the reason to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stuck {
    UnreadableState(String),
    /// This build cannot read the args of a run that has no state yet. Another build may be able to.
    UnreadableArgs(String),
    /// The run's next state or its output cannot be saved: it exceeds a limit, or cannot be encoded.
    Unsavable(String),
    /// The store has marked the task as a poison task: one that crashes its process.
    Quarantined(String),
    /// A build that declares the task wrote its checkpoint, and this build does not declare it.
    Undeclared,
}
