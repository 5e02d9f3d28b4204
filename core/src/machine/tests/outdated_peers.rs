//! Peers of a release before 0.5.0: Rule 44.

use std::time::Duration;

use super::world::{Disk, Setup, World};
use crate::ids::SessionId;
use crate::interface::{CallError, Event};
use crate::record::NodeState;

const S: Duration = Duration::from_secs(1);

fn boot_outdated(world: &mut World) -> SessionId {
    let old = world.boot("old", Setup { is_outdated: true, ..Setup::default() }, Disk::default());
    world.run_for(S * 3);
    old
}

fn state(world: &World, node: &SessionId) -> NodeState {
    world.nodes[node].machine.state()
}

#[test]
fn a_node_does_not_join_until_the_outdated_peer_is_gone() {
    for is_direct in [true, false] {
        let (mut world, _) = World::cluster(1, 2);
        let old = boot_outdated(&mut world);
        let new = world.boot("new", Setup::default(), Disk::default());
        if !is_direct {
            world.partition_pair(&new, &old);
        }
        world.run_for(S * 90);
        world.give(&new, Event::StopWaiting);
        let call = world.start(&new, "a");
        assert_eq!(world.nodes[&new].replies[&call], Err(CallError::NotReady));
        assert_eq!(state(&world, &new), NodeState::Joining);
        world.crash(&old);
        world.run_until(S * 15, "it joins", |world| state(world, &new) == NodeState::Up);
    }
}

#[test]
fn a_dead_outdated_peer_in_gossip_delays_a_start_only_by_the_failure_timeout() {
    for is_killed in [true, false] {
        let (mut world, _) = World::cluster(1, 2);
        let old = boot_outdated(&mut world);
        // The peers of a lost host have no proof of its death.
        if !is_killed {
            world.isolate(&old);
        }
        world.crash(&old);
        let new = world.boot("new", Setup::default(), Disk::default());
        let limit = Setup::default().timing.silence_floor + S * 3;
        world.run_until(limit, "it joins", |world| state(world, &new) == NodeState::Up);
    }
}

#[test]
fn a_running_node_names_an_outdated_peer_and_keeps_its_tasks() {
    let (mut world, nodes) = World::cluster(1, 2);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let owner = world.runner("a");
    let old = boot_outdated(&mut world);
    world.run_for(S * 30);
    assert_eq!(world.running("a"), std::slice::from_ref(&owner));
    assert_eq!(world.nodes[&owner].machine.members().outdated_node(), Some(&old.node));
}
