//! Isolated retries (Rule 28): which suspect runs next, and when a quarantined task is retried.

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

/// At this many deaths in a run's life, and at each doubling, the log names the tasks with the most deaths.
const OFTEN: u16 = 5;
/// That warning is left out if it would name more tasks than this.
const SUSPECTED: usize = 3;

/// The isolated retries on this node and its peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trials {
    /// The task that each peer is retrying in isolation, or was retrying when it died, with the number of its claim.
    pub(super) others: BTreeMap<SessionId, (u64, Name)>,
    /// An isolated retry has ended, so the next one can start.
    pub(super) due: bool,
    /// The task in the isolated retry on this node, as of the last tick.
    pub(super) mine: Option<Name>,
    /// When the suspect that started last would crash this process, if the next suspect may overlap with it.
    pub(super) expected: Option<Time>,
    /// Suspects that started before the present retry ended, and when each takes the isolated retry over.
    pub(super) early: VecDeque<(Name, Time)>,
    /// The suspects that are parked here until their isolated retry.
    pub(super) waiting: BTreeSet<Name>,
    /// Quarantined tasks on any node, and when this node learned of each. Some may have resumed since.
    pub(super) held_back: BTreeMap<Name, Time>,
    /// This is the last node, and the log has said that suspects wait for another one.
    stands_still: bool,
    /// The highest death count that is due for a warning, among the tasks that started here since the last tick.
    often: Option<u16>,
}

impl Trials {
    /// Records whether a peer's newest claim is quarantined or in an isolated retry.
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

    /// Records that this node has begun an isolated retry.
    pub(super) fn begin(&mut self, name: &Name, expected: Option<Time>) {
        (self.mine, self.expected) = (Some(name.clone()), expected);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.others.len() + self.waiting.len() + self.early.len()
    }

    /// Forgets a claim that has left gossip. Its task may have gone to sleep in the store during its isolated retry.
    pub(crate) fn forget_claim(&mut self, claim: &Claim) {
        if self.others.get(&claim.session).is_some_and(|(_, tried)| *tried == claim.name) {
            self.others.remove(&claim.session);
        }
    }

    pub(crate) fn forget_session(&mut self, session: &SessionId) {
        self.others.remove(session);
    }
}

/// Whether a task's code may be running in this phase. Gossip can lag behind the start.
pub(super) const fn is_in_hand(phase: &Phase) -> bool {
    matches!(phase, Phase::Claimed | Phase::Incoming { .. } | Phase::Recovering | Phase::Running)
}

/// Formats the crash count for operators. After an earlier quarantine, only the crashes since then are counted.
fn processes(Claim { strikes, deaths, .. }: &Claim<()>) -> String {
    let (count, more) =
        if deaths.has_uncounted() { (deaths.count(), " more") } else { (*strikes, "") };
    format!("{count}{more} {}", if count == 1 { "process" } else { "processes" })
}

impl Task {
    /// Notes when a step began on another node. Call it before that node's claim is merged.
    pub(crate) fn note_claim(&mut self, env: &mut Env, claim: &Claim) {
        let old = self.claims.get(&claim.session);
        if old.is_some_and(|old| (old.number, old.version) >= (claim.number, claim.version)) {
            return;
        }
        // A new phase restarts the clock, because the task may have waited long before its step began.
        let is_new = |old: &Claim| {
            (old.number, &old.phase, old.resting) != (claim.number, &claim.phase, claim.resting)
        };
        if is_in_hand(&claim.phase) && old.is_none_or(is_new) {
            (self.blame.heard, self.blame.deadline) = (Some(env.now.at), None);
        }
        env.trials.learn(claim, env.now.at);
    }

    /// Whether a parked task waits for its isolated retry, rather than for another node.
    pub(crate) fn is_suspect(&self, env: &Env) -> bool {
        self.local.as_deref().is_some_and(Local::is_parked)
            && self.standing(env) == Standing::Suspect
    }

    /// How this node treats the task. In a collapsing cluster, one crash can be enough to make it a suspect.
    pub(super) fn standing(&self, env: &Env) -> Standing {
        let Some(local) = &self.local else { return Standing::Free };
        match local.draft.standing(&env.config.record.revision) {
            Standing::Free if local.draft.deaths.is_cleared() => Standing::Free,
            Standing::Free if local.draft.strikes > 0 && env.many_died() => Standing::Suspect,
            Standing::Free if local.steps.untried && env.is_last() => Standing::Suspect,
            standing => standing,
        }
    }

    /// Parks a suspect that is ready to run, unless it is its turn or too late for a retry. Returns whether it waits.
    pub(super) fn waits_for_trial(&mut self, env: &mut Env) -> bool {
        let Some(local) = &self.local else { return true };
        // Nodes may begin retries at the same moment. If all nodes did, the highest session backs off.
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

    /// On a task's start, checks its total of deaths: it may advance a few steps in each process and still crash it.
    pub(super) fn note_deaths(&mut self, env: &mut Env) {
        // The isolated retry on this node may have become pointless.
        env.agenda.dirty.extend(env.trials.mine.clone());
        let all = self.local.as_deref().map_or(0, |local| local.draft.deaths.all());
        // Warn at each doubling, because the process that warns next does not know of earlier warnings.
        if all.is_multiple_of(OFTEN) && (all / OFTEN).is_power_of_two() {
            env.trials.often = env.trials.often.max(Some(all));
        }
    }

    /// Gives a quarantined task another isolated retry, as soon as a node runs a revision on which it has not crashed.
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

    /// Ends the isolated retry once the process has survived it for long enough.
    pub(super) fn look_trial(&mut self, env: &mut Env) {
        env.note_turn(&self.name);
        let Some(local) = &self.local else { return };
        if !local.draft.deaths.is_on_trial() || !matches!(local.doing, Doing::Running) {
            return;
        }
        let until = local.steps.woke + local.draft.deaths.trial();
        let until = self.blame.deadline.map_or(until, |deadline| until.min(deadline));
        // The task was a suspect only while this was the last node. Tasks with the same count now start beside it.
        let is_moot = local.draft.strikes > 0
            && !local.draft.deaths.is_cleared()
            && self.standing(env) == Standing::Free;
        if env.now.at < until && !is_moot {
            return env.alarm(&self.name, until);
        }
        self.end_trial(env);
    }

    /// Ends a running task's isolated retry. Its deaths count until it commits, but a move causes no second retry.
    pub(super) fn end_trial(&mut self, env: &mut Env) {
        self.edit(|local| {
            local.set_on_trial(false);
            local.draft.deaths.clear(local.draft.epoch);
        });
        self.publish(env);
        // The disk must record the end of this retry before the start of the next one.
        self.keep_run(env);
        env.trials.due = true;
    }

    /// Claims a parked suspect in order to run it. Returns false if it cannot run here.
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

    /// Tells an operator why the task is quarantined, and what to do.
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
    /// Warns of the tasks with clearly more deaths than the rest. There may be several, since bystanders move with the
    /// faulty task. They are not quarantined: they make progress, and a long step is also hit by every external kill.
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

    /// Starts the next isolated retry, if a crash would lose no other task's state.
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

    /// Picks the suspect with the shortest lifetime, so that a fast poison task is found before the long retries.
    pub(super) fn next_suspect(&self) -> Option<Name> {
        let lived = |name: &&Name| self.tasks.local(name).map(|task| task.draft.deaths.longest());
        self.env.trials.waiting.iter().min_by_key(lived).cloned()
    }

    /// Ends the isolated retry on this node early.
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
    /// Whether more nodes have just died than one poison task explains, and at most one peer is left. A task with a
    /// single crash could then crash the last node. A node with a data directory takes that risk.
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

    /// Whether all states would be lost with this process.
    fn is_last(&self) -> bool {
        !self.config.durable && self.others_there() == 0
    }

    /// The nodes that died and have not come back, with the time of each death.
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

    /// Queues a suspect for its isolated retry. The alarm checks whether it is still a suspect.
    pub(super) fn await_trial(&mut self, name: &Name) {
        self.trials.waiting.insert(name.clone());
        self.alarm_in(name, self.config.timing.silence_floor);
    }

    fn others_trying(&self) -> impl Iterator<Item = &SessionId> {
        self.trials.others.keys().filter(|session| self.stays(session))
    }

    /// The number of live peers that are not draining.
    pub(super) fn others_there(&self) -> usize {
        self.members.iter().filter(|(_, peer)| peer.keeps()).count()
    }

    /// Whether an isolated retry may begin here. At least one peer must remain without one.
    pub(super) fn may_try(&self) -> bool {
        self.others_trying().count() < self.others_there() || self.is_alone()
    }

    /// Whether a suspect may be retried without any peer. Lost nodes first get one failure timeout to return.
    fn is_alone(&self) -> bool {
        let is_given_up = |at: &Time| self.now.at.since(*at) >= self.config.timing.silence_floor;
        self.others_there() == 0
            && !self.is_last_copy()
            && self.lost_nodes().values().all(is_given_up)
    }

    /// The nodes that crashed or that the disk lists, and that have not come back, with the time since each is missing.
    pub(super) fn lost_nodes(&self) -> BTreeMap<NodeId, Time> {
        self.missing().into_iter().chain(self.boot.missing()).collect()
    }

    /// Whether a task's state lets an isolated retry begin: a peer has a copy, there is nothing to copy, or no peer has
    /// accepted the copy for a failure timeout.
    fn has_copy(&self, local: &Local) -> bool {
        let is_here = matches!(local.doing, Doing::Running | Doing::Kept(_));
        !is_here
            || local.latest.is_none()
            || self.others_there() == 0
            || local.replicas.copies.holders(Position::default()).any(|holder| self.stays(holder))
            || self.now.at.since(local.replicas.copies.sent) >= self.config.timing.silence_floor
    }
}
