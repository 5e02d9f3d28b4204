//! Calls, crashes and drains while the nodes return from a restart of all nodes, some of them late or changed (Rule
//! 14).

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::world::{Disk, MS, Setup, World, name};
use crate::claim::Phase;
use crate::ids::SessionId;
use crate::interface::Event;
use crate::record::NodeState;
use crate::time::Time;

const S: Duration = Duration::from_secs(1);

fn durable() -> Setup {
    Setup { durable: true, ..Setup::one_replica() }
}

/// A node that cannot run the test's tasks.
fn front() -> Setup {
    Setup { kinds: vec![("other", 1)], ..durable() }
}

/// A cluster that had one task, "a", and was stopped as a whole.
struct Stopped {
    world: World,
    owner: SessionId,
    replica: SessionId,
    /// The nodes that have nothing of the task on their disks.
    others: Vec<SessionId>,
    steps: u64,
    at: Time,
}

impl Stopped {
    fn new(seed: u64, n: usize) -> Self {
        let (mut world, nodes) = World::cluster_of(seed, n, &durable());
        world.goal = 100_000;
        world.start(&nodes[0], "a");
        world.run_for(S * 4);
        let (owner, replica, _) = world.roles("a");
        let others = nodes.iter().filter(|node| **node != owner && **node != replica);
        let others = others.cloned().collect();
        nodes.iter().for_each(|node| world.crash(node));
        let (steps, at) = (world.steps_done[&name("a")], world.now);
        Self { world, owner, replica, others, steps, at }
    }

    fn back(&mut self, node: &SessionId, setup: Setup) -> SessionId {
        let disk = self.world.disk_of(node);
        self.world.boot(node.node.as_str(), setup, disk)
    }

    fn until_up(&mut self, nodes: &[&SessionId]) {
        let is_up = |w: &World, node: &SessionId| w.nodes[node].machine.state() == NodeState::Up;
        self.world.run_until(S * 70, "up", |w| nodes.iter().all(|node| is_up(w, node)));
    }

    /// Checks that the task resumed once, with its state, and that each call returned that run.
    fn assert_resumed_once(&self, calls: &[(&SessionId, u64)]) {
        let again = self.world.since("a", self.at);
        assert_eq!(again.len(), 1, "{again:?}");
        assert!(again[0].from_seq + 2 >= self.steps, "{} steps, and then {again:?}", self.steps);
        assert_eq!(self.world.running("a").len(), 1);
        for (node, call) in calls {
            assert_eq!(self.world.nodes[*node].replies.get(call), Some(&Ok(again[0].run)));
        }
    }
}

/// The state is on the disk of a node that no longer runs the kind. The claimant fetches it from there.
#[test]
fn a_call_waits_for_the_state_on_a_node_that_cannot_run_the_task() {
    for seed in 0..4 {
        let mut it = Stopped::new(seed, 3);
        let (owner, other) = (it.owner.clone(), it.others[0].clone());
        it.back(&owner, front());
        let caller = it.back(&other, durable());
        it.until_up(&[&caller]);
        let call = it.world.start(&caller, "a");
        it.world.run_for(S * 60);
        it.assert_resumed_once(&[(&caller, call)]);
    }
}

/// H1: a run that a node found on its disk is not lost if the node drains before the run is settled.
#[test]
fn a_drain_passes_on_unsettled_runs_from_the_disk() {
    for (seed, called) in [(0, false), (1, false), (2, true), (3, true)] {
        let mut it = Stopped::new(seed, 3);
        let (owner, other) = (it.owner.clone(), it.others[0].clone());
        let finder = it.back(&owner, durable());
        let stays = it.back(&other, durable());
        it.until_up(&[&finder, &stays]);
        let call = called.then(|| it.world.start(&stays, "a"));
        it.world.run_for(MS * 100);
        it.world.drain(&finder, S * 25);
        it.world.run_until(S * 40, "drained", |w| w.nodes[&finder].drained.is_some());
        it.world.give(&finder, Event::Leave);
        it.world.run_for(S * 2);
        it.world.crash(&finder);
        it.world.run_for(S * 60);
        it.assert_resumed_once(&Vec::from_iter(call.map(|call| (&stays, call))));
    }
}

/// A new node does not know the name, which proves nothing about the nodes that are still away.
#[test]
fn a_new_nodes_answer_does_not_prove_that_a_name_is_new() {
    for seed in 0..6 {
        let mut it = Stopped::new(seed, 3);
        let (owner, replica) = (it.owner.clone(), it.replica.clone());
        let caller = it.back(&it.others[0].clone(), durable());
        it.world.boot("new", durable(), Disk::default());
        it.until_up(&[&caller]);
        let call = it.world.start(&caller, "a");
        it.world.run_for(S * 2);
        it.back(&owner, durable());
        it.back(&replica, durable());
        it.world.run_for(S * 40);
        it.assert_resumed_once(&[(&caller, call)]);
    }
}

/// A front end places its call on the node with the state, before that node has settled the run on its disk.
#[test]
fn a_start_that_is_placed_where_the_state_is_joins_it() {
    for (seed, disk) in [(0, false), (1, true), (2, false), (3, true), (4, true)] {
        let mut world = World::new(seed);
        let front = Setup { durable: disk, ..front() };
        let owner = world.boot("n0", durable(), Disk::default());
        let caller = world.boot("n1", front.clone(), Disk::default());
        world.run_for(S * 7);
        world.goal = 100_000;
        world.start(&caller, "a");
        world.run_for(S * 4);
        [&owner, &caller].into_iter().for_each(|node| world.crash(node));
        let (steps, at) = (world.steps_done[&name("a")], world.now);
        let mut it = Stopped {
            world,
            owner: owner.clone(),
            replica: caller.clone(),
            others: vec![],
            steps,
            at,
        };
        let worker = it.back(&owner, durable());
        let caller = it.back(&caller, front);
        it.until_up(&[&worker, &caller]);
        // At first the caller knows no node that can run the kind.
        let mut call = it.world.start(&caller, "a");
        while let Some(Err(_)) = it.world.nodes[&caller].replies.get(&call) {
            it.world.run_for(MS * 20);
            call = it.world.start(&caller, "a");
        }
        it.world.run_for(S * 30);
        it.assert_resumed_once(&[(&caller, call)]);
    }
}

/// A claim waits for the disks of absent nodes, and the node that takes it over waits for them too.
#[test]
fn a_takeover_of_a_waiting_claim_waits_as_well() {
    for seed in 0..8 {
        let mut it = Stopped::new(seed, 4);
        let (owner, replica) = (it.owner.clone(), it.replica.clone());
        let back: Vec<SessionId> =
            it.others.clone().iter().map(|node| it.back(node, durable())).collect();
        it.until_up(&[&back[0], &back[1]]);
        it.world.start(&back[0], "a");
        it.world.run_for(MS * 500);
        let claims = |node: &&SessionId| {
            it.world.claim_of(node, "a").is_some_and(|claim| claim.phase == Phase::Claimed)
        };
        let claimant = back.iter().find(claims).unwrap().clone();
        assert!(it.world.since("a", it.at).is_empty(), "it waits");
        match seed % 2 {
            0 => it.world.crash(&claimant),
            _ => it.world.drain(&claimant, S * 5),
        }
        it.world.run_for(S);
        it.back(&owner, durable());
        it.back(&replica, durable());
        it.world.run_for(S * 40);
        it.assert_resumed_once(&[]);
    }
}

/// The first caller stepped back for the run on disk, and died. Its claim is no reason to start another run.
#[test]
fn a_call_joins_the_run_whose_state_is_still_being_read() {
    for seed in 0..4 {
        let mut it = Stopped::new(seed, 3);
        it.world.reads_take = S;
        let (owner, replica, other) = (it.owner.clone(), it.replica.clone(), it.others[0].clone());
        let finders = [it.back(&owner, durable()), it.back(&replica, durable())];
        let caller = it.back(&other, durable());
        it.until_up(&[&caller, &finders[0], &finders[1]]);
        it.world.start(&caller, "a");
        it.world.run_for(MS * 100);
        it.world.crash(&caller);
        let caller = it.back(&caller, durable());
        it.until_up(&[&caller]);
        let mut calls = Vec::new();
        for _ in 0..40 {
            calls.push((&caller, it.world.start(&caller, "a")));
            it.world.run_for(MS * 100);
        }
        it.world.run_for(S * 30);
        it.assert_resumed_once(&calls);
    }
}

/// One directory was away while its run ended and another run began.
#[test]
fn of_two_runs_in_different_directories_the_later_one_resumes() {
    for seed in 0..8 {
        let (mut world, nodes) = World::cluster_of(seed, 3, &durable());
        world.goal = 60;
        world.start(&nodes[0], "a");
        world.run_for(S);
        let (_, stale, _) = world.roles("a");
        world.crash(&stale);
        world.run_for(S * 5);
        assert_eq!(world.finished[&name("a")].len(), 1);
        world.goal = 100_000;
        // A deploy replaces all nodes that saw the first run end.
        let later: Vec<SessionId> =
            (0..3).map(|i| world.boot(&format!("m{i}"), durable(), Disk::default())).collect();
        world.run_for(S * 3);
        for old in nodes.iter().filter(|node| **node != stale) {
            world.drain(old, S * 5);
            world.run_for(S * 2);
            world.give(old, Event::Leave);
            world.run_for(S * 2);
            world.crash(old);
        }
        let call = world.start_kind(&later[0], "a", "count", true);
        world.run_for(S * 3);
        let second = world.nodes[&later[0]].replies[&call].clone().unwrap();
        later.iter().for_each(|node| world.crash(node));
        let stopped = world.now;
        let mut back = later.clone();
        back.push(stale);
        back.rotate_left(seed as usize % 4);
        for node in &back {
            world.boot(node.node.as_str(), durable(), world.disk_of(node));
            world.run_for(MS * 137 * (seed as u32 % 7));
        }
        world.run_for(S * 40);
        let again = world.since("a", stopped);
        assert_eq!(again.len(), 1, "seed {seed}: {again:?}");
        assert_eq!(again[0].run, second, "seed {seed}");
    }
}

/// No node is missing and no disk has the name, so there is nothing to wait for.
#[test]
fn a_new_name_starts_at_once_when_all_nodes_are_back() {
    for n in [2, 3] {
        let (mut world, nodes) = World::cluster_of(n as u64, n, &durable());
        world.run_for(S * 3);
        nodes.iter().for_each(|node| world.crash(node));
        let back: Vec<SessionId> = nodes
            .iter()
            .map(|node| world.boot(node.node.as_str(), durable(), world.disk_of(node)))
            .collect();
        let is_up = |w: &World, node: &SessionId| w.nodes[node].machine.state() == NodeState::Up;
        world.run_until(S * 70, "up", |w| back.iter().all(|node| is_up(w, node)));
        world.run_for(S);
        world.goal = 100_000;
        world.start(&back[0], "new");
        world.run_for(S);
        assert_eq!(world.running("new").len(), 1, "{n} nodes");
    }
}

#[test]
#[ignore = "slow"]
fn each_task_resumes_once_whatever_happens_while_the_nodes_come_back() {
    const TASKS: [&str; 5] = ["a", "b", "c", "d", "e"];
    for seed in 0..6 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let n = rng.random_range(3..5);
        let (mut world, nodes) = World::cluster_of(seed, n, &durable());
        world.goal = 100_000;
        for (task, node) in TASKS.iter().zip(nodes.iter().cycle()) {
            world.start(node, task);
        }
        world.run_for(S * 4);
        nodes.iter().for_each(|node| world.crash(node));
        let stopped = world.now;
        let before = TASKS.map(|task| {
            let first = world.stretches.iter().find(|stretch| stretch.name == name(task)).unwrap();
            (task, first.run, world.steps_done[&name(task)])
        });

        let (mut alive, mut calls) = (Vec::<SessionId>::new(), Vec::new());
        let mut down =
            Vec::from_iter(nodes.into_iter().map(|node| (rng.random_range(0..40), node)));
        for tenth in 0..80 {
            let (back, still) = down.into_iter().partition(|(at, _)| *at <= tenth);
            down = still;
            let back: Vec<(i32, SessionId)> = back;
            for (_, node) in back {
                alive.push(world.boot(node.node.as_str(), durable(), world.disk_of(&node)));
            }
            world.run_for(MS * 100);
            let is_up = |node: &&SessionId| world.nodes[node].machine.state() == NodeState::Up;
            let up: Vec<&SessionId> = alive.iter().filter(is_up).collect();
            if up.is_empty() {
                continue;
            }
            let at = up[rng.random_range(0..up.len())].clone();
            match rng.random_range(0..30) {
                0..12 => {
                    let task = TASKS[rng.random_range(0..TASKS.len())];
                    calls.push((task, at.clone(), world.start(&at, task)));
                    continue;
                }
                12 if tenth < 40 => {}
                13 if tenth < 40 => {
                    world.drain(&at, S * 2);
                    world.run_until(S * 6, "drained", |w| w.nodes[&at].drained.is_some());
                    world.give(&at, Event::Leave);
                    world.run_for(MS * 300);
                }
                _ => continue,
            }
            world.crash(&at);
            alive.retain(|node| *node != at);
            down.push((tenth + rng.random_range(1..20), at));
        }
        assert!(down.is_empty());
        world.run_for(S * 40);

        for (task, run, steps) in before {
            let again = world.since(task, stopped);
            assert_eq!(world.running(task).len(), 1, "seed {seed}, {task}: {again:?}");
            assert!(again.iter().all(|stretch| stretch.run == run), "seed {seed}: {again:?}");
            assert!(again[0].from_seq + 2 >= steps, "seed {seed}, {steps} steps: {again:?}");
        }
        assert!(world.overlaps().is_empty(), "seed {seed}: {:?}", world.overlaps());
        for (task, at, call) in calls.iter().filter(|(_, at, _)| world.nodes[at].alive) {
            let (_, run, _) = before[TASKS.iter().position(|other| other == task).unwrap()];
            assert_eq!(world.nodes[at].replies.get(call), Some(&Ok(run)), "seed {seed}, {task}");
        }
    }
}

/// Rule 20: a node has reported a checkpoint, so the task must not start from its initial state.
#[test]
fn a_call_waits_for_a_state_whose_node_dies_again() {
    for seed in 0..8 {
        let mut it = Stopped::new(seed, 4);
        let (owner, others) = (it.owner.clone(), it.others.clone());
        let finder = it.back(&owner, durable());
        let others: Vec<SessionId> = others.iter().map(|node| it.back(node, durable())).collect();
        it.until_up(&[&finder, &others[0], &others[1]]);
        let call = it.world.start(&others[0], "a");
        it.world.run_for(MS * 100);
        it.world.crash(&finder);
        it.world.run_for(S * 30);
        let again = it.back(&finder, durable());
        it.until_up(&[&again]);
        it.world.run_for(S * 30);
        it.assert_resumed_once(&[(&others[0], call)]);
    }
}

/// Another run of the name started elsewhere meanwhile, and has moved to this node.
#[test]
fn a_run_found_on_disk_is_not_claimed_over_the_run_on_the_same_node() {
    for seed in 0..16 {
        let (mut world, nodes) = World::cluster_of(seed, 3, &durable());
        world.goal = 100_000;
        let away = &nodes[2];
        world.isolate(away);
        world.run_for(S * 70);
        world.start(away, "a");
        world.run_for(S * 2);
        world.crash(away);
        world.heal();
        world.start(&nodes[0], "a");
        world.run_for(S * 2);
        let owner = world.runner("a");
        let other = nodes[..2].iter().find(|node| **node != owner).unwrap();
        let back = world.boot("n2", durable(), world.disk_of(away));
        world.give(other, Event::Cordon(true));
        world.run_until(S * 20, "up", |w| w.nodes[&back].machine.state() == NodeState::Up);
        world.drain(&owner, S * 10);
        world.run_for(S * 30);
        world.runner("a");
    }
}

/// Rule 14: this holds whether or not the run is settled and the node is up.
#[test]
fn a_run_on_the_disk_of_a_draining_or_cordoned_node_goes_to_another_node() {
    for (seed, joins) in [(0, true), (1, true), (2, false), (3, false)] {
        let mut it = Stopped::new(seed, 3);
        let (owner, other) = (it.owner.clone(), it.others[0].clone());
        let stays = it.back(&other, durable());
        if joins {
            it.until_up(&[&stays]);
        }
        let finder = it.back(&owner, durable());
        if joins {
            it.world.run_for(MS * 100);
            it.world.drain(&finder, S * 25);
            it.world.run_until(S * 40, "drained", |w| w.nodes[&finder].drained.is_some());
            it.world.give(&finder, Event::Leave);
            it.world.run_for(S * 2);
            it.world.crash(&finder);
        } else {
            it.until_up(&[&finder, &stays]);
            it.world.give(&finder, Event::Cordon(true));
        }
        it.world.run_for(S * 60);
        it.assert_resumed_once(&[]);
    }
}
