//! What is known of one name.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::rules::archive::{Failure, Tombstone};
use crate::rules::claim::{Claim, Phase};
use crate::rules::forward_compat;
use crate::rules::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::rules::lease::Epoch;
use crate::rules::mode::Mode;
use crate::rules::rows::{GossipedRun, GossipedState};

/// This node's view of a task and its owner. While the cluster is connected, the view is at most
/// one gossip round old.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Entry {
    /// The task's name.
    pub name: Name,
    /// The node that holds the task, or that ended it.
    pub node: NodeId,
    /// The session of the node in `node`.
    pub session: SessionId,
    /// The epoch under which the task is held.
    pub epoch: Epoch,
    /// The id of the task's run.
    pub run: RunId,
    /// The task's lifecycle state.
    pub state: TaskState,
    /// The owner's revision, or `None` until the owner's node record has arrived. Also `None`
    /// once an ended run has left gossip.
    pub revision: Option<String>,
    /// A human-readable reason why the task is parked or has failed. Empty otherwise.
    pub note: String,
    /// The other nodes that hold the task's newest checkpoint or its output, as last reported by
    /// the owner. After a move, the list is empty until a replica has acknowledged a checkpoint.
    pub replicas: Vec<NodeId>,
    /// Whether the run has ended and its retention has expired. If so, the output is gone, and the
    /// next `Node::run` with this name starts a new run.
    pub expired: bool,
    /// The last session that was seen to run it, since it last started.
    #[serde(skip)]
    pub(crate) ran_on: Option<SessionId>,
    /// The task's kind, if the run has left gossip and the entry is made from its tombstone.
    #[serde(skip)]
    pub(crate) retired: Option<Kind>,
    /// The task has a loop, and mostly waits: for a time, a retry, a message or a child.
    #[serde(skip)]
    pub(crate) waits: bool,
    /// The task's mode is `external`, so the store has a record of it.
    #[serde(skip)]
    pub(crate) in_store: bool,
    /// Only a build that declares the task may run it.
    #[serde(skip)]
    pub(crate) is_declared: bool,
}

impl Entry {
    /// Whether the run has ended, and cannot be retried.
    pub(crate) const fn is_final(&self) -> bool {
        match self.state {
            TaskState::Failed => self.expired,
            state => matches!(state, TaskState::Finished | TaskState::Cancelled),
        }
    }

    /// The identity of the run's failure, if the run has failed.
    pub(crate) const fn failure(&self) -> Failure<'_> {
        Failure { name: &self.name, run: self.run, epoch: self.epoch }
    }

    /// Whether a node has the task: it has not ended, and does not sleep in the store.
    pub(crate) fn is_active(&self) -> bool {
        !self.state.is_ended() && self.state != TaskState::Waiting
    }

    /// The facts that the core compares with the run's row.
    pub(crate) const fn facts(&self) -> GossipedRun {
        let state = match self.state {
            TaskState::Starting => GossipedState::Starting,
            TaskState::Running => GossipedState::Running,
            TaskState::Stored | TaskState::Moving | TaskState::Recovering => {
                GossipedState::InTransit
            }
            TaskState::Released => GossipedState::Released,
            TaskState::Paused | TaskState::Parked | TaskState::Quarantined => GossipedState::Halted,
            TaskState::Waiting => GossipedState::Asleep,
            TaskState::Superseded => GossipedState::Superseded,
            TaskState::Finished => GossipedState::Finished,
            TaskState::Failed => GossipedState::Failed,
            TaskState::Cancelled => GossipedState::Cancelled,
        };
        GossipedRun { run: self.run.uuid, state, has_row: self.in_store, is_expired: self.expired }
    }

    /// Whether the run has failed with work that a cancel would undo.
    pub(crate) fn has_pending_undos(&self) -> bool {
        self.state == TaskState::Failed && crate::rules::undo::is_pending(&self.note)
    }

    /// Whether the task is parked, because the build of its node does not declare it.
    pub(crate) fn is_undeclared(&self) -> bool {
        self.state == TaskState::Parked && self.note == crate::rules::declared::UNDECLARED
    }

    /// Whether the run is parked, because an undo has given up.
    pub(crate) fn has_failed_undo(&self) -> bool {
        self.state == TaskState::Parked && self.note.starts_with(crate::rules::undo::FAILED_PREFIX)
    }

    /// What is known of a name that was found on this node's disk, and of nothing else.
    pub(crate) fn found(
        me: &SessionId,
        revision: &str,
        name: Name,
        run: RunId,
        epoch: Option<Epoch>,
    ) -> Self {
        Self {
            name,
            node: me.node.clone(),
            session: me.clone(),
            epoch: epoch.unwrap_or_default(),
            run,
            state: TaskState::Stored,
            revision: Some(revision.to_owned()),
            note: String::new(),
            replicas: Vec::new(),
            expired: false,
            ran_on: None,
            retired: None,
            waits: false,
            in_store: false,
            is_declared: false,
        }
    }

    pub(crate) fn of(claim: &Claim, revision: Option<String>, before: Option<&Self>) -> Self {
        let state = TaskState::of(&claim.phase);
        let holder = &claim.session.node;
        let mut replicas = claim.replicas.clone();
        // What was taken over names its new holder, who kept it for the old one.
        replicas.retain(|node| node != holder);
        let ran_on = match state {
            TaskState::Running => Some(claim.session.clone()),
            // It starts afresh from here.
            TaskState::Paused | TaskState::Parked | TaskState::Quarantined => None,
            _ => before
                .filter(|before| before.run == claim.run)
                .and_then(|before| before.ran_on.clone()),
        };
        Self {
            name: claim.name.clone(),
            node: holder.clone(),
            session: claim.session.clone(),
            epoch: claim.epoch,
            run: claim.run,
            state,
            revision,
            note: claim.note.clone(),
            replicas,
            expired: claim.output_expired,
            ran_on,
            retired: None,
            waits: claim.mostly_waits && state == TaskState::Running,
            in_store: claim.terms.mode == Mode::External,
            is_declared: claim.is_declared,
        }
    }

    pub(super) fn of_tombstone(tombstone: Tombstone) -> Self {
        let entry = Self::of(&tombstone.claim(), None, None);
        let state = if entry.state.is_ended() { entry.state } else { TaskState::Waiting };
        Self { state, in_store: tombstone.in_store, retired: Some(tombstone.kind), ..entry }
    }
}

/// The lifecycle state of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TaskState {
    /// The node found the task on its disk at startup, and does not know yet whether another node
    /// runs it. The entry names this node, which has a checkpoint or at least the task's arguments.
    /// The entry's epoch is the one under which that data was written.
    Stored,
    /// A node has claimed the task, and starts it after checking with the other nodes.
    Starting,
    /// The task is being handed over to another node.
    Moving,
    /// The task's new owner is looking for the newest checkpoint.
    Recovering,
    /// The task is running.
    Running,
    /// The task was paused on request, and waits for `resume`.
    Paused,
    /// No node can run the task at present. Its state is kept.
    Parked,
    /// The task is a poison task: it crashed three owners in a row without making progress. It
    /// waits for `resume` or a new revision.
    Quarantined,
    /// The owner has stopped the task, and no other node has taken it yet.
    Released,
    /// This run ended because another run with the same name won a conflict.
    Superseded,
    /// The run ended with an output.
    Finished,
    /// The run ended with an error.
    Failed,
    /// The run was cancelled on request.
    Cancelled,
    /// The task is in the store or the queue, and no node has it: it has not started, as after
    /// [`Node::enqueue`](crate::Node::enqueue), or it sleeps in the store. Such tasks are not
    /// gossiped. [`AnyTask::info`](crate::tasks::AnyTask::info) and [`Node::tasks`](crate::Node::tasks)
    /// report all of them, and lookups from memory only some that fell asleep recently.
    Waiting,
}

impl forward_compat::Public for TaskState {
    const UNKNOWN: &'static str = "running";
}

impl TaskState {
    pub(crate) const fn of(phase: &Phase) -> Self {
        match phase {
            Phase::Claimed => Self::Starting,
            Phase::Incoming { .. } | Phase::Transferred { .. } => Self::Moving,
            Phase::Recovering => Self::Recovering,
            Phase::Running => Self::Running,
            Phase::Paused => Self::Paused,
            Phase::Parked { .. } => Self::Parked,
            Phase::Quarantined => Self::Quarantined,
            Phase::Released => Self::Released,
            Phase::Superseded => Self::Superseded,
            Phase::Finished => Self::Finished,
            Phase::Failed => Self::Failed,
            Phase::Cancelled => Self::Cancelled,
        }
    }

    /// Returns whether the run has ended.
    pub const fn is_ended(self) -> bool {
        matches!(self, Self::Finished | Self::Failed | Self::Cancelled | Self::Superseded)
    }

    /// Returns the state's name as it appears in metrics and JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stored => "stored",
            Self::Starting => "starting",
            Self::Moving => "moving",
            Self::Recovering => "recovering",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Parked => "parked",
            Self::Quarantined => "quarantined",
            Self::Released => "released",
            Self::Superseded => "superseded",
            Self::Finished => "finished",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Waiting => "waiting",
        }
    }
}

impl fmt::Display for TaskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
