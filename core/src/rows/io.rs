//! The inputs and outputs of a [`Reconciler`](super::Reconciler).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

use super::Liveness;
use super::placement::{Origin, Placement, PlacementResult};
use crate::claim::{RunCommand, Spec};
use crate::ids::{Kind, Name, SessionId};
use crate::lease::Epoch;
use crate::time::Time;

#[derive(Debug)]
pub enum Input {
    /// The node's present capacity. Only this input causes a poll.
    Capacity(Capacity),
    Answered(Poll, Answer),
    /// The poll has failed or timed out. It may have reached the store, or may still do so.
    PollFailed,
    /// The answer to [`Output::ExchangeCommands`].
    CommandsExchanged {
        fetched: Fetched,
        has_stored_pause: bool,
    },
    Surveyed(Beat, ClusterSurvey),
    /// The placement that [`Output::Place`] began for this name has ended.
    Placed(Name, PlacementResult),
    /// The store has answered the releases of an [`Output::ReleaseUnused`] or an [`Output::ReleaseAndReport`].
    Released,
    /// The store has sent a notification that it may have new work.
    Notified,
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
    /// Keep the permission to write a row (a grant) until the run's task takes it. `sent_at` is on the boot clock.
    KeepGrant {
        name: Name,
        run: Uuid,
        kind: Kind,
        epoch: Epoch,
        sent_at: Time,
    },
    /// Give back the write permission that [`Output::KeepGrant`] has stored for this run, if there is one.
    ReleaseGrant(Name, Uuid),
    /// Like [`Output::ReleaseGrant`], but reply with [`Input::Released`] if there was a grant.
    ReleaseAndReport(Name, Uuid),
    /// Release each of these grants that no task uses or is about to take. If there are any, reply [`Input::Released`].
    ReleaseUnused(Vec<(Name, Uuid, Epoch)>),
    /// Carry out the placement's steps in the background, and reply with [`Input::Placed`].
    Place(Spec, Placement),
    /// End the run in the store with this error.
    FailRun(Name, Uuid, String),
    /// Make these tasks read their inboxes. `None` means all tasks.
    RefreshSignals(Option<Vec<Name>>),
    /// End these runs in gossip, because their rows are cancelled.
    DropCancelled(Vec<(Name, Uuid)>),
    /// Pass the commands to the cluster. If gossip shows a run in `unpaused` as paused, write that pause to its row;
    /// the store answers with any later resume. Reply with [`Input::CommandsExchanged`].
    ExchangeCommands {
        commands: Vec<Command>,
        unpaused: Vec<(Name, Uuid)>,
        fetched: Fetched,
    },
    /// Publish all runs that this node has kept out of gossip, because their rows may be out of reach, or lost.
    RevealQuietRuns,
    LogEviction(String),
    /// Compare the paused tasks with their rows, in the background.
    ReviewPauses,
    /// Run a [`ClaimReview`](super::stale::ClaimReview) for each claim of these peers, in the background.
    ReviewClaims(BTreeSet<SessionId>),
    /// Ask the store whether each local task may still write its row.
    CheckGrants,
    /// Tell the tasks that the store has answered the heartbeat that was sent at this boot time.
    AnnounceBeat {
        sent_at: Time,
        reachable: BTreeSet<String>,
    },
}

/// When the reconciler needs its next input. It always needs [`Input::Notified`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Wait {
    pub until: Time,
    pub for_task_start: bool,
    /// Wake the reconciler when a task frees its slot, or a placement ends.
    pub for_slot: bool,
    /// Wake the reconciler when the node's state changes, which may let the node take tasks.
    pub for_node_state: bool,
}

/// How many runs a node can take. The reconciler itself subtracts the runs that it is still placing.
#[derive(Clone, Debug)]
pub struct Capacity {
    pub slots: usize,
    /// The number of the node's tasks that run, wait or are about to start.
    pub load: usize,
    /// How many of those are not in gossip.
    pub quiet_runs: usize,
    pub kinds: Vec<KindCapacity>,
    /// The node takes sleeping runs that are due even without a free slot.
    pub takes_sleepers: bool,
    /// The last poll and the last write have succeeded.
    pub is_store_up: bool,
}

/// Which runs of a kind a node may claim for itself when it fetches them, without placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PollShare {
    /// Every run needs a placement.
    None,
    /// As many runs as keep the loads even. `least_load` is that of the emptiest peer, scaled to this node's slots.
    Even { least_load: usize },
    /// All runs, because placement would choose no other node.
    All,
}

impl PollShare {
    pub(super) const fn least_load(self) -> Option<usize> {
        if let Self::Even { least_load } = self { Some(least_load) } else { None }
    }
}

/// How many runs of one kind a node can take.
#[derive(Clone, Debug)]
pub struct KindCapacity {
    pub kind: Kind,
    pub slots: usize,
    /// The number of the kind's tasks on this node that wait for a slot.
    pub waiting_for_slot: usize,
    /// Which of the kind's runs a poll may claim for this node.
    pub share: PollShare,
    /// The number of the kind's short runs that have recently ended on this node.
    pub short_ends: usize,
    /// A worker without a link to this node has a free slot for the kind.
    pub is_shared: bool,
}

/// A request to the store for work. The library's `store::Poll` has details on the fields.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Poll {
    /// Increment this session's heartbeat counter.
    pub beat: bool,
    /// The absent sessions whose runs the store is to unassign.
    pub evict: Vec<String>,
    /// Unassign this session's runs whose rows it has not claimed, so that they are fetched again.
    pub again: bool,
    /// The most runs to assign.
    pub room: usize,
    /// The most runs to assign of each kind.
    pub kinds: Vec<(Kind, usize)>,
    /// For each of `kinds`, the most runs whose rows the poll also claims. Empty if it claims none.
    pub claims: Vec<usize>,
    /// When the poll was sent, on the boot clock.
    pub sent: Time,
    pub(super) is_regular: bool,
    /// The kinds whose new runs stay on this node if it is busy, even those that the poll cannot claim.
    pub(super) kept_kinds: Vec<Kind>,
    /// A kind is missing from `kinds`, because the node has no capacity even for its sleeping runs.
    pub(super) omits_kinds: bool,
}

/// The store's answer to a [`Poll`].
#[derive(Debug, Default)]
pub struct Answer {
    /// When the answer arrived, on the clock of the runtime's timers.
    pub received_at: Time,
    /// The store's generation, which changes with each failover.
    pub generation: u64,
    /// Each session's heartbeat counter.
    pub counters: Vec<(String, u64)>,
    /// The runs that are now assigned to this session.
    pub runs: Vec<Assignment>,
    /// The poll has reached its limit of sleeping runs to wake, so more may be due.
    pub has_more_sleepers: bool,
    /// The time until another poll may find work.
    pub next_work_in: Option<Duration>,
    /// The write permissions that earlier polls obtained, in case their answers were lost.
    pub earlier_grants: Vec<(Name, Uuid, Epoch)>,
    pub signalled: Vec<Name>,
    pub cancelled: Vec<(Name, Uuid)>,
    /// The commands for this session's runs.
    pub commands: Vec<Command>,
    /// Whether this node has every pause and rate limit that the store had at this poll.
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
    /// The epoch under which this node may write the row, if the poll has claimed the run.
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

/// The part of an [`Answer`] that is handled only after the answer's commands were passed to the cluster.
#[derive(Debug, PartialEq, Eq)]
pub struct Fetched {
    pub(super) runs: Vec<Assignment>,
    pub(super) kept_kinds: Vec<Kind>,
    pub(super) sent_at: Time,
    pub(super) knows_controls: bool,
    pub(super) beat: Option<Beat>,
}

/// The answer to a regular heartbeat poll, which has yet to be compared with gossip.
#[derive(Debug, PartialEq, Eq)]
pub struct Beat {
    pub(super) sent_at: Time,
    pub(super) generation: u64,
    pub(super) counters: Vec<(String, u64)>,
}

/// The state of this node and its peers, just after a regular heartbeat poll.
#[derive(Clone, Debug, Default)]
pub struct ClusterSurvey {
    /// Each session that gossip knows, including this one.
    pub sessions: BTreeMap<String, Liveness>,
    /// The peers whose broken links have come back since the last survey.
    pub relinked: BTreeSet<SessionId>,
    /// The failure timeout: how long a session must be silent to count as gone.
    pub silence_floor: Duration,
    /// A port that refuses connections counts as evidence of a death.
    pub trusts_refusals: bool,
    /// This node has tasks that have rows in the store.
    pub has_tasks: bool,
    pub is_draining: bool,
    /// Since the last survey, a task has stopped here because it lost to another claim.
    pub has_lost_task: bool,
    /// The runs on this node's disk have all been claimed or dropped.
    pub has_settled_disk: bool,
    /// When a write last failed, on the timer clock.
    pub write_failed_at: Option<Time>,
    pub is_reviewing_claims: bool,
    pub is_reviewing_pauses: bool,
}
