//! Sends a task's last state to a replica before the task's release, so that the state outlives this process.

use std::collections::BTreeSet;

use super::drain::Drain;
use crate::branch::Position;
use crate::claim::Phase;
use crate::ids::{Name, SessionId};
use crate::interface::Cause;
use crate::limits;
use crate::machine::Env;
use crate::machine::activity::Activity;
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::conflict::PendingBranch;
use crate::machine::local::{Local, Purpose};
use crate::machine::phases::{FinalPhase, PhaseSubset, StoppedPhase};
use crate::machine::task::Task;
use crate::time::Time;

/// How many times per gossip interval a releasing task checks its replicas for a sign of life.
const CHECKS_PER_INTERVAL: u32 = 4;

impl Task {
    /// Releases a task that has stopped or has not started yet. Its last commit first goes to a replica, if there is
    /// one, for as long as the drain allows.
    pub(crate) fn replicate_and_release(&mut self, env: &mut Env) {
        if self.abandon_unanswered_start(env) {
            return;
        }
        // A fenced node cannot reach a replica, and its time to stop is running out.
        if self.local.as_deref().is_some_and(|local| env.is_mode_fenced(local)) {
            return self.release(env);
        }
        if self.resume_if_no_successor(env) || self.keep_for_joiners(env) {
            return;
        }
        let targets = self.replica_targets(env);
        let Some(local) = &self.local else { return };
        // A task that was about to start has no commit here yet, but this node may have its only checkpoint.
        let latest = if local.is_claiming() {
            self.newest_checkpoint(local)
        } else {
            local.latest.as_deref()
        };
        let Some(latest) = latest.cloned() else {
            return self.release(env);
        };
        // Without a commit here, the listed replicas are an earlier owner's, and may have only older states.
        if targets.is_empty()
            || (local.latest.is_some() && self.is_last_commit_replicated(env, local))
        {
            return self.release(env);
        }
        let lacking =
            targets.iter().any(|to| !local.replicas.copies.has_acked(to, latest.position));
        // Replicas that have acknowledged the state only need to show that they are alive.
        let wait =
            if lacking { transfer_timeout(latest.len) } else { env.config.timing.convergence() };
        let until = env.now.at + env.answer_timeout(wait);
        let Some(local) = &mut self.local else { return };
        let Some(phase) = local.activity.phase_as() else { return };
        local.latest = Some(latest.clone().into());
        local.replicas.copies.to = targets;
        local.activity = Activity::Releasing { phase, until };
        if local.handover.is_some() {
            self.withdraw_offer(env);
        }
        env.set_release_alarm(&self.name, until);
        if !lacking {
            return;
        }
        self.deliver_checkpoint(env, latest);
    }

    /// Ends a new run that no majority has answered, if this node is cut off. The majority may start another run of the
    /// name, and a released claim could replace that one later (Rule 51). Returns whether it did.
    fn abandon_unanswered_start(&mut self, env: &mut Env) -> bool {
        let Some(local) = self.local.as_deref_mut() else { return false };
        let is_due = matches!(&local.activity, Activity::Settling(it) if env.delays_start(local, it))
            && !local.prior.checkpointed
            && (env.is_mode_fenced(local) || !env.has_majority());
        if is_due {
            let (spec, callers) = (local.spec.clone(), std::mem::take(&mut local.callers));
            self.close_claim(env, FinalPhase::SUPERSEDED);
            if !callers.is_empty() {
                self.place(env, spec, callers);
            }
        }
        is_due
    }

    /// Whether a peer that stays has the last commit. If all nodes with disks drain together, every replica needs it,
    /// because any one of them may be the only one to return.
    fn is_last_commit_replicated(&self, env: &Env, local: &Local) -> bool {
        let has_failed = |to: &SessionId| {
            local.replicas.has_failed(to) || !env.members.is_reachable(env.now.at, to)
        };
        let all_drain = || {
            !self.draining_replicas(env).is_empty()
                && !env.members.iter().any(|(_, peer)| env.may_hold_copies(peer))
        };
        (env.commit_holder_count(local) > 0 || all_drain())
            && self.lagging_replicas(env, local).iter().all(has_failed)
    }

    /// Delays the release if a node that can take the task may soon join. Returns whether it did.
    fn keep_for_joiners(&mut self, env: &mut Env) -> bool {
        if !self.expects_target(env) {
            return false;
        }
        let taker = self.has_possible_target(env);
        let Some(local) = &mut self.local else { return false };
        if let Some(phase) = StoppedPhase::of(local.phase()) {
            local.activity = Activity::Kept(phase);
            return true;
        }
        match local.activity {
            _ if taker => false,
            Activity::Releasing { .. } | Activity::Transferring { .. } => {
                self.claim_again(env, Cause::Drain, Purpose::Custody);
                true
            }
            _ => true,
        }
    }

    /// Whether the run has ended on another node. No replica accepts or needs its state then.
    fn has_ended_elsewhere(&self, env: &Env, local: &Local) -> bool {
        let mine = local.claim();
        self.end_covering(env, &mine).is_some()
            || self.claims.iter().any(|other| other.ends_run_of(&mine))
    }

    fn has_possible_target(&self, env: &Env) -> bool {
        let me = BTreeSet::from([env.config.me.clone()]);
        self.local.as_deref().is_some_and(|local| {
            !self.candidates(env, &local.spec, self.state_version(local), &me).is_empty()
        })
    }

    /// Before a drain releases the task: lists in the claim only the replicas that have the last state, so that a
    /// replica that drains next does not count on older copies. Without any, marks the task as unsaved.
    pub(super) fn record_last_holders(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref().filter(|_| env.drain.is_some()) else { return };
        let Some(position) = self.newest_checkpoint(local).map(|header| header.position) else {
            return;
        };
        let holders = local.replicas.copies.holders(position).map(|holder| holder.node.clone());
        let holders: Vec<_> = holders.take(limits::PER_NAME).collect();
        let is_saved = env.commit_holder_count(local) > 0 || self.has_ended_elsewhere(env, local);
        if !self.lagging_replicas(env, local).is_empty() && !self.has_ended_elsewhere(env, local) {
            env.restart.own_status.has_unshared = true;
            env.restart.informed_peers.clear();
        }
        let Some(drain) = &mut env.drain else { return };
        if !is_saved {
            drain.unsaved_tasks.insert(self.name.clone(), position);
            self.keep_branch_if_isolated(env);
            return self.note_unacknowledged_release(env);
        }
        drain.unsaved_tasks.remove(&self.name);
        if !holders.is_empty() {
            self.edit_local(|local| {
                (local.draft.replicas, local.draft.checkpointed) = (holders, true);
            });
        }
    }

    /// The other side of a partition resumes from an older state, and never asks for this one. So send it to the task's
    /// owner there if the partition heals before this node has left (Rule 21).
    fn keep_branch_if_isolated(&mut self, env: &Env) {
        let Some(local) = self.local.as_deref() else { return };
        let is_isolated =
            !env.members.is_connected(env.now.at) && !env.config.is_in_store(&local.spec.kind);
        if let Some(header) = local.latest.as_deref().filter(|_| is_isolated) {
            let claim = local.draft.clone().with_phase(Phase::Released);
            let branch = PendingBranch::new(header.clone(), claim, env.now.at);
            self.rare.pending_branch = Some(Box::new(branch));
        }
    }

    pub(crate) fn release_if_replicated(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let refused = || local.replicas.accepting_count() == 0;
        if matches!(local.activity, Activity::Releasing { .. })
            && (self.is_last_commit_replicated(env, local) || refused())
        {
            self.release(env);
        }
    }

    pub(crate) fn evaluate_releasing(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let Activity::Releasing { until, .. } = local.activity else { return };
        if self.is_last_commit_replicated(env, local) || self.has_ended_elsewhere(env, local) {
            return self.release(env);
        }
        let asked = local.replicas.copies.to.clone();
        let lacking = self.lagging_replicas(env, local);
        let is_any_left = match lacking.is_empty() {
            true => asked.iter().filter_map(|it| env.members.get(it)).any(env.replica_filter()),
            false => lacking.iter().all(|it| asked.contains(it)),
        };
        if !is_any_left {
            // All chosen replicas have gone. Choose others.
            return self.replicate_and_release(env);
        }
        // Extend the wait for a replica that still acknowledges earlier checkpoints: it is busy, not dead.
        let answered = asked.iter().filter_map(|to| env.drain.as_ref()?.last_ack_at.get(to)).max();
        let is_queued = asked.iter().any(|to| env.backpressure.has_pending(to, &self.name));
        let busy_until = answered.filter(|_| is_queued).map(|at| *at + transfer_timeout(0));
        let slack = asked.iter().map(|to| env.extra_timeout(to)).max().unwrap_or_default();
        let until = until.max(busy_until.unwrap_or_default()) + slack;
        if env.now.at < until {
            return env.set_release_alarm(&self.name, until);
        }
        // The silent replicas may be dead, so ask other peers, if there are any.
        if let Some(drain) = &mut env.drain {
            drain.silent_peers.extend(asked.iter().cloned());
        }
        let others = self.replica_targets(env);
        let open = |drain: &Drain| others.iter().any(|to| !drain.silent_peers.contains(to));
        // Until the drain is hurried, also ask again a replica that timed out but is still reachable.
        let lives = others.iter().any(|to| env.members.is_reachable(env.now.at, to));
        if env.drain.as_ref().is_some_and(|drain| open(drain) || (lives && !drain.is_hurried())) {
            self.replicate_and_release(env);
        } else {
            self.release(env);
        }
    }
}

impl Env {
    /// Records that a peer has a checkpoint, perhaps after the task's release.
    pub(crate) fn mark_state_saved(&mut self, by: &SessionId, name: &Name, position: Position) {
        let last = self.drain.as_ref().and_then(|drain| drain.unsaved_tasks.get(name));
        if last.is_some_and(|last| *last <= position)
            && self.is_staying(by)
            && let Some(drain) = &mut self.drain
        {
            drain.unsaved_tasks.remove(name);
        }
    }

    fn set_release_alarm(&mut self, name: &Name, until: Time) {
        let soon = self.now.at
            + self.config.timing.gossip_interval / CHECKS_PER_INTERVAL
            + self.members.lag();
        self.set_alarm(name, until.min(soon));
    }

    /// The number of peers that stay and are known to have the task's newest commit.
    pub(crate) fn commit_holder_count(&self, local: &Local) -> usize {
        let outlasts = self.replica_filter();
        let stays = |session: &SessionId| self.members.get(session).is_some_and(&outlasts);
        match &local.latest {
            Some(latest) => {
                let holders = local.replicas.copies.holders(latest.position);
                holders.filter(|s| stays(s) && self.is_confirmed_alive(s)).count()
            }
            // The task has no commit here, so count the replicas that its last owner named.
            None => {
                let nodes = local.draft.replicas.iter();
                let others = nodes.filter(|node| **node != self.config.me.node);
                others.filter(|node| self.members.session_of(node).is_some_and(stays)).count()
            }
        }
    }
}
