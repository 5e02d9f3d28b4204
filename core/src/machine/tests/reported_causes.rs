//! Reports name the true cause: how an owner was lost, that a process stalled, or why no node runs a task.

use std::time::Duration;

use super::world::{MS, Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{CallError, Notice};
use crate::message::Refusal;
use crate::reason::StartReason;

const S: Duration = Duration::from_secs(1);

/// Returns three nodes and the owner of "a", whose steps take `step`, and cannot be stopped if `stuck`.
fn owned(seed: u64, step: Duration, stuck: bool) -> (World, SessionId) {
    let (mut world, nodes) = World::cluster(seed, 3);
    world.goal = 100_000;
    world.step = step;
    world.stuck.extend(stuck.then(|| name("a")));
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let owner = world.runner("a");
    (world, owner)
}

/// The reasons for which "a" started since `from`.
fn reasons(world: &World, from: crate::time::Time) -> Vec<Option<StartReason>> {
    let notices = world.nodes.values().flat_map(|node| &node.notices);
    let reason = |notice: &Notice| match notice {
        Notice::Started { reason, .. } => Some(*reason),
        _ => None,
    };
    notices.filter(|(at, _)| *at > from).filter_map(|(_, notice)| reason(notice)).collect()
}

#[test]
fn a_dead_a_silent_a_drained_and_a_stuck_owner_give_different_reasons() {
    type Loss = fn(&mut World, &SessionId);
    let losses: [(StartReason, Loss); 4] = [
        (StartReason::Died, |world, owner| world.crash(owner)),
        (StartReason::Silent, |world, owner| world.pause(owner, S * 100)),
        (StartReason::DrainCut, |world, owner| {
            world.drain(owner, S * 20);
            world.run_for(S);
            world.crash(owner);
        }),
        (StartReason::Unstoppable, |world, owner| {
            world.drain(owner, S * 3);
            world.run_until(S * 10, "the drain ends", |w| w.nodes[owner].drained.is_some());
            world.run_for(MS * 5);
            world.crash(owner);
        }),
    ];
    for (expected, lose) in losses {
        let (mut world, owner) = owned(1, S * 30, expected == StartReason::Unstoppable);
        let from = world.now;
        lose(&mut world, &owner);
        world.stuck.clear();
        world.run_for(S * 20);
        assert_eq!(reasons(&world, from), [Some(expected)]);
    }
}

#[test]
fn a_resume_after_a_pause_is_reported_as_such() {
    let (mut world, owner) = owned(2, MS * 50, false);
    world.command(&owner, "a", RunCommand::Pause);
    world.run_for(S);
    assert_eq!(world.owner(&owner, "a").unwrap().phase, Phase::Paused);
    let from = world.now;
    world.command(&owner, "a", RunCommand::Run);
    world.run_for(S);
    assert_eq!(reasons(&world, from), [Some(StartReason::Resumed)]);
}

#[test]
fn a_stalled_process_reports_for_how_long_and_which_tasks_moved() {
    for (still, moved) in [(S * 30, true), (S * 7, false)] {
        let (mut world, owner) = owned(3, MS * 50, false);
        world.pause(&owner, still);
        world.run_for(still + S * 10);
        let notices = world.nodes[&owner].notices.iter();
        let told: Vec<_> = notices
            .filter_map(|(_, notice)| match notice {
                Notice::Stalled { lasted, taken_over } => Some((*lasted, taken_over.clone())),
                _ => None,
            })
            .collect();
        let [(lasted, taken_over)] = told.as_slice() else { panic!("{told:?}") };
        assert!(*lasted >= still && *lasted < still + S, "{lasted:?} of {still:?}");
        assert_eq!(taken_over.as_slice(), if moved { vec![name("a")] } else { Vec::new() });
    }
}

/// Each node runs one task, which is its limit.
#[test]
fn full_nodes_are_not_reported_as_lacking_the_kind() {
    let setup = Setup { max_running: 1, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(4, 2, &setup);
    world.goal = 100_000;
    for task in ["a", "b"] {
        world.start(&nodes[0], task);
        world.run_for(S * 2);
    }
    let call = world.start(&nodes[0], "c");
    world.run_for(S);
    let full = Err(CallError::NoNode(Refusal::Full));
    assert_eq!(world.nodes[&nodes[0]].replies.get(&call), Some(&full));

    let owner = world.runner("a");
    world.crash(&owner);
    world.run_for(S * 90);
    let other = nodes.iter().find(|node| **node != owner).unwrap();
    let note = &world.owner(other, "a").unwrap().note;
    assert!(note.contains("is full"), "{note}");
}

/// The target of the offer has the highest claim, and is alive.
#[test]
fn a_takeover_after_a_withdrawn_offer_names_the_node_that_had_the_task() {
    for seed in 0..8 {
        let (mut world, owner) = owned(seed, S * 30, true);
        let before = world.now;
        world.drain(&owner, S * 3);
        world.run_until(S * 10, "the drain ends", |w| w.nodes[&owner].drained.is_some());
        world.run_for(MS * 5);
        world.crash(&owner);
        // The former target drains, so it takes nothing over.
        let accepted = world.living().into_iter().find(|node| world.claim_of(node, "a").is_some());
        world.drain(&accepted.unwrap(), S * 3);
        world.run_for(S * 20);
        assert_eq!(reasons(&world, before), [Some(StartReason::Unstoppable)], "seed {seed}");
    }
}
