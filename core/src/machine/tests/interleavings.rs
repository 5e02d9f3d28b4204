//! Random interleavings of everything that can happen to a small cluster.
//!
//! After every event, the world checks that no task runs without its own published claim (L6), that no session lowers
//! an advertised epoch (L2), and that no session starts a task twice under one epoch. At the end, after all faults have
//! healed, every run that `run` returned runs exactly once, and ended runs stay ended. If only processes fail, no task
//! ever runs twice.
//!
//! A failing run prints the line that replays it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::world::{Coverage, Disk, MS, Noise, Setup, World, name};
use crate::claim::{Claim, Phase, RunCommand, Spec};
use crate::ids::{Name, RunId, SessionId};
use crate::interface::Event;
use crate::machine::OnLostState;
use crate::record::NodeState;
use crate::rows;
use crate::rows::stale::{ClaimReview, ROW_READ_INTERVAL, ReviewOutcome};
use crate::time::Time;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);
const TASKS: [&str; 4] = ["a", "b", "c", "d"];

/// What may go wrong in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultLevel {
    /// Processes start, stop and die; the network works.
    ProcessesOnly,
    /// Links and processes fail in every way.
    AllFaults,
}

fn timing() -> Timing {
    Timing {
        silence_floor: S * 4,
        alone_after: S * 8,
        solo_after: S * 2,
        boot_wait: S * 4,
        state_wait: S * 4,
        stop_grace: S * 2,
        dead_node_grace: S * 16,
        ..Timing::default()
    }
}

/// The nodes of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cluster {
    /// Three to five nodes.
    Small,
    /// Enough nodes for a start to ask only the witnesses.
    Large,
    /// Nodes whose polls claim runs from a store, and start them quietly.
    Store,
}

impl Cluster {
    fn size(self, seed: u64) -> usize {
        if self == Self::Large { 9 } else { 3 + usize::try_from(seed % 3).unwrap() }
    }

    /// A few tasks never fill the default `max_names`, so three seeds in four lower it.
    fn retires_at_once(seed: u64) -> bool {
        seed % 16 < 12
    }

    fn setup(self, seed: u64) -> Setup {
        let setup = Setup { timing: timing(), durable: true, ..Setup::default() };
        match self {
            Self::Store => setup.with_store(),
            _ if Self::retires_at_once(seed) => setup.retiring(),
            _ => setup,
        }
    }

    /// Boots the nodes, and waits until they are up.
    fn boot(self, seed: u64) -> World {
        let (size, setup) = (self.size(seed), self.setup(seed));
        let (mut world, _) = World::cluster_of(0, size, &setup);
        if self == Self::Large {
            world.run_for(setup.timing.convergence() * 2);
        }
        world
    }
}

/// The last run of a name in the store.
struct Row {
    spec: Spec,
    /// When a poll last claimed it.
    claimed: Time,
}

struct Run {
    world: World,
    rng: SmallRng,
    fault_level: FaultLevel,
    cluster: Cluster,
    setup: Setup,
    rows: BTreeMap<Name, Row>,
    /// The claims that a node compares with their rows, each with the time of the next read.
    reviews: Vec<(Time, SessionId, Claim, ClaimReview)>,
    /// The draining nodes, each with the end of its budget.
    draining: BTreeMap<SessionId, Time>,
    dead: BTreeSet<SessionId>,
    calls: Vec<(SessionId, u64, Name)>,
    losses: usize,
    /// All nodes have agreed once since the faults ended.
    has_settled: bool,
    born: usize,
    max_born: usize,
    log: Vec<String>,
}

impl Run {
    fn new(
        seed: u64,
        fault_level: FaultLevel,
        cluster: Cluster,
        templates: &mut Templates,
    ) -> Self {
        let key = (cluster.size(seed), Cluster::retires_at_once(seed));
        let world = templates.entry(key).or_insert_with(|| cluster.boot(seed)).clone();
        let mut rng = SmallRng::seed_from_u64(seed);
        let lost = match rng.random_range(0..3) {
            0 => OnLostState::Park,
            1 => OnLostState::UseOlder,
            _ => OnLostState::Restart,
        };
        let mut run = Self {
            born: world.nodes.len(),
            max_born: if cluster == Cluster::Large { 11 } else { 8 },
            world,
            fault_level,
            cluster,
            setup: Setup { on_lost_state: lost, ..cluster.setup(seed) },
            rows: BTreeMap::new(),
            reviews: Vec::new(),
            draining: BTreeMap::new(),
            dead: BTreeSet::new(),
            calls: Vec::new(),
            losses: 0,
            has_settled: false,
            log: Vec::new(),
            rng,
        };
        run.world.rng = SmallRng::seed_from_u64(seed ^ 0x5eed);
        run.world.max_events = 5_000;
        run.world.step = MS * 200;
        run.world.goal = if run.rng.random_bool(0.3) { 40 } else { 10_000 };
        match cluster {
            // Jobs of one step. Only the last outlasts `QUIET_PERIOD`.
            Cluster::Store => {
                run.world.goal = 1;
                let steps = [MS * 20, MS * 200, S * 3, S * 6];
                run.world.steps = TASKS.map(name).into_iter().zip(steps).collect();
            }
            // Runs that end and are retired while the faults go on.
            _ if run.rng.random_bool(0.4) => run.world.goal = run.rng.random_range(1..10),
            _ => {}
        }
        run
    }

    fn alive(&self) -> Vec<SessionId> {
        self.world.nodes.values().filter(|n| n.alive).map(|n| n.session.clone()).collect()
    }

    /// Returns the nodes that are alive and do not drain.
    fn staying(&self) -> Vec<SessionId> {
        self.alive().into_iter().filter(|s| !self.draining.contains_key(s)).collect()
    }

    fn any(&mut self, of: &[SessionId]) -> SessionId {
        of[self.rng.random_range(0..of.len())].clone()
    }

    fn task(&mut self) -> &'static str {
        TASKS[self.rng.random_range(0..TASKS.len())]
    }

    fn note(&mut self, what: String) {
        self.log.push(format!("{} {what}", self.world.now));
    }

    fn act(&mut self) {
        let (alive, staying) = (self.alive(), self.staying());
        let task = self.task();
        let at = self.any(&alive);
        let kinds = if self.fault_level == FaultLevel::ProcessesOnly { 11 } else { 19 };
        match self.rng.random_range(0..kinds) {
            0..=3 if self.cluster == Cluster::Store => self.enqueue(&at, task),
            0..=3 => {
                let again = self.rng.random_bool(0.3);
                self.note(format!("start {task} at {at} again={again}"));
                let call = self.world.start_kind(&at, task, "count", again);
                self.calls.push((at, call, name(task)));
            }
            4 => self.want(&at, task, RunCommand::Pause),
            5 => self.want(&at, task, RunCommand::Run),
            6 if self.rng.random_bool(0.5) => self.want(&at, task, RunCommand::Cancel),
            7 if staying.len() > 2 => {
                let victim = self.any(&alive);
                let left = staying.iter().filter(|s| **s != victim).count();
                if left >= 2 {
                    self.crash(&victim);
                }
            }
            8 if self.born < self.max_born => {
                let node = format!("n{}", self.born);
                self.boot(&node, Disk::default());
            }
            9 if !self.dead.is_empty() => {
                let dead: Vec<SessionId> = self.dead.iter().cloned().collect();
                let old = self.any(&dead);
                self.dead.remove(&old);
                self.boot(old.node.as_str(), self.world.disk_of(&old));
            }
            10 if staying.len() > 2 => {
                let who = self.any(&staying);
                let budget = S * [0, 3, 10][self.rng.random_range(0..3)];
                self.note(format!("drain {who} within {budget:?}"));
                self.draining.insert(who.clone(), self.world.now + budget);
                self.world.drain(&who, budget);
            }
            kind @ 11.. => self.fail(kind, &alive),
            _ => {}
        }
    }

    fn fail(&mut self, kind: i32, alive: &[SessionId]) {
        let (a, b) = (self.any(alive), self.any(alive));
        self.note(format!("fault {kind} {a} {b}"));
        match kind {
            11 if a != b => self.world.partition_one_way(&a, &b),
            12 if a != b => self.world.partition_pair(&a, &b),
            13 => {
                // A bridge: one node sees both sides.
                let middle = self.rng.random_range(0..alive.len());
                let (left, right) = alive.split_at(middle);
                let right = right.get(1..).unwrap_or_default().to_vec();
                self.world.split(left, &right);
            }
            14 => {
                let at = self.rng.random_range(0..alive.len());
                let (left, right) = alive.split_at(at);
                self.world.split(left, right);
            }
            15 | 16 => self.world.heal(),
            17 => {
                let how_long = MS * self.rng.random_range(100..9_000);
                self.world.pause(&a, how_long);
            }
            _ if self.rng.random_bool(0.3) => {
                let full = self.rng.random_bool(0.5);
                self.losses += usize::from(full);
                for node in self.world.nodes.values_mut().filter(|n| n.session == a) {
                    node.disk_full = full;
                }
            }
            _ => {
                self.world.noise = match self.rng.random_range(0..3) {
                    0 => Noise::default(),
                    1 => Noise { lose: 0.05, twice: 0.05, late: 0.1 },
                    _ => Noise { lose: 0.4, twice: 0.2, late: 0.4 },
                };
            }
        }
    }

    fn want(&mut self, at: &SessionId, task: &str, want: RunCommand) {
        self.note(format!("want {want:?} of {task} at {at}"));
        self.world.command(at, task, want);
    }

    fn crash(&mut self, victim: &SessionId) {
        self.note(format!("crash {victim}"));
        self.losses += 1;
        self.draining.remove(victim);
        self.dead.insert(victim.clone());
        self.world.crash(victim);
    }

    fn boot(&mut self, node: &str, disk: Disk) {
        self.born += 1;
        let session = self.world.boot(node, self.setup.clone(), disk);
        self.note(format!("boot {session}"));
    }

    /// Whether the store has the end of a row's run.
    fn has_ended(&self, row: &Row) -> bool {
        let Spec { name, run, .. } = &row.spec;
        let finished = self.world.finished.get(name).into_iter().flatten().map(|(run, _)| run);
        let shown = self.world.nodes.values().filter_map(|node| Some(&node.ended.get(name)?.0));
        finished.chain(shown).any(|ended| ended.uuid == run.uuid)
    }

    /// A name gets a new row, unless its last run is still open. The poll of `at` claims that row.
    fn enqueue(&mut self, at: &SessionId, task: &str) {
        let last = self.rows.get(&name(task));
        if last.is_some_and(|row| !self.has_ended(row)) {
            return;
        }
        let replaced = last.map(|row| row.spec.run.uuid);
        let mut spec = self.world.new_spec(task, "count");
        if replaced.is_some() {
            spec.context.get_or_insert_default().replaced_run = replaced;
        }
        self.poll(at, spec);
    }

    fn poll(&mut self, at: &SessionId, spec: Spec) {
        self.note(format!("poll {} {} at {at}", spec.name, spec.run));
        self.world.start_polled(at, spec.clone());
        self.rows.insert(spec.name.clone(), Row { spec, claimed: self.world.now });
    }

    /// The store assigns an open row again if no living node knows its run, as after a crash during a quiet run.
    fn reassign_lost_rows(&mut self) {
        let is_known = |spec: &Spec| {
            let known = |node: &SessionId| self.world.nodes[node].machine.spec(&spec.name);
            self.alive().iter().filter_map(known).any(|known| known.run.uuid == spec.run.uuid)
        };
        let due = self.rows.values().filter(|row| self.world.now.since(row.claimed) > S * 4);
        let lost = due.filter(|row| !self.has_ended(row) && !is_known(&row.spec));
        for spec in lost.map(|row| row.spec.clone()).collect::<Vec<_>>() {
            let at = self.any(&self.staying());
            self.poll(&at, spec);
        }
    }

    /// When a link is back, each end compares the other's claims with their rows, as a real node does (Rule 32).
    fn review_claims(&mut self) {
        let now = self.world.now;
        for (at, peer) in self.world.take_relinked() {
            for claim in self.world.nodes[&at].machine.store_claims_of(&peer) {
                let review = ClaimReview::begin(claim.run.uuid, peer.to_string(), &claim.phase);
                self.reviews.extend(review.map(|review| (now, at.clone(), claim, review)));
            }
        }
        let due: Vec<_> = self.reviews.extract_if(.., |(due, ..)| *due <= now).collect();
        for (_, at, claim, review) in due {
            let row = self.rows.get(&claim.name).map(|row| rows::Row {
                run: row.spec.run.uuid,
                is_ended: self.has_ended(row),
                is_asleep: false,
                session: None,
            });
            match review.judge(row.as_ref(), None) {
                ReviewOutcome::Keep => {}
                ReviewOutcome::Drop => self.world.give(&at, Event::ClaimOverruled(Box::new(claim))),
                ReviewOutcome::ReadAgain(review) => {
                    self.reviews.push((now + ROW_READ_INTERVAL, at, claim, review));
                }
            }
        }
    }

    /// Lets time pass. Drained nodes leave, and nodes that have left exit.
    fn pass(&mut self, time: Duration) {
        let end = self.world.now + time;
        while self.world.now < end {
            self.world.run_for((MS * 100).min(end.since(self.world.now)));
            self.reassign_lost_rows();
            self.review_claims();
            for (who, deadline) in self.draining.clone() {
                let node = &self.world.nodes[&who];
                let late = self.world.now.since(deadline);
                if node.left.is_some() {
                    self.note(format!("exit {who}"));
                    // A node that leaves during a partition may take the only copy of a state with it.
                    let cut =
                        self.alive().iter().any(|other| self.world.is_partitioned(&who, other));
                    self.losses += usize::from(cut);
                    self.draining.remove(&who);
                    self.world.crash(&who);
                } else if node.drained.is_some_and(|at| self.world.now.since(at) >= MS * 100) {
                    self.world.give(&who, Event::Leave);
                } else if self.fault_level == FaultLevel::ProcessesOnly && node.drained.is_none() {
                    assert!(late < S * 4, "{who} is not drained {late:?} after its budget (V5)");
                }
            }
        }
    }

    fn run(&mut self) {
        for _ in 0..self.rng.random_range(6..18) {
            self.act();
            let longest = if self.rng.random_bool(0.5) { 60 } else { 2_500 };
            let wait = MS * self.rng.random_range(0..longest);
            self.pass(wait);
            if self.fault_level == FaultLevel::ProcessesOnly {
                self.world.assert_no_overlap();
            }
        }
        self.note("heal".to_owned());
        self.world.noise = Noise::default();
        self.world.heal();
        for node in self.world.nodes.values_mut() {
            node.disk_full = false;
        }
        let mut unsettled = self.settle_within(S * 60);
        // A node whose link has dropped a tombstone gets it when archives are next offered (Rule 32).
        if unsettled.is_some()
            && self.fault_level == FaultLevel::AllFaults
            && self.archives_differ()
        {
            unsettled = self.settle_within(S * 300);
        }
        if let Some(why) = unsettled {
            panic!("{why}");
        }
        self.has_settled = true;
        // The cluster must stay settled.
        self.pass(S * 6);
        if self.unsettled().is_some() {
            // A task may just be ending.
            self.pass(S);
        }
        if let Some(why) = self.unsettled() {
            panic!("settled and then not: {why}");
        }
        if self.fault_level == FaultLevel::ProcessesOnly {
            self.world.assert_no_overlap();
            self.assert_epochs_start_once();
            self.assert_ended_runs_never_start();
        }
    }

    /// Returns what is still unsettled after that time.
    fn settle_within(&mut self, time: Duration) -> Option<String> {
        let limit = self.world.now + time;
        loop {
            self.pass(S * 2);
            let why = self.unsettled()?;
            if self.world.now >= limit {
                return Some(why);
            }
        }
    }

    /// The tombstone of a name on each living node, unless a store answers for them.
    fn tombstones(&self, task: &Name) -> Vec<Option<(RunId, Phase)>> {
        let nodes = self.world.nodes.values().filter(|node| node.alive && !node.setup.has_store);
        nodes.map(|node| node.machine.archives().get(task).map(|it| (it.run, it.phase))).collect()
    }

    fn archives_differ(&self) -> bool {
        let differ = |task| self.tombstones(&name(task)).windows(2).any(|two| two[0] != two[1]);
        TASKS.into_iter().any(differ)
    }

    /// R7.
    fn assert_ended_runs_never_start(&self) {
        for (task, (run, at)) in self.world.nodes.values().flat_map(|node| &node.ended) {
            let again = self.world.since(task.as_str(), *at).into_iter().find(|it| it.run == *run);
            assert!(again.is_none(), "ended at {at}, and started again: {again:?}");
        }
    }

    fn assert_epochs_start_once(&self) {
        let mut seen: BTreeMap<(&Name, RunId, u64), &SessionId> = BTreeMap::new();
        for stretch in &self.world.stretches {
            let key = (&stretch.name, stretch.run, stretch.epoch.0);
            if let Some(before) = seen.insert(key, &stretch.session) {
                panic!("{key:?} started on {before} and {}", stretch.session);
            }
        }
    }

    /// Describes what is still wrong with a cluster that should have settled, if anything.
    fn unsettled(&self) -> Option<String> {
        if !self.draining.is_empty() {
            return Some(format!("still draining: {:?}", self.draining));
        }
        let alive = self.alive();
        for node in &alive {
            let state = self.world.nodes[node].machine.state();
            if state != NodeState::Up {
                return Some(format!("{node} is {state:?}"));
            }
            // It has yet to read its messages.
            if self.world.is_paused(node) {
                return Some(format!("{node} is suspended"));
            }
        }
        TASKS.iter().find_map(|task| self.unsettled_task(task, &alive))
    }

    fn unsettled_task(&self, text: &str, alive: &[SessionId]) -> Option<String> {
        let task = name(text);
        let running = self.world.running(text);
        let owners: Vec<_> = alive.iter().map(|n| self.world.nodes[n].owners.get(&task)).collect();
        let what = || format!("{text}: runs on {running:?}, owners {owners:#?}");
        let Some(Some(owner)) = owners.first() else {
            return (!running.is_empty()
                || owners.iter().any(Option::is_some)
                || self.promised(&task, alive)
                || self.rows.get(&task).is_some_and(|row| !self.has_ended(row)))
            .then(|| format!("unknown here or there: {}", what()))
            .or_else(|| self.unsettled_tombstone(&task, alive));
        };
        // Nodes forget an end's departed publisher at different times, and then show its other publisher.
        let is_same_end = |other: &Claim| {
            self.has_settled
                && owner.phase.is_terminal()
                && (other.run, other.epoch) == (owner.run, owner.epoch)
        };
        let agrees = |other: &Claim| {
            other.phase == owner.phase && (other.lease() == owner.lease() || is_same_end(other))
        };
        if !owners.iter().all(|other| other.is_some_and(agrees)) {
            return Some(format!("no agreement: {}", what()));
        }
        for node in alive {
            if let Some((run, at)) = self.world.nodes[node].ended.get(&task)
                && (owner.run < *run || (owner.run == *run && !owner.phase.is_terminal()))
            {
                return Some(format!("{run} had ended at {at} for {node}: {}", what()));
            }
        }
        let right = match &owner.phase {
            Phase::Running => running == [owner.session.clone()],
            Phase::Finished | Phase::Failed | Phase::Cancelled | Phase::Paused => {
                running.is_empty()
            }
            // Both need losses: three takeovers, or a checkpoint and its replica.
            Phase::Quarantined => running.is_empty() && self.losses >= 3,
            Phase::Parked { until_resumed: true } => running.is_empty() && self.losses >= 1,
            _ => false,
        };
        (!right).then(what)
    }

    /// A name has left gossip, so all [`Self::tombstones`] must be of its last end.
    fn unsettled_tombstone(&self, task: &Name, alive: &[SessionId]) -> Option<String> {
        let ends = self.tombstones(task);
        let retired = ends.first()?.as_ref().map(|(run, _)| *run);
        let shown =
            alive.iter().filter_map(|at| Some(self.world.nodes[at].ended.get(task)?.0)).max();
        (ends.iter().any(|end| *end != ends[0]) || retired < shown)
            .then(|| format!("{task}: {shown:?} has ended, and the tombstones are {ends:#?}"))
    }

    /// Whether `run` has returned this name, and a node with its spec has survived.
    fn promised(&self, task: &Name, alive: &[SessionId]) -> bool {
        self.calls.iter().any(|(at, call, of)| {
            of == task && matches!(self.world.nodes[at].replies.get(call), Some(Ok(_)))
        }) && alive.iter().any(|n| self.world.nodes[n].machine.spec(task).is_some())
    }
}

/// The booted nodes of one [`Cluster`], by their number and [`Cluster::retires_at_once`].
type Templates = BTreeMap<(usize, bool), World>;

/// A refactoring must change no decision. After a change of behaviour, HANDOVER_RECORD=1 rewrites the file. With
/// HANDOVER_SEED and HANDOVER_TRACE, the test prints the actions of one seed, to compare with those of the previous
/// commit. HANDOVER_RUNS records and compares more seeds than are committed.
#[test]
fn machines_of_this_release_decide_as_recorded() {
    compare_decisions(Cluster::Small, "decisions_current.txt", 24);
}

fn compare_decisions(cluster: Cluster, file: &str, runs: u64) {
    let file = &format!("{}/src/machine/tests/{file}", env!("CARGO_MANIFEST_DIR"));
    let one = std::env::var("HANDOVER_SEED").ok().and_then(|seed| seed.parse::<u64>().ok());
    let mut templates = BTreeMap::new();
    let mut decided = String::new();
    let runs = std::env::var("HANDOVER_RUNS").ok().and_then(|n| n.parse().ok()).unwrap_or(runs);
    for seed in one.map_or(20_000..20_000 + runs, |seed| seed..seed + 1) {
        let fault_level =
            if seed % 4 == 0 { FaultLevel::ProcessesOnly } else { FaultLevel::AllFaults };
        let mut run = Run::new(seed, fault_level, cluster, &mut templates);
        run.world.decided = Some((0, 0));
        run.world.record_messages = std::env::var_os("HANDOVER_TRACE").is_some();
        run.run();
        let (actions, digest) = run.world.decided.unwrap();
        decided += &format!("{seed} {actions} {digest:016x}\n");
    }
    if std::env::var_os("HANDOVER_RECORD").is_some() {
        std::fs::write(file, &decided).unwrap();
    }
    let recorded = std::fs::read_to_string(file).unwrap();
    let differs = decided.lines().find(|line| !recorded.lines().any(|known| known == *line));
    assert_eq!(differs, None, "seed, actions, digest");
}

/// Returns what each run has reached.
fn explore(cluster: Cluster, fault_level: FaultLevel, seeds: Range<u64>) -> Vec<Coverage> {
    let one = std::env::var("HANDOVER_SEED").ok().and_then(|seed| seed.parse::<u64>().ok());
    let many = std::env::var("HANDOVER_RUNS").ok().and_then(|n| n.parse::<u64>().ok());
    let seeds = match (one, many) {
        (Some(seed), runs) => seed..seed + runs.unwrap_or(1),
        (None, Some(runs)) => seeds.start..seeds.start + runs,
        (None, None) => seeds,
    };
    let mut templates = BTreeMap::new();
    let mut coverage = Vec::new();
    for seed in seeds {
        let mut run = Run::new(seed, fault_level, cluster, &mut templates);
        run.world.record_messages = std::env::var_os("HANDOVER_TRACE").is_some();
        let outcome = catch_unwind(AssertUnwindSafe(|| run.run()));
        if let Err(panic) = outcome {
            eprintln!("{}", run.log.join("\n"));
            for node in run.world.nodes.values().filter(|node| node.alive) {
                node.machine
                    .tasks
                    .iter()
                    .for_each(|task| eprintln!("{} has {task:?}", node.session));
            }
            for (at, from, to, message) in &run.world.sent {
                eprintln!("{at} {from} -> {to} {message:?}");
            }
            let test = std::thread::current().name().unwrap_or("interleavings").to_owned();
            eprintln!(
                "replay: HANDOVER_SEED={seed} cargo test -p handover-core {test} -- --include-ignored --nocapture"
            );
            resume_unwind(panic);
        }
        coverage.push(run.world.coverage);
    }
    coverage
}

/// At least `percent` of the runs have taken a path. The replay of one seed need not.
#[track_caller]
fn assert_reached(runs: &[Coverage], percent: usize, count: fn(&Coverage) -> usize) {
    let reached = runs.iter().filter(|run| count(run) > 0).count();
    println!("{reached} of {} runs, {} times", runs.len(), runs.iter().map(count).sum::<usize>());
    let is_replay = std::env::var_os("HANDOVER_SEED").is_some();
    assert!(
        is_replay || reached * 100 >= runs.len() * percent,
        "only {reached} of {} runs",
        runs.len()
    );
}

/// Explores so many seeds without, and as many with, faults of the network.
fn explore_both(cluster: Cluster, seeds: u64) -> [Vec<Coverage>; 2] {
    [
        explore(cluster, FaultLevel::ProcessesOnly, 0..seeds),
        explore(cluster, FaultLevel::AllFaults, 10_000..10_000 + seeds),
    ]
}

#[test]
fn while_only_processes_fail_everything_runs_exactly_once() {
    let runs = explore(Cluster::Small, FaultLevel::ProcessesOnly, 0..60);
    assert_reached(&runs, 25, |run| run.retirements);
}

#[test]
fn after_any_storm_everything_runs_exactly_once() {
    let runs = explore(Cluster::Small, FaultLevel::AllFaults, 10_000..10_060);
    assert_reached(&runs, 25, |run| run.retirements);
}

#[test]
#[ignore = "slow"]
fn tasks_run_once_where_starts_ask_only_witnesses() {
    for runs in explore_both(Cluster::Large, 30) {
        assert_reached(&runs, 25, |run| run.witness_questions);
        assert_reached(&runs, 25, |run| run.retirements);
    }
}

#[test]
fn tasks_run_once_where_polls_start_them_quietly() {
    for runs in explore_both(Cluster::Store, 20) {
        assert_reached(&runs, 50, |run| run.quiet_starts);
        assert_reached(&runs, 25, |run| run.quiet_ends);
    }
}
