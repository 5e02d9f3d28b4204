//! Schedules the evaluation of names. `Task::look` lists the rules that one evaluation applies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::doing::Doing;
use super::handover::postponed::Postponed;
use super::takeover::window::Window;
use super::task::Task;
use super::{Env, Machine, TICK};
use crate::claim::{Claim, Phase};
use crate::ids::{Name, SessionId};
use crate::io::Action;
use crate::limits;
use crate::members::Peer;
use crate::message::Message;
use crate::time::Time;

/// The most names from [`Agenda::vacant`] or [`Agenda::later`] that are evaluated in one batch.
pub(super) const PORTION: usize = 64;

/// The names that need evaluation, and when. The work to do always follows from the task's own record.
#[derive(Clone, Debug, Default)]
pub(crate) struct Agenda {
    /// Names to evaluate before `handle` returns.
    pub dirty: BTreeSet<Name>,
    /// Names claimed by a session that is gone. They are evaluated in batches, so that the first tasks start early.
    pub vacant: BTreeSet<Name>,
    /// Names to evaluate in batches once `vacant` is empty. There may be very many.
    pub later: BTreeSet<Name>,
    /// During a takeover of many tasks, `Agenda::later` waits until this time.
    pub takeover_until: Time,
    pub window: Window,
    pub postponed: Postponed,
    pub alarms: BTreeSet<(Time, Name)>,
    pub alarm_of: BTreeMap<Name, Time>,
    /// After a change of membership, the earliest and the latest time to review this node's own tasks and copies.
    pub review: Option<(Time, Time)>,
    /// Vacant names that this node could not take over for lack of a slot.
    pub passed_over: BTreeSet<Name>,
    /// The names whose end records may need another copy.
    pub copies_due: BTreeSet<Name>,
    /// Tasks with a [`Task::found`].
    pub found: BTreeSet<Name>,
    /// The tasks that another node was asked to start, by the id of the request.
    pub starts: BTreeMap<u64, Name>,
    pub next_start: u64,
    /// Tasks with a command whose callers wait for its confirmation.
    pub orders: BTreeSet<Name>,
}

impl Task {
    /// Applies every rule to the current knowledge about this task.
    fn look(&mut self, env: &mut Env) {
        if self.is_in_good_hands(env) {
            self.look_children(env);
            return self.show(env);
        }
        self.look_conflict(env);
        self.look_cut(env);
        self.look_task(env);
        self.look_stale_copy(env);
        self.look_branches(env);
        self.look_parent(env);
        self.look_desired(env);
        self.look_free(env);
        self.look_takeover(env);
        self.look_end(env);
        self.look_failure(env);
        self.look_cancelled_failure(env);
        self.look_copies(env);
        self.look_owed(env);
        self.look_cleanup(env);
        self.look_retire(env);
        self.look_idle(env);
        self.look_following(env);
        self.look_children(env);
        self.show(env);
    }

    /// Whether a live peer runs the task, and this node has at most copies of it, so that no rule applies. This is a
    /// fast path: after a crash all names are evaluated repeatedly, and it soon covers most of them.
    fn is_in_good_hands(&self, env: &Env) -> bool {
        let has_no_part = self.local.is_none()
            && self.end.is_none()
            && self.rare.owed.is_none()
            && self.rare.forked.is_none()
            && self.rare.idle.is_none()
            && self.rare.free_since.is_none()
            && self.calls.is_none()
            && !self.left_alone;
        if !has_no_part {
            return false;
        }
        let Some(owner) = self.claims.owner().filter(|owner| owner.phase == Phase::Running) else {
            return false;
        };
        let is_past = |claim: &Claim| {
            let has_stopped = env.is_void(claim) || claim.phase == Phase::Released;
            has_stopped
                && claim.run == owner.run
                && owner.beats(claim)
                && !claim.phase.is_terminal()
        };
        env.members.get(&owner.session).is_some_and(Peer::is_live)
            && self.claims.iter().all(|claim| claim.session == owner.session || is_past(claim))
            && self.held.keys().all(|run| *run == owner.run)
    }

    /// Advances this node's own claim of the task, according to its current state.
    fn look_task(&mut self, env: &mut Env) {
        let Some(local) = &self.local else { return };
        match &local.doing {
            Doing::Running
            | Doing::Kept(_)
            | Doing::Settling(_)
            | Doing::Finding(_)
            | Doing::Fetching { .. }
            | Doing::Voting(_)
            | Doing::Reconciling(_)
                if env.is_fenced_off(local) =>
            {
                self.look_fenced(env);
            }
            Doing::Settling(_) => self.look_settling(env),
            Doing::Finding(_) => self.look_finding(env),
            Doing::Fetching { .. } => self.look_fetching(env),
            Doing::Voting(_) => self.look_voting(env),
            Doing::Incoming { .. } => self.look_incoming(env),
            Doing::Ending { .. } => self.look_ending(env),
            Doing::Parting { .. } => self.look_parting(env),
            Doing::Running | Doing::Kept(_) if env.drain.is_some() && local.hand.is_none() => {
                if env.finishes_here(local) || local.draft.waits || local.spec.kind.is_internal() {
                    self.look_replicas(env);
                    self.look_callers(env);
                }
                self.drain_one(env);
            }
            Doing::Running | Doing::Kept(_) => {
                self.look_quarantine(env);
                self.look_parked(env);
                self.look_replicas(env);
                self.look_callers(env);
                self.look_hand(env);
            }
            Doing::Stopping(_) => {
                self.look_replicas(env);
                self.look_hand(env);
            }
            Doing::Sealing { .. } | Doing::Moving { .. } => self.look_hand(env),
            Doing::Reconciling(_) => self.look_reconciling(env),
            Doing::Over { .. } => {}
        }
    }
}

impl Machine {
    /// Evaluates all dirty names, and then sends the batched messages and replies.
    pub(crate) fn finish(&mut self) {
        self.look_at_dirty();
        while self.start_due_retry() || self.env.resume_deferred_offer() || self.env.end_serving() {
            self.look_at_dirty();
        }
        self.env.send_questions(limits::LISTED);
        self.env.send_ballots();
        self.env.publish_header();
        if std::mem::take(&mut self.env.said.due) {
            self.tell_state();
        }
        self.drain_progress();
        // Replies go last, because a caller looks up the name as soon as it has its reply.
        for (call, result) in std::mem::take(&mut self.env.out.replies) {
            self.env.push(Action::Reply { call, result });
        }
    }

    /// Schedules the evaluation of all names that a gone session has claimed. If there are many, the names for which a
    /// peer is the first taker are deferred (Rule 13).
    pub(crate) fn touch_vacant(&mut self, session: &SessionId) {
        let mut names = self.env.known.claims.names_of(session);
        if names.len() > PORTION {
            let is_of_peer = |name: &mut Name| {
                self.tasks.get(name).is_some_and(|it| it.is_peers_turn(&self.env))
            };
            let of_peers: Vec<Name> = names.extract_if(.., is_of_peer).collect();
            self.env.agenda.later.extend(of_peers);
            let lasts = TICK.min(self.env.config.timing.takeover_delay);
            self.env.agenda.takeover_until = self.env.now.at + lasts;
            self.env.agenda.window = Window::new(self.env.now.at + lasts / 2);
        }
        self.env.agenda.vacant.extend(names);
        self.env.touch_some();
    }

    /// Whether a session with many tasks has just gone. Work that can wait should then yield.
    pub fn is_taking_over(&self) -> bool {
        self.env.now.at < self.env.agenda.takeover_until
    }

    fn look_at_dirty(&mut self) {
        let mut rounds = 0;
        // An evaluation can make a name dirty again. Each rule makes progress, so a few rounds suffice, and the limit
        // keeps a bug from becoming a livelock.
        while !self.env.agenda.dirty.is_empty() && rounds < 8 {
            rounds += 1;
            for name in std::mem::take(&mut self.env.agenda.dirty) {
                self.on(&name, Task::look);
            }
        }
        for name in std::mem::take(&mut self.env.agenda.dirty) {
            self.env.alarm_in(&name, TICK);
        }
    }

    /// Marks the names of at most `max` due alarms as dirty.
    pub(crate) fn ring(&mut self, max: usize) {
        if let Some((at, latest)) = self.env.agenda.review {
            self.review(at, latest);
        }
        for _ in 0..max {
            let Some((at, name)) = self.env.agenda.alarms.first().cloned() else { break };
            if at > self.env.now.at {
                break;
            }
            self.env.agenda.alarms.pop_first();
            self.env.agenda.alarm_of.remove(&name);
            self.env.agenda.dirty.insert(name);
        }
    }

    fn review(&mut self, at: Time, latest: Time) {
        let now = self.env.now.at;
        if now < at {
            return;
        }
        let starting = self.tasks.locals().any(|task| task.is_starting());
        self.env.agenda.review =
            (starting && now < latest).then(|| (now + TICK + self.env.members.lag(), latest));
        if self.env.agenda.review.is_none() {
            self.touch_kept();
            self.review_copies();
        }
    }
}

impl Env {
    /// Sends the batched questions, at most `per_message` in each message.
    pub(crate) fn send_questions(&mut self, per_message: usize) {
        for (to, asks) in std::mem::take(&mut self.out.asks) {
            for chunk in asks.chunks(per_message) {
                self.send(&to, Message::Ask { asks: chunk.to_vec() });
            }
        }
    }

    /// Marks every name that `session` has claimed as dirty.
    pub(crate) fn touch_all_of(&mut self, session: &SessionId) {
        self.agenda.dirty.extend(self.known.claims.names_of(session));
    }

    /// A peer's state has changed. Evaluates its claims, and schedules a review of the tasks that wait for a node.
    pub(crate) fn on_state(&mut self, of: &SessionId) {
        self.touch_all_of(of);
        self.review_later();
    }

    /// Schedules an evaluation of `name` at `at`. A name has one alarm, and the earlier time wins, so a waiting rule
    /// must set its alarm again on each evaluation.
    pub(crate) fn alarm(&mut self, name: &Name, at: Time) {
        match self.agenda.alarm_of.get(name) {
            Some(set) if *set <= at => {}
            set => {
                if let Some(set) = set {
                    self.agenda.alarms.remove(&(*set, name.clone()));
                }
                self.agenda.alarms.insert((at, name.clone()));
                self.agenda.alarm_of.insert(name.clone(), at);
            }
        }
    }

    pub(crate) fn cancel_alarm(&mut self, name: &Name) {
        if let Some(at) = self.agenda.alarm_of.remove(name) {
            self.agenda.alarms.remove(&(at, name.clone()));
        }
    }

    /// Sets an alarm after a delay. The node's lag is added, so that an overloaded node retries less often (Rule 37).
    pub(crate) fn alarm_in(&mut self, name: &Name, after: Duration) {
        self.alarm(name, self.now.at + after + self.members.lag());
    }

    /// Schedules a review of this node's own tasks after a change of membership. The review is delayed because it is
    /// large, and vacant names are more urgent.
    pub(crate) fn review_later(&mut self) {
        let now = self.now.at;
        self.agenda.review.get_or_insert((now + TICK, now + self.config.timing.convergence()));
    }

    /// Moves the next batch of vacant or deferred names to the dirty set.
    pub(crate) fn touch_some(&mut self) {
        let Agenda { vacant, later, dirty, takeover_until, window, .. } = &mut self.agenda;
        let mut next_later = || (self.now.at >= *takeover_until).then(|| later.pop_first())?;
        let next = std::iter::from_fn(|| vacant.pop_first().or_else(&mut next_later));
        dirty.extend(next.take(PORTION.min(window.free(self.now.at))));
    }
}
