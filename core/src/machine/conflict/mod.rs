//! Conflict: two nodes run the same task, usually after a partition, and exactly one must stop (Rules 9, 21 and 22).
//!
//! Each node decides by itself, from the *claims* that gossip brings: each session's record that it holds the name.
//! `Claim::order` ranks them alike everywhere: by run, then cancelled above finished above all else, then by *epoch*
//! (which rises with each new owner) and session. So a taker normally outranks the owner that it replaced.
//!
//! 1. **Compare** (`Activity::Running` or `Kept`). A higher claim in the phase `Running` is a *rival*. If a higher
//!    claim of the same run has a gone session, or neither runs nor has finished or cancelled the run, a running copy
//!    instead raises its own epoch above it.
//! 2. **Probe** (same activity). The lower copy continues until the rival proves alive, or a dead node's claim could
//!    stop the only live copy. The rival must acknowledge a datagram sent after its claim was seen, or its heartbeat
//!    must arrive more than a gossip convergence time after the claim. In `quorum`, a rival that runs under a higher
//!    epoch has won the votes, so the lower copy needs no proof, and does not finish its step.
//! 3. **Yield** (`Stopping`, then `Closed`). The loser stops when its step ends, or after `stop_grace`, and releases
//!    its claim. It sends the winner its last checkpoint, the tip of its own *branch* of the task's history.
//! 4. **Reconcile** (`Stopping`, then `Reconciling`). The task's `reconcile` hook chooses or merges the states, and
//!    the winner resumes under a higher epoch (`reconcile.rs`). The loser keeps its branch until a replica has the
//!    result.
//!
//! So the order of claims decides only which node continues. The state that survives may be the loser's. A copy that
//! loses to another run, or whose run has ended elsewhere, just stops: different runs are never reconciled.
//!
//! Start reading at `Task::evaluate_conflict`.
//!
//! # Entry points
//!
//! The rest of the machine calls only these methods. `tests/entry_points.rs` checks the list.
//!
//! - `mod.rs`: `Task::{evaluate_conflict, raise_epoch, release_to_winner, evaluate_pending_branch,
//!   has_undelivered_branch}`, `Env::is_dead_duplicate`, `Machine::recheck_conflicts`
//! - `reconcile.rs`: `Task::{evaluate_branches, schedule_reconcile, foreign_branches, load_branches, on_branch_loaded,
//!   evaluate_reconciling, on_reconciled, renumber_run, notify_losers}`

pub(crate) mod reconcile;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::backoff::Backoff;
use crate::branch::Header;
use crate::claim::{Claim, Phase};
use crate::ids::{Name, SessionId};
use crate::interface::{Action, Cause, Notice};
use crate::machine::activity::{Activity, StopReason};
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::fence::needs_votes_renewed;
use crate::machine::local::Local;
use crate::machine::phases::FinalPhase;
use crate::machine::run::deliver::ForwardedCheckpoint;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::mode::Mode;
use crate::planted::{Bug, planted};
use crate::time::Time;

/// What another session's claim means for a task that runs here.
enum ClaimComparison {
    /// The other claim is lower, or does not compete for the task.
    NoConflict,
    /// Stop without probing: this run has finished or was cancelled elsewhere, or a higher run has replaced it and runs
    /// on no live node.
    Lost,
    /// The other claim is higher and active. Stop once its session proves that it is alive.
    Rival,
    /// The other claim does not win, but its epoch is at least as high. Raise this claim's epoch above it.
    RaiseEpoch,
    /// The other claim is a higher duplicate of this job, but its node has died. Renumber this run above it.
    Renumber,
}

/// The branch that this node wrote before it lost a conflict, and must deliver to the winner (Rule 21).
#[derive(Clone, Debug)]
pub(crate) struct PendingBranch {
    pub delivery: ForwardedCheckpoint,
    /// The released claim under which the branch was written.
    pub claim: Claim,
    resend_count: u32,
}

impl PendingBranch {
    /// Creates a delivery without a receiver. It goes to whichever node runs the task.
    pub(crate) fn new(header: Header, claim: Claim, now: Time) -> Self {
        Self { delivery: ForwardedCheckpoint::new(header, [], now), claim, resend_count: 0 }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PeerConflicts {
    /// The contested names. The set may still include some that have been resolved.
    names: BTreeSet<Name>,
    probed_at: Option<Time>,
}

/// The delay between seeing a rival's claim and probing the rival. The probe must be provably later than the claim, and
/// a datagram's time is known only to the millisecond.
const PROOF_DELAY: Duration = Duration::from_millis(2);

/// The most times that the delay between two sends of a losing branch is doubled.
const MAX_RESEND_DOUBLINGS: u32 = 5;

impl Task {
    /// Compares this node's claim with all others. Then stops the task, probes a rival or raises the epoch.
    pub(crate) fn evaluate_conflict(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        if !local.keeps_running() && !matches!(local.activity, Activity::Kept(_)) {
            return;
        }
        let mine = local.claim();
        let is_kept = matches!(local.activity, Activity::Kept(_));
        let mut has_lost = false;
        let (mut must_raise_epoch, mut was_failed, mut must_renumber) = (false, false, false);
        let mut rivals: Vec<SessionId> = Vec::new();
        for other in self.claims.iter().filter(|other| other.session != mine.session) {
            match env.compare_claims(&mine, is_kept, other) {
                ClaimComparison::NoConflict => {}
                ClaimComparison::Lost => has_lost = true,
                ClaimComparison::Rival => rivals.push(other.session.clone()),
                ClaimComparison::RaiseEpoch => {
                    must_raise_epoch = true;
                    was_failed |= other.phase == Phase::Failed;
                }
                ClaimComparison::Renumber => must_renumber = true,
            }
        }
        let has_ended = self.end_covering(env, &mine).is_some_and(|end| {
            let was_failed = end.phase == Phase::Failed && end.run == mine.run;
            end.session != mine.session && !was_failed
        });
        if has_lost || has_ended {
            let grace = env.config.timing.stop_grace;
            let ended = |c: &&Claim| c.run == mine.run && c.phase.is_terminal();
            let ended = self.claims.iter().filter(ended).find(|c| c.session != mine.session);
            // Report a conflict only if a second copy really ran, and not for a stale run that was resumed from disk.
            let has_run = !is_kept
                && self.local.as_deref().is_some_and(|local| local.arrival.cause != Cause::Boot);
            if let Some(kept) = ended.map(|claim| claim.session.clone()).filter(|_| has_run) {
                let stopped = mine.session;
                env.notify(Notice::Conflict { name: self.name.clone(), kept, stopped });
            }
            self.withdraw_offer(env);
            return self.stop_for(env, StopReason::Lost, grace);
        }
        let is_copy =
            |c: &Claim| c.run == mine.run && c.session != mine.session && c.phase.holds_name();
        let has_live_copy = self.claims.iter().any(|claim| is_copy(claim) && !env.is_void(claim));
        let now = env.now.at;
        let Some(local) = &mut self.local else { return };
        local.rivals.retain(|session, _| rivals.contains(session));
        for rival in &rivals {
            local.rivals.entry(rival.clone()).or_insert(now);
            env.evidence
                .conflicts
                .entry(rival.clone())
                .or_default()
                .names
                .insert(self.name.clone());
        }
        if was_failed {
            // Replicas that saw the run fail have dropped their checkpoints, so their acknowledgements no longer hold.
            local.replicas.copies.forget_acks();
        }
        // Renumber only after gossip converges: the dead duplicate may return, be taken over, or have more branches.
        let renumber_at = now + env.config.timing.convergence();
        local.renumber_at =
            (must_renumber && !has_live_copy).then(|| local.renumber_at.unwrap_or(renumber_at));
        if let Some(due) = local.renumber_at {
            self.rare.reconcile_at.get_or_insert(due);
        }
        if rivals.is_empty() && (must_raise_epoch || self.has_stale_sleep_tombstone(env)) {
            self.raise_epoch(env);
        }
        for rival in rivals {
            self.yield_if_rival_alive(env, &rival);
        }
    }

    /// Raises the claim's epoch above all epochs seen, without stopping the task. At the maximum epoch this does
    /// nothing, or two nodes would outbid each other forever. The order of sessions then decides.
    pub(crate) fn raise_epoch(&mut self, env: &mut Env) {
        let epoch = self.next_epoch(env);
        if self.local.as_deref().is_none_or(|local| local.draft.epoch >= epoch) {
            return;
        }
        let Some(local) = &mut self.local else { return };
        let runs = local.keeps_running();
        // Keep the claim's number, or the next datagram header would release it before peers see the new epoch.
        local.draft.epoch = epoch;
        let lease = local.draft.lease();
        self.withdraw_offer(env);
        self.publish(env);
        if runs {
            env.push(Action::RaiseEpoch { name: self.name.clone(), lease });
            self.recheck_withheld(env);
        }
    }

    /// Stops the task if `rival` has acknowledged a datagram sent after its claim was first seen, or if its heartbeat
    /// arrived more than a gossip convergence time after that, or if it has won the votes. Otherwise probes the rival.
    fn yield_if_rival_alive(&mut self, env: &mut Env, rival: &SessionId) {
        let Some(local) = &self.local else { return };
        let Some(seen) = local.rivals.get(rival).copied() else { return };
        let Some(peer) = env.members.get(rival) else { return };
        let direct = peer.last_echoed_at.is_some_and(|sent| sent > seen);
        let relayed = peer.heartbeat_at > seen + env.config.timing.convergence();
        let is_outvoted = self.claims.get(rival).is_some_and(|claim| has_outvoted(claim, local));
        if !(direct || relayed || is_outvoted || planted(Bug::CorpseStops)) {
            return env.probe_rival(&self.name, rival, seen);
        }
        // If the task has already stopped here permanently, its next owner resolves the conflict.
        if planted(Bug::LoserNotStopped) || local.activity.has_stopped() {
            return;
        }
        let is_kept = matches!(local.activity, Activity::Kept(_));
        let replaced = self.claims.get(rival).is_some_and(|claim| claim.run > local.draft.run);
        let me = env.config.me.clone();
        let grace = if is_outvoted { Duration::ZERO } else { env.config.timing.stop_grace };
        self.withdraw_offer(env);
        if !is_kept {
            env.notify(Notice::Conflict {
                name: self.name.clone(),
                kept: rival.clone(),
                stopped: me,
            });
        }
        self.edit_local(|local| local.rivals.clear());
        if replaced {
            return self.stop_for(env, StopReason::Lost, grace);
        }
        self.stop_for(env, StopReason::Yield { to: rival.clone() }, grace);
    }

    /// Called when the losing copy has stopped. Releases the claim, and sends the branch to the winner `to`.
    pub(crate) fn release_to_winner(&mut self, env: &mut Env, to: &SessionId) {
        let Some(local) = &mut self.local else { return };
        let (branch, state) = (local.latest.as_deref().cloned(), local.latest_state.take());
        self.close_claim(env, FinalPhase::RELEASED);
        let Some(claim) = self.local.as_deref().map(Local::claim) else { return };
        let Some(header) = branch else { return };
        let delivery = ForwardedCheckpoint::new(header.clone(), [to.clone()], env.now.at);
        self.rare.pending_branch =
            Some(Box::new(PendingBranch { delivery, claim, resend_count: 0 }));
        match state {
            Some(state) => self.deliver_loaded(env, &header, &state),
            None => env.push(Action::LoadState { header }),
        }
    }

    /// Sends the loser's branch to the current winner, also after a change of owner. The branch stays pending until the
    /// run has ended, or a winner's checkpoint contains it (Rule 21).
    pub(crate) fn evaluate_pending_branch(&mut self, env: &mut Env) {
        let Some(PendingBranch { delivery, .. }) = self.rare.pending_branch.as_deref() else {
            return;
        };
        let (run, here) = (delivery.header.run, self.has_checkpoint(&delivery.header));
        let is_own_release =
            |it: &Claim| it.session == env.config.me && it.phase == Phase::Released;
        match self.claims.owner().filter(|owner| owner.run == run && !is_own_release(owner)) {
            Some(owner) if here && owner.session != env.config.me => {
                // A paused or parked task reconciles when it continues, and this node may have left by then.
                let is_settled = owner.phase == Phase::Running || owner.phase.is_suspended();
                if is_settled
                    && !env.is_void(owner)
                    && !(delivery.copies.to.contains(&owner.session)
                        && delivery.copies.is_complete())
                {
                    self.send_branch(env, owner.session.clone());
                }
            }
            // The task is between two owners, so keep the branch for the next one.
            None if here && self.claims.highest_run().is_none_or(|last| last <= run) => {}
            _ => {
                self.rare.pending_branch = None;
            }
        }
    }

    /// Sends the pending branch to `to`: at once if that is a new winner, and otherwise again after a doubling timeout.
    fn send_branch(&mut self, env: &mut Env, to: SessionId) {
        let (now, min_timeout) = (env.now.at, env.config.timing.silence_floor);
        // Do not back off during a drain, which waits for this delivery.
        let max_doublings = if env.drain.is_some() { 0 } else { MAX_RESEND_DOUBLINGS };
        let Some(pending) = self.rare.pending_branch.as_mut() else { return };
        let timeout = |pending: &PendingBranch| {
            let once = min_timeout.max(transfer_timeout(pending.delivery.header.len));
            Backoff::new(once, Duration::MAX).nth_delay(pending.resend_count.min(max_doublings))
        };
        let (same, due) = (
            pending.delivery.copies.to.contains(&to),
            pending.delivery.copies.sent_at + timeout(pending),
        );
        if same && now < due {
            return env.set_alarm(&self.name, due);
        }
        pending.resend_count = if same { pending.resend_count.saturating_add(1) } else { 0 };
        pending.delivery = ForwardedCheckpoint::new(pending.delivery.header.clone(), [to], now);
        env.push(Action::LoadState { header: pending.delivery.header.clone() });
        env.set_alarm_in(&self.name, timeout(pending));
    }

    /// Whether the winner of a conflict has yet to acknowledge this node's branch.
    pub(crate) fn has_undelivered_branch(&self, env: &Env) -> bool {
        // Peers ignore a fenced or superseded node, so it has no acknowledgement to wait for.
        let is_unfenced = !env.status.state.is_fenced();
        let pending = self.rare.pending_branch.as_ref().filter(|_| is_unfenced);
        pending.is_some_and(|pending| {
            pending.delivery.copies.awaited_peers().any(|to| !env.members.is_gone(to))
        })
    }
}

impl Machine {
    /// Re-evaluates the conflicts with `session` after a sign of life, which may prove that this rival is alive.
    pub(crate) fn recheck_conflicts(&mut self, session: &SessionId) {
        let Some(conflicts) = self.env.evidence.conflicts.get(session) else { return };
        let is_rival = |name: &Name| {
            self.tasks.local(name).is_some_and(|task| task.rivals.contains_key(session))
        };
        let (unresolved, settled): (Vec<Name>, Vec<Name>) =
            conflicts.names.iter().cloned().partition(|name| is_rival(name));
        if unresolved.is_empty() {
            self.env.evidence.conflicts.remove(session);
        } else if let Some(conflicts) = self.env.evidence.conflicts.get_mut(session) {
            conflicts.names.retain(|name| !settled.contains(name));
        }
        for name in unresolved {
            self.update(&name, |task, env| task.yield_if_rival_alive(env, session));
        }
    }
}

impl Env {
    /// Decides what `other` means for this node's claim `mine`. `is_kept` means paused, parked or quarantined here.
    fn compare_claims(&self, mine: &Claim, is_kept: bool, other: &Claim) -> ClaimComparison {
        if other.run > mine.run {
            // A higher run wins only once it runs or has ended, and not while its claim is still settling.
            return match other.phase.holds_name() {
                _ if !other.is_established() => ClaimComparison::NoConflict,
                true if !self.is_void(other) => ClaimComparison::Rival,
                _ if self.is_dead_duplicate(other, mine) => ClaimComparison::Renumber,
                _ => ClaimComparison::Lost,
            };
        }
        if other.run < mine.run {
            // This run wins regardless of epochs, but needs the higher one, or storage would refuse its fencing token.
            let above = other.epoch >= mine.epoch && other.is_established();
            return if above && !is_kept {
                ClaimComparison::RaiseEpoch
            } else {
                ClaimComparison::NoConflict
            };
        }
        if matches!(other.phase, Phase::Finished | Phase::Cancelled) {
            return ClaimComparison::Lost;
        }
        if !other.outranks(mine) && !planted(Bug::BothStop) {
            // On equal epochs, go higher: storage may have seen the other copy's fencing token. A task that is not
            // running has used no token, and raising its epoch would only make the other node do the same.
            let tie = !is_kept && other.epoch == mine.epoch && other.phase == Phase::Running;
            return if tie { ClaimComparison::RaiseEpoch } else { ClaimComparison::NoConflict };
        }
        match &other.phase {
            // The target of this node's own handover is not a rival.
            Phase::Incoming { from } if *from == mine.session => ClaimComparison::NoConflict,
            _ if self.is_void(other) => ClaimComparison::RaiseEpoch,
            Phase::Running => ClaimComparison::Rival,
            // A paused, parked or quarantined task yields to any higher claim that holds the name, or both would raise
            // their epochs forever. The exception is a claim that is still settling, which is answered with `Held`.
            Phase::Claimed if is_kept => ClaimComparison::NoConflict,
            phase if is_kept && phase.holds_name() => ClaimComparison::Rival,
            _ => ClaimComparison::RaiseEpoch,
        }
    }

    /// Whether `dead` is a higher run of the same job, started independently of `mine`, that no live session holds.
    pub(crate) fn is_dead_duplicate(&self, dead: &Claim, mine: &Claim) -> bool {
        let held = match &dead.phase {
            Phase::Transferred { to, .. } => !self.members.live().any(|live| live == to),
            phase => phase.holds_name(),
        };
        // A parked or quarantined copy cannot run, so it is no better than the dead one.
        let continues = !mine.phase.is_suspended() || mine.phase == Phase::Paused;
        mine.is_lower_duplicate(dead) && held && self.is_void(dead) && continues
    }

    /// Probes a rival whose claim was first seen at `seen`, and sets an alarm to repeat that. Gossip alone would bring
    /// the proof of life only by chance.
    fn probe_rival(&mut self, name: &Name, rival: &SessionId, seen: Time) {
        let now = self.now.at;
        let due = seen + PROOF_DELAY;
        if now < due {
            return self.set_alarm(name, due);
        }
        let timeout = self.config.timing.gossip_interval / 4;
        let conflicts = self.evidence.conflicts.entry(rival.clone()).or_default();
        if conflicts.probed_at.is_none_or(|asked| asked < due || now.since(asked) >= timeout) {
            conflicts.probed_at = Some(now);
            self.push(Action::Probe(rival.clone()));
        }
        self.set_alarm_in(name, timeout);
    }
}

/// Whether the voters have given `rival` a task that still runs here (Rule 25). A node whose clock stood still sees no
/// lapse in its votes, and learns of their loss only from such a claim.
fn has_outvoted(rival: &Claim, local: &Local) -> bool {
    needs_votes_renewed(local)
        && rival.terms.mode == Mode::Quorum
        && rival.phase == Phase::Running
        && rival.epoch > local.draft.epoch
}
