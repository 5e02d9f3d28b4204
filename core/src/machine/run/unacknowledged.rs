//! Commits that no peer acknowledges, although gossip works (Rule 20).
//!
//! The owner puts into its claim what the missing acknowledgements would have put there, so that a taker parks the task
//! and does not silently repeat its work.

use std::time::Duration;

use crate::branch::{Position, higher_floor};
use crate::claim::Phase;
use crate::ids::{Name, NodeId, SessionId};
use crate::interface::Notice;
use crate::machine::activity::Activity;
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine, OnLostState, OwnTask};
use crate::time::Time;

/// A node warns at most this often, however many of its tasks are affected.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A task's wait for any acknowledgement, while no peer has its newest commit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AckWait {
    pub since: Time,
    pub is_overdue: bool,
}

/// The state that the waits of all tasks share.
#[derive(Clone, Debug, Default)]
pub(crate) struct AckWaits {
    /// When a peer with queued checkpoints last stored one. While such a queue moves, the node is only behind.
    pub backlog_moved_at: Time,
    warned_at: Option<Time>,
}

/// Describes a task whose acknowledgements are overdue.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Unacknowledged {
    pub name: Name,
    pub since: Time,
    /// The nodes that are being asked to store the task's checkpoints.
    pub replicas: Vec<NodeId>,
}

impl Task {
    /// Begins or ends the wait for an acknowledgement. Call whenever the newest commit or its holders change.
    pub(super) fn track_ack_wait(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        if !env.awaits_ack(local) {
            local.replicas.ack_wait = None;
        } else if local.replicas.ack_wait.is_none() {
            local.replicas.ack_wait = Some(AckWait { since: env.now.at, is_overdue: false });
            if !local.draft.checkpointed {
                env.set_alarm_in(&self.name, transfer_timeout(0));
            }
        }
    }

    pub(crate) fn evaluate_ack_wait(&mut self, env: &mut Env) {
        self.track_ack_wait(env);
        self.announce_first_commit(env);
        self.report_overdue_acks(env);
    }

    /// Marks the claim as `checkpointed` once the run's first acknowledgement is late.
    fn announce_first_commit(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut().filter(|it| !it.draft.checkpointed) else {
            return;
        };
        let Some((wait, latest)) = local.replicas.ack_wait.zip(local.latest.as_deref()) else {
            return;
        };
        let due = wait.since + transfer_timeout(latest.len) + env.members.lag();
        if env.now.at < due {
            return env.set_alarm(&self.name, due);
        }
        local.draft.checkpointed = true;
        self.publish(env);
    }

    /// Reports the task once other replicas have been tried too, and makes its newest commit the floor.
    fn report_overdue_acks(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        // A drain has its own report, and its last commits may wait long for their turn.
        let wait = local.replicas.ack_wait.filter(|it| !it.is_overdue && env.drain.is_none());
        let Some((wait, latest)) = wait.zip(local.latest.as_deref()) else { return };
        let now = env.now.at;
        // Time in a partition does not count: another node may have taken over, and must not inherit this floor.
        let connected_since = env.members.connected_since(now).unwrap_or(now);
        let began = wait.since.max(connected_since).max(env.ack_waits.backlog_moved_at);
        let due = began + env.ack_timeout(local, latest.len);
        if now < due {
            return env.set_alarm(&self.name, due);
        }
        local.replicas.ack_wait = Some(AckWait { is_overdue: true, ..wait });
        // With `Restart`, a floor would discard the acknowledged work too. `UseOlder` would ignore it.
        if latest.writer == env.config.me && env.config.on_lost_state == OnLostState::Park {
            local.draft.floor = higher_floor(local.draft.floor.take(), Some(latest.as_ancestor()));
            self.publish(env);
        }
        if env.ack_waits.warned_at.is_none_or(|at| now.since(at) >= WARNING_INTERVAL) {
            env.ack_waits.warned_at = Some(now);
            env.notify(Notice::Warning(format!(
                "no other node has acknowledged a checkpoint of {} for {} s, so only this node has \
                 its newest state: keep this node running, and check the connections to the other \
                 nodes and their disks; `handover status` counts the affected tasks",
                self.name,
                now.since(wait.since).as_secs()
            )));
        }
    }

    /// Before a drain releases a task whose last state no peer has: notes whether a live replica should have had it.
    pub(crate) fn note_unacknowledged_release(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let is_live = |to| env.is_staying(to) && env.members.is_reachable(env.now.at, to);
        if local.replicas.copies.to.iter().any(is_live)
            && !env.config.is_in_store(&local.spec.kind)
            && let Some(drain) = &mut env.drain
        {
            local.draft.checkpointed = true;
            drain.unacknowledged_tasks.insert(self.name.clone(), None);
        }
    }
}

impl Env {
    /// Records that a peer was sent the state that it asked for. If the replicas never acknowledged that state, it may
    /// vanish this time too, so it counts as saved only once the peer runs the task.
    pub(crate) fn mark_state_sent(&mut self, to: &SessionId, name: &Name, position: Position) {
        let Some(drain) = &mut self.drain else { return };
        let is_last = drain.unsaved_tasks.get(name).is_some_and(|last| *last <= position);
        match drain.unacknowledged_tasks.get_mut(name) {
            Some(reader) if is_last => *reader = Some(to.clone()),
            _ => self.mark_state_saved(to, name, position),
        }
    }

    /// Whether a peer should get the task's newest commit, and none has it.
    fn awaits_ack(&self, local: &Local) -> bool {
        let copies = &local.replicas.copies;
        let is_owned = matches!(
            local.activity,
            Activity::Running
                | Activity::Kept(_)
                | Activity::Stopping(_)
                | Activity::SendingCheckpoint { .. }
                | Activity::Releasing { .. }
        );
        is_owned
            && self.config.replicas > 0
            && (!copies.to.is_empty() || local.handover.is_some())
            && local.latest.as_ref().is_some_and(|it| copies.holders(it.position).next().is_none())
            && !self.config.is_in_store(&local.spec.kind)
    }

    /// The time until the owner tries other replicas (Rule 19), plus the time of one more transfer.
    fn ack_timeout(&self, local: &Local, len: u64) -> Duration {
        let replicas = || local.replicas.copies.to.iter();
        // A link delivers in order, so the states of other tasks delay this one.
        let in_flight = replicas().map(|to| self.backpressure.bytes_in_flight(to));
        let transfer = transfer_timeout(in_flight.fold(len, u64::max));
        let slack = replicas().map(|to| self.members.extra_timeout(to)).max().unwrap_or_default();
        self.config.timing.silence_floor.max(transfer) + transfer + slack
    }
}

impl Machine {
    /// Describes a task of this node whose acknowledgements are overdue.
    pub fn unacknowledged(&self, name: &Name) -> Option<Unacknowledged> {
        let local = self.tasks.local(name)?;
        let wait =
            local.replicas.ack_wait.filter(|it| it.is_overdue && self.env.awaits_ack(local))?;
        let replicas = local.replicas.copies.to.iter().map(|to| to.node.clone()).collect();
        Some(Unacknowledged { name: name.clone(), since: wait.since, replicas })
    }

    /// All tasks of this node whose acknowledgements are overdue.
    pub fn all_unacknowledged(&self) -> Vec<Unacknowledged> {
        // No task can be overdue before the first warning, which spares a healthy node the search.
        let tasks = self.env.ack_waits.warned_at.into_iter().flat_map(|_| self.own_tasks());
        tasks.map(OwnTask::claim).filter_map(|claim| self.unacknowledged(&claim.name)).collect()
    }

    /// Whether the drain has released a task whose last state no peer has, although its replicas were alive.
    pub fn was_released_unacknowledged(&self, name: &Name) -> bool {
        let is_listed = self.env.drain.as_ref().is_some_and(|drain| {
            drain.unacknowledged_tasks.contains_key(name) && drain.unsaved_tasks.contains_key(name)
        });
        is_listed && !self.runs_from_sent_state(name)
    }

    pub(crate) fn runs_from_sent_state(&self, name: &Name) -> bool {
        let drain = self.env.drain.as_ref();
        let reader = drain.and_then(|drain| drain.unacknowledged_tasks.get(name)?.as_ref());
        let claim = reader.and_then(|reader| self.claim_of(reader, name));
        claim.is_some_and(|claim| claim.phase == Phase::Running)
    }
}
