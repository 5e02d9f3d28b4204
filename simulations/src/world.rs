//! One run: a scenario under a seed, from the first start to the verdict.

mod attacks;
mod consumers;
mod faults;
mod holes;
mod stalls;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::panic::{self, AssertUnwindSafe};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use handover::Timing;
use handover::tasks::TaskState;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

use self::attacks::Attack;
use self::faults::Act;
use self::holes::Hole;
use self::stalls::Stalled;
use crate::clock;
use crate::entropy;
use crate::fabric::{Fabric, Nanos, Traffic, nanos};
use crate::host::{Order, Site, shows_end};
use crate::log;
use crate::machine::Machine;
use crate::names;
use crate::observer::{Observer, Record};
use crate::panics;
use crate::scenario::{Fault, FaultKind, Killers, Scenario};
use crate::task::Errand;
use crate::timeline::Timeline;
use crate::trace::Fingerprint;
use crate::verdict::{self, Reach, Verdict};

/// How often the console looks after tasks that nobody has taken on, and whether all have ended.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Debug builds nest futures deeply.
const STACK: usize = 8 << 20;

/// What came of a run.
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) fingerprint: u64,
    /// How many events the fingerprint is over.
    pub(crate) events: u64,
    pub(crate) simulated: Duration,
    /// How long a core was at it.
    pub(crate) busy: Duration,
    pub(crate) faults: BTreeMap<FaultKind, u64>,
    pub(crate) node_events: BTreeMap<String, u64>,
    pub(crate) refusals: BTreeMap<String, u32>,
    pub(crate) traffic: Traffic,
    pub(crate) steps: u64,
    pub(crate) repeated: u64,
    pub(crate) timeline: Timeline,
    /// How long nodes took to give up others that they could not hear any more.
    pub(crate) detections: Vec<Nanos>,
    pub(crate) verdict: Verdict,
}

/// Runs a scenario on a thread of its own: what a thread has drawn at random once it keeps.
pub(crate) fn run(scenario: &Scenario, seed: u64) -> Outcome {
    // Its name is drawn before the thread's randomness has a seed.
    let disks = match scenario.disks.then(disks).transpose() {
        Ok(disks) => disks,
        Err(error) => return broken(seed, &format!("no disks: {error}")),
    };
    let path = disks.as_ref().map(|folder| folder.path().to_owned());
    let ended = thread::scope(|scope| {
        let work = || {
            entropy::seed_this_thread(seed);
            clock::set(0);
            panics::keep();
            #[cfg(debug_assertions)]
            handover::planted::plant(scenario.bug);
            let outcome = World::new(scenario, seed, path).run();
            Outcome { busy: busy(), ..outcome }
        };
        thread::Builder::new()
            .name(format!("{}-{seed}", scenario.name))
            .stack_size(STACK)
            .spawn_scoped(scope, move || panic::catch_unwind(AssertUnwindSafe(work)))
            .map(|thread| thread.join())
    });
    match ended {
        Ok(Ok(Ok(outcome))) => outcome,
        Ok(Ok(Err(panic)) | Err(panic)) => broken(seed, &format!("panic: {}", said(&*panic))),
        Err(error) => broken(seed, &format!("no thread: {error}")),
    }
}

/// How long a core has been at this thread's work: whatever else runs on the machine does not count.
fn busy() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Where the machines' disks are: in memory if the system has such a place, since every write waits for it.
fn disks() -> io::Result<TempDir> {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())
}

fn said(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no text".into())
}

fn broken(seed: u64, why: &str) -> Outcome {
    Outcome {
        seed,
        fingerprint: 0,
        events: 0,
        simulated: Duration::ZERO,
        busy: Duration::ZERO,
        faults: BTreeMap::new(),
        node_events: BTreeMap::new(),
        refusals: BTreeMap::new(),
        traffic: Traffic::default(),
        steps: 0,
        repeated: 0,
        timeline: Timeline::default(),
        detections: Vec::new(),
        verdict: Verdict { violations: vec![why.to_owned()], ..Verdict::default() },
    }
}

struct World<'a> {
    scenario: &'a Scenario,
    seed: u64,
    /// Draws what the scenario leaves open.
    rng: SmallRng,
    now: Nanos,
    site: Arc<Site>,
    fabric: Arc<Fabric>,
    observer: Arc<Observer>,
    /// Takes down who holds which name.
    holders: Arc<Observer>,
    fingerprint: Arc<Fingerprint>,
    addresses: BTreeMap<String, Ipv4Addr>,
    machines: BTreeMap<String, Machine>,
    /// The machines on which a process runs.
    up: BTreeSet<String>,
    stalled: BTreeMap<String, Stalled>,
    /// CPU limits by host, in millicores.
    limits: BTreeMap<String, u32>,
    /// The machines of other clusters.
    strangers: BTreeSet<String>,
    attacks: Vec<Attack>,
    /// To be done, by time and then in order.
    agenda: BTreeMap<(Nanos, u64), Act>,
    errands: BTreeMap<String, (Nanos, Errand)>,
    /// Directions in which nothing passes, and how many faults see to that.
    cuts: BTreeMap<(String, String), u32>,
    holes: Vec<Hole>,
    reach: Reach,
    timeline: Timeline,
    /// The bounds count on the weather.
    is_fair: bool,
    faults: BTreeMap<FaultKind, u64>,
    /// How far the wall clock of a machine was ever ahead, in milliseconds.
    ahead_ms: i64,
}

impl<'a> World<'a> {
    fn new(scenario: &'a Scenario, seed: u64, disks: Option<PathBuf>) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let fingerprint = Arc::new(Fingerprint::default());
        let fabric =
            Arc::new(Fabric::new(rng.random(), scenario.network.clone(), fingerprint.clone()));
        let watch = || Arc::new(Observer::new(fabric.clone(), fingerprint.clone()));
        let (observer, holders) = (watch(), watch());
        let addresses: BTreeMap<String, Ipv4Addr> = scenario
            .names()
            .into_iter()
            .zip(1u32..)
            .map(|(name, number)| (name, Ipv4Addr::from_bits(0x0a00_0000 + number)))
            .collect();
        let observers = [observer.clone(), holders.clone(), watch()];
        let site = Arc::new(Site::new(fabric.clone(), observers, scenario, &addresses, disks));
        Self {
            scenario,
            seed,
            rng,
            now: 0,
            site,
            fabric,
            observer,
            holders,
            fingerprint,
            addresses,
            machines: BTreeMap::new(),
            up: BTreeSet::new(),
            stalled: BTreeMap::new(),
            limits: BTreeMap::new(),
            strangers: scenario.strangers(),
            attacks: Vec::new(),
            agenda: BTreeMap::new(),
            errands: BTreeMap::new(),
            cuts: BTreeMap::new(),
            holes: Vec::new(),
            reach: Reach::default(),
            timeline: Timeline::default(),
            is_fair: scenario.network.is_fair(&scenario.timing()),
            faults: BTreeMap::new(),
            ahead_ms: 0,
        }
    }

    fn run(mut self) -> Outcome {
        self.plan();
        self.fabric.record(self.scenario.memory());
        for number in 1..=self.scenario.nodes {
            self.start(&format!("n{number}"));
        }
        let unsafe_until = self.scenario.unsafe_phase();
        while self.now < nanos(unsafe_until) {
            self.step();
        }
        self.mend();
        self.site.database.mend();
        let until = unsafe_until + self.scenario.finish_phase();
        while self.now < nanos(until) && !self.all_told() {
            self.step();
        }
        self.conclude()
    }

    /// Draws the tasks and the times of the faults.
    fn plan(&mut self) {
        let tasks = &self.scenario.tasks;
        let Killers { count: killers, steps: [first, last], .. } = tasks.killers;
        let mut sizes = tasks.state_bytes.iter().copied().cycle();
        for number in 0..tasks.count {
            let [least, most] = tasks.steps;
            let errand = Errand {
                steps: self.rng.random_range(least..=most),
                step_ms: tasks.step_ms,
                pieces: tasks.pieces,
                state_bytes: sizes.next().unwrap_or_default(),
                quiet_ms: tasks.quiet_ms,
                unruly_ms: self.scenario.unruly_step().map(|step| step.as_millis() as u64),
                kills_in: (number + killers >= tasks.count)
                    .then(|| self.rng.random_range(first..=last)),
            };
            let spread = tasks.arrive_s * 1_000_000_000;
            let at = spread * u64::from(number) / u64::from(tasks.count.max(1));
            self.errands.insert(format!("task-{number:03}"), (at, errand));
        }
        if let Some(workload) = &self.site.workload {
            workload.plan(&mut self.rng, nanos(self.scenario.unsafe_phase()));
        }
        for fault in self.scenario.faults.clone() {
            self.schedule(fault.at, Act::Fault(Box::new(fault.clone())), fault.jitter);
        }
    }

    fn schedule(&mut self, at: f64, act: Act, jitter: f64) {
        let late = if jitter > 0.0 { self.rng.random_range(0.0..jitter) } else { 0.0 };
        let mut key = (nanos(Duration::from_secs_f64(at + late)), 0);
        while self.agenda.contains_key(&key) {
            key.1 += 1;
        }
        self.agenda.insert(key, act);
    }

    /// Advances all hosts by a tick.
    fn step(&mut self) {
        let now = self.now;
        self.fabric.set_now(now);
        log::at(now);
        let faults_before = self.timeline.happenings.len();
        while let Some(next) = self.agenda.first_entry()
            && next.key().0 <= now
        {
            let act = next.remove();
            self.act(act);
        }
        let exited = std::mem::take(&mut self.site.told().exited);
        for life in exited {
            self.kill(&life.host);
        }
        let dying = std::mem::take(&mut self.site.told().dying);
        for life in dying {
            self.fault(Fault::crash(life.host, self.scenario.tasks.killers.back_s));
        }
        if self.every(LOOK_EVERY) {
            self.hand_out();
        }
        self.steer_consumers();
        self.drive_workload(self.timeline.happenings.len() > faults_before);
        let tick = self.tick();
        self.attack();
        for host in self.up.iter().filter(|host| !self.stalled.contains_key(*host)) {
            if let Some(machine) = self.machines.get_mut(host) {
                machine.millicores = self.limits.get(host).copied();
                machine.turn(now, tick);
            }
        }
        self.now += nanos(tick);
    }

    /// Whether such a period has just begun.
    fn every(&self, period: Duration) -> bool {
        self.now % nanos(period) < nanos(self.tick())
    }

    const fn tick(&self) -> Duration {
        Duration::from_millis(self.scenario.network.tick_ms)
    }

    /// Asks for every task that is due and has not been taken on.
    fn hand_out(&mut self) {
        let now = self.now;
        let taken_on = self.site.told().taken_on.clone();
        let waiting: Vec<(String, Errand)> = self
            .errands
            .iter()
            .filter(|(task, (at, _))| *at <= now && !taken_on.contains(*task))
            .map(|(task, (_, errand))| (task.clone(), errand.clone()))
            .collect();
        let callers = self.scenario.tasks.callers;
        for (task, errand) in waiting {
            for host in self.running().into_iter().sample(&mut self.rng, callers) {
                self.site.order(&host, Order::Run { task: task.clone(), errand: errand.clone() });
            }
        }
    }

    /// Whether all running nodes know that all tasks have finished, and what they brought.
    fn all_told(&mut self) -> bool {
        let is_busy = || self.site.workload.as_ref().is_some_and(|it| !it.is_settled());
        if !self.every(LOOK_EVERY) || is_busy() || !self.are_consumers_at_rest() {
            return false;
        }
        let running = self.running();
        let mut told = self.site.told();
        let all_finished = running.iter().all(|host| {
            self.site.life(host).and_then(|life| told.known.get(&life)).is_some_and(|known| {
                let mode = self.scenario.mode;
                self.errands.keys().all(|task| shows_end(known.get(task).copied(), mode))
            })
        });
        if !all_finished {
            // The state of some was lost with all who had it: a person says that they go on from what there is.
            let parked = |task: &&String| {
                told.known.values().any(|known| known.get(*task) == Some(&TaskState::Parked))
            };
            // So does whoever has mended a task that ended its processes.
            let held_back = |task: &&String| {
                told.known.values().any(|known| known.get(*task) == Some(&TaskState::Quarantined))
            };
            let lost = told.lost.iter().filter(parked);
            let held_back: Vec<String> = told.held_back.iter().filter(held_back).cloned().collect();
            for task in lost.chain(&held_back) {
                for host in &running {
                    self.site.order(host, Order::Resume { task: task.clone() });
                }
            }
            told.resumed.extend(held_back);
            return false;
        }
        let has_contenders =
            |host: &String| self.site.life(host).is_some_and(|it| told.locks.has_contenders(&it));
        let has_unread_accounts = told.accounts.statements.len() < self.scenario.accounts.count;
        if has_unread_accounts || running.iter().any(has_contenders) {
            return false;
        }
        let held = |host: &String| self.site.life(host).and_then(|life| told.held.get(&life));
        let first = running.first().and_then(held);
        if running.iter().any(|host| held(host) != first)
            || first.map(names::holders) != Some(self.holders.held())
        {
            return false;
        }
        let missing: Vec<String> = self
            .errands
            .keys()
            .filter(|task| !matches!(told.outputs.get(*task), Some(Ok(_))))
            .cloned()
            .collect();
        told.outputs.retain(|_, output| output.is_ok());
        drop(told);
        for task in &missing {
            if let Some(host) = running.iter().choose(&mut self.rng) {
                self.site.order(host, Order::Output { task: task.clone() });
            }
        }
        missing.is_empty()
    }

    fn conclude(mut self) -> Outcome {
        let simulated = Duration::from_nanos(self.now);
        self.timeline.end = self.now;
        let (record, holders): (Record, Record) = (self.observer.take(), self.holders.take());
        let readers = self.site.readers.take();
        let (fingerprint, events) = self.fingerprint.value();
        let running: BTreeSet<String> = self.running().into_iter().collect();
        let mut told = self.site.told();
        let traffic = self.fabric.traffic();
        let around = verdict::Circumstances {
            reach: &self.reach,
            timeline: &self.timeline,
            mode: self.scenario.mode,
            timing: &self.scenario.timing(),
            pace: self.scenario.pace(),
            fenced_within: self.scenario.slowest(Timing::fenced_within),
            missed_within: self.scenario.slowest(Timing::gap_of_silence),
            voters: &self.site.voters,
            replicas: match self.scenario.layout.loses_no_state {
                true => usize::MAX,
                false => self.scenario.replicas,
            },
            known_dead: self.scenario.known_dead,
            nobody_missed: self.scenario.nobody_missed,
            disks: self.scenario.disks,
            losses: [FaultKind::Crash, FaultKind::PowerOff]
                .iter()
                .any(|kind| self.faults.contains_key(kind)),
            shared_ids: self.scenario.shared_ids(),
            nobody: self.fabric.nobody(),
            errands: &self.errands,
            told: &told,
            accepted: &self.site.database.accepted(),
            running: &running,
            arrived: traffic.datagrams - traffic.datagrams_lost + traffic.segments,
            latest_clock: clock::wall_ms(self.now, self.ahead_ms) / 1_000,
            promises: &self.scenario.promises,
            panics: &panics::unexpected(),
        };
        let mut verdict = verdict::judge(&record, &holders, &around);
        verdict::judge_consumers(&mut verdict, &readers, self.scenario, &around);
        let workload = self.site.workload.as_ref();
        let scripted = workload.map_or(0, |it| it.conclude(&mut verdict));
        Outcome {
            seed: self.seed,
            fingerprint,
            events,
            simulated,
            busy: Duration::ZERO,
            faults: self.faults.clone(),
            node_events: std::mem::take(&mut told.events),
            refusals: std::mem::take(&mut told.refusals),
            traffic,
            steps: record.completed() + scripted,
            repeated: record.repeated(),
            detections: self.timeline.detections(&told.missed),
            timeline: Timeline { spans: record.spans(), ..self.timeline },
            verdict,
        }
    }
}
