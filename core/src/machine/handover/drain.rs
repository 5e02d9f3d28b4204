//! A node's shutdown: it stops accepting tasks, moves its tasks away within a time budget, and sends a goodbye.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::pacing::Pacing;
use super::relief::Relief;
use crate::branch::Position;
use crate::claim::Phase;
use crate::deaths::STOPPED;
use crate::ids::{Name, SessionId};
use crate::io::{Action, Gone, Notice};
use crate::machine::doing::{Doing, Why};
use crate::machine::local::Local;
use crate::machine::phases::Last;
use crate::machine::task::Task;
use crate::machine::{Env, Machine, TICK};
use crate::members::Peer;
use crate::message::{Message, Refusal};
use crate::mode::Mode;
use crate::record::{NodeRecord, NodeState};
use crate::time::Time;

#[derive(Clone, Debug)]
pub(crate) struct Drain {
    began: Time,
    deadline: Time,
    /// Until then, tasks of kinds that are to be finished here may end by themselves.
    finish_until: Time,
    /// When the drain stopped waiting for steps to end.
    hurried: Option<Time>,
    told: bool,
    /// The disk has recorded that the drain is long, so a kill of this process counts against no task.
    spares: bool,
    /// The unfinished task that the last search found. The next search starts there.
    left: Option<Name>,
    /// The task that the last search found to still need this node's copy.
    relied_on: Option<Name>,
    /// The earliest time of the next search for unfinished tasks.
    next_search: Time,
    /// When a node of another revision last took a task from this node.
    pub(crate) tried_by_others: Option<Time>,
    /// The peers that have answered a checkpoint since the drain began, and the time of their last answer.
    pub(crate) answered: BTreeMap<SessionId, Time>,
    /// The released tasks whose last state no other node has received, with the position of that state.
    pub(crate) unsaved: BTreeMap<Name, Position>,
    /// The peers that have not answered in time, and may be dead.
    pub(crate) silent: BTreeSet<SessionId>,
    /// The library's own tasks that keep running for the last steps of other tasks.
    pub(super) serving: BTreeSet<Name>,
    /// The log says that the drain waits for a successor.
    pub(super) has_reported_wait: bool,
    pub(crate) relief: Relief,
    pub(crate) pacing: Pacing,
}

#[derive(Clone, Debug)]
pub(crate) struct Goodbye {
    told: usize,
    waiting: BTreeSet<SessionId>,
    until: Time,
    done: bool,
}

/// Once the budget is spent, a target gets only this long to answer, which leaves time to ask
/// another.
const LAST_WAIT: Duration = Duration::from_millis(400);
/// The last node of a revision stays this long after it has given its tasks to the next revision.
const WATCH: Duration = Duration::from_secs(1);
/// A step may continue this long after the drain budget is spent.
pub const LAST_GRACE: Duration = Duration::from_millis(100);
/// Above this many tasks, a search of all of them is too slow to repeat after each event.
const MANY_NAMES: usize = 500;
/// A node that leaves waits this long for its peers to acknowledge its goodbye.
pub const GOODBYE: Duration = Duration::from_secs(1);

impl Drain {
    /// Whether a step that is told to stop later would still have time to end.
    pub(crate) fn has_time(&self, now: Time) -> bool {
        !self.is_hurried() && now < self.finish_until
    }

    pub(crate) fn time_left(&self, now: Time) -> Duration {
        self.deadline.since(now)
    }

    /// Whether the end of the drain has been reported.
    pub(crate) const fn is_over(&self) -> bool {
        self.told
    }

    pub(crate) fn lasts(&self, now: Time) -> Duration {
        now.since(self.began)
    }

    /// Whether the drain has stopped waiting for steps, on request or because its budget is spent.
    pub(crate) fn is_hurried(&self) -> bool {
        self.hurried.is_some()
    }
}

impl Task {
    /// Begins to move this task away. Also called for tasks that start or are parked here during the drain.
    pub(crate) fn drain_one(&mut self, env: &mut Env) {
        if self.resume_for_lack_of_successor(env) {
            return;
        }
        let grace = env.last_grace();
        let Some(local) = &self.local else { return };
        match &local.doing {
            Doing::Running | Doing::Kept(_)
                if env.drain.as_ref().is_some_and(Drain::is_hurried) =>
            {
                self.stop_for(env, Why::Release, LAST_GRACE);
            }
            Doing::Running if env.finishes_here(local) => {
                if let Some(until) = env.drain.as_ref().map(|drain| drain.finish_until) {
                    env.alarm(&self.name, until);
                }
            }
            Doing::Running | Doing::Kept(_) => {
                let is_due = local.hand.is_none() && !self.defer_offer(env);
                if is_due
                    && !self.offer(env)
                    && !self.expects_taker(env)
                    && !self.serves_last_steps(env)
                {
                    self.stop_for(env, Why::Release, grace);
                }
            }
            _ if local.is_claiming() => self.part(env),
            Doing::Incoming { transferred: false, .. } => self.let_go(env),
            _ => {}
        }
    }

    /// Withdraws this node's acceptance of an offer that the source has not decided yet (Rule 18).
    fn let_go(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let (source, epoch) = (local.arrival.from.clone(), local.draft.epoch);
        // Not `release`, which would report the task as released. The source still has the task.
        self.close(env, Last::RELEASED);
        if let Some(source) = source {
            self.answer_offer(env, &source, epoch, Err(Refusal::NotUp));
        }
    }

    /// Stops waiting for the end of the task's step, or for a node that could take the task.
    fn hurry(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        match &local.doing {
            Doing::Running | Doing::Stopping(_) => {
                self.withdraw_offer(env);
                self.stop_now(env);
            }
            _ if local.is_claiming() => self.part(env),
            // The target has the task already.
            Doing::Moving { .. } if env.is_given(local) => {}
            Doing::Kept(_)
            | Doing::Reconciling(_)
            | Doing::Sealing { .. }
            | Doing::Moving { .. } => {
                self.withdraw_offer(env);
                self.part(env);
            }
            _ => {}
        }
    }

    fn stop_now(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        if let Doing::Stopping(why) = &mut local.doing {
            if matches!(why, Why::Transfer | Why::Reconcile) {
                *why = Why::Release;
            }
            let how = crate::io::Stop::Boundary { grace: LAST_GRACE };
            env.push(Action::Stop { name: self.name.clone(), how });
        } else {
            self.stop_for(env, Why::Release, LAST_GRACE);
        }
    }

    /// Whether the drain must still wait for this task. With `late`, it no longer waits for peers or the disk.
    fn is_left(&self, env: &Env, late: bool) -> bool {
        let Some(local) = &self.local else { return false };
        match &local.doing {
            Doing::Moving { .. } | Doing::Ending { .. } | Doing::Parting { .. } => !late,
            Doing::Stopping(_) => !local.steps.unstoppable,
            // A state that only this node's disk will have must be written before the drain reports it as saved.
            Doing::Over { .. } => !late && (self.is_being_stored(env, local) || self.owes(env)),
            _ => true,
        }
    }
}

impl Machine {
    pub(crate) fn on_cordon(&mut self, on: bool) {
        match (self.env.said.state, on) {
            (NodeState::Up, true) => {
                self.set_state(NodeState::Cordoned);
                self.each(|task, env| {
                    let doing = task.local.as_deref().map(|local| &local.doing);
                    if matches!(doing, Some(Doing::Incoming { transferred: false, .. })) {
                        task.let_go(env);
                    }
                });
            }
            (NodeState::Cordoned, false) => {
                self.env.known.unclaimed = false;
                self.set_state(NodeState::Up);
            }
            (NodeState::Joining, on) => self.env.boot.cordon(on),
            (state, on) if state.is_fenced() => self.env.fencing.cordon(on),
            _ => {}
        }
    }

    pub(crate) fn on_drain(&mut self, deadline: Time) {
        if self.env.drain.is_some() {
            return;
        }
        // Reserve the end of the budget, for the last step to end and the task to move.
        let budget = deadline.since(self.env.now.at);
        let finish_until = deadline.back(self.env.config.timing.stop_grace.min(budget / 2));
        self.env.drain = Some(Drain {
            began: self.env.now.at,
            deadline,
            finish_until,
            hurried: None,
            told: false,
            spares: false,
            left: None,
            relied_on: None,
            next_search: self.env.now.at,
            tried_by_others: None,
            answered: BTreeMap::new(),
            unsaved: BTreeMap::new(),
            silent: BTreeSet::new(),
            serving: BTreeSet::new(),
            has_reported_wait: false,
            relief: Relief::default(),
            pacing: Pacing::default(),
        });
        // A fenced node is already stopping all tasks, and peers accept no offers from it.
        if self.env.said.state.is_fenced() {
            return self.each(|task, env| {
                if task.local.as_deref().is_some_and(Local::waits_for_resume) {
                    task.release(env);
                }
            });
        }
        self.env.boot.cut_short(self.env.now.at);
        // Refuse new tasks first, because a task that arrived now would have to move again.
        self.set_state(NodeState::Draining);
        self.review_copies();
        self.env.hand_archive_on();
        self.each(|task, env| {
            if task.rare.owed.is_some() {
                env.agenda.dirty.insert(task.name.clone());
            }
            // A requested move allows only one target. In a drain, any node may take the task.
            if let Some(hand) = task.local.as_deref_mut().and_then(|local| local.hand.as_mut()) {
                hand.tried = BTreeSet::from([hand.to.clone()]);
            }
            task.drain_one(env);
        });
        self.env.commit_for_drain();
    }

    /// Stops waiting for step boundaries: what runs is told to stop now, what has stopped is
    /// released.
    pub(crate) fn on_drain_now(&mut self) {
        let now = self.env.now.at;
        let Some(drain) = &mut self.env.drain else { return };
        if drain.is_hurried() {
            return;
        }
        drain.hurried = Some(now);
        self.each(|task, env| task.hurry(env));
    }

    pub(crate) fn tick_drain(&mut self) {
        let now = self.env.now.at;
        if let Some(drain) = self.env.drain.as_mut().filter(|drain| drain.lasts(now) >= STOPPED)
            && !std::mem::replace(&mut drain.spares, true)
        {
            // Rewrite the run records, so that the next process does not blame these tasks if this one is killed.
            let runs = |task: &Task| task.local.as_deref().is_some_and(Local::runs);
            self.tasks.each_of(&mut self.env, runs, Task::keep_run);
        }
        if self
            .env
            .drain
            .as_ref()
            .is_some_and(|drain| drain.hurried.is_none() && now >= drain.deadline)
        {
            self.on_drain_now();
        }
        if let Some(goodbye) = &self.env.leave
            && !goodbye.done
            && now >= goodbye.until
        {
            self.env.left();
        }
    }

    /// Reports the end of the drain once no task and no copy needs this node.
    pub(crate) fn drain_progress(&mut self) {
        let Some(drain) = &self.env.drain else { return };
        if drain.told || self.env.now.at < drain.next_search {
            return;
        }
        // An unacknowledged transfer to a live target is safe, because the target has the state. Replicas that still
        // acknowledge last states get more time, which the node bounds.
        let active = drain.hurried.map(|at| drain.answered.values().copied().fold(at, Time::max));
        let members = &self.env.members;
        let is_slow = || members.live().any(|peer| members.is_slow(peer));
        let late = active
            .is_some_and(|at| self.env.now.at.since(at) >= GOODBYE * if is_slow() { 3 } else { 1 });
        let is_left = |task: &Task| task.is_left(&self.env, late);
        if !late && (self.has_finds() || self.env.expects_leavings() || self.env.owes_archive()) {
            return;
        }
        let left = self.tasks.find_from(drain.left.as_ref(), is_left);
        if left.is_some() {
            return self.env.drain.iter_mut().for_each(|drain| drain.left.clone_from(&left));
        }
        let orphans = if late { Vec::new() } else { self.orphans() };
        if !orphans.is_empty() {
            orphans.iter().for_each(|name| self.on(name, |task, env| task.take_up(env)));
            return;
        }
        let is_hurried = drain.is_hurried();
        // A search that finds nothing visits all tasks, and each replaced copy would trigger another one.
        if self.env.known.names > MANY_NAMES {
            self.env.search_again_in(TICK);
        }
        if self.env.finish_own_tasks() && !is_hurried {
            return;
        }
        if self.awaits_successor_for_failures() {
            return self.env.search_again_in(TICK);
        }
        let Some(drain) = &self.env.drain else { return };
        // Peers accept no copies from a fenced node.
        let gives = !self.env.said.state.is_fenced();
        let is_relied_on = |task: &Task| gives && task.is_relied_on(&self.env);
        let relied_on = self.tasks.find_from(drain.relied_on.as_ref(), is_relied_on);
        let told = late || relied_on.is_none() && !self.env.watches_release();
        if told && let Some(name) = &relied_on {
            self.env.tell(Notice::Warning(format!(
                "too few other nodes hold a copy of this node's checkpoint of {name}, and \
                 possibly of other tasks: if their owner dies, restart this node on its data \
                 directory, if it has one"
            )));
        }
        if let Some(drain) = &mut self.env.drain {
            if drain.relied_on.is_some() && drain.relied_on != relied_on {
                drain.postpone_relief(self.env.now.at);
            }
            (drain.told, drain.left, drain.relied_on) = (told, None, relied_on.clone());
        }
        match relied_on {
            _ if told => self.env.push(Action::Drained),
            Some(name) => self.on(&name, |task, env| {
                task.take_up_released(env);
                if task.mine().is_some() {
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
                if !claim.unkept
                    && claim.terms.mode != Mode::External
                    && claim.replicas.contains(&peer.node) =>
            {
                true
            }
            phase => phase.is_free() && claim.cut.is_some(),
        });
        self.env.send_claims(peer, needed);
    }

    /// The tasks that the drain has released, and whose last state no other node has received.
    pub fn unsaved(&self) -> impl Iterator<Item = &Name> {
        self.env.drain.iter().flat_map(|drain| drain.unsaved.keys())
    }

    /// Sends the goodbye and waits for its acknowledgements, so that a deploy never relies on failure detection.
    pub(crate) fn on_leave(&mut self) {
        if self.env.leave.is_some() {
            return;
        }
        self.on_drain(self.env.now.at);
        // A goodbye tells peers that all tasks have stopped, so do not send it while one cannot be stopped.
        let running = self.tasks.local_names(Local::runs);
        if !running.is_empty() {
            return self.env.push(Action::Stays { running });
        }
        // The peers of a fenced node already treat it as gone.
        if self.env.said.state.is_fenced() {
            return self.env.push(Action::Left { heard: 0, told: 0 });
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
        let until = self.env.now.at + GOODBYE;
        let told = peers.len();
        // Do not wait for peers whose port refuses connections.
        let waiting =
            peers.into_iter().filter(|peer| !self.env.evidence.refused.contains(peer)).collect();
        self.env.leave = Some(Goodbye { told, waiting, until, done: false });
        self.env.check_left();
    }
}

impl Env {
    fn search_again_in(&mut self, pause: Duration) {
        self.drain.iter_mut().for_each(|drain| drain.next_search = self.now.at + pause);
    }

    /// How long a step may take to end if no other node takes its task: the rest of the drain's budget.
    pub(crate) fn last_grace(&self) -> Duration {
        let left = self.drain.as_ref().map(|drain| drain.deadline.since(self.now.at));
        left.unwrap_or_default().max(self.config.timing.stop_grace)
    }

    /// Whether a running task should finish on this node rather than move, while the drain has time.
    pub(crate) fn finishes_here(&self, local: &Local) -> bool {
        matches!(local.doing, Doing::Running)
            && self.config.finish_here.contains(&local.spec.kind)
            && self.has_time_to_drain()
    }

    /// Whether this node drains, and a task that is stopped later would still have time to move.
    pub(crate) fn has_time_to_drain(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| drain.has_time(self.now.at))
    }

    /// Whether to stay a moment because only diskless nodes of other revisions remain, and have just taken tasks. If
    /// their build crashes, this node has the only states.
    fn watches_release(&self) -> bool {
        let revision = &self.config.record.revision;
        let outlasts = |peer: &Peer| {
            let record = peer.record.as_ref();
            let is_safe =
                |record: &NodeRecord| record.revision == *revision || record.durable == Some(true);
            peer.keeps() && record.is_some_and(is_safe)
        };
        let since = self.drain.as_ref().and_then(|drain| drain.tried_by_others);
        since.is_some_and(|at| self.now.at.since(at) < WATCH)
            && !self.config.durable
            && self.has_time_to_drain()
            && !self.members.iter().any(|(_, peer)| outlasts(peer))
    }

    /// Whether a node may soon appear: the replacement of another draining node, or a lost peer that returns.
    pub(crate) fn expects_joiners(&self) -> bool {
        let patience = self.config.timing.convergence();
        self.drain.as_ref().is_some_and(|drain| {
            let drains = |peer: &Peer| match peer.gone {
                None => peer.state == NodeState::Draining,
                Some((gone, at)) => gone == Gone::Left && at >= drain.began,
            };
            let begun = self.now.at.since(drain.began) < patience;
            let replaced = begun && self.members.iter().any(|(_, peer)| drains(peer));
            drain.has_time(self.now.at) && (replaced || self.may_be_back())
        })
    }

    /// Whether no peer is left, and one fell silent or died recently. This node may be the one behind a partition,
    /// which can heal, and a dead process is usually restarted.
    fn may_be_back(&self) -> bool {
        let lately = self.config.timing.alone_after;
        let may = |peer: &Peer| match peer.gone {
            Some((Gone::Silent, at)) => self.now.at.since(at) < lately,
            // A node with a disk need not wait, because the disk keeps its tasks until its next start.
            Some((Gone::Dead, at)) => !self.config.durable && self.now.at.since(at) < lately,
            _ => false,
        };
        let heard = self.said.state.is_fenced() || self.members.live().next().is_some();
        !heard && self.members.iter().any(|(_, peer)| may(peer))
    }

    /// The timeout for an answer: `wait`, or less once the drain has stopped waiting for steps.
    pub(crate) fn patience(&self, wait: Duration) -> Duration {
        let hurried = self.drain.as_ref().is_some_and(Drain::is_hurried);
        if hurried { wait.min(LAST_WAIT) } else { wait }
    }

    /// The extra time for a slow peer's answer. A drain keeps the time to ask another peer.
    pub(crate) fn slack_in_drain(&self, peer: &SessionId) -> Duration {
        let most = self.drain.as_ref().map(|drain| drain.deadline.since(drain.began) / 5 * 2);
        self.members.slack(peer).min(most.unwrap_or(Duration::MAX))
    }

    pub(crate) fn drain_answered(&mut self, from: &SessionId) {
        if let Some(drain) = &mut self.drain {
            drain.silent.remove(from);
            drain.answered.insert(from.clone(), self.now.at);
        }
    }

    /// Whether a peer may be given copies. A draining node also accepts a joining peer, because there may be no other.
    pub(crate) fn may_keep(&self, peer: &Peer) -> bool {
        peer.keeps() || (self.drain.is_some() && peer.joins() && peer.linked)
    }

    /// Whether a live peer has a disk, and this draining node has none. If all nodes drain, that disk keeps the states.
    fn may_store(&self, peer: &Peer) -> bool {
        let has_disk = || peer.record.as_ref().is_some_and(|record| record.durable == Some(true));
        self.drain.is_some() && !self.config.durable && peer.linked && peer.is_live() && has_disk()
    }

    /// Returns a test for the peers that may hold copies beyond this process's life. If there are too few, joining
    /// peers count too: a platform may stop this node as soon as they are ready.
    pub(crate) fn outlasting(&self) -> impl Fn(&Peer) -> bool {
        let keepers = self.members.iter().filter(|(_, peer)| self.may_keep(peer)).count();
        let few = keepers < self.config.replicas;
        let keeps = move |peer: &Peer| self.may_keep(peer) || (few && peer.linked && peer.joins());
        let stays = self.members.iter().any(|(_, peer)| keeps(peer));
        move |peer| if stays { keeps(peer) } else { self.may_store(peer) }
    }

    /// Whether a diskless peer is draining too, and may need this node's disk for the last states of its tasks.
    fn expects_leavings(&self) -> bool {
        let leaves = |peer: &Peer| {
            let has_none = || peer.record.as_ref().is_some_and(|r| r.durable == Some(false));
            peer.state == NodeState::Draining
                && peer.linked
                && peer.is_live()
                && peer.load.running > 0
                && has_none()
        };
        self.config.durable
            && self.keepers() == 0
            && self.members.iter().any(|(_, peer)| leaves(peer))
    }

    /// Whether a peer has shown that it is alive since this node began to drain. An earlier acknowledgement may come
    /// from a peer that has died since. Always true outside a drain.
    pub(crate) fn is_answered_by(&self, peer: &SessionId) -> bool {
        self.drain.as_ref().is_none_or(|drain| {
            drain.answered.contains_key(peer) || self.members.has_echoed_since(peer, drain.began)
        })
    }

    /// Whether this node drains, and the peer has timed out or is unreachable.
    pub(crate) fn is_doubted(&self, peer: &SessionId) -> bool {
        self.drain.as_ref().is_some_and(|drain| {
            drain.silent.contains(peer) || !self.members.is_heard(self.now.at, peer)
        })
    }

    /// Whether a target has accepted the task, and is not gone.
    pub(crate) fn is_given(&self, local: &Local) -> bool {
        local.target().is_some_and(|to| !self.members.is_gone(to))
    }

    /// Repeats the goodbye to a peer that has not acknowledged it. A second-hand report of the goodbye is not enough.
    pub(crate) fn leave_again(&mut self, peer: &SessionId) {
        let waits = |goodbye: &Goodbye| !goodbye.done && goodbye.waiting.contains(peer);
        if self.leave.as_ref().is_some_and(waits) {
            self.send(peer, Message::Leave);
        }
    }

    pub(crate) fn on_leave_heard(&mut self, from: &SessionId) {
        if let Some(goodbye) = &mut self.leave {
            goodbye.waiting.remove(from);
        }
        self.check_left();
    }

    fn check_left(&mut self) {
        if self.leave.as_ref().is_some_and(|g| !g.done && g.waiting.is_empty()) {
            self.left();
        }
    }

    fn left(&mut self) {
        if let Some(goodbye) = &mut self.leave {
            goodbye.done = true;
            let (heard, told) = (goodbye.told - goodbye.waiting.len(), goodbye.told);
            self.push(Action::Left { heard, told });
        }
    }
}
