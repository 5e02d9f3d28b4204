//! Schedules the evaluation of names. `Task::evaluate` lists the rules that one evaluation applies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::activity::Activity;
use super::handover::postponed::PostponedCopies;
use super::takeover::window::ClaimWindow;
use super::task::Task;
use super::{Env, Machine, TICK_INTERVAL};
use crate::claim::{Claim, Phase};
use crate::ids::{Name, SessionId};
use crate::interface::Action;
use crate::limits;
use crate::members::Peer;
use crate::message::Message;
use crate::time::Time;

/// The most names from [`Scheduler::vacant`] or [`Scheduler::deferred`] that are evaluated in one batch.
pub(super) const BATCH_SIZE: usize = 64;

/// The names whose tasks need evaluation, and when each is due.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scheduler {
    /// Names to evaluate before `handle` returns.
    pub dirty: BTreeSet<Name>,
    /// Names claimed by a session that is gone. They are evaluated in batches, so that the first tasks start early.
    pub vacant: BTreeSet<Name>,
    /// Names to evaluate in batches once `vacant` is empty. There may be very many.
    pub deferred: BTreeSet<Name>,
    /// During a takeover of many tasks, `Scheduler::deferred` waits until this time.
    pub takeover_until: Time,
    pub claim_window: ClaimWindow,
    pub postponed: PostponedCopies,
    pub alarms: BTreeSet<(Time, Name)>,
    pub alarm_of: BTreeMap<Name, Time>,
    /// After a change of membership, the earliest and the latest time to review this node's own tasks and copies.
    pub review_window: Option<(Time, Time)>,
    /// Vacant names that this node could not take over for lack of a slot.
    pub waiting_for_slot: BTreeSet<Name>,
    pub end_copies_due: BTreeSet<Name>,
    pub found_on_disk: BTreeSet<Name>,
    /// The tasks that another node was asked to start, by the id of the request.
    pub remote_starts: BTreeMap<u64, Name>,
    pub next_start_id: u64,
    /// Tasks with a command whose callers wait for its confirmation.
    pub unconfirmed_commands: BTreeSet<Name>,
}

impl Task {
    fn evaluate(&mut self, env: &mut Env) {
        if self.runs_safely_elsewhere(env) {
            self.update_families(env);
            return self.report_owner(env);
        }
        self.evaluate_conflict(env);
        self.evaluate_interrupted_step(env);
        self.evaluate_activity(env);
        self.evaluate_ack_wait(env);
        self.purge_if_stopped(env);
        self.evaluate_branches(env);
        self.evaluate_confirmations(env);
        self.follow_parent_cancel(env);
        self.evaluate_command(env);
        self.track_release_time(env);
        self.evaluate_takeover(env);
        self.republish_end(env);
        self.release_failed_claim(env);
        self.evaluate_cancelled_failure(env);
        self.evaluate_end_copies(env);
        self.evaluate_pending_branch(env);
        self.evaluate_cleanup(env);
        self.retire_if_due(env);
        self.forget_if_unused(env);
        self.evaluate_claim_waiters(env);
        self.update_families(env);
        self.report_owner(env);
    }

    /// Whether a live peer runs the task and this node stores at most its checkpoints, so that no rule applies. This
    /// fast path matters after a crash, when all names are evaluated repeatedly.
    fn runs_safely_elsewhere(&self, env: &Env) -> bool {
        let has_no_part = self.local.is_none()
            && self.end.is_none()
            && self.rare.pending_branch.is_none()
            && self.rare.reconcile_at.is_none()
            && self.rare.unused_since.is_none()
            && self.rare.free_since.is_none()
            && self.calls.is_none()
            && !self.has_unsupported_mode;
        if !has_no_part {
            return false;
        }
        let Some(owner) = self.claims.owner().filter(|owner| owner.phase == Phase::Running) else {
            return false;
        };
        let is_obsolete = |claim: &Claim| {
            let has_stopped = env.is_void(claim) || claim.phase == Phase::Released;
            has_stopped
                && claim.run == owner.run
                && owner.outranks(claim)
                && !claim.phase.is_terminal()
        };
        env.members.get(&owner.session).is_some_and(Peer::is_live)
            && self.claims.iter().all(|claim| claim.session == owner.session || is_obsolete(claim))
            && self.branches.keys().all(|run| *run == owner.run)
    }

    fn evaluate_activity(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        match &local.activity {
            Activity::Running
            | Activity::Kept(_)
            | Activity::Settling(_)
            | Activity::Finding(_)
            | Activity::Fetching { .. }
            | Activity::Voting(_)
            | Activity::Reconciling(_)
                if env.is_mode_fenced(local) =>
            {
                self.evaluate_fenced(env);
            }
            Activity::Settling(_) => self.evaluate_settling(env),
            Activity::Finding(_) => self.evaluate_finding(env),
            Activity::Fetching { .. } => self.evaluate_fetching(env),
            Activity::Voting(_) => self.evaluate_voting(env),
            Activity::Incoming { .. } => self.evaluate_incoming(env),
            Activity::Ending { .. } => self.evaluate_ending(env),
            Activity::Releasing { .. } => self.evaluate_releasing(env),
            Activity::Running | Activity::Kept(_)
                if env.drain.is_some() && local.handover.is_none() =>
            {
                if env.finishes_here(local)
                    || local.draft.mostly_waits
                    || local.spec.kind.is_internal()
                {
                    self.evaluate_replicas(env);
                    self.evaluate_callers(env);
                }
                self.begin_drain(env);
            }
            Activity::Running | Activity::Kept(_) => {
                self.evaluate_quarantine(env);
                self.evaluate_parked(env);
                self.evaluate_replicas(env);
                self.evaluate_callers(env);
                self.evaluate_handover(env);
            }
            Activity::Stopping(_) => {
                self.evaluate_replicas(env);
                self.evaluate_handover(env);
            }
            Activity::SendingCheckpoint { .. } | Activity::Transferring { .. } => {
                self.evaluate_handover(env);
            }
            Activity::Reconciling(_) => self.evaluate_reconciling(env),
            Activity::Closed { .. } => {}
        }
    }
}

impl Machine {
    pub(crate) fn evaluate_and_flush(&mut self) {
        self.evaluate_dirty();
        while self.start_suspect_if_due()
            || self.env.resume_deferred_offer()
            || self.env.drain_internal_tasks()
        {
            self.evaluate_dirty();
        }
        self.env.send_questions(limits::PER_MESSAGE);
        self.env.send_ballots();
        self.env.publish_header();
        if std::mem::take(&mut self.env.status.must_announce) {
            self.announce_state();
        }
        self.finish_drain_if_done();
        // Replies go last, because a caller looks up the name as soon as it has its reply.
        for (call, result) in std::mem::take(&mut self.env.out.replies) {
            self.env.push(Action::Reply { call, result });
        }
    }

    /// Schedules the evaluation of all names that a gone session has claimed. If there are many, the names that a peer
    /// is first in line to take over are deferred (Rule 13).
    pub(crate) fn schedule_vacant(&mut self, session: &SessionId) {
        let mut names = self.env.known.claims.names_of(session);
        if names.len() > BATCH_SIZE {
            let is_of_peer = |name: &mut Name| {
                self.tasks.get(name).is_some_and(|it| it.has_peer_as_first_taker(&self.env))
            };
            let of_peers: Vec<Name> = names.extract_if(.., is_of_peer).collect();
            self.env.scheduler.deferred.extend(of_peers);
            let duration = TICK_INTERVAL.min(self.env.config.timing.takeover_delay);
            self.env.scheduler.takeover_until = self.env.now.at + duration;
            self.env.scheduler.claim_window = ClaimWindow::new(self.env.now.at + duration / 2);
        }
        self.env.scheduler.vacant.extend(names);
        self.env.mark_batch_dirty();
    }

    /// Whether a takeover of many tasks has just begun. The caller should then postpone work that is not urgent.
    pub fn is_taking_over(&self) -> bool {
        self.env.now.at < self.env.scheduler.takeover_until
    }

    fn evaluate_dirty(&mut self) {
        let mut rounds = 0;
        // An evaluation can make a name dirty again. Each rule makes progress, so a few rounds suffice, and the limit
        // keeps a bug from becoming a livelock.
        while !self.env.scheduler.dirty.is_empty() && rounds < 8 {
            rounds += 1;
            for name in std::mem::take(&mut self.env.scheduler.dirty) {
                self.update(&name, Task::evaluate);
            }
        }
        for name in std::mem::take(&mut self.env.scheduler.dirty) {
            self.env.set_alarm_in(&name, TICK_INTERVAL);
        }
    }

    /// Marks the names of at most `max` due alarms as dirty.
    pub(crate) fn fire_alarms(&mut self, max: usize) {
        if let Some((at, latest)) = self.env.scheduler.review_window {
            self.review_if_due(at, latest);
        }
        for _ in 0..max {
            let Some((at, name)) = self.env.scheduler.alarms.first().cloned() else { break };
            if at > self.env.now.at {
                break;
            }
            self.env.scheduler.alarms.pop_first();
            self.env.scheduler.alarm_of.remove(&name);
            self.env.scheduler.dirty.insert(name);
        }
    }

    fn review_if_due(&mut self, at: Time, latest: Time) {
        let now = self.env.now.at;
        if now < at {
            return;
        }
        let starting = self.tasks.locals().any(|task| task.is_starting());
        self.env.scheduler.review_window = (starting && now < latest)
            .then(|| (now + TICK_INTERVAL + self.env.members.lag(), latest));
        if self.env.scheduler.review_window.is_none() {
            self.schedule_kept_and_running();
            self.schedule_end_copies();
        }
    }
}

impl Env {
    pub(crate) fn send_questions(&mut self, per_message: usize) {
        for (to, asks) in std::mem::take(&mut self.out.questions) {
            for chunk in asks.chunks(per_message) {
                self.send(&to, Message::Ask { asks: chunk.to_vec() });
            }
        }
    }

    pub(crate) fn mark_claims_dirty(&mut self, session: &SessionId) {
        self.scheduler.dirty.extend(self.known.claims.names_of(session));
    }

    /// Re-evaluates a peer's claims after its state has changed, and later the tasks here that may wait for a node.
    pub(crate) fn on_peer_state(&mut self, of: &SessionId) {
        self.mark_claims_dirty(of);
        self.schedule_review();
    }

    /// Schedules an evaluation of `name` at `at`. A name has one alarm, and the earlier time wins, so a waiting rule
    /// must set its alarm again on each evaluation.
    pub(crate) fn set_alarm(&mut self, name: &Name, at: Time) {
        match self.scheduler.alarm_of.get(name) {
            Some(set) if *set <= at => {}
            set => {
                if let Some(set) = set {
                    self.scheduler.alarms.remove(&(*set, name.clone()));
                }
                self.scheduler.alarms.insert((at, name.clone()));
                self.scheduler.alarm_of.insert(name.clone(), at);
            }
        }
    }

    pub(crate) fn cancel_alarm(&mut self, name: &Name) {
        if let Some(at) = self.scheduler.alarm_of.remove(name) {
            self.scheduler.alarms.remove(&(at, name.clone()));
        }
    }

    /// Sets an alarm after a delay. The node's lag is added, so that an overloaded node retries less often (Rule 37).
    pub(crate) fn set_alarm_in(&mut self, name: &Name, after: Duration) {
        self.set_alarm(name, self.now.at + after + self.members.lag());
    }

    /// Schedules a review of this node's own tasks after a change of membership. The review is delayed because it is
    /// large, and vacant names are more urgent.
    pub(crate) fn schedule_review(&mut self) {
        let now = self.now.at;
        self.scheduler
            .review_window
            .get_or_insert((now + TICK_INTERVAL, now + self.config.timing.convergence()));
    }

    pub(crate) fn mark_batch_dirty(&mut self) {
        let Scheduler { vacant, deferred, dirty, takeover_until, claim_window: window, .. } =
            &mut self.scheduler;
        let mut next_deferred =
            || (self.now.at >= *takeover_until).then(|| deferred.pop_first())?;
        let next = std::iter::from_fn(|| vacant.pop_first().or_else(&mut next_deferred));
        dirty.extend(next.take(BATCH_SIZE.min(window.free_capacity(self.now.at))));
    }
}
