//! A draining node waits until its copies of other nodes' checkpoints are replaced (Rule 18). Otherwise an owner's
//! death right after the drain could lose acknowledged state. Normally the owners send the new copies. An owner that is
//! late may be dead, so the draining node then sends its own copy.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use super::drain::Drain;
use crate::branch::{Header, Position};
use crate::claim::{Claim, Phase};
use crate::ids::{Name, RunId, SessionId};
use crate::interface::{Action, Cause, Gone};
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::copies::{Copies, END_POSITION};
use crate::machine::local::Purpose;
use crate::machine::run::deliver::ForwardedCheckpoint;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::members::Peer;
use crate::message::Rejection;
use crate::record::NodeState;
use crate::time::Time;

/// The copies that a draining node sends to other nodes in place of their owners.
#[derive(Clone, Debug, Default)]
pub(crate) struct CopyReplacement {
    /// When this node began to wait for the owners to replace its copies.
    waiting_since: Option<Time>,
    in_flight: BTreeSet<Name>,
    max_in_flight: usize,
    refusing_peers: BTreeSet<SessionId>,
    /// The position of the pass over this node's copies, if one is under way.
    cursor: Option<Bound<Name>>,
    /// When the last pass over this node's copies began. Passes are spaced out, because there may be very many tasks.
    pass_began_at: Option<Time>,
}

/// The most replacement copies sent at once. This limits memory, because each copy is read whole.
const MAX_COPIES_IN_FLIGHT: usize = 64;
const MAX_COPIES_IN_OVERLOAD: usize = 8;
/// The time between two passes over this node's tasks.
const PASS_INTERVAL: Duration = Duration::from_millis(400);

impl Drain {
    /// Restarts the wait for the owners. Called while handovers queue, a node is overloaded, or the owners are
    /// replacing this node's copies: sending copies from here too would add to the load.
    pub(super) fn postpone_copy_replacement(&mut self, now: Time) {
        if self.copy_replacement.pass_began_at.is_none() && self.has_time(now) {
            self.copy_replacement.waiting_since = Some(now);
        }
    }
}

impl Task {
    /// The owner's claim or, if the owner is absent, a later release that is this node's or names it as a replica. An
    /// owner can leave before gossip has spread its last claims, and its outdated claim would hide that release.
    fn current_claim(&self, env: &Env) -> Option<&Claim> {
        let (owner, me) = (self.claims.owner()?, &env.config.me);
        let is_absent = |peer: &Peer| peer.has_ended() || !peer.was_met();
        let replaces_owner = |top: &&Claim| {
            top.phase == Phase::Released
                && (top.session == *me || top.replicas.contains(&me.node))
                && owner.phase.holds_name()
                && owner.session != *me
                && env.members.get(&owner.session).is_none_or(is_absent)
        };
        self.claims.highest_of(owner.run).filter(replaces_owner).or(Some(owner))
    }

    /// Whether too few other nodes would keep a copy without this one.
    pub(super) fn is_copy_needed(&self, env: &Env) -> bool {
        let Some(owner) = self.current_claim(env).filter(|_| self.has_copies()) else {
            return false;
        };
        let (replicas, peer_count) = (env.config.replicas, env.possible_replica_count());
        if replicas == 0 || peer_count == 0 {
            return false;
        }
        // The owner may have died before it published the run's end, so a drain first aims for all copies of it. Later
        // one live copy is enough, because a lost output makes nothing run twice.
        if self.run_with_output(env) == Some(owner.run) {
            let time = env.config.timing.convergence() * 2;
            let fresh = env
                .drain
                .as_ref()
                .is_some_and(|drain| !drain.is_hurried() && drain.elapsed(env.now.at) < time);
            let wanted = if fresh { (replicas + 1).min(peer_count) } else { 1 };
            return self.live_end_holder_count(env, owner.run) < wanted;
        }
        if owner.phase.holds_name() && owner.session != env.config.me {
            // A checkpoint that does not descend from `Claim::floor` can never be resumed, so it needs no replacement.
            return self.usable_checkpoint(owner).is_some_and(|best| {
                env.staying_copy_count(owner) + self.replacement_holders(env, owner, best).count()
                    < (replicas + 1).min(peer_count)
                    // The copy here may be the only one on a disk, or outside the owner's zone.
                    || (owner.replicas.contains(&env.config.me.node) && !self.replacement_targets(env, owner, best, 0).is_empty())
            });
        }
        owner.phase == Phase::Released
            && self.has_released_copy(env, owner)
            && !self.has_staying_replica(env, owner)
    }

    /// Whether a replica of a released task stays, and has not restarted lately. A restarted node may have lost its
    /// copy, and a released task has no owner to correct the claim's list of replicas.
    fn has_staying_replica(&self, env: &Env, released: &Claim) -> bool {
        let since =
            self.rare.free_since.unwrap_or(env.now.at).back(env.config.timing.convergence());
        let mut replicas = released.replicas.iter().filter(|node| **node != released.session.node);
        replicas.any(|node| {
            let sessions = env.members.iter().filter(|(session, peer)| {
                session.node == *node && peer.gone.is_none_or(|(_, at)| at >= since)
            });
            *node != env.config.me.node
                && env.members.session_of(node).is_some_and(|session| env.is_staying(session))
                && sessions.count() == 1
        })
    }

    /// The number of live peers with a run's end: its publishers, their replicas, and the peers that got it from this
    /// node. A publisher that does not know of this node's copy is left out, because it may lack the output.
    fn live_end_holder_count(&self, env: &Env, run: RunId) -> usize {
        let lives = |session: &&SessionId| {
            env.members.get(session).is_some_and(|peer| env.may_hold_copies(peer))
                && env.is_confirmed_alive(session)
        };
        let unaware = self.uninformed_publisher(env);
        // Trust only publishers that are known to be alive. A dead one may name replicas that have restarted empty.
        let of_others = self.claims.iter().filter(|claim| {
            let publisher = &claim.session;
            claim.run == run && *publisher != env.config.me && env.is_confirmed_alive(publisher)
        });
        let ends = of_others
            .filter(|claim| claim.phase.is_terminal() && Some(&claim.session) != unaware.as_ref());
        let named = ends.flat_map(|end| {
            let replicas = end.replicas.iter().filter_map(|node| env.members.session_of(node));
            replicas.chain([&end.session])
        });
        let holders: BTreeSet<&SessionId> = named
            .chain(self.end_copies().into_iter().flat_map(|copies| copies.holders(END_POSITION)))
            .filter(lives)
            .collect();
        holders.len()
    }

    /// Whether this node has a copy of a task that another node has released. No owner replaces such a copy.
    fn has_released_copy(&self, env: &Env, released: &Claim) -> bool {
        released.session != env.config.me && self.usable_checkpoint(released).is_some()
    }

    fn usable_checkpoint(&self, owner: &Claim) -> Option<&Header> {
        self.branches.get(&owner.run)?.best_from(owner.floor.as_ref())
    }

    /// Claims an ownerless task during a drain, without running it. The drain then passes its state on and releases it,
    /// like any other task of this node.
    pub(super) fn claim_for_drain(&mut self, env: &mut Env) {
        let owner = self.claims.owner();
        let Some(spec) = owner.and_then(|owner| self.spec_of(owner.run)).cloned() else { return };
        let local = self.local.as_deref();
        let idle = local.is_none_or(|local| local.is_closed());
        if idle && env.status.state == NodeState::Draining {
            self.claim(env, spec, Cause::Drain, Purpose::Custody);
        }
    }

    pub(super) fn claim_if_released(&mut self, env: &mut Env) {
        if self.current_claim(env).is_some_and(|owner| owner.phase == Phase::Released) {
            self.claim_for_drain(env);
        }
    }

    fn send_replacement_copy(&mut self, env: &mut Env) {
        let Some(owner) = self.current_claim(env) else { return };
        let Some(best) = self.usable_checkpoint(owner) else { return };
        let given: BTreeSet<&SessionId> = self.replacement_holders(env, owner, best).collect();
        let wanted =
            (env.config.replicas + 1).saturating_sub(env.staying_copy_count(owner) + given.len());
        let to = self.replacement_targets(env, owner, best, wanted);
        let mut forwarded = ForwardedCheckpoint::new(best.clone(), to, env.now.at);
        given.into_iter().for_each(|holder| forwarded.copies.acknowledge(holder, best.position));
        if let Some(drain) = env.drain.as_mut().filter(|_| !forwarded.copies.is_complete()) {
            drain.copy_replacement.in_flight.insert(self.name.clone());
            env.push(Action::LoadState { header: forwarded.header.clone() });
            self.rare.drain_copy = Some(Box::new(forwarded));
        }
    }

    /// Chooses the peers to which this draining node sends its copy: at least `wanted`, if available (Rule 35).
    fn replacement_targets(
        &self,
        env: &Env,
        owner: &Claim,
        best: &Header,
        wanted: usize,
    ) -> Vec<SessionId> {
        let Some(drain) = &env.drain else { return Vec::new() };
        let named = owner.replicas.iter().filter_map(|node| env.members.session_of(node));
        let holders: Vec<_> = named
            .filter(|it| env.is_staying(it))
            .chain(self.replacement_holders(env, owner, best))
            .collect();
        self.replica_picker(env).with_owner(&owner.session).choose(
            &holders,
            wanted,
            |session, peer| {
                let may = env.is_new_holder(owner, session, peer)
                    && !drain.copy_replacement.refusing_peers.contains(session);
                may.then(|| env.risks_about(session))
            },
        )
    }

    fn replacement_holders<'a>(
        &'a self,
        env: &'a Env,
        owner: &'a Claim,
        best: &'a Header,
    ) -> impl Iterator<Item = &'a SessionId> {
        let forwarded =
            self.rare.drain_copy.iter().filter(move |forwarded| forwarded.header == *best);
        forwarded.flat_map(|forwarded| forwarded.copies.holders(best.position)).filter(|session| {
            env.members.get(session).is_some_and(|peer| env.is_new_holder(owner, session, peer))
        })
    }

    fn check_copy_timeout(&mut self, env: &mut Env) {
        if let Some(ForwardedCheckpoint { header, copies }) = self.rare.drain_copy.as_deref() {
            let slack =
                copies.awaited_peers().map(|to| env.extra_timeout(to)).max().unwrap_or_default();
            if env.now.at
                < copies.sent_at + env.answer_timeout(transfer_timeout(header.len) + slack)
            {
                return;
            }
            env.drain
                .iter_mut()
                .for_each(|drain| drain.silent_peers.extend(copies.awaited_peers().cloned()));
        }
        self.stop_copy_replacement(env);
    }

    fn stop_copy_replacement(&mut self, env: &mut Env) {
        self.rare.drain_copy.iter_mut().for_each(|forwarded| forwarded.copies.to.clear());
        if let Some(drain) = &mut env.drain {
            drain.copy_replacement.in_flight.remove(&self.name);
        }
    }

    pub(crate) fn on_replacement_reply(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        run: RunId,
        position: Position,
        result: &Result<(), Rejection>,
    ) {
        let is_same_checkpoint = |forwarded: &ForwardedCheckpoint| {
            (forwarded.header.run, forwarded.header.position) == (run, position)
        };
        let Some(drain) = env
            .drain
            .as_mut()
            .filter(|_| self.rare.drain_copy.as_deref().is_some_and(is_same_checkpoint))
        else {
            return;
        };
        match result {
            Err(Rejection::Unavailable(_)) => {
                drain.copy_replacement.refusing_peers.insert(from.clone());
            }
            // A peer stores a superseded checkpoint anyway, and acknowledges it in a second reply.
            Err(Rejection::Superseded(_)) => return,
            Ok(()) if self.is_copy_needed(env) => return,
            Ok(()) => {}
        }
        self.stop_copy_replacement(env);
    }
}

impl Machine {
    /// The ownerless tasks that would be forgotten with this node, because no peer stays. Leaves out the tasks that
    /// their last owner has reported as lost, and those that another live replica is responsible for.
    pub(super) fn orphaned_tasks(&self) -> Vec<Name> {
        if self.env.possible_replica_count() > 0 {
            return Vec::new();
        }
        let is_orphan = |task: &&Task| {
            let Some(owner) =
                task.current_claim(&self.env).filter(|owner| !owner.phase.is_terminal())
            else {
                return false;
            };
            let held = !owner.phase.is_free() && !self.env.is_void(owner);
            let was_here = task.local.as_ref().is_some_and(|task| task.draft.run == owner.run);
            let superseded = owner.phase == Phase::Superseded;
            // A goodbye can arrive before the last claims of its sender.
            let gone = self.env.members.get(&owner.session).and_then(|peer| peer.gone);
            let has_left = owner.phase.holds_name() && matches!(gone, Some((Gone::Left, _)));
            !(held || was_here || superseded || has_left || owner.release_reported)
                && (owner.replicas.contains(&self.env.config.me.node)
                    || !self.env.has_present_replica(owner))
                && task.spec_of(owner.run).is_some()
        };
        self.tasks.iter().filter(is_orphan).map(|task| task.name.clone()).collect()
    }

    /// Sends the copies that others still need, once their owners have had time to do so. Does not wait for this node's
    /// own tasks to leave, which may take the whole budget.
    pub(crate) fn tick_copy_replacement(&mut self) {
        let now = self.env.now.at;
        let lag = self.env.members.lag();
        let (timeout, pause) =
            (self.env.config.timing.convergence() + lag, PASS_INTERVAL + lag * 4);
        let Some(drain) = &mut self.env.drain else { return };
        let hurried = drain.is_hurried();
        let replacement = &mut drain.copy_replacement;
        let since = *replacement.waiting_since.get_or_insert(now);
        if !hurried && now.since(since) < timeout {
            return;
        }
        let is_slow = self.env.members.live().any(|peer| self.env.members.is_slow(peer));
        replacement.max_in_flight =
            if is_slow { MAX_COPIES_IN_OVERLOAD } else { MAX_COPIES_IN_FLIGHT };
        let begins = replacement.cursor.is_none()
            && replacement.pass_began_at.is_none_or(|at| now.since(at) >= pause);
        if begins {
            (replacement.cursor, replacement.pass_began_at) = (Some(Bound::Unbounded), Some(now));
        }
        for name in replacement.in_flight.clone() {
            self.update(&name, Task::check_copy_timeout);
        }
        if begins {
            self.replace_end_copies();
        }
        self.continue_copy_replacement();
    }

    pub(crate) fn continue_copy_replacement(&mut self) {
        while let Some(replacement) = self.env.drain.as_ref().map(|drain| &drain.copy_replacement)
            && let Some(from) = &replacement.cursor
            && replacement.in_flight.len() < replacement.max_in_flight
        {
            let rest = self.tasks.range((from.as_ref(), Bound::Unbounded));
            let next = rest.filter(|task| !task.branches.is_empty()).find(|task| {
                !replacement.in_flight.contains(&task.name) && task.is_copy_needed(&self.env)
            });
            let next = next.map(|task| task.name.clone());
            let Some(drain) = &mut self.env.drain else { return };
            drain.copy_replacement.cursor = next.clone().map(Bound::Excluded);
            if let Some(name) = next {
                self.update(&name, Task::send_replacement_copy);
            }
        }
    }

    /// Starts to replicate the ends of runs that too few live peers are known to have.
    fn replace_end_copies(&mut self) {
        let mut quota = MAX_COPIES_IN_FLIGHT;
        let is_open = |task: &Task| task.end.is_some() && task.end_copies().is_none();
        self.tasks.update_matching(&mut self.env, is_open, |task, env| {
            if quota > 0 && task.is_copy_needed(env) {
                task.start_replicating_end(env, Copies::default());
                quota -= 1;
            }
        });
    }
}

impl Env {
    fn is_new_holder(&self, owner: &Claim, session: &SessionId, peer: &Peer) -> bool {
        self.may_hold_copies(peer)
            && *session != owner.session
            && !owner.replicas.contains(&session.node)
    }

    /// The number of nodes that stay and have the task's state. The owner counts only once it has started, because an
    /// owner that is recovering or has released the task may lack the state.
    fn staying_copy_count(&self, owner: &Claim) -> usize {
        let stays = |session: &SessionId| self.is_staying(session);
        let others = owner.replicas.iter().filter(|node| **node != owner.session.node);
        let replicas = others.filter(|node| self.members.session_of(node).is_some_and(stays));
        let has = owner.phase.is_terminal()
            || (owner.phase.is_active_owner() && owner.phase != Phase::Recovering);
        replicas.count() + usize::from(has && stays(&owner.session))
    }

    /// Whether any replica that the claim lists is still a member, even a draining one.
    fn has_present_replica(&self, owner: &Claim) -> bool {
        owner.replicas.iter().any(|node| self.members.session_of(node).is_some())
    }

    /// The number of peers that can take copies. Joining and expected peers count while the drain has time to wait.
    pub(crate) fn possible_replica_count(&self) -> usize {
        let has_time = self.has_time_to_drain();
        let keeps = |peer: &Peer| self.may_hold_copies(peer) || (has_time && peer.is_joining());
        let known = self.members.iter().filter(|(_, peer)| keeps(peer)).count();
        known + usize::from(self.expects_joiners())
    }
}
