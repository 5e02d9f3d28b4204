//! Settling: before a task starts, its claimant makes sure that no peer runs or claims it too (Rule 13).
//!
//! `Task::claim` publishes a claim, and asks all live peers in parallel. `Task::evaluate_settling` withdraws the claim
//! if a better one appears. The claim is settled when all peers have answered or, normally, once gossip has had time to
//! reach all nodes. Slow peers extend that wait up to `alone_after`, and a takeover by an isolated node waits longer
//! still. A new run needs the answers of a majority (Rule 51). For a new name, the [`witnesses`] may answer for all peers.

use std::collections::BTreeSet;

use super::start::require_same_kind;
use super::witnesses;
use crate::branch::{Position, higher_floor};
use crate::claim::{Claim, Phase, Spec};
use crate::ids::{RunId, SessionId};
use crate::interface::{Action, CallError, Cause};
use crate::lease::Epoch;
use crate::limits;
use crate::machine::activity::{Activity, Settling};
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::local::{Arrival, Caller, Local, PeerCopy, PriorState, Purpose};
use crate::machine::phases::{FinalPhase, StoppedPhase};
use crate::machine::task::Task;
use crate::machine::{Env, MAX_FORGOTTEN, Machine, TICK_INTERVAL};
use crate::message::{Answer, NameHistory, Verdict};
use crate::planted::{Bug, planted};
use crate::time::Time;

impl Task {
    /// Publishes a claim with an epoch above all that were seen for the name, and asks the peers about it.
    pub(crate) fn claim(&mut self, env: &mut Env, spec: Spec, cause: Cause, purpose: Purpose) {
        self.claim_maybe_quiet(env, spec, (cause, purpose), None);
    }

    /// Like [`Self::claim`], but if `quiet_until` is set, the claim stays out of gossip until that time (Rule 30).
    pub(super) fn claim_maybe_quiet(
        &mut self,
        env: &mut Env,
        spec: Spec,
        (cause, purpose): (Cause, Purpose),
        quiet_until: Option<Time>,
    ) {
        let witnesses = match quiet_until {
            Some(_) => Some(Default::default()),
            None => (cause == Cause::Start).then(|| self.witnesses(env, &spec)).flatten(),
        };
        let top = self.claims.highest_of(spec.run);
        let mut prior = self.prior_state(spec.run, top);
        let (arrival, strikes, deaths);
        match self.local.as_deref().filter(|old| old.draft.run == spec.run) {
            // A claim that only raises the epoch of a settling claim continues the same attempt.
            Some(old) if old.is_settling() => {
                (prior.epoch, prior.needs_crash_report) =
                    (old.prior.epoch, old.prior.needs_crash_report);
                arrival = Arrival { cause, purpose, ..old.arrival.clone() };
                (strikes, deaths) = (old.draft.strikes, old.draft.deaths.clone());
            }
            old => {
                // If the task was only paused or parked here, keep the epoch under which it last ran elsewhere.
                let kept = old.filter(|old| matches!(old.activity, Activity::Kept(_)));
                prior.epoch = kept.and_then(|old| old.prior.epoch).or(prior.epoch);
                prior.needs_crash_report = is_takeover(cause) && !self.has_witnessed_step(env);
                arrival = self.arrival(env, spec.run, cause, purpose);
                (strikes, deaths) = self.deaths_for_claim(env, &spec, cause);
            }
        }
        let draft = Claim {
            name: self.name.clone(),
            session: env.config.me.clone(),
            number: env.next_claim_number(),
            version: 0,
            run: spec.run,
            epoch: self.next_epoch(env),
            phase: (),
            terms: env.config.takeover_terms(&spec.kind),
            replicas: prior.replicas.clone(),
            floor: prior.floor.clone(),
            checkpointed: prior.checkpointed,
            strikes,
            deaths: deaths.with_isolated_retry(purpose == Purpose::IsolatedRetry),
            note: top
                .filter(|_| cause != Cause::Unparked)
                .map(Claim::failed_undo_note)
                .unwrap_or_default(),
            parked_at_version: top.map_or(0, |top| top.parked_at_version),
            output_expired: false,
            release_reported: false,
            is_waiting: false,
            mostly_waits: self.mostly_waits(spec.run),
            state_lost: arrival.keep_as.is_some() && top.is_some_and(|top| top.state_lost),
            interrupted_step: self.last_interrupted_step(spec.run),
            unreadable_by: top.and_then(|top| top.unreadable_by.clone()),
            failed_attempts: top
                .filter(|top| top.session == env.config.me)
                .and_then(|top| top.failed_attempts.clone())
                .or_else(|| self.last_backoff(spec.run)),
            retried_epoch: self.last_retried_epoch(spec.run),
            is_declared: top.is_some_and(|top| top.is_declared) || env.declares(&spec),
        };
        let until = env.now.at + env.answer_timeout(env.config.timing.convergence());
        let (asked, awaited, name_history) =
            (BTreeSet::new(), BTreeSet::new(), NameHistory::Unknown);
        let ask_all_at =
            witnesses.is_some().then(|| until.min(env.now.at + witnesses::WITNESS_TIMEOUT));
        let activity = Activity::Settling(Box::new(Settling {
            ask_all_at,
            asked,
            awaited,
            has_answer: false,
            has_rival: false,
            claimed_at: env.now.at,
            name_history,
            until,
        }));
        self.set_spec(spec.clone());
        self.replace_local(
            env,
            Local { prior, quiet_until, ..Local::new(draft, spec, activity, arrival) },
        );
        let mut ask = witnesses.unwrap_or_else(|| env.members.peers_to_ask().cloned().collect());
        ask.extend(self.rare.askers.iter().cloned());
        if planted(Bug::Unsettled) || planted(Bug::TwoVotes) {
            ask.clear();
        }
        self.ask_peers(env, ask);
        env.set_alarm(&self.name, until);
    }

    /// Claims this node's run again under a new epoch, because no epoch may start twice.
    pub(crate) fn claim_again(&mut self, env: &mut Env, cause: Cause, purpose: Purpose) {
        if let Some(local) = &self.local {
            self.claim(env, local.spec.clone(), cause, purpose);
        }
    }

    /// Replaces this node's claim by `local`, and publishes it. Waiting callers move to the new claim.
    pub(crate) fn replace_local(&mut self, env: &mut Env, mut local: Local) {
        if let Some(old) = self.local.take() {
            env.own_claims.held.remove(old.draft.number);
            local.callers.extend(old.callers);
        }
        if !local.is_quiet() {
            env.push(Action::PublishSpec(local.spec.clone()));
        }
        self.local = Some(Box::new(local));
        self.republish_command(env);
        self.publish(env);
    }

    /// Determines the previous owner of a run that is being claimed, and whether the run must stay paused or parked.
    fn arrival(&self, env: &Env, run: RunId, cause: Cause, purpose: Purpose) -> Arrival {
        let top = self.claims.highest_of(run).filter(|_| cause != Cause::Unparked);
        let keep = top.and_then(|top| StoppedPhase::if_awaiting_resume(&top.phase));
        // If this claim follows an accepted handover offer, the offer supplies the previous owner and the phase.
        let accepted =
            self.local.as_deref().filter(|old| matches!(old.activity, Activity::Incoming { .. }));
        let offer = accepted.map(|old| &old.arrival);
        Arrival {
            keep_as: keep.or_else(|| offer?.keep_as.clone()),
            from: offer
                .and_then(|offer| offer.from.clone())
                .or_else(|| self.previous_owner(env, run, cause)),
            was_state_lost: top.is_some_and(|top| top.state_lost),
            ..Arrival::new(cause, purpose)
        }
    }

    /// Returns an epoch above all that were seen for the name. If no claim is known, the epoch is at least the Unix
    /// time in seconds, because later owners may have used epochs that no checkpoint shows (Rule 10).
    pub(crate) fn next_epoch(&self, env: &Env) -> Epoch {
        // `Claims::highest_epoch` also covers the epochs of all local checkpoints.
        let retired = env.tombstone(&self.name).map(|tombstone| tombstone.epoch);
        let above = self.claims.highest_epoch().max(retired).map_or(Epoch(1), Epoch::next);
        match self.claims.highest() {
            Some(top) if planted(Bug::EpochReused) => top.epoch,
            Some(_) => above,
            None if planted(Bug::EpochNotFloored) => above,
            None => above.max(env.config.epoch_floor.unwrap_or(Epoch(env.now.unix_secs()))),
        }
    }

    /// The run's last owner, unless that was this node. An offer accepted here but never started does not count.
    fn previous_owner(&self, env: &Env, run: RunId, cause: Cause) -> Option<SessionId> {
        let mine = self.local.as_deref().filter(|local| local.draft.run == run);
        let ran_here = mine.is_some_and(|local| local.loop_state.start_epoch.is_some());
        let counts =
            |claim: &&Claim| claim.run == run && (ran_here || claim.session != env.config.me);
        // In a crash takeover, skip a live node that accepted the dead owner's offer and then released the task.
        let has_released =
            |claim: &Claim| cause == Cause::Crash && claim.phase.is_free() && !env.is_void(claim);
        let last = self
            .claims
            .iter()
            .filter(counts)
            .filter(|claim| !has_released(claim))
            .max_by(|a, b| a.order(b))?;
        Some(last.session.clone()).filter(|last| *last != env.config.me)
    }

    fn prior_state(&self, run: RunId, top: Option<&Claim>) -> PriorState {
        let Some(top) = top else {
            let held = self.branches.get(&run);
            let held = held.is_some_and(|branches| !branches.is_empty());
            let found = self.found_on_disk.as_deref();
            let on_disk = found.filter(|found| found.spec.run == run);
            // A peer that has reported a checkpoint counts, even if it is gone by now.
            let replicas = found.map(|found| found.holders(run)).unwrap_or_default();
            let checkpointed =
                on_disk.is_some_and(|found| held || found.is_damaged()) || !replicas.is_empty();
            let floor = on_disk.and_then(|found| found.floor.clone());
            return PriorState { checkpointed, replicas, floor, ..PriorState::default() };
        };
        // The claims of one run can know different things about its state, so merge what all of them know.
        let same = || self.claims.iter().filter(|claim| claim.run == top.run);
        let mut replicas = top.replicas.clone();
        for claim in same() {
            let source = matches!(claim.phase, Phase::Transferred { .. } | Phase::Released);
            for node in claim.replicas.iter().chain(source.then_some(&claim.session.node)) {
                if !replicas.contains(node) && replicas.len() < limits::PER_NAME {
                    replicas.push(node.clone());
                }
            }
        }
        PriorState {
            replicas,
            floor: same().map(|claim| claim.floor.clone()).fold(None, higher_floor),
            checkpointed: same().any(|claim| claim.checkpointed),
            session: Some(top.session.clone()),
            epoch: Some(top.epoch),
            ..PriorState::default()
        }
    }

    fn ask_peers(&mut self, env: &mut Env, sessions: impl IntoIterator<Item = SessionId>) {
        let Some(local) = &mut self.local else { return };
        let Activity::Settling(settling) = &mut local.activity else { return };
        let is_present =
            |session: &SessionId| *session != env.config.me && !env.members.is_gone(session);
        let new =
            sessions.into_iter().filter(|s| is_present(s) && settling.asked.insert(s.clone()));
        let new: Vec<SessionId> = new.collect();
        settling.awaited.extend(new.iter().cloned());
        if settling.awaited.is_empty() {
            env.scheduler.dirty.insert(self.name.clone());
        }
        new.into_iter().for_each(|to| env.out.ask(to, local));
    }

    /// Asks the callers' nodes in addition to the witnesses, because those nodes look up the name next.
    pub(super) fn ask_callers(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if !matches!(&local.activity, Activity::Settling(settling) if settling.ask_all_at.is_some())
        {
            return;
        }
        let nodes = local.callers.iter().filter_map(|caller| match caller {
            Caller::Remote(session, _) => Some(session.clone()),
            Caller::Here(_) | Caller::Waking(_) | Caller::Polled { .. } => None,
        });
        self.ask_peers(env, nodes.collect::<Vec<_>>());
    }

    /// Asks all peers, because the witnesses cannot settle the claim alone. The timeout starts again.
    pub(crate) fn ask_all_peers(&mut self, env: &mut Env) {
        if let Some(Activity::Settling(settling)) =
            self.local.as_deref_mut().map(|it| &mut it.activity)
            && settling.ask_all_at.take().is_some()
        {
            let all: Vec<SessionId> = env.members.peers_to_ask().cloned().collect();
            self.ask_peers(env, all);
            self.restart_answer_timeout(env);
            env.scheduler.dirty.insert(self.name.clone());
        }
    }

    /// Asks all peers again while callers wait, because `run` returns only once a live peer, if any, has the spec.
    pub(crate) fn evaluate_callers(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if local.callers.is_empty() {
            return;
        }
        if env.members.live().next().is_none() {
            return self.answer_callers(env, Ok(local.draft.run));
        }
        env.members.live().for_each(|to| env.out.ask(to.clone(), local));
        env.set_alarm_in(&self.name, env.config.timing.convergence());
    }

    pub(crate) fn on_answer(&mut self, env: &mut Env, from: &SessionId, answer: Answer) {
        let has_rival = !answer.knows_no_rival();
        if has_rival {
            self.ask_all_peers(env);
        }
        let name = answer.name;
        for claim in answer.known_claims {
            if claim.name == name {
                self.learn_claim(env, claim);
            }
        }
        let Some(local) = &mut self.local else { return };
        if local.draft.epoch != answer.epoch {
            return;
        }
        let run = local.draft.run;
        if let Some(position) = answer.newest_copy {
            let held = PeerCopy { position, only_copy_hash: answer.only_copy_hash };
            local.prior.holders.insert(from.clone(), held);
            local.prior.checkpointed = true;
        }
        if local.is_settling() {
            if let Some(seen) = answer.crash_report
                && std::mem::take(&mut local.prior.needs_crash_report)
            {
                (local.draft.strikes, local.draft.deaths) =
                    (seen.strikes, seen.deaths.with_isolated_retry(false));
            }
            local.draft.deaths.merge(&answer.deaths);
            let deaths = &local.draft.deaths;
            let from_disk = !answer.deaths.is_empty();
            let count = if from_disk { deaths.strikes() } else { deaths.count() };
            local.draft.strikes = local.draft.strikes.max(count);
        }
        let Activity::Settling(settling) = &mut local.activity else {
            self.wake(env);
            self.on_end_request_answered(env);
            // The task started without any answer. A peer now knows the spec, so `run` can return.
            return self.answer_callers(env, Ok(run));
        };
        settling.has_rival |= has_rival;
        match &answer.verdict {
            Verdict::Held(claim) if claim.name != name => return,
            // The peer still holds an earlier run, which has ended. Keep this claim: the peer is the one to stop.
            Verdict::Held(claim) if claim.run.number < run.number => {
                settling.has_answer |= settling.awaited.remove(from);
                self.learn_claim(env, (**claim).clone());
            }
            Verdict::Held(claim) => return self.withdraw_claim(env, (**claim).clone()),
            Verdict::Found(found, _) if found.name != name || found.run == run => return,
            Verdict::Found(found, best) => {
                return self.withdraw_for_found_run(env, from, (**found).clone(), *best);
            }
            // A newer build's unknown verdict counts as an objection. The claim is repeated after a short delay.
            Verdict::Later => {
                let mine = local.claim();
                return self.withdraw_claim(env, mine);
            }
            Verdict::Ok | Verdict::Yields | Verdict::Forgotten => {
                settling.name_history = settling.name_history.max(answer.history);
                settling.has_answer |= settling.awaited.remove(from);
            }
        }
        if answer.verdict == Verdict::Forgotten && self.abandon_takeover_of_forgotten(env) {
            return;
        }
        self.ask_peers(env, answer.askers.into_iter().take(limits::PER_NAME));
        env.scheduler.dirty.insert(name);
    }

    /// Withdraws the claim in favour of a run that a peer has found on its disk. The callers join that run.
    fn withdraw_for_found_run(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        found: Spec,
        position: Option<Position>,
    ) {
        self.close_claim(env, FinalPhase::RELEASED);
        if let Some(same) =
            self.local.as_ref().map(|local| require_same_kind(&local.spec.kind, &found.kind))
        {
            self.close_claim(env, FinalPhase::SUPERSEDED);
            self.answer_callers(env, same.map(|()| found.run));
        }
        self.adopt_found_run(env, from, found, position);
    }

    /// Handles the answer that a peer has forgotten the previous owner. This node forgets that session too, and
    /// abandons the takeover unless another session claims the name (Rule 24). Returns false if the takeover continues,
    /// which it also does if the session was seen recently.
    fn abandon_takeover_of_forgotten(&mut self, env: &mut Env) -> bool {
        let Some(dead) = self.local.as_deref().and_then(|local| local.prior.session.clone()) else {
            return false;
        };
        let fresh = env.members.seen_within_grace(env.now.at, &dead);
        if fresh || dead == env.config.me || env.forgotten.sessions.len() >= MAX_FORGOTTEN {
            return false;
        }
        env.mark_forgotten(&dead);
        let (me, forgotten) = (&env.config.me, &env.forgotten.sessions);
        let stands = |c: &Claim| c.session != *me && !forgotten.contains_key(&c.session);
        if self.claims.iter().any(stands) {
            return false;
        }
        // Use `Superseded`, because a released claim would be taken over.
        self.close_claim(env, FinalPhase::SUPERSEDED);
        self.answer_callers(env, Err(CallError::Superseded));
        true
    }

    /// Withdraws this node's claim in favour of `holder`, whose run the waiting callers then join.
    pub(super) fn withdraw_claim(&mut self, env: &mut Env, holder: Claim) {
        let (run, won) = (holder.run, holder.is_established() || holder.session == env.config.me);
        if holder.session != env.config.me {
            self.learn_claim(env, holder);
        }
        self.close_claim(env, FinalPhase::RELEASED);
        // Pause before the next claim, or this node would retry in a tight loop if `holder` is gone or unreachable.
        let until = env.now.at + env.config.timing.gossip_interval;
        self.rare.claim_again_at = Some(until);
        // Another run has the name, so this run ends and no node takes it over (Rule 8).
        if self.local.as_ref().is_some_and(|local| local.draft.run != run) {
            self.close_claim(env, FinalPhase::SUPERSEDED);
        }
        if won {
            return self.answer_callers(env, Ok(run));
        }
        // The other claim is not settled either, so the callers wait for its outcome.
        if let Some(local) = &mut self.local {
            let (spec, callers) = (local.spec.clone(), std::mem::take(&mut local.callers));
            self.wait_for_claim(env, spec, run, callers);
        }
    }

    /// Advances a settling claim: withdraws it for a better claim, keeps waiting, or declares it settled.
    pub(crate) fn evaluate_settling(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let Activity::Settling(settling) = &local.activity else { return };
        let mine = local.claim();
        if let Some(better) = self.winning_claim(env, &mine) {
            return self.withdraw_claim(env, better);
        }
        // A higher claim that is released, or whose session is gone, does not hold the name. Claim again above it.
        let above = self.claims.highest_epoch().is_some_and(|seen| seen > mine.epoch);
        let is_beaten_by_inactive = self
            .claims
            .iter()
            .any(|other| other.outranks(&mine) && (other.phase.is_free() || env.is_void(other)));
        if above && is_beaten_by_inactive {
            return self.claim_again(env, local.arrival.cause, local.arrival.purpose);
        }
        let (until, unanswered) = (settling.until, !settling.awaited.is_empty());
        // Without the archive of ended runs, this node needs a peer's answer to know if the run has ended (Rule 32).
        let may_have_ended = !settling.has_answer && env.lacks_archive();
        if let Some(at) = settling.ask_all_at.filter(|_| unanswered) {
            match env.now.at < at {
                true => env.set_alarm(&self.name, at),
                false => self.ask_all_peers(env),
            }
        } else if unanswered
            && env.now.at < until
            && !self.may_skip_unresponsive(env, local, settling)
        {
            env.set_alarm(&self.name, until);
        } else if unanswered && (env.is_taker_isolated(local) || may_have_ended) {
            self.restart_answer_timeout(env);
        } else if env.expects_late_answer(settling, &local.arrival) {
            self.ask_late_peers(env);
        } else if self.may_be_on_a_disk(env, local, settling.name_history) {
            // Also ask the peers that have joined meanwhile.
            let peers: Vec<SessionId> = env.members.peers_to_ask().cloned().collect();
            self.ask_peers(env, peers);
            env.set_alarm_in(&self.name, env.config.timing.gossip_interval);
        } else if env.delays_start(local, settling) {
            // Without a majority, the questions are repeated once it is back.
            if env.has_majority() {
                settling.awaited.iter().for_each(|to| env.out.ask(to.clone(), local));
                self.restart_answer_timeout(env);
            }
        } else if env.retry_awaits_replica(local) {
            env.set_alarm_in(&self.name, TICK_INTERVAL / 10);
        } else {
            self.on_settled(env);
        }
    }

    /// Whether a new run may start without the answers of unresponsive peers (Rule 36). With this node, those that have
    /// answered must be a majority, so that at most one side of a partition skips the wait.
    fn may_skip_unresponsive(&self, env: &Env, local: &Local, settling: &Settling) -> bool {
        let is_bystander = |peer: &SessionId| {
            env.unresponsive.is_unresponsive(peer)
                && !self.rare.askers.contains(peer)
                && self.claims.get(peer).is_none()
        };
        let answered = settling.asked.difference(&settling.awaited);
        local.arrival.cause == Cause::Start
            && !settling.has_rival
            && settling.awaited.iter().all(is_bystander)
            && answered.filter(|peer| !env.members.is_gone(peer)).count() >= settling.awaited.len()
            && !env.may_miss_a_disk()
    }

    /// Whether a seemingly new name may be on the disk of a node that has not returned from a full restart (Rule 14).
    fn may_be_on_a_disk(&self, env: &Env, local: &Local, reported: NameHistory) -> bool {
        let past = env.boot.name_history(env.now.at, env.config.timing.boot_wait).max(reported);
        let begun = |claim: &Claim| claim.run == local.draft.run && claim.phase.is_active_owner();
        // The store would know of an existing run.
        let has_row = env.config.has_store && env.config.is_in_store(&local.spec.kind);
        ((past == NameHistory::Awaited && !has_row) || env.delays_new_run(&local.spec.kind))
            && !planted(Bug::FilesOfOthersIgnored)
            && local.arrival.cause != Cause::Boot
            && !local.prior.checkpointed
            && !self.claims.iter().any(begun)
    }

    /// Repeats the open questions, which a full link may have dropped, and doubles the wait.
    fn ask_late_peers(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let Activity::Settling(settling) = &mut local.activity else { return };
        let waited = env.now.at.since(settling.claimed_at);
        settling.until = settling.claimed_at + (waited * 2).min(env.config.timing.alone_after);
        env.set_alarm(&self.name, settling.until);
        let waited = env.now.at.since(settling.claimed_at);
        let late = settling.awaited.iter().filter(|peer| waited >= env.members.extra_timeout(peer));
        for to in late.cloned().collect::<Vec<_>>() {
            env.out.ask(to, local);
        }
    }

    pub(super) fn restart_answer_timeout(&mut self, env: &mut Env) {
        let until = env.now.at + env.config.timing.convergence();
        match self.local.as_deref_mut().map(|local| &mut local.activity) {
            Some(Activity::Settling(settling)) => settling.until = until,
            Some(Activity::Finding(finding)) => {
                (finding.until, finding.give_up_at) = (until, until + env.config.timing.state_wait);
            }
            _ => return,
        }
        env.set_alarm(&self.name, until);
    }

    /// Returns a claim for which `mine` must withdraw: a better claim of a live session, or the run's end.
    pub(crate) fn winning_claim(&self, env: &Env, mine: &Claim) -> Option<Claim> {
        self.claims
            .iter()
            .filter(|other| other.session != mine.session)
            .find(|other| {
                let above = other.outranks(mine) && !other.yields_to(mine);
                let holds = other.phase.holds_name() && !env.is_void(other);
                other.ends_run_of(mine) || (holds && (above || mine.yields_to(other)))
            })
            .cloned()
    }

    /// Withdraws a settled claim that has not started yet, if a higher claim has begun or the run has ended. For
    /// example, the old owner may have seen this claim and raised its epoch. Returns whether the claim was withdrawn.
    pub(super) fn withdraw_if_beaten(&mut self, env: &mut Env) -> bool {
        let local = self.local.as_deref();
        let better = local.and_then(|local| self.winning_claim(env, &local.claim()));
        let better =
            better.filter(|other| other.phase.is_terminal() || other.phase.is_active_owner());
        better.map(|better| self.withdraw_claim(env, better)).is_some()
    }

    fn on_settled(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let Activity::Settling(settling) = &local.activity else { return };
        let purpose = local.arrival.purpose;
        let acknowledged = settling.has_answer || settling.asked.is_empty();
        let run = local.draft.run;
        if acknowledged {
            self.answer_callers(env, Ok(run));
        }
        if purpose == Purpose::Custody && env.drain.is_some() && env.possible_replica_count() == 0 {
            // All nodes are draining, so there is no state to search for and no node to keep the task for.
            return self.replicate_and_release(env);
        }
        if purpose == Purpose::Custody
            && let Some(local) = &mut self.local
        {
            local.arrival.keep_as.get_or_insert(StoppedPhase::parked(false));
        }
        if !self.cancel_or_suspend(env) {
            self.recover_state(env);
        }
    }
}

impl Machine {
    /// Updates [`MachineConfig::epoch_floor`](crate::machine::MachineConfig::epoch_floor).
    pub const fn set_epoch_floor(&mut self, floor: Epoch) {
        self.env.config.epoch_floor = Some(floor);
    }

    /// Repeats the open questions to a peer that has reconnected or returned. A takeover also asks a peer that it had
    /// skipped as gone, because that peer may still run the task.
    pub(crate) fn repeat_questions_to(&mut self, session: &SessionId) {
        let is_live = self.env.members.live().any(|live| live == session);
        self.update_all(|task, env| {
            let Some(local) = task.local.as_deref() else { return };
            let Activity::Settling(settling) = &local.activity else { return };
            if settling.awaited.contains(session) {
                env.out.ask(session.clone(), local);
            } else if is_live && is_takeover(local.arrival.cause) {
                task.ask_peers(env, [session.clone()]);
            }
        });
    }

    /// Restarts the timeouts of all claims after this node has stalled, because the answers may be waiting unread.
    pub(crate) fn restart_answer_timeouts(&mut self) {
        self.env.note_instability();
        let is_claiming = |task: &Task| task.local.as_deref().is_some_and(Local::is_claiming);
        self.tasks.update_matching(&mut self.env, is_claiming, |task, env| {
            let awaited = task.local.as_deref_mut().and_then(Local::awaited_peers);
            if awaited.is_some_and(|awaited| !awaited.is_empty()) {
                task.restart_answer_timeout(env);
            }
        });
    }
}

impl Env {
    pub(crate) fn next_claim_number(&mut self) -> u64 {
        let number = self.own_claims.next_number;
        self.own_claims.next_number += 1;
        number
    }

    /// Whether a missing answer is probably only late, and worth waiting for: the peer may be running the task.
    fn expects_late_answer(&self, settling: &Settling, arrival: &Arrival) -> bool {
        let (now, timing) = (self.now.at, &self.config.timing);
        // Starts and crash takeovers have documented time limits. Other claims wait as long as the link is up.
        let trusts_links = match arrival.cause {
            Cause::Start => settling.has_rival,
            cause => matches!(cause, Cause::Released | Cause::Drain | Cause::Rollback),
        };
        let is_late = |session: &SessionId| {
            self.members.get(session).is_some_and(|peer| {
                let responds = !self.unresponsive.is_unresponsive(session)
                    && now.since(peer.datagram_at) <= timing.unreachable_after();
                (peer.linked && (trusts_links || responds))
                    || (self.members.is_slow(session) && now >= settling.until)
            })
        };
        // Do not wait if this node drains and claims the run only to pass it on: it will not run the task.
        (self.drain.is_none() || arrival.purpose != Purpose::Custody)
            && now.since(settling.claimed_at) < timing.alone_after
            && settling.awaited.iter().any(is_late)
    }

    /// Whether a takeover must keep waiting for answers, because no peer confirms receiving this node's datagrams. This
    /// node may then be partitioned from an owner that is still running.
    pub(super) fn is_taker_isolated(&self, local: &Local) -> bool {
        is_takeover(local.arrival.cause)
            && !self.members.may_settle_unanswered(self.now.at, local.draft.terms.mode)
    }

    /// Whether a claim's session is gone or forgotten, so that the claim no longer holds the name.
    pub(crate) fn is_void(&self, claim: &Claim) -> bool {
        claim.session != self.config.me
            && (self.members.is_gone(&claim.session) || self.is_forgotten(&claim.session))
    }

    /// Whether a retried run still waits for a replica to have its state, since its first step may crash this process.
    fn retry_awaits_replica(&self, local: &Local) -> bool {
        local.latest.as_deref().is_some_and(|last| {
            let waited = self.now.at.since(local.replicas.copies.sent_at);
            self.commit_holder_count(local) == 0
                && local.replicas.accepting_count() > 0
                && waited < transfer_timeout(last.len)
        })
    }
}

/// Whether the task had a previous owner, which did not hand it over.
const fn is_takeover(cause: Cause) -> bool {
    matches!(cause, Cause::Crash | Cause::Released)
}
