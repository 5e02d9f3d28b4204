//! After the crash of a node with many tasks, resuming them comes before all work that can wait.

use std::time::Duration;

use super::world::{MS, Setup, World};
use crate::ids::SessionId;
use crate::message::Message;

/// Returns a node with many tasks, and their names.
fn busy_cluster() -> (World, SessionId, Vec<String>) {
    let (mut world, nodes) = World::cluster_of(1, 4, &Setup::default());
    (world.goal, world.step, world.max_events) = (u64::MAX, Duration::from_secs(5), 1_000_000);
    let names: Vec<String> = (0..400).map(|number| format!("task/{number}")).collect();
    for name in &names {
        world.start(&nodes[1], name);
    }
    world.run_for(Duration::from_secs(6));
    let moved: Vec<_> = names.into_iter().filter(|name| world.runner(name) == nodes[0]).collect();
    assert!(moved.len() > 64, "{}", moved.len());
    (world, nodes[0].clone(), moved)
}

#[test]
fn tasks_resume_at_once_and_get_new_replicas_afterwards() {
    let (mut world, dead, moved) = busy_cluster();
    world.record_messages = true;
    world.crash(&dead);
    world.run_for(MS * 80);
    assert!(moved.iter().all(|name| world.runner(name) != dead));
    assert!(!world.sent.iter().any(|(.., message)| matches!(message, Message::Checkpoint { .. })));

    world.run_for(MS * 200);
    for name in &moved {
        let owner = world.runner(name);
        let replicas = &world.claim_of(&owner, name).unwrap().replicas;
        assert!(replicas.len() == 2 && !replicas.contains(&owner.node), "{name}: {replicas:?}");
    }
}

#[test]
fn first_claims_go_alone_and_missing_answers_delay_the_others_only_briefly() {
    let (mut world, dead, moved) = busy_cluster();
    world.blocked = Some(|_, _, message| matches!(message, Message::Answers { .. }));
    let takers: Vec<SessionId> =
        (0..400).map(|n| world.runner(&format!("task/{n}"))).filter(|it| *it != dead).collect();
    let claimed = |world: &World| {
        moved
            .iter()
            .filter(|name| takers.iter().any(|by| world.claim_of(by, name).is_some()))
            .count()
    };
    world.crash(&dead);
    world.run_for(MS * 45);
    assert_eq!(claimed(&world), 3 * 8);
    world.run_for(MS * 50);
    assert_eq!(claimed(&world), moved.len());
}
