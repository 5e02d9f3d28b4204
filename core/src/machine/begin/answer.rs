//! Answers a claimant that asks whether it may start a task (Rule 13). `settle.rs` is the claimant's side.

use std::collections::BTreeSet;

use crate::branch::{Branches, Header};
use crate::claim::{Claim, Phase};
use crate::ids::{RunId, SessionId};
use crate::interface::Action;
use crate::limits;
use crate::machine::activity::Activity;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::{Answer, Message, Question, Verdict};
use crate::planted::{Bug, planted};

impl Task {
    fn answer(&mut self, env: &mut Env, question: Question) -> Answer {
        let Question { claim, spec, previous_owner: from, needs_crash_report } = question;
        self.unretire_for_claim(env, &claim);
        let (verdict, withdraw_for) = self.verdict(env, &claim);
        let is_forgotten = from.is_some_and(|dead| env.is_forgotten(&dead));
        let mut answer = Answer {
            verdict: if verdict == Verdict::Ok && is_forgotten {
                Verdict::Forgotten
            } else {
                verdict
            },
            history: env.boot.name_history(env.now.at, env.config.timing.boot_wait),
            crash_report: needs_crash_report
                .then(|| self.crash_report(env, &claim))
                .flatten()
                .map(Box::new),
            ..Answer::ok(self.name.clone(), claim.epoch)
        };
        if !self.admit_name(env) {
            return answer;
        }
        answer.askers = self.remember_asker(env, &claim);
        answer.newest_copy = self.checkpoints(claim.run).map(|header| header.position).max();
        let only = self.branches.get(&claim.run).and_then(Branches::single);
        answer.only_copy_hash =
            only.filter(|header| self.is_stored(header)).map(Header::short_hash);
        // List the inactive claims that outrank the asker's claim or end its run. Live claimants answer for themselves.
        answer.known_claims = (self.claims.iter())
            .filter(|known| known.session != claim.session)
            .filter(|known| !known.phase.holds_name() || env.is_void(known))
            .filter(|known| !env.is_forgotten(&known.session))
            .filter(|known| known.outranks(&claim) || known.ends_run_of(&claim))
            .take(limits::PER_NAME)
            .cloned()
            .collect();
        answer.deaths = self.deaths_on_disk(spec.run);
        self.learn_spec(env, spec);
        // Merge the claim as if gossip had brought it. `askers` is still needed: later claimants may not see the claim.
        let (asker, run) = (claim.session.clone(), claim.run);
        self.merge_claim(env, claim);
        self.send_command_to_next_owner(env, &asker, run);
        self.store_diskless_run(env, &asker, run);
        if let Some(winner) = withdraw_for {
            self.withdraw_claim(env, winner);
        }
        answer
    }

    /// Stores a diskless owner's run that has no checkpoint yet, so that it survives a restart of all nodes (Rule 35).
    fn store_diskless_run(&mut self, env: &mut Env, asker: &SessionId, run: RunId) {
        let is_unsaved = |owner: &Claim| {
            (&owner.session, owner.run) == (asker, run)
                && (owner.phase == Phase::Running || owner.phase.is_suspended())
                && !owner.checkpointed
                && self.end_covering(env, owner).is_none()
        };
        if env.config.durable
            && env.has_disk(asker) == Some(false)
            && !self.branches.contains_key(&run)
            && self.claims.owner().is_some_and(is_unsaved)
            && let Some(spec) = self.spec_of(run).cloned()
        {
            // The clean-up of checkpoints only visits runs in `branches`, so add an empty entry for the stored run.
            self.branches.entry(run).or_default();
            let desired = self.command_of(run).cloned();
            env.push(Action::StoreRun { spec, desired, deaths: Default::default() });
        }
    }

    /// Remembers the asking session, and returns the name's other askers and claimants, which it must ask too.
    fn remember_asker(&mut self, env: &mut Env, claim: &Claim) -> Vec<SessionId> {
        if self.rare.askers.is_empty() && !env.has_name_capacity(env.known.record_count) {
            return Vec::new();
        }
        // Include every session that holds a claim, because the asker may not see that claim yet.
        let holders = self.claims.iter();
        let mut to_ask: BTreeSet<SessionId> = holders
            .filter(|known| known.phase.holds_name() && !env.is_void(known))
            .map(|known| known.session.clone())
            .collect();
        let others = &mut self.rare.askers;
        others.insert(claim.session.clone());
        to_ask.extend(others.iter().cloned());
        to_ask.retain(|other| *other != claim.session && *other != env.config.me);
        to_ask.into_iter().take(limits::PER_NAME).collect()
    }

    /// Decides the answer. If this node's own claim yields, also returns the claim for which it must withdraw.
    fn verdict(&self, env: &Env, claim: &Claim) -> (Verdict, Option<Claim>) {
        if let Some(end) = self.end_covering(env, claim) {
            return (Verdict::Held(Box::new(end.clone())), None);
        }
        // A run found on disk is outdated if the claim has a higher run number, and a checkpoint or the same UUID.
        let is_outdated = |run: RunId| {
            claim.run.number > run.number && (claim.checkpointed || claim.run.uuid == run.uuid)
        };
        let found =
            self.unclaimed_found_run().filter(|it| it.run != claim.run && !is_outdated(it.run));
        if let Some(found) = found.filter(|_| !planted(Bug::FilesOfOthersIgnored)) {
            let best = self.best_position(found.run);
            return (Verdict::Found(Box::new(found.clone()), best), None);
        }
        let Some(local) = &self.local else { return (Verdict::Ok, None) };
        let mine = &local.claim();
        let held = || (Verdict::Held(Box::new(mine.clone())), None);
        match &local.activity {
            Activity::Settling(_) if claim.yields_to(mine) => held(),
            Activity::Settling(_) if mine.outranks(claim) && !mine.yields_to(claim) => held(),
            Activity::Settling(_) => (Verdict::Yields, Some(claim.clone())),
            // The source of a handover reports the name as held to all but the target, unless the target is gone.
            Activity::Transferring { .. } => match &local.handover {
                Some(hand) if hand.to != claim.session && !env.members.is_gone(&hand.to) => {
                    match self.claims.get(&hand.to) {
                        Some(theirs) => (Verdict::Held(Box::new(theirs.clone())), None),
                        None => held(),
                    }
                }
                _ => (Verdict::Ok, None),
            },
            Activity::Closed { .. } if mine.ends_run_of(claim) => held(),
            Activity::Ending { .. } if mine.run >= claim.run => held(),
            Activity::Closed { .. } | Activity::Ending { .. } => (Verdict::Ok, None),
            // The handover's source has since offered the task to the asker, which replaces the offer to this node.
            Activity::Incoming { .. } if self.is_later_offer(env, claim) => (Verdict::Ok, None),
            Activity::Finding(_)
            | Activity::Fetching { .. }
            | Activity::Voting(_)
            | Activity::Running
            | Activity::Stopping(_)
            | Activity::Incoming { .. }
            | Activity::Reconciling(_)
            | Activity::Kept(_)
            | Activity::SendingCheckpoint { .. }
            | Activity::Releasing { .. } => held(),
        }
    }

    /// Whether `claim` comes from a later offer by the same source as this node's incoming claim.
    fn is_later_offer(&self, env: &Env, claim: &Claim) -> bool {
        let Phase::Incoming { from } = &claim.phase else { return false };
        self.claims.get(&env.config.me).is_some_and(|mine| {
            matches!(&mine.phase, Phase::Incoming { from: source } if source == from)
                && claim.outranks(mine)
        })
    }
}

impl Machine {
    pub(crate) fn on_ask(&mut self, from: &SessionId, asks: Vec<Question>) {
        // A session may ask only about its own claims.
        let is_valid = |Question { claim, spec, .. }: &Question| {
            claim.session == *from && spec.name == claim.name && spec.run == claim.run
        };
        let answer =
            |ask: Question| self.update(&ask.claim.name.clone(), |task, env| task.answer(env, ask));
        let answers: Vec<Answer> = asks.into_iter().filter(is_valid).map(answer).collect();
        if !answers.is_empty() {
            self.env.send(from, Message::Answers { answers });
        }
    }
}
