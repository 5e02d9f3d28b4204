//! The inputs and outputs of a [`Reconciler`](super::Reconciler).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

use super::Heard;
use super::placement::{Origin, Placed, Placement};
use crate::claim::{Spec, Want};
use crate::ids::{Kind, Name, NodeId, SessionId};
use crate::lease::Epoch;
use crate::time::Time;

/// Something that has happened.
#[derive(Debug)]
pub enum Input {
    /// The node's capacity now. Only this input causes a poll.
    Capacity(Capacity),
    /// The store has answered the poll.
    Answered(Poll, Answer),
    /// The poll has failed or timed out. It may have reached the store, or may still do so.
    PollFailed,
    /// The answer to [`Output::ExchangeCommands`].
    Exchanged { fetched: Fetched, has_stored_pause: bool },
    /// The answer to [`Output::Survey`].
    Surveyed(Beat, Cluster),
    /// The [`Output::Place`] of this name has ended.
    Placed(Name, Placed),
    /// The store has answered the releases of an [`Output::ReleaseUnused`] or an [`Output::ReleaseAndReport`].
    Released,
    /// The store has sent a notification.
    Notified,
    /// A task has started on this node.
    TaskStarted,
    /// The time [`Wait::until`] has come.
    Timeout,
}

/// Something for the node to do, after all earlier outputs.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// Send the poll, and reply with [`Input::Answered`] or [`Input::PollFailed`].
    Poll(Poll),
    /// Reply with [`Input::Surveyed`].
    Survey(Beat),
    /// Wait for [`delay_for_others`](super::delay_for_others).
    GiveWay,
    /// Keep the grant of the poll that was sent at this boot time, for the run's task to take.
    KeepGrant { name: Name, run: Uuid, kind: Kind, epoch: Epoch, sent: Time },
    /// Release the run's kept grant, if it has one.
    Release(Name, Uuid),
    /// The same, and report such a release with [`Input::Released`].
    ReleaseAndReport(Name, Uuid),
    /// Release those of these grants that are neither kept nor used by a task. If there are any,
    /// report [`Input::Released`].
    ReleaseUnused(Vec<(Name, Uuid, Epoch)>),
    /// Follow the placement in the background, and report [`Input::Placed`].
    Place(Spec, Placement),
    /// End the run in the store with this error.
    Fail(Name, Uuid, String),
    /// Have these tasks, or else all tasks, read their inboxes.
    RefreshSignals(Option<Vec<Name>>),
    /// End these runs in gossip, because their rows are cancelled.
    DropCancelled(Vec<(Name, Uuid)>),
    /// Pass the commands to the cluster. Write a pause to the row of each run in `unpaused` that
    /// gossip shows as paused; the row answers with a later resume if it has one. Reply with
    /// [`Input::Exchanged`].
    ExchangeCommands { commands: Vec<Command>, unpaused: Vec<(Name, Uuid)>, fetched: Fetched },
    /// Log that the next poll evicts this session.
    Evicting(String),
    /// Compare the paused tasks with their rows, in the background.
    ReviewPauses,
    /// Follow a [`ClaimReview`](super::stale::ClaimReview) of these peers' claims, in the background.
    ReviewClaims(BTreeSet<SessionId>),
    /// Ask the store whether each task's grant still stands.
    CheckGrants,
    /// Tell the tasks that the store has answered the beat that was sent at this boot time.
    AnnounceBeat { sent: Time, reachable: BTreeSet<String>, older_node: Option<NodeId> },
}

/// When the reconciler needs its next input. It always needs [`Input::Notified`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Wait {
    /// The time for [`Input::Timeout`].
    pub until: Time,
    /// When a task starts.
    pub for_task: bool,
    /// When a task frees its slot, or a placement ends.
    pub for_slot: bool,
    /// When the node's state changes, which may let it take tasks.
    pub for_node_state: bool,
}

/// What a node can take, apart from the runs that it is still placing.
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

/// The runs of a kind that a node may claim when it fetches them, without placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// Every run needs a placement.
    None,
    /// Those that are expected to be short.
    Short { at_least: usize },
    /// No other node would get any.
    All,
}

/// What a node can take of one kind.
#[derive(Clone, Debug)]
pub struct KindCapacity {
    /// The kind.
    pub kind: Kind,
    /// Its free slots.
    pub slots: usize,
    /// Its tasks on this node that wait for a slot.
    pub waiting_for_slot: usize,
    /// The runs that a poll may claim: `Machine::share_of_poll`.
    pub share: Share,
    /// Its short runs that have ended here since the last [`Capacity`].
    pub new_short_ends: usize,
    /// Its short runs that have just ended here.
    pub short_ends: usize,
    /// An operator has paused the kind.
    pub is_paused: bool,
    /// A worker without a link to this node has a free slot for the kind.
    pub is_shared: bool,
}

/// A request for work. The library's `store::Poll` describes the fields that it shares.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Poll {
    /// Count a heartbeat.
    pub beat: bool,
    /// The sessions that lose their runs.
    pub evict: Vec<String>,
    /// Unassign this session's runs that have no grant.
    pub again: bool,
    /// The most runs to assign.
    pub room: usize,
    /// The most runs of each kind.
    pub kinds: Vec<(Kind, usize)>,
    /// The most runs to claim for each of `kinds`, or empty.
    pub claims: Vec<usize>,
    /// The boot time of the request.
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
    /// The store's generation, which a failover changes.
    pub generation: u64,
    /// Each session's heartbeat counter.
    pub counters: Vec<(String, u64)>,
    /// The runs that are now assigned to this session.
    pub runs: Vec<Assignment>,
    /// The poll has woken as many sleepers as one poll may.
    pub has_more_sleepers: bool,
    /// The time until another poll may find work.
    pub next: Option<Duration>,
    /// The grants of earlier polls, whose answers may have been lost.
    pub earlier_grants: Vec<(Name, Uuid, Epoch)>,
    /// The runs that have received a signal.
    pub signalled: Vec<Name>,
    /// The runs that were cancelled.
    pub cancelled: Vec<(Name, Uuid)>,
    /// The commands for this session's runs.
    pub commands: Vec<Command>,
    /// This node's copy of the pauses and rates is as new as the answer.
    pub knows_controls: bool,
}

/// A run that a poll has assigned to this session.
#[derive(Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The task.
    pub name: Name,
    /// The run.
    pub run: Uuid,
    /// Its kind.
    pub kind: Kind,
    /// What to start, or why no node can start it.
    pub spec: Result<Spec, String>,
    /// Why the store has assigned it.
    pub origin: Origin,
    /// The token epoch, if the poll has claimed the run.
    pub grant: Option<Epoch>,
}

/// A pause, resume or cancel in a run's row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The task.
    pub name: Name,
    /// The run.
    pub run: Uuid,
    /// What the run is to do.
    pub want: Want,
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

/// This node and its peers, just after a regular beat.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// Each session that gossip knows, including this one.
    pub sessions: BTreeMap<String, Heard>,
    /// The peers whose broken links have come back since the last survey.
    pub relinked: BTreeSet<SessionId>,
    /// A live node whose release cannot use a ledger.
    pub older_node: Option<NodeId>,
    /// The failure timeout.
    pub silence_floor: Duration,
    /// A port that refuses connections counts as evidence of a death.
    pub trusts_refusals: bool,
    /// This node has tasks of the store.
    pub has_tasks: bool,
    /// This node drains.
    pub is_draining: bool,
    /// Since the last survey, a task has stopped here because it lost to another claim.
    pub has_lost_task: bool,
    /// The runs on this node's disk have all been claimed or dropped.
    pub has_settled_disk: bool,
    /// The timer clock at the last write that failed.
    pub write_failed_at: Option<Time>,
    /// The last [`Output::ReviewClaims`] has not ended.
    pub is_reviewing_claims: bool,
    /// The last [`Output::ReviewPauses`] has not ended.
    pub is_reviewing_pauses: bool,
}
