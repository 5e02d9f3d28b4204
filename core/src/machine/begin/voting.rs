//! In the mode `quorum`, a session runs a task only if a majority of the voters has granted it the name (Rule 25).
//!
//! A claimant asks for votes last, after it has settled the claim and fetched the state. This file has both sides.

use std::collections::BTreeMap;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::claim::{Claim, Phase};
use crate::ids::{Name, SessionId};
use crate::interface;
use crate::lease::Epoch;
use crate::limits;
use crate::machine::activity::Activity;
use crate::machine::fence::needs_votes_renewed;
use crate::machine::local::Local;
use crate::machine::phases::{FinalPhase, HeldPhase};
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::{Message, Vote};
use crate::mode::Mode;
use crate::record::NodeState;
use crate::time::Time;
use crate::votes::{Ballot, Denial, Echoes, RivalClaims, Voter};

/// A task that is ready to run, and waits for votes or for the disk to record its start.
#[derive(Clone, Debug)]
pub(crate) struct Voting {
    pub phase: HeldPhase,
    origin: interface::Origin,
    /// At this time the claim is released if it has no majority, so that other claimants can try.
    give_up_at: Time,
}

/// This node's state as a voter, and its outgoing messages to other voters.
#[derive(Clone, Debug)]
pub(crate) struct Ballots {
    voter: Voter,
    /// The ballots and releases for each voter, collected until `Machine::handle` ends, and then sent together.
    outbox: BTreeMap<SessionId, VoterBatch>,
}

#[derive(Clone, Debug, Default)]
struct VoterBatch {
    ballots: Vec<Ballot>,
    releases: Vec<(Name, Epoch)>,
}

/// A session with only some of the votes keeps them from other sessions for at most this long.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);

impl Ballots {
    pub(crate) fn forget(&mut self, name: &Name) {
        self.voter.forget(name);
    }

    pub(crate) fn votes_from(&self) -> Time {
        self.voter.first_vote_at()
    }

    pub(crate) const fn new(now: Time, floor: Duration, max_names: usize) -> Self {
        let voter = Voter::new(now, floor, max_names);
        Self { voter, outbox: BTreeMap::new() }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.voter.len() + self.outbox.len()
    }
}

impl Task {
    /// Enters the state `Voting`. The task starts from the state `from` once it has the votes and its start is on disk.
    pub(super) fn ask_for_votes(&mut self, env: &mut Env, from: interface::Origin) {
        let until = env.now.at + VOTE_TIMEOUT;
        // Store a new run now: the call of `run` has returned, voting can be slow, and no checkpoint is on disk yet.
        let is_new = from.header().is_none();
        let Some(local) = &mut self.local else { return };
        let Some(phase) = local.activity.phase_as() else { return };
        local.activity =
            Activity::Voting(Box::new(Voting { phase, origin: from, give_up_at: until }));
        if is_new || !env.would_count_crash(local) {
            self.store_run_record(env);
        }
        self.evaluate_voting(env);
    }

    pub(crate) fn evaluate_voting(&mut self, env: &mut Env) {
        if self.withdraw_if_beaten(env) {
            return;
        }
        let voters = env.voters();
        self.ask_voters(env, &voters, env.config.timing.gossip_interval / 2);
        let Some(local) = &self.local else { return };
        let Activity::Voting(voting) = &local.activity else { return };
        let (until, may_run) = (voting.give_up_at, env.has_votes(local));
        let late = env.now.at >= until;
        if may_run && (late || env.would_count_crash(local)) {
            let from = voting.origin.clone();
            // A hung disk must not keep the task from running.
            self.edit_local(|local| local.loop_state.is_start_recorded = true);
            return self.start_loop(env, from);
        }
        if late {
            return self.give_up_voting(env);
        }
        env.set_alarm(&self.name, until);
        env.set_alarm_in(&self.name, env.config.timing.gossip_interval / 2);
    }

    /// Releases a claim that got no majority, which frees its votes. The next attempt comes after a pseudo-random
    /// delay, or split votes would never resolve.
    fn give_up_voting(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let (run, epoch) = (local.draft.run, local.draft.epoch);
        // The core has no random generator, but a session's nonce is random.
        let seed = env.config.me.nonce.as_u128() as u64 ^ self.name.digest();
        let part = xxh3_64_with_seed(&epoch.0.to_le_bytes(), seed) % 1024;
        let delay = env.config.timing.takeover_delay;
        let until = env.now.at + delay + delay * 2 * part as u32 / 1024;
        self.rare.claim_again_at = Some(until);
        self.answer_callers(env, Ok(run));
        self.close_claim(env, FinalPhase::RELEASED);
    }

    /// Sends a ballot to each voter whose vote is missing or has lapsed, at most once per `every`.
    fn ask_voters(&mut self, env: &mut Env, voters: &[SessionId], every: Duration) {
        let (now, me) = (env.now.at, env.config.me.clone());
        let Some(local) = &self.local else { return };
        let due = |voter: &&SessionId| {
            !local.votes.is_vote_valid(voter, env.echoes_of(voter))
                && local.votes.last_asked_at(voter).is_none_or(|at| now.since(at) >= every)
        };
        let due: Vec<SessionId> = voters.iter().filter(due).cloned().collect();
        if due.is_empty() {
            return;
        }
        let mut stopped = self.stopped_claims(env);
        // List the handover's source as stopped, because the voters may not know that yet.
        if let Phase::Incoming { from } = local.phase() {
            let theirs = self.claims.get(from).map(Claim::lease);
            stopped.extend(theirs.map(|lease| (lease.session, lease.epoch)));
        }
        let ballot = Ballot {
            name: self.name.clone(),
            epoch: local.draft.epoch,
            silence_floor: local.draft.terms.silence_floor,
            stopped,
            sent_at: now,
        };
        for voter in due {
            self.edit_local(|local| local.votes.record_request(&voter, ballot.epoch, now));
            if voter == me {
                let vote = self.vote(env, &me, ballot.clone());
                self.on_vote(env, &me, vote);
            } else {
                env.ballots.outbox.entry(voter).or_default().ballots.push(ballot.clone());
            }
        }
    }

    fn stopped_claims(&self, env: &Env) -> Vec<(SessionId, Epoch)> {
        let left = |claim: &Claim| env.members.has_left(&claim.session);
        let over = self.claims.iter().filter(|claim| !claim.phase.holds_name() || left(claim));
        over.map(|claim| (claim.session.clone(), claim.epoch)).take(limits::PER_NAME - 1).collect()
    }

    fn vote(&mut self, env: &mut Env, to: &SessionId, mut ballot: Ballot) -> Vote {
        let name = ballot.name.clone();
        ballot.stopped.extend(self.stopped_claims(env));
        let others = || self.claims.iter().filter(|claim| claim.session != *to);
        let highest = self.claims.highest_epoch().filter(|seen| *seen > ballot.epoch);
        let holds_name =
            |claim: &&Claim| claim.phase == Phase::Running || claim.phase.is_suspended();
        let seen = RivalClaims {
            highest_epoch: others().map(|claim| claim.epoch).chain(highest).max(),
            owners: others()
                .filter(holds_name)
                .map(|claim| (claim.session.clone(), claim.epoch, claim.terms.silence_floor))
                .collect(),
        };
        let is_up =
            matches!(env.status.state, NodeState::Up | NodeState::Cordoned | NodeState::Draining);
        let votes = is_up && env.config.voters.contains(&env.config.me.node);
        let (now, members, me) = (env.now.at, &env.members, &env.config.me);
        let result = match votes {
            true => env
                .ballots
                .voter
                .vote(now, to, &ballot, &seen, |of| last_sign_of_life(members, me, now, of)),
            false => Err(Denial::Later(env.config.timing.gossip_interval)),
        };
        if result.is_ok() {
            self.claims.raise_epoch(ballot.epoch);
        } else if matches!(result, Err(Denial::Held(_))) {
            env.remind_holder(&name);
        }
        Vote { name, epoch: ballot.epoch, sent_at: ballot.sent_at, result }
    }

    pub(crate) fn on_vote(&mut self, env: &mut Env, from: &SessionId, vote: Vote) {
        let Vote { name, epoch, sent_at: sent, result } = vote;
        let holds_name = |local: &&mut Local| local.phase().holds_name();
        let Some(local) = self.local.as_deref_mut().filter(holds_name) else {
            // The claim was released before this vote arrived, so give the vote back.
            if result.is_ok() && *from != env.config.me {
                env.ballots.outbox.entry(from.clone()).or_default().releases.push((name, epoch));
            }
            return;
        };
        let current = local.draft.epoch;
        match result {
            Ok(()) => local.votes.record_grant(from, epoch, sent),
            Err(Denial::Later(after)) => {
                let floor = env.config.timing.silence_floor;
                if let Activity::Voting(voting) = &mut local.activity {
                    voting.give_up_at =
                        voting.give_up_at.max(env.now.at + after.min(floor) + VOTE_TIMEOUT);
                }
            }
            Err(Denial::Outbid(above)) => {
                // A task that is stopping anyway needs no higher epoch.
                let continues = local.keeps_running();
                let waits = continues || matches!(local.activity, Activity::Voting(_));
                self.claims.raise_epoch(above);
                if waits && above >= current {
                    self.raise_epoch(env);
                }
            }
            Err(Denial::Held(_) | Denial::Full) => {}
        }
        env.scheduler.dirty.insert(name);
    }
}

impl Machine {
    #[cfg(test)]
    pub(crate) fn voted_for(&self, name: &Name) -> Option<&SessionId> {
        self.env.ballots.voter.granted(name).map(|(to, _)| to)
    }

    /// Renews the missing or lapsed votes of each running task, because other voters may fail next.
    pub(crate) fn renew_votes(&mut self) {
        if self.env.config.voters.is_empty() {
            return;
        }
        let (now, members, me) = (self.env.now.at, &self.env.members, &self.env.config.me);
        self.env.ballots.voter.sweep(now, |of| last_sign_of_life(members, me, now, of));
        let voters = self.env.voters();
        let every = self.env.config.timing.gossip_interval;
        let needs_votes = |task: &Task| task.local.as_deref().is_some_and(needs_votes_renewed);
        self.tasks.update_matching(&mut self.env, needs_votes, |task, env| {
            task.ask_voters(env, &voters, every);
        });
    }

    pub(crate) fn on_ballots(
        &mut self,
        from: &SessionId,
        ballots: Vec<Ballot>,
        stopped: Vec<(Name, Epoch)>,
    ) {
        for (name, epoch) in stopped {
            self.env.ballots.voter.record_release(&name, from, epoch);
        }
        let votes: Vec<Vote> = ballots
            .into_iter()
            .map(|ballot| {
                self.update(&ballot.name.clone(), |task, env| task.vote(env, from, ballot))
            })
            .collect();
        if !votes.is_empty() {
            self.env.send(from, Message::Votes { votes });
        }
    }
}

impl Env {
    /// Whether the task has a current majority, or its mode needs none.
    pub(crate) fn has_votes(&self, local: &Local) -> bool {
        let echoed_at = || self.majority_echoed_at(local);
        local.draft.terms.mode != Mode::Quorum
            || echoed_at().is_some_and(|at| self.now.at.since(at) < self.config.timing.fence_after)
    }

    /// The send time of this node's newest datagram that a majority of the voters has acknowledged. Only voters that
    /// granted the name count. `None` without such a majority.
    pub(crate) fn majority_echoed_at(&self, local: &Local) -> Option<Time> {
        local.votes.quorum_echoed_at(self.config.voters.quorum(), |voter| self.echoes_of(voter))
    }

    fn echoes_of(&self, voter: &SessionId) -> Option<Echoes> {
        if *voter == self.config.me {
            return Some(Echoes { echoed_at: self.now.at, unbroken_since: Time::ZERO });
        }
        self.members.get(voter)?.echo_times()
    }

    /// The voters that are not gone, including this node if it is a voter.
    pub(crate) fn voters(&self) -> Vec<SessionId> {
        let voters = &self.config.voters;
        let digest = voters.digest();
        let others = self.members.iter().filter(|(session, peer)| {
            // A node that is configured with a different set of voters does not count (Rule 11).
            let same = peer.record.as_ref().is_some_and(|record| record.voters_digest == digest);
            peer.gone.is_none() && same && voters.contains(&session.node)
        });
        let others = others.map(|(session, _)| session);
        let me = Some(&self.config.me).filter(|me| voters.contains(&me.node));
        others.chain(me).cloned().collect()
    }

    /// Tells the voters that this node's claim no longer holds its name, so that they may grant the name again at once.
    pub(crate) fn release_votes(&mut self, claim: &Claim, asked: impl Iterator<Item = SessionId>) {
        for voter in asked {
            if voter == self.config.me {
                self.ballots.voter.record_release(&claim.name, &voter, claim.epoch);
            } else {
                let out = self.ballots.outbox.entry(voter).or_default();
                out.releases.push((claim.name.clone(), claim.epoch));
            }
        }
    }

    pub(crate) fn send_ballots(&mut self) {
        for (to, mut out) in std::mem::take(&mut self.ballots.outbox) {
            let VoterBatch { ballots, releases: stopped } = &mut out;
            while !(ballots.is_empty() && stopped.is_empty()) {
                let ballots = ballots.drain(..ballots.len().min(limits::PER_MESSAGE)).collect();
                let stopped = stopped.drain(..stopped.len().min(limits::PER_MESSAGE)).collect();
                self.send(&to, Message::Vote { ballots, stopped });
            }
        }
    }

    /// Repeats this voter's grant to the name's holder. If the holder's release was lost, the holder resends it.
    fn remind_holder(&mut self, name: &Name) {
        let Some((holder, epoch)) = self.ballots.voter.granted(name) else { return };
        let (holder, name) = (holder.clone(), name.clone());
        if holder != self.config.me {
            let vote = Vote { name, epoch, sent_at: Time::ZERO, result: Ok(()) };
            self.send(&holder, Message::Votes { votes: vec![vote] });
        }
    }
}

fn last_sign_of_life(
    members: &crate::members::Members,
    me: &SessionId,
    now: Time,
    of: &SessionId,
) -> Option<Time> {
    if of == me { Some(now) } else { members.get(of).map(|peer| peer.last_seen) }
}
