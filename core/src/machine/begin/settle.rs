//! Settling: before a task starts, its claimant makes sure that no peer runs or claims it too (Rule 13).
//!
//! `Task::claim` publishes a claim, and asks all live peers in parallel. `Task::look_settling` withdraws the claim if a
//! better one appears. Otherwise the claim is settled when all peers have answered, or after `R_eta`, the time that
//! gossip needs to reach all nodes. For a new name, the [`witnesses`] may answer for all peers.

use std::collections::BTreeSet;

use super::start::same_kind;
use super::witnesses;
use crate::branch::{Position, higher};
use crate::claim::{Claim, Phase, Spec};
use crate::ids::{RunId, SessionId};
use crate::io::{Action, CallError, Cause};
use crate::lease::Epoch;
use crate::limits;
use crate::machine::doing::{Doing, Settling};
use crate::machine::local::{Arrival, Caller, HeldThere, Local, Prior, Purpose};
use crate::machine::phases::{Last, Still};
use crate::machine::task::Task;
use crate::machine::{Env, MAX_BURIED, Machine, TICK};
use crate::message::{Answer, Past, Verdict};
use crate::planted::{Bug, planted};
use crate::time::Time;

impl Task {
    /// Publishes a claim with an epoch above all that were seen for the name, and asks the peers about it.
    pub(crate) fn claim(&mut self, env: &mut Env, spec: Spec, cause: Cause, purpose: Purpose) {
        self.claim_quietly(env, spec, (cause, purpose), None);
    }

    /// Like [`Self::claim`], but with `quiet_until` the claim is neither published nor asked about (Rule 30).
    pub(super) fn claim_quietly(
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
        let top = self.claims.top_of(spec.run);
        let mut prior = self.prior(spec.run, top);
        let (arrival, strikes, deaths);
        match self.local.as_deref().filter(|old| old.draft.run == spec.run) {
            // A claim that only raises the epoch of a settling claim continues the same attempt.
            Some(old) if old.is_settling() => {
                (prior.epoch, prior.unseen) = (old.prior.epoch, old.prior.unseen);
                arrival = Arrival { cause, purpose, ..old.arrival.clone() };
                (strikes, deaths) = (old.draft.strikes, old.draft.deaths.clone());
            }
            old => {
                // A node that only kept the task parked has not run it, so the earlier epoch still applies.
                let kept = old.filter(|old| matches!(old.doing, Doing::Kept(_)));
                prior.epoch = kept.and_then(|old| old.prior.epoch).or(prior.epoch);
                prior.unseen = is_takeover(cause) && !self.has_witnessed(env);
                arrival = self.arrival(env, spec.run, cause, purpose);
                (strikes, deaths) = self.deaths_so_far(env, &spec, cause);
            }
        }
        let draft = Claim {
            name: self.name.clone(),
            session: env.config.me.clone(),
            number: env.take_number(),
            version: 0,
            run: spec.run,
            epoch: self.next_epoch(env),
            phase: (),
            terms: env.config.terms_of(&spec.kind),
            replicas: prior.replicas.clone(),
            floor: prior.floor.clone(),
            checkpointed: prior.checkpointed,
            strikes,
            deaths: deaths.tried(purpose == Purpose::Trial),
            note: top
                .filter(|_| cause != Cause::Unparked)
                .map(Claim::failed_undo)
                .unwrap_or_default(),
            heeded: top.map_or(0, |top| top.heeded),
            expired: false,
            unkept: false,
            resting: false,
            waits: self.waits(spec.run),
            lost: arrival.keep.is_some() && top.is_some_and(|top| top.lost),
            cut: self.last_cut(spec.run),
            unread: top.and_then(|top| top.unread.clone()),
            failed: top
                .filter(|top| top.session == env.config.me)
                .and_then(|top| top.failed.clone())
                .or_else(|| self.last_backoff(spec.run)),
            retried: self.claims.retried(spec.run),
        };
        let until = env.now.at + env.patience(env.config.timing.convergence());
        let (asked, waiting, past) = (BTreeSet::new(), BTreeSet::new(), Past::Unknown);
        let ask_all_at = witnesses.is_some().then(|| until.min(env.now.at + witnesses::PATIENCE));
        let doing = Doing::Settling(Box::new(Settling {
            ask_all_at,
            asked,
            waiting,
            answered: false,
            has_rival: false,
            since: env.now.at,
            past,
            until,
        }));
        self.set_spec(spec.clone());
        self.replace_local(
            env,
            Local { prior, quiet_until, ..Local::new(draft, spec, doing, arrival) },
        );
        let mut ask = witnesses.unwrap_or_else(|| env.members.asked().cloned().collect());
        ask.extend(self.rare.askers.iter().cloned());
        if planted(Bug::Unsettled) || planted(Bug::TwoVotes) {
            ask.clear();
        }
        self.ask(env, ask);
        env.alarm(&self.name, until);
    }

    /// Claims this node's run again under a new epoch, because no epoch may start twice.
    pub(crate) fn claim_again(&mut self, env: &mut Env, cause: Cause, purpose: Purpose) {
        if let Some(local) = &self.local {
            self.claim(env, local.spec.clone(), cause, purpose);
        }
    }

    /// Replaces this node's claim by a new one, and publishes that. Waiting callers move to the new claim.
    pub(crate) fn replace_local(&mut self, env: &mut Env, mut local: Local) {
        if let Some(old) = self.local.take() {
            env.numbers.holding.remove(old.draft.number);
            local.callers.extend(old.callers);
        }
        if !local.is_quiet() {
            env.push(Action::PublishSpec(local.spec.clone()));
        }
        self.local = Some(Box::new(local));
        self.publish_desired(env);
        self.publish(env);
    }

    /// Determines the previous owner of a run that is being claimed, and whether the run must stay paused or parked.
    fn arrival(&self, env: &Env, run: RunId, cause: Cause, purpose: Purpose) -> Arrival {
        let top = self.claims.top_of(run).filter(|_| cause != Cause::Unparked);
        let keep = top.and_then(|top| Still::until_resumed(&top.phase));
        // If this claim follows an accepted offer, that offer supplies the previous owner and the phase.
        let accepted =
            self.local.as_deref().filter(|old| matches!(old.doing, Doing::Incoming { .. }));
        let offer = accepted.map(|old| &old.arrival);
        Arrival {
            keep: keep.or_else(|| offer?.keep.clone()),
            from: offer
                .and_then(|offer| offer.from.clone())
                .or_else(|| self.had_before(env, run, cause)),
            ..Arrival::new(cause, purpose)
        }
    }

    /// Returns an epoch above all that were seen for the name. If no claim is known, it is at least the Unix time,
    /// because a checkpoint does not show how often the owner changed afterwards (Rule 10).
    pub(crate) fn next_epoch(&self, env: &Env) -> Epoch {
        // `claims.epoch()` also covers the epochs of all local checkpoints.
        let retired = env.tombstone(&self.name).map(|tombstone| tombstone.epoch);
        let above = self.claims.epoch().max(retired).map_or(Epoch(1), Epoch::next);
        match self.claims.top() {
            Some(top) if planted(Bug::EpochReused) => top.epoch,
            Some(_) => above,
            None if planted(Bug::EpochNotFloored) => above,
            None => above.max(Epoch(env.now.unix())),
        }
    }

    /// The run's last owner, unless that was this node. An offer accepted here but never started does not count.
    fn had_before(&self, env: &Env, run: RunId, cause: Cause) -> Option<SessionId> {
        let mine = self.local.as_deref().filter(|local| local.draft.run == run);
        let ran_here = mine.is_some_and(|local| local.steps.began.is_some());
        let counts =
            |claim: &&Claim| claim.run == run && (ran_here || claim.session != env.config.me);
        // Also skip a live node that accepted the dead owner's offer, and then released the task.
        let let_go =
            |claim: &Claim| cause == Cause::Crash && claim.phase.is_free() && !env.is_void(claim);
        let last = self
            .claims
            .iter()
            .filter(counts)
            .filter(|claim| !let_go(claim))
            .max_by(|a, b| a.order(b))?;
        Some(last.session.clone()).filter(|last| *last != env.config.me)
    }

    /// Collects what is known about the checkpoints of a run that is being claimed.
    fn prior(&self, run: RunId, top: Option<&Claim>) -> Prior {
        let Some(top) = top else {
            let held = self.held.get(&run);
            let held = held.is_some_and(|branches| !branches.is_empty());
            let found = self.found.as_deref();
            // Another run on the disk says nothing about this one.
            let on_disk = found.filter(|found| found.spec.run == run);
            // A peer that has reported a checkpoint counts, even if it is gone by now.
            let replicas = found.map(|found| found.holders(run)).unwrap_or_default();
            let checkpointed =
                on_disk.is_some_and(|found| held || found.is_damaged()) || !replicas.is_empty();
            let floor = on_disk.and_then(|found| found.floor.clone());
            return Prior { checkpointed, replicas, floor, ..Prior::default() };
        };
        // The claims of one run can differ in what they know about its state, so combine them in the safest way.
        let same = || self.claims.iter().filter(|claim| claim.run == top.run);
        let mut replicas = top.replicas.clone();
        for claim in same() {
            let source = matches!(claim.phase, Phase::Transferred { .. } | Phase::Released);
            for node in claim.replicas.iter().chain(source.then_some(&claim.session.node)) {
                if !replicas.contains(node) && replicas.len() < limits::OF_ONE {
                    replicas.push(node.clone());
                }
            }
        }
        Prior {
            replicas,
            floor: same().map(|claim| claim.floor.clone()).fold(None, higher),
            checkpointed: same().any(|claim| claim.checkpointed),
            session: Some(top.session.clone()),
            epoch: Some(top.epoch),
            ..Prior::default()
        }
    }

    /// Asks those of `sessions` that were not asked yet.
    fn ask(&mut self, env: &mut Env, sessions: impl IntoIterator<Item = SessionId>) {
        let Some(local) = &mut self.local else { return };
        let Doing::Settling(settling) = &mut local.doing else { return };
        let is_there =
            |session: &SessionId| *session != env.config.me && !env.members.is_gone(session);
        let new = sessions.into_iter().filter(|s| is_there(s) && settling.asked.insert(s.clone()));
        let new: Vec<SessionId> = new.collect();
        settling.waiting.extend(new.iter().cloned());
        if settling.waiting.is_empty() {
            env.agenda.dirty.insert(self.name.clone());
        }
        new.into_iter().for_each(|to| env.out.ask(to, local));
    }

    /// Asks the callers' nodes in addition to the witnesses, because those nodes look up the name next.
    pub(crate) fn ask_callers(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if !matches!(&local.doing, Doing::Settling(settling) if settling.ask_all_at.is_some()) {
            return;
        }
        let nodes = local.callers.iter().filter_map(|caller| match caller {
            Caller::There(session, _) => Some(session.clone()),
            Caller::Here(_) | Caller::Waking(_) | Caller::Claimed { .. } => None,
        });
        self.ask(env, nodes.collect::<Vec<_>>());
    }

    /// Asks all peers, because the witnesses cannot settle the claim alone. The timeout starts again.
    pub(crate) fn ask_beyond_witnesses(&mut self, env: &mut Env) {
        if let Some(Doing::Settling(settling)) = self.local.as_deref_mut().map(|it| &mut it.doing)
            && settling.ask_all_at.take().is_some()
        {
            let all: Vec<SessionId> = env.members.asked().cloned().collect();
            self.ask(env, all);
            self.wait_to_be_heard(env);
            env.agenda.dirty.insert(self.name.clone());
        }
    }

    /// Repeats the question while callers wait, because `run` returns only once a live peer, if any, knows the spec.
    pub(crate) fn look_callers(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if local.callers.is_empty() {
            return;
        }
        if env.members.live().next().is_none() {
            return self.answer_callers(env, Ok(local.draft.run));
        }
        env.members.live().for_each(|to| env.out.ask(to.clone(), local));
        env.alarm_in(&self.name, env.config.timing.convergence());
    }

    pub(crate) fn on_answer(&mut self, env: &mut Env, from: &SessionId, answer: Answer) {
        let has_rival = !answer.knows_no_rival();
        if has_rival {
            self.ask_beyond_witnesses(env);
        }
        let name = answer.name;
        for claim in answer.known {
            if claim.name == name {
                self.learn_claim(env, claim);
            }
        }
        let Some(local) = &mut self.local else { return };
        if local.draft.epoch != answer.epoch {
            return;
        }
        let run = local.draft.run;
        if let Some(position) = answer.held {
            let held = HeldThere { position, only: answer.only };
            local.prior.holders.insert(from.clone(), held);
            local.prior.checkpointed = true;
        }
        if local.is_settling() {
            if let Some(seen) = answer.testimony
                && std::mem::take(&mut local.prior.unseen)
            {
                (local.draft.strikes, local.draft.deaths) =
                    (seen.strikes, seen.deaths.tried(false));
            }
            local.draft.deaths.join(&answer.deaths);
            let deaths = &local.draft.deaths;
            let from_disk = !answer.deaths.is_empty();
            let count = if from_disk { deaths.strikes() } else { deaths.count() };
            local.draft.strikes = local.draft.strikes.max(count);
        }
        let Doing::Settling(settling) = &mut local.doing else {
            self.wake(env);
            // The task started without any answer. A peer now knows the spec, so `run` can return.
            return self.answer_callers(env, Ok(run));
        };
        settling.has_rival |= has_rival;
        match &answer.verdict {
            Verdict::Held(claim) if claim.name != name => return,
            // The peer holds an earlier run that is known to have ended, so the peer's copy is the one to stop.
            Verdict::Held(claim) if claim.run.number < run.number => {
                settling.answered |= settling.waiting.remove(from);
                self.learn_claim(env, (**claim).clone());
            }
            Verdict::Held(claim) => return self.withdraw(env, (**claim).clone()),
            Verdict::Found(found, _) if found.name != name || found.run == run => return,
            Verdict::Found(found, best) => {
                return self.leave_to_found(env, from, (**found).clone(), *best);
            }
            // Withdraw for now. The claim is repeated after a short delay.
            Verdict::Later => {
                let mine = local.claim();
                return self.withdraw(env, mine);
            }
            Verdict::Ok | Verdict::Yields | Verdict::Buried => {
                settling.past = settling.past.max(answer.past);
                settling.answered |= settling.waiting.remove(from);
            }
        }
        if answer.verdict == Verdict::Buried && self.is_laid_to_rest(env) {
            return;
        }
        self.ask(env, answer.askers.into_iter().take(limits::OF_ONE));
        env.agenda.dirty.insert(name);
    }

    /// Withdraws the claim for a run that a peer has found on its disk. The callers join that run.
    fn leave_to_found(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        found: Spec,
        position: Option<Position>,
    ) {
        self.close(env, Last::RELEASED);
        if let Some(same) =
            self.local.as_ref().map(|local| same_kind(&local.spec.kind, &found.kind))
        {
            self.close(env, Last::SUPERSEDED);
            self.answer_callers(env, same.map(|()| found.run));
        }
        self.on_found_elsewhere(env, from, found, position);
    }

    /// Handles the answer that a peer has forgotten the previous owner. This node forgets that session too, and
    /// abandons the takeover unless another session claims the name (Rule 24). Returns false if the takeover continues,
    /// which it also does if the session was seen recently.
    fn is_laid_to_rest(&mut self, env: &mut Env) -> bool {
        let Some(dead) = self.local.as_deref().and_then(|local| local.prior.session.clone()) else {
            return false;
        };
        let fresh = env.members.heard_lately(env.now.at, &dead);
        if fresh || dead == env.config.me || env.graves.buried.len() >= MAX_BURIED {
            return false;
        }
        env.bury(&dead);
        let (me, buried) = (&env.config.me, &env.graves.buried);
        let stands = |c: &Claim| c.session != *me && !buried.contains_key(&c.session);
        if self.claims.iter().any(stands) {
            return false;
        }
        // Use `Superseded`, because a released claim would be taken over.
        self.close(env, Last::SUPERSEDED);
        self.answer_callers(env, Err(CallError::Superseded));
        true
    }

    /// Withdraws this node's claim in favour of `holder`, whose run the waiting callers then join.
    pub(crate) fn withdraw(&mut self, env: &mut Env, holder: Claim) {
        let (run, won) = (holder.run, holder.has_won() || holder.session == env.config.me);
        if holder.session != env.config.me {
            self.learn_claim(env, holder);
        }
        self.close(env, Last::RELEASED);
        // Pause before the next claim, or this node would retry in a tight loop if `holder` is gone or unreachable.
        let until = env.now.at + env.config.timing.gossip_interval;
        self.rare.left_to_others = Some(until);
        // Another run has the name, so this run ends and no node takes it over (Rule 8).
        if self.local.as_ref().is_some_and(|local| local.draft.run != run) {
            self.close(env, Last::SUPERSEDED);
        }
        if won {
            return self.answer_callers(env, Ok(run));
        }
        // The other claim is not settled either, so the callers wait for its outcome.
        if let Some(local) = &mut self.local {
            let (spec, callers) = (local.spec.clone(), std::mem::take(&mut local.callers));
            self.follow(env, spec, run, callers);
        }
    }

    /// Advances a settling claim: withdraws it for a better claim, keeps waiting, or declares it settled.
    pub(crate) fn look_settling(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let Doing::Settling(settling) = &local.doing else { return };
        let mine = local.claim();
        if let Some(better) = self.better_than(env, &mine) {
            return self.withdraw(env, better);
        }
        // A higher claim that is released or void does not hold the name. Claim again with a higher epoch.
        let above = self.claims.epoch().is_some_and(|seen| seen > mine.epoch);
        let over = self
            .claims
            .iter()
            .any(|other| other.beats(&mine) && (other.phase.is_free() || env.is_void(other)));
        if above && over {
            return self.claim_again(env, local.arrival.cause, local.arrival.purpose);
        }
        let (until, unanswered) = (settling.until, !settling.waiting.is_empty());
        // Only the peers know yet whether the name has ended (Rule 32).
        let may_have_ended = !settling.answered && env.lacks_archive();
        if let Some(at) = settling.ask_all_at.filter(|_| unanswered) {
            match env.now.at < at {
                true => env.alarm(&self.name, at),
                false => self.ask_beyond_witnesses(env),
            }
        } else if unanswered
            && env.now.at < until
            && !self.may_skip_unresponsive(env, local, settling)
        {
            env.alarm(&self.name, until);
        } else if unanswered && (env.is_unheard(local) || may_have_ended) {
            self.wait_to_be_heard(env);
        } else if env.expects_late_answer(settling, &local.arrival) {
            self.ask_late_peers(env);
        } else if self.may_be_on_a_disk(env, local, settling.past) {
            // Also ask the peers that have joined meanwhile.
            let come: Vec<SessionId> = env.members.asked().cloned().collect();
            self.ask(env, come);
            env.alarm_in(&self.name, env.config.timing.gossip_interval);
        } else if env.awaits_copy(local) {
            env.alarm_in(&self.name, TICK / 10);
        } else {
            self.settled(env);
        }
    }

    /// Whether a new run may start without the missing answers (Rule 36). A majority must have
    /// answered, so that at most one side of a partition skips the wait.
    fn may_skip_unresponsive(&self, env: &Env, local: &Local, settling: &Settling) -> bool {
        let is_bystander = |peer: &SessionId| {
            env.unresponsive.contains(peer)
                && !self.rare.askers.contains(peer)
                && self.claims.get(peer).is_none()
        };
        let answered = settling.asked.difference(&settling.waiting);
        local.arrival.cause == Cause::Start
            && !settling.has_rival
            && settling.waiting.iter().all(is_bystander)
            && answered.filter(|peer| !env.members.is_gone(peer)).count() >= settling.waiting.len()
            && !env.may_miss_a_disk()
    }

    /// Whether a seemingly new name may be on the disk of a node that has not returned from a full restart (Rule 14).
    fn may_be_on_a_disk(&self, env: &Env, local: &Local, told: Past) -> bool {
        let past = env.boot.past(env.now.at, env.config.timing.boot_wait).max(told);
        let begun = |claim: &Claim| claim.run == local.draft.run && claim.phase.has_begun();
        // A ledger knows its own names.
        let has_row = env.config.has_ledger && env.config.is_in_store(&local.spec.kind);
        ((past == Past::Awaited && !has_row) || env.delays_new_run(&local.spec.kind))
            && !planted(Bug::FilesOfOthersIgnored)
            && local.arrival.cause != Cause::Boot
            && !local.prior.checkpointed
            && !self.claims.iter().any(begun)
    }

    /// Repeats the open questions, which a full link may have dropped, and doubles the wait.
    fn ask_late_peers(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let Doing::Settling(settling) = &mut local.doing else { return };
        let waited = env.now.at.since(settling.since);
        settling.until = settling.since + (waited * 2).min(env.config.timing.alone_after);
        env.alarm(&self.name, settling.until);
        let waited = env.now.at.since(settling.since);
        let late = settling.waiting.iter().filter(|peer| waited >= env.members.slack(peer));
        for to in late.cloned().collect::<Vec<_>>() {
            env.out.ask(to, local);
        }
    }

    /// Restarts the timeout for the peers' answers.
    pub(crate) fn wait_to_be_heard(&mut self, env: &mut Env) {
        let until = env.now.at + env.config.timing.convergence();
        match self.local.as_deref_mut().map(|local| &mut local.doing) {
            Some(Doing::Settling(settling)) => settling.until = until,
            Some(Doing::Finding(finding)) => {
                (finding.until, finding.give_up) = (until, until + env.config.timing.state_wait);
            }
            _ => return,
        }
        env.alarm(&self.name, until);
    }

    /// Returns a claim for which `mine` must withdraw: a better claim of a live session, or the run's end.
    pub(crate) fn better_than(&self, env: &Env, mine: &Claim) -> Option<Claim> {
        self.claims
            .iter()
            .filter(|other| other.session != mine.session)
            .find(|other| {
                let above = other.beats(mine) && !other.yields_to(mine);
                let holds = other.phase.is_held() && !env.is_void(other);
                other.ends(mine) || (holds && (above || mine.yields_to(other)))
            })
            .cloned()
    }

    /// Withdraws a settled claim that has not started yet, if a higher claim has begun or the run has ended. For
    /// example, the old owner may have seen this claim and raised its epoch. Returns whether the claim was withdrawn.
    pub(crate) fn yields_before_it_starts(&mut self, env: &mut Env) -> bool {
        let local = self.local.as_deref();
        let better = local.and_then(|local| self.better_than(env, &local.claim()));
        let better = better.filter(|other| other.phase.is_terminal() || other.phase.has_begun());
        better.map(|better| self.withdraw(env, better)).is_some()
    }

    /// Continues once the claim is settled: answers the callers, and then recovers the state or keeps the task.
    fn settled(&mut self, env: &mut Env) {
        let Some(local) = &mut self.local else { return };
        let Doing::Settling(settling) = &local.doing else { return };
        let purpose = local.arrival.purpose;
        let acknowledged = settling.answered || settling.asked.is_empty();
        let run = local.draft.run;
        if acknowledged {
            self.answer_callers(env, Ok(run));
        }
        if purpose == Purpose::Custody && env.drain.is_some() && env.keepers() == 0 {
            // All nodes are draining, so there is no state to search for and no node to keep the task for.
            return self.part(env);
        }
        if purpose == Purpose::Custody
            && let Some(local) = &mut self.local
        {
            local.arrival.keep.get_or_insert(Still::parked(false));
        }
        if !self.cancel_or_keep(env) {
            self.recover(env);
        }
    }
}

impl Machine {
    /// Repeats the open questions to a peer that has reconnected or returned. A takeover also asks a peer that it had
    /// skipped as gone, because that peer may still run the task.
    pub(crate) fn ask_again(&mut self, session: &SessionId) {
        let is_live = self.env.members.live().any(|live| live == session);
        self.each(|task, env| {
            let Some(local) = task.local.as_deref() else { return };
            let Doing::Settling(settling) = &local.doing else { return };
            if settling.waiting.contains(session) {
                env.out.ask(session.clone(), local);
            } else if is_live && is_takeover(local.arrival.cause) {
                task.ask(env, [session.clone()]);
            }
        });
    }

    /// Restarts the timeouts of all claims after this node has stalled, because the answers may be waiting unread.
    pub(crate) fn wait_anew(&mut self) {
        self.env.note_instability();
        let is_claiming = |task: &Task| task.local.as_deref().is_some_and(Local::is_claiming);
        self.tasks.each_of(&mut self.env, is_claiming, |task, env| {
            let waiting = task.local.as_deref_mut().and_then(Local::waiting);
            if waiting.is_some_and(|waiting| !waiting.is_empty()) {
                task.wait_to_be_heard(env);
            }
        });
    }
}

impl Env {
    pub(crate) fn take_number(&mut self) -> u64 {
        let number = self.numbers.next;
        self.numbers.next += 1;
        number
    }

    /// Whether a missing answer is probably only late. It may say that the peer runs the task.
    fn expects_late_answer(&self, settling: &Settling, arrival: &Arrival) -> bool {
        let (now, timing) = (self.now.at, &self.config.timing);
        // Starts and crash takeovers have documented time limits. Other claims wait as long as the link is up.
        let trusts_links = match arrival.cause {
            Cause::Start => settling.has_rival,
            cause => matches!(cause, Cause::Released | Cause::Drain | Cause::Rollback),
        };
        let is_late = |session: &SessionId| {
            self.members.get(session).is_some_and(|peer| {
                let responds = !self.unresponsive.contains(session)
                    && now.since(peer.direct) <= timing.unheard_after();
                (peer.linked && (trusts_links || responds))
                    || (self.members.is_slow(session) && now >= settling.until)
            })
        };
        // A drain that only takes custody runs nothing, and has no time to wait.
        (self.drain.is_none() || arrival.purpose != Purpose::Custody)
            && now.since(settling.since) < timing.alone_after
            && settling.waiting.iter().any(is_late)
    }

    /// Whether a takeover must keep waiting for answers, because no peer echoes this node. It may be partitioned from
    /// the task's current owner (S2).
    pub(crate) fn is_unheard(&self, local: &Local) -> bool {
        is_takeover(local.arrival.cause)
            && !self.members.may_settle_unanswered(self.now.at, local.draft.terms.mode)
    }

    /// Whether a claim's session is gone or forgotten, so that the claim no longer holds the name.
    pub(crate) fn is_void(&self, claim: &Claim) -> bool {
        claim.session != self.config.me
            && (self.members.is_gone(&claim.session) || self.is_buried(&claim.session))
    }
}

/// Whether the task had a previous owner, which did not hand it over.
const fn is_takeover(cause: Cause) -> bool {
    matches!(cause, Cause::Crash | Cause::Released)
}
