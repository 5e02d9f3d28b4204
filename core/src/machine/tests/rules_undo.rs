//! A cancelled run undoes its work before it ends. Rule 39.
//!
//! The world's loops never end by themselves here, so a run that is not ended is one that undoes.

use std::time::Duration;

use super::rules_claims::short;
use super::world::{Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::ids::SessionId;
use crate::undo::UndoStage;

const S: Duration = Duration::from_secs(1);

fn setup(newest: u32) -> Setup {
    Setup { timing: short(), kinds: vec![("count", newest)], oldest: 1, ..Setup::one_replica() }
}

/// A task `t` whose states have undos.
fn with_undos(seed: u64, nodes: usize) -> World {
    let (mut world, nodes) = World::cluster_of(seed, nodes, &setup(UndoStage::Pending.version()));
    world.goal = u64::MAX;
    world.start(&nodes[0], "t");
    world.run_for(S * 2);
    world
}

fn seen(world: &World, at: &SessionId) -> (Phase, Option<RunCommand>) {
    let claim = world.owner(at, "t").unwrap();
    let command = world.nodes[at].machine.command_of(&name("t"), claim.run.uuid);
    (claim.phase.clone(), command.map(|(want, _)| want))
}

#[test]
fn a_cancel_starts_one_new_loop_which_a_resume_restarts_and_a_cancel_without_undo_stops() {
    let mut world = with_undos(38, 3);
    let (_, replica, other) = world.roles("t");
    let since = world.now;
    let wants = [
        RunCommand::Cancel,
        RunCommand::Cancel,
        RunCommand::Pause,
        RunCommand::Run,
        RunCommand::Cancel,
    ];
    for (want, loops) in wants.into_iter().zip([1, 1, 1, 2, 2]) {
        world.command(&other, "t", want);
        world.run_for(S * 2);
        assert_eq!(world.since("t", since).len(), loops, "after {want:?}");
        assert_eq!(world.running("t").len(), 1, "after {want:?}");
    }
    world.command(&other, "t", RunCommand::CancelWithoutUndo);
    world.run_for(S * 2);
    assert_eq!(seen(&world, &replica).0, Phase::Cancelled);
    world.assert_no_overlap();
}

#[test]
fn a_paused_run_is_undone_also_if_its_node_has_just_died() {
    for (seed, dies) in (0..8).zip([false, true].into_iter().cycle()) {
        let mut world = with_undos(seed, 3);
        let (owner, _, other) = world.roles("t");
        world.command(&other, "t", RunCommand::Pause);
        world.run_for(S * 2);
        if dies {
            world.crash(&owner);
        }
        world.command(&other, "t", RunCommand::Cancel);
        world.run_for(S * 20);
        assert_eq!(seen(&world, &other), (Phase::Running, Some(RunCommand::Undo)), "seed {seed}");
    }
}

#[test]
fn a_node_that_cannot_undo_a_run_keeps_it_for_one_that_can() {
    let mut world = with_undos(38, 1);
    let first = world.living()[0].clone();
    let other = world.boot("other", setup(1), Default::default());
    world.run_for(S * 5);
    world.crash(&first);
    world.command(&other, "t", RunCommand::Cancel);
    world.run_for(S * 30);
    assert_eq!(seen(&world, &other).0, Phase::Parked { until_resumed: false });
    let able = world.boot("able", setup(UndoStage::Pending.version()), Default::default());
    world.run_for(S * 10);
    assert_eq!(world.running("t"), [able]);
}

#[test]
fn every_node_learns_the_failure_after_which_a_run_undoes_its_work() {
    let (mut world, nodes) = World::cluster_of(39, 3, &setup(UndoStage::Begun.version()));
    world.goal = u64::MAX;
    world.start(&nodes[0], "t");
    world.run_for(S * 4);
    let (_, _, other) = world.roles("t");
    let command =
        world.nodes[&other].machine.tasks.get(&name("t")).unwrap().command.clone().unwrap();
    assert_eq!(command.command, RunCommand::Undo);
    assert_eq!(command.failure.map(String::from).unwrap(), "declined");
}
