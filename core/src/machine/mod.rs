//! The state machine that decides which tasks this node runs. It takes `Event`s and returns `Action`s, without any I/O.
//!
//! Its state is one `Task` record for each known name, plus one `Env` for everything else. An event passes three
//! stages:
//!
//! 1. `dispatch.rs` passes the event to its handler, which records the facts and marks the affected names as dirty.
//! 2. `Task::evaluate` in `scheduler.rs` applies all rules to each dirty name. A rule that has to wait sets an alarm.
//! 3. The rules queue actions in the `Outbox`, from which the caller polls them.
//!
//! `Activity` lists the states of a task on this node, and each folder handles one situation. Rule numbers, invariants
//! such as L6, and the symbols T, F, S, s* and `R_eta` are defined under `docs/internals/`.

mod activity;
mod blocker;
mod config;
mod copies;
mod dispatch;
mod env;
mod import;
mod knowledge;
mod local;
mod majority;
mod names_view;
mod own_claims;
mod phases;
mod publish;
mod quiet;
mod rare;
mod scheduler;
mod slots;
mod spread;
mod status;
mod task;
mod tasks;
mod unresponsive;

// The rules, by what happens to a task. Each folder adds methods to `Machine`, `Task` and `Env`, and lists in its
// `mod.rs` those that the others may call.
mod begin;
mod conflict;
mod end;
mod fence;
mod handover;
mod quarantine;
mod run;
mod takeover;

#[cfg(test)]
mod tests;

use std::time::Duration;

pub use begin::last_run::{Intent, LastRun};
pub use begin::late::UnmergedStates;
pub use blocker::{Blocker, MissingNode, Stopping, TakeoverObstacle};
pub use config::{MachineConfig, OnLostState, RolloutRules};
pub use end::failures::EvictedFailures;
use env::Env;
pub use handover::drain::{GOODBYE_TIMEOUT, LAST_STEP_GRACE};
pub use handover::dry_run::{DrainForecast, ForecastDetail};
pub use handover::newer_build::NewerBuild;
pub use import::{ImportWork, ImportedRun};
use local::Local;
pub use majority::Minority;
pub use quarantine::deaths;
pub use quiet::QUIET_PERIOD;
pub use run::needs::ParkedFor;
pub use run::unacknowledged::Unacknowledged;
pub use status::OwnTask;
use task::Task;
use tasks::Tasks;

use super::claim::Spec;
use super::ids::{Kind, Name, SessionId};
use super::interface::{Action, Event, FenceDeadlines, Gone, Notice, Now};
use super::message::Message;
use super::mode::Mode;
use super::placement::{self, Candidate};
use super::record::{Load, NodeState};
use super::time::Time;

/// Decides which tasks this node runs. Make the calls in this order:
///
/// 1. Create the machine with [`new`](Self::new), from the settings and the contents of the data directory.
/// 2. Call [`poll`](Self::poll) until it returns `None`, and carry out the actions in that order.
/// 3. Wait for the next event, but no longer than until [`next_timeout`](Self::next_timeout).
/// 4. Pass the event, or [`Event::Tick`] after a timeout, to [`handle`](Self::handle). Continue with step 2.
///
/// The result of an action, such as a stored checkpoint, comes back as an event. Methods that take `&self` are queries,
/// and may be called at any time.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Machine {
    env: Env,
    tasks: Tasks,
}

/// The rules that depend on time alone are evaluated at this interval.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// The most forgotten sessions whose ids this node keeps, in order to ignore their claims.
const MAX_FORGOTTEN: usize = 10_000;
/// The most specs that are kept for a name's older runs.
const MAX_OTHER_SPECS: usize = 4;
/// The most revisions (labels of builds) whose first appearance this node remembers.
const MAX_REVISIONS: usize = 256;

impl Task {
    fn may_take(&self, env: &Env, spec: &Spec, state_version: Option<u32>) -> bool {
        !self.is_full_here(env, spec) && self.may_run_here(env, spec, state_version)
    }

    /// Whether this node may take a task now, apart from its capacity.
    fn may_run_here(&self, env: &Env, spec: &Spec, state_version: Option<u32>) -> bool {
        env.status.state == NodeState::Up
            && !env.fencing.is_fenced(env.config.mode_of(&spec.kind))
            && self.can_run_on(&env.as_candidate(env.status.load), spec, state_version)
            && !self.has_failed_to_read(spec)
            && !self.is_kept_undeclared(env)
            && self.is_allowed_by_check(env, env.boot.check, spec, state_version)
    }
}

impl Machine {
    fn update<R>(&mut self, name: &Name, change: impl FnOnce(&mut Task, &mut Env) -> R) -> R {
        self.tasks.update(&mut self.env, name, change)
    }

    fn update_all(&mut self, change: impl FnMut(&mut Task, &mut Env)) {
        self.tasks.update_all(&mut self.env, change);
    }

    /// Creates the machine of a joining node, which knows only the contents of its own disk.
    pub fn new(now: Now, config: MachineConfig) -> Self {
        let env = Env::new(now, config);
        let mut machine = Self { env, tasks: Tasks::default() };
        machine.load_boot();
        machine.tick();
        machine.evaluate_and_flush();
        machine
    }

    /// Processes one event, and queues the resulting actions for [`poll`](Self::poll).
    pub fn handle(&mut self, now: Now, event: Event) {
        self.env.now = now;
        if now.at >= self.env.next_tick() {
            self.tick();
        }
        let is_tick = matches!(event, Event::Tick);
        if is_tick {
            self.env.mark_batch_dirty();
        }
        self.dispatch(event);
        // A caller sends a tick after the datagrams that have arrived, and those may be the answers.
        if is_tick {
            self.probe_refusing();
        }
        self.env.send_due_tombstones();
        for session in self.env.members.take_evicted() {
            self.drop_session(&session);
        }
        // An overloaded node fires alarms only in batches, so that it also reads the answers that they wait for.
        self.fire_alarms(match self.env.members.lag().is_zero() {
            true => usize::MAX,
            false => usize::from(is_tick) * scheduler::BATCH_SIZE,
        });
        self.evaluate_and_flush();
    }

    pub fn poll(&mut self) -> Option<Action> {
        self.env.out.actions.pop_front()
    }

    /// The latest time at which to call `handle` with [`Event::Tick`]. Returns the current time while names still await
    /// evaluation: they are evaluated in batches, so that the caller can handle actions and events in between.
    pub fn next_timeout(&self) -> Time {
        let has_deferred = !self.env.scheduler.deferred.is_empty();
        let (has_vacant, window) =
            (!self.env.scheduler.vacant.is_empty(), &self.env.scheduler.claim_window);
        if has_vacant && window.free_capacity(self.env.now.at) > 0
            || has_deferred && !self.is_taking_over()
        {
            return self.env.now.at;
        }
        let tick = self.env.next_tick();
        let alarm = self.env.scheduler.alarms.first().map(|(at, _)| *at);
        let later = has_deferred.then_some(self.env.scheduler.takeover_until);
        let vacant = has_vacant.then_some(window.until);
        [
            alarm,
            later,
            vacant,
            self.env.retired.batch_due_at,
            self.env.members.next_probes_at(),
            self.env.scheduler.review_window.map(|(at, _)| at),
        ]
        .into_iter()
        .flatten()
        .fold(tick, Time::min)
    }

    /// Records that `by` has relayed a message from `writer`, so that replies take the same route.
    pub fn note_relay(&mut self, writer: &SessionId, by: &SessionId) {
        if let Some(peer) = self.env.members.entry(writer, self.env.now.at) {
            peer.relay = Some((by.clone(), self.env.now.at));
        }
    }

    fn tick(&mut self) {
        if self.env.now.at.since(self.env.health.ticked_at)
            > (self.env.config.timing.convergence() / 2).max(TICK_INTERVAL * 3)
        {
            self.restart_answer_timeouts();
        }
        let last = std::mem::replace(&mut self.env.health.ticked_at, self.env.now.at);
        self.tick_fence(last);
        self.env.tick_isolation(last);
        let ticked = self.env.members.tick(self.env.now.at);
        if let Some(until) = ticked.brake_until {
            self.env.notify(Notice::TakeoversPaused { until });
        }
        for session in ticked.newly_silent {
            self.on_gone(&session, Gone::Silent);
        }
        self.tick_stall(last);
        self.env.known.warned_of_limit &= self.name_count() >= self.env.config.max_names / 10 * 9;
        self.tick_join();
        self.tick_majority(last);
        self.mark_check_overdue();
        self.env.tick_stability();
        self.tick_unresponsive();
        self.dial_newcomers();
        self.update_has_unclaimed();
        self.env.tick_restart();
        self.tick_found_runs();
        self.tick_drain();
        self.env.tick_pacing();
        self.env.resume_postponed_copies();
        self.tick_backpressure();
        self.tick_balance();
        self.tick_spreading();
        self.tick_even_spread();
        self.tick_copy_replacement();
        self.tick_end_copies();
        self.tick_retirement();
        self.tick_archive();
        self.env.tick_archive_exchange();
        self.env.expire_missed_ends();
        self.env.tick_tombstone_relay();
        self.forget_gone_sessions();
        self.env.tick_header_requests();
        self.tick_versions();
        self.renew_votes();
        self.tick_quarantine();
        self.tick_starts();
        self.tick_unconfirmed_commands();
        let permit = self.env.now.at + self.env.config.timing.permit_duration();
        if !self.env.status.state.is_fenced()
            && self.env.members.may_start_steps(self.env.now.at)
            && permit.since(self.env.fencing.permit_until) >= TICK_INTERVAL * 2
        {
            self.env.fencing.permit_until = permit;
            let fences = FenceDeadlines {
                lonely: self.fence_deadline(Mode::Lonely),
                quorum: self.fence_deadline(Mode::Quorum),
            };
            self.env.push(Action::PermitSteps { until: permit, fences });
        }
        let has_stopped = |local: &Local| local.is_closed() || local.waits_for_resume();
        if self.env.status.state == NodeState::Fencing && self.tasks.locals().all(has_stopped) {
            self.set_state(NodeState::Fenced);
        }
    }
}

impl Env {
    /// An overloaded node ticks less often, or its ticks could take all of its time (Rule 37).
    fn next_tick(&self) -> Time {
        let may_slow = self.now.at >= self.health.punctual_until;
        let lag = if may_slow { self.members.lag() } else { Duration::ZERO };
        self.health.ticked_at + lag.min(self.config.timing.gossip_interval).max(TICK_INTERVAL)
    }

    /// The linked peer that can relay messages to `session` (Rule 2). `None` if `session` has a direct link.
    fn relay_to(&self, session: &SessionId) -> Option<&SessionId> {
        let peer = self.members.get(session).filter(|peer| !peer.linked)?;
        let (via, _) = peer.relay.as_ref()?;
        self.is_linked(via).then_some(via)
    }

    fn push(&mut self, action: Action) {
        self.out.actions.push_back(action);
    }

    fn notify(&mut self, notice: Notice) {
        self.push(Action::Notify(notice));
    }

    /// Sends a message over the link to `to`, or through one relay if that link is down (Rule 13).
    fn send(&mut self, to: &SessionId, message: Message) {
        if matches!(
            message,
            Message::Start { .. }
                | Message::Ask { .. }
                | Message::Offer { .. }
                | Message::Checkpoint { .. }
                | Message::Ended { .. }
        ) {
            self.unresponsive.watch(to, self.now.at);
        }
        let via = match self.is_linked(to) || !message.may_be_relayed() {
            true => None,
            // Prefer a peer that is known to have a link to the receiver, and else take any linked peer.
            false => {
                let others = self.members.live().filter(|v| *v != to && self.is_linked(v));
                let reads = |via: &&SessionId| {
                    message.needed_feature().is_none_or(|it| self.members.supports(via, it))
                };
                self.relay_to(to).into_iter().chain(others).find(reads).cloned()
            }
        };
        if let Some(via) = via {
            let relay = Message::Relay {
                from: self.config.me.clone(),
                to: to.clone(),
                message: Box::new(message),
            };
            return self.push(Action::Send { to: via, message: relay });
        }
        self.push(Action::Send { to: to.clone(), message });
    }

    fn send_all<'a>(&mut self, to: impl IntoIterator<Item = &'a SessionId>, message: &Message) {
        to.into_iter().for_each(|to| self.send(to, message.clone()));
    }

    /// Whether this node is the first live node in the name's rendezvous order.
    fn is_home_of(&self, name: &Name) -> bool {
        let live = self.members.live().chain([&self.config.me]);
        placement::rendezvous(name, live).first() == Some(&&self.config.me)
    }

    /// Whether this build can read a version of a kind's state.
    fn can_read(&self, kind: &Kind, version: u32) -> bool {
        self.config.record.kinds.get(kind).is_some_and(|versions| versions.reads(version))
    }

    fn as_candidate(&self, load: Load) -> Candidate<'_> {
        Candidate { session: &self.config.me, record: &self.config.record, load }
    }
}
