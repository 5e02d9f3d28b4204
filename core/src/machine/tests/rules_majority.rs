//! Which side of a partition may start a new run (Rule 51).

use std::time::Duration;

use super::world::{Disk, Setup, World};
use crate::claim::Phase;
use crate::ids::SessionId;
use crate::interface::{CallError, Event};
use crate::message::Message;
use crate::mode::Mode;

const S: Duration = Duration::from_secs(1);

/// The nodes that start a new run when they are asked to.
fn starters(world: &mut World, nodes: &[SessionId]) -> Vec<usize> {
    let now = world.now;
    let start = |(index, node)| world.start(node, &format!("{index} at {now:?}"));
    let calls: Vec<u64> = nodes.iter().enumerate().map(start).collect();
    world.run_for(S * 8);
    let has_started = |index: &usize| match world.nodes[&nodes[*index]].replies.get(&calls[*index])
    {
        Some(Ok(_)) => true,
        None | Some(Err(CallError::NoMajority(_))) => false,
        Some(Err(other)) => panic!("{other}"),
    };
    (0..nodes.len()).filter(has_started).collect()
}

#[test]
fn a_minority_of_two_starts_no_run_even_before_it_has_noticed() {
    let (mut world, nodes) = World::cluster(1, 5);
    world.split(&nodes[..2], &nodes[2..]);
    let call = world.start(&nodes[0], "order");
    world.run_for(S * 20);
    assert_eq!((world.running("order"), world.nodes[&nodes[0]].replies.get(&call)), (vec![], None));
    assert_eq!(starters(&mut world, &nodes), [2, 3, 4]);
    world.heal();
    world.run_for(S * 8);
    assert_eq!(world.running("order").len(), 1);
    assert_eq!(starters(&mut world, &nodes), [0, 1, 2, 3, 4]);
}

#[test]
fn an_unanswered_start_of_a_fenced_node_never_replaces_the_run_of_the_majority() {
    let setup = Setup { mode: Mode::Lonely, ..Setup::default() };
    for owner in [1, 2] {
        let (mut world, nodes) = World::cluster_of(1, 3, &setup);
        world.isolate(&nodes[0]);
        let unanswered = world.start(&nodes[0], "account");
        world.run_for(S * 15);
        let call = world.start(&nodes[owner], "account");
        world.run_for(S * 5);
        let run = world.nodes[&nodes[owner]].replies[&call].clone().unwrap();
        world.heal();
        world.run_for(S * 10);
        // The majority's run is released too, so a taker could choose between both.
        world.isolate(&world.running("account")[0]);
        world.run_for(S * 8);
        world.heal();
        world.run_for(S * 10);
        let call = world.start(&nodes[0], "account");
        world.run_for(S * 5);
        let replies = &world.nodes[&nodes[0]].replies;
        assert_eq!(replies[&call], Ok(run));
        assert!(replies[&unanswered].as_ref().ok().is_none_or(|it| *it == run), "{replies:?}");
    }
}

/// A released claim would outlive the node in gossip, and could replace the run that the majority has started.
#[test]
fn a_drain_in_a_minority_releases_no_unanswered_start() {
    let (mut world, nodes) = World::cluster(1, 3);
    world.isolate(&nodes[0]);
    world.start(&nodes[0], "account");
    world.run_for(S * 15);
    assert_eq!(world.claim_of(&nodes[0], "account").map(|it| &it.phase), Some(&Phase::Claimed));
    world.drain(&nodes[0], S * 20);
    for _ in 0..200 {
        world.run_for(S / 10);
        let phase = world.claim_of(&nodes[0], "account").map(|it| &it.phase);
        assert_ne!(phase, Some(&Phase::Released));
    }
}

/// As when a firewall drops only its datagrams.
#[test]
fn a_node_that_only_asks_for_rosters_loses_its_tasks() {
    let (mut world, owner, others) = World::owned(3, 3, &Setup::default());
    world.isolate(&owner);
    for _ in 0..15 {
        for peer in &others {
            let message = Message::AskRoster { age: Some(S) };
            world.give(peer, Event::Message { from: owner.clone(), message });
        }
        world.run_for(S);
    }
    assert!(world.running("a").iter().any(|it| others.contains(it)));
}

#[test]
fn of_two_halves_the_one_with_the_oldest_member_starts_runs() {
    let (mut world, nodes) = World::cluster(2, 4);
    world.split(&nodes[..2], &nodes[2..]);
    world.run_for(S * 20);
    let oldest = (0..4).min_by_key(|index| nodes[*index].nonce).unwrap();
    assert_eq!(starters(&mut world, &nodes), if oldest < 2 { [0, 1] } else { [2, 3] });
}

/// Three of the five first members meet, but the majority has replaced those five by three.
#[test]
fn nodes_that_were_declared_dead_make_no_majority_with_a_node_that_follows_them() {
    let (mut world, nodes) = World::cluster(3, 5);
    world.split(&nodes[..2], &nodes[2..]);
    world.run_for(S * 30);
    world.split(&nodes[2..3], &nodes[3..]);
    world.run_for(S * 8);
    nodes[..2].iter().for_each(|node| world.heal_pair(node, &nodes[2]));
    world.run_for(S * 10);
    assert_eq!(starters(&mut world, &nodes), [3, 4]);
}

#[test]
#[ignore = "slow"]
fn a_minority_stays_one_after_it_has_forgotten_the_others_until_their_successors_come() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(4, 3, &setup);
    world.isolate(&nodes[0]);
    world.run_for(setup.timing.dead_node_grace + S * 120);
    assert_eq!(starters(&mut world, &nodes), [1, 2]);
    let disks: Vec<Disk> = nodes[1..].iter().map(|node| world.disk_of(node)).collect();
    nodes[1..].iter().for_each(|node| world.crash(node));
    world.heal();
    for (node, disk) in nodes[1..].iter().zip(disks) {
        world.boot(node.node.as_str(), setup.clone(), disk);
    }
    world.run_for(S * 20);
    assert_eq!(starters(&mut world, &nodes[..1]), [0]);
}

#[test]
fn a_node_without_kinds_is_no_member() {
    let (mut world, mut nodes) = World::cluster(5, 3);
    let client = Setup { kinds: Vec::new(), seeds: true, ..Setup::default() };
    nodes.extend(["w0", "w1", "w2"].map(|id| world.boot(id, client.clone(), Disk::default())));
    world.run_for(S * 5);
    world.split(&nodes[..2], &nodes[2..]);
    world.run_for(S * 20);
    assert_eq!(starters(&mut world, &nodes), [0, 1]);
}
