//! Answers a claimant that asks whether it may start a task (Rule 13). `settle.rs` is the claimant's side.

use std::collections::BTreeSet;

use crate::branch::{Branches, Header};
use crate::claim::{Claim, Phase};
use crate::ids::{RunId, SessionId};
use crate::io::Action;
use crate::limits;
use crate::machine::doing::Doing;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::{Answer, Message, Question, Verdict};
use crate::planted::{Bug, planted};

impl Task {
    fn answer(&mut self, env: &mut Env, question: Question) -> Answer {
        let Question { claim, spec, from, unseen } = question;
        self.before_answer(env, &claim);
        let (verdict, step_back) = self.verdict(env, &claim);
        let is_buried = from.is_some_and(|dead| env.is_buried(&dead));
        let mut answer = Answer {
            verdict: if verdict == Verdict::Ok && is_buried { Verdict::Buried } else { verdict },
            past: env.boot.past(env.now.at, env.config.timing.boot_wait),
            testimony: unseen.then(|| self.testimony(env, &claim)).flatten().map(Box::new),
            ..Answer::ok(self.name.clone(), claim.epoch)
        };
        if !self.admits(env) {
            return answer;
        }
        answer.askers = self.remember_asker(env, &claim);
        answer.held = self.checkpoints(claim.run).map(|header| header.position).max();
        let only = self.held.get(&claim.run).and_then(Branches::only);
        answer.only = only.filter(|header| self.is_stored(header)).map(Header::mark);
        // List the inactive claims that outrank or end the asker's claim. Live claimants answer for themselves.
        answer.known = (self.claims.iter())
            .filter(|known| known.session != claim.session)
            .filter(|known| !known.phase.is_held() || env.is_void(known))
            .filter(|known| !env.is_buried(&known.session))
            .filter(|known| known.beats(&claim) || known.ends(&claim))
            .take(limits::OF_ONE)
            .cloned()
            .collect();
        answer.deaths = self.deaths_on_disk(spec.run);
        self.learn(env, spec);
        // Store the claim as if gossiped. The asker stays in `askers`, as later claimants may not see its claim yet.
        let (asker, run) = (claim.session.clone(), claim.run);
        self.merge(env, claim);
        self.tell_next_owner(env, &asker, run);
        self.record_for_diskless_owner(env, &asker, run);
        if let Some(winner) = step_back {
            self.withdraw(env, winner);
        }
        answer
    }

    /// Stores a run that has no checkpoint yet, so that it survives a restart of all nodes (Rule 35).
    fn record_for_diskless_owner(&mut self, env: &mut Env, asker: &SessionId, run: RunId) {
        let is_unsaved = |owner: &Claim| {
            (&owner.session, owner.run) == (asker, run)
                && (owner.phase == Phase::Running || owner.phase.is_kept())
                && !owner.checkpointed
                && self.kept_end(env, owner).is_none()
        };
        if env.config.durable
            && env.has_disk(asker) == Some(false)
            && !self.held.contains_key(&run)
            && self.claims.owner().is_some_and(is_unsaved)
            && let Some(spec) = self.spec_of(run).cloned()
        {
            // The empty entry makes the clean-up remove the stored run, as it does for checkpoints.
            self.held.entry(run).or_default();
            let desired = self.desired_of(run).cloned();
            env.push(Action::StoreRun { spec, desired, deaths: Default::default() });
        }
    }

    /// Remembers the asker, and returns the other sessions that it must ask too.
    fn remember_asker(&mut self, env: &mut Env, claim: &Claim) -> Vec<SessionId> {
        if self.rare.askers.is_empty() && !env.has_room_beside(env.known.remembered) {
            return Vec::new();
        }
        // Include every session that holds a claim, because the asker may not see that claim yet.
        let holders = self.claims.iter();
        let mut named: BTreeSet<SessionId> = holders
            .filter(|known| known.phase.is_held() && !env.is_void(known))
            .map(|known| known.session.clone())
            .collect();
        let others = &mut self.rare.askers;
        others.insert(claim.session.clone());
        named.extend(others.iter().cloned());
        named.retain(|other| *other != claim.session && *other != env.config.me);
        named.into_iter().take(limits::OF_ONE).collect()
    }

    /// Decides the answer. If this node's own claim yields, also returns the claim for which it must withdraw.
    fn verdict(&self, env: &Env, claim: &Claim) -> (Verdict, Option<Claim>) {
        if let Some(end) = self.kept_end(env, claim) {
            return (Verdict::Held(Box::new(end.clone())), None);
        }
        // A found run is outdated if it has ended since, or if a store has handed it out again under a higher number.
        let is_outdated = |run: RunId| {
            claim.run.number > run.number && (claim.checkpointed || claim.run.uuid == run.uuid)
        };
        let found = self.found_first().filter(|it| it.run != claim.run && !is_outdated(it.run));
        if let Some(found) = found.filter(|_| !planted(Bug::FilesOfOthersIgnored)) {
            let best = self.best_held(found.run);
            return (Verdict::Found(Box::new(found.clone()), best), None);
        }
        let Some(local) = &self.local else { return (Verdict::Ok, None) };
        let mine = &local.claim();
        let held = || (Verdict::Held(Box::new(mine.clone())), None);
        match &local.doing {
            Doing::Settling(_) if claim.yields_to(mine) => held(),
            Doing::Settling(_) if mine.beats(claim) && !mine.yields_to(claim) => held(),
            Doing::Settling(_) => (Verdict::Yields, Some(claim.clone())),
            // The source answers for the task from the offer until the target runs it or is gone.
            Doing::Moving { .. } => match &local.hand {
                Some(hand) if hand.to != claim.session && !env.members.is_gone(&hand.to) => {
                    match self.claims.get(&hand.to) {
                        Some(theirs) => (Verdict::Held(Box::new(theirs.clone())), None),
                        None => held(),
                    }
                }
                _ => (Verdict::Ok, None),
            },
            Doing::Over { .. } if mine.ends(claim) => held(),
            Doing::Ending { .. } if mine.run >= claim.run => held(),
            Doing::Over { .. } | Doing::Ending { .. } => (Verdict::Ok, None),
            // The source has since offered the task to the asker, which replaces the offer to this node.
            Doing::Incoming { .. } if self.offered_above(env, claim) => (Verdict::Ok, None),
            Doing::Finding(_)
            | Doing::Fetching { .. }
            | Doing::Voting(_)
            | Doing::Running
            | Doing::Stopping(_)
            | Doing::Incoming { .. }
            | Doing::Reconciling(_)
            | Doing::Kept(_)
            | Doing::Sealing { .. }
            | Doing::Parting { .. } => held(),
        }
    }

    /// Whether `claim` comes from a later offer by the same source as this node's incoming claim.
    fn offered_above(&self, env: &Env, claim: &Claim) -> bool {
        let Phase::Incoming { from } = &claim.phase else { return false };
        self.claims.get(&env.config.me).is_some_and(|mine| {
            matches!(&mine.phase, Phase::Incoming { from: source } if source == from)
                && claim.beats(mine)
        })
    }
}

impl Machine {
    pub(crate) fn on_ask(&mut self, from: &SessionId, asks: Vec<Question>) {
        // A session may ask only about its own claims.
        let is_sound = |Question { claim, spec, .. }: &Question| {
            claim.session == *from && spec.name == claim.name && spec.run == claim.run
        };
        let answer =
            |ask: Question| self.on(&ask.claim.name.clone(), |task, env| task.answer(env, ask));
        let answers: Vec<Answer> = asks.into_iter().filter(is_sound).map(answer).collect();
        if !answers.is_empty() {
            self.env.send(from, Message::Answers { answers });
        }
    }
}
