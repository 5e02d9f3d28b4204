//! An isolated node reports its isolation in every mode, and no other node does (Rule 7).

use std::time::Duration;

use super::world::{MS, Setup, World};
use crate::ids::SessionId;
use crate::interface::{Event, Notice};
use crate::mode::Mode;

const S: Duration = Duration::from_secs(1);
/// The presets'.
const F: Duration = Duration::from_secs(5);

fn isolation_notices(world: &World, node: &SessionId) -> usize {
    world.count_notices(node, |notice| matches!(notice, Notice::Isolated { .. }))
}

fn isolation_end_notices(world: &World, node: &SessionId) -> usize {
    world.count_notices(node, |notice| *notice == Notice::IsolationEnded)
}

#[test]
fn an_isolated_node_reports_it_once_after_the_fence_timeout() {
    for mode in [Mode::Available, Mode::Lonely] {
        let setup = Setup { mode, ..Setup::default() };
        let (mut world, nodes) = World::cluster_of(1, 3, &setup);
        world.isolate(&nodes[0]);
        world.run_for(F - S);
        assert_eq!(isolation_notices(&world, &nodes[0]), 0, "{mode}: a hiccup is none");
        world.run_for(S + MS * 200);
        let missed = nodes[1..].iter().map(|node| node.node.clone()).collect();
        let told = Notice::Isolated { silent_peers: missed };
        assert_eq!(world.count_notices(&nodes[0], |notice| *notice == told), 1, "{mode}");
        // No second report follows when the other nodes are forgotten.
        world.run_for(S * 800);
        assert_eq!(
            (isolation_notices(&world, &nodes[0]), isolation_end_notices(&world, &nodes[0])),
            (1, 0),
            "{mode}"
        );
        world.heal();
        world.run_for(S * 5);
        assert_eq!(isolation_end_notices(&world, &nodes[0]), 1, "{mode}");
        assert!(
            nodes[1..].iter().all(|node| isolation_notices(&world, node) == 0),
            "{mode}: they have each other"
        );
    }
}

/// Peers that have left or are known dead do not count as missing, also when a new node joins later.
#[test]
fn the_last_node_of_a_cluster_is_not_isolated() {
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
        assert_eq!(isolation_notices(&world, &nodes[0]), 0, "crashes: {crashes}");
    }
}

/// After a stall the last echoes are old, but new ones arrive at once.
#[test]
fn a_stalled_process_is_not_isolated() {
    let (mut world, nodes) = World::cluster(3, 3);
    world.pause(&nodes[0], S * 8);
    world.run_for(S * 12);
    assert_eq!(isolation_notices(&world, &nodes[0]), 0);
}
