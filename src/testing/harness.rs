//! Plays the cluster around real task loops. Each copy of a task has a runner of its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::inboxes::MemoryInboxes;
use super::probe::{Held, Probe, Probed};
use super::trial::Setup;
use super::{Effects, Fault, required};
use crate::clock::{Clock, SharedClock, Time, ms};
use crate::inspect::words::span;
use crate::node::SignalError;
use crate::node::detached::{Cluster, Detached};
use crate::registry::{Entry, TaskState};
use crate::rules::actors::DELETED_OUTPUT;
use crate::rules::branch::{Header, Progress};
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::rules::inbox::StoredSignal;
use crate::rules::interface::{CallError, Event, FenceDeadlines, Origin, Outcome, Stop, Stuck};
use crate::rules::lease::{Epoch, Lease};
use crate::rules::message::Refusal;
use crate::rules::mode::Mode;
use crate::rules::timing::Timing;
use crate::rules::undo::is_pending;
use crate::task::{Kinds, Launch, Past, Permit, Runner, RunnerConfig, Throttle};

/// The wall clock at the start of every run: 2030-01-01T00:00:00Z.
const START_MS: u64 = 1_893_456_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Build {
    Old,
    New,
    /// The old build, after a rollback.
    Restored,
}

/// Something that happens at a set time.
pub(super) enum Timed {
    Signal(Name, StoredSignal),
    /// With the release of the copy's step, if that is stalled.
    StopOldCopy(Name, Option<oneshot::Sender<()>>),
    /// A handover waits for the task's protected step.
    AwaitStep(Name),
}

const STEP_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Commit {
    pub(super) checkpoint: (Header, Bytes),
    pub(super) at: Duration,
    /// The number of points before it.
    pub(super) after_point: usize,
    /// The number of commits up to the last forced one.
    pub(super) forced: usize,
}

pub(super) struct HarnessTask {
    pub(super) spec: Spec,
    pub(super) epoch: Epoch,
    /// The build and the runner of the newest copy, until that has stopped.
    pub(super) copy: Option<(Build, Runner)>,
    pub(super) commits: Vec<Commit>,
    pub(super) lazy_encoding: bool,
    /// The output, or why there is none.
    pub(super) end: Option<(TaskState, Result<Bytes, String>)>,
    /// Keeps the step from continuing while it is being dropped.
    pub(super) dropping: Option<oneshot::Sender<()>>,
    pub(super) is_cancelled: bool,
}

pub(super) struct Harness {
    pub(super) setup: Arc<Setup>,
    pub(super) build: Build,
    pub(super) tasks: BTreeMap<Name, HarnessTask>,
    pub(super) probe: Arc<Probe>,
    pub(super) node: Detached,
    /// The first finding that fails a trial whatever the outcome.
    pub(super) problem: Option<String>,
    /// The number of commits of the new build until it is rolled back.
    pub(super) until_rollback: Option<usize>,
    /// The answers to the calls of `Trial::ask_after` so far.
    pub(super) answers: Vec<String>,
    new_answers: mpsc::UnboundedReceiver<String>,
    /// Each with the number of its point.
    faults: Vec<(usize, Fault)>,
    old_copy: Option<Runner>,
    held: mpsc::UnboundedReceiver<Held>,
    events: (mpsc::Sender<Event>, mpsc::Receiver<Event>),
    inboxes: MemoryInboxes,
    clock: SharedClock,
    /// The latest first.
    timed: Vec<(Instant, Timed)>,
}

#[derive(Debug)]
struct VirtualClock(Instant, Handle);

impl VirtualClock {
    /// Also correct on a thread outside the runtime.
    fn elapsed(&self) -> Duration {
        let _entered = self.1.enter();
        self.0.elapsed()
    }
}

impl Clock for VirtualClock {
    fn boot(&self) -> Time {
        Time::from_micros(1_000_000) + self.elapsed()
    }

    fn wall_ms(&self) -> u64 {
        START_MS + ms(self.elapsed())
    }
}

/// Creates the runtime for one run.
pub(super) fn runtime() -> Runtime {
    assert!(
        Handle::try_current().is_err(),
        "a trial has a runtime of its own: use `#[test]` instead of `#[tokio::test]`"
    );
    required(Builder::new_current_thread().enable_all().start_paused(true).build())
}

/// The same in every run of a trial, so that idempotency keys are too.
pub(super) fn run_id(name: &Name, number: u64) -> RunId {
    let hash = xxh3_128_with_seed(name.as_str().as_bytes(), number).to_be_bytes();
    let random = std::array::from_fn(|at| hash[at]);
    RunId { number, uuid: uuid::Builder::from_unix_timestamp_millis(START_MS, &random).into_uuid() }
}

impl Harness {
    /// Starts the trial's task. Call this inside the [`runtime`].
    pub(super) fn new(
        setup: Arc<Setup>,
        build: Build,
        faults: &[(usize, Fault)],
        max_points: usize,
    ) -> Self {
        let targets = faults.iter().map(|(point, _)| *point).collect();
        let (probe, held) = Probe::new(Arc::clone(&setup), targets, max_points);
        let clock: SharedClock = Arc::new(VirtualClock(Instant::now(), Handle::current()));
        let session = SessionId::new(required(NodeId::new("test")), Uuid::nil());
        let (to_answers, new_answers) = mpsc::unbounded_channel();
        let mut harness = Self {
            setup: Arc::clone(&setup),
            build,
            tasks: BTreeMap::new(),
            probe,
            node: required(Detached::new(session, Arc::clone(&clock), Kinds::new(setup.limits()))),
            problem: None,
            until_rollback: None,
            answers: Vec::new(),
            new_answers,
            faults: faults.to_vec(),
            old_copy: None,
            held,
            events: mpsc::channel(1024),
            inboxes: MemoryInboxes::default(),
            clock,
            timed: Vec::new(),
        };
        for (delay, child, signal) in &setup.signals {
            harness
                .schedule(*delay, Timed::Signal(setup.name_of(child.as_deref()), signal.clone()));
        }
        required(harness.run(setup.root.clone(), false));
        harness.start_caller(to_answers);
        harness
    }

    pub(super) fn root(&self) -> &HarnessTask {
        &self.tasks[&self.setup.root.name]
    }

    /// Whether all calls have returned, and no copy of any task runs that the trial waits for.
    pub(super) fn is_idle(&self) -> bool {
        let is_done =
            |task: &HarnessTask| task.copy.is_none() || self.setup.is_actor(&task.spec.kind);
        let has_no_copy = || is_done(self.root()) && self.tasks.values().all(is_done);
        self.is_answered()
            && self.old_copy.is_none()
            && (self.setup.ends_when_answered || has_no_copy())
    }

    /// Runs the tasks until a condition holds. Returns false if the time is over, or a problem is
    /// found, before that. Cancel-safe.
    pub(super) async fn run_until(
        &mut self,
        limit: Duration,
        holds: impl Fn(&Self) -> bool,
    ) -> bool {
        let mut end = std::pin::pin!(tokio::time::sleep(limit));
        while self.problem.is_none() && !holds(self) {
            let next = self.timed.last().map(|(at, _)| *at);
            tokio::select! {
                biased;
                Some(event) = self.events.1.recv() => self.on_event(event),
                Some(answer) = self.new_answers.recv() => self.on_answer(answer),
                Some(held) = self.held.recv() => self.on_held(held),
                request = self.node.request() => request(self),
                () = sleep_until(next.unwrap_or(end.deadline())), if next.is_some() => self.on_time(),
                () = &mut end => return false,
            }
        }
        self.problem.is_none()
    }

    /// Says what the unfinished tasks are doing after a time limit.
    pub(super) fn why_unfinished(&self) -> String {
        let doing = self.tasks.iter().filter_map(|(name, task)| {
            let (account, _) = task.copy.as_ref()?.1.account(name)?;
            let waits =
                crate::inspect::why::waits_for(&account).map(|it| format!(" and waits for {it}"));
            Some(format!("{name} is at step {}{}", account.step_name(), waits.unwrap_or_default()))
        });
        let (doing, time) = (Vec::from_iter(doing.take(3)), self.probe.lock().began.elapsed());
        format!("the run has not ended after {}: {}", span(ms(time)), doing.join("; "))
    }

    pub(super) fn schedule(&mut self, delay: Duration, what: Timed) {
        let at = Instant::now() + delay;
        self.timed.insert(self.timed.partition_point(|(other, _)| *other > at), (at, what));
    }

    pub(super) fn hand_over(&mut self, name: &Name) {
        let grace = self.setup.drain_budget;
        if let Some((_, runner)) = self.tasks.get_mut(name).and_then(|task| task.copy.as_mut()) {
            runner.draining(Some(self.clock.boot() + grace));
            if runner.stop_after_step(name, Stop::AtStepEnd { grace }) {
                self.schedule(STEP_POLL_INTERVAL, Timed::AwaitStep(name.clone()));
            }
        }
    }

    pub(super) fn drop_step(&mut self, name: &Name, release: oneshot::Sender<()>) {
        if let Some(HarnessTask { copy: Some((_, runner)), dropping, .. }) =
            self.tasks.get_mut(name)
        {
            runner.stop(name, Stop::AtStepEnd { grace: Duration::ZERO });
            *dropping = Some(release);
        }
    }

    pub(super) fn crash(&mut self, name: &Name, lost: usize) {
        if let Some(task) = self.tasks.get_mut(name).filter(|task| task.copy.is_some()) {
            task.commits.truncate(task.commits.len().saturating_sub(lost));
            self.probe.lock().has_crashed = true;
            task.copy.iter().for_each(|(_, runner)| runner.disconnect(name));
            self.start_copy(name, Past::default());
        }
    }

    pub(super) fn duplicate(&mut self, name: &Name) {
        self.old_copy = self.tasks.get_mut(name).and_then(|task| Some(task.copy.take()?.1));
        // Callers and subscribers are on the side of the new copy.
        self.old_copy.iter().for_each(|runner| runner.disconnect(name));
        self.start_copy(name, Past::default());
    }

    /// Starts a task on a new node, from its last commit.
    pub(super) fn start_copy(&mut self, name: &Name, past: Past) {
        let Some(task) = self.tasks.get_mut(name) else { return };
        let (mut kinds, kind) = (Kinds::new(self.setup.limits()), &task.spec.kind);
        let effects = Effects::new(Arc::clone(&self.probe));
        let Some(build) = self.setup.register(kind, self.build, &mut kinds, effects) else {
            return;
        };
        // After a rollback, a cluster resumes from the last checkpoint that the old build reads.
        if self.build == Build::Restored
            && let Some(reads) = kinds.get(kind).map(|kind| kind.versions)
            && let Some(last) =
                task.commits.iter().rposition(|it| reads.reads(it.checkpoint.0.state_version))
        {
            task.commits.truncate(last + 1);
        }
        task.lazy_encoding = kinds.get(kind).is_some_and(|kind| kind.settings.lazy_encoding);
        task.epoch.0 += 1;
        let ((host, router), probe) = (self.node.host(), Arc::clone(&self.probe));
        let config = RunnerConfig {
            controls: tokio::sync::watch::channel(Arc::default()).1,
            handle: Handle::current(),
            inline: true,
            clock: Arc::clone(&self.clock),
            revision: if build == Build::New { "new" } else { "old" }.to_owned(),
            kinds: Arc::new(kinds),
            mode: Mode::Available,
            // Every state is committed, so that a crash can go back to any of them.
            throttle: Throttle { interval: Duration::ZERO, bytes: usize::MAX },
            slots: 1,
            max_running: 1,
            drain_budget: self.setup.drain_budget,
            closure_grace: Timing::default().stop_grace,
            router,
            inboxes: Arc::new(self.inboxes.for_copy(name, task.epoch)),
            queue: None,
            jitter: || 0.0,
            wrap: Some(Arc::new(move |instance| Box::new(Probed(instance, Arc::clone(&probe))))),
            host,
        };
        let (mut runner, until) =
            (Runner::new(config, self.events.0.clone()), Time::from_micros(u64::MAX / 2));
        runner.permit(Permit { until, fences: FenceDeadlines { lonely: until, quorum: until } });
        let (from, lineage, seq) = match task.commits.last().map(|it| it.checkpoint.clone()) {
            Some((header, state)) => {
                let (lineage, seq) = (header.next_lineage(), header.position.seq);
                (Origin::Checkpoint { header, state }, lineage, seq)
            }
            None => (Origin::Initial, Vec::new(), 0),
        };
        if task.epoch > Epoch(1) {
            let step = from
                .header()
                .and_then(|it| Some(format!("{:?}", it.trail.as_ref()?.current_step()?)));
            let step = step.unwrap_or_else(|| (seq + 1).to_string());
            self.probe
                .lock()
                .narrate(format!("{name} resumes on node {} at step {step}", task.epoch.0));
        }
        let lease = Lease { epoch: task.epoch, session: self.node.node.session().clone() };
        let (spec, past) = (task.spec.clone(), Past { is_cancelled: task.is_cancelled, ..past });
        runner.start(Launch { spec, lease, from, lineage, seq, past, arrival: None });
        (task.copy, task.end, task.dropping) = (Some((build, runner)), None, None);
        self.publish(name);
    }

    fn on_held(&mut self, held: Held) {
        let points = self.probe.lock().points.len();
        // Other tasks may have passed further points since this one was held.
        let due = self.faults.iter().rfind(|(point, _)| *point <= points);
        match due.filter(|_| points <= self.probe.max_points) {
            Some(&(_, fault)) => self.strike(fault, held),
            None => {
                self.problem =
                    Some(format!("the run has not ended after {} steps and awaits", points - 1));
            }
        }
    }

    fn on_time(&mut self) {
        match self.timed.pop() {
            // A refusal is in the story.
            Some((_, Timed::Signal(name, signal))) => _ = self.signal(&name, signal),
            Some((_, Timed::AwaitStep(name))) => {
                let copy = self.tasks.get_mut(&name).and_then(|task| task.copy.as_mut());
                if copy.is_some_and(|(_, runner)| runner.review_protections().1) {
                    self.schedule(STEP_POLL_INTERVAL, Timed::AwaitStep(name));
                }
            }
            Some((_, Timed::StopOldCopy(name, _released))) => {
                self.old_copy.iter_mut().for_each(|it| {
                    it.stop(&name, Stop::AtStepEnd { grace: Timing::default().stop_grace });
                });
            }
            None => {}
        }
    }

    fn on_event(&mut self, event: Event) {
        let (name, epoch) = match &event {
            Event::Committed { header, .. } => (header.name.clone(), header.position.epoch),
            Event::Stopped { name, epoch, .. }
            | Event::Ended { name, epoch, .. }
            | Event::Stuck { name, epoch, .. } => (name.clone(), *epoch),
            _ => return,
        };
        let Some(task) = self.tasks.get(&name).filter(|it| it.epoch == epoch && it.copy.is_some())
        else {
            return self.on_old_copy(event);
        };
        match event {
            Event::Committed { header, state, is_forced: forced } => {
                self.commit((header, state), forced);
            }
            Event::Stopped { lost_work: Some(_), .. }
                if task.dropping.is_none() && !task.is_cancelled =>
            {
                self.problem = Some(format!(
                    "a step of {name} outlasts the drain budget of {}, so each deploy would drop it",
                    span(ms(self.setup.drain_budget))
                ));
            }
            Event::Stopped { final_checkpoint, .. } => {
                let last = task.commits.last().map(|it| it.checkpoint.0.position);
                final_checkpoint
                    .into_iter()
                    .filter(|it| Some(it.0.position) > last)
                    .for_each(|it| self.commit(it, true));
                self.start_copy(&name, Past::default());
            }
            Event::Ended { outcome: Outcome::Cancelled, .. } => self.end_cancelled(&name),
            Event::Ended { outcome: Outcome::Failed(why), .. }
                if task.is_cancelled && is_pending(&why) =>
            {
                self.start_copy(&name, Past::default());
            }
            Event::Ended { outcome: Outcome::Done(output), .. } => {
                self.end(&name, TaskState::Finished, Ok(output));
            }
            Event::Ended { outcome: Outcome::Failed(why), .. } => {
                self.end(&name, TaskState::Failed, Err(why));
            }
            Event::Stuck { .. }
                if self.build == Build::Restored && self.setup.may_park_in_rollback =>
            {
                self.deploy(Build::New);
                self.start_copy(&name, Past::default());
            }
            Event::Stuck {
                why:
                    Stuck::UnreadableState(why)
                    | Stuck::UnreadableArgs(why)
                    | Stuck::Unsavable(why)
                    | Stuck::Quarantined(why),
                ..
            } => {
                self.end(&name, TaskState::Parked, Err(format!("{name} is parked: {why}")));
            }
            _ => {}
        }
    }

    fn on_old_copy(&mut self, event: Event) {
        match (event, &mut self.old_copy) {
            (Event::RetryDelay { .. }, _) => {}
            (Event::Committed { .. }, _) if self.setup.has_store => {}
            (Event::Committed { header, .. }, Some(old)) => {
                old.replicated(&header.name, header.position, 1, 1, true);
            }
            _ => self.old_copy = None,
        }
    }

    fn commit(&mut self, checkpoint: (Header, Bytes), is_forced: bool) {
        let Header { name, position, .. } = &checkpoint.0;
        let Some(HarnessTask { copy: Some((build, runner)), commits, .. }) =
            self.tasks.get_mut(name)
        else {
            return;
        };
        runner.replicated(name, *position, 1, 1, true);
        let forced =
            if is_forced { commits.len() + 1 } else { commits.last().map_or(0, |it| it.forced) };
        let mut log = self.probe.lock();
        commits.push(Commit {
            checkpoint,
            at: log.began.elapsed(),
            after_point: log.points.len(),
            forced,
        });
        if let Some(left) = self.until_rollback.as_mut().filter(|_| *build == Build::New) {
            *left = left.saturating_sub(1);
        }
        if self.until_rollback.take_if(|left| *left == 0).is_some() {
            log.tell_fault("the deploy is rolled back".to_owned());
            drop(log);
            self.deploy(Build::Restored);
        }
    }

    pub(super) fn end(&mut self, name: &Name, state: TaskState, result: Result<Bytes, String>) {
        if let Some(task) = self.tasks.get_mut(name) {
            (task.copy, task.end) = (None, Some((state, result)));
            self.probe.lock().narrate(format!("{name} is {state}"));
            self.node.host().1.run_ended(name, true);
            self.publish(name);
        }
    }

    /// Shows a task's state to handles.
    fn publish(&self, name: &Name) {
        let (node, HarnessTask { spec, epoch, end, .. }) = (&self.node.node, &self.tasks[name]);
        let state = end.as_ref().map_or(TaskState::Running, |(state, _)| *state);
        let note = end.as_ref().and_then(|(_, result)| result.clone().err()).unwrap_or_default();
        let entry = Entry::found(node.session(), "test", name.clone(), spec.run, Some(*epoch));
        node.registry().found(Entry { state, note, expired: self.is_deleted(name), ..entry });
    }

    /// Whether the name is that of an actor that was deleted.
    pub(super) fn is_deleted(&self, name: &Name) -> bool {
        self.output(name).is_some_and(|output| output == DELETED_OUTPUT)
            && self.setup.is_actor(&self.tasks[name].spec.kind)
    }
}

impl Cluster for Harness {
    fn run(&mut self, mut spec: Spec, again: bool) -> Result<RunId, CallError> {
        let (name, known) = (spec.name.clone(), self.tasks.get(&spec.name));
        match known {
            Some(known) if (again && known.end.is_some()) || self.is_deleted(&name) => {
                self.inboxes.remove(&name);
            }
            Some(known) if known.spec.kind == spec.kind => return Ok(known.spec.run),
            Some(known) => return Err(CallError::OtherKind(known.spec.kind.clone())),
            None => {}
        }
        if !self.setup.has_kind(&spec.kind) {
            self.problem = Some(format!(
                "the kind {} is not registered: add it with `Trial::with`, or `with_actor`",
                spec.kind
            ));
            return Err(CallError::NoNode(Refusal::Incompatible));
        }
        let run = run_id(&name, known.map_or(1, |known| known.spec.run.number + 1));
        let epoch = known.map_or(Epoch(0), |known| known.epoch);
        spec.run = run;
        let task = HarnessTask {
            spec,
            epoch,
            copy: None,
            commits: Vec::new(),
            lazy_encoding: false,
            end: None,
            dropping: None,
            is_cancelled: false,
        };
        self.tasks.insert(name.clone(), task);
        self.start_copy(&name, Past::default());
        Ok(run)
    }

    fn cancel(&mut self, name: &Name) -> Result<RunId, CallError> {
        self.cancel_within(name, Timing::default().stop_grace)
    }

    fn signal(&mut self, name: &Name, signal: StoredSignal) -> Result<(), SignalError> {
        let has_ended = self.node.node.registry().get(name).is_some_and(|entry| entry.is_final());
        let text = format!("the signal \"{}\" is sent to {name}", signal.name);
        let result = self.inboxes.send(name, has_ended, signal);
        self.probe
            .lock()
            .narrate(result.as_ref().map_or_else(|it| format!("{text}: {it}"), |()| text.clone()));
        result
    }

    fn kind(&self, name: &Name) -> Option<Kind> {
        Some(self.tasks.get(name)?.spec.kind.clone())
    }

    fn output(&self, name: &Name) -> Option<Bytes> {
        self.tasks.get(name)?.end.as_ref()?.1.clone().ok()
    }

    fn progress(&self, name: &Name) -> Option<Progress> {
        let last = self.tasks.get(name)?.commits.last();
        Some(last.and_then(|it| it.checkpoint.0.progress.clone()).unwrap_or_default())
    }
}
