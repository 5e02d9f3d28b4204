//! The inputs and outputs of a [`Reconciler`](super::Reconciler).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

use super::Liveness;
use super::placement::{Origin, Placement, PlacementResult};
use crate::claim::{RunCommand, Spec};
use crate::ids::{Kind, Name, NodeId, SessionId};
use crate::lease::Epoch;
use crate::time::Time;

/// An event for the reconciler.
#[derive(Debug)]
pub enum Input {
    /// The node's present capacity. Only this input causes a poll.
    Capacity(Capacity),
    /// The store has answered the poll.
    Answered(Poll, Answer),
    /// The poll has failed or timed out. It may have reached the store, or may still do so.
    PollFailed,
    /// The answer to [`Output::ExchangeCommands`].
    CommandsExchanged { fetched: Fetched, has_stored_pause: bool },
    /// The answer to [`Output::Survey`].
    Surveyed(Beat, ClusterSurvey),
    /// The placement that [`Output::Place`] began for this name has ended.
    Placed(Name, PlacementResult),
    /// The store has answered the releases of an [`Output::ReleaseUnused`] or an [`Output::ReleaseAndReport`].
    Released,
    /// The store has sent a notification.
    Notified,
    /// A task has started on this node.
    TaskStarted,
    /// The time [`Wait::until`] has come.
    Timeout,
}

/// An action for the node to carry out, after all earlier outputs.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// Send the poll, and reply with [`Input::Answered`] or [`Input::PollFailed`].
    Poll(Poll),
    /// Collect the present state of this node and its peers, and reply with [`Input::Surveyed`].
    Survey(Beat),
    /// Wait for [`delay_for_others`](super::delay_for_others), so that less busy workers poll first.
    DelayForOthers,
    /// Keep a poll's grant until the run's task takes it. `sent` is the poll's time on the boot clock.
    KeepGrant { name: Name, run: Uuid, kind: Kind, epoch: Epoch, sent: Time },
    /// Release the grant that is kept for this run, if there is one.
    Release(Name, Uuid),
    /// Like [`Output::Release`], but reply with [`Input::Released`] if there was a grant.
    ReleaseAndReport(Name, Uuid),
    /// Release those of these grants that are neither kept nor in use. If there are any, reply [`Input::Released`].
    ReleaseUnused(Vec<(Name, Uuid, Epoch)>),
    /// Carry out the placement's steps in the background, and reply with [`Input::Placed`].
    Place(Spec, Placement),
    /// End the run in the store with this error.
    Fail(Name, Uuid, String),
    /// Make these tasks read their inboxes. `None` means all tasks.
    RefreshSignals(Option<Vec<Name>>),
    /// End these runs in gossip, because their rows are cancelled.
    DropCancelled(Vec<(Name, Uuid)>),
    /// Pass the commands to the cluster. Write a pause to the row of each run in `unpaused` that
    /// gossip shows as paused; the row answers with a later resume if it has one. Reply with
    /// [`Input::CommandsExchanged`].
    ExchangeCommands { commands: Vec<Command>, unpaused: Vec<(Name, Uuid)>, fetched: Fetched },
    /// Log that the next poll evicts this session.
    Evicting(String),
    /// Compare the paused tasks with their rows, in the background.
    ReviewPauses,
    /// Run a [`ClaimReview`](super::stale::ClaimReview) for each claim of these peers, in the background.
    ReviewClaims(BTreeSet<SessionId>),
    /// Ask the store whether each task's grant is still valid.
    CheckGrants,
    /// Tell the tasks that the store has answered the beat that was sent at this boot time.
    AnnounceBeat { sent: Time, reachable: BTreeSet<String>, older_node: Option<NodeId> },
}

/// When the reconciler needs its next input. It always needs [`Input::Notified`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Wait {
    /// The time for [`Input::Timeout`].
    pub until: Time,
    /// Wake the reconciler when a task starts.
    pub for_task: bool,
    /// Wake the reconciler when a task frees its slot, or a placement ends.
    pub for_slot: bool,
    /// Wake the reconciler when the node's state changes, which may let the node take tasks.
    pub for_node_state: bool,
}

/// How many runs a node can take. The reconciler itself subtracts the runs that it is still placing.
#[derive(Clone, Debug)]
pub struct Capacity {
    /// The free slots for all kinds together.
    pub slots: usize,
    /// The kinds that the node runs.
    pub kinds: Vec<KindCapacity>,
    /// The node takes sleepers that are due even without a free slot.
    pub takes_sleepers: bool,
    /// The last poll and the last write have succeeded.
    pub is_store_up: bool,
}

/// Which runs of a kind a node may claim for itself when it fetches them, without placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// Every run needs a placement.
    None,
    /// The runs that are expected to be short. Without a backlog, `at_least` runs need no credits.
    Short { at_least: usize },
    /// All runs, because placement would choose no other node.
    All,
}

/// How many runs of one kind a node can take.
#[derive(Clone, Debug)]
pub struct KindCapacity {
    pub kind: Kind,
    /// The free slots for the kind.
    pub slots: usize,
    /// The number of the kind's tasks on this node that wait for a slot.
    pub waiting_for_slot: usize,
    /// The runs that a poll may claim: `Machine::share_of_poll`.
    pub share: Share,
    /// The number of the kind's short runs that have ended on this node since the last [`Capacity`].
    pub new_short_ends: usize,
    /// The number of the kind's short runs that have recently ended on this node.
    pub short_ends: usize,
    /// An operator has paused the kind.
    pub is_paused: bool,
    /// A worker without a link to this node has a free slot for the kind.
    pub is_shared: bool,
}

/// A request to the store for work. The library's `store::Poll` has details on the fields of the same meaning.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Poll {
    /// Increment this session's heartbeat counter.
    pub beat: bool,
    /// The sessions that lose their runs.
    pub evict: Vec<String>,
    /// Unassign this session's runs that have no grant, so that they are fetched again.
    pub again: bool,
    /// The most runs to assign.
    pub room: usize,
    /// The most runs of each kind.
    pub kinds: Vec<(Kind, usize)>,
    /// The most runs to claim for each of `kinds`, or empty.
    pub claims: Vec<usize>,
    /// When the poll was sent, on the boot clock.
    pub sent: Time,
    pub(super) is_regular: bool,
    /// A kind is missing from `kinds`, because the node has no capacity even for its sleepers.
    pub(super) omits_kinds: bool,
}

/// The store's answer to a [`Poll`].
#[derive(Debug, Default)]
pub struct Answer {
    /// The timer clock when the answer arrived.
    pub received: Time,
    /// The store's generation, which changes with each failover.
    pub generation: u64,
    /// Each session's heartbeat counter.
    pub counters: Vec<(String, u64)>,
    /// The runs that are now assigned to this session.
    pub runs: Vec<Assignment>,
    /// The poll has reached its limit of woken sleepers, so more may be due.
    pub has_more_sleepers: bool,
    /// The time until another poll may find work.
    pub next_work_in: Option<Duration>,
    /// The grants of earlier polls, whose answers may have been lost.
    pub earlier_grants: Vec<(Name, Uuid, Epoch)>,
    /// The runs that have received a signal.
    pub signalled: Vec<Name>,
    /// The runs that were cancelled.
    pub cancelled: Vec<(Name, Uuid)>,
    /// The commands for this session's runs.
    pub commands: Vec<Command>,
    /// This node's copy of the pauses and rates is at least as new as the store's was at this poll.
    pub knows_controls: bool,
}

/// A run that a poll has assigned to this session.
#[derive(Debug, PartialEq, Eq)]
pub struct Assignment {
    pub name: Name,
    pub run: Uuid,
    pub kind: Kind,
    /// The task to start, or the reason why no node can start it.
    pub spec: Result<Spec, String>,
    pub origin: Origin,
    /// The token epoch, if the poll has claimed the run.
    pub grant: Option<Epoch>,
}

/// A pause, resume or cancel that is recorded in a run's row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    pub name: Name,
    pub run: Uuid,
    pub command: RunCommand,
    /// Of two commands, the higher version wins.
    pub version: u64,
}

/// The part of an [`Answer`] that has to wait until the cluster has the answer's commands.
#[derive(Debug, PartialEq, Eq)]
pub struct Fetched {
    pub(super) runs: Vec<Assignment>,
    pub(super) sent: Time,
    pub(super) knows_controls: bool,
    pub(super) beat: Option<Beat>,
}

/// The answer to a regular beat, which has yet to be compared with gossip.
#[derive(Debug, PartialEq, Eq)]
pub struct Beat {
    pub(super) sent: Time,
    pub(super) generation: u64,
    pub(super) counters: Vec<(String, u64)>,
}

/// The state of this node and its peers, just after a regular beat.
#[derive(Clone, Debug, Default)]
pub struct ClusterSurvey {
    /// Each session that gossip knows, including this one.
    pub sessions: BTreeMap<String, Liveness>,
    /// The peers whose broken links have come back since the last survey.
    pub relinked: BTreeSet<SessionId>,
    /// A live node whose release cannot use a ledger.
    pub older_node: Option<NodeId>,
    /// The failure timeout.
    pub silence_floor: Duration,
    /// A port that refuses connections counts as evidence of a death.
    pub trusts_refusals: bool,
    /// This node has tasks that have rows in the store.
    pub has_tasks: bool,
    /// This node is draining.
    pub is_draining: bool,
    /// Since the last survey, a task has stopped here because it lost to another claim.
    pub has_lost_task: bool,
    /// The runs on this node's disk have all been claimed or dropped.
    pub has_settled_disk: bool,
    /// When a write last failed, on the timer clock.
    pub write_failed_at: Option<Time>,
    /// The last [`Output::ReviewClaims`] has not ended.
    pub is_reviewing_claims: bool,
    /// The last [`Output::ReviewPauses`] has not ended.
    pub is_reviewing_pauses: bool,
}
