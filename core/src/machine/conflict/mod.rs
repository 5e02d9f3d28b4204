//! Two live claims meet: who stops, and when (Rules 9 and 21).

pub(crate) mod reconcile;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::backoff::Backoff;
use crate::branch::Header;
use crate::claim::{Claim, Phase};
use crate::ids::{Name, SessionId};
use crate::io::{Action, Cause, Notice};
use crate::machine::begin::recover::transfer_time;
use crate::machine::doing::{Doing, Why};
use crate::machine::local::Local;
use crate::machine::phases::Last;
use crate::machine::run::deliver::Gift;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::planted::{Bug, planted};
use crate::time::Time;

/// What another session's claim means for a task that runs here.
enum Verdict {
    /// Nothing: it is lower, or says nothing about who runs.
    None,
    /// The run has ended, or another run of the name has won.
    Over,
    /// Its claim is higher and it says that it runs: it wins if it lives.
    Rival,
    /// Its claim is higher, or equally high in epoch, and does not win: step over it.
    StepOver,
    /// Its run is higher, and its node has died: the copy that lives is to be the higher run.
    Outlived,
}

/// The branch of a run that this node ran and lost, and the winner that is to have it (Rule 21).
#[derive(Clone, Debug)]
pub(crate) struct Owed {
    pub gift: Gift,
    /// The claim under which it was written, released.
    pub claim: Claim,
    /// How often it was sent to this winner, the first time not counted.
    again: u32,
}

impl Owed {
    /// A branch for whichever node runs the task.
    pub(crate) fn new(header: Header, claim: Claim, now: Time) -> Self {
        Self { gift: Gift::new(header, [], now), claim, again: 0 }
    }
}

/// The conflicts with one session.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rivalry {
    /// Over which names; those settled since may linger.
    names: BTreeSet<Name>,
    /// When it was last asked for proof of life.
    asked: Option<Time>,
}

/// A session is asked for proof of life this long after its claim was seen. The proof must be later
/// than the claim, and a datagram's time is known only to the millisecond.
const PROOF_AFTER: Duration = Duration::from_millis(2);

/// The time until a branch is sent again doubles so often at most.
const MOST_DOUBLED: u32 = 5;

impl Task {
    /// Compares the claim under which a task runs here with all others of the name.
    pub(crate) fn look_conflict(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if !matches!(local.doing, Doing::Running | Doing::Stopping(Why::Transfer) | Doing::Kept(_))
        {
            return;
        }
        let mine = local.claim();
        let kept = matches!(local.doing, Doing::Kept(_));
        let mut over = false;
        let (mut step_over, mut failed, mut outlived) = (false, false, false);
        let mut rivals: Vec<SessionId> = Vec::new();
        for other in self.claims.iter().filter(|other| other.session != mine.session) {
            match env.judge(&mine, kept, other) {
                Verdict::None => {}
                Verdict::Over => over = true,
                Verdict::Rival => rivals.push(other.session.clone()),
                Verdict::StepOver => {
                    step_over = true;
                    failed |= other.phase == Phase::Failed;
                }
                Verdict::Outlived => outlived = true,
            }
        }
        let end = self.kept_end(env, &mine).is_some_and(|end| {
            let failed = end.phase == Phase::Failed && end.run == mine.run;
            end.session != mine.session && !failed
        });
        if over || end {
            let grace = env.config.timing.stop_grace;
            let ended = |c: &&Claim| c.run == mine.run && c.phase.is_terminal();
            let ended = self.claims.iter().filter(ended).find(|c| c.session != mine.session);
            // What a disk has brought back is another matter.
            let copy = !kept
                && self.local.as_deref().is_some_and(|local| local.arrival.cause != Cause::Boot);
            if let Some(kept) = ended.map(|claim| claim.session.clone()).filter(|_| copy) {
                let stopped = mine.session;
                env.tell(Notice::Conflict { name: self.name.clone(), kept, stopped });
            }
            self.withdraw_offer(env);
            return self.stop_for(env, Why::Lost, grace);
        }
        let copy = |c: &Claim| c.run == mine.run && c.session != mine.session && c.phase.is_held();
        let copies = self.claims.iter().any(|claim| copy(claim) && !env.is_void(claim));
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        local.rivals.retain(|session, _| rivals.contains(session));
        for rival in &rivals {
            local.rivals.entry(rival.clone()).or_insert(now);
            env.evidence
                .rivalries
                .entry(rival.clone())
                .or_default()
                .names
                .insert(self.name.clone());
        }
        if failed {
            // Whoever took that for the end has dropped its copy.
            local.replicas.copies.forget_all();
        }
        // Who is back, or has taken it over, is heard of by then; and so is what other copies of this run have left.
        let heard = now + env.config.timing.convergence();
        local.outlives = (outlived && !copies).then(|| local.outlives.unwrap_or(heard));
        if let Some(due) = local.outlives {
            self.rare.forked.get_or_insert(due);
        }
        if rivals.is_empty() && (step_over || self.is_hidden_by_sleep(env)) {
            self.remint(env);
        }
        for rival in rivals {
            self.conflict_with(env, &rival);
        }
    }

    /// Claims the name anew above everything seen, without stopping. Above the highest epoch there is
    /// nothing: there the order of sessions stands, or two would step over each other for ever.
    pub(crate) fn remint(&mut self, env: &mut Env) {
        let epoch = self.next_epoch(env);
        if self.local.as_deref().is_none_or(|local| local.draft.epoch >= epoch) {
            return;
        }
        let Some(local) = &mut self.local else { return };
        let runs = local.goes_on();
        // Under the same number: with another one the next header would say that this claim has stopped, before
        // anybody has heard of the new one.
        local.draft.epoch = epoch;
        let lease = local.draft.lease();
        self.withdraw_offer(env);
        self.publish(env);
        if runs {
            env.push(Action::Reepoch { name: self.name.clone(), lease });
            self.release_withheld(env);
        }
    }

    /// Stops for a rival whose life is proven since its claim was first seen here: it echoed
    /// something sent later, or, without a direct path, its heartbeat still advances `R_eta` later.
    /// A corpse's claim stops nobody.
    fn conflict_with(&mut self, env: &mut Env, rival: &SessionId) {
        let Some(local) = &self.local else { return };
        let Some(seen) = local.rivals.get(rival).copied() else { return };
        let Some(peer) = env.members.get(rival) else { return };
        let direct = peer.echoed.is_some_and(|sent| sent > seen);
        let relayed = peer.heartbeat > seen + env.config.timing.convergence();
        if !(direct || relayed || planted(Bug::CorpseStops)) {
            return env.ask_for_life(&self.name, rival, seen);
        }
        // It has stopped, to be handed over or for good: whoever has it next meets the rival.
        if planted(Bug::LoserNotStopped) || local.doing.has_stopped() {
            return;
        }
        let kept_only = matches!(local.doing, Doing::Kept(_));
        let replaced = self.claims.get(rival).is_some_and(|claim| claim.run > local.draft.run);
        let me = env.config.me.clone();
        let grace = env.config.timing.stop_grace;
        self.withdraw_offer(env);
        if !kept_only {
            env.tell(Notice::Conflict {
                name: self.name.clone(),
                kept: rival.clone(),
                stopped: me,
            });
        }
        self.edit(|local| local.rivals.clear());
        if replaced {
            return self.stop_for(env, Why::Lost, grace);
        }
        self.stop_for(env, Why::Yield { to: rival.clone() }, grace);
    }

    /// The loser has stopped: its branch is kept here and at the winner.
    pub(crate) fn yielded(&mut self, env: &mut Env, to: &SessionId) {
        let Some(local) = &mut self.local else { return };
        let (branch, state) = (local.latest.as_deref().cloned(), local.bytes.take());
        self.close(env, Last::RELEASED);
        let Some(claim) = self.local.as_deref().map(Local::claim) else { return };
        let Some(header) = branch else { return };
        let gift = Gift::new(header.clone(), [to.clone()], env.now.at);
        self.rare.owed = Some(Box::new(Owed { gift, claim, again: 0 }));
        match state {
            Some(state) => self.deliver_loaded(env, &header, &state),
            None => env.push(Action::Load { header }),
        }
    }

    /// A loser's branch: it goes to the next winner too, and stays until the run has ended or a
    /// winner's checkpoint contains it (Rule 21).
    pub(crate) fn look_owed(&mut self, env: &mut Env) {
        let Some(Owed { gift, .. }) = self.rare.owed.as_deref() else { return };
        let (run, here) = (gift.header.run, self.holds(&gift.header));
        match self.claims.owner().filter(|owner| owner.run == run) {
            Some(owner) if here && owner.session != env.config.me => {
                let runs = owner.phase == Phase::Running && !env.is_void(owner);
                if runs && !(gift.copies.to.contains(&owner.session) && gift.copies.is_complete()) {
                    self.owe(env, owner.session.clone());
                }
            }
            // In between owners.
            None if here && self.claims.last_run().is_none_or(|last| last <= run) => {}
            _ => {
                self.rare.owed = None;
            }
        }
    }

    /// Sends a branch to the winner: at once where that is another one by now, again where it was lost or refused.
    fn owe(&mut self, env: &mut Env, to: SessionId) {
        let (now, floor) = (env.now.at, env.config.timing.silence_floor);
        // A drain waits for it.
        let most = if env.drain.is_some() { 0 } else { MOST_DOUBLED };
        let Some(owed) = self.rare.owed.as_mut() else { return };
        let patience = |owed: &Owed| {
            let once = floor.max(transfer_time(owed.gift.header.len));
            Backoff::new(once, Duration::MAX).nth_delay(owed.again.min(most))
        };
        let (same, due) =
            (owed.gift.copies.to.contains(&to), owed.gift.copies.sent + patience(owed));
        if same && now < due {
            return env.alarm(&self.name, due);
        }
        owed.again = if same { owed.again.saturating_add(1) } else { 0 };
        owed.gift = Gift::new(owed.gift.header.clone(), [to], now);
        env.push(Action::Load { header: owed.gift.header.clone() });
        env.alarm_in(&self.name, patience(owed));
    }

    /// Whether the winner of a conflict has yet to get what was done of a task here.
    pub(crate) fn owes(&self, env: &Env) -> bool {
        // Nobody listens to who was superseded.
        let heard = !env.said.state.is_fenced();
        let owed = self.rare.owed.as_ref().filter(|_| heard);
        owed.is_some_and(|owed| owed.gift.copies.silent().any(|to| !env.members.is_gone(to)))
    }
}

impl Machine {
    /// Something was heard of a session: does it prove that a rival lives?
    pub(crate) fn conflict_evidence(&mut self, session: &SessionId) {
        let Some(rivalry) = self.env.evidence.rivalries.get(session) else { return };
        let is_rival = |name: &Name| {
            self.tasks.local(name).is_some_and(|task| task.rivals.contains_key(session))
        };
        let (standing, settled): (Vec<Name>, Vec<Name>) =
            rivalry.names.iter().cloned().partition(|name| is_rival(name));
        if standing.is_empty() {
            self.env.evidence.rivalries.remove(session);
        } else if let Some(rivalry) = self.env.evidence.rivalries.get_mut(session) {
            rivalry.names.retain(|name| !settled.contains(name));
        }
        for name in standing {
            self.on(&name, |task, env| task.conflict_with(env, session));
        }
    }
}

impl Env {
    fn judge(&self, mine: &Claim, kept: bool, other: &Claim) -> Verdict {
        if other.run > mine.run {
            // Another run has won once it runs or has ended, not while it asks.
            return match other.phase.is_held() {
                _ if !other.has_won() => Verdict::None,
                true if !self.is_void(other) => Verdict::Rival,
                _ if self.is_outlived_by(other, mine) => Verdict::Outlived,
                _ => Verdict::Over,
            };
        }
        if other.run < mine.run {
            // It wins by its run, whatever the epochs: a store must not refuse it for the loser's.
            let above = other.epoch >= mine.epoch && other.has_won();
            return if above && !kept { Verdict::StepOver } else { Verdict::None };
        }
        if matches!(other.phase, Phase::Finished | Phase::Cancelled) {
            return Verdict::Over;
        }
        if !other.beats(mine) && !planted(Bug::BothStop) {
            // A store may already have the other's token under this epoch: mint above it. What merely keeps the name
            // has given none, and would be stepped over in turn.
            let tie = !kept && other.epoch == mine.epoch && other.phase == Phase::Running;
            return if tie { Verdict::StepOver } else { Verdict::None };
        }
        match &other.phase {
            // A target that my own offer made is no rival.
            Phase::Incoming { from } if *from == mine.session => Verdict::None,
            _ if self.is_void(other) => Verdict::StepOver,
            Phase::Running => Verdict::Rival,
            // What merely keeps the name yields to who keeps it above; two that stepped over each
            // other would never end. A claimant is told that the name is held.
            Phase::Claimed if kept => Verdict::None,
            phase if kept && phase.is_held() => Verdict::Rival,
            _ => Verdict::StepOver,
        }
    }

    /// Whether a higher run is the same job, begun where nobody heard of this one, and nobody lives who has it.
    pub(crate) fn is_outlived_by(&self, dead: &Claim, mine: &Claim) -> bool {
        let held = match &dead.phase {
            Phase::Transferred { to, .. } => !self.members.live().any(|live| live == to),
            phase => phase.is_held(),
        };
        // What waits for its state, or for somebody who can run it, is no better.
        let goes_on = !mine.phase.is_kept() || mine.phase == Phase::Paused;
        mine.is_same_job(dead) && held && self.is_void(dead) && goes_on
    }

    /// Asks a rival whose claim was seen at `seen` for proof of life, again until there is some: gossip
    /// would bring it by chance.
    fn ask_for_life(&mut self, name: &Name, rival: &SessionId, seen: Time) {
        let now = self.now.at;
        let due = seen + PROOF_AFTER;
        if now < due {
            return self.alarm(name, due);
        }
        let patience = self.config.timing.gossip_interval / 4;
        let rivalry = self.evidence.rivalries.entry(rival.clone()).or_default();
        if rivalry.asked.is_none_or(|asked| asked < due || now.since(asked) >= patience) {
            rivalry.asked = Some(now);
            self.push(Action::Probe(rival.clone()));
        }
        self.alarm_in(name, patience);
    }
}
