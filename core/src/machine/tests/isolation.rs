//! An isolated node reports its isolation in every mode, and no other node does (Rule 7).

use std::time::Duration;

use super::world::{MS, Setup, World};
use crate::ids::SessionId;
use crate::io::{Event, Notice};
use crate::mode::Mode;

const S: Duration = Duration::from_secs(1);
/// The presets'.
const F: Duration = Duration::from_secs(5);

fn cut_off(world: &World, node: &SessionId) -> usize {
    world.told(node, |notice| matches!(notice, Notice::CutOff { .. }))
}

fn ended(world: &World, node: &SessionId) -> usize {
    world.told(node, |notice| *notice == Notice::CutOffEnded)
}

#[test]
fn a_node_that_is_cut_off_says_so_after_f_and_once() {
    for mode in [Mode::Available, Mode::Lonely] {
        let setup = Setup { mode, ..Setup::default() };
        let (mut world, nodes) = World::cluster_of(1, 3, &setup);
        world.isolate(&nodes[0]);
        world.run_for(F - S);
        assert_eq!(cut_off(&world, &nodes[0]), 0, "{mode}: a hiccup is none");
        world.run_for(S + MS * 200);
        let missed = nodes[1..].iter().map(|node| node.node.clone()).collect();
        let told = Notice::CutOff { missed };
        assert_eq!(world.told(&nodes[0], |notice| *notice == told), 1, "{mode}");
        // No second report follows when the other nodes are forgotten.
        world.run_for(S * 800);
        assert_eq!((cut_off(&world, &nodes[0]), ended(&world, &nodes[0])), (1, 0), "{mode}");
        world.heal();
        world.run_for(S * 5);
        assert_eq!(ended(&world, &nodes[0]), 1, "{mode}");
        assert!(
            nodes[1..].iter().all(|node| cut_off(&world, node) == 0),
            "{mode}: they have each other"
        );
    }
}

/// Peers that have left or are known dead do not count as missing, also when a new node joins later.
#[test]
fn a_node_that_is_the_last_one_is_not_cut_off() {
    for crashes in [true, false] {
        let (mut world, nodes) = World::cluster(2, 2);
        if !crashes {
            world.drain(&nodes[1], S);
            world.run_for(S);
            world.give(&nodes[1], Event::Leave);
            world.run_for(S);
        }
        world.crash(&nodes[1]);
        world.run_for(S * 30);
        world.boot("n2", Setup { seeds: true, ..Setup::default() }, Default::default());
        world.run_for(S * 3);
        assert_eq!(cut_off(&world, &nodes[0]), 0, "crashes: {crashes}");
    }
}

/// After a stall the last echoes are old, but new ones arrive at once.
#[test]
fn a_process_that_stood_still_is_not_cut_off() {
    let (mut world, nodes) = World::cluster(3, 3);
    world.pause(&nodes[0], S * 8);
    world.run_for(S * 12);
    assert_eq!(cut_off(&world, &nodes[0]), 0);
}
