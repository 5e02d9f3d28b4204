//! A task runs only on the nodes that its placement filter allows, whatever happens to the nodes.

use std::time::Duration;

use super::world::{Disk, Setup, World};
use crate::claim::Phase;
use crate::ids::SessionId;
use crate::interface::CallError;
use crate::message::Refusal;
use crate::nodes::Nodes;

const S: Duration = Duration::from_secs(1);

/// One node with a label, two with another one.
fn labelled(seed: u64) -> (World, SessionId, [SessionId; 2]) {
    let mut world = World::new(seed);
    let setup = |label| Setup { labels: vec![label], ..Setup::default() };
    let plain = world.boot("n1", setup("cpu"), Disk::default());
    let special = ["n2", "n3"].map(|node| world.boot(node, setup("gpu"), Disk::default()));
    world.run_for(S * 12);
    world.goal = 100_000;
    (world, plain, special)
}

#[test]
fn a_task_with_a_placement_filter_is_started_and_taken_over_only_by_matching_nodes() {
    for seed in 0..5 {
        let (mut world, plain, special) = labelled(seed);
        let gpu = Nodes::all().labelled(["gpu"]).unwrap();
        world.start_on(&plain, "a", "count", false, Some(gpu));
        world.run_for(S * 3);
        let first = world.runner("a");
        assert!(special.contains(&first));
        world.crash(&first);
        world.run_for(S * 15);
        let second = world.runner("a");
        assert!(special.contains(&second) && second != first);
        // No matching node is left, so the task is parked until one joins.
        world.drain(&second, S * 5);
        world.run_for(S * 20);
        assert_eq!(world.running("a"), []);
        let kept = world.owner(&plain, "a").unwrap();
        assert_eq!(kept.phase, Phase::Parked { until_resumed: false });
        let setup = Setup { labels: vec!["ssd", "gpu"], ..Setup::default() };
        let third = world.boot("n4", setup, Disk::default());
        world.run_for(S * 20);
        assert_eq!(world.runner("a"), third);
        world.assert_no_overlap();
    }
}

#[test]
fn a_start_whose_filter_matches_no_node_is_refused() {
    let (mut world, plain, _) = labelled(9);
    let nowhere = [
        Nodes::all().labelled(["tpu"]).unwrap(),
        Nodes::all().only(["n9"]).unwrap(),
        Nodes::all().labelled(["cpu"]).unwrap().except(["n1"]).unwrap(),
    ];
    for (number, nodes) in nowhere.into_iter().enumerate() {
        let task = format!("a{number}");
        let call = world.start_on(&plain, &task, "count", false, Some(nodes));
        world.run_for(S * 2);
        let reply = world.nodes[&plain].replies[&call].clone();
        assert_eq!(reply, Err(CallError::NoNode(Refusal::Excluded)));
        assert_eq!(world.running(&task), []);
    }
}
