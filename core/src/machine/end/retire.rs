//! Retirement (Rule 32): a run leaves gossip, and each node keeps only a tombstone, a compact record of the run.

use std::time::Duration;

use bytes::Bytes;

use crate::archive::{Body, Tombstone};
use crate::claim::{Claim, Phase};
use crate::ids::{Name, RunId};
use crate::interface::Action;
use crate::limits;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine, MachineConfig};
use crate::mode::Mode;
use crate::record::NodeState;
use crate::time::Time;

/// The tombstone of a store's run keeps an output of up to this many bytes, so that the nodes can
/// store it again after a database failover.
pub(crate) const MAX_CACHED_OUTPUT: usize = 1024;
/// A child's tombstone keeps args of up to this many bytes, by which a fan-out finds the child.
const MAX_CHILD_ARGS: usize = 512;

/// The most ends that a publisher keeps before it retires the oldest. A drain has to pass each of them on.
const MAX_UNRETIRED_ENDS: usize = 256;
/// An end retires at this age at the latest. Its tombstone states its retention, while 0.5.0 would drop the whole end
/// after an hour, in a long deploy or a rollback.
const MAX_UNRETIRED_AGE: Duration = Duration::from_secs(1800);
/// The most ends that begin to retire in one tick. Each costs every node a write.
const RETIREMENTS_PER_TICK: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetireStage {
    /// The end has been due for retirement since this time, because this node publishes too many newer ends.
    Due(Time),
    /// The output was requested from the checkpoint store at this time.
    LoadingOutput(Time),
    /// The last state has this many bytes, too many for a tombstone, so the end is not retired until it expires.
    TooLarge(usize),
    /// This node has too many such states, so the end is retired without its own.
    Evicted,
}

/// The last contribution of this task to the counts and lists in [`Env`], so that [`Task::update_end_counts`] can correct them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EndAccounting {
    is_ended: bool,
    unretired_since: Option<Time>,
    /// The time of the failure and the size of its state, in [`RetireStage::TooLarge`].
    large_failure: Option<(Time, usize)>,
}

impl Task {
    /// Whether the store records the task once it has left gossip.
    pub(crate) fn is_in_store(&self, env: &Env) -> bool {
        let is_external = match (self.local.as_deref(), &self.spec) {
            (Some(local), _) if local.draft.terms.mode == Mode::External => true,
            // This node runs the task in another mode, so the store has no row for it until it is imported.
            (Some(_), _) => false,
            (_, Some(spec)) => env.config.mode_of(&spec.kind) == Mode::External,
            (_, None) => false,
        };
        env.config.uses_store() && is_external
    }

    pub(crate) fn update_end_counts(&mut self, env: &mut Env) {
        let has_end = self.claims.ended().is_some() || self.claims.is_empty() && self.end.is_some();
        let is_unretired = self.end_copies().is_some()
            && self.rare.retiring.is_none()
            && !self.is_in_store(env)
            && !self.is_failed_with_undos()
            && !self.has_declared_end(env);
        let counted = EndAccounting {
            is_ended: has_end && self.active_local().is_none(),
            unretired_since: self.published_end_at().filter(|_| is_unretired),
            large_failure: match self.rare.retiring {
                Some(RetireStage::TooLarge(len)) => self.published_end_at().map(|at| (at, len)),
                _ => None,
            },
        };
        let before = std::mem::replace(&mut self.end_accounting, counted);
        env.known.ended_count =
            env.known.ended_count + usize::from(counted.is_ended) - usize::from(before.is_ended);
        if before.large_failure != counted.large_failure {
            let large = &mut env.retired.large_failures;
            large.update(&self.name, before.large_failure, counted.large_failure);
        }
        if before.unretired_since != counted.unretired_since {
            if let Some(at) = before.unretired_since {
                env.retired.unretired_ends.remove(&(at, self.name.clone()));
            }
            env.retired
                .unretired_ends
                .extend(counted.unretired_since.map(|at| (at, self.name.clone())));
        }
    }

    pub(crate) fn published_end_at(&self) -> Option<Time> {
        let (local, end) = (self.local.as_deref()?, self.end.as_deref()?);
        let publishes = local.is_closed() && local.phase().is_terminal();
        (publishes && local.draft.run == end.claim.run).then_some(end.ended_at)
    }

    pub(crate) fn retire_if_due(&mut self, env: &mut Env) {
        let Some(at) = self.published_end_at() else { return self.rare.retiring = None };
        let in_store = self.is_in_store(env);
        if !(in_store || self.rare.retiring.is_some()) || !env.may_retire() {
            return;
        }
        let (now, timeout) = (env.now.at, env.config.timing.convergence());
        if !self.is_ready_to_retire(env) {
            return env.set_alarm_in(&self.name, env.config.timing.silence_floor);
        }
        let Some(end) = self.end.as_deref() else { return };
        let is_expired = now.since(at) >= self.retention(env) || end.claim.output_expired;
        let due = match self.rare.retiring {
            None if in_store => at + env.retire_delay(),
            _ if is_expired => now,
            // A replica may still send the output.
            Some(RetireStage::Due(since)) if end.lacks_output => since + timeout * 2,
            Some(RetireStage::LoadingOutput(since)) => since + timeout,
            Some(RetireStage::TooLarge(_)) => return,
            _ => now,
        };
        if now < due {
            env.set_alarm(&self.name, due);
        } else if is_expired
            || end.lacks_output
            || self.rare.retiring == Some(RetireStage::Evicted)
            || (in_store && end.claim.phase != Phase::Finished)
        {
            self.retire_end(env, None);
        } else {
            env.push(Action::LoadEnd { name: self.name.clone(), run: end.claim.run });
            self.rare.retiring = Some(RetireStage::LoadingOutput(now));
            env.set_alarm_in(&self.name, timeout);
        }
    }

    /// Whether no other claim still needs this node's end. Gossip shows the claims of a dead session to each node that
    /// joins, and only a published end stops that node from resuming the run. So such a claim delays the retirement
    /// until its session is forgotten.
    fn is_ready_to_retire(&self, env: &Env) -> bool {
        let Some(mine) = self.claims.get(&env.config.me) else { return false };
        let is_settled = |claim: &Claim| match claim.phase {
            Phase::Superseded => true,
            _ if claim.session == mine.session || env.is_forgotten(&claim.session) => true,
            _ if claim.run > mine.run => false,
            // A node that misses the tombstone would see only this failure, without its state.
            Phase::Failed
                if claim.run == mine.run && env.is_void(claim) && self.is_in_store(env) =>
            {
                false
            }
            Phase::Finished | Phase::Failed | Phase::Cancelled => {
                claim.phase == mine.phase && claim.epoch <= mine.epoch || mine.outranks(claim)
            }
            _ if claim.phase.holds_name() || env.is_void(claim) => false,
            _ => !claim.outranks(mine) || self.is_in_store(env),
        };
        self.calls.is_none()
            && self.rare.pending_branch.is_none()
            && self.claims.iter().all(is_settled)
    }

    pub(crate) fn on_loaded_for_retirement(
        &mut self,
        env: &mut Env,
        run: RunId,
        output: Option<Bytes>,
    ) {
        let is_awaited = matches!(self.rare.retiring, Some(RetireStage::LoadingOutput(_)))
            && self.published_end_at().is_some()
            && self.end.as_deref().is_some_and(|end| end.claim.run == run);
        if !(is_awaited && env.may_retire() && self.is_ready_to_retire(env)) {
            return;
        }
        match output {
            output if self.is_in_store(env) => {
                self.retire_end(env, output.filter(|it| it.len() <= MAX_CACHED_OUTPUT));
            }
            Some(state) if state.len() > limits::OUTPUT => {
                self.rare.retiring = Some(RetireStage::TooLarge(state.len()));
            }
            output => self.retire_end(env, output),
        }
    }

    fn retire_end(&mut self, env: &mut Env, output: Option<Bytes>) {
        let (Some(at), Some(mut tombstone)) = (self.published_end_at(), self.make_tombstone(env))
        else {
            return;
        };
        tombstone.age = env.now.at.since(at);
        if let Some(body) = &mut tombstone.body {
            body.output = output;
        }
        self.retire(env, tombstone);
    }

    /// A tombstone for this node's claim, with an age of zero and without an output.
    pub(crate) fn make_tombstone(&self, env: &Env) -> Option<Tombstone> {
        let local = self.local.as_deref()?;
        let (claim, in_store) = (local.claim(), self.is_in_store(env));
        let is_deleted = claim.is_deletion();
        let last = self.rare.last_progress.as_deref().filter(|(run, _)| *run == claim.run);
        let progress = last.map(|(_, progress)| progress.clone());
        let progress = progress.or_else(|| local.latest.as_deref()?.progress.clone());
        let context = local.spec.context.clone().filter(|_| !in_store);
        let end = self.end.as_deref().filter(|end| end.claim.run == claim.run);
        let record = end.and_then(|end| end.flow_record.clone());
        let mut body = Body { note: claim.note, progress, context, record, ..Body::default() };
        let can_be_retried = claim.phase == Phase::Failed && !in_store;
        if can_be_retried {
            (body.args, body.nodes) = (local.spec.args.clone(), local.spec.nodes.clone());
        }
        let pinned = !in_store && !claim.output_expired && env.has_living_parent(&self.name);
        if pinned && local.spec.args.len() <= MAX_CHILD_ARGS {
            body.args = local.spec.args.clone();
        }
        let retention = match self.retention_of_failure(env).filter(|_| can_be_retried) {
            _ if is_deleted => Duration::ZERO,
            Some(of_failure) => of_failure,
            None => env.retention_of(&local.spec.kind),
        };
        let highest = self.claims.highest_epoch().filter(|_| !can_be_retried);
        Some(Tombstone {
            name: claim.name,
            run: claim.run,
            kind: local.spec.kind.clone(),
            phase: claim.phase,
            epoch: highest.unwrap_or(claim.epoch),
            session: claim.session,
            age: Duration::ZERO,
            retention,
            checkpointed: claim.checkpointed,
            pinned,
            in_store,
            was_quiet: local.is_quiet(),
            is_closed_actor: !is_deleted
                && !in_store
                && env.config.actor_kinds.contains(&local.spec.kind),
            is_resolved: false,
            body: (!claim.output_expired).then_some(body),
        })
    }

    /// Makes all nodes replace a run by its tombstone. This node must have no active claim on the task.
    pub(crate) fn retire(&mut self, env: &mut Env, tombstone: Tombstone) {
        debug_assert!(self.active_local().is_none() && tombstone.has_valid_phase());
        let is_refused = !env.archive(&tombstone) && env.tombstone(&self.name).is_none();
        if is_refused && tombstone.is_open_failure() && tombstone.age < tombstone.retention {
            // It is older than failures that the archive has evicted.
            env.note_evicted_failures(1, self.name.clone());
        }
        env.store_archive();
        self.purge_retired(env, &tombstone);
        env.announce_retired(tombstone);
    }

    fn on_tombstone(&mut self, env: &mut Env, tombstone: &Tombstone) {
        let is_stale =
            |session| self.claims.get(session).is_some_and(|it| tombstone.covers_claim(it));
        if self.active_local().is_none() || !is_stale(&env.config.me) {
            return self.purge_retired(env, tombstone);
        }
        if self.has_stale_sleep_tombstone(env) {
            env.scheduler.dirty.insert(self.name.clone());
        }
        // If a store records the task, it stops this node's outdated run, so nothing is done here.
        if !tombstone.in_store {
            self.restore_end(env, tombstone);
            self.purge_when_stopped = true;
        }
    }

    /// Completes [`Task::on_tombstone`] once this node has stopped running the retired run.
    pub(crate) fn purge_if_stopped(&mut self, env: &mut Env) {
        if self.active_local().is_none()
            && std::mem::take(&mut self.purge_when_stopped)
            && let Some(tombstone) = env.tombstone(&self.name)
        {
            self.purge_retired(env, &tombstone);
        }
    }

    /// Whether the name has continued past a tombstone, by a later run or a retry.
    pub(crate) fn has_continued_past_tombstone(&self, tombstone: &Tombstone) -> bool {
        self.claims.iter().any(|claim| claim.is_established() && !tombstone.covers_claim(claim))
    }

    fn purge_retired(&mut self, env: &mut Env, tombstone: &Tombstone) {
        let covered = self.claims.iter().filter(|claim| tombstone.covers_claim(claim));
        for session in covered.map(|claim| claim.session.clone()).collect::<Vec<_>>() {
            if let Some(claim) = env.known.claims.remove(&mut self.claims, &session) {
                env.relay_tombstone(tombstone, &claim);
                env.isolated_retries.forget_claim(&claim);
            }
            if let Some(local) = self.local.take_if(|_| session == env.config.me) {
                env.own_claims.held.remove(local.draft.number);
                // Retract the claim, unless the run ended without ever being in gossip. A run that goes to sleep needs
                // the retraction even then, to free its slot.
                if !(local.is_quiet() && local.phase().is_terminal()) {
                    env.retract_later(&self.name);
                }
            }
        }
        let runs =
            self.branches.keys().copied().chain(self.end.as_deref().map(|end| end.claim.run));
        let mut runs: Vec<RunId> = runs.chain(self.found_run()).collect();
        runs.retain(|run| self.is_retired(tombstone, *run));
        runs.dedup();
        if self.found_run().is_some_and(|run| runs.contains(&run)) {
            self.report_late_state(env);
        }
        for run in runs {
            self.branches.remove(&run);
            self.rare.replaced_runs.remove(&run);
            if self.end.as_deref().is_some_and(|end| end.claim.run == run) {
                self.drop_end(env);
            }
            if self.found_run() == Some(run) {
                self.drop_found_run(env);
                env.push(Action::OwnerChanged { name: self.name.clone(), claim: None });
                self.reported_owner = None;
            }
            self.discard_run(env, run);
        }
        if !self.is_in_use() {
            (
                self.rare.pending_branch,
                self.rare.drain_copy,
                self.rare.reconcile_at,
                self.rare.reconciled_writers,
            ) = (None, None, None, None);
            env.cancel_alarm(&self.name);
            env.scheduler.waiting_for_slot.remove(&self.name);
            env.ballots.forget(&self.name);
            self.forget_if_retired(env, tombstone);
        }
        env.scheduler.dirty.insert(self.name.clone());
    }

    fn is_retired(&self, tombstone: &Tombstone, run: RunId) -> bool {
        let is_above = |epoch| epoch > tombstone.epoch;
        let end = self.end.as_deref().filter(|end| end.claim.run == run);
        let may_continue = tombstone.in_store || tombstone.phase == Phase::Failed;
        let has_continued = run == tombstone.run
            && may_continue
            && self.checkpoints(run).any(|header| is_above(header.position.epoch));
        tombstone.includes_run(run)
            && !has_continued
            && end.is_none_or(|end| tombstone.covers_claim(&end.claim))
            && self.claims.iter().all(|claim| claim.run != run)
    }

    /// Forgets the spec, the command and the epoch of a name that is not in use, unless they are
    /// of a later run than the tombstone's. Returns whether they were forgotten.
    pub(super) fn forget_if_retired(&mut self, env: &mut Env, tombstone: &Tombstone) -> bool {
        let runs = [self.spec.as_ref().map(|it| it.run), self.command.as_deref().map(|it| it.run)];
        let is_retired = runs
            .iter()
            .flatten()
            .all(|run| run.number <= tombstone.run.number && !tombstone.was_quiet_before(*run));
        if is_retired {
            // Clear the spec first, so that `forget` does not retract it: it is retracted later, with the claim.
            self.spec = None;
            self.forget(env);
        }
        is_retired
    }
}

impl MachineConfig {
    /// How far the number of names may exceed `max_names`, counting only ended runs that are not retired yet.
    pub(crate) fn max_ended_names(&self) -> usize {
        self.max_names.max(MAX_UNRETIRED_ENDS * 16)
    }
}

impl Env {
    /// Whether runs may leave gossip now. A peer gets no tombstones until its record has arrived.
    pub(crate) fn may_retire(&self) -> bool {
        let is_member =
            matches!(self.status.state, NodeState::Up | NodeState::Cordoned | NodeState::Draining);
        is_member && self.members.has_all_records()
    }

    /// How long the end of a store's run waits before it is retired, so that callers get its output from memory.
    fn retire_delay(&self) -> Duration {
        let is_crowded = self.known.name_count >= self.config.max_names / 2;
        if is_crowded || self.drain.is_some() {
            Duration::ZERO
        } else {
            self.config.timing.convergence()
        }
    }

    /// Whether one more name fits beside `count` names. Ended names, soon to be retired, have their own allowance.
    pub(crate) fn has_name_capacity(&self, count: usize) -> bool {
        let limit = self.config.max_names;
        count < limit || count < limit.saturating_add(self.exempt_name_count())
    }

    pub(crate) fn exempt_name_count(&self) -> usize {
        self.known.ended_count.min(self.config.max_ended_names())
    }

    /// Retracts a claim and its spec after the tombstone has had time to arrive. A peer that saw
    /// the retraction first would forget the name for a moment.
    fn retract_later(&mut self, name: &Name) {
        let due = self.now.at + self.config.timing.gossip_interval;
        self.retired.retractions.push_back((due, name.clone()));
    }
}

impl Machine {
    pub(crate) fn on_tombstones(&mut self, tombstones: Vec<Tombstone>) {
        let mut known = Vec::new();
        for tombstone in tombstones.into_iter().filter(Tombstone::has_valid_phase) {
            let task = self.tasks.get(&tombstone.name);
            let is_new = !task.is_some_and(|task| task.has_continued_past_tombstone(&tombstone))
                && self.env.archive(&tombstone);
            let is_repeated = || {
                self.env
                    .tombstone(&tombstone.name)
                    .is_some_and(|it| it.run.uuid == tombstone.run.uuid)
            };
            if tombstone.was_quiet && (is_new || !is_repeated()) {
                self.env.push(Action::QuietRunRetired(Box::new(tombstone.clone())));
            }
            if task.is_some() {
                known.push(tombstone);
            } else if is_new && self.env.has_children(&tombstone.name) {
                self.env.scheduler.dirty.insert(tombstone.name);
            }
        }
        // Write the tombstones to the disk before deleting the runs that they replace.
        self.env.store_archive();
        for tombstone in known {
            self.update(&tombstone.name, |task, env| task.on_tombstone(env, &tombstone));
        }
    }

    pub(crate) fn tick_retirement(&mut self) {
        let (now, drains) = (self.env.now.at, self.env.drain.is_some());
        while self.env.retired.retractions.front().is_some_and(|(due, _)| *due <= now || drains)
            && let Some((_, name)) = self.env.retired.retractions.pop_front()
        {
            if self.tasks.local(&name).is_none_or(Local::is_quiet) {
                self.env.push(Action::RetractClaim(name.clone()));
                self.env.push(Action::RetractSpec(name));
            }
        }
        let may_retire = self.env.may_retire();
        let has_resumed = !std::mem::replace(&mut self.env.retired.could_retire, may_retire);
        if !may_retire {
            return;
        }
        if has_resumed {
            let own = self.env.known.claims.names_of(&self.env.config.me);
            self.env.scheduler.deferred.extend(own);
        }
        let kept = MAX_UNRETIRED_ENDS.min(self.env.config.max_names / 20);
        let unretired = &self.env.retired.unretired_ends;
        let surplus = unretired.len().saturating_sub(kept);
        // Age alone retires no end whose output may be on an absent node, and no child that a parent may look for.
        let loses_nothing = |name: &Name| {
            let end = self.tasks.get(name).and_then(|task| task.end.as_deref());
            end.is_some_and(|end| !end.lacks_output) && !self.env.has_living_parent(name)
        };
        let old = unretired.iter().skip(surplus);
        let old = old.take_while(|(at, _)| now.since(*at) >= MAX_UNRETIRED_AGE);
        let due = unretired.iter().take(surplus).chain(old.filter(|(_, name)| loses_nothing(name)));
        for name in Vec::from_iter(due.take(RETIREMENTS_PER_TICK).map(|(_, name)| name.clone())) {
            self.update(&name, |task, _| task.rare.retiring = Some(RetireStage::Due(now)));
            self.env.scheduler.dirty.insert(name);
        }
        self.limit_large_failures();
    }
}
