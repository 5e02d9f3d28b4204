//! Conflict: two nodes run the same task, usually after a partition, and exactly one must stop (Rules 9, 21 and 22).
//!
//! Each node decides by itself, from the claims that gossip brings. `Claim::order` ranks them alike everywhere: by run,
//! then an end above a live claim, then by epoch and session. So a taker normally outranks the owner that it replaced.
//!
//! 1. **Compare.** `Env::judge` compares this node's claim with each other claim. A higher claim in the phase `Running`
//!    is a *rival*. If a higher claim of the same run has a gone session, or is not running, this node instead raises
//!    its own epoch above that claim, and keeps running.
//! 2. **Probe.** The lower copy keeps running until the rival proves that it is alive, by echoing a datagram that was
//!    sent after its claim was seen. Otherwise a dead node's claim could stop the only live copy.
//! 3. **Yield.** The loser stops when its step ends, or after `stop_grace`, and releases its claim. Its last checkpoint
//!    is the tip of its own *branch* of the task's history. The loser sends that checkpoint to the winner, and keeps
//!    it.
//! 4. **Reconcile.** The winner stops briefly, has the task's `reconcile` hook choose or merge the states, and resumes
//!    under a higher epoch (`reconcile.rs`). Once a replica has the result, the loser may drop its branch.
//!
//! So the order of claims decides only which node continues. The state that survives may be the loser's. A copy that
//! loses to another run, or whose run has ended elsewhere, just stops: different runs are never reconciled.
//!
//! Start reading at `Task::look_conflict`.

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
    /// No conflict: the other claim is lower, or does not compete for the task.
    None,
    /// Stop without asking for proof of life: the run has ended, or another run of the name has won.
    Over,
    /// The other claim is higher and active. Stop once its session proves that it is alive.
    Rival,
    /// The other claim does not win, but its epoch is at least as high. Raise this claim's epoch above it.
    StepOver,
    /// The other claim is a higher duplicate of this job, but its node has died. Renumber this run above it.
    Outlived,
}

/// The branch that this node wrote before it lost a conflict, and must deliver to the winner (Rule 21).
#[derive(Clone, Debug)]
pub(crate) struct Owed {
    pub gift: Gift,
    /// The released claim under which the branch was written.
    pub claim: Claim,
    /// How often the branch was sent again to the current winner.
    again: u32,
}

impl Owed {
    /// Creates a delivery without a receiver. It goes to whichever node runs the task.
    pub(crate) fn new(header: Header, claim: Claim, now: Time) -> Self {
        Self { gift: Gift::new(header, [], now), claim, again: 0 }
    }
}

/// The conflicts with one session.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rivalry {
    /// The contested names. The set may still include some that have been resolved.
    names: BTreeSet<Name>,
    /// When the session was last probed for proof of life.
    asked: Option<Time>,
}

/// A session is asked for proof of life this long after its claim was seen. The proof must be later
/// than the claim, and a datagram's time is known only to the millisecond.
const PROOF_AFTER: Duration = Duration::from_millis(2);

/// How often the delay between two sends of a branch doubles at most.
const MOST_DOUBLED: u32 = 5;

impl Task {
    /// Compares this node's claim with all others. Then stops the task, probes a rival or raises the epoch.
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
            // Report a conflict only if a second copy really ran, and not for a stale run that was resumed from disk.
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
            // Replicas that took the failure for final have dropped their copies.
            local.replicas.copies.forget_all();
        }
        // Wait for gossip to converge: the dead run's node may return, or a taker or further branches may appear.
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

    /// Raises the claim's epoch above all epochs seen, without stopping the task. At the maximum epoch this does
    /// nothing, and the order of sessions decides. Otherwise two nodes would outbid each other forever.
    pub(crate) fn remint(&mut self, env: &mut Env) {
        let epoch = self.next_epoch(env);
        if self.local.as_deref().is_none_or(|local| local.draft.epoch >= epoch) {
            return;
        }
        let Some(local) = &mut self.local else { return };
        let runs = local.goes_on();
        // Keep the claim's number, or the next header would release the old claim before peers see the new one.
        local.draft.epoch = epoch;
        let lease = local.draft.lease();
        self.withdraw_offer(env);
        self.publish(env);
        if runs {
            env.push(Action::Reepoch { name: self.name.clone(), lease });
            self.release_withheld(env);
        }
    }

    /// Stops the task if `rival` has proved to be alive since its claim was first seen, and otherwise probes it. The
    /// proof is an echo of a later datagram or, without a direct path, a heartbeat that still advances `R_eta` later.
    fn conflict_with(&mut self, env: &mut Env, rival: &SessionId) {
        let Some(local) = &self.local else { return };
        let Some(seen) = local.rivals.get(rival).copied() else { return };
        let Some(peer) = env.members.get(rival) else { return };
        let direct = peer.echoed.is_some_and(|sent| sent > seen);
        let relayed = peer.heartbeat > seen + env.config.timing.convergence();
        if !(direct || relayed || planted(Bug::CorpseStops)) {
            return env.ask_for_life(&self.name, rival, seen);
        }
        // If the task has already stopped here permanently, its next owner resolves the conflict.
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

    /// Called when the losing copy has stopped. Releases the claim, and sends the branch to the winner `to`.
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

    /// Sends the loser's branch to the current winner, also after a change of owner. The branch stays pending until the
    /// run has ended, or a winner's checkpoint contains it (Rule 21).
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
            // The task is between two owners, so keep the branch for the next one.
            None if here && self.claims.last_run().is_none_or(|last| last <= run) => {}
            _ => {
                self.rare.owed = None;
            }
        }
    }

    /// Sends the pending branch to `to`: at once if that is a new winner, and otherwise again after a doubling timeout.
    fn owe(&mut self, env: &mut Env, to: SessionId) {
        let (now, floor) = (env.now.at, env.config.timing.silence_floor);
        // Do not back off during a drain, which waits for this delivery.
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

    /// Whether the winner of a conflict has yet to acknowledge this node's branch.
    pub(crate) fn owes(&self, env: &Env) -> bool {
        // Peers ignore a fenced or superseded node, so it has no acknowledgement to wait for.
        let heard = !env.said.state.is_fenced();
        let owed = self.rare.owed.as_ref().filter(|_| heard);
        owed.is_some_and(|owed| owed.gift.copies.silent().any(|to| !env.members.is_gone(to)))
    }
}

impl Machine {
    /// Re-evaluates the conflicts with `session` after a sign of life, which may be the proof that they wait for.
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
    /// Decides what `other` means for this node's claim `mine`. `kept` is true if the task is kept here without a loop.
    fn judge(&self, mine: &Claim, kept: bool, other: &Claim) -> Verdict {
        if other.run > mine.run {
            // A higher run wins only once it runs or has ended, and not while its claim is still settling.
            return match other.phase.is_held() {
                _ if !other.has_won() => Verdict::None,
                true if !self.is_void(other) => Verdict::Rival,
                _ if self.is_outlived_by(other, mine) => Verdict::Outlived,
                _ => Verdict::Over,
            };
        }
        if other.run < mine.run {
            // This run wins regardless of epochs, but needs the higher epoch, or a store would refuse its token.
            let above = other.epoch >= mine.epoch && other.has_won();
            return if above && !kept { Verdict::StepOver } else { Verdict::None };
        }
        if matches!(other.phase, Phase::Finished | Phase::Cancelled) {
            return Verdict::Over;
        }
        if !other.beats(mine) && !planted(Bug::BothStop) {
            // A store may already have seen the other copy's token with this epoch, so go above it. A kept task has
            // used no token, and raising its epoch would only make the other node do the same.
            let tie = !kept && other.epoch == mine.epoch && other.phase == Phase::Running;
            return if tie { Verdict::StepOver } else { Verdict::None };
        }
        match &other.phase {
            // The target of this node's own handover is not a rival.
            Phase::Incoming { from } if *from == mine.session => Verdict::None,
            _ if self.is_void(other) => Verdict::StepOver,
            Phase::Running => Verdict::Rival,
            // A kept task yields to a higher claim that holds the name, or both would raise their epochs forever. It
            // does not yield to a claim that is still settling, which is answered with `Held`.
            Phase::Claimed if kept => Verdict::None,
            phase if kept && phase.is_held() => Verdict::Rival,
            _ => Verdict::StepOver,
        }
    }

    /// Whether `dead` is a higher run of the same job, started independently of `mine`, that no live session holds.
    pub(crate) fn is_outlived_by(&self, dead: &Claim, mine: &Claim) -> bool {
        let held = match &dead.phase {
            Phase::Transferred { to, .. } => !self.members.live().any(|live| live == to),
            phase => phase.is_held(),
        };
        // A parked or quarantined copy cannot run, so it is no better than the dead one.
        let goes_on = !mine.phase.is_kept() || mine.phase == Phase::Paused;
        mine.is_same_job(dead) && held && self.is_void(dead) && goes_on
    }

    /// Probes a rival whose claim was first seen at `seen`, and sets an alarm to repeat that. Gossip alone would bring
    /// the proof of life only by chance.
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
