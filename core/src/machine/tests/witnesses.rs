//! Rule 13 in clusters that are large enough for a start to ask only the name's witnesses.

use std::collections::BTreeSet;
use std::time::Duration;

use super::world::{Disk, MS, Setup, World, name};
use crate::ids::SessionId;
use crate::message::Message;
use crate::nodes::Nodes;
use crate::placement::rendezvous;

const S: Duration = Duration::from_secs(1);
const NODES: usize = 9;

/// A stable cluster in which pushes are slow, with its nodes in the rendezvous order of "a".
fn stable(seed: u64) -> (World, Vec<SessionId>) {
    let (mut world, nodes) = World::cluster(seed, NODES);
    world.run_for(S * 12);
    (world.goal, world.push_delay, world.record_messages) = (u64::MAX, MS * 100, true);
    (world, rendezvous(&name("a"), &nodes).into_iter().cloned().collect())
}

fn start_on(world: &mut World, caller: &SessionId, allowed: &[SessionId]) -> u64 {
    let nodes = Nodes::all().only(allowed.iter().map(|it| it.node.as_str())).unwrap();
    world.start_on(caller, "a", "count", false, Some(nodes))
}

fn asked(world: &World) -> BTreeSet<&SessionId> {
    let asks = world.sent.iter().filter(|(.., message)| matches!(message, Message::Ask { .. }));
    asks.map(|(_, _, to, _)| to).collect()
}

#[test]
fn a_start_asks_three_witnesses_and_its_caller() {
    let (mut world, order) = stable(1);
    start_on(&mut world, &order[7], &order[8..]);
    world.run_for(MS * 10);
    assert_eq!(world.runner("a"), order[8]);
    assert_eq!(asked(&world), order[..3].iter().chain([&order[7]]).collect());
}

#[test]
#[ignore = "slow"]
fn any_two_claimants_start_one_run() {
    let pairs = (0..NODES).flat_map(|x| (0..x).map(move |y| [x, y]));
    for (pair, delay) in pairs.zip([0, 100, 300, 500, 20_000].into_iter().cycle()) {
        let (mut world, order) = stable(2);
        let calls = pair.map(|at| {
            world.run_for(Duration::from_micros(delay));
            (&order[at], start_on(&mut world, &order[at], &order[at..=at]))
        });
        world.run_for(S);
        assert_eq!(world.stretches.len(), 1, "{pair:?}");
        for (node, call) in calls {
            assert_eq!(world.nodes[node].replies[&call], Ok(world.stretches[0].run), "{pair:?}");
        }
    }
}

#[test]
fn a_claimant_asks_all_peers_if_a_witness_is_silent_or_dies() {
    let faults: [fn(&mut World, &SessionId); 2] = [World::crash, |world, at| world.pause(at, S)];
    for fault in faults {
        let (mut world, order) = stable(3);
        start_on(&mut world, &order[8], &order[8..]);
        fault(&mut world, &order[1]);
        world.run_for(S * 3);
        assert_eq!(asked(&world).len(), NODES - 1);
        assert_eq!(world.runner("a"), order[8]);
    }
}

#[test]
fn all_peers_are_asked_after_a_join() {
    for (wait, expected) in [(3, NODES), (15, 3)] {
        let (mut world, order) = stable(4);
        world.boot("new", Setup::default(), Disk::default());
        world.run_for(S * wait);
        start_on(&mut world, &order[8], &order[8..]);
        world.run_for(MS * 10);
        assert_eq!(asked(&world).len(), expected, "{wait}");
    }
}

#[test]
fn the_only_other_eligible_node_resumes_a_task_that_gossip_never_carried() {
    let (mut world, order) = stable(5);
    start_on(&mut world, &order[0], &order[7..]);
    world.run_for(MS * 2);
    let owner = world.runner("a");
    world.crash(&owner);
    world.run_for(MS * 400);
    assert_ne!(world.runner("a"), owner);
}

#[test]
fn a_node_that_has_the_name_on_its_disk_is_asked() {
    let (mut world, order) = stable(6);
    let run = crate::ids::RunId { number: 1, uuid: uuid::Uuid::from_u128(1) };
    let message = Message::FoundOnDisk { runs: vec![(name("a"), run, None)] };
    world.give(&order[8], crate::interface::Event::Message { from: order[7].clone(), message });
    world.run_for(S * 30);
    start_on(&mut world, &order[8], &order[8..]);
    world.run_for(MS * 10);
    assert!(asked(&world).contains(&order[7]));
}
