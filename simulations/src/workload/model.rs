//! The model of what the docs promise. This file takes in events, and has the rules that a single
//! event can break. `waits.rs` has the rules about time, and `why.rs` those for `why`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use handover::errors::{HandleError, OutputError};
use handover::inspect::TaskInfo;
use handover::tasks::TaskState;
use handover::{Cx, Error};

use super::actors::Sales;
use super::aimed::Probes;
use super::controls::Provider;
use super::digests::Digests;
use super::facts::{Activity, Command, Commanded, End, Exit, Facts, parent_of};
use super::findings::Findings;
use super::flows::Accounts;
use super::follow_ups::Indexes;
use super::health::Health;
use super::informed::Informed;
use super::plan::{Action, Job, Script};
use super::rooms::Rooms;
use super::sagas::Sagas;
use super::tills::Tills;
use super::waits::Watch;
use super::{GOSSIP, PATIENCE, SECOND};
use crate::fabric::{Nanos, nanos};
use crate::observer::Life;
use crate::scenario::FaultKind;
use crate::timeline::Timeline;
use crate::verdict::{Excuse, Invariant, seconds};

/// The settings of the cluster that the promises depend on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cluster {
    pub(super) nodes: usize,
    pub(super) max_running: usize,
    pub(super) has_store: bool,
    pub(super) retention: Nanos,
    /// How long a failed run can be retried, if the store's shortened retention counts as the kind's own. Otherwise
    /// the run stays until it is dismissed.
    pub(super) failure_retention: Option<Nanos>,
    pub(super) stop_grace: Nanos,
}

/// One attempt at a step, as the library describes it to the task.
#[derive(Debug)]
pub(super) struct Attempt<'a> {
    pub(super) name: &'a str,
    pub(super) run: String,
    pub(super) number: u32,
}

impl<'a> Attempt<'a> {
    pub(super) fn of(cx: &'a Cx) -> Self {
        Self { name: cx.name(), run: run_of(cx), number: cx.attempt() }
    }
}

/// The outside world's record of a task's present action. Unlike the task's state, a crash
/// does not roll it back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Visit {
    /// The number of earlier steps at this action.
    pub(super) earlier: u32,
    pub(super) since_first: Duration,
    /// The operator has fixed what made the task fail.
    pub(super) is_fixed: bool,
}

/// How far the present faults weaken the promises, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Doubt {
    None,
    /// A task may have a second copy, but the store accepts the checkpoints of only one.
    Copies,
    /// See [`Model::is_lax`].
    Lax,
}

impl Doubt {
    pub(super) const fn excuse(self) -> Option<Excuse> {
        match self {
            Self::None => None,
            Self::Copies => Some(Excuse::SecondCopy),
            Self::Lax => Some(Excuse::DiscardedState),
        }
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Model {
    pub(super) cluster: Cluster,
    pub(super) health: Health,
    /// The time in which the nodes may be importing their tasks into the store.
    pub(super) import: Range<Nanos>,
    /// The processes that are ready, and do not drain.
    pub(super) ready: BTreeSet<Life>,
    informed: Informed,
    pub(super) tasks: BTreeMap<String, Facts>,
    pub(super) watches: BTreeMap<String, Watch>,
    pub(super) indexes: Indexes,
    pub(super) provider: Provider,
    pub(super) accounts: Accounts,
    pub(super) probes: Probes,
    pub(super) sagas: Sagas,
    pub(super) digests: Digests,
    pub(super) sales: Sales,
    pub(super) tills: Tills,
    pub(super) rooms: Rooms,
    pub(super) findings: Findings,
    pub(super) steps: u64,
    /// The last time at which steps may have held all slots of some node.
    pub(super) node_full: Option<Nanos>,
    /// Until then, a task whose slot the model does not count may hold one.
    pub(super) brief_work: Option<Nanos>,
    /// The key of each effect, which is a run and a position in its script; and the reverse.
    keys: BTreeMap<(String, usize), String>,
    effects: BTreeMap<String, (String, usize)>,
    messages: BTreeSet<u64>,
}

impl Model {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            health: Health::default(),
            import: 0..0,
            ready: BTreeSet::new(),
            informed: Informed::default(),
            tasks: BTreeMap::new(),
            watches: BTreeMap::new(),
            indexes: Indexes::default(),
            provider: Provider::default(),
            accounts: Accounts::default(),
            probes: Probes::default(),
            sagas: Sagas::default(),
            digests: Digests::default(),
            sales: Sales::default(),
            tills: Tills::default(),
            rooms: Rooms::default(),
            findings: Findings::default(),
            steps: 0,
            node_full: None,
            brief_work: None,
            keys: BTreeMap::new(),
            effects: BTreeMap::new(),
            messages: BTreeSet::new(),
        }
    }

    pub(super) const fn now(&self) -> Nanos {
        self.findings.now
    }

    /// Takes in the faults. `ready` are the processes that are ready and do not drain.
    pub(super) fn observe(&mut self, timeline: &Timeline, ready: Vec<Life>) {
        self.health.update(self.now(), timeline, ready.len(), self.cluster.nodes);
        self.note_faults_for_rooms();
        self.ready = ready.into_iter().collect();
        self.informed.update(self.now(), timeline, &self.ready, self.is_calm_for(0));
        self.restore_naps(timeline);
    }

    /// A node that dies before the commit of the step after a nap leaves the task asleep.
    fn restore_naps(&mut self, timeline: &Timeline) {
        let now = self.now();
        for task in self.tasks.values_mut().filter(|it| it.nap_until > now) {
            let Some((Exit::Next, life)) = &task.exit else { continue };
            let commit = task.changed..task.changed + SECOND;
            let mut faults = timeline.happenings.iter().filter(|it| commit.contains(&it.from));
            if !self.ready.contains(life)
                && faults.any(|it| matches!(it.kind, FaultKind::Crash | FaultKind::PowerOff))
            {
                (task.due, task.exit_is_doubtful) = (std::mem::take(&mut task.nap_until), true);
                self.findings.skip(Excuse::NapResumed);
            }
        }
    }

    /// Whether the cluster has been calm for this long.
    pub(super) fn is_calm_for(&self, duration: Nanos) -> bool {
        self.health.is_calm_since(self.now().saturating_sub(duration))
    }

    /// Whether the docs allow a second run of a new task, and a limit to be exceeded.
    pub(super) const fn is_lax(&self) -> bool {
        self.health.store_forgets || (self.health.is_partitioned && !self.cluster.has_store)
    }

    pub(super) const fn doubt(&self) -> Doubt {
        match (self.is_lax(), self.health.is_partitioned) {
            (true, _) => Doubt::Lax,
            (false, true) => Doubt::Copies,
            (false, false) => Doubt::None,
        }
    }

    /// In a partition, a second copy may know nothing of a command or a signal.
    pub(super) fn copy_excuse(&self) -> Option<Excuse> {
        Excuse::SecondCopy.when(self.health.is_partitioned)
    }

    /// Applies unless the cluster has been calm for this long.
    pub(super) fn fault_excuse(&self, duration: Nanos) -> Option<Excuse> {
        Excuse::NotCalm.when(!self.is_calm_for(duration))
    }

    /// A task whose slot only the rule for `why` counts may keep it for this long.
    pub(super) fn note_brief_work(&mut self, duration: Nanos) {
        self.brief_work = self.brief_work.max(Some(self.now() + duration));
    }

    /// Whether no step may begin now, after a pause or a cancellation that was accepted at `at`.
    pub(super) const fn must_have_stopped(&self, at: Nanos) -> bool {
        // Without a store, the owner had the command. With one, it may learn of it in a poll, which
        // the wire can lose.
        let delay = if self.cluster.has_store { 3 * SECOND } else { SECOND / 10 };
        at + delay < self.now()
    }

    /// The tasks with this limit key.
    pub(super) fn with_key(&self, key: &str) -> impl Iterator<Item = &Facts> {
        self.tasks.values().filter(move |task| task.limit().is_some_and(|(of, _)| of == key))
    }

    pub(super) fn child_started(&mut self, name: &str, script: &Script) {
        let now = self.now();
        let parent = parent_of(name).filter(|(_, is_attached)| *is_attached);
        let parent = parent.and_then(|(parent, _)| self.tasks.get(parent));
        let may_be_cancelled = parent.is_some_and(|parent| parent.may_be_cancelled);
        self.tasks.entry(name.to_owned()).or_insert_with(|| Facts {
            job: Job { at: now, script: script.clone(), ..Job::default() },
            accepted: Some(now),
            may_be_cancelled,
            may_be_lost: self.health.store_forgets,
            ..Facts::default()
        });
    }

    pub(super) fn step_begins(
        &mut self,
        attempt: &Attempt<'_>,
        life: &Life,
        script: &Script,
        position: usize,
    ) -> Visit {
        let (name, now) = (attempt.name, self.now());
        tracing::debug!(target: "simulations::workload", name, position, attempt = attempt.number, action = ?script.actions.get(position), "step begins");
        self.steps += 1;
        if !self.tasks.contains_key(name) {
            let is_child = parent_of(name).is_some();
            self.findings.check(Invariant::W1, name, is_child, || "runs unasked".into());
            self.child_started(name, script);
        }
        if self.tasks.get(name).is_some_and(|task| task.first_step.is_none()) {
            self.first_step(name);
        }
        if self.tasks.get(name).is_some_and(|task| task.first_step.is_none() || task.is_requeued) {
            self.check_limit(name);
            self.note_free_places();
        }
        self.tasks.get_mut(name).into_iter().for_each(Facts::follow_retried_ancestor);
        self.note_uninformed_run(attempt, life);
        self.check_step(attempt, life);
        self.check_sleep(name, script, position);
        let is_lax = self.is_lax();
        let task = self.tasks.entry(name.to_owned()).or_default();
        task.is_exempt |= is_lax && (task.first_step.is_none() || task.accepted.is_none());
        if is_lax && task.is_exempt && task.first_step.is_some() && position == 0 {
            task.second_start.get_or_insert(now);
        }
        task.first_step.get_or_insert(now);
        (task.is_requeued, task.is_held) = (false, false);
        task.nap_until = task.call_due.map_or(0, |_| task.nap_until.max(task.sleeps_until));
        // In a partition, the step may be that of a second copy, while the first one naps on.
        if task.call_due.take().is_some() && !self.health.is_partitioned {
            (task.due, task.sleeps_until) = (now, 0);
        }
        task.runs.insert(attempt.run.clone());
        // The job is submitted again once, which explains one more run.
        let may_run_again = task.ran_again_uninformed && task.runs.len() == 2;
        let excuse = Excuse::EndOutOfReach.when(may_run_again).or(task.start_excuse());
        self.findings.check_unless(excuse, Invariant::W1, name, task.runs.len() == 1, || {
            "has a second run".into()
        });
        task.open.insert(life.clone(), (Activity::Working, now));
        (task.changed, task.is_failing) = (now, attempt.number > 1);
        let (count, first) = task.visits.entry(position).or_insert((0, now));
        *count += 1;
        let since_first = Duration::from_nanos(now.saturating_sub(*first));
        let visit = Visit { earlier: *count - 1, since_first, is_fixed: task.retries > 0 };
        self.note_full_nodes();
        visit
    }

    /// The number of open steps of a process whose activity `counts`.
    fn steps_on(&self, life: &Life, counts: fn(&Activity) -> bool) -> usize {
        let open = self.tasks.values().filter_map(|task| task.open.get(life));
        open.filter(|(activity, _)| counts(activity)).count()
    }

    /// Returns whether steps may hold all slots of some node now.
    pub(super) fn note_full_nodes(&mut self) -> bool {
        let steps = |life| self.steps_on(life, Activity::may_hold_slot);
        let is_full = self.ready.iter().any(|life| steps(life) >= self.cluster.max_running);
        if is_full {
            self.node_full = Some(self.now());
        }
        is_full
    }

    /// A `Step::Wait` lasts as long as it says, whatever happens. Only the retry of a run ends it.
    fn check_sleep(&mut self, name: &str, script: &Script, position: usize) {
        let task = self.tasks.get(name).filter(|task| task.retries == 0);
        let Some((task, before)) = task.zip(position.checked_sub(1)) else { return };
        if let (Some(Action::Sleep { seconds: length }), Some((_, began))) =
            (script.actions.get(before), task.visits.get(&before))
        {
            let due = began + length * SECOND;
            self.findings.check(Invariant::W3, name, due <= self.findings.now + SECOND, || {
                format!("wakes before its time, {}", seconds(due))
            });
        }
    }

    /// A task starts no sooner than its time allows.
    fn first_step(&mut self, name: &str) {
        let now = self.now();
        let Some(task) = self.tasks.get(name) else { return };
        let not_before = task.not_before();
        // The clocks count in milliseconds, and nodes take turns.
        self.findings.check(Invariant::W3, name, not_before <= now + SECOND, || {
            format!("starts before its time, {}", seconds(not_before))
        });
        self.check_bound(name);
        self.note_overtaking(name);
    }

    /// A task starts, or continues after a retry, only within its limit.
    fn check_limit(&mut self, name: &str) {
        let now = self.now();
        let Some(task) = self.tasks.get(name) else {
            return;
        };
        if let Some((key, max)) = task.limit() {
            let is_other = |other: &&Facts| !std::ptr::eq(*other, task);
            let others = self.with_key(key).filter(is_other);
            let others = others.filter(|other| other.is_surely_under_way(now)).count();
            let excuse = Excuse::StartedInFault.when(task.is_exempt || self.is_lax());
            self.findings.check_unless(excuse, Invariant::W3, name, others < max as usize, || {
                format!("starts beside {others} tasks of {key}, whose limit is {max}")
            });
        }
    }

    /// The rules for the beginning of every step.
    fn check_step(&mut self, attempt: &Attempt<'_>, life: &Life) {
        let (name, now) = (attempt.name, self.now());
        let Some(task) = self.tasks.get(name) else { return };
        let fault_excuse = self.fault_excuse(0);
        let stopped = task.commanded.and_then(|it| it.acknowledged);
        let (is_stopped, stop_excuse) = match parent_of(name) {
            // A parent's cancellation takes time to reach its children.
            Some(_) => (stopped.is_some_and(|at| at + GOSSIP < now), self.fault_excuse(GOSSIP)),
            None => (stopped.is_some_and(|at| self.must_have_stopped(at)), self.copy_excuse()),
        };
        let beside = self.steps_on(life, Activity::holds_slot);
        let has_slot = beside < self.cluster.max_running;
        let is_retried = task.commanded.is_some_and(|it| it.command == Command::Retry);
        let is_second_run = task.runs.iter().any(|run| *run != attempt.run);
        let rerun_excuse =
            Excuse::EndOutOfReach.when(task.ran_again_uninformed).or(task.lost_row_excuse());
        let findings = &mut self.findings;
        findings.check_unless(
            rerun_excuse.filter(|_| is_second_run),
            Invariant::W1,
            name,
            task.end.is_none() || is_retried,
            || format!("runs after its end, {:?}", task.end),
        );
        findings.check_unless(fault_excuse, Invariant::L4, name, task.open.is_empty(), || {
            format!("runs on {life}, and has the open steps {:?}", task.open)
        });
        findings.check(Invariant::W3, name, has_slot, || {
            format!("runs on {life} beside {beside} other steps")
        });
        findings.check(Invariant::W7, name, attempt.number <= task.failures + 1, || {
            format!("is at attempt {} after {} failures", attempt.number, task.failures)
        });
        if let Some(deadline) = task.deadline() {
            findings.check_unless(
                task.start_excuse(),
                Invariant::W7,
                name,
                now <= deadline + SECOND,
                || format!("begins a step, and its run timed out at {}", seconds(deadline)),
            );
        }
        if task.commanded.is_some() {
            findings.check_unless(stop_excuse, Invariant::W8, name, !is_stopped, || {
                format!("begins a step after {:?}", task.commanded)
            });
        }
    }

    pub(super) fn step_does(&mut self, name: &str, life: &Life, activity: Activity) {
        let now = self.now();
        let Some(task) = self.tasks.get_mut(name) else { return };
        task.open.insert(life.clone(), (activity, now));
        task.changed = now;
    }

    pub(super) fn step_ends(&mut self, name: &str, life: &Life, exit: Exit) {
        tracing::debug!(target: "simulations::workload", name, ?exit, "step ends");
        let (now, is_calm) = (self.now(), self.is_calm_for(0));
        let Some(task) = self.tasks.get_mut(name) else { return };
        let was_hanging = task.open.remove(life).is_some_and(|(it, _)| it == Activity::Hanging);
        // In a fault, a step can exceed its timeout because its process or the store stalls.
        let may_be_timeout = matches!(exit, Exit::Dropped { .. }) && (was_hanging || !is_calm);
        let has_failed = may_be_timeout || matches!(exit, Exit::Error | Exit::Failed);
        task.failures += u32::from(has_failed);
        task.is_failing = has_failed || (task.is_failing && !matches!(exit, Exit::Sleep(_)));
        match exit {
            Exit::Done => task.done = task.done.or(Some(now)),
            Exit::Failed => task.gave_up = Some(now),
            Exit::Dropped { is_last_attempt: true } if may_be_timeout => task.gave_up = Some(now),
            _ => {}
        }
        task.ended_in_failover |=
            self.health.store_forgets && matches!(exit, Exit::Done | Exit::Failed);
        let due = now + nanos(exit.delay());
        task.exit_is_doubtful = self.health.is_partitioned;
        if matches!(exit, Exit::Sleep(_)) {
            task.sleeps_until = task.sleeps_until.max(due);
        }
        task.due = due.max(if task.exit_is_doubtful { task.due } else { task.sleeps_until });
        (task.exit, task.changed) = (Some((exit, life.clone())), now);
    }

    /// One key for each effect, and one effect for each key.
    pub(super) fn effect(&mut self, cx: &Cx, position: usize, key: String) {
        let effect = (format!("{} {}", cx.name(), run_of(cx)), position);
        let first_key = self.keys.entry(effect.clone()).or_insert_with(|| key.clone());
        self.findings.check(Invariant::W4, cx.name(), *first_key == key, || {
            format!("charges action {position} under {key}, and did so under {first_key}")
        });
        let first_effect = self.effects.entry(key).or_insert_with(|| effect.clone());
        self.findings.check(Invariant::W4, cx.name(), *first_effect == effect, || {
            format!("charges action {position} under the key of {first_effect:?}")
        });
    }

    /// A task begins a long sleep that the client's call is to end.
    pub(super) fn naps(&mut self, name: &str, call_due: Nanos) {
        if let Some(task) = self.tasks.get_mut(name) {
            task.call_due = Some(call_due);
        }
    }

    /// The client calls a task. If the task naps, its next step is due at once.
    pub(super) fn called(&mut self, name: &str) {
        let now = self.now();
        // In a partition, the call may be for an open step of a second copy, while the first one naps on.
        let naps = |task: &&mut Facts| task.call_due.is_some() && task.open.is_empty();
        if let Some(task) = self.tasks.get_mut(name).filter(naps) {
            task.nap_until = task.nap_until.max(task.sleeps_until);
            (task.due, task.sleeps_until) = (task.due.min(now), 0);
        }
    }

    /// A message is served once at most.
    pub(super) fn served(&mut self, name: &str, message: u64) {
        let is_new = self.messages.insert(message);
        self.findings
            .check(Invariant::W8, name, is_new, || format!("gets message {message} twice"));
    }

    /// Starting a child, or waiting for one, fails only in a fault or for the child's own end.
    pub(super) fn child_error(&mut self, name: &str, child: Option<&str>, error: &Error) {
        let child = child.map(|child| self.tasks.get(child));
        let has_cause =
            child.flatten().is_some_and(|it| it.gave_up.is_some() || it.may_be_cancelled);
        // The model forgets a child that a failover has lost.
        let may_be_lost = child.is_some_and(|child| child.is_none_or(|it| it.may_be_lost));
        let excuse = Excuse::LostRequest
            .when(is_lost_request(error))
            .or(Excuse::RunLostInFailover.when(may_be_lost))
            .or(self.fault_excuse(PATIENCE));
        self.findings.check_unless(excuse, Invariant::W1, name, has_cause, || {
            format!("gets the error: {error}")
        });
    }

    /// An output is right, and can be read for the retention.
    pub(super) fn output(&mut self, name: &str, output: &Result<u64, OutputError>) {
        let Some(task) = self.tasks.get(name) else { return };
        let is_expired = task.done.is_some_and(|at| at + self.cluster.retention <= self.now());
        let (holds, excuse) = match output {
            Ok(output) => (*output == task.job.script.output() && task.done.is_some(), None),
            Err(OutputError::Gone) => (is_expired, task.lost_row_excuse().or(self.fault_excuse(0))),
            Err(_) => (is_expired, self.fault_excuse(0)),
        };
        self.findings.check_unless(excuse, Invariant::W1, name, holds, || {
            format!("has the output {output:?}")
        });
    }

    /// The client submits a job, for the first time or again.
    pub(super) fn submitted(&mut self, name: &str) {
        let is_lax = self.is_lax();
        let Some(task) = self.tasks.get_mut(name) else { return };
        task.is_exempt |= is_lax && task.accepted.is_none();
        task.was_resubmitted |= task.end.is_some();
        task.has_intervened |= task.accepted.is_some();
    }

    /// Only the node of a run's first step counts, because the run may move afterwards.
    fn note_uninformed_run(&mut self, attempt: &Attempt<'_>, life: &Life) {
        let is_uninformed = !self.cluster.has_store && !self.informed.contains(life);
        if let Some(task) = self.tasks.get_mut(attempt.name) {
            task.ran_again_uninformed |=
                is_uninformed && task.was_resubmitted && !task.runs.contains(&attempt.run);
        }
    }

    pub(super) fn submission_answered(&mut self, name: &str, is_accepted: bool) {
        let (now, is_lax) = (self.now(), self.is_lax());
        let Some(task) = self.tasks.get_mut(name) else { return };
        if !is_accepted || task.accepted.is_some() {
            return;
        }
        task.is_exempt |= is_lax;
        // A failover may lose the job, so the client submits it again.
        if self.health.store_forgets {
            return self.findings.skip(Excuse::AcceptedInFault);
        }
        (task.accepted, task.changed) = (Some(now), now);
    }

    /// The operator sends a command, for the first time or again.
    pub(super) fn command_sent(&mut self, name: &str, command: Command) {
        let now = self.now();
        for (other, task) in &mut self.tasks {
            task.may_be_cancelled |= command == Command::Cancel && is_within(other, name);
            // A retry also reaches a detached child, if that child's error has failed its parent.
            if command == Command::Retry && descends_from(other, name) {
                task.ancestor_retried = Some(now);
            }
        }
        let Some(task) = self.tasks.get_mut(name) else { return };
        let is_new = task.commanded.is_none_or(|last| last.command != command);
        task.retries += u32::from(is_new && command == Command::Retry);
        if is_new && command == Command::Retry {
            task.is_held = !self.cluster.has_store && task.limit().is_some();
            task.is_requeued = self.cluster.has_store || task.is_held;
        }
        task.has_intervened |= command != Command::Retry;
        if command == Command::Pause {
            task.pause_sent.get_or_insert(now);
        }
        (task.commanded, task.changed) = (Some(Commanded { command, acknowledged: None }), now);
    }

    /// Without a definite answer the command stays unacknowledged, and the operator sends it again.
    pub(super) fn command_answered(
        &mut self,
        name: &str,
        command: Command,
        answer: &Result<(), HandleError>,
    ) {
        let (now, health, is_calm) = (self.now(), self.health, self.is_calm_for(0));
        let Some(task) = self.tasks.get_mut(name) else { return };
        if task.commanded.is_none_or(|last| last.command != command) {
            return;
        }
        // One side of a partition cannot take back what only the other side knows.
        let takes_back = matches!(command, Command::Resume | Command::Retry);
        // If both sides have started the name, the command may have reached the run that loses.
        let is_doubtful = takes_back || answer.is_err() || task.is_exempt;
        if health.store_forgets || (health.is_partitioned && is_doubtful) {
            if answer.is_ok() {
                self.findings.skip(Excuse::AcceptedInFault);
            }
            return;
        }
        task.changed = now;
        match (command, answer) {
            (Command::Pause | Command::Cancel, Ok(())) => {
                task.commanded = Some(Commanded { command, acknowledged: Some(now) });
            }
            (Command::Retry, Ok(()) | Err(HandleError::Ended)) => {
                (task.commanded, task.end, task.sleeps_until) = (None, None, 0);
                // The step that failed is due again, unless the task has got past it by now.
                if let Some((exit @ Exit::Failed, _)) = &mut task.exit {
                    *exit = Exit::Next;
                }
                task.exit_is_doubtful = true;
                task.due = task.due.max(now);
            }
            (Command::Retry, Err(HandleError::Gone | HandleError::Unknown)) if is_calm => {
                let failed = task.gave_up.unwrap_or(task.unstarted_at);
                let dismissed =
                    task.dismissed.filter(|at| *at >= failed && !self.cluster.has_store);
                let is_expired = dismissed.is_some_and(|at| at + self.cluster.retention <= now)
                    || self.cluster.failure_retention.is_some_and(|it| failed + it <= now);
                let excuse = task.lost_row_excuse();
                self.findings.check_unless(excuse, Invariant::W8, name, is_expired, || {
                    format!("cannot be retried within its retention: {answer:?}")
                });
                (task.commanded, task.retries) = (None, u32::MAX);
            }
            (_, Ok(()) | Err(HandleError::Ended | HandleError::Cancelled)) => {
                (task.commanded, task.exit_is_doubtful) = (None, true);
                task.paused_for += task.pause_sent.take().map_or(0, |sent| now - sent);
                task.due = task.due.max(now);
            }
            _ => {}
        }
    }

    /// The answer to a `why` that was asked at `asked`. Returns whether the task has newly finished.
    /// `last_loss` is when the asked node last lost a call to the store.
    pub(super) fn described(
        &mut self,
        name: &str,
        asked: Nanos,
        last_loss: Option<Nanos>,
        info: &Result<TaskInfo, HandleError>,
    ) -> bool {
        if !self.health.is_calm_since(asked) || info.as_ref().is_err_and(is_lost_request) {
            return false;
        }
        let is_unknown = matches!(info, Err(HandleError::Unknown));
        let is_lost = |task: &Facts| task.may_be_lost && task.first_step.is_none();
        if is_unknown && self.tasks.get(name).is_some_and(is_lost) {
            self.findings.tolerate(Excuse::RunLostInFailover);
            self.tasks.remove(name);
            return false;
        }
        self.check_why(name, asked, last_loss, info.as_ref().map(|info| &info.why));
        let (now, Ok(info), Some(task)) = (self.now(), info, self.tasks.get_mut(name)) else {
            return false;
        };
        task.reason = Some(info.why.reason.clone());
        let (end, invariant, has_cause) = match info.state {
            _ if task.end.is_some() => return false,
            TaskState::Finished => (End::Finished, Invariant::W1, task.done.is_some()),
            TaskState::Cancelled => (End::Cancelled, Invariant::W1, task.may_be_cancelled),
            // The node may not have heard of the retry yet.
            TaskState::Failed if task.retries > 0 && asked < task.changed + GOSSIP => return false,
            TaskState::Failed if info.why.text.contains("the run timed out") => {
                (End::Failed, Invariant::W7, task.may_have_timed_out(now))
            }
            TaskState::Failed => (End::Failed, Invariant::W1, task.gave_up.is_some()),
            _ => return false,
        };
        self.findings.check(invariant, name, has_cause, || {
            format!("has ended without a cause: it {}", info.why.text)
        });
        task.end = Some((end, now));
        // A pause is still taken back, so that a retry finds the task free.
        task.commanded.take_if(|last| last.command == Command::Cancel || end != End::Failed);
        if end == End::Cancelled {
            self.cancel_children(name);
        }
        end == End::Finished
    }

    /// A cancelled parent takes its attached children with it.
    fn cancel_children(&mut self, name: &str) {
        let now = self.now();
        let is_child = |other: &str| parent_of(other) == Some((name, true));
        for (_, child) in self.tasks.iter_mut().filter(|(other, _)| is_child(other)) {
            if child.end.is_none() {
                let cancel = Commanded { command: Command::Cancel, acknowledged: Some(now) };
                (child.commanded, child.changed) = (Some(cancel), now);
            }
        }
    }
}

/// Whether an error is that of a request to the store which the wire has lost, as it does in calm
/// times too.
pub(super) fn is_lost_request(error: &impl ToString) -> bool {
    error.to_string().contains(crate::store::LOST)
}

fn run_of(cx: &Cx) -> String {
    format!("{:?}", cx.run().uuid)
}

/// Whether a task is `ancestor`, or is cancelled with it.
fn is_within(name: &str, ancestor: &str) -> bool {
    name == ancestor
        || parent_of(name).is_some_and(|(parent, attached)| attached && is_within(parent, ancestor))
}

fn descends_from(name: &str, ancestor: &str) -> bool {
    parent_of(name).is_some_and(|(parent, _)| parent == ancestor || descends_from(parent, ancestor))
}
