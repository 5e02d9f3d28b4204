//! A node's shutdown: it stops accepting tasks, moves its tasks away within a time budget, and sends a goodbye.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::pacing::Pacing;
use super::protected::Overtime;
use super::replace_copies::CopyReplacement;
use crate::branch::Position;
use crate::claim::Phase;
use crate::deaths::MIN_KILL_DELAY;
use crate::ids::{Name, SessionId};
use crate::interface::{Action, Gone, Notice};
use crate::machine::activity::{Activity, StopReason};
use crate::machine::local::Local;
use crate::machine::phases::FinalPhase;
use crate::machine::run::keep::checkpoint_id;
use crate::machine::task::Task;
use crate::machine::{Env, Machine, TICK_INTERVAL};
use crate::members::Peer;
use crate::message::{Message, Refusal};
use crate::mode::Mode;
use crate::record::{NodeRecord, NodeState};
use crate::time::Time;

#[derive(Clone, Debug)]
pub(crate) struct Drain {
    began_at: Time,
    pub(super) budget: Duration,
    pub(super) deadline: Time,
    /// Until this time, tasks of the kinds in `finish_on_drain` keep running here, so that they can finish.
    finish_until: Time,
    /// When the drain stopped waiting for steps to end.
    hurried_at: Option<Time>,
    is_finished: bool,
    /// The drain has lasted `MIN_KILL_DELAY`, and the disk was told to blame no task if this process is killed.
    is_recorded_as_long: bool,
    /// The task that the last search found to delay the drain. The next search starts there.
    task_cursor: Option<Name>,
    /// The task whose copy on this node the last search found still needed. The next search starts there.
    copy_cursor: Option<Name>,
    /// The earliest time of the next search for unfinished tasks.
    next_search_at: Time,
    /// When a node that runs another revision of the application last took a task from this node.
    pub(crate) revision_move_at: Option<Time>,
    /// When each peer last answered a checkpoint that this node sent during the drain.
    pub(crate) last_ack_at: BTreeMap<SessionId, Time>,
    /// The released tasks whose last state no other node has received, with the position of that state.
    pub(crate) unsaved_tasks: BTreeMap<Name, Position>,
    /// The tasks that were released in that condition although their replicas were alive, each with the peer that has
    /// asked for the state since.
    pub(crate) unacknowledged_tasks: BTreeMap<Name, Option<SessionId>>,
    /// The peers that have not answered in time, and may be dead.
    pub(crate) silent_peers: BTreeSet<SessionId>,
    /// The library's own tasks, which keep running until the users' tasks have ended their last steps.
    pub(super) stop_last_tasks: BTreeSet<Name>,
    pub(super) has_warned_of_wait: bool,
    pub(crate) copy_replacement: CopyReplacement,
    pub(crate) pacing: Pacing,
    pub(super) overtime: Overtime,
}

#[derive(Clone, Debug)]
pub(crate) struct Goodbye {
    peer_count: usize,
    awaited_peers: BTreeSet<SessionId>,
    deadline: Time,
    is_done: bool,
}

/// In a hurried drain, a peer gets only this long to answer, which leaves time to ask another.
const HURRIED_ANSWER_TIMEOUT: Duration = Duration::from_millis(400);
/// The last node of a revision stays this long after it has given its tasks to the next revision.
const ROLLOUT_WATCH_TIME: Duration = Duration::from_secs(1);
/// A step may continue this long after the drain budget is spent.
pub const LAST_STEP_GRACE: Duration = Duration::from_millis(100);
/// Above this many tasks, a search of all of them is too slow to repeat after each event.
const MANY_NAMES: usize = 500;
/// A node that leaves waits this long for its peers to acknowledge its goodbye.
pub const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);

impl Drain {
    /// Whether the drain can still afford to wait: it is not hurried, and `finish_until` has not passed.
    pub(super) fn has_time(&self, now: Time) -> bool {
        !self.is_hurried() && now < self.finish_until
    }

    /// Reserves the end of the drain's time, for the last step to end and the task to move.
    pub(super) fn set_deadline(&mut self, deadline: Time, stop_grace: Duration) {
        (self.deadline, self.finish_until) =
            (deadline, deadline.back(stop_grace.min(self.budget / 2)));
    }

    pub(super) fn time_left(&self, now: Time) -> Duration {
        self.deadline.since(now)
    }

    pub(crate) const fn is_finished(&self) -> bool {
        self.is_finished
    }

    pub(crate) fn elapsed(&self, now: Time) -> Duration {
        now.since(self.began_at)
    }

    /// Whether the drain has stopped waiting for steps, on request or because its budget is spent.
    pub(super) fn is_hurried(&self) -> bool {
        self.hurried_at.is_some()
    }
}

impl Task {
    /// Begins to move this task away. Also called for tasks that start or are parked here during the drain.
    pub(crate) fn begin_drain(&mut self, env: &mut Env) {
        if self.resume_if_no_successor(env) {
            return;
        }
        let grace = env.release_grace();
        let Some(local) = &self.local else { return };
        match &local.activity {
            Activity::Running | Activity::Kept(_)
                if env.drain.as_ref().is_some_and(Drain::is_hurried) =>
            {
                self.stop_for(env, StopReason::Release, LAST_STEP_GRACE);
            }
            Activity::Running if env.finishes_here(local) => {
                if let Some(until) = env.drain.as_ref().map(|drain| drain.finish_until) {
                    env.set_alarm(&self.name, until);
                }
            }
            Activity::Running | Activity::Kept(_) => {
                let is_due = local.handover.is_none() && !self.defer_offer(env);
                if is_due
                    && !self.offer_to_best_node(env)
                    && !self.expects_target(env)
                    && !self.defer_internal_stop(env)
                {
                    self.stop_for(env, StopReason::Release, grace);
                }
            }
            _ if local.is_claiming() => self.replicate_and_release(env),
            Activity::Incoming { is_transferred: false, .. } => self.withdraw_acceptance(env),
            _ => {}
        }
    }

    /// Withdraws this node's acceptance of an offer whose source has not sent `Transferred` yet (Rule 18).
    fn withdraw_acceptance(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let (source, epoch) = (local.arrival.from.clone(), local.draft.epoch);
        // Do not call `release`, which would report the task as released. The source still has the task.
        self.close_claim(env, FinalPhase::RELEASED);
        if let Some(source) = source {
            self.answer_offer(env, &source, epoch, Err(Refusal::NotUp));
        }
    }

    /// Stops waiting for the end of the task's step, or for a node that could take the task.
    pub(super) fn drain_now(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        match &local.activity {
            Activity::Running | Activity::Stopping(_) => {
                self.withdraw_offer(env);
                self.stop_now(env);
            }
            _ if local.is_claiming() => self.replicate_and_release(env),
            // The target has accepted the task, and `Transferred` is published.
            Activity::Transferring { .. } if env.has_live_target(local) => {}
            Activity::Kept(_)
            | Activity::Reconciling(_)
            | Activity::SendingCheckpoint { .. }
            | Activity::Transferring { .. } => {
                self.withdraw_offer(env);
                self.replicate_and_release(env);
            }
            _ => {}
        }
    }

    fn stop_now(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        if let Activity::Stopping(why) = &mut local.activity {
            if matches!(why, StopReason::Transfer | StopReason::Reconcile) {
                *why = StopReason::Release;
            }
            let how = crate::interface::Stop::AtStepEnd { grace: LAST_STEP_GRACE };
            env.push(Action::Stop { name: self.name.clone(), how });
        } else {
            self.stop_for(env, StopReason::Release, LAST_STEP_GRACE);
        }
    }

    /// Whether the drain must wait for this task. With `late`, it no longer waits for peers or the disk.
    fn delays_drain(&self, env: &Env, late: bool) -> bool {
        let Some(local) = &self.local else { return false };
        match &local.activity {
            Activity::Transferring { .. }
            | Activity::Ending { .. }
            | Activity::Releasing { .. } => !late,
            Activity::Stopping(_) => !local.loop_state.is_unstoppable,
            // A state that only this node's disk will have must be written before the drain reports it as saved.
            Activity::Closed { .. } => {
                !late && (self.is_being_stored(env, local) || self.has_undelivered_branch(env))
            }
            _ => true,
        }
    }

    /// Whether the task's newest state is still being written to the disk, and no peer has it.
    fn is_being_stored(&self, env: &Env, local: &Local) -> bool {
        let mine = local.phase().holds_name() || *local.phase() == Phase::Released;
        let newest = self.newest_checkpoint(local);
        env.config.durable
            && mine
            && newest
                .is_some_and(|newest| self.rare.pending_writes.contains_key(&checkpoint_id(newest)))
            && env.commit_holder_count(local) == 0
    }
}

impl Machine {
    pub(crate) fn on_cordon(&mut self, on: bool) {
        match (self.env.status.state, on) {
            (NodeState::Up, true) => {
                self.set_state(NodeState::Cordoned);
                self.update_all(|task, env| {
                    let activity = task.local.as_deref().map(|local| &local.activity);
                    if matches!(activity, Some(Activity::Incoming { is_transferred: false, .. })) {
                        task.withdraw_acceptance(env);
                    }
                });
            }
            (NodeState::Cordoned, false) => {
                self.env.known.warned_of_cordons = false;
                self.set_state(NodeState::Up);
            }
            (NodeState::Joining, on) => self.env.boot.set_cordoned(on),
            (state, on) if state.is_fenced() => self.env.fencing.set_cordoned(on),
            _ => {}
        }
    }

    pub(crate) fn on_drain(&mut self, deadline: Time) {
        if self.env.drain.is_some() {
            return;
        }
        let drain = self.env.drain.insert(Drain {
            began_at: self.env.now.at,
            budget: deadline.since(self.env.now.at),
            deadline,
            finish_until: deadline,
            hurried_at: None,
            is_finished: false,
            is_recorded_as_long: false,
            task_cursor: None,
            copy_cursor: None,
            next_search_at: self.env.now.at,
            revision_move_at: None,
            last_ack_at: BTreeMap::new(),
            unsaved_tasks: BTreeMap::new(),
            unacknowledged_tasks: BTreeMap::new(),
            silent_peers: BTreeSet::new(),
            stop_last_tasks: BTreeSet::new(),
            has_warned_of_wait: false,
            copy_replacement: CopyReplacement::default(),
            pacing: Pacing::default(),
            overtime: Overtime::default(),
        });
        drain.set_deadline(deadline, self.env.config.timing.stop_grace);
        // A fenced node is already stopping all tasks, and peers accept no offers from it.
        if self.env.status.state.is_fenced() {
            return self.update_all(|task, env| {
                if task.local.as_deref().is_some_and(Local::waits_for_resume) {
                    task.release(env);
                }
            });
        }
        self.env.boot.skip_joining(self.env.now.at);
        // Refuse new tasks first, because a task that arrived now would have to move again.
        self.set_state(NodeState::Draining);
        self.schedule_end_copies();
        self.env.offer_archive_for_drain();
        self.update_all(|task, env| {
            if task.rare.pending_branch.is_some() {
                env.scheduler.dirty.insert(task.name.clone());
            }
            // A requested move allows only one target. In a drain, any node may take the task.
            if let Some(handover) =
                task.local.as_deref_mut().and_then(|local| local.handover.as_mut())
            {
                handover.tried_peers = BTreeSet::from([handover.to.clone()]);
            }
            task.begin_drain(env);
        });
        self.env.commit_for_drain();
    }

    /// Stops waiting for steps to end: running tasks are told to stop now, and stopped tasks are released.
    pub(crate) fn on_drain_now(&mut self) {
        let now = self.env.now.at;
        let Some(drain) = &mut self.env.drain else { return };
        if drain.is_hurried() {
            return;
        }
        drain.hurried_at = Some(now);
        self.update_all(|task, env| task.drain_now(env));
    }

    pub(crate) fn tick_drain(&mut self) {
        let now = self.env.now.at;
        if let Some(drain) =
            self.env.drain.as_mut().filter(|drain| drain.elapsed(now) >= MIN_KILL_DELAY)
            && !std::mem::replace(&mut drain.is_recorded_as_long, true)
        {
            // Rewrite the run records, so that the next process does not blame these tasks if this one is killed.
            let runs = |task: &Task| task.local.as_deref().is_some_and(Local::runs);
            self.tasks.update_matching(&mut self.env, runs, Task::store_run_record);
        }
        if self
            .env
            .drain
            .as_ref()
            .is_some_and(|drain| drain.hurried_at.is_none() && now >= drain.deadline)
            && !self.begin_overtime()
        {
            self.on_drain_now();
        }
        if let Some(goodbye) = &self.env.goodbye
            && !goodbye.is_done
            && now >= goodbye.deadline
        {
            self.env.finish_goodbye();
        }
    }

    pub(crate) fn finish_drain_if_done(&mut self) {
        let Some(drain) = &self.env.drain else { return };
        if drain.is_finished || self.env.now.at < drain.next_search_at {
            return;
        }
        // A hurried drain stops waiting (`late`) once replicas have stopped acknowledging checkpoints. A transfer that
        // a live target has not confirmed is safe to leave then, because the target has the state.
        let active =
            drain.hurried_at.map(|at| drain.last_ack_at.values().copied().fold(at, Time::max));
        let members = &self.env.members;
        let is_slow = || members.live().any(|peer| members.is_slow(peer));
        let late = active.is_some_and(|at| {
            self.env.now.at.since(at) >= GOODBYE_TIMEOUT * if is_slow() { 3 } else { 1 }
        });
        let delays_drain = |task: &Task| task.delays_drain(&self.env, late);
        if !late
            && (self.has_unclaimed_runs()
                || self.env.expects_final_states()
                || self.env.must_pass_archive_on())
        {
            return;
        }
        let unfinished = self.tasks.find_from(drain.task_cursor.as_ref(), delays_drain);
        if unfinished.is_some() {
            return self
                .env
                .drain
                .iter_mut()
                .for_each(|drain| drain.task_cursor.clone_from(&unfinished));
        }
        let orphans = if late { Vec::new() } else { self.orphaned_tasks() };
        if !orphans.is_empty() {
            orphans
                .iter()
                .for_each(|name| self.update(name, |task, env| task.claim_for_drain(env)));
            return;
        }
        let is_hurried = drain.is_hurried();
        // A search for unfinished tasks may visit all tasks, so do not repeat it after every event.
        if self.env.known.name_count > MANY_NAMES {
            self.env.search_again_in(TICK_INTERVAL);
        }
        if self.env.announce_drained() && !is_hurried {
            return;
        }
        if self.failures_need_successor() {
            return self.env.search_again_in(TICK_INTERVAL);
        }
        let Some(drain) = &self.env.drain else { return };
        // Peers accept no copies from a fenced node.
        let can_send_copies = !self.env.status.state.is_fenced();
        let is_relied_on = |task: &Task| can_send_copies && task.is_copy_needed(&self.env);
        let relied_on = self.tasks.find_from(drain.copy_cursor.as_ref(), is_relied_on);
        let is_done = late || relied_on.is_none() && !self.env.waits_for_new_revision();
        if is_done && let Some(name) = &relied_on {
            self.env.notify(Notice::Warning(format!(
                "too few other nodes hold a copy of this node's checkpoint of {name}, and \
                 possibly of other tasks: if their owner dies, restart this node on its data \
                 directory, if it has one"
            )));
        }
        if let Some(drain) = &mut self.env.drain {
            if drain.copy_cursor.is_some() && drain.copy_cursor != relied_on {
                drain.postpone_copy_replacement(self.env.now.at);
            }
            (drain.is_finished, drain.task_cursor, drain.copy_cursor) =
                (is_done, None, relied_on.clone());
        }
        match relied_on {
            _ if is_done => self.env.push(Action::Drained),
            Some(name) => self.update(&name, |task, env| {
                task.claim_if_released(env);
                if task.active_local().is_some() {
                    env.search_again_in(Duration::ZERO);
                }
            }),
            _ => {}
        }
    }

    /// Sends the claims that a peer needs before the goodbye, which overtakes gossip. Without them, the peer would try
    /// to take over tasks that other nodes have received, and would not know which steps were interrupted. A replica
    /// that drains next would not know that it is responsible for a released task.
    fn send_last_claims(&mut self, peer: &SessionId) {
        let me = self.env.config.me.clone();
        let claims = self.tasks.iter().filter_map(|task| task.claims.get(&me));
        let needed = claims.filter(|claim| match &claim.phase {
            Phase::Transferred { to, .. } => to != peer,
            Phase::Released
                if !claim.release_reported
                    && claim.terms.mode != Mode::External
                    && claim.replicas.contains(&peer.node) =>
            {
                true
            }
            phase => phase.is_free() && claim.interrupted_step.is_some(),
        });
        self.env.send_claims(peer, needed);
    }

    /// The tasks that the drain has released, and whose last state no other node has received.
    pub fn unsaved(&self) -> impl Iterator<Item = &Name> {
        let released = self.env.drain.iter().flat_map(|drain| drain.unsaved_tasks.keys());
        released.filter(|name| !self.runs_from_sent_state(name))
    }

    /// Sends the goodbye and waits for its acknowledgements, so that a deploy never relies on failure detection.
    pub(crate) fn on_leave(&mut self) {
        if self.env.goodbye.is_some() {
            return;
        }
        self.on_drain(self.env.now.at);
        // A goodbye tells peers that all tasks have stopped, so do not send it while one cannot be stopped.
        let running = self.tasks.local_names(Local::runs);
        if !running.is_empty() {
            return self.env.push(Action::CannotLeave { running });
        }
        // The peers of a fenced node already treat it as gone.
        if self.env.status.state.is_fenced() {
            return self.env.push(Action::Left { acknowledged: 0, notified: 0 });
        }
        let peers: BTreeSet<SessionId> = self
            .env
            .members
            .iter()
            .filter(|(_, peer)| peer.gone.is_none() && peer.was_met())
            .map(|(session, _)| session.clone())
            .collect();
        self.set_state(NodeState::Leaving);
        for peer in &peers {
            self.send_last_claims(peer);
            self.env.send(peer, Message::Leave);
        }
        let until = self.env.now.at + GOODBYE_TIMEOUT;
        let peer_count = peers.len();
        // Do not wait for peers whose port refuses connections.
        let waiting = peers
            .into_iter()
            .filter(|peer| !self.env.evidence.refused_ports.contains(peer))
            .collect();
        self.env.goodbye =
            Some(Goodbye { peer_count, awaited_peers: waiting, deadline: until, is_done: false });
        self.env.finish_goodbye_if_acked();
    }
}

impl Env {
    fn search_again_in(&mut self, pause: Duration) {
        self.drain.iter_mut().for_each(|drain| drain.next_search_at = self.now.at + pause);
    }

    /// How long a step may take to end if no node takes its task: the drain's remaining time, at least `stop_grace`.
    pub(super) fn release_grace(&self) -> Duration {
        let left = self.drain.as_ref().map(|drain| drain.deadline.since(self.now.at));
        left.unwrap_or_default().max(self.config.timing.stop_grace)
    }

    pub(crate) fn finishes_here(&self, local: &Local) -> bool {
        matches!(local.activity, Activity::Running)
            && self.config.finish_on_drain.contains(&local.spec.kind)
            && self.has_time_to_drain()
    }

    pub(crate) fn has_time_to_drain(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| drain.has_time(self.now.at))
    }

    /// Whether this diskless node delays its exit because a node of another revision has just taken a task, and all
    /// remaining peers are diskless and of other revisions. If their build crashes, this node has the only states.
    fn waits_for_new_revision(&self) -> bool {
        let revision = &self.config.record.revision;
        let outlasts = |peer: &Peer| {
            let record = peer.record.as_ref();
            let is_safe =
                |record: &NodeRecord| record.revision == *revision || record.durable == Some(true);
            peer.can_be_replica() && record.is_some_and(is_safe)
        };
        let since = self.drain.as_ref().and_then(|drain| drain.revision_move_at);
        since.is_some_and(|at| self.now.at.since(at) < ROLLOUT_WATCH_TIME)
            && !self.config.durable
            && self.has_time_to_drain()
            && !self.members.iter().any(|(_, peer)| outlasts(peer))
    }

    /// Whether a node may soon appear: the replacement of another draining node, or a lost peer that returns.
    pub(super) fn expects_joiners(&self) -> bool {
        let timeout = self.config.timing.convergence();
        self.drain.as_ref().is_some_and(|drain| {
            let drains = |peer: &Peer| match peer.gone {
                None => peer.state == NodeState::Draining,
                Some((gone, at)) => gone == Gone::Left && at >= drain.began_at,
            };
            let begun = self.now.at.since(drain.began_at) < timeout;
            let replaced = begun && self.members.iter().any(|(_, peer)| drains(peer));
            drain.has_time(self.now.at) && (replaced || self.peers_may_return())
        })
    }

    /// Whether no peer is left, and one fell silent or died recently. This node may be the one behind a partition,
    /// which can heal, and a dead process is usually restarted.
    fn peers_may_return(&self) -> bool {
        let lately = self.config.timing.alone_after;
        let may_return = |peer: &Peer| match peer.gone {
            Some((Gone::Silent, at)) => self.now.at.since(at) < lately,
            // A node with a disk need not wait, because the disk keeps its tasks until its next start.
            Some((Gone::Dead, at)) => !self.config.durable && self.now.at.since(at) < lately,
            _ => false,
        };
        let is_not_alone = self.status.state.is_fenced() || self.members.live().next().is_some();
        !is_not_alone && self.members.iter().any(|(_, peer)| may_return(peer))
    }

    /// Shortens `wait` once the drain has stopped waiting for steps.
    pub(crate) fn answer_timeout(&self, wait: Duration) -> Duration {
        let hurried = self.drain.as_ref().is_some_and(Drain::is_hurried);
        if hurried { wait.min(HURRIED_ANSWER_TIMEOUT) } else { wait }
    }

    /// The extra time for a slow peer's answer. A drain caps it at 40% of its time limit, so it can ask another peer.
    pub(super) fn extra_timeout(&self, peer: &SessionId) -> Duration {
        let most = self.drain.as_ref().map(|drain| drain.budget / 5 * 2);
        self.members.extra_timeout(peer).min(most.unwrap_or(Duration::MAX))
    }

    pub(crate) fn record_drain_ack(&mut self, from: &SessionId) {
        if let Some(drain) = &mut self.drain {
            drain.silent_peers.remove(from);
            drain.last_ack_at.insert(from.clone(), self.now.at);
        }
    }

    /// Whether a peer may be given copies. A draining node also accepts a joining peer, because there may be no other.
    pub(crate) fn may_hold_copies(&self, peer: &Peer) -> bool {
        peer.can_be_replica() || (self.drain.is_some() && peer.is_joining() && peer.linked)
    }

    /// Whether a live peer has a disk, and this draining node has none. If all nodes drain, that disk keeps the states.
    fn is_fallback_disk(&self, peer: &Peer) -> bool {
        let has_disk = || peer.record.as_ref().is_some_and(|record| record.durable == Some(true));
        self.drain.is_some() && !self.config.durable && peer.linked && peer.is_live() && has_disk()
    }

    /// Returns a test for the peers that may hold copies after this process exits. If there are too few, joining peers
    /// count too, because a platform may stop this node as soon as they are ready.
    pub(crate) fn replica_filter(&self) -> impl Fn(&Peer) -> bool {
        let holder_count =
            self.members.iter().filter(|(_, peer)| self.may_hold_copies(peer)).count();
        let few = holder_count < self.config.replicas;
        let keeps = move |peer: &Peer| {
            self.may_hold_copies(peer) || (few && peer.linked && peer.is_joining())
        };
        let stays = self.members.iter().any(|(_, peer)| keeps(peer));
        move |peer| if stays { keeps(peer) } else { self.is_fallback_disk(peer) }
    }

    /// Whether a diskless peer is draining too, and may need this node's disk for the last states of its tasks.
    fn expects_final_states(&self) -> bool {
        let leaves = |peer: &Peer| {
            let has_none = || peer.record.as_ref().is_some_and(|r| r.durable == Some(false));
            peer.state == NodeState::Draining
                && peer.linked
                && peer.is_live()
                && peer.load.running > 0
                && has_none()
        };
        self.config.durable
            && self.possible_replica_count() == 0
            && self.members.iter().any(|(_, peer)| leaves(peer))
    }

    /// Whether a peer has shown that it is alive since this node began to drain. An earlier acknowledgement may come
    /// from a peer that has died since. Always true outside a drain.
    pub(super) fn is_confirmed_alive(&self, peer: &SessionId) -> bool {
        self.drain.as_ref().is_none_or(|drain| {
            drain.last_ack_at.contains_key(peer)
                || self.members.has_echoed_since(peer, drain.began_at)
        })
    }

    pub(crate) fn may_be_dead(&self, peer: &SessionId) -> bool {
        self.drain.as_ref().is_some_and(|drain| {
            drain.silent_peers.contains(peer) || !self.members.is_reachable(self.now.at, peer)
        })
    }

    pub(crate) fn has_live_target(&self, local: &Local) -> bool {
        local.accepted_target().is_some_and(|to| !self.members.is_gone(to))
    }

    /// Repeats the goodbye to a peer that has not acknowledged it, even if another node may have told that peer.
    pub(crate) fn resend_goodbye(&mut self, peer: &SessionId) {
        let waits = |goodbye: &Goodbye| !goodbye.is_done && goodbye.awaited_peers.contains(peer);
        if self.goodbye.as_ref().is_some_and(waits) {
            self.send(peer, Message::Leave);
        }
    }

    pub(crate) fn on_goodbye_acked(&mut self, from: &SessionId) {
        if let Some(goodbye) = &mut self.goodbye {
            goodbye.awaited_peers.remove(from);
        }
        self.finish_goodbye_if_acked();
    }

    fn finish_goodbye_if_acked(&mut self) {
        if self.goodbye.as_ref().is_some_and(|g| !g.is_done && g.awaited_peers.is_empty()) {
            self.finish_goodbye();
        }
    }

    fn finish_goodbye(&mut self) {
        if let Some(goodbye) = &mut self.goodbye {
            goodbye.is_done = true;
            let (acknowledged, peer_count) =
                (goodbye.peer_count - goodbye.awaited_peers.len(), goodbye.peer_count);
            self.push(Action::Left { acknowledged, notified: peer_count });
        }
    }
}
