//! A drain of many tasks: offers go out as fast as the targets answer.

use super::super::world::{Fate, Fault, MS, Setup};
use super::*;
use crate::interface::{Congestion, Event};
use crate::machine::handover::pacing::{MAX_IN_FLIGHT, MAX_WORKING_IN_FLIGHT};

const TASKS: usize = 300;

/// A node that runs all tasks, with steps of 100 ms.
fn loaded(seed: u64) -> (World, SessionId, Setup) {
    let setup = Setup { max_running: 1_000, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(seed, 1, &setup);
    (world.goal, world.step, world.max_events) = (1_000_000, MS * 100, 10_000_000);
    for task in 0..TASKS {
        world.start(&nodes[0], &format!("t{task}"));
        world.run_for(MS);
    }
    world.run_for(S);
    (world, nodes[0].clone(), setup)
}

fn join(world: &mut World, node: &str, setup: &Setup) -> SessionId {
    world.boot(node, Setup { seeds: true, ..setup.clone() }, Default::default())
}

fn offers(world: &World) -> impl Iterator<Item = &Message> {
    world.sent.iter().map(|(.., message)| message).filter(|message| is_offer(message))
}

fn assert_all_moved(world: &mut World, source: &SessionId, within: Duration) {
    world.run_until(within, "drained", |world| world.nodes[source].drained.is_some());
    world.run_for(S);
    assert_eq!(world.nodes[source].congestion, Congestion::None);
    world.assert_no_overlap();
    for task in (0..TASKS).map(|task| format!("t{task}")) {
        assert_ne!(world.runner(&task), *source);
        assert!(world.gaps(&task).iter().all(|gap| *gap <= MS * 50), "{:?}", world.gaps(&task));
    }
}

#[test]
fn drain_of_many_tasks_keeps_few_offers_ahead_of_the_stopped_tasks() {
    let (mut world, source, setup) = loaded(1);
    join(&mut world, "b", &setup);
    world.run_for(S * 5);
    world.record_messages = true;
    world.drain(&source, S * 25);
    assert_eq!(offers(&world).count(), MAX_WORKING_IN_FLIGHT);
    assert_all_moved(&mut world, &source, S * 2);
}

#[test]
#[ignore = "slow"]
fn target_that_does_not_answer_its_offers_delays_the_drain_only_once() {
    let (mut world, source, setup) = loaded(2);
    join(&mut world, "b", &setup);
    join(&mut world, "c", &setup);
    world.run_for(S * 5);
    world.blocked = Some(|_, to, message| to.node.as_str() == "c" && is_offer(message));
    world.drain(&source, S * 25);
    assert_all_moved(&mut world, &source, S * 4);
}

#[test]
fn tasks_keep_running_until_a_joining_target_is_up() {
    let (mut world, source, setup) = loaded(3);
    let target = join(&mut world, "b", &setup);
    let knows = |world: &World| world.nodes[&source].machine.members().get(&target).is_some();
    world.run_until(S, "it is known", knows);
    world.drain(&source, S * 25);
    assert_all_moved(&mut world, &source, S * 10);
}

#[test]
fn long_step_is_no_congestion() {
    let (mut world, owner, _) = in_a_long_step(4);
    world.drain(&owner, S * 5);
    world.run_for(S * 3);
    assert_eq!(world.nodes[&owner].congestion, Congestion::None);
}

#[test]
#[ignore = "slow"]
fn drain_to_a_slow_target_stops_all_steps_after_half_of_its_budget() {
    let (mut world, source, setup) = loaded(7);
    join(&mut world, "b", &setup);
    world.run_for(S * 5);
    let late =
        Fault { matches: is_checkpoint_reply, fate: Fate::Late(MS * 400), times: usize::MAX };
    world.faults.push(late);
    world.run_for(S);
    world.drain(&source, S * 10);
    for congestion in [Congestion::Queued, Congestion::ShortOfTime] {
        world.run_for(S * 3);
        assert_eq!(world.nodes[&source].congestion, congestion);
    }
}

#[test]
fn task_whose_replicas_have_its_state_moves_without_a_checkpoint() {
    let (mut world, owner, _) = World::owned(8, 3, &Setup::default());
    (world.step, world.record_messages) = (S, true);
    world.steps.insert(name("a"), S);
    world.run_for(S * 2 + MS * 500);
    world.sent.clear();
    world.drain(&owner, S * 25);
    world.run_until(S * 2, "drained", |world| world.nodes[&owner].drained.is_some());
    assert_moved(&world);
    assert!(!world.sent.iter().any(|(.., it)| matches!(it, Message::Checkpoint { .. })));
}

/// Like `loaded`, but with a peer, and after every task but `t0` has reported that it mostly waits.
fn loaded_with_waiting_tasks(seed: u64) -> (World, SessionId) {
    let (mut world, source, setup) = loaded(seed);
    join(&mut world, "b", &setup);
    for task in (1..TASKS).map(|task| format!("t{task}")) {
        let claim = world.claim_of(&source, &task).unwrap();
        let event =
            Event::MostlyWaiting { name: claim.name.clone(), epoch: claim.epoch, is_waiting: true };
        world.give(&source, event);
    }
    world.run_for(S * 5);
    (world, source)
}

#[test]
fn drain_offers_waiting_tasks_only_as_fast_as_the_target_answers() {
    let (mut world, source) = loaded_with_waiting_tasks(5);
    world.record_messages = true;
    world.blocked = Some(|_, _, message| matches!(message, Message::OfferReply { .. }));
    world.drain(&source, S * 25);
    world.run_for(MS * 400);
    assert_eq!(offers(&world).count(), MAX_IN_FLIGHT);
    let works = |it: &Message| matches!(it, Message::Offer { claim, .. } if !claim.mostly_waits);
    assert!(offers(&world).any(works), "the task that works is offered at once");
    world.blocked = None;
    assert_all_moved(&mut world, &source, S * 3);
}

#[test]
fn waiting_tasks_in_long_steps_do_not_delay_the_offers_of_others() {
    let (mut world, source) = loaded_with_waiting_tasks(6);
    world.step = S * 4;
    world.run_for(MS * 200);
    world.drain(&source, S * 25);
    assert_all_moved(&mut world, &source, S * 5);
}

#[test]
fn tasks_move_first_and_the_drain_ends_when_its_copies_are_replaced() {
    let setup = Setup { max_running: 1_000, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(1, 3, &setup);
    (world.goal, world.step, world.max_events) = (u64::MAX, S * 6, 10_000_000);
    let names: Vec<String> = (0..TASKS * 3).map(|task| format!("t{task}")).collect();
    for name in &names {
        world.start(&nodes[1], name);
    }
    world.run_for(MS * 6500);
    world.drain(&nodes[0], S * 25);
    world.record_messages = true;
    let new = join(&mut world, "new", &setup);
    world.run_for(MS * 1800);
    assert_eq!(world.nodes[&new].machine.state(), crate::record::NodeState::Up);
    let copies = |world: &World| {
        world.sent.iter().filter(|(.., it)| matches!(it, Message::Checkpoint { .. })).count()
    };
    assert_eq!(copies(&world), 0);

    world.run_for(S);
    assert!(copies(&world) >= TASKS, "the drain only waits for steps");
    world.run_until(S * 10, "drained", |world| world.nodes[&nodes[0]].drained.is_some());
    for name in &names {
        let replicas = &world.claim_of(&world.runner(name), name).unwrap().replicas;
        assert!(replicas.len() == 2 && !replicas.contains(&nodes[0].node), "{name}: {replicas:?}");
    }
}
