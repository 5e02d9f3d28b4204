//! Handles a call of `run`: joins the name's existing run, or finds a node to start a new one.
//!
//! An unsettled claim may still withdraw for another run, so a caller that joins it waits until it is settled.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::branch::Header;
use crate::claim::{Claim, Phase, Seed, Spec};
use crate::ids::{Kind, RunId, SessionId};
use crate::interface::{CallError, Cause};
use crate::machine::local::{Caller, Purpose};
use crate::machine::run::confirm::UnconfirmedCommand;
use crate::machine::task::Task;
use crate::machine::{Env, Machine, QUIET_PERIOD};
use crate::members::Peer;
use crate::message::{Message, Refusal};
use crate::placement::Candidate;
use crate::record::{CheckState, Load, NodeState, Versions};
use crate::time::Time;

/// The users' calls that wait for something other than this node's own claim of the task.
#[derive(Clone, Debug, Default)]
pub(crate) struct WaitingCalls {
    /// The starts that another node was asked to make, by the id of the request.
    starts: BTreeMap<u64, PendingStart>,
    /// Callers of `run` that wait until another node's claim is settled.
    claim_waiters: Option<ClaimWaiters>,
    pub command: Option<UnconfirmedCommand>,
}

impl WaitingCalls {
    pub(crate) fn is_empty(&self) -> bool {
        self.starts.is_empty() && self.claim_waiters.is_none() && self.command.is_none()
    }
}

#[derive(Clone, Debug)]
struct ClaimWaiters {
    /// The run to start here if the awaited claim does not result in a run with this run number or a higher one.
    spec: Spec,
    callers: Vec<Caller>,
    /// When the awaited claim was first seen withdrawn, or its session gone.
    claim_lost_at: Option<Time>,
}

/// A new run that is offered to one node after another, until one starts it.
#[derive(Clone, Debug)]
struct PendingStart {
    spec: Spec,
    callers: Vec<Caller>,
    target: Option<SessionId>,
    tried: BTreeSet<SessionId>,
    /// The last target's reason for refusing.
    refusal: Option<Refusal>,
    deadline: Time,
}

/// A target gets this long to answer before the next one is asked. Its settling takes at most
/// `Timing::convergence`.
const REMOTE_START_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn require_same_kind(asked: &Kind, of: &Kind) -> Result<(), CallError> {
    if asked == of { Ok(()) } else { Err(CallError::OtherKind(of.clone())) }
}

impl Task {
    pub(crate) fn on_run(&mut self, env: &mut Env, caller: Caller, spec: Spec, again: bool) {
        if env.status.state == NodeState::Joining || env.status.state.is_fenced() {
            return env.reply_to(caller, Err(CallError::NotReady));
        }
        if again && self.delays_next_run(env) {
            return env.reply_to(caller, Err(CallError::Undoing));
        }
        let settling = self.local.as_deref_mut().filter(|local| local.is_settling());
        let placing = self.calls.as_mut().and_then(|calls| calls.starts.values_mut().next_back());
        let under_way = settling.map(|local| (&local.spec, &mut local.callers));
        if let Some((asked, callers)) = under_way.or(placing.map(|p| (&p.spec, &mut p.callers))) {
            return match require_same_kind(&spec.kind, &asked.kind) {
                Ok(()) => callers.push(caller),
                Err(other) => env.reply_to(caller, Err(other)),
            };
        }
        if let Some(found) = self.unclaimed_found_run() {
            let result = require_same_kind(&spec.kind, &found.kind).map(|()| found.run);
            return env.reply_to(caller, result);
        }
        if let Some(retired) = self.last_tombstone(env) {
            return match again || retired.in_store || retired.is_expired() {
                true => self.place_new_run(env, spec, vec![caller]),
                false => {
                    env.reply_to(
                        caller,
                        require_same_kind(&spec.kind, &retired.kind).map(|()| retired.run),
                    );
                }
            };
        }
        let claimed = self.unsettled_peer_claim(env).map(|claim| claim.run);
        let current = self.claims.established().filter(|claim| !self.is_stale_claim(env, claim));
        if let (None, Some(run)) = (current, claimed) {
            return self.wait_for_claim(env, spec, run, vec![caller]);
        }
        let last = self.last_run_id();
        let current = current.or_else(|| self.claims.owner());
        let current = current.filter(|claim| claim.phase != Phase::Superseded);
        if let Some(run) = current.map(|claim| claim.run).or(last) {
            let ended = current.is_some_and(|claim| claim.phase.is_terminal());
            let superseded = self.claims.highest().is_some_and(|c| c.phase == Phase::Superseded);
            let forgotten = ended && !self.is_retained(env);
            // A node that joins or stalls while a run moves to the store has the run's spec, but no claim or
            // tombstone. Treat that run as ended here, because the store will hand it, or a later run, out again.
            let has_left = current.is_none() && run.uuid <= spec.run.uuid && self.is_in_store(env);
            if !(superseded || forgotten || ((ended || has_left) && again)) {
                let result = self.join_run(run, &spec.kind);
                return env.reply_to(caller, result);
            }
        }
        match claimed {
            Some(run) => self.wait_for_claim(env, spec, run, vec![caller]),
            None => self.place_new_run(env, spec, vec![caller]),
        }
    }

    /// Whether a claim's session is gone and a later run has been claimed, which shows that the claim's run had ended.
    fn is_stale_claim(&self, env: &Env, claim: &Claim) -> bool {
        let stands = |other: &&Claim| other.phase != Phase::Superseded;
        let mut others = self.claims.iter().filter(stands);
        env.is_void(claim) && others.any(|other| other.run.number > claim.run.number)
    }

    fn join_run(&self, run: RunId, asked: &Kind) -> Result<RunId, CallError> {
        match self.spec_of(run) {
            Some(known) => require_same_kind(asked, &known.kind).map(|()| run),
            None => Ok(run),
        }
    }

    fn last_run_id(&self) -> Option<RunId> {
        self.claims.highest_run().max(self.spec.as_ref().map(|spec| spec.run))
    }

    fn place_new_run(&mut self, env: &mut Env, mut spec: Spec, callers: Vec<Caller>) {
        if env.delays_new_run(&spec.kind) {
            return env.reply_to_all(callers, Err(env.awaits_nodes_error()));
        }
        if env.lacks_majority(env.config.mode_of(&spec.kind)) {
            return env.reply_to_all(callers, Err(env.no_majority_error()));
        }
        let last = self.last_run_id().max(env.tombstone(&self.name).map(|retired| retired.run));
        // Gossip may show a departed node's pause long after the run was resumed and moved to the store. A
        // higher run number keeps that command from applying again.
        let commanded = self.command.as_deref().map(|desired| desired.run);
        let returns = |run: &RunId| env.config.has_store && run.uuid == spec.run.uuid;
        let last = last.max(commanded.filter(returns));
        // Reuse the number of a withdrawn run, so that the new run does not outrank the winner, which may be running.
        let has_withdrawn = |run| {
            let top = self.claims.highest();
            top.is_some_and(|c| c.run == run && c.phase == Phase::Superseded)
        };
        let next = |run: RunId| run.number.saturating_add(u64::from(!has_withdrawn(run)));
        spec.run.number = last.map_or(1, next);
        self.place(env, spec, callers);
    }

    /// A peer's claim of a new run whose outcome is unknown here: the claim is still settling, or it was withdrawn and
    /// gossip has not brought the winner yet. A dead node's settling claim counts, because it may be taken over.
    fn unsettled_peer_claim(&self, env: &Env) -> Option<&Claim> {
        let owner = self.claims.owner()?;
        let unsettled = match &owner.phase {
            Phase::Claimed | Phase::Released => !owner.checkpointed,
            Phase::Superseded => !env.is_void(owner),
            _ => false,
        };
        (unsettled && owner.session != env.config.me).then_some(owner)
    }

    pub(crate) fn evaluate_claim_waiters(&mut self, env: &mut Env) {
        let Some(waiters) = self.calls.as_ref().and_then(|calls| calls.claim_waiters.as_ref())
        else {
            return;
        };
        let number = waiters.spec.run.number;
        let since = waiters.claim_lost_at;
        let found = self.claims.established().or_else(|| self.claims.owner());
        let found = found.filter(|c| c.run.number >= number && c.phase != Phase::Superseded);
        let run = found.map(|claim| claim.run);
        if found.is_none_or(|claim| !claim.is_established())
            && let Some(claimed) = self.unsettled_peer_claim(env)
        {
            // If the claim was given up or its session is gone, allow gossip the time to bring its outcome.
            let stopped = claimed.phase != Phase::Claimed || env.is_void(claimed);
            let stopped = stopped.then(|| since.unwrap_or(env.now.at));
            let due = stopped.map(|at| at + env.config.timing.convergence());
            if let Some(waiters) = &mut self.calls.get_or_insert_default().claim_waiters {
                waiters.claim_lost_at = stopped;
            }
            if due.is_none_or(|due| env.now.at < due) {
                return due.into_iter().for_each(|due| env.set_alarm(&self.name, due));
            }
        }
        let waiters = self.calls.as_mut().and_then(|calls| calls.claim_waiters.take());
        let Some(ClaimWaiters { spec, callers, .. }) = waiters else { return };
        let settling = self.local.as_deref_mut().filter(|local| local.is_settling());
        match (settling, run) {
            (Some(local), _) => local.callers.extend(callers),
            (None, Some(run)) => {
                let result = self.join_run(run, &spec.kind);
                env.reply_to_all(callers, result);
            }
            // The awaited claim led to no run. Keep its number, so as not to outrank a run on a disk (Rule 14).
            (None, None) => self.place(env, spec, callers),
        }
    }

    pub(super) fn wait_for_claim(
        &mut self,
        env: &mut Env,
        mut spec: Spec,
        claimed: RunId,
        callers: Vec<Caller>,
    ) {
        if callers.is_empty() {
            return;
        }
        spec.run.number = claimed.number;
        let new = ClaimWaiters { spec, callers: Vec::new(), claim_lost_at: None };
        self.calls.get_or_insert_default().claim_waiters.get_or_insert(new).callers.extend(callers);
        env.scheduler.dirty.insert(self.name.clone());
    }

    pub(crate) fn place(&mut self, env: &mut Env, spec: Spec, callers: Vec<Caller>) {
        if spec.has_seed() || matches!(callers[..], [Caller::Polled { .. }]) {
            env.balance.own_placements.add(env.now.at, env.config.timing.convergence());
            return self.claim_or_join(env, spec, callers);
        }
        let id = env.scheduler.next_start_id;
        env.scheduler.next_start_id += 1;
        let (tried, until) = (BTreeSet::new(), env.now.at);
        self.try_next_node(
            env,
            id,
            PendingStart { spec, callers, target: None, tried, refusal: None, deadline: until },
        );
    }

    fn try_next_node(&mut self, env: &mut Env, id: u64, mut placing: PendingStart) {
        let Some(target) = self.choose_node(env, &placing.spec, None, &placing.tried) else {
            let PendingStart { spec, callers, refusal, .. } = placing;
            // A target that timed out may have claimed the run anyway, and may be waiting for other nodes' disks.
            let run = spec.run;
            let has_run = |claim: &Claim| {
                claim.run == run && (claim.phase.holds_name() || claim.phase.is_terminal())
            };
            if self.claims.iter().any(has_run) {
                return self.wait_for_claim(env, spec, run, callers);
            }
            if self.may_wake_here(env, &spec, &callers) {
                return self.claim_or_join(env, spec, callers);
            }
            let refusal = refusal.unwrap_or_else(|| env.why_no_candidate(&spec, None));
            return env.reply_to_all(callers, Err(CallError::NoNode(refusal)));
        };
        if target == env.config.me {
            return self.claim_or_join(env, placing.spec, placing.callers);
        }
        env.send(&target, Message::Start { call: id, spec: placing.spec.clone() });
        placing.tried.insert(target.clone());
        (placing.target, placing.deadline) = (Some(target), env.now.at + REMOTE_START_TIMEOUT);
        self.calls.get_or_insert_default().starts.insert(id, placing);
        env.scheduler.remote_starts.insert(id, self.name.clone());
    }

    /// Handles a target's answer to a start request, or its timeout. Does nothing unless `is_from_target` holds.
    fn on_placement_result(
        &mut self,
        env: &mut Env,
        id: u64,
        is_from_target: impl Fn(&PendingStart) -> bool,
        result: Result<RunId, Refusal>,
    ) {
        let calls =
            self.calls.as_mut().filter(|calls| calls.starts.get(&id).is_some_and(is_from_target));
        let Some(placing) = calls.and_then(|calls| calls.starts.remove(&id)) else { return };
        env.scheduler.remote_starts.remove(&id);
        match result {
            Ok(run) => {
                // The caller's node keeps the spec too, so that one more copy survives a crash of the owner.
                if placing.spec.run == run {
                    self.learn_spec(env, placing.spec);
                }
                env.reply_to_all(placing.callers, Ok(run));
            }
            // Every other node would give the same answer.
            Err(Refusal::OtherKind(kind)) => {
                env.reply_to_all(placing.callers, Err(CallError::OtherKind(kind)));
            }
            Err(refusal) => {
                self.try_next_node(env, id, PendingStart { refusal: Some(refusal), ..placing });
            }
        }
    }

    /// Sends a start to another node if its target is unresponsive (Rule 36).
    fn redirect_start(&mut self, env: &mut Env, id: u64) {
        let Some(placing) = self.calls.as_ref().and_then(|calls| calls.starts.get(&id)) else {
            return;
        };
        let Some(target) = placing.target.clone().filter(|it| env.unresponsive.is_unresponsive(it))
        else {
            return;
        };
        let others = self.candidates(env, &placing.spec, None, &placing.tried);
        if others.iter().any(|node| env.is_responsive(node))
            && let Some(mut placing) =
                self.calls.as_mut().and_then(|calls| calls.starts.remove(&id))
        {
            env.scheduler.remote_starts.remove(&id);
            // The target may yet start the run, so it is asked again if all others refuse.
            placing.tried.remove(&target);
            self.try_next_node(env, id, placing);
        }
    }

    /// Whether a task that wakes from the store may be claimed here now, and then wait for a slot.
    fn may_wake_here(&self, env: &Env, spec: &Spec, callers: &[Caller]) -> bool {
        callers.iter().any(|caller| matches!(caller, Caller::Waking(_)))
            && env.health.blocked_by.is_none()
            && self.may_run_here(env, spec, None)
    }

    pub(crate) fn refusal_here(&self, env: &Env, spec: &Spec, version: Option<u32>) -> Refusal {
        if env.status.state == NodeState::Up && self.is_full_here(env, spec) {
            return Refusal::Full;
        }
        // If no other reason applies, this node is fenced.
        self.expected_refusal(env, &env.config.me, spec, version).unwrap_or(Refusal::NotUp)
    }

    pub(crate) fn choose_node(
        &mut self,
        env: &mut Env,
        spec: &Spec,
        state_version: Option<u32>,
        tried: &BTreeSet<SessionId>,
    ) -> Option<SessionId> {
        let mut candidates = self.candidates(env, spec, state_version, tried);
        // If only unresponsive nodes qualify, waiting for one is better than failing.
        if candidates.iter().any(|node| env.is_responsive(node)) {
            candidates.retain(|node| env.is_responsive(node));
        }
        let is_steady = |node: &Candidate<'_>| !env.unresponsive.has_just_recovered(node.session);
        if self.active_local().is_none() && candidates.iter().any(is_steady) {
            candidates.retain(is_steady);
        }
        // Only a drain gives a declared task to a node that would park it.
        if env.drain.is_none() && self.needs_declaring_node(env, spec) {
            candidates.retain(|node| node.declares(spec));
        }
        let is_spread = env.declares(spec);
        if is_spread {
            env.even_spread.keep_emptiest(spec, &mut candidates);
        }
        let chosen = env.config.strategy.choose(spec, &candidates)?.clone();
        if is_spread {
            env.even_spread.add(&spec.kind, &chosen);
        }
        let (now, late) = (env.now.at, env.config.timing.convergence());
        match env.members.entry(&chosen, now) {
            Some(peer) => peer.placements.add(now, late),
            None => env.balance.own_placements.add(now, late),
        }
        Some(chosen)
    }

    pub(crate) fn candidates<'a>(
        &self,
        env: &'a Env,
        spec: &Spec,
        state_version: Option<u32>,
        tried: &BTreeSet<SessionId>,
    ) -> Vec<Candidate<'a>> {
        let (now, late) = (env.now.at, env.config.timing.convergence());
        let mut candidates: Vec<Candidate<'_>> = env
            .members
            .iter()
            .filter(|(session, peer)| peer.is_up() && !tried.contains(*session))
            .filter(|(_, peer)| !self.is_peer_full(peer, spec))
            .filter_map(|(session, peer)| {
                let running =
                    peer.load.running.saturating_add(peer.placements.unreported(now, late));
                let load = Load { running, ..peer.load };
                Some(Candidate { session, record: peer.record.as_ref()?, load })
            })
            .filter(|candidate| self.can_run_on(candidate, spec, state_version))
            .filter(|candidate| {
                self.is_allowed_by_check(env, candidate.load.check, spec, state_version)
            })
            .collect();
        if self.may_take(env, spec, state_version) && !tried.contains(&env.config.me) {
            let load = env.load_now();
            // Count this node's recent placements as for peers, or all short tasks would stay on this node.
            let running = load.running.max(env.balance.own_placements.unreported(now, late));
            candidates.push(env.as_candidate(Load { running, ..load }));
        }
        if candidates.iter().any(|node| node.declares(spec)) {
            candidates.retain(|node| node.declares(spec));
        }
        candidates
    }

    pub(crate) fn on_start_request(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        call: u64,
        spec: Spec,
    ) {
        self.claim_or_join(env, spec, vec![Caller::Remote(from.clone(), call)]);
    }

    /// Claims a new run on this node, or joins a run that has appeared since the placement. A `Start` message can
    /// arrive late, and must not displace a run that began meanwhile.
    fn claim_or_join(&mut self, env: &mut Env, mut spec: Spec, callers: Vec<Caller>) {
        let here = self.local.as_deref_mut().filter(|t| !t.is_closed());
        if let Some(local) = here {
            let same = require_same_kind(&spec.kind, &local.spec.kind);
            if local.is_settling() && same.is_ok() {
                for caller in callers {
                    if !local.callers.contains(&caller) {
                        local.callers.push(caller);
                    }
                }
                return;
            }
            // An older run that has ended elsewhere is still active here. Refuse until that end arrives and stops it.
            let older = local.draft.run.number < spec.run.number;
            let result = match older {
                true => Err(CallError::NoNode(Refusal::Held(local.draft.epoch))),
                false => same.map(|()| local.draft.run),
            };
            return env.reply_to_all(callers, result);
        }
        if let Some(found) = self.unclaimed_found_run() {
            let result = require_same_kind(&spec.kind, &found.kind).map(|()| found.run);
            return env.reply_to_all(callers, result);
        }
        // The node that placed the run may have lacked the name's tombstone, and so chosen a run number that is taken.
        let retired = self.last_tombstone(env).filter(|it| it.run.number >= spec.run.number);
        if let Some(retired) = retired {
            // A late `Start` must not repeat its own run, which another node has finished meanwhile.
            if !retired.in_store && (!retired.is_expired() || retired.run == spec.run) {
                let result = require_same_kind(&spec.kind, &retired.kind).map(|()| retired.run);
                // Publish the end again, so that the node that placed the run learns of it.
                self.restore_end(env, &retired);
                return env.reply_to_all(callers, result);
            }
            spec.run.number = retired.run.number.saturating_add(1);
        }
        let current = self.claims.established().or_else(|| self.claims.owner());
        if let Some(owner) = current
            && owner.run.number >= spec.run.number
            && owner.phase != Phase::Superseded
        {
            let run = owner.run;
            if !owner.is_established() && self.unsettled_peer_claim(env).is_some() {
                return self.wait_for_claim(env, spec, run, callers);
            }
            let result = self.join_run(run, &spec.kind);
            return env.reply_to_all(callers, result);
        }
        let is_admitted = self.admit_name(env);
        if let Some(seed) =
            spec.context.as_mut().and_then(|it| it.seed.take()).filter(|_| is_admitted)
        {
            return self.claim_with_seed(env, spec, *seed, callers);
        }
        let refusal = match self.may_take(env, &spec, None) {
            _ if !is_admitted => Refusal::TooManyNames,
            true => {
                let is_quiet = matches!(callers[..], [Caller::Polled { is_quiet: true, .. }])
                    && self.may_start_quietly(env, &spec);
                let quiet_until = is_quiet.then(|| env.now.at + QUIET_PERIOD);
                self.claim_maybe_quiet(env, spec, (Cause::Start, Purpose::Run), quiet_until);
                self.edit_local(|local| local.callers.extend(callers));
                return self.ask_callers(env);
            }
            false if self.may_wake_here(env, &spec, &callers) => {
                self.claim(env, spec, Cause::Start, Purpose::Run);
                self.edit_local(|local| {
                    local.draft.mostly_waits = true;
                    local.callers.extend(callers);
                });
                return self.publish(env);
            }
            false => self.refusal_here(env, &spec, None),
        };
        let result = Err(CallError::NoNode(refusal));
        env.reply_to_all(callers, result);
    }

    pub(crate) fn answer_callers(&mut self, env: &mut Env, result: Result<RunId, CallError>) {
        self.edit_local(|local| env.reply_to_all(std::mem::take(&mut local.callers), result));
    }

    /// Claims a new run on this node, with the last state of the name's cancelled run.
    fn claim_with_seed(
        &mut self,
        env: &mut Env,
        spec: Spec,
        Seed { header, state }: Seed,
        callers: Vec<Caller>,
    ) {
        let purpose = match self.may_take(env, &spec, Some(header.state_version)) {
            true => Purpose::Run,
            false => Purpose::Custody,
        };
        self.claims.raise_epoch(header.position.epoch);
        self.claim(env, spec.clone(), Cause::Start, purpose);
        let header = Header {
            run: spec.run,
            writer: env.config.me.clone(),
            lineage: Vec::new(),
            start: None,
            wait: None,
            ended_wait: None,
            signals: None,
            children: None,
            more_handled: None,
            ..header
        };
        let targets = self.replica_targets(env);
        self.edit_local(|local| {
            local.callers.extend(callers);
            (local.draft.is_declared, local.draft.checkpointed) = (true, true);
            (local.prior.checkpointed, local.latest) = (true, Some(header.clone().into()));
        });
        self.publish(env);
        self.keep_checkpoint(env, &spec, header.clone(), state.clone(), None);
        self.replicate_now(env, targets, &header, &state);
        self.ask_callers(env);
    }
}

impl Machine {
    pub(crate) fn on_start_reply(
        &mut self,
        from: &SessionId,
        id: u64,
        result: Result<RunId, Refusal>,
    ) {
        let Some(name) = self.env.scheduler.remote_starts.get(&id).cloned() else { return };
        let is_asked = |placing: &PendingStart| placing.target.as_ref() == Some(from);
        self.update(&name, |task, env| task.on_placement_result(env, id, is_asked, result));
    }

    /// Sends the unanswered start requests of a gone or unreachable target to other nodes. If both the old and the new
    /// target claim a run, settling picks one.
    pub(crate) fn retry_starts_sent_to(&mut self, session: &SessionId) {
        self.retry_starts_where(|placing| placing.target.as_ref() == Some(session));
    }

    pub(crate) fn tick_starts(&mut self) {
        let now = self.env.now.at;
        // A start takes four messages, and each can wait in an overloaded cluster (Rule 37).
        let slack = self.env.members.lag() * 4;
        self.retry_starts_where(|placing| now >= placing.deadline + slack);
        for (id, name) in self.env.scheduler.remote_starts.clone() {
            self.update(&name, |task, env| task.redirect_start(env, id));
        }
    }

    fn retry_starts_where(&mut self, is_lost: impl Fn(&PendingStart) -> bool) {
        for (id, name) in self.env.scheduler.remote_starts.clone() {
            self.update(&name, |task, env| {
                task.on_placement_result(env, id, &is_lost, Err(Refusal::NoAnswer));
            });
        }
    }
}

impl Env {
    fn is_responsive(&self, node: &Candidate<'_>) -> bool {
        !self.unresponsive.is_unresponsive(node.session)
    }

    pub(crate) fn why_no_candidate(&self, spec: &Spec, version: Option<u32>) -> Refusal {
        let suits = |session, record| {
            Candidate { session, record, load: Load::default() }.can_run(spec, version)
        };
        let state = match self.fencing.is_fenced(self.config.mode_of(&spec.kind)) {
            true => NodeState::Fencing,
            false => self.status.state,
        };
        // If this node has not passed its readiness check, report that, not a lack of capacity (Rule 45).
        let state = if self.boot.check == CheckState::Passed { state } else { NodeState::Joining };
        let me = suits(&self.config.me, &self.config.record).then_some(state);
        let peers = || self.members.iter().filter(|(_, peer)| peer.gone.is_none());
        let able = peers().filter(|(session, peer)| {
            peer.record.as_ref().is_some_and(|record| suits(session, record))
        });
        let state_of =
            |peer: &Peer| if peer.passed_readiness() { peer.state } else { NodeState::Joining };
        let states: Vec<NodeState> = able.map(|(_, peer)| state_of(peer)).chain(me).collect();
        let unknown = peers().any(|(_, peer)| peer.record.is_none());
        match states.as_slice() {
            [] if !unknown => self.why_unsuited(spec, version),
            states if states.contains(&NodeState::Up) => Refusal::Full,
            _ => Refusal::NotUp,
        }
    }

    fn why_unsuited(&self, spec: &Spec, version: Option<u32>) -> Refusal {
        let live = self.members.iter().filter(|(_, peer)| peer.gone.is_none());
        let mut records =
            live.filter_map(|(_, peer)| peer.record.as_ref()).chain([&self.config.record]);
        let reads = |versions: &Versions| version.is_none_or(|version| versions.reads(version));
        match records.any(|record| record.kinds.get(&spec.kind).is_some_and(reads)) {
            true => Refusal::Excluded,
            false => Refusal::Incompatible,
        }
    }

    pub(crate) fn reply_to_all(&mut self, callers: Vec<Caller>, result: Result<RunId, CallError>) {
        callers.into_iter().for_each(|caller| self.reply_to(caller, result.clone()));
    }

    pub(crate) fn reply_to(&mut self, caller: Caller, result: Result<RunId, CallError>) {
        match caller {
            Caller::Here(call) | Caller::Waking(call) | Caller::Polled { call, .. } => {
                self.out.replies.push((call, result));
            }
            Caller::Remote(session, call) => {
                let result = result.map_err(|error| match error {
                    CallError::NoNode(refusal) => refusal,
                    CallError::OtherKind(kind) => Refusal::OtherKind(kind),
                    _ => Refusal::NotUp,
                });
                self.send(&session, Message::StartReply { call, result });
            }
        }
    }
}
