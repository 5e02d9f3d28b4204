//! Events: all that the machine is told.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::archive::Tombstone;
use crate::branch::{Header, Progress};
use crate::claim::{Claim, Desired, Spec, Want};
use crate::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::lease::Epoch;
use crate::message::Message;
use crate::placement::Rebalancing;
use crate::reconcile::Side;
use crate::record::{Load, NodeRecord, NodeState};
use crate::seeds::SeedAnswer;
use crate::time::Time;
use crate::timeline::FlowRecord;

/// Something that happened.
#[allow(
    clippy::large_enum_variant,
    reason = "an event lives for one step; a box for every message is dearer"
)]
#[derive(Clone, Debug)]
pub enum Event {
    /// A sealed datagram arrived (Rule 2).
    Heard {
        /// Its sender.
        from: SessionId,
        /// The state in its header.
        state: NodeState,
        /// Ascends with every change of what its header says.
        version: u64,
        /// Claims numbered at most this have stopped.
        watermark: u64,
        /// Later ones that have stopped too.
        released: Vec<u64>,
        /// When I sent the newest datagram it echoes.
        echoed: Option<Time>,
    },
    /// The releases of an [`Event::Heard`] that has gone ahead without them (Rule 37).
    Releases {
        /// The datagram's sender.
        of: SessionId,
        /// Claims numbered at most this have stopped.
        watermark: u64,
        /// Later claims that have stopped too.
        released: Vec<u64>,
    },
    /// This node is overloaded, and handles events this late. Zero ends the overload (Rule 37).
    Lag(Duration),
    /// Gossip brought a newer heartbeat of a session, by whatever path.
    Heartbeat {
        /// Whose.
        of: SessionId,
    },
    /// The failure detector (phi) changed its mind. It can only delay a takeover.
    Suspicion {
        /// About whom.
        of: SessionId,
        /// Whether it holds the session for dead.
        suspected: bool,
    },
    /// A session's static record was read.
    Record {
        /// Whose.
        of: SessionId,
        /// The record.
        record: NodeRecord,
    },
    /// A session's load was read.
    Load {
        /// Whose.
        of: SessionId,
        /// The load.
        load: Load,
    },
    /// Records of a session changed: all its claims that are new, different or gone.
    Claims {
        /// Whose.
        of: SessionId,
        /// Name by name; none where the record is gone.
        changes: Vec<(Name, Option<Claim>)>,
    },
    /// Specs a session publishes.
    Specs {
        /// New or changed ones.
        specs: Vec<Spec>,
    },
    /// Desired states a session publishes.
    Desires {
        /// New or changed ones.
        desires: Vec<Desired>,
    },
    /// I hold the version of this session's records that its first reply showed (Rule 14).
    CaughtUp {
        /// Whose.
        of: SessionId,
    },
    /// A link's handshake completed.
    LinkUp {
        /// With whom.
        with: SessionId,
    },
    /// A link broke.
    LinkDown {
        /// With whom.
        with: SessionId,
        /// Connecting again was refused, and so was a datagram where the platform tells (Rule 5).
        refused: bool,
    },
    /// A message arrived over a link.
    Message {
        /// From whom: the link's authenticated session.
        from: SessionId,
        /// What it says.
        message: Message,
    },
    /// The user calls `run` or `rerun`.
    Run {
        /// Matches the reply.
        call: u64,
        /// What to start; its run is a proposal (number 0, a fresh uuid).
        spec: Spec,
        /// Start another run although the last has ended.
        again: bool,
    },
    /// A task that slept in the store is due. If all nodes are full, it waits for a slot here.
    Wake {
        /// Matches the reply.
        call: u64,
        /// The task.
        spec: Spec,
    },
    /// A poll of the store has claimed a new run for this node. The run starts here, or is refused.
    RunHere {
        /// Matches the reply.
        call: u64,
        /// The task.
        spec: Spec,
        /// The run is expected to end soon, so it may stay out of gossip.
        is_short: bool,
    },
    /// Something depends on the quiet run of this name, or without a name on all quiet runs (Rule 30).
    Reveal(Option<Name>),
    /// The user pauses, resumes or cancels.
    Want {
        /// Matches the reply.
        call: u64,
        /// The task.
        name: Name,
        /// Of this run; none for whatever run the name has.
        run: Option<RunId>,
        /// What is wanted.
        want: Want,
    },
    /// The node reports on its stage of an import (Rule 43).
    ImportProgress {
        /// The number of things that the stage still waits for on this node.
        left: usize,
    },
    /// The ledger has the row for this claim of a run without a loop.
    Imported(Box<Claim>),
    /// The row contradicts this claim of a peer, which is dropped unless it has changed since (Rule 32).
    Overruled(Box<Claim>),
    /// A pause, resume or cancel that has its version already, from the task's row in the store.
    Commanded {
        /// The task.
        name: Name,
        /// The run, whose number the store does not know.
        run: uuid::Uuid,
        /// The command.
        want: Want,
        /// Orders the command among all others of the run.
        version: u64,
    },
    /// A failed run is about to be replaced, and is to be [set aside](crate::aside).
    SetAside {
        /// Matches the reply.
        call: u64,
        /// The task.
        name: Name,
        /// The run that failed.
        run: RunId,
        /// The payload of its end under the new name; none if its last state is lost.
        last: Option<Bytes>,
    },
    /// The user wants a run that has failed to go on.
    Retry {
        /// Matches the reply.
        call: u64,
        /// The task.
        name: Name,
        /// The run that failed.
        run: RunId,
        /// Its last state; none if it had none yet.
        last: Option<(Header, Bytes)>,
    },
    /// The user wants a run that has failed to end as cancelled, with its descendants.
    CancelFailure {
        /// Matches the reply.
        call: u64,
        /// The task.
        name: Name,
        /// The run that failed.
        run: RunId,
        /// Its last state; none if it had none yet.
        last: Option<(Header, Bytes)>,
    },
    /// The user wants a task to run on a node.
    Move {
        /// Matches the reply, which says whether it is tried.
        call: u64,
        /// The task.
        name: Name,
        /// This run; none for whatever run the name has.
        run: Option<RunId>,
        /// Where.
        node: NodeId,
    },
    /// The user wants this node to give away what it has more than others.
    Rebalance(Rebalancing),
    /// The user stops taking new tasks, or takes them again.
    Cordon(bool),
    /// The user continues without the nodes that a full restart (Rule 14) or a start (Rule 44) waits for.
    StopWaiting,
    /// The latest answers of all the addresses that the seeds list (Rule 44).
    Seeds(Vec<SeedAnswer>),
    /// The service's own readiness check has passed (Rule 45).
    CheckPassed,
    /// Nothing runs any more where tasks would run here, since the code of these does not return; or, with none, something
    /// does again.
    Blocked(Option<Vec<Name>>),
    /// The user begins to drain.
    Drain {
        /// When the budget ends.
        deadline: Time,
    },
    /// Waiting for step boundaries is over (budget spent, or a second signal).
    DrainNow,
    /// Everything has stopped: say goodbye.
    Leave,
    /// A task's loop committed a state.
    Committed {
        /// Its header.
        header: Header,
        /// The state.
        state: Bytes,
        /// Whether somebody waits for it to be replicated (`checkpoint_now`).
        forced: bool,
    },
    /// A task's loop has ended because it was told to. Nothing of the task runs any more.
    Stopped {
        /// The task.
        name: Name,
        /// The epoch it ran under.
        epoch: Epoch,
        /// Its last commit, if it ever committed.
        sealed: Option<(Header, Bytes)>,
        /// How much work since that commit was dropped with a step that was cut short.
        lost: Option<Duration>,
    },
    /// A task's loop has ended because the store has the task until its sleep is over (Rule 30).
    Slept {
        /// The task.
        name: Name,
        /// The epoch it ran under.
        epoch: Epoch,
        /// The state that the store has.
        sealed: Option<(Header, Bytes)>,
    },
    /// A task did not stop in its grace: something of it still runs (Rule 15).
    Unstoppable {
        /// The task.
        name: Name,
        /// The epoch it runs under.
        epoch: Epoch,
    },
    /// A task's loop has seen something that a person should look at.
    Noticed {
        /// What.
        text: String,
    },
    /// A task with a crash against it has begun to wait, or asks to leave its wait.
    /// [`Action::Wake`](super::Action::Wake) answers the latter.
    Resting {
        /// The task.
        name: Name,
        /// The epoch it runs under.
        epoch: Epoch,
        /// Whether it waits.
        resting: bool,
    },
    /// The number of task loops of each kind that neither hold nor want a slot (Rule 29).
    Idle(BTreeMap<Kind, usize>),
    /// A task has begun, or ceased, to spend most of its time waiting (Rule 29).
    Waiting {
        /// The task.
        name: Name,
        /// The epoch it runs under.
        epoch: Epoch,
        /// Whether it waits.
        waits: bool,
    },
    /// The store has granted a task that has a crash against it. No code of the task ran here before.
    Granted {
        /// The task.
        name: Name,
    },
    /// A task waits for its next attempt. The loop reports long delays at once, and the last one when it stops.
    Backoff {
        /// The task.
        name: Name,
        /// The epoch it runs under.
        epoch: Epoch,
        /// The failed attempts in a row, other nodes included.
        times: u32,
        /// The delay.
        backoff: Box<crate::claim::Backoff>,
    },
    /// A task has failed so often in a row that another node should try it.
    Failing {
        /// The task.
        name: Name,
        /// The epoch it runs under.
        epoch: Epoch,
        /// How often, other nodes included.
        times: u32,
    },
    /// A task's loop has ended by itself.
    Ended {
        /// The task.
        name: Name,
        /// The epoch it ran under.
        epoch: Epoch,
        /// How.
        outcome: Outcome,
        /// The state that a retry goes on from, if it has failed: kept with its end as an output is.
        last: Option<Bytes>,
    },
    /// A task's loop has ended because this build cannot go on with it. Nothing of the task runs any
    /// more.
    Stuck {
        /// The task.
        name: Name,
        /// The epoch it ran, or would have run, under.
        epoch: Epoch,
        /// Its last kept state.
        sealed: Option<(Header, Bytes)>,
        /// Why.
        why: Stuck,
    },
    /// The store holds a checkpoint now, or failed to.
    Stored {
        /// Its header.
        header: Header,
        /// Who waits for the acknowledgement; none for one of our own.
        from: Option<SessionId>,
        /// Why it failed.
        error: Option<String>,
    },
    /// The store holds what a run is now, or failed to.
    StoredRun {
        /// The task.
        name: Name,
    },
    /// The store holds a terminal record now, or failed to.
    StoredEnd {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
        /// Who waits for the acknowledgement; none for one of our own.
        from: Option<SessionId>,
        /// Why it failed.
        error: Option<String>,
    },
    /// The answer to [`Action::Load`](super::Action::Load).
    Loaded {
        /// Its header.
        header: Header,
        /// The state; none if it is gone or unreadable.
        state: Option<Bytes>,
        /// It could not be read now, which says nothing of whether it is there.
        failed: bool,
    },
    /// The answer to [`Action::LoadEnd`](super::Action::LoadEnd).
    LoadedEnd {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
        /// The output; none if there is none or it is unreadable.
        output: Option<Bytes>,
    },
    /// The answer to [`Action::LoadLastState`](super::Action::LoadLastState).
    LoadedLastState {
        /// The state's header.
        header: Header,
        /// The state.
        state: Bytes,
    },
    /// The record of a flow whose [`Event::Ended`] or [`Event::Stopped`] follows. No checkpoint has its last step.
    Recorded {
        /// The task.
        name: Name,
        /// The epoch of its loop.
        epoch: Epoch,
        /// The steps and their results.
        record: Box<FlowRecord>,
    },
    /// The last progress of a run whose end this node publishes, for the run's tombstone.
    LastProgress {
        /// The task.
        name: Name,
        /// Its run.
        run: RunId,
        /// The progress.
        progress: Progress,
    },
    /// An operator has dismissed a failure: see [`Failure`](crate::archive::Failure).
    Dismissed(Tombstone),
    /// A peer has answered a question about a name with this tombstone.
    FetchedTombstone(Tombstone),
    /// The answer to [`Action::Archive`](super::Action::Archive), also if the write has failed.
    Archived {
        /// As in the action.
        number: u64,
    },
    /// The store found a checkpoint damaged; it holds this older one of the same branch (C2).
    FellBack {
        /// What is damaged.
        damaged: Header,
        /// What there is instead.
        to: Header,
    },
    /// The answer to [`Action::Reconcile`](super::Action::Reconcile).
    Reconciled {
        /// The task.
        name: Name,
        /// The epoch it was asked under.
        epoch: Epoch,
        /// What was chosen; none if the code does not say.
        chosen: Option<Side>,
    },
    /// Time passed.
    Tick,
}

/// How a task ended by itself.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// With an output (MessagePack with field names).
    Done(Bytes),
    /// With an error, for people.
    Failed(String),
    /// It was cancelled, and has undone its work.
    Cancelled,
}

/// Why a task cannot go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stuck {
    /// This build does not read its state, for a reason meant for people.
    Unreadable(String),
    /// This build does not read the args of a run that has no state yet, and another build may.
    UnreadableArgs(String),
    /// Its next state, or its output, cannot be kept: over a limit, or not to be encoded.
    Unkeepable(String),
    /// The store has the task as a poison task.
    Quarantined(String),
}
