//! Rule 35: copies in clusters with zones, shared hosts, web-only nodes and mixed disks.

use std::time::Duration;

use super::world::{Disk, MS, Setup, World, name};
use crate::ids::{HostName, SessionId, Zone};
use crate::location::Location;
use crate::message::Message;
use crate::nodes::Nodes;

const S: Duration = Duration::from_secs(1);

pub(super) fn worker() -> Setup {
    Setup::default()
}

pub(super) fn web(setup: Setup) -> Setup {
    Setup { kinds: Vec::new(), ..setup }
}

fn disk(setup: Setup) -> Setup {
    Setup { durable: true, ..setup }
}

fn zone(zone: &str) -> Setup {
    Setup { location: Location { zone: Zone::new(zone).ok(), ..Location::default() }, ..worker() }
}

/// A stable cluster of the nodes n0, n1, …, with a number of nodes for each setup.
pub(super) fn cluster(groups: &[(usize, Setup)]) -> (World, Vec<SessionId>) {
    let mut world = World::new(1);
    let setups = groups.iter().flat_map(|(count, setup)| vec![setup.clone(); *count]);
    let boot = |(i, setup)| world.boot(&format!("n{i}"), setup, Disk::default());
    let nodes = setups.enumerate().map(boot).collect();
    world.run_for(S * 20);
    world.goal = u64::MAX;
    (world, nodes)
}

pub(super) fn start_at(world: &mut World, owner: &SessionId, task: &str) {
    let only = Nodes::all().only([owner.node.as_str()]).unwrap();
    world.start_on(owner, task, "count", false, Some(only));
}

fn tasks() -> impl Iterator<Item = String> {
    (0..24).map(|i| format!("t{i}"))
}

fn busy(groups: &[(usize, Setup)]) -> (World, Vec<SessionId>) {
    let (mut world, nodes) = cluster(groups);
    tasks().for_each(|task| _ = world.start(&nodes[0], &task));
    world.run_for(S);
    (world, nodes)
}

/// The number of live nodes that have a checkpoint or the end of a task.
pub(super) fn copies(world: &World, among: &[SessionId], task: &str) -> usize {
    let live = among.iter().map(|node| &world.nodes[node]).filter(|node| node.alive);
    let runs = live.flat_map(|node| &node.disk.runs).filter(|((of, _), _)| *of == name(task));
    runs.filter(|(_, run)| !run.checkpoints.is_empty() || run.end.is_some()).count()
}

#[track_caller]
fn assert_copies(world: &World, among: &[SessionId], at_least: usize) {
    for task in tasks() {
        assert!(copies(world, among, &task) >= at_least, "{task} on {among:?}");
    }
}

#[test]
fn every_task_survives_the_loss_of_a_zone_or_a_host() {
    let pod = |host: &str, kernel| {
        let location = Location { zone: None, host: HostName::new(host).ok(), kernel };
        Setup { location, ..worker() }
    };
    for setups in [
        ["a", "b", "c"].map(zone),
        ["a", "b", "c"].map(|host| pod(host, Some(1))),
        [pod("a", Some(1)), pod("", Some(2)), pod("", Some(3))],
        [1, 2, 3].map(|ip| Setup { ip, ..worker() }),
        // One node names no zone.
        [zone("a"), zone("b"), Setup { ip: 2, ..worker() }],
    ] {
        let (mut world, nodes) = busy(&setups.map(|setup| (3, setup)));
        for group in nodes.chunks(3) {
            tasks().for_each(|task| assert_eq!(copies(&world, group, &task), 1, "{task}"));
        }
        nodes[..3].iter().for_each(|node| world.crash(node));
        world.run_for(S);
        tasks().for_each(|task| assert_eq!(world.running(&task).len(), 1));
    }
}

#[test]
fn web_only_and_diskless_nodes_displace_no_better_replica() {
    for (good, other) in [(worker(), web(worker())), (disk(worker()), worker())] {
        let (world, nodes) = busy(&[(3, good), (4, other)]);
        for task in tasks() {
            let own = usize::from(nodes[..3].contains(&world.runner(&task)));
            assert_eq!(copies(&world, &nodes[..3], &task), 2 + own, "{task}");
            assert_eq!(copies(&world, &nodes, &task), 3, "{task}");
        }
    }
}

#[test]
fn a_web_only_node_gets_an_extra_copy_if_no_worker_has_its_zone_or_a_disk() {
    for other in [zone("b"), disk(zone("a"))] {
        let (world, nodes) = busy(&[(3, zone("a")), (2, web(other))]);
        assert_copies(&world, &nodes[..3], 3);
        tasks().for_each(|task| assert_eq!(copies(&world, &nodes[3..], &task), 1));
    }
}

/// The task "a" commits on n0, while the checkpoints for n2 are lost.
fn with_a_hung_replica(near: Setup, best: Setup) -> (World, Vec<SessionId>) {
    let (mut world, nodes) = cluster(&[(1, zone("a")), (1, near), (1, best), (1, web(zone("a")))]);
    world.forced = true;
    world.blocked = Some(|_, to, message| {
        to.node.as_str() == "n2" && matches!(message, Message::Checkpoint { .. })
    });
    start_at(&mut world, &nodes[0], "a");
    (world, nodes)
}

#[test]
fn a_forced_commit_waits_for_the_other_zone_and_the_disk_until_the_failure_timeout() {
    for best in [zone("b"), disk(zone("a"))] {
        let (mut world, _) = with_a_hung_replica(zone("a"), best);
        world.run_for(S * 9);
        assert!(world.acknowledged.is_empty());
        world.run_for(S * 2);
        assert!(!world.acknowledged.is_empty());
    }
}

#[test]
fn the_only_node_of_another_zone_gets_copies_again_after_it_was_slow() {
    let (mut world, nodes) = with_a_hung_replica(zone("a"), zone("b"));
    world.run_for(S * 15);
    world.blocked = None;
    world.run_for(S * 70);
    assert_eq!(copies(&world, &nodes[2..3], "a"), 1);
}

#[test]
fn a_forced_commit_replaces_a_silent_replica_in_the_other_zone() {
    let (mut world, nodes) = cluster(&[(3, zone("a")), (2, web(zone("b")))]);
    world.forced = true;
    world.start(&nodes[0], "a");
    world.run_for(S);
    let far = nodes[3..].chunks(1).find(|node| copies(&world, node, "a") == 1).unwrap();
    world.pause(&far[0], S * 6);
    world.run_for(MS * 200);
    let before = world.acknowledged[&name("a")];
    world.run_for(S);
    assert!(world.acknowledged[&name("a")] > before);
    assert_eq!(copies(&world, &nodes[3..], "a"), 2);
}

#[test]
fn checkpoints_and_ends_spread_to_a_zone_that_appears() {
    for goal in [u64::MAX, 0] {
        let (mut world, _) = busy(&[(4, zone("a"))]);
        world.goal = goal;
        world.run_for(S);
        let new = world.boot("new", zone("b"), Disk::default());
        world.run_for(S * 4);
        assert_copies(&world, &[new], 1);
    }
}

#[test]
fn copies_stay_spread_after_a_drain() {
    let (mut world, nodes) = busy(&["a", "b", "c"].map(|it| (3, zone(it))));
    world.drain(&nodes[0], S * 25);
    world.run_for(S * 2);
    world.crash(&nodes[0]);
    nodes.chunks(3).for_each(|zone| assert_copies(&world, zone, 1));
}

#[test]
fn a_draining_replica_forwards_its_copy_outside_the_zone_of_a_silent_owner() {
    for other in [zone("b"), web(zone("b"))] {
        let (mut world, nodes) = busy(&[(5, zone("a")), (1, other.clone())]);
        // The owners never replace the copies themselves.
        world.blocked = Some(|from, _, message| {
            from.node.as_str() != "n5" && matches!(message, Message::Checkpoint { .. })
        });
        let foreign: Vec<String> = tasks().filter(|it| world.runner(it) != nodes[5]).collect();
        let new = [world.boot("new", other, Disk::default())];
        world.run_for(S * 2);
        world.drain(&nodes[5], S * 25);
        world.run_for(S * 4);
        foreign.iter().for_each(|task| assert_eq!(copies(&world, &new, task), 1, "{task}"));
    }
}

#[test]
fn the_last_node_with_a_disk_keeps_its_copies_when_it_drains() {
    let (mut world, nodes) = busy(&[(2, disk(worker())), (3, worker())]);
    for node in &nodes[..2] {
        world.drain(node, S * 25);
        world.run_until(S * 5, "drained", |world| world.nodes[node].drained.is_some());
        world.run_for(S);
        assert_copies(&world, &nodes[1..2], 1);
        world.crash(node);
    }
}

#[test]
fn another_zone_knows_a_spec_before_gossip_carries_it() {
    let (mut world, nodes) = cluster(&[(8, zone("a")), (1, zone("b"))]);
    world.push_delay = MS * 100;
    world.run_for(MS * 20);
    tasks().for_each(|task| start_at(&mut world, &nodes[0], &task));
    world.run_for(MS * 2);
    tasks().for_each(|task| assert!(world.nodes[&nodes[8]].machine.spec(&name(&task)).is_some()));
}

#[test]
fn a_task_without_a_checkpoint_on_a_diskless_node_survives_a_restart_of_all_nodes() {
    let (mut world, nodes) = cluster(&[(2, disk(worker())), (2, worker())]);
    world.commit_every = u64::MAX;
    tasks().for_each(|task| _ = world.start(&nodes[0], &task));
    world.run_for(S);
    nodes.iter().for_each(|node| world.crash(node));
    for node in &nodes[..2] {
        world.boot(node.node.as_str(), disk(worker()), world.disk_of(node));
    }
    world.run_for(S * 25);
    tasks().for_each(|task| assert_eq!(world.running(&task).len(), 1, "{task}"));
}
