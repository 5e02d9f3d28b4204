//! Nodes whose heartbeats arrive in time, and whose messages wait in queues (Rule 37).

use std::time::Duration;

use super::world::{Fate, Fault, MS, Setup, World, name};
use crate::ids::SessionId;
use crate::interface::{Event, Notice};
use crate::machine::run::backpressure::MAX_WINDOW;
use crate::message::Message;

const S: Duration = Duration::from_secs(1);

fn delay(world: &mut World, by: Duration, matches: fn(&Message) -> bool) {
    world.faults.push(Fault { matches, fate: Fate::Late(by), times: usize::MAX });
}

fn is_checkpoint(message: &Message) -> bool {
    matches!(message, Message::Checkpoint { .. })
}

#[test]
fn a_released_task_starts_once_although_its_claimants_answer_each_other_late() {
    for late in [3, 8, 20] {
        let (mut world, owner, _) = World::owned(1, 3, &Setup::default());
        // Each claimant sees the release, but neither the other's claim nor its answer.
        world.blocked = Some(|_, _, message| matches!(message, Message::Offer { .. }));
        delay(&mut world, S * late, |message| matches!(message, Message::Ask { .. }));
        delay(&mut world, S * late, is_checkpoint);
        world.claims_take = S * late;
        world.drain(&owner, S);
        world.run_for(S * 50);
        world.assert_no_overlap();
        assert_ne!(world.runner("a"), owner);
    }
}

#[test]
fn goodbye_that_overtakes_gossip_causes_no_takeover() {
    let (mut world, owner, _) = World::owned(2, 4, &Setup::default());
    (world.claims_take, world.record_messages) = (S * 5, true);
    world.drain(&owner, S * 25);
    world.run_until(S * 25, "moved", |w| {
        w.count_notices(&owner, |n| matches!(n, Notice::Moved { .. })) > 0
    });
    world.run_for(S);
    world.give(&owner, Event::Leave);
    world.run_for(S * 10);
    assert!(!world.sent.iter().any(|(.., message)| matches!(message, Message::Ask { .. })));
    assert_ne!(world.runner("a"), owner);
}

fn released_to_late_replica(late: Duration) -> (World, SessionId) {
    let (mut world, owner, _) = World::with_storage_peer(3);
    delay(&mut world, late, is_checkpoint);
    world.drain(&owner, S * 10);
    world.run_until(S * 13, "drained", |world| world.nodes[&owner].drained.is_some());
    (world, owner)
}

#[test]
fn drain_waits_for_a_live_replica_that_acknowledges_late() {
    let (world, owner) = released_to_late_replica(S * 7);
    assert_eq!(
        world.count_notices(&owner, |it| matches!(it, Notice::Released { replicas: 1, .. })),
        1
    );
    assert_eq!(world.nodes[&owner].machine.unsaved().count(), 0);
}

#[test]
fn drain_reports_a_last_state_that_no_replica_has_acknowledged() {
    let (world, owner) = released_to_late_replica(S * 60);
    assert_eq!(world.nodes[&owner].machine.unsaved().collect::<Vec<_>>(), [&name("a")]);
}

#[test]
fn slow_replica_gets_a_bounded_number_of_checkpoints_and_only_the_newest() {
    const TASKS: usize = 400;
    let setup = Setup { max_running: 1_000, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(4, 1, &setup);
    (world.goal, world.step, world.max_events) = (1_000_000, MS * 200, 10_000_000);
    (0..TASKS).for_each(|task| _ = world.start(&nodes[0], &format!("t{task}")));
    let replica = world.boot("b", Setup { seeds: true, ..setup }, Default::default());
    delay(&mut world, MS * 400, is_checkpoint);
    world.run_for(S * 3);
    let steps = world.steps_done.clone();
    world.record_messages = true;
    world.run_for(S * 6);
    let sent = world.sent.iter().filter(|(.., message)| is_checkpoint(message)).count();
    assert!(sent <= MAX_WINDOW * 15, "{sent} checkpoints");
    for (task, steps) in steps {
        let held = &world.nodes[&replica].machine.at(task.as_str()).branches;
        let newest = held.values().flat_map(|it| it.iter()).map(|it| it.position.seq).max();
        assert!(newest >= Some(steps), "{task}: {newest:?} of {steps}");
    }
}

#[test]
fn overloaded_node_does_not_count_its_own_lag_against_its_peers() {
    let (mut world, nodes) = World::cluster(5, 4);
    for slow in [&nodes[0], &nodes[3]] {
        world.give(slow, Event::Lag(S * 4));
    }
    world.isolate(&nodes[3]);
    world.run_for(S * 12);
    let has_given_up =
        |world: &World, at: usize| world.nodes[&nodes[at]].machine.is_gone(&nodes[3]);
    let isolations =
        |world: &World| world.count_notices(&nodes[3], |it| matches!(it, Notice::Isolated { .. }));
    assert_eq!(
        (has_given_up(&world, 1), has_given_up(&world, 0), isolations(&world)),
        (true, false, 0)
    );
    world.run_for(S * 4);
    assert_eq!((has_given_up(&world, 0), isolations(&world)), (true, 1));
}
