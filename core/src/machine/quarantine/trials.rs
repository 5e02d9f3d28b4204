//! Trials (Rule 28): which suspect runs next, and which task is held back.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::branch::Position;
use crate::claim::{Claim, Phase};
use crate::deaths::{SUSPECTS, Standing};
use crate::ids::{Name, NodeId, SessionId};
use crate::io::{Gone, Notice};
use crate::machine::doing::Doing;
use crate::machine::local::{Local, Purpose};
use crate::machine::phases::Still;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::members::Peer;
use crate::record::NodeState;
use crate::time::Time;

/// From so many deaths on a person is told which task was there most often.
const OFTEN: u16 = 5;
/// And at most so many are named.
const SUSPECTED: usize = 3;

/// What this node knows of trials.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trials {
    /// What other sessions have on trial, or had when they died, with the number of that claim.
    pub(super) others: BTreeMap<SessionId, (u64, Name)>,
    /// One is over: it is the next one's turn.
    pub(super) due: bool,
    /// The task that this node has on trial, as of the last tick.
    pub(super) mine: Option<Name>,
    /// When the suspect that started last would crash this process, if the next suspect may overlap with it.
    pub(super) expected: Option<Time>,
    /// Suspects that started before the present trial has ended, and when each takes the trial over.
    pub(super) early: VecDeque<(Name, Time)>,
    /// Suspects kept here.
    pub(super) waiting: BTreeSet<Name>,
    /// Tasks that were held back, here or elsewhere, and since when that is known here. Some may have gone on since.
    pub(super) held_back: BTreeMap<Name, Time>,
    /// No other node is there, and a person was told that suspects wait for one.
    stands_still: bool,
    /// The most processes that have died with a task which started here since the last tick.
    often: Option<u16>,
}

impl Trials {
    /// Takes in a session's newest claim of a name.
    fn learn(&mut self, claim: &Claim, now: Time) {
        let Claim { name, session, number, .. } = claim;
        if claim.phase == Phase::Quarantined {
            self.on_quarantined(name, now);
        }
        let known = self.others.get(session);
        if claim.deaths.is_on_trial() && claim.phase.is_held() {
            if known.is_none_or(|(last, _)| last <= number) {
                self.others.insert(session.clone(), (*number, name.clone()));
            }
        } else if known.is_some_and(|(last, tried)| (last, tried) == (number, name)) {
            self.others.remove(session);
        }
    }

    /// Notes that this node has put a task on trial.
    pub(super) fn begin(&mut self, name: &Name, expected: Option<Time>) {
        (self.mine, self.expected) = (Some(name.clone()), expected);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.others.len() + self.waiting.len() + self.early.len()
    }

    /// A claim has left gossip. Its task may have gone to sleep in the store during its trial.
    pub(crate) fn forget_claim(&mut self, claim: &Claim) {
        if self.others.get(&claim.session).is_some_and(|(_, tried)| *tried == claim.name) {
            self.others.remove(&claim.session);
        }
    }

    pub(crate) fn forget_session(&mut self, session: &SessionId) {
        self.others.remove(session);
    }
}

/// Whether the code of a task may be running under such a claim: gossip can be late to say so.
pub(super) const fn is_in_hand(phase: &Phase) -> bool {
    matches!(phase, Phase::Claimed | Phase::Incoming { .. } | Phase::Recovering | Phase::Running)
}

/// How many processes have died with a task, for people: as many as are listed, once it has been held back before.
fn processes(Claim { strikes, deaths, .. }: &Claim<()>) -> String {
    let (count, more) =
        if deaths.has_uncounted() { (deaths.count(), " more") } else { (*strikes, "") };
    format!("{count}{more} {}", if count == 1 { "process" } else { "processes" })
}

impl Task {
    /// Another session's claim is about to be merged.
    pub(crate) fn note_claim(&mut self, env: &mut Env, claim: &Claim) {
        let old = self.claims.get(&claim.session);
        if old.is_some_and(|old| (old.number, old.version) >= (claim.number, claim.version)) {
            return;
        }
        // It may have waited for long before its step began.
        let is_new = |old: &Claim| {
            (old.number, &old.phase, old.resting) != (claim.number, &claim.phase, claim.resting)
        };
        if is_in_hand(&claim.phase) && old.is_none_or(is_new) {
            (self.blame.heard, self.blame.deadline) = (Some(env.now.at), None);
        }
        env.trials.learn(claim, env.now.at);
    }

    /// Whether a kept name waits for its trial, and not for another node.
    pub(crate) fn is_suspect(&self, env: &Env) -> bool {
        self.local.as_deref().is_some_and(Local::is_parked)
            && self.standing(env) == Standing::Suspect
    }

    /// Whether the task may run here like any other.
    pub(super) fn standing(&self, env: &Env) -> Standing {
        let Some(local) = &self.local else { return Standing::Free };
        match local.draft.standing(&env.config.record.revision) {
            Standing::Free if local.draft.deaths.is_cleared() => Standing::Free,
            Standing::Free if local.draft.strikes > 0 && env.many_died() => Standing::Suspect,
            Standing::Free if local.steps.untried && env.is_last() => Standing::Suspect,
            standing => standing,
        }
    }

    /// A suspect that is ready to run: keeps it until its turn, unless it is on trial.
    pub(super) fn waits_for_trial(&mut self, env: &mut Env) -> bool {
        let Some(local) = &self.local else { return true };
        // Others may have begun at the same moment: all but one node go on trying.
        let before = env.others_trying().filter(|session| **session < env.config.me).count();
        if local.draft.deaths.is_on_trial() && (before < env.others_there() || env.is_alone()) {
            let until = env.now.at + local.draft.deaths.trial();
            env.alarm(&self.name, until);
            return false;
        }
        self.edit(|local| local.set_on_trial(false));
        if self.is_out_of_time(env) {
            self.edit(|local| local.draft.deaths.clear(local.draft.epoch));
            return false;
        }
        let Some(local) = &self.local else { return true };
        let deaths = &local.draft.deaths;
        let why = match deaths.is_reopened() {
            true => "it was quarantined".to_owned(),
            false => {
                format!(
                    "{} died while it was in a step ({})",
                    processes(&local.draft),
                    deaths.told()
                )
            }
        };
        let note = format!(
            "{why}: it waits to be retried in isolation; suspects are retried one at a time, and \
             only while a second node is up"
        );
        self.heed();
        self.set_kept(env, Still::parked(false), note);
        env.await_trial(&self.name);
        true
    }

    /// A task starts: it may get some steps further in each process, and end that process all the same.
    pub(super) fn note_deaths(&mut self, env: &mut Env) {
        // The trial here may have lost its reason.
        env.agenda.dirty.extend(env.trials.mine.clone());
        let all = self.local.as_deref().map_or(0, |local| local.draft.deaths.all());
        // The next process that tells of it knows nothing of this one: after twice as many it is time again.
        if all.is_multiple_of(OFTEN) && (all / OFTEN).is_power_of_two() {
            env.trials.often = env.trials.often.max(Some(all));
        }
    }

    /// A task that is held back goes on, on trial, as soon as a node of another revision than those is there whose
    /// processes it has ended.
    pub(super) fn look_held_back(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        let kept = local.lies_here();
        if !kept || *local.phase() != Phase::Quarantined {
            return;
        }
        let version = self.state_version(local);
        if self.standing(env) != Standing::HeldBack && self.may_take(env, &local.spec, version) {
            let note = "it is tried again: this revision differs from the revisions whose processes \
                 died with it";
            self.set_kept(env, Still::parked(false), note.to_owned());
            return env.await_trial(&self.name);
        }
        let tried = BTreeSet::from([env.config.me.clone()]);
        let tries =
            |label: &str| local.draft.standing(label) != Standing::HeldBack && !env.is_older(label);
        let mut candidates = self.candidates(env, &local.spec, version, &tried).into_iter();
        let to = candidates.find(|to| tries(&to.record.revision)).map(|to| to.session.clone());
        if let Some(to) = to {
            self.offer_to(env, to, tried);
        }
    }

    /// A trial is over when its process has lived for long enough.
    pub(super) fn look_trial(&mut self, env: &mut Env) {
        env.note_turn(&self.name);
        let Some(local) = &self.local else { return };
        if !local.draft.deaths.is_on_trial() || !matches!(local.doing, Doing::Running) {
            return;
        }
        let until = local.steps.woke + local.draft.deaths.trial();
        let until = self.blame.deadline.map_or(until, |deadline| until.min(deadline));
        // It was a suspect only while this node was the last one: now others like it start beside it.
        let is_moot = local.draft.strikes > 0
            && !local.draft.deaths.is_cleared()
            && self.standing(env) == Standing::Free;
        if env.now.at < until && !is_moot {
            return env.alarm(&self.name, until);
        }
        self.end_trial(env);
    }

    /// Ends the trial of a task that runs. Its deaths count until it commits, and a move brings no second trial.
    pub(super) fn end_trial(&mut self, env: &mut Env) {
        self.edit(|local| {
            local.set_on_trial(false);
            local.draft.deaths.clear(local.draft.epoch);
        });
        self.publish(env);
        // On the disk before the next one is on trial there.
        self.keep_run(env);
        env.trials.due = true;
    }

    /// Claims a suspect, if it can run here.
    pub(super) fn try_it(&mut self, env: &mut Env, purpose: Purpose) -> bool {
        let Some(local) = &self.local else { return false };
        let kept = local.lies_here();
        let (spec, version) = (local.spec.clone(), self.state_version(local));
        let tries = kept && self.is_suspect(env) && self.may_take(env, &spec, version);
        if tries {
            self.unpark_for(env, spec, purpose);
        }
        tries
    }

    /// Why a task is held back, and what to do, for people.
    pub(crate) fn why_held_back(&self, local: &Local) -> String {
        let step = self.newest_here(local).map_or(0, |newest| newest.position.seq) + 1;
        format!(
            "{} died while it was in step {step} ({}): that step (the first after its \
             checkpoint) or a following step may crash the process, or may take longer than the \
             processes stay up. The task keeps its state and waits for `resume` or another \
             revision: fix the step, or make it shorter",
            processes(&local.draft),
            local.draft.deaths.told(),
        )
    }
}

impl Machine {
    /// Names the tasks that clearly more processes have died with than with others: few, since some move with the one that
    /// ends them. Nobody holds them back: they get on, and a long task is in a step whenever somebody kills processes.
    pub(super) fn tell_often(&mut self) {
        let Some(most) = self.env.trials.often.take() else { return };
        let is_near = |claim: &Claim| claim.deaths.all() > most / 4 * 3;
        let near = self.tasks.iter().filter(|task| task.claims.iter().any(is_near));
        let near: Vec<&str> = near.take(SUSPECTED + 1).map(|task| task.name.as_str()).collect();
        if near.len() > SUSPECTED {
            return;
        }
        let names = near.join(", ");
        self.env.tell(Notice::Warning(format!(
            "{most} processes have died during a step of {names}, more than with other tasks: \
             such a task may be crashing them, for example through a leak; `pause` it and see \
             whether the crashes stop"
        )));
    }

    /// Tries the next suspect, if nobody else's work is at risk.
    pub(super) fn next_trial(&mut self) {
        self.acquit();
        self.pass_trial_on();
        if !self.is_trying() {
            self.env.trials.mine = None;
        }
        if self.env.trials.waiting.is_empty() || self.env.said.state != NodeState::Up {
            return;
        }
        if self.env.trials.mine.is_some() || !self.env.trials.early.is_empty() {
            return self.overlap_trial();
        }
        let may = self.env.may_try();
        let stands_still = self.env.is_last_copy();
        if stands_still != std::mem::replace(&mut self.env.trials.stands_still, stands_still)
            && stands_still
        {
            let names = self.env.trials.waiting.iter().take(3).map(Name::as_str);
            let names = names.collect::<Vec<_>>().join(", ");
            let more = match self.env.trials.waiting.len().saturating_sub(3) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            self.env.tell(Notice::Warning(format!(
                "{names}{more}: not started, because processes died during a step of each, and a \
                 retry could crash this process, which is the last one; start another node, or \
                 `resume` a task to run it anyway"
            )));
        }
        if !may || !self.tasks.locals().all(|task| self.env.has_copy(task)) {
            return;
        }
        while let Some(name) = self.next_suspect() {
            self.env.trials.waiting.remove(&name);
            if self.on(&name, |task, env| task.try_it(env, Purpose::Trial)) {
                let lifetime = self.tasks.local(&name).map(|task| task.draft.deaths.lifetime());
                let expected = lifetime.map(|lifetime| self.env.now.at + lifetime);
                return self.env.trials.begin(&name, expected);
            }
        }
    }

    /// The shortest trial first: a task that crashes its process quickly is found before long tasks have had their turn.
    pub(super) fn next_suspect(&self) -> Option<Name> {
        let lived = |name: &&Name| self.tasks.local(name).map(|task| task.draft.deaths.longest());
        self.env.trials.waiting.iter().min_by_key(lived).cloned()
    }

    /// Ends the trial on this node before its time.
    pub(super) fn end_own_trial(&mut self) {
        if let Some(name) = self.env.trials.mine.clone().filter(|_| self.is_trying()) {
            self.on(&name, Task::end_trial);
        }
    }

    fn is_trying(&self) -> bool {
        let mine = self.env.trials.mine.as_ref().and_then(|name| self.tasks.local(name));
        mine.is_some_and(|local| local.draft.deaths.is_on_trial() && local.phase().is_held())
    }
}

impl Env {
    /// Whether more nodes died just now than one task can end, and hardly any is left: then a task that was in a single one
    /// of these deaths may have caused that one, and end the last node. A data directory outlives that.
    fn many_died(&self) -> bool {
        // A node that joins learns of all earlier crashes at once, without their times.
        let was_met = |node: &NodeId| {
            self.members.iter().any(|(session, peer)| session.node == *node && peer.was_met())
        };
        let just_now = |(node, at): &(&NodeId, &Time)| {
            self.now.at.since(**at) < self.config.timing.silence_floor && was_met(node)
        };
        !self.config.durable
            && self.others_there() <= 1
            && self.missing().iter().filter(just_now).count() > usize::from(SUSPECTS)
    }

    /// Whether all would be lost with this process.
    fn is_last(&self) -> bool {
        !self.config.durable && self.others_there() == 0
    }

    /// Nodes that died and have not come back, and when.
    fn missing(&self) -> BTreeMap<NodeId, Time> {
        let crashed = |(session, peer): (&SessionId, &Peer)| match peer.gone? {
            (Gone::Left | Gone::Superseded, _) => None,
            (_, at) => (session.node != self.config.me.node).then(|| (session.node.clone(), at)),
        };
        let mut missing: BTreeMap<_, _> = self.members.iter().filter_map(crashed).collect();
        let there = self.members.iter().filter(|(_, peer)| peer.keeps());
        there.for_each(|(session, _)| {
            missing.remove(&session.node);
        });
        missing
    }

    /// A suspect waits for its turn, or until it is none any more.
    pub(super) fn await_trial(&mut self, name: &Name) {
        self.trials.waiting.insert(name.clone());
        self.alarm_in(name, self.config.timing.silence_floor);
    }

    fn others_trying(&self) -> impl Iterator<Item = &SessionId> {
        self.trials.others.keys().filter(|session| self.stays(session))
    }

    /// Nodes that go on if this one dies.
    pub(super) fn others_there(&self) -> usize {
        self.members.iter().filter(|(_, peer)| peer.keeps()).count()
    }

    /// Whether a trial may begin here: some node must remain that has no suspect on trial.
    pub(super) fn may_try(&self) -> bool {
        self.others_trying().count() < self.others_there() || self.is_alone()
    }

    /// Whether a suspect may be tried although no other node is there. The node first waits for others for as long as
    /// silence takes to be noticed.
    fn is_alone(&self) -> bool {
        let is_given_up = |at: &Time| self.now.at.since(*at) >= self.config.timing.silence_floor;
        self.others_there() == 0
            && !self.is_last_copy()
            && self.lost_nodes().values().all(is_given_up)
    }

    /// The nodes that crashed, or that the disk knows of, and that have not come back; and since when.
    pub(super) fn lost_nodes(&self) -> BTreeMap<NodeId, Time> {
        self.missing().into_iter().chain(self.boot.missing()).collect()
    }

    /// Whether another node has a checkpoint of a task, or there is none yet; or nobody takes one for long.
    fn has_copy(&self, local: &Local) -> bool {
        let is_here = matches!(local.doing, Doing::Running | Doing::Kept(_));
        !is_here
            || local.latest.is_none()
            || self.others_there() == 0
            || local.replicas.copies.holders(Position::default()).any(|holder| self.stays(holder))
            || self.now.at.since(local.replicas.copies.sent) >= self.config.timing.silence_floor
    }
}
