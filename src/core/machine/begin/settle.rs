//! Nothing starts without settling (Rule 13): the claim is published, all live peers are asked at
//! once, and the task starts when all have answered or `R_eta` has passed for those that have not.

use std::collections::BTreeSet;

use litemap::LiteMap;

use super::local::{Caller, Doing, HeldThere, Local, Prior, Purpose, Settling};
use super::start::same_kind;
use super::task::Task;
use super::{Env, MAX_BURIED, Machine, TICK};
use crate::planted::{Bug, planted};
use crate::rules::branch::{Position, higher};
use crate::rules::claim::{Claim, Phase, Spec, Want};
use crate::rules::ids::{RunId, SessionId};
use crate::rules::io::{CallError, Cause, Notice};
use crate::rules::lease::Epoch;
use crate::rules::limits;
use crate::rules::message::{Answer, Past, Verdict};

impl Task {
    /// Publishes a claim above everything seen of the name and asks about it.
    pub(super) fn claim(
        &mut self,
        env: &mut Env,
        spec: Spec,
        cause: Cause,
        purpose: Purpose,
        callers: Vec<Caller>,
    ) {
        let name = spec.name.clone();
        let top = self.claims.top_of(spec.run).cloned();
        let same_run = top.as_ref();
        // A claim that steps over another one is the same attempt as before.
        let carried = self
            .local
            .as_deref()
            .filter(|old| old.claim.run == spec.run && matches!(old.doing, Doing::Settling(_)))
            .map(|old| {
                let (keep, from) = (old.keep.clone(), old.from.clone());
                (
                    (old.claim.strikes, old.claim.deaths.clone()),
                    (old.prior.epoch, old.prior.unseen),
                    keep,
                    from,
                    old.freed,
                )
            });
        let mut prior = self.prior(spec.run, same_run);
        // Whoever only kept it, as one whose state was out of reach, has not run it.
        let kept = self.local.as_deref().filter(|old| matches!(old.doing, Doing::Kept));
        let ran = kept.filter(|old| old.claim.run == spec.run).and_then(|old| old.prior.epoch);
        prior.epoch = ran.or(prior.epoch);
        prior.unseen = matches!(cause, Cause::Crash | Cause::Released) && !self.has_witnessed(env);
        let keep = same_run
            .filter(|top| cause != Cause::Unparked && top.phase.waits_for_resume())
            .map(|top| top.phase.clone());
        // What was offered as waiting for that still does.
        let accepted =
            self.local.as_deref().filter(|old| matches!(old.doing, Doing::Incoming { .. }));
        let keep = keep.or_else(|| accepted.and_then(|old| old.keep.clone()));
        let on_disk = || self.deaths_on_disk(spec.run);
        let (strikes, deaths) = same_run.map_or_else(
            || (on_disk().count(), on_disk()),
            |top| self.deaths_after(env, top, cause),
        );
        // What was accepted before it is settled comes from its source.
        let offered = self
            .local
            .as_deref()
            .filter(|old| matches!(old.doing, Doing::Incoming { .. }))
            .and_then(|old| old.from.clone());
        let from = offered.or_else(|| self.had_before(env, spec.run, cause));
        let ((strikes, deaths), keep, from, freed) = match carried {
            Some((known, before, keep, from, freed)) => {
                (prior.epoch, prior.unseen) = before;
                (known, keep, from, freed)
            }
            None => ((strikes, deaths), keep, from, None),
        };
        let epoch = self.next_epoch(env);
        let claim = Claim {
            name: name.clone(),
            session: env.config.me.clone(),
            number: env.take_number(),
            version: 0,
            run: spec.run,
            epoch,
            phase: Phase::Claimed,
            terms: env.config.terms_of(&spec.kind),
            replicas: prior.replicas.clone(),
            floor: prior.floor.clone(),
            checkpointed: prior.checkpointed,
            strikes,
            deaths: deaths.tried(purpose == Purpose::Trial),
            note: String::new(),
            heeded: same_run.map_or(0, |top| top.heeded),
            expired: false,
            unkept: false,
            resting: false,
            lost: keep.is_some() && same_run.is_some_and(|top| top.lost),
            cut: self.last_cut(spec.run),
            unread: same_run.and_then(|top| top.unread.clone()),
            failed: same_run
                .filter(|top| top.session == env.config.me)
                .and_then(|top| top.failed.clone()),
            retried: self.claims.retried(spec.run),
        };
        let mut callers = callers;
        if let Some(old) = self.local.as_deref_mut() {
            env.numbers.holding.remove(old.claim.number);
            callers.append(&mut old.callers);
        }
        let until = env.now.at + env.patience(env.config.timing.convergence());
        let (asked, waiting) = (BTreeSet::new(), BTreeSet::new());
        let settling =
            Settling { asked, waiting, answered: 0, past: Past::Unknown, until, purpose };
        let doing = Doing::Settling(settling);
        let older = purpose == Purpose::Older;
        let settling = self.local.as_deref().filter(|old| matches!(old.doing, Doing::Settling(_)));
        let does_without = settling.is_some_and(|old| old.does_without);
        let resumed = settling.is_some_and(|old| old.resumed);
        let record = Local::record(claim, spec.clone(), doing);
        let record = Local { cause, freed, from, callers, prior, keep, older, ..record };
        let local = Local { does_without, resumed, ..record };
        self.local = Some(Box::new(local));
        self.set_spec(spec.clone());
        env.push(crate::rules::io::Action::PublishSpec(spec));
        self.publish_desired(env);
        self.publish(env);
        let mut ask: BTreeSet<SessionId> = env.members.asked().cloned().collect();
        ask.extend(self.askers.iter().cloned());
        if planted(Bug::Unsettled) || planted(Bug::TwoVotes) {
            ask.clear();
        }
        self.ask(env, ask);
        env.alarm(&name, until);
    }

    /// An epoch above every one seen; where no claim of the name is known, also above what a forgotten
    /// past can have reached (Rule 10): a checkpoint does not tell how often the name changed hands
    /// after it.
    pub(super) fn next_epoch(&self, env: &Env) -> Epoch {
        // Of what is held here too: no checkpoint is kept but its epoch is seen.
        let above = self.claims.epoch().map_or(Epoch(1), Epoch::next);
        match self.claims.top() {
            Some(top) if planted(Bug::EpochReused) => top.epoch,
            Some(_) => above,
            None if planted(Bug::EpochNotFloored) => above,
            None => above.max(Epoch(env.now.unix())),
        }
    }

    /// The other session that has had a run last. What this one had accepted, and not begun, is no
    /// having had it.
    fn had_before(&self, env: &Env, run: RunId, cause: Cause) -> Option<SessionId> {
        let mine = self.local.as_deref().filter(|local| local.claim.run == run);
        let ran_here = mine.is_some_and(|local| local.began > Epoch(0));
        let counts =
            |claim: &&Claim| claim.run == run && (ran_here || claim.session != env.config.me);
        // Nor has a node that accepted the offer of the dead one, and let go again.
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

    /// What is known of the state of a run that is to be taken over.
    fn prior(&self, run: RunId, top: Option<&Claim>) -> Prior {
        let Some(top) = top else {
            let held = self.held.get(&run);
            let held = held.is_some_and(|branches| !branches.is_empty());
            let found = self.found.as_deref();
            // What the disk shows of another run says nothing of this one.
            let on_disk = found.filter(|found| found.spec.run == run);
            // Whoever has said that it has one may be gone again.
            let replicas = found.map(|found| found.holders(run)).unwrap_or_default();
            let checkpointed =
                on_disk.is_some_and(|found| held || found.is_damaged()) || !replicas.is_empty();
            return Prior { checkpointed, replicas, ..Prior::default() };
        };
        // Claims of one run can differ in what they know of its state: take the safest of all.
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
            holders: LiteMap::new(),
            floor: same().map(|claim| claim.floor.clone()).fold(None, higher),
            checkpointed: same().any(|claim| claim.checkpointed),
            session: Some(top.session.clone()),
            epoch: Some(top.epoch),
            unseen: false,
        }
    }

    /// Asks those of `sessions` that were not asked yet.
    fn ask(&mut self, env: &mut Env, sessions: impl IntoIterator<Item = SessionId>) {
        let me = env.config.me.clone();
        let Some(local) = self.local.as_deref_mut() else { return };
        let ask = local.question();
        let Doing::Settling(settling) = &mut local.doing else { return };
        for session in sessions {
            if session == me || env.members.is_gone(&session) {
                continue;
            }
            if settling.asked.insert(session.clone()) {
                settling.waiting.insert(session.clone());
                env.out.asks.entry(session).or_default().push(ask.clone());
            }
        }
        if settling.waiting.is_empty() {
            env.agenda.dirty.insert(self.name.clone());
        }
    }

    /// `run` returns once a peer knows the spec, where one lives: until then it is asked again.
    pub(super) fn look_callers(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref() else { return };
        if local.callers.is_empty() {
            return;
        }
        let (run, ask) = (local.claim.run, local.question());
        let live: Vec<SessionId> = env.members.live().cloned().collect();
        if live.is_empty() {
            return self.answer_callers(env, Ok(run));
        }
        for session in live {
            env.out.asks.entry(session).or_default().push(ask.clone());
        }
        env.alarm_in(&self.name, env.config.timing.convergence());
    }

    pub(super) fn on_answer(&mut self, env: &mut Env, from: &SessionId, answer: Answer) {
        let name = answer.name;
        let me = env.config.me.clone();
        for claim in answer.known {
            if claim.name == name {
                self.learn_claim(env, claim);
            }
        }
        let Some(local) = self.local.as_deref_mut() else { return };
        if local.claim.epoch != answer.epoch {
            return;
        }
        let run = local.claim.run;
        if let Some(position) = answer.held {
            let held = HeldThere { position, only: answer.only };
            local.prior.holders.insert(from.clone(), held);
            local.prior.checkpointed = true;
        }
        if matches!(local.doing, Doing::Settling(_)) {
            if let Some(seen) = answer.testimony
                && std::mem::take(&mut local.prior.unseen)
            {
                (local.claim.strikes, local.claim.deaths) =
                    (seen.strikes, seen.deaths.tried(false));
            }
            local.claim.deaths.join(&answer.deaths);
            local.claim.strikes = local.claim.strikes.max(local.claim.deaths.count());
        }
        let Doing::Settling(settling) = &mut local.doing else {
            // It started unanswered; now a peer knows the spec.
            return self.answer_callers(env, Ok(run));
        };
        match answer.verdict {
            // A run before mine had ended where mine was numbered: whoever still runs it steps back.
            Verdict::Held(claim) if claim.run.number < run.number => {
                if settling.waiting.remove(from) {
                    settling.answered += 1;
                }
                if claim.name == name {
                    self.learn_claim(env, *claim);
                }
            }
            Verdict::Held(claim) => {
                if claim.name == name {
                    self.withdraw(env, *claim);
                }
                return;
            }
            Verdict::Found(found, position) => {
                if found.name == name && local.claim.run != found.run {
                    self.leave_to_found(env, from, *found, position);
                }
                return;
            }
            // Steps back, and asks again before long.
            Verdict::Later => {
                let mine = local.claim.clone();
                return self.withdraw(env, mine);
            }
            Verdict::Buried if self.is_laid_to_rest(env) => return,
            Verdict::Ok | Verdict::Yields | Verdict::Buried => {
                let Some(Doing::Settling(settling)) =
                    self.local.as_deref_mut().map(|local| &mut local.doing)
                else {
                    return;
                };
                settling.past = settling.past.max(answer.past);
                if settling.waiting.remove(from) {
                    settling.answered += 1;
                }
            }
        }
        let others: Vec<SessionId> =
            answer.askers.into_iter().filter(|asker| *asker != me).take(64).collect();
        self.ask(env, others);
        env.agenda.dirty.insert(name);
    }

    /// Steps back for a run that was found on a disk: whoever asked for the name joins it.
    fn leave_to_found(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        found: Spec,
        position: Option<Position>,
    ) {
        self.release_claim(env);
        if let Some(local) = self.local.as_deref_mut() {
            local.claim.phase = Phase::Superseded;
            let same = same_kind(&local.spec.kind, &found.kind);
            self.publish(env);
            self.answer_callers(env, same.map(|()| found.run));
        }
        self.on_found_elsewhere(env, from, found, position);
    }

    /// A peer has buried the session that a name would be taken over from: its claims are void, and
    /// where nobody else ever spoke of the name there is nothing to take over (Rule 24). False if
    /// that session was heard of lately, or others have had the name.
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
        if let Some(local) = self.local.as_deref_mut() {
            // Not released: nobody is to take it up.
            local.claim.phase = Phase::Superseded;
            local.doing = Doing::Over { dominated: None };
        }
        self.publish(env);
        self.answer_callers(env, Err(CallError::Superseded));
        true
    }

    /// Steps back for a claim that holds the name, and lets `run` return that run.
    pub(super) fn withdraw(&mut self, env: &mut Env, holder: Claim) {
        let (run, won) = (holder.run, holder.has_won() || holder.session == env.config.me);
        if holder.session != env.config.me {
            self.learn_claim(env, holder);
        }
        self.release_claim(env);
        // What it steps back for may be gone, or not be heard of here, as soon as that: it does not ask without pause.
        let until = env.now.at + env.config.timing.gossip_interval;
        self.left_to_others = Some(until);
        // Another job has the name: this one has ended (Rule 8), and nobody takes it up again.
        if let Some(local) = self.local.as_deref_mut()
            && local.claim.run != run
        {
            local.claim.phase = Phase::Superseded;
            self.publish(env);
        }
        if won {
            return self.answer_callers(env, Ok(run));
        }
        // Nor is the other one settled.
        if let Some(local) = self.local.as_deref_mut() {
            let (spec, callers) = (local.spec.clone(), std::mem::take(&mut local.callers));
            self.follow(env, spec, run, callers);
        }
    }

    /// A settling task: is it settled, or has something better turned up?
    pub(super) fn look_settling(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref() else { return };
        let Doing::Settling(settling) = &local.doing else { return };
        if let Some(better) = self.better_than(env, &local.claim) {
            return self.withdraw(env, better);
        }
        // A claim that need only be stepped over: claim again above it.
        let above = self.claims.epoch().is_some_and(|seen| seen > local.claim.epoch);
        let over = self.claims.iter().any(|other| {
            other.beats(&local.claim) && (other.phase.is_free() || env.is_void(other))
        });
        if above && over {
            let (spec, cause, purpose) = (local.spec.clone(), local.cause, settling.purpose);
            return self.claim(env, spec, cause, purpose, Vec::new());
        }
        let (until, unanswered) = (settling.until, !settling.waiting.is_empty());
        if unanswered && env.now.at < until {
            env.alarm(&self.name, until);
        } else if unanswered && env.is_unheard(local) {
            self.wait_to_be_heard(env);
        } else if self.may_be_on_a_disk(env, local, settling.past) {
            // Whoever has come meanwhile is asked too.
            let come: Vec<SessionId> = env.members.asked().cloned().collect();
            self.ask(env, come);
            env.alarm_in(&self.name, env.config.timing.gossip_interval);
        } else if env.awaits_copy(local) {
            env.alarm_in(&self.name, TICK / 10);
        } else {
            self.settled(env);
        }
    }

    /// After a restart of all nodes a name that nobody knows can be on the disk of one that is not back yet (Rule 14).
    fn may_be_on_a_disk(&self, env: &Env, local: &Local, told: Past) -> bool {
        let past = env.boot.past(env.now.at, env.config.timing.boot_wait).max(told);
        let begun = |claim: &Claim| claim.run == local.claim.run && claim.phase.has_begun();
        past == Past::Awaited
            && !planted(Bug::FilesOfOthersIgnored)
            && local.cause != Cause::Boot
            && !local.prior.checkpointed
            && !self.claims.iter().any(begun)
    }

    /// Waits for answers as long again.
    pub(super) fn wait_to_be_heard(&mut self, env: &mut Env) {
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

    /// A claim of a live session, or an end, that a claimant must step back for.
    pub(super) fn better_than(&self, env: &Env, mine: &Claim) -> Option<Claim> {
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

    /// Steps back for a claim above this one's that has begun, as that of an owner that has met it and runs on, or for
    /// an end: what has not started is in nobody's way.
    pub(super) fn yields_before_it_starts(&mut self, env: &mut Env) -> bool {
        let local = self.local.as_deref();
        let better = local.and_then(|local| self.better_than(env, &local.claim));
        let better = better.filter(|other| other.phase.is_terminal() || other.phase.has_begun());
        better.map(|better| self.withdraw(env, better)).is_some()
    }

    /// All have answered: the name is mine.
    fn settled(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut() else { return };
        let Doing::Settling(settling) = &local.doing else { return };
        let purpose = settling.purpose;
        let acknowledged = settling.answered > 0 || settling.asked.is_empty();
        let run = local.claim.run;
        if acknowledged {
            self.answer_callers(env, Ok(run));
        }
        if purpose == Purpose::Custody && env.drain.is_some() && env.keepers() == 0 {
            // Whoever still has its state goes as well: there is nothing to look for, nor anybody to keep it for.
            return self.part(env);
        }
        if purpose == Purpose::Custody
            && let Some(local) = self.local.as_deref_mut()
        {
            local.keep.get_or_insert(Phase::Parked { until_resumed: false });
        }
        if !self.hold_back(env) {
            self.recover(env);
        }
    }

    /// Ends a name that is mine now, or keeps it instead of running it, where that is what is wanted of it. False if
    /// its state is to be looked for: it is to run, or may be left with one copy, which is not here.
    pub(super) fn hold_back(&mut self, env: &mut Env) -> bool {
        if self.wanted() == Want::Cancel {
            self.end(env, Phase::Cancelled, None, String::new());
            return true;
        }
        let Some(local) = self.local.as_deref() else { return true };
        let held = self.held.get(&local.claim.run);
        let is_here = held.is_some_and(|held| held.best_from(local.prior.floor.as_ref()).is_some());
        (is_here || !local.prior.checkpointed) && self.keep_back(env)
    }

    /// Keeps a name that is mine, whose state is here or nowhere to be found, if it is not to run.
    pub(super) fn keep_back(&mut self, env: &mut Env) -> bool {
        let Some(local) = self.local.as_deref() else { return true };
        let (phase, note) = match (self.wanted(), &local.keep) {
            (_, Some(keep)) if keep.waits_for_resume() => {
                (keep.clone(), "it was parked until somebody resumes it".to_owned())
            }
            (Want::Pause, _) => (Phase::Paused, String::new()),
            (_, Some(keep)) => (keep.clone(), self.why_kept(env, local)),
            (_, None) => return false,
        };
        self.keep_as(env, phase, note);
        true
    }

    /// Holds a name without running it, and tells people.
    pub(super) fn keep_as(&mut self, env: &mut Env, phase: Phase, note: String) {
        let note = match self.local.as_deref() {
            Some(local) if phase == Phase::Quarantined => self.why_held_back(local),
            _ => note,
        };
        self.set_kept(env, phase.clone(), note.clone());
        match phase {
            Phase::Quarantined => {
                env.trials.held_back.insert(self.name.clone());
                env.tell(Notice::Quarantined { name: self.name.clone(), why: note });
            }
            Phase::Parked { .. } => env.tell(Notice::Parked { name: self.name.clone(), why: note }),
            _ => {}
        }
    }

    /// Holds a name without running it.
    pub(super) fn set_kept(&mut self, env: &mut Env, phase: Phase, note: String) {
        let Some(local) = self.local.as_deref_mut() else { return };
        local.claim.phase = phase;
        local.claim.note = limits::clipped(note, Claim::MAX_NOTE);
        local.doing = Doing::Kept;
        local.parking.get_or_insert_default().since = Some(env.now.at);
        // What is kept is replicated as what runs is: this may be the last copy.
        if local.latest.is_none() {
            let branches = self.held.get(&local.claim.run);
            local.latest = branches.and_then(|b| b.best_from(local.claim.floor.as_ref())).cloned();
        }
        self.keep_run(env);
        self.publish(env);
    }
}

impl Machine {
    /// Asks a peer again whose link has come up; and one that was given up when it should have been asked, and is
    /// back, whether it still has what is about to be taken over.
    pub(super) fn ask_again(&mut self, session: &SessionId) {
        let is_live = self.env.members.live().any(|live| live == session);
        self.each(|task, env| {
            let Some(local) = task.local.as_deref() else { return };
            let Doing::Settling(settling) = &local.doing else { return };
            if settling.waiting.contains(session) {
                env.out.asks.entry(session.clone()).or_default().push(local.question());
            } else if is_live && matches!(local.cause, Cause::Crash | Cause::Released) {
                task.ask(env, [session.clone()]);
            }
        });
    }

    /// This node stood still, and answers lie unread: whoever was asked has as long again.
    pub(super) fn wait_anew(&mut self) {
        self.each(|task, env| {
            let waiting = task.local.as_deref_mut().and_then(Local::waiting);
            if waiting.is_some_and(|waiting| !waiting.is_empty()) {
                task.wait_to_be_heard(env);
            }
        });
    }
}

impl Env {
    pub(super) fn take_number(&mut self) -> u64 {
        let number = self.numbers.next;
        self.numbers.next += 1;
        number
    }

    /// Whether a name that others have had is not to be taken on for lack of answers: nobody hears this node, which
    /// may be cut off from who has the name by now (S2).
    pub(super) fn is_unheard(&self, local: &Local) -> bool {
        matches!(local.cause, Cause::Crash | Cause::Released)
            && !self.members.may_settle_unanswered(self.now.at, local.claim.terms.mode)
    }

    /// A claim of a session that is gone or buried holds nothing.
    pub(super) fn is_void(&self, claim: &Claim) -> bool {
        claim.session != self.config.me
            && (self.members.is_gone(&claim.session)
                || self.graves.buried.contains_key(&claim.session))
    }
}
