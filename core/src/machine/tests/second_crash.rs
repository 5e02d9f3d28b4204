//! A node crashes and restarts, and then another node crashes. No task waits for the first dead session (Rules 5, 13
//! and 24).

use std::time::Duration;

use super::world::{Disk, MS, Setup, World};
use crate::ids::SessionId;
use crate::interface::Event;
use crate::message::Message;
use crate::record::NodeState;

const S: Duration = Duration::from_secs(1);
const TASKS: u32 = 12;

fn tasks() -> impl Iterator<Item = String> {
    (0..TASKS).map(|i| format!("t{i}"))
}

/// Returns a cluster of `n` nodes whose last node has crashed, restarted without a disk, and is up again.
fn restarted(seed: u64, n: usize) -> (World, Vec<SessionId>) {
    restarted_in(World::cluster(seed, n))
}

/// Like `restarted`, but the nodes send no reports of dead sessions.
fn restarted_without_reports(n: usize) -> (World, Vec<SessionId>) {
    let (mut world, nodes) = World::cluster(6, n);
    world.blocked = Some(|_, _, message| matches!(message, Message::Gone { .. }));
    restarted_in((world, nodes))
}

fn restarted_in((mut world, mut nodes): (World, Vec<SessionId>)) -> (World, Vec<SessionId>) {
    (world.goal, world.step, world.throttle) = (100_000, MS * 50, Some(S));
    tasks().for_each(|task| _ = world.start(&nodes[0], &task));
    world.run_for(S * 2);
    let dead = nodes.pop().unwrap();
    assert!(tasks().any(|task| world.running(&task) == [dead.clone()]), "it has some");
    world.crash(&dead);
    world.run_for(S);
    assert!(tasks().all(|task| world.running(&task).len() == 1), "they were taken over");
    let setup = Setup { seeds: true, ..Setup::default() };
    let joiner = world.boot(dead.node.as_str(), setup, Disk::default());
    world.run_for(MS * 600);
    // Gossip has delivered all that the dead session published.
    world.give(&joiner, Event::CaughtUp { of: dead });
    let is_up = |w: &World| w.nodes[&joiner].machine.state() == NodeState::Up;
    world.run_until(S, "up", is_up);
    nodes.push(joiner);
    (world, nodes)
}

/// Runs until all tasks run again, and returns how long that took.
fn time_until_all_run(world: &mut World) -> Duration {
    let began = world.now;
    let all_run = |w: &World| tasks().all(|task| w.running(&task).len() == 1);
    world.run_until(S * 80, "all run again", all_run);
    world.now.since(began)
}

/// With two nodes, only one observer reports the first death. With four, there are several.
#[test]
fn a_second_crash_after_a_restart_costs_no_more_than_the_first() {
    for (n, seed, age) in [(2, 0, MS), (2, 1, S), (2, 2, S * 5), (3, 3, S), (4, 4, S)] {
        let (mut world, nodes) = restarted(seed, n);
        world.run_for(age);
        world.crash(&nodes[0]);
        let stood = time_until_all_run(&mut world);
        assert!(stood < S / 2, "{n} nodes, {age:?} after the restart: {stood:?}");
        world.run_for(S);
        world.assert_no_overlap();
    }
}

/// The observer of the first death sends no report. A takeover waits only for the owner that followed the dead session.
#[test]
fn a_claim_that_a_later_owner_has_replaced_delays_no_takeover() {
    let (mut world, nodes) = restarted_without_reports(2);
    let joiner = nodes.last().unwrap();
    let dead = world.nodes.keys().find(|node| node.node == joiner.node).unwrap().clone();
    assert!(!world.nodes[joiner].machine.members().is_gone(&dead), "it was not told");
    // The restarted node has copies by then.
    world.run_for(S);
    world.crash(&nodes[0]);
    let stood = time_until_all_run(&mut world);
    assert!(stood < S / 2, "{stood:?}");
}

/// Only the restarted node runs the kind, so no node has replaced the dead session's claims.
#[test]
fn a_restarted_node_at_once_resumes_tasks_that_no_other_node_can_run() {
    let mut world = World::new(5);
    world.goal = 100_000;
    let storage_node = Setup { kinds: vec![("other", 1)], seeds: true, ..Setup::default() };
    let worker = Setup { seeds: true, ..Setup::default() };
    world.boot("n0", storage_node, Disk::default());
    let dead = world.boot("n1", worker.clone(), Disk::default());
    world.run_for(S * 2);
    world.start(&dead, "a");
    world.run_for(S * 2);
    world.crash(&dead);
    world.run_for(MS * 100);
    let again = world.boot("n1", worker, Disk::default());
    world.run_until(S * 2, "it goes on", |w| w.running("a") == [again.clone()]);
}

/// Neither dead node can have observed the other's death, and the survivors wait for neither report.
#[test]
fn two_processes_that_are_killed_at_once_cost_no_more_than_one() {
    for n in [3, 4, 5] {
        let setup = Setup::default();
        let (mut world, nodes) = World::cluster_of(7, n, &setup);
        world.goal = 100_000;
        tasks().for_each(|task| _ = world.start(&nodes[0], &task));
        world.run_for(S * 3);
        world.crash(&nodes[1]);
        world.crash(&nodes[2]);
        let stood = time_until_all_run(&mut world);
        assert!(stood <= MS * 600, "{n} nodes: {stood:?}");
    }
}
