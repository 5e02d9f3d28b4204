//! Moves running tasks in a healthy cluster: one task on request, or enough to even out the nodes' loads. Both are
//! handovers (Rule 18), so a task stays where it is if the target refuses or does not answer.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::claim::Spec;
use crate::ids::{Name, NodeId, RunId, SessionId};
use crate::interface::CallError;
use crate::machine::activity::Activity;
use crate::machine::local::{Caller, Local};
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::members::Peer;
use crate::message::{Message, Refusal};
use crate::placement::{Candidate, Rebalancing, RecentPlacements};
use crate::record::{Load, NodeState};
use crate::time::Time;

/// Loads travel by gossip, so comparing them more often would show nothing new.
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);
const TASKS_PER_ROUND: usize = 256;

#[derive(Clone, Debug, Default)]
pub(crate) struct Balance {
    checked_at: Time,
    /// A one-time rebalance. It lasts until this node's load is even with the others, or no peer takes a task.
    one_time_settings: Option<Rebalancing>,
    /// The earliest end of the one-time rebalance: by then all tasks have run for `min_stay`, and gossip has the loads.
    lasts_until: Time,
    checked_since_move: usize,
    /// The last task that was considered for a move. The next round continues after it.
    cursor: Option<Name>,
    /// The tasks that this node has placed on itself.
    pub own_placements: RecentPlacements,
}

impl Task {
    /// Handles a request to move the task to `node`. The reply says only whether the move is attempted.
    pub(crate) fn on_move_request(
        &mut self,
        env: &mut Env,
        call: u64,
        run: Option<RunId>,
        node: &NodeId,
    ) {
        let result = self.move_to(env, run, node);
        env.reply_to(Caller::Here(call), result);
    }

    fn move_to(
        &mut self,
        env: &mut Env,
        run: Option<RunId>,
        node: &NodeId,
    ) -> Result<RunId, CallError> {
        let owner = self.claims.addressee().ok_or(CallError::UnknownName)?;
        let (holder, current_run) = (owner.session.clone(), owner.run);
        if run.is_some_and(|run| run.is_replaced_by(current_run)) {
            return Err(CallError::Superseded);
        }
        if owner.phase.is_terminal() {
            return Err(CallError::Ended);
        }
        if holder.node == *node {
            return Ok(current_run);
        }
        if owner.phase.is_suspended() {
            return Err(CallError::NotRunning);
        }
        let here = env.config.me.node == *node;
        let peer_session = env.members.live().find(|session| session.node == *node);
        let target = peer_session.or(here.then_some(&env.config.me)).cloned();
        let target = target.ok_or(CallError::NoNode(Refusal::NotUp))?;
        // Predict a refusal here, because the owner does not report why a move failed.
        let refusal = self
            .spec_of(current_run)
            .and_then(|spec| self.expected_refusal(env, &target, spec, None));
        if let Some(refusal) = refusal {
            return Err(CallError::NoNode(refusal));
        }
        if holder == env.config.me {
            return self.offer_only_to(env, target).map(|()| current_run);
        }
        env.send(&holder, Message::Move { name: self.name.clone(), run: current_run, to: target });
        Ok(current_run)
    }

    /// Handles a move request that a peer forwarded. There is no reply: that peer watches where the task runs.
    pub(crate) fn on_forwarded_move(&mut self, env: &mut Env, run: RunId, to: SessionId) {
        if self.local.as_deref().is_some_and(|local| local.draft.run == run) {
            let _ = self.offer_only_to(env, to);
        }
    }

    fn offer_only_to(&mut self, env: &mut Env, to: SessionId) -> Result<(), CallError> {
        if let Some(local) = self.local.as_deref_mut().filter(|it| it.postponed_target().is_some())
        {
            local.loop_state.protection.next_owner = Some(to);
            return Ok(());
        }
        let Some(local) =
            self.local.as_deref().filter(|local| matches!(local.activity, Activity::Running))
        else {
            return Err(CallError::NotRunning);
        };
        if local.handover.is_some() || env.drain.is_some() {
            // The task is already moving, though perhaps to another node.
            return Ok(());
        }
        let spec = local.spec.clone();
        let version = self.state_version(local);
        if let Some(refusal) = self.expected_refusal(env, &to, &spec, version) {
            return Err(CallError::NoNode(refusal));
        }
        let others: BTreeSet<SessionId> = env.members.live().cloned().collect();
        self.offer_to(env, to, others);
        Ok(())
    }

    pub(crate) fn expected_refusal(
        &self,
        env: &Env,
        session: &SessionId,
        spec: &Spec,
        version: Option<u32>,
    ) -> Option<Refusal> {
        let peer = env.members.get(session).filter(|peer| peer.is_up());
        let candidate = match peer {
            _ if *session == env.config.me && env.status.state == NodeState::Up => {
                env.as_candidate(env.load_now())
            }
            Some(peer) => Candidate { session, record: peer.record.as_ref()?, load: peer.load },
            None => return Some(Refusal::NotUp),
        };
        let has_kind = candidate.record.kinds.contains_key(&spec.kind);
        match self.can_run_on(&candidate, spec, version) {
            true if self.needs_declaration(spec.run) && !candidate.declares(spec) => {
                Some(Refusal::Excluded)
            }
            true if !self.is_allowed_by_check(env, candidate.load.check, spec, version) => {
                Some(Refusal::NotUp)
            }
            true => (candidate.load.full && self.needs_slot(spec)).then_some(Refusal::Full),
            false if has_kind && !candidate.is_eligible(spec) => Some(Refusal::Excluded),
            false => Some(Refusal::Incompatible),
        }
    }

    /// Offers the task to a node with clearly less load, given that `moving` tasks are leaving. False if there is none.
    fn offer_to_less_loaded(&mut self, env: &mut Env, moving: usize) -> bool {
        let Some(local) = &self.local else { return false };
        let (spec, version) = (local.spec.clone(), self.state_version(local));
        let load = env.load_now();
        let moving = u32::try_from(moving).unwrap_or(u32::MAX);
        let mine = env.as_candidate(Load { running: load.running.saturating_sub(moving), ..load });
        let tried = BTreeSet::from([env.config.me.clone()]);
        let busy = self.candidates(env, &spec, version, &tried);
        let busy = busy.iter().filter(|candidate| !mine.is_clearly_fuller(candidate));
        let busy: BTreeSet<SessionId> = busy.map(|candidate| candidate.session.clone()).collect();
        let tried = tried.into_iter().chain(busy).collect();
        let Some(to) = self.choose_node(env, &spec, version, &tried) else { return false };
        let others = env.members.live().cloned().collect();
        self.offer_to(env, to, others)
    }
}

impl Machine {
    pub(crate) fn tick_balance(&mut self) {
        let now = self.env.now.at;
        let Some(settings) = self.env.balance.one_time_settings.or(self.env.config.rebalancing)
        else {
            return;
        };
        if now.since(self.env.balance.checked_at) < BALANCE_INTERVAL {
            return;
        }
        self.env.balance.checked_at = now;
        if self.env.status.state != NodeState::Up || self.env.drain.is_some() {
            return;
        }
        let mut moving = self.tasks.locals().filter(|task| task.handover.is_some()).count();
        let postponed =
            self.tasks.locals().filter(|task| task.postponed_target().is_some()).count();
        let mut names = self.movable_tasks(settings.min_stay);
        // A move that waits for a protected step is the last choice, and delays only other such moves.
        names.sort_by_key(|name| self.is_in_protected_step(name));
        for name in &names {
            let leaving = moving + postponed;
            if moving >= settings.at_once
                || (leaving >= settings.at_once && self.is_in_protected_step(name))
            {
                return;
            }
            moving +=
                usize::from(self.update(name, |task, env| task.offer_to_less_loaded(env, leaving)));
            self.env.balance.cursor = Some(name.clone());
        }
        self.env.balance.checked_since_move =
            if moving > 0 { 0 } else { self.env.balance.checked_since_move + names.len() };
        let has_checked_all = names.len() < TASKS_PER_ROUND
            || self.env.balance.checked_since_move >= self.tasks.locals().count();
        if moving == 0 && has_checked_all && now >= self.env.balance.lasts_until {
            self.env.balance.one_time_settings = None;
        }
    }

    fn is_in_protected_step(&self, name: &Name) -> bool {
        self.tasks.get(name).and_then(|task| task.local.as_deref()?.protected_until()).is_some()
    }

    /// Returns the next batch of tasks that have run here for `min_stay`, if a peer has clearly less load.
    fn movable_tasks(&self, min_stay: Duration) -> Vec<Name> {
        let (now, mine) = (self.env.now.at, self.env.as_candidate(self.env.load_now()));
        let has_less = |(session, peer): (&SessionId, &Peer)| {
            let record = peer.record.as_ref().filter(|_| peer.is_up());
            let candidate = |record| Candidate { session, record, load: peer.load };
            record.is_some_and(|record| mine.is_clearly_fuller(&candidate(record)))
        };
        if !self.env.members.iter().any(has_less) {
            return Vec::new();
        }
        let last = self.env.balance.cursor.as_ref();
        // Declared tasks are spread by their own rule.
        let runs = |local: &Local| {
            matches!(local.activity, Activity::Running)
                && local.handover.is_none()
                && !local.draft.is_declared
        };
        let mut movable = self
            .tasks
            .local_names(|local| runs(local) && now.since(local.loop_state.started_at) >= min_stay);
        let seen = movable.partition_point(|name| Some(name) <= last);
        movable.rotate_left(seen);
        movable.truncate(TASKS_PER_ROUND);
        movable
    }
}

impl Env {
    pub(crate) fn on_rebalance(&mut self, settings: Rebalancing) {
        let until = self.now.at + settings.min_stay + self.config.timing.convergence();
        self.balance =
            Balance { one_time_settings: Some(settings), lasts_until: until, ..Balance::default() };
    }
}
