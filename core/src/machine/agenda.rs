//! Which names are to be looked at, and when.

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

/// Names of [`Agenda::vacant`] or [`Agenda::later`] that are looked at in one `handle`.
pub(super) const PORTION: usize = 64;

/// Names and times only: the work to be done follows from the task itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Agenda {
    /// Before `handle` returns.
    pub dirty: BTreeSet<Name>,
    /// The session that had them is gone. In portions, so that the first tasks go on while the last are still being claimed.
    pub vacant: BTreeSet<Name>,
    /// When nothing else is to be done: there may be very many.
    pub later: BTreeSet<Name>,
    /// Until then `later` waits for the takeover of many tasks.
    pub takeover_until: Time,
    pub window: Window,
    pub postponed: Postponed,
    pub alarms: BTreeSet<(Time, Name)>,
    pub alarm_of: BTreeMap<Name, Time>,
    /// When what this node holds is looked at because of who is there, and when at the latest.
    pub review: Option<(Time, Time)>,
    /// Vacant names that this node had no room for.
    pub passed_over: BTreeSet<Name>,
    /// Ends that may want another copy.
    pub copies_due: BTreeSet<Name>,
    /// Tasks with a [`Task::found`].
    pub found: BTreeSet<Name>,
    /// Tasks that another node was asked to start, by the number that its answer will carry.
    pub starts: BTreeMap<u64, Name>,
    pub next_start: u64,
    /// Tasks with a command whose callers wait for its confirmation.
    pub orders: BTreeSet<Name>,
}

impl Task {
    /// Everything that may follow from what is known of a name now.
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

    /// Whether another node that lives runs it, and this one has nothing of it but copies, if that: then nothing follows.
    /// After a crash that is soon so of most names, and all are looked at again and again.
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

    /// Goes on with what this node is doing about a name.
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
    /// Looks at every name something was learned about, and sends what was gathered.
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
        // Whoever has been answered looks the name up.
        for (call, result) in std::mem::take(&mut self.env.out.replies) {
            self.env.push(Action::Reply { call, result });
        }
    }

    /// A session is gone: looks at every name that it has claimed, some at once. If there are many, the
    /// names for which this node is first come before all other work that can wait.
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
        // Looking at a name can make it dirty again; each rule makes progress, so a few rounds are enough, and the bound
        // keeps a mistake from becoming a livelock.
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

    /// Takes at most `max` of the alarms that are due.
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
    /// Sends the questions that have been gathered, so many in a message.
    pub(crate) fn send_questions(&mut self, per_message: usize) {
        for (to, asks) in std::mem::take(&mut self.out.asks) {
            for chunk in asks.chunks(per_message) {
                self.send(&to, Message::Ask { asks: chunk.to_vec() });
            }
        }
    }

    /// Looks at every name a session has claimed.
    pub(crate) fn touch_all_of(&mut self, session: &SessionId) {
        self.agenda.dirty.extend(self.known.claims.names_of(session));
    }

    /// A session's state has changed: what it held is looked at, and what waits for a node.
    pub(crate) fn on_state(&mut self, of: &SessionId) {
        self.touch_all_of(of);
        self.review_later();
    }

    /// Rings at `at` for a name, or earlier if it already would: whoever waits rings anew whenever
    /// it is looked at too early.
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

    /// An overloaded node polls and repeats less often (Rule 37).
    pub(crate) fn alarm_in(&mut self, name: &Name, after: Duration) {
        self.alarm(name, self.now.at + after + self.members.lag());
    }

    /// Who is there has changed. What runs or is kept here is not in a hurry, and there is much of it:
    /// names that nobody runs now come first.
    pub(crate) fn review_later(&mut self) {
        let now = self.now.at;
        self.agenda.review.get_or_insert((now + TICK, now + self.config.timing.convergence()));
    }

    /// Looks at the next names of those that are looked at in portions.
    pub(crate) fn touch_some(&mut self) {
        let Agenda { vacant, later, dirty, takeover_until, window, .. } = &mut self.agenda;
        let mut next_later = || (self.now.at >= *takeover_until).then(|| later.pop_first())?;
        let next = std::iter::from_fn(|| vacant.pop_first().or_else(&mut next_later));
        dirty.extend(next.take(PORTION.min(window.free(self.now.at))));
    }
}
