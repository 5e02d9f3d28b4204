//! A node crashes and is started again, and then another one crashes: nothing stands still for what is known to be
//! over (Rules 5, 13 and 24).

use std::time::Duration;

use super::world::{Disk, MS, Setup, World};
use crate::ids::SessionId;
use crate::io::Event;
use crate::message::Message;
use crate::record::NodeState;

const S: Duration = Duration::from_secs(1);
const TASKS: u32 = 12;

fn tasks() -> impl Iterator<Item = String> {
    (0..TASKS).map(|i| format!("t{i}"))
}

/// The last node of so many crashes and is started again, without a disk; it is up.
fn restarted(seed: u64, n: usize) -> (World, Vec<SessionId>) {
    restarted_in(World::cluster(seed, n))
}

/// The same among nodes that tell nobody who has died.
fn untold(n: usize) -> (World, Vec<SessionId>) {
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
    // Gossip has all that the dead one had said.
    world.give(&joiner, Event::CaughtUp { of: dead });
    let is_up = |w: &World| w.nodes[&joiner].machine.state() == NodeState::Up;
    world.run_until(S, "up", is_up);
    nodes.push(joiner);
    (world, nodes)
}

/// For how long the task stood still that did so for longest, from now on.
fn longest_stand(world: &mut World) -> Duration {
    let began = world.now;
    let all_run = |w: &World| tasks().all(|task| w.running(&task).len() == 1);
    world.run_until(S * 80, "all run again", all_run);
    world.now.since(began)
}

/// Two nodes are left with the word of one who saw the first death; with four there are others who saw it.
#[test]
fn a_second_crash_after_a_restart_costs_no_more_than_the_first() {
    for (n, seed, age) in [(2, 0, MS), (2, 1, S), (2, 2, S * 5), (3, 3, S), (4, 4, S)] {
        let (mut world, nodes) = restarted(seed, n);
        world.run_for(age);
        world.crash(&nodes[0]);
        let stood = longest_stand(&mut world);
        assert!(stood < S / 2, "{n} nodes, {age:?} after the restart: {stood:?}");
        world.run_for(S);
        world.assert_no_overlap();
    }
}

/// The same where the one who saw the first death is of a build that tells nobody: whoever had the tasks after the dead
/// session is the one to wait for.
#[test]
fn a_claim_that_a_later_owner_has_replaced_holds_nobody_up() {
    let (mut world, nodes) = untold(2);
    let joiner = nodes.last().unwrap();
    let dead = world.nodes.keys().find(|node| node.node == joiner.node).unwrap().clone();
    assert!(!world.nodes[joiner].machine.members().is_gone(&dead), "it was not told");
    // It has copies by then.
    world.run_for(S);
    world.crash(&nodes[0]);
    let stood = longest_stand(&mut world);
    assert!(stood < S / 2, "{stood:?}");
}

/// Only the node that was restarted runs the kind, so nobody has replaced the dead session's claims.
#[test]
fn a_restarted_node_goes_on_at_once_with_what_nobody_else_can_run() {
    let mut world = World::new(5);
    world.goal = 100_000;
    let keeper = Setup { kinds: vec![("other", 1)], seeds: true, ..Setup::default() };
    let worker = Setup { seeds: true, ..Setup::default() };
    world.boot("n0", keeper, Disk::default());
    let dead = world.boot("n1", worker.clone(), Disk::default());
    world.run_for(S * 2);
    world.start(&dead, "a");
    world.run_for(S * 2);
    world.crash(&dead);
    world.run_for(MS * 100);
    let again = world.boot("n1", worker, Disk::default());
    world.run_until(S * 2, "it goes on", |w| w.running("a") == [again.clone()]);
}

/// Neither of the two can have seen the other one die, and the third waits for the word of neither.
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
        let stood = longest_stand(&mut world);
        assert!(stood <= MS * 600, "{n} nodes: {stood:?}");
    }
}
