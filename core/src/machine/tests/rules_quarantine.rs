//! Poison tasks, which crash their process, and their effect on other tasks: Rule 28.

mod bystanders;
mod evidence;

use std::collections::BTreeMap;
use std::time::Duration;

use super::world::{CrashTrigger, Disk, MS, Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{Action, Event, Notice};
use crate::record::NodeState;
use crate::time::Time;

const S: Duration = Duration::from_secs(1);
const NEIGHBOURS: usize = 15;

/// A cluster with healthy tasks, and a supervisor that restarts dead processes.
struct Supervised {
    world: World,
    setup: Setup,
    /// How long a restart takes.
    back: Duration,
    /// The last process of each node.
    nodes: Vec<SessionId>,
    /// The time of each process's death.
    deaths: BTreeMap<SessionId, Time>,
    /// The lowest number of live nodes so far.
    fewest: usize,
}

impl Supervised {
    fn new(seed: u64, n: usize, setup: &Setup, step: Duration, back: Duration) -> Self {
        let (mut world, nodes) = World::cluster_of(seed, n, setup);
        world.goal = 1_000_000;
        world.step = step;
        for i in 0..NEIGHBOURS {
            world.start(&nodes[i % n], &neighbour(i));
        }
        world.run_for(S * 3);
        let setup = Setup { seeds: n > 1, ..setup.clone() };
        Self { world, setup, back, nodes, deaths: BTreeMap::new(), fewest: n }
    }

    /// Starts tasks that crash their process `after` this time in their first step.
    fn poison(&mut self, poisons: &[&str], after: Duration) {
        for poison in poisons {
            self.world.poison.insert(name(poison));
            self.world.steps.insert(name(poison), after);
            let at = self.nodes[0].clone();
            self.world.start(&at, poison);
        }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.world.now + time;
        while self.world.now < end {
            self.world.run_for(MS * 5);
            let now = self.world.now;
            for node in &mut self.nodes {
                if self.world.nodes[node].alive {
                    continue;
                }
                let died = *self.deaths.entry(node.clone()).or_insert(now);
                if now.since(died) >= self.back {
                    let disk = self.world.disk_of(node);
                    let disk = if self.setup.durable { disk } else { Disk::default() };
                    *node = self.world.boot(node.node.as_str(), self.setup.clone(), disk);
                }
            }
            self.fewest = self.fewest.min(self.living().len());
        }
    }

    /// Rolls out a revision in which the poison tasks crash, replacing each node as soon as the previous one is up.
    fn release(&mut self, revision: &'static str) {
        self.world.poison_of = Some(revision);
        self.run_for(S * 3);
        (self.setup.revision, self.setup.since_ms) = (revision, 2);
        for i in 0..self.nodes.len() {
            let old = self.nodes[i].clone();
            self.world.drain(&old, S * 15);
            for _ in 0..160 {
                self.run_for(MS * 100);
                if self.world.nodes[&old].drained.is_some() {
                    break;
                }
            }
            self.world.give(&old, Event::Leave);
            self.run_for(MS * 100);
            self.world.crash(&old);
            for _ in 0..200 {
                self.run_for(MS * 50);
                let new = &self.world.nodes[&self.nodes[i]];
                if new.alive && new.machine.state() == NodeState::Up {
                    break;
                }
            }
        }
    }

    fn living(&self) -> Vec<SessionId> {
        self.nodes.iter().filter(|node| self.world.nodes[*node].alive).cloned().collect()
    }

    fn phase(&self, task: &str) -> Option<Phase> {
        let at = &self.living()[0];
        self.world.owner(at, task).map(|claim| claim.phase.clone())
    }

    fn quarantined(&self) -> Vec<String> {
        let told = self.world.nodes.values().flat_map(|node| &node.notices);
        let names = told.filter_map(|(_, notice)| match notice {
            Notice::Quarantined { name, .. } => Some(name.to_string()),
            _ => None,
        });
        names.collect()
    }

    /// Checks that all neighbours run, and that each move lost at most one step.
    fn assert_neighbours(&self, what: &str) {
        for i in 0..NEIGHBOURS {
            let task = neighbour(i);
            assert_eq!(self.phase(&task), Some(Phase::Running), "{what}: {task}");
            assert_eq!(self.world.running(&task).len(), 1, "{what}: {task}");
            let all = self.world.since(&task, Time::ZERO);
            for pair in all.windows(2) {
                let lost = pair[0].to_seq.saturating_sub(pair[1].from_seq);
                assert!(lost <= 1, "{what}: {task} lost {lost} steps");
            }
        }
    }
}

/// When a test fails, prints where "p" and the quarantined tasks ran, and the deaths that each process counted against
/// them.
impl Drop for Supervised {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        println!("died: {:?}", self.deaths);
        for task in self.quarantined().into_iter().filter(|task| task != "p").chain(["p".into()]) {
            for ran in self.world.since(&task, Time::ZERO) {
                println!("{task} on {} from {:?} to {:?}", ran.session, ran.start, ran.end);
            }
            for claim in self.world.nodes.keys().filter_map(|at| self.world.claim_of(at, &task)) {
                let (deaths, tried) =
                    (claim.deaths.describe(), claim.deaths.is_in_isolated_retry());
                println!(
                    "  {} {} {:?}, on trial: {tried}; {deaths}",
                    claim.session, claim.epoch, claim.phase
                );
            }
        }
    }
}

/// How many processes a task may cost that crashes each of them after this time.
fn processes_for(after: Duration) -> u32 {
    if after <= S { 3 } else { 5 }
}

fn neighbour(i: usize) -> String {
    format!("n{i:02}")
}

#[test]
#[ignore = "slow"]
fn a_poison_task_costs_few_processes_and_no_neighbour_is_quarantined() {
    for n in [3, 5] {
        for (after, step) in [(MS * 10, MS * 300), (MS * 100, S * 30), (S * 30, MS * 300)] {
            for back in [Duration::ZERO, S, S * 60] {
                let what = format!("{n} nodes, {after:?} into its step, back after {back:?}");
                let setup = Setup::default();
                let mut cluster = Supervised::new(7, n, &setup, step, back);
                cluster.poison(&["p"], after);
                let most = processes_for(after);
                cluster.run_for(after * (most + 1) + back * (most - 1) + S * 30);
                assert!(cluster.deaths.len() <= most as usize, "{what}: {:?}", cluster.deaths);
                assert!(cluster.fewest >= 1, "{what}");
                assert_eq!(cluster.quarantined(), ["p"], "{what}");
                assert_eq!(cluster.phase("p"), Some(Phase::Quarantined), "{what}");
                cluster.assert_neighbours(&what);
            }
        }
    }
}

/// The first takeover resumes all tasks. After that, a suspect waits little longer than the last process lived with it.
#[test]
fn neighbours_of_a_quick_poison_task_stall_for_seconds_at_most() {
    let setup = Setup::default();
    let mut cluster = Supervised::new(3, 5, &setup, S * 30, S);
    let begun = cluster.world.now;
    cluster.poison(&["p"], MS * 100);
    cluster.run_for(S * 15);
    assert_eq!(cluster.phase("p"), Some(Phase::Quarantined));
    for i in 0..NEIGHBOURS {
        let task = neighbour(i);
        let all = cluster.world.since(&task, Time::ZERO);
        for pair in all.windows(2).filter(|pair| pair[1].start > begun) {
            let gap = pair[1].start.since(pair[0].end.unwrap());
            assert!(gap <= S * 4, "{task} stood still for {gap:?}");
        }
    }
}

/// A resume asks for another try, because the operator may have fixed the cause.
#[test]
fn a_quarantined_task_keeps_its_state_and_continues_when_it_is_resumed() {
    let setup = Setup::default();
    let mut cluster = Supervised::new(11, 3, &setup, MS * 300, S);
    let at = cluster.nodes[0].clone();
    cluster.world.start(&at, "p");
    cluster.run_for(S * 5);
    let done = cluster.world.steps_done[&name("p")];
    cluster.world.poison.insert(name("p"));
    cluster.run_for(S * 20);
    assert_eq!((cluster.phase("p"), cluster.deaths.len()), (Some(Phase::Quarantined), 3));
    cluster.world.poison.clear();
    let at = cluster.living()[0].clone();
    let resumed = cluster.world.now;
    cluster.world.command(&at, "p", RunCommand::Run);
    cluster.run_for(S * 3);
    assert_eq!(cluster.phase("p"), Some(Phase::Running));
    let from = cluster.world.since("p", resumed)[0].from_seq;
    assert!(from + 1 >= done, "{from} of {done}");
}

/// After three deaths within seconds, the last node waits for another node before it runs any task of those processes.
#[test]
#[ignore = "slow"]
fn two_poison_tasks_that_crash_at_different_times_leave_a_node_alive() {
    for n in [4, 5, 7] {
        for (p, q) in [(1, 1), (100, 100), (5, 200), (100, 1000), (300, 20)] {
            let what = format!("{n} nodes, p after {p} ms, q after {q} ms");
            let setup = Setup::default();
            let mut cluster = Supervised::new(1, n, &setup, MS * 300, S * 3);
            for (i, (poison, after)) in [("p", p), ("q", q)].into_iter().enumerate() {
                cluster.world.poison.insert(name(poison));
                cluster.world.steps.insert(name(poison), MS * after);
                let at = cluster.nodes[i].clone();
                cluster.world.start(&at, poison);
            }
            cluster.run_for(S * 60);
            assert!(cluster.fewest >= 1, "{what}");
            assert!(cluster.deaths.len() <= 7, "{what}: {:?}", cluster.deaths);
        }
    }
}

/// Without data directories four of five nodes can die within milliseconds, and the copies of a neighbour with them.
#[test]
#[ignore = "slow"]
fn two_poison_tasks_that_crash_at_the_same_time_leave_a_node_alive() {
    for (seed, durable) in (0..6).map(|seed| (seed, seed % 2 == 1)) {
        let setup = Setup { durable, ..Setup::default() };
        let mut cluster = Supervised::new(seed, 5, &setup, MS * 300, S);
        cluster.poison(&["p", "q"], MS * 100);
        cluster.run_for(S * 40);
        assert!(cluster.deaths.len() <= 6, "seed {seed}: {:?}", cluster.deaths);
        assert!(cluster.fewest >= 1, "seed {seed}");
        for poison in ["p", "q"] {
            assert_eq!(cluster.phase(poison), Some(Phase::Quarantined), "seed {seed}: {poison}");
        }
        assert_eq!(cluster.quarantined().len(), 2, "seed {seed}");
        if durable {
            cluster.assert_neighbours(&format!("seed {seed}"));
        }
    }
}

/// The task completes unpublished steps before it crashes, and its next owner repeats them.
#[test]
#[ignore = "slow"]
fn an_earlier_step_does_not_clear_a_poison_task_that_crashes_in_a_later_one() {
    crash_in_a_later_step(1..6);
}

#[test]
#[ignore = "more seeds: .ci/long slow-tests"]
fn a_crash_in_a_later_step_is_not_cleared_under_more_seeds() {
    crash_in_a_later_step(6..30);
}

fn crash_in_a_later_step(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        for (n, back) in [(3, Duration::ZERO), (5, Duration::ZERO), (5, MS * 300), (5, S)] {
            for step in [10, 100, 400] {
                let what =
                    format!("seed {seed}, {n} nodes, back after {back:?}, steps of {step} ms");
                let setup = Setup::default();
                let mut cluster = Supervised::new(seed, n, &setup, MS * 300, back);
                cluster.world.throttle = Some(S);
                (cluster.world.poison_step, cluster.world.push_delay) = (3, MS * 100);
                cluster.poison(&["p"], MS * step);
                cluster.run_for(S * 20);
                assert!(cluster.deaths.len() <= 3, "{what}: {} died", cluster.deaths.len());
                assert_eq!(cluster.quarantined(), ["p"], "{what}");
            }
        }
    }
}

/// The operator wrongly believes that the cause is fixed.
#[test]
#[ignore = "slow"]
fn each_resume_of_a_poison_task_costs_one_more_process() {
    for durable in [false, true] {
        for (after, back) in [(MS * 10, S), (MS * 700, S), (MS * 700, Duration::ZERO)] {
            let what = format!("durable: {durable}, after {after:?}, back after {back:?}");
            let setup = Setup { durable, ..Setup::default() };
            let mut cluster = Supervised::new(5, 3, &setup, MS * 300, back);
            cluster.poison(&["p"], after);
            cluster.run_for(S * 20);
            for died in 3..6 {
                assert_eq!(cluster.phase("p"), Some(Phase::Quarantined), "{what}");
                assert_eq!(cluster.deaths.len(), died, "{what}");
                let at = cluster.living()[0].clone();
                cluster.world.command(&at, "p", RunCommand::Run);
                cluster.run_for(S * 20);
            }
            assert_eq!(cluster.quarantined().len(), 4, "{what}");
            cluster.assert_neighbours(&what);
        }
    }
}

/// Each process commits its first step and throttles later commits, so the task gets a step further each time.
#[test]
fn a_poison_task_that_crashes_some_steps_after_its_last_commit_costs_three_processes() {
    let setup = Setup::default();
    let mut cluster = Supervised::new(5, 5, &setup, MS * 300, S);
    let at = cluster.nodes[0].clone();
    cluster.world.throttle = Some(S);
    cluster.world.steps.insert(name("p"), MS * 10);
    cluster.world.start(&at, "p");
    cluster.run_for(S * 3);
    for _ in 0..1000 {
        cluster.run_for(MS * 10);
        let now = cluster.world.now;
        let last = cluster.world.since("p", Time::ZERO).last().map(|run| (*run).clone()).unwrap();
        if last.end.is_none() && now.since(last.start) >= MS * 50 {
            assert!(cluster.world.steps_done[&name("p")] > 4);
            cluster.world.crash(&last.session);
        }
    }
    assert_eq!((cluster.phase("p"), cluster.deaths.len()), (Some(Phase::Quarantined), 3));
}

/// A process that restarts just before the next crash receives the last commit again. That is no sign of progress.
#[test]
fn a_commit_that_is_sent_again_does_not_hide_how_long_a_step_had_run() {
    for back in [MS * 100, MS * 200, MS * 300, S] {
        let setup = Setup { durable: true, ..Setup::default() };
        let mut cluster = Supervised::new(5, 3, &setup, MS * 300, back);
        let at = cluster.nodes[0].clone();
        cluster.world.throttle = Some(S);
        cluster.world.steps.insert(name("p"), MS * 100);
        cluster.world.start(&at, "p");
        for _ in 0..2000 {
            cluster.run_for(MS * 10);
            let now = cluster.world.now;
            let all = cluster.world.since("p", Time::ZERO);
            let last = all.last().map(|run| (*run).clone());
            let Some(last) = last.filter(|run| run.end.is_none()) else { continue };
            if now.since(last.start) >= MS * 750 {
                cluster.world.crash(&last.session);
            }
        }
        let deaths = cluster.deaths.len();
        assert_eq!((cluster.phase("p"), deaths), (Some(Phase::Quarantined), 3), "{back:?}");
    }
}

/// The record of deaths survives the loss of all processes, also in a cluster of one.
#[test]
#[ignore = "slow"]
fn with_data_directories_a_poison_task_costs_few_processes_however_small_the_cluster() {
    for n in [1, 2, 3] {
        for (after, back) in [(MS, MS * 10), (MS * 100, S), (S * 30, S), (MS * 100, S * 10)] {
            let what = format!("{n} nodes, {after:?} into its step, back after {back:?}");
            let setup = Setup { durable: true, ..Setup::default() };
            let mut cluster = Supervised::new(7, n, &setup, MS * 300, back);
            cluster.poison(&["p"], after);
            let most = processes_for(after);
            cluster.run_for((after + back) * (most + 1) + S * 150);
            assert!(cluster.deaths.len() <= most as usize, "{what}: {:?}", cluster.deaths);
            assert_eq!(cluster.phase("p"), Some(Phase::Quarantined), "{what}");
            assert_eq!(cluster.quarantined().first().map(String::as_str), Some("p"), "{what}");
            cluster.assert_neighbours(&what);
        }
    }
}

/// Graceful restarts count against no task, and two kills are too few for a quarantine.
#[test]
fn restarts_of_all_nodes_quarantine_no_task() {
    for (gently, times) in [(true, 4), (false, 2)] {
        let setup = Setup { durable: true, ..Setup::default() };
        let mut cluster = Supervised::new(9, 3, &setup, S * 10, S);
        for _ in 0..times {
            for node in cluster.nodes.clone() {
                if gently {
                    cluster.world.drain(&node, S * 2);
                    cluster.world.run_for(S * 14);
                    cluster.world.give(&node, Event::Leave);
                    cluster.world.run_for(S);
                }
                cluster.world.crash(&node);
            }
            cluster.run_for(S * 25);
        }
        cluster.run_for(S * 300);
        assert_eq!(cluster.quarantined(), Vec::<String>::new(), "gently: {gently}");
        cluster.assert_neighbours(&format!("gently: {gently}"));
    }
}

/// A platform gives a process ten seconds to stop, and steps take thirty.
#[test]
fn processes_that_are_killed_in_their_drain_make_no_task_a_suspect() {
    for durable in [false, true] {
        let setup = Setup { durable, ..Setup::default() };
        let mut cluster = Supervised::new(9, 3, &setup, S * 30, S);
        for _ in 0..3 {
            for i in 0..3 {
                let node = cluster.nodes[i].clone();
                cluster.world.drain(&node, S * 15);
                cluster.world.run_for(S * 10);
                cluster.world.crash(&node);
                cluster.run_for(S * 3);
            }
        }
        cluster.run_for(S * 20);
        cluster.assert_neighbours(&format!("durable: {durable}"));
    }
}

/// A target has accepted the task, and waits for the end of its step.
#[test]
fn a_death_during_a_handover_is_attributed_to_the_source() {
    let setup = Setup::default();
    let mut cluster = Supervised::new(9, 3, &setup, S * 30, S * 100);
    let source = cluster.nodes[0].clone();
    cluster.run_for(S * 3);
    cluster.world.drain(&source, S * 15);
    cluster.world.run_for(S);
    cluster.world.crash(&source);
    cluster.run_for(S * 12);
    let at = cluster.living()[0].clone();
    let died = (0..NEIGHBOURS).filter_map(|i| {
        let deaths = &cluster.world.owner(&at, &neighbour(i))?.deaths;
        (deaths.count() > 0).then(|| deaths.describe())
    });
    let died: Vec<String> = died.collect();
    assert!(!died.is_empty());
    assert!(died.iter().all(|told| told.starts_with("n0 after")), "{died:?}");
}

/// Old processes stop before new ones start, so for a while there are two nodes. In between, the task runs well on the
/// old build.
#[test]
fn a_release_that_breaks_one_task_costs_no_neighbour_in_a_rolling_restart() {
    for after in [MS * 10, MS * 100, S] {
        let setup = Setup::default();
        let mut cluster = Supervised::new(17, 3, &setup, MS * 300, S);
        let at = cluster.nodes[0].clone();
        cluster.world.start(&at, "p");
        cluster.run_for(S * 3);
        cluster.world.poison.insert(name("p"));
        cluster.world.steps.insert(name("p"), after);
        cluster.world.poison_of = Some("r2");
        (cluster.setup.revision, cluster.setup.since_ms) = ("r2", 2);
        for i in 0..3 {
            let old = cluster.nodes[i].clone();
            cluster.world.drain(&old, S * 5);
            cluster.world.run_for(S * 2);
            cluster.world.give(&old, Event::Leave);
            cluster.world.run_for(MS * 500);
            cluster.world.crash(&old);
            cluster.run_for(S * 8);
        }
        cluster.run_for(S * 30);
        let what = format!("{after:?} into its step");
        assert_eq!(cluster.phase("p"), Some(Phase::Quarantined), "{what}");
        assert!(cluster.deaths.len() <= 6, "{what}, three were told to stop: {:?}", cluster.deaths);
        cluster.assert_neighbours(&what);
    }
}

/// Each node is stopped as soon as the one before it is ready again, and each new process may get one of the broken tasks.
#[test]
#[ignore = "slow"]
fn a_release_that_breaks_two_tasks_costs_no_neighbour() {
    for (n, back) in [(3, S), (3, MS * 100), (5, S)] {
        for (seed, after) in [(0, MS * 50), (1, MS * 200), (2, MS * 600)] {
            let what = format!("{n} nodes, {after:?} into its step, back after {back:?}");
            let setup = Setup::default();
            let mut cluster = Supervised::new(seed, n, &setup, MS * 300, back);
            cluster.world.throttle = Some(S);
            for task in 0..2 {
                let (at, task) = (cluster.nodes[task % n].clone(), format!("p{task}"));
                cluster.world.start(&at, &task);
                cluster.world.poison.insert(name(&task));
                cluster.world.steps.insert(name(&task), after);
            }
            cluster.release("r2");
            cluster.run_for(S * 90);
            assert!(cluster.deaths.len() <= n + 7, "{what}: {}", cluster.deaths.len());
            cluster.assert_neighbours(&what);
        }
    }
}

/// The last node of the old build has only one target, and gets its tasks back after each crash.
#[test]
fn a_drain_gives_a_poison_task_to_at_most_three_processes() {
    for after in [MS * 10, MS * 50, MS * 300] {
        let setup = Setup::default();
        let mut cluster = Supervised::new(3, 2, &setup, MS * 300, MS * 300);
        cluster.world.start(&cluster.nodes[1].clone(), "p");
        cluster.world.poison.insert(name("p"));
        cluster.world.steps.insert(name("p"), after);
        cluster.release("r2");
        cluster.run_for(S * 60);
        assert!(cluster.deaths.len() <= 2 + 3, "{after:?}: {}", cluster.deaths.len());
        cluster.assert_neighbours(&format!("{after:?} into its step"));
    }
}

/// A new revision may have fixed the step, so the task is retried there. That costs one process if it still crashes.
#[test]
fn a_quarantined_task_is_retried_on_a_new_revision() {
    for mended in [true, false] {
        let setup = Setup::default();
        let mut cluster = Supervised::new(13, 3, &setup, MS * 300, S);
        cluster.poison(&["p"], MS * 100);
        cluster.run_for(S * 20);
        assert_eq!(cluster.phase("p"), Some(Phase::Quarantined));
        if mended {
            cluster.world.poison.clear();
        }
        cluster.setup.revision = "r2";
        cluster.setup.since_ms = 2;
        for i in 0..3 {
            let old = cluster.nodes[i].clone();
            cluster.world.drain(&old, S * 5);
            cluster.world.run_for(S * 2);
            cluster.world.give(&old, Event::Leave);
            cluster.world.run_for(S);
            cluster.world.crash(&old);
            cluster.run_for(S * 8);
        }
        let (phase, deaths) = match mended {
            true => (Phase::Running, 6),
            false => (Phase::Quarantined, 7),
        };
        assert_eq!(cluster.phase("p"), Some(phase), "mended: {mended}");
        assert_eq!(cluster.deaths.len(), deaths, "mended: {mended}, three were told to stop");
        cluster.assert_neighbours(&format!("mended: {mended}"));
    }
}

/// A deploy moves a task that crashes every target. One more node survives beside the source, and the neighbours keep
/// running.
#[test]
#[ignore = "slow"]
fn a_task_that_crashes_each_target_of_its_handover_spares_the_last_node() {
    for seed in 0..10 {
        let setup = Setup::default();
        let mut cluster = Supervised::new(seed, 4, &setup, MS * 200, S * 5);
        let source = cluster.nodes[0].clone();
        cluster.world.start(&source, "fuse");
        cluster.world.run_for(S * 2);
        let source = cluster.world.runner("fuse");
        cluster.world.drain(&source, S);
        // Each target dies before any peer learns that it has the task.
        cluster.world.push_delay = MS * 100;
        let begins = |_: &SessionId, _, action: &Action| matches!(action, Action::PublishClaim(claim) if claim.phase == Phase::Running);
        for _ in 0..12_000 {
            let trip = CrashTrigger { task: "fuse", at: begins, victim: None };
            cluster.world.crash_trigger.get_or_insert(trip);
            cluster.run_for(MS * 5);
        }
        assert!(cluster.deaths.len() <= 3, "seed {seed}: {:?}", cluster.deaths);
        // This count includes the draining source.
        assert!(cluster.fewest >= 2, "seed {seed}");
        for i in 0..NEIGHBOURS {
            let running = cluster.world.running(&neighbour(i));
            assert_eq!(running.len(), 1, "seed {seed}: {}", neighbour(i));
        }
    }
}

/// The task advances twenty steps in each process, so it is never quarantined. The log names it, and at most two tasks
/// that moved with it.
#[test]
fn a_slow_leak_is_named_in_the_log() {
    let setup = Setup::default();
    let mut cluster = Supervised::new(2, 5, &setup, MS * 300, S);
    let at = cluster.nodes[0].clone();
    cluster.world.steps.insert(name("leak"), MS * 100);
    cluster.world.start(&at, "leak");
    for _ in 0..12 {
        cluster.run_for(S * 2);
        let at = cluster.world.runner("leak");
        cluster.world.crash(&at);
    }
    cluster.run_for(S * 3);
    let told = cluster.world.nodes.values().flat_map(|node| &node.notices);
    let told: Vec<_> = told
        .filter_map(|(_, notice)| match notice {
            Notice::Warning(text) if text.contains("more than with other tasks") => Some(text),
            _ => None,
        })
        .collect();
    assert!((1..=3).contains(&told.len()), "{told:?}");
    assert!(told.iter().all(|text| text.contains("leak")), "{told:?}");
    assert_eq!(cluster.phase("leak"), Some(Phase::Running));
}

/// Four of five processes are killed one after the other. The last node waits briefly, since a task might be the cause,
/// and then runs all tasks even if no node returns.
#[test]
fn the_last_of_many_nodes_continues_alone_after_a_while() {
    for durable in [false, true] {
        let setup = Setup { replicas: 4, durable, ..Setup::default() };
        let mut cluster = Supervised::new(4, 5, &setup, MS * 300, S * 1000);
        for i in 1..5 {
            let node = cluster.nodes[i].clone();
            cluster.world.crash(&node);
            cluster.run_for(S);
        }
        cluster.run_for(S * 15);
        cluster.assert_neighbours(&format!("durable: {durable}"));
    }
}

/// One node with many tasks, as in a small service. Once the poison task is found, no other task waits for an isolated
/// retry.
#[test]
fn neighbours_on_a_single_node_continue_as_soon_as_the_poison_task_is_found() {
    let setup = Setup { durable: true, ..Setup::default() };
    let mut cluster = Supervised::new(7, 1, &setup, S * 5, S);
    cluster.poison(&["a-killer"], MS * 100);
    let found = |cluster: &Supervised| cluster.quarantined().len();
    while found(&cluster) == 0 {
        cluster.run_for(MS * 100);
        assert!(cluster.world.now < Time::ZERO + S * 1200);
    }
    cluster.run_for(S * 2);
    cluster.assert_neighbours("two seconds after it was found");
}

/// The length of an isolated retry depends on how long the process lived, and not on how long its restart took.
#[test]
fn a_slow_restart_of_a_single_node_does_not_prolong_isolated_retries() {
    for back in [Duration::ZERO, S, S * 60] {
        for (after, is_new) in [(MS * 10, true), (MS * 700, true), (MS * 10, false)] {
            let what = format!("away for {back:?}, killed after {after:?}, a new task: {is_new}");
            let setup = Setup { durable: true, ..Setup::default() };
            let mut cluster = Supervised::new(7, 1, &setup, S * 30, back);
            // In the order of names, the poison task would be tried last.
            let last = (0..NEIGHBOURS).map(neighbour).max_by_key(|task| name(task)).unwrap();
            let later = |task: &String| name(task) > name(&last);
            let new = (0..).map(|i| format!("killer{i}")).find(later).unwrap();
            let poison_task = if is_new { new.as_str() } else { last.as_str() };
            if is_new {
                cluster.poison(&[poison_task], after);
            } else {
                // All tasks have run as long as the poison task when the process is killed.
                cluster.world.poison.insert(name(poison_task));
                cluster.world.steps.insert(name(poison_task), after);
                let node = cluster.nodes[0].clone();
                cluster.world.crash(&node);
            }
            while cluster.deaths.len() < 3 {
                cluster.run_for(MS * 100);
                assert!(cluster.world.now < Time::ZERO + S * 1200, "{what}");
            }
            let died: Vec<Time> = cluster.deaths.values().copied().collect();
            // Each process first waits 5 s for other nodes.
            let within = back + if is_new { S * 7 } else { S * 14 };
            let found = died[2].since(died[1]);
            assert!(found <= within, "{what}: found after {found:?}");
            cluster.run_for(back + S * 7);
            assert_eq!(cluster.quarantined(), [poison_task], "{what}");
            for task in (0..NEIGHBOURS).map(neighbour).filter(|task| task != poison_task) {
                assert_eq!(cluster.phase(&task), Some(Phase::Running), "{what}");
            }
        }
    }
}
