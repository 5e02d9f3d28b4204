//! All nodes of a service stop, without replacements. Each stops promptly, and the tasks resume from the disks after a
//! restart.

use std::collections::BTreeMap;
use std::slice;
use std::time::Duration;

use super::S;
use crate::claim::Phase;
use crate::ids::SessionId;
use crate::interface::{Event, Notice};
use crate::machine::tests::world::{Disk, MS, Setup, World, name};
use crate::time::Time;

const TASKS: usize = 20;

fn tasks() -> impl Iterator<Item = String> {
    (0..TASKS).map(|i| format!("t{i}"))
}

/// Starts a node for each entry of `durable`, with or without a disk, and tasks on all nodes.
fn service(seed: u64, durable: &[bool]) -> (World, Vec<SessionId>) {
    let mut world = World::new(seed);
    world.goal = 100_000;
    world.step = MS * 100;
    world.commit_every = 10;
    let nodes: Vec<SessionId> = durable
        .iter()
        .enumerate()
        .map(|(i, durable)| {
            let setup = Setup { durable: *durable, seeds: true, ..Setup::default() };
            world.boot(&format!("n{i}"), setup, Disk::default())
        })
        .collect();
    world.run_for(S * 7);
    tasks().for_each(|task| _ = world.start(&nodes[0], &task));
    world.run_for(S * 4);
    (world, nodes)
}

/// Returns the tasks that a node would report as abandoned: it holds them to the end, or released them while their last
/// state is stored nowhere.
fn abandoned(world: &World, node: &SessionId) -> Vec<String> {
    let alone = |task: &str| {
        let released = |n: &Notice| matches!(n, Notice::Released { name: of, replicas: 0 } if *of == name(task));
        world.count_notices(node, released) > 0
            && !world.nodes[node].machine.is_on_disk(&name(task))
    };
    let is_left = |task: &String| {
        let claim = world.claim_of(node, task);
        claim.is_some_and(|claim| match claim.phase {
            Phase::Released => alone(task),
            _ => claim.phase.holds_name(),
        })
    };
    tasks().filter(is_left).collect()
}

/// Lets each node leave and exit as soon as it has drained. Returns how long each took, and the tasks that it
/// abandoned.
fn stop_all(
    world: &mut World,
    nodes: &[SessionId],
) -> BTreeMap<SessionId, (Duration, Vec<String>)> {
    let began: Time = world.now;
    let mut ended = BTreeMap::new();
    let mut left = BTreeMap::new();
    while ended.len() < nodes.len() {
        world.run_for(MS * 10);
        for node in
            nodes.iter().filter(|node| !ended.contains_key(*node)).cloned().collect::<Vec<_>>()
        {
            let it = &world.nodes[&node];
            if it.left.is_some() {
                let took = world.now.since(began);
                ended.insert(node.clone(), (took, left.remove(&node).unwrap_or_default()));
                world.crash(&node);
            } else if it.drained.is_some() && !left.contains_key(&node) {
                left.insert(node.clone(), abandoned(world, &node));
                world.give(&node, Event::Leave);
            }
        }
        assert!(world.now.since(began) < S * 40, "they never end");
    }
    ended
}

/// Checks that all nodes stop `within` this time, and abandon no task.
fn assert_stopped(world: &mut World, nodes: &[SessionId], within: Duration, context: &str) {
    for (node, (took, abandoned)) in stop_all(world, nodes) {
        assert!(abandoned.is_empty(), "{context}: {node} abandons {abandoned:?}");
        assert!(took <= within, "{context}: {node} took {took:?}");
    }
}

/// The drains begin a moment apart, so a later node may have received offers, or hold a task's last copy.
#[test]
fn a_service_that_is_stopped_as_a_whole_abandons_nothing_and_ends_at_once() {
    for (n, seeds) in [(2, 2), (3, 6), (5, 3)] {
        for seed in 0..seeds {
            let (mut world, nodes) = service(seed, &vec![true; n]);
            for node in &nodes {
                world.drain(node, S * 25);
                world.run_for(MS * (seed * 3) as u32);
            }
            assert_stopped(&mut world, &nodes, S * 3, &format!("{n} nodes, seed {seed}"));
        }
    }
}

/// Headers and goodbyes can overtake the claims that carry the same news.
#[test]
fn a_released_task_is_not_reported_as_abandoned_by_a_later_node() {
    for seed in 0..3 {
        let (mut world, nodes) = service(seed, &[true; 3]);
        nodes.iter().for_each(|node| world.drain(node, S * 25));
        world.run_for(S);
        for node in &nodes[..2] {
            world.implausible.insert(node.clone());
            world.give(node, Event::DrainNow);
            assert_stopped(&mut world, slice::from_ref(node), S, &format!("seed {seed}"));
        }
        assert_stopped(&mut world, &nodes[2..], S * 2, &format!("seed {seed}, the last one"));
    }
}

#[test]
fn a_node_that_is_killed_while_all_stop_delays_no_other() {
    for (seed, at) in [(0, MS * 5), (1, MS * 700), (2, MS * 2_020)] {
        let (mut world, mut nodes) = service(seed, &[true; 3]);
        nodes.iter().for_each(|node| world.drain(node, S * 25));
        world.run_for(at);
        let killed = nodes.pop().unwrap();
        world.crash(&killed);
        assert_stopped(&mut world, &nodes, S * 3, &format!("killed after {at:?}"));
    }
}

#[test]
fn a_node_without_a_disk_leaves_its_tasks_on_those_of_others() {
    for (seed, disks) in
        [(0, [false, true].as_slice()), (1, &[true, false, true]), (2, &[false, false, true])]
    {
        let (mut world, nodes) = service(seed, disks);
        nodes.iter().for_each(|node| world.drain(node, S * 25));
        assert_stopped(&mut world, &nodes, S * 3, &format!("{disks:?}"));
        let done = world.steps_done.clone();
        let stopped = world.now;
        for (node, durable) in nodes.iter().zip(disks) {
            let setup = Setup { durable: *durable, seeds: true, ..Setup::default() };
            let disk = if *durable { world.disk_of(node) } else { Disk::default() };
            world.boot(node.node.as_str(), setup, disk);
        }
        world.run_for(S * 40);
        for task in tasks() {
            let again = world.resumed_once(&task, stopped);
            assert!(again.from_seq >= done[&name(&task)], "{disks:?}: {task} {again:?}");
        }
    }
}

/// The owner released the run just before the last node began to drain too.
#[test]
fn the_last_node_keeps_a_run_without_a_checkpoint_on_its_disk() {
    let (mut world, nodes) = World::cluster_of(1, 2, &Setup { durable: true, ..Setup::default() });
    world.step = S * 100;
    world.start(&nodes[0], "a");
    world.run_for(S);
    let owner = world.runner("a");
    let last = nodes.iter().find(|node| **node != owner).unwrap();
    world.give(last, Event::Cordon(true));
    world.run_for(S);
    for node in [&owner, last] {
        world.drain(node, S * 2);
        world.run_until(S * 20, "drained", |w| w.nodes[node].drained.is_some());
        world.run_for(S);
        world.give(node, Event::Leave);
        world.run_for(S);
    }
    assert!(world.nodes[last].machine.is_on_disk(&name("a")));
}
