//! A workload of all features together, drawn from the seed, and the model that judges it.
//!
//! `plan` draws jobs, `script` is their task code, and `client` submits and steers them. Both report
//! to `model`. `README.md` says how a new feature joins.

mod actors;
mod aimed;
mod client;
mod controls;
mod digests;
mod facts;
mod fan_out;
mod findings;
mod flows;
mod follow_ups;
mod health;
mod informed;
mod model;
mod plan;
mod rooms;
mod sagas;
mod script;
#[cfg(test)]
mod tests;
mod tills;
mod waits;
mod why;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use handover::tasks::Running;
use handover::{Mode, Node, NodeBuilder};
use handover_schedule::jiff::Timestamp;
use handover_schedule::{Missed, ScheduleError, Schedules, Times};
use rand::RngExt;
use rand::rngs::SmallRng;
use serde::Deserialize;
use tokio::time::sleep;

use self::actors::{Audit, Clerk, Sale};
use self::aimed::{Prober, Probes};
use self::client::Client;
pub(crate) use self::client::Request;
use self::controls::{Caller, Provider};
use self::digests::{Collect, Digests};
use self::facts::Facts;
use self::flows::{Accounts, Book};
use self::follow_ups::{Indexes, Refresh};
use self::model::{Cluster, Model};
use self::plan::{Job, Queueing, Script};
use self::rooms::{Rooms, RunRoom, TaskRoom};
use self::sagas::{Sagas, Transfer, Trip};
use self::script::Scripted;
use self::tills::Till;
use crate::clock;
use crate::fabric::{Fabric, Nanos, nanos};
use crate::observer::Life;
use crate::planted::Planted;
use crate::scenario::{FaultKind, Scenario};
use crate::store::Database;
use crate::timeline::Timeline;
use crate::verdict::{Excuse, Invariant, Verdict};

const SECOND: Nanos = 1_000_000_000;
const MINUTE: Nanos = 60 * SECOND;
/// In a calm cluster, the library has this long to do what it owes a task.
const PATIENCE: Nanos = 10 * SECOND;
/// In a calm cluster, every node knows of a change after this time.
const GOSSIP: Nanos = 5 * SECOND;
/// In a calm cluster, an import takes this long at most: a step, and a few rounds of gossip.
const IMPORT: Nanos = 25 * SECOND;
/// The most requests about one task, or polls of one node, that the store may get in one second.
const REQUESTS_PER_SECOND: u32 = 25;

/// The table `[workload]` of a scenario.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Settings {
    /// The number of jobs that the client submits. Children and runs of the schedule come on top.
    /// With 0, the workload has only its rooms and actors.
    pub(crate) jobs: u32,
    /// Further jobs that end within 150 ms. With any, half of the seeds make all nodes busy, so that runs start quietly.
    #[serde(default)]
    short_jobs: usize,
    /// `NodeBuilder::max_running` of each node.
    max_running: u32,
    /// `NodeBuilder::max_names` of each node. A low value makes ended tasks leave gossip early.
    max_names: Option<usize>,
}

impl Settings {
    /// Refuses what the model cannot judge.
    pub(crate) fn check(self, scenario: &Scenario) -> Result<()> {
        ensure!(self.max_running > 0, "workload: max_running is at least 1");
        ensure!(
            scenario.tasks.count == 0,
            "workload: set tasks.count = 0, the jobs need the slots"
        );
        for fault in &scenario.faults {
            ensure!(
                !matches!(fault.kind, FaultKind::Clock | FaultKind::Freeze | FaultKind::Start),
                "workload: the model needs right clocks and a fixed set of nodes: remove the fault `{}`",
                fault.kind.label()
            );
        }
        Ok(())
    }
}

/// The state of a workload, shared by the world and all processes.
pub(crate) struct Workload {
    settings: Settings,
    fabric: Arc<Fabric>,
    database: Arc<Database>,
    planted: Option<Planted>,
    /// Only the processes that start from this time on have the store.
    store_added: Option<Nanos>,
    model: Mutex<Model>,
    client: Mutex<Client>,
}

impl Workload {
    pub(crate) fn new(
        settings: Settings,
        scenario: &Scenario,
        fabric: Arc<Fabric>,
        database: Arc<Database>,
    ) -> Self {
        let timing = scenario.timing();
        let store_added = Some(scenario.store.added_s * SECOND).filter(|at| *at > 0);
        let has_store = scenario.mode == Mode::External && store_added.is_none();
        let model = Mutex::new(Model::new(Cluster {
            nodes: scenario.nodes as usize,
            max_running: settings.max_running as usize,
            has_store,
            retention: nanos(timing.retention),
            failure_retention: scenario
                .store
                .retention_s
                .filter(|_| scenario.mode == Mode::External)
                .map(|it| it * SECOND),
            stop_grace: nanos(timing.stop_grace),
        }));
        Self {
            settings,
            fabric,
            database,
            planted: scenario.planted,
            store_added,
            model,
            client: Mutex::default(),
        }
    }

    /// Draws the jobs, which arrive until `end`.
    pub(crate) fn plan(&self, rng: &mut SmallRng, end: Nanos) {
        self.model().rooms = Rooms::draw(rng, end, self.settings.jobs > 0);
        self.model().sales.end = end;
        if self.settings.jobs == 0 {
            return;
        }
        let jobs = plan::draw(rng, self.settings.jobs as usize, end).into_iter().enumerate();
        let task = |(number, job)| (format!("job-{number:03}"), Facts { job, ..Facts::default() });
        self.model().tasks.extend(jobs.map(task));
        self.model().indexes = Indexes::draw(rng, end);
        self.model().accounts = Accounts::draw(rng, end);
        self.model().provider = Provider::plan(end);
        self.model().probes = Probes::draw(rng, end);
        self.model().sagas = Sagas::draw(rng, end);
        self.model().digests = Digests::draw(rng, end);
        let short = plan::draw_short(rng, self.settings.short_jobs, end);
        self.model().tasks.extend((self.settings.jobs as usize..).zip(short).map(task));
        #[cfg(debug_assertions)]
        handover::planted::set_always_busy(self.settings.short_jobs > 0 && rng.random());
    }

    /// Gives a node the kinds, the slots and the queue of the workload.
    pub(crate) fn equip(
        self: &Arc<Self>,
        node: NodeBuilder,
        life: &Life,
        mode: Mode,
    ) -> NodeBuilder {
        let extra = if self.plants(Planted::ExtraSlots) { 100 } else { 0 };
        let node = node
            .task(Scripted::<false> { workload: self.clone(), life: life.clone() })
            .task(Scripted::<true> { workload: self.clone(), life: life.clone() })
            .task(Refresh(self.clone()))
            .task(Book(self.clone()))
            .task(Caller(self.clone()))
            .task(Prober(self.clone()))
            .task(Trip(self.clone()))
            .task(Transfer(self.clone()))
            .task(Collect(self.clone()))
            .task(TaskRoom(self.clone(), life.clone()))
            .task(Running(RunRoom(self.clone(), life.clone())))
            .actor(Sale(self.clone()))
            .actor(Clerk)
            .actor(Till(self.clone()))
            .task(Audit(self.clone()))
            .task(schedules())
            .max_running(self.settings.max_running + extra);
        let node = self.settings.max_names.into_iter().fold(node, NodeBuilder::max_names);
        if mode == Mode::External { node } else { node.queue() }
    }

    /// Starts the schedule, as every process of a service does.
    pub(crate) async fn start_schedule(self: Arc<Self>, node: Node) {
        let has_schedule = self.settings.jobs > 0 && !self.plants(Planted::NoSchedule);
        while has_schedule && schedules().start(&node).await.is_err() {
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Tells the model of the faults. `ready` are the processes that are ready and do not drain.
    pub(crate) fn observe(&self, timeline: &Timeline, ready: Vec<Life>) {
        let mut model = self.model();
        if let Some(added) = self.store_added {
            model.cluster.has_store =
                timeline.processes.iter().all(|it| it.from >= added || it.until.is_some());
            let now = model.now();
            if !model.cluster.has_store {
                model.import = now..now + IMPORT;
            } else if model.import.contains(&now) && !model.is_calm_for(0) {
                model.import.end = now + IMPORT;
            }
        }
        model.observe(timeline, ready);
    }

    /// A process has drained, and closes its node.
    pub(crate) fn note_leaving(&self, life: &Life) {
        self.model().rooms.leaving.insert(life.clone());
    }

    /// Whether [`Self::observe`] is needed in each tick.
    pub(crate) fn awaits_node(&self) -> bool {
        let model = self.model();
        model.ready.len() < model.cluster.nodes && model.probes.awaits_node()
    }

    /// Called once a second. Returns the client's requests, each for one of the `alive` processes.
    pub(crate) fn tick(
        &self,
        alive: &[Life],
        next_fault: Option<Nanos>,
        rng: &mut SmallRng,
    ) -> Vec<(Life, Request)> {
        let mut model = self.model();
        if self.settings.jobs > 0 {
            expect_scheduled_run(&mut model);
        }
        model.check_waits();
        model.forget_dead_callers(alive);
        let now = model.now();
        model.probes.add_due(now, next_fault);
        let mut requests = self.client().requests(&mut model, alive, rng);
        let errands = model.room_errands(alive, next_fault).into_iter();
        requests.extend(errands.map(|(life, errand)| (life, Request::for_room(errand))));
        requests
            .extend(model.next_bid(next_fault).map(|(life, bid)| (life, Request::for_sale(bid))));
        let errands = model.till_errands(alive).into_iter();
        requests.extend(errands.map(|(life, errand)| (life, Request::for_till(errand))));
        requests
    }

    /// Called in each tick. Returns the requests that are aimed at a transition.
    pub(crate) fn aim(&self) -> Vec<(Life, Request)> {
        let model = &mut *self.model();
        let (now, is_lax) = (model.now(), model.is_lax());
        let shots = model.probes.shots(now, &model.ready, is_lax);
        shots.into_iter().map(|(life, name, shot)| (life, Request::aimed(name, shot))).collect()
    }

    /// Whether every task has ended, or waits for ever as planned.
    pub(crate) fn is_settled(&self) -> bool {
        let model = self.model();
        model.is_calm_for(PATIENCE)
            && model.indexes.are_current()
            && model.accounts.are_complete()
            && model.probes.are_settled()
            && model.sagas.are_settled()
            && model.digests.are_complete()
            && model.rooms.are_closed()
            && model.sales.are_settled(&model.tills)
            && model.tasks.values().all(|task| model.is_settled(task))
    }

    /// Adds the model's findings to a verdict. Returns the number of steps.
    pub(crate) fn conclude(&self, verdict: &mut Verdict) -> u64 {
        let mut model = self.model();
        model.check_settled();
        for (subject, (second, requests)) in self.database.busiest_seconds() {
            let most = REQUESTS_PER_SECOND + model.rooms.requests_for_messages(&subject);
            // An import also writes each of the task's signals and keys.
            let excuse = Excuse::Importing.when(
                model.import.contains(&(second * SECOND))
                    && (most + 1..=most + REQUESTS_PER_SECOND).contains(&requests),
            );
            model.findings.check_unless(excuse, Invariant::W6, &subject, requests <= most, || {
                format!("has sent the store {requests} requests in second {second}")
            });
        }
        let found = std::mem::take(&mut model.findings.verdict);
        for (invariant, times) in found.checks {
            *verdict.checks.entry(invariant).or_default() += times;
        }
        for (excuse, cases) in found.excused {
            *verdict.excused.entry(excuse).or_default() += cases;
        }
        verdict.violations.extend(found.violations);
        model.steps
    }

    fn plants(&self, planted: Planted) -> bool {
        self.planted == Some(planted)
    }

    /// The world's time after this duration.
    fn after(&self, duration: Duration) -> Nanos {
        self.fabric.now() + nanos(duration)
    }

    /// The model, at the world's time.
    fn model(&self) -> MutexGuard<'_, Model> {
        let mut model = self.model.lock().unwrap_or_else(PoisonError::into_inner);
        model.findings.now = self.fabric.now();
        model
    }

    fn client(&self) -> MutexGuard<'_, Client> {
        self.client.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A run each minute. No fault lasts long enough for a time to count as missed.
fn schedules() -> Schedules {
    let build = || -> Result<Schedules, ScheduleError> {
        let times = Times::new("* * * * *", "UTC", Missed::Once)?;
        let times = times.missed_after(Duration::from_secs(3600));
        Schedules::default().add::<Scripted<false>>("report", times, |_| Script::scheduled())
    };
    build().unwrap_or_else(|error| panic!("the workload's schedule is wrong: {error}"))
}

/// To the model, the schedule's next run is a job that is enqueued at its time.
fn expect_scheduled_run(model: &mut Model) {
    let name_of = |at| {
        let time = Timestamp::from_millisecond(clock::wall_ms(at, 0) as i64).ok()?;
        Some(format!("report/{time}"))
    };
    let last = model.now() / MINUTE * MINUTE;
    let may_be_lost = model.health.store_forgets && model.now() < last + GOSSIP;
    if let Some(task) = name_of(last).and_then(|name| model.tasks.get_mut(&name)) {
        task.may_be_lost |= may_be_lost;
    }
    let at = last + MINUTE;
    let Some(name) = name_of(at) else { return };
    model.tasks.entry(name).or_insert_with(|| {
        let queueing = Some(Queueing::default());
        let job = Job { at, script: Script::scheduled(), queueing, ..Job::default() };
        Facts { job, accepted: Some(at), ..Facts::default() }
    });
}
