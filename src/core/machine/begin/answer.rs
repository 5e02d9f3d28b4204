//! What the asked says (Rule 13).

use std::collections::BTreeSet;

use super::local::Doing;
use super::task::Task;
use super::{Env, Machine};
use crate::planted::{Bug, planted};
use crate::rules::branch::{Branches, Header};
use crate::rules::claim::{Claim, Phase, Spec};
use crate::rules::deaths::Deaths;
use crate::rules::ids::SessionId;
use crate::rules::limits;
use crate::rules::message::{Answer, Message, Question, Verdict};

impl Task {
    fn answer(&mut self, env: &mut Env, claim: Claim, spec: Spec, unseen: bool) -> Answer {
        let testimony = unseen.then(|| self.testimony(env, &claim)).flatten().map(Box::new);
        let name = claim.name.clone();
        let epoch = claim.epoch;
        let asker = claim.session.clone();
        let (verdict, step_back) = self.verdict(env, &claim);
        let past = env.boot.past(env.now.at, env.config.timing.boot_wait);
        if !self.admits(env) {
            let (askers, known) = (Vec::new(), Vec::new());
            let deaths = Deaths::default();
            let (held, only) = (None, None);
            return Answer {
                name,
                epoch,
                verdict,
                askers,
                known,
                held,
                past,
                deaths,
                only,
                testimony,
            };
        }
        let askers = self.remember_asker(env, &claim);
        let branches = self.held.get(&claim.run);
        let held = branches.and_then(|b| b.iter().map(|header| header.position).max());
        let only = branches.and_then(Branches::only).filter(|header| self.is_stored(header));
        let only = only.map(Header::mark);
        // What must be stepped over, or has ended; live claims of third sessions are theirs to tell.
        let known = self
            .claims
            .iter()
            .filter(|known| known.session != asker)
            .filter(|known| !known.phase.is_held() || env.is_void(known))
            .filter(|known| !env.graves.buried.contains_key(&known.session))
            .filter(|known| known.beats(&claim) || known.ends(&claim))
            .take(limits::OF_ONE)
            .cloned()
            .collect();
        let deaths = self.deaths_on_disk(spec.run);
        self.learn(env, spec);
        // Kept as if gossiped; the asker is remembered until its claim is visible, which it now is
        // here, but not to those I answer: so it stays among the askers.
        self.merge(env, claim);
        if let Some(winner) = step_back {
            self.withdraw(env, winner);
        }
        Answer { name, epoch, verdict, askers, known, held, past, deaths, only, testimony }
    }

    /// Remembers who asked about a name, and names the others who have.
    fn remember_asker(&mut self, env: &mut Env, claim: &Claim) -> Vec<SessionId> {
        if self.askers.is_empty() && env.known.remembered >= env.config.max_names {
            return Vec::new();
        }
        // Whoever is known here to hold a claim, too: it may be visible to me and not to the asker.
        let holders = self.claims.iter();
        let mut named: BTreeSet<SessionId> = holders
            .filter(|known| known.phase.is_held() && !env.is_void(known))
            .map(|known| known.session.clone())
            .collect();
        let others = &mut self.askers;
        others.insert(claim.session.clone());
        named.extend(others.iter().cloned());
        named.retain(|other| *other != claim.session && *other != env.config.me);
        named.into_iter().take(limits::OF_ONE).collect()
    }

    /// The answer proper, and the claim to step back for if it is a yielding one.
    fn verdict(&self, env: &Env, claim: &Claim) -> (Verdict, Option<Claim>) {
        if let Some(end) = self.kept_end(env, claim) {
            return (Verdict::Held(Box::new(end.clone())), None);
        }
        let found = self.found_first().filter(|found| found.run != claim.run);
        if let Some(found) = found.filter(|_| !planted(Bug::FilesOfOthersIgnored)) {
            let best = self.best_held(found.run);
            return (Verdict::Found(Box::new(found.clone()), best), None);
        }
        let Some(local) = self.local.as_deref() else { return (Verdict::Ok, None) };
        let mine = &local.claim;
        let held = || (Verdict::Held(Box::new(mine.clone())), None);
        match &local.doing {
            Doing::Settling(_) if claim.yields_to(mine) => held(),
            Doing::Settling(_) if mine.beats(claim) && !mine.yields_to(claim) => held(),
            Doing::Settling(_) => (Verdict::Yields, Some(claim.clone())),
            // From the offer until the target runs or is gone, the source answers for it.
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
            // A target that was offered the name may be asked by its own source's next target.
            Doing::Incoming { .. } if self.offered_above(env, claim) => (Verdict::Ok, None),
            Doing::Finding(_)
            | Doing::Fetching { .. }
            | Doing::Voting(_)
            | Doing::Running
            | Doing::Stopping(_)
            | Doing::Incoming { .. }
            | Doing::Reconciling(_)
            | Doing::Kept
            | Doing::Sealing { .. }
            | Doing::Parting { .. } => held(),
        }
    }

    /// Whether a claim is above my incoming one because its own source offered it again.
    fn offered_above(&self, env: &Env, claim: &Claim) -> bool {
        let Phase::Incoming { from } = &claim.phase else { return false };
        self.claims.get(&env.config.me).is_some_and(|mine| {
            matches!(&mine.phase, Phase::Incoming { from: source } if source == from)
                && claim.beats(mine)
        })
    }
}

impl Machine {
    pub(super) fn on_ask(&mut self, from: &SessionId, asks: Vec<Question>) {
        let mut answers = Vec::with_capacity(asks.len());
        for Question { claim, spec, from: taken_from, unseen } in asks {
            // A session speaks for its own claims alone.
            if claim.session != *from || spec.name != claim.name || spec.run != claim.run {
                continue;
            }
            let mut answer =
                { self.on(&claim.name.clone(), |task, env| task.answer(env, claim, spec, unseen)) };
            if answer.verdict == Verdict::Ok
                && taken_from.is_some_and(|s| self.env.graves.buried.contains_key(&s))
            {
                answer.verdict = Verdict::Buried;
            }
            answers.push(answer);
        }
        if !answers.is_empty() {
            self.env.send(from, Message::Answers { answers });
        }
    }
}
