//! Steps that drains interrupt. The number of interruptions in a row follows the task to every node (Rule 15).

use super::S;
use crate::ids::SessionId;
use crate::interface::{CutStep, Notice};
use crate::machine::tests::world::{Disk, MS, Setup, World, name};

/// Replaces the node on which "a" runs, and returns that node's report of the step that it interrupted.
fn deploy(world: &mut World, at: usize) -> Option<CutStep> {
    let owner: SessionId = world.runner("a");
    // From here on, no node receives the owner's gossip.
    if at.is_multiple_of(2) {
        world.implausible.insert(owner.clone());
    }
    world.drain(&owner, S);
    world.run_until(S * 10, "drained", |w| w.nodes[&owner].drained.is_some());
    world.run_for(S);
    world.give(&owner, crate::interface::Event::Leave);
    world.run_for(S);
    world.crash(&owner);
    let setup = Setup { seeds: true, ..Setup::default() };
    world.boot(&format!("m{at}"), setup, Disk::default());
    world.run_for(S * 5);
    world.nodes[&owner].notices.iter().find_map(|(_, notice)| match notice {
        Notice::StepInterrupted(interrupted) => Some(interrupted.clone()),
        _ => None,
    })
}

#[test]
fn interruptions_of_a_step_by_deploys_are_counted_across_nodes() {
    for seed in 0..5 {
        let (mut world, nodes) = World::cluster(seed, 3);
        world.goal = 100_000;
        world.steps.insert(name("a"), S * 60);
        world.start(&nodes[0], "a");
        world.run_for(S * 2);
        for times in 1..=4 {
            let interrupted = deploy(&mut world, times).expect("a step was cut off");
            assert_eq!((interrupted.step, interrupted.times as usize), (1, times), "seed {seed}");
        }
        // The step finishes at last, so the next interruption hits another step.
        world.run_for(S * 61);
        let interrupted = deploy(&mut world, 5).expect("a step was cut off");
        assert_eq!((interrupted.step, interrupted.times), (2, 1), "seed {seed}");
    }
}

#[test]
fn a_drain_that_waits_for_the_end_of_a_step_interrupts_nothing() {
    let (mut world, nodes) = World::cluster(4, 3);
    world.goal = 100_000;
    world.steps.insert(name("a"), MS * 700);
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    assert_eq!(deploy(&mut world, 1), None);
}

/// As in a service of one node, or one whose nodes are all replaced at once.
#[test]
fn interruptions_of_a_step_by_restarts_are_counted_on_disk() {
    for seed in 0..5 {
        let setup = || Setup { durable: true, ..Setup::default() };
        let (mut world, nodes) = World::cluster_of(seed, 1, &setup());
        let mut node = nodes[0].clone();
        world.goal = 100_000;
        world.steps.insert(name("a"), S * 60);
        world.start(&node, "a");
        for times in 1..=3 {
            world.run_until(S * 200, &format!("it runs, {times}"), |w| {
                w.running("a") == [node.clone()]
            });
            world.run_for(S * 2);
            world.drain(&node, S);
            world.run_until(S * 20, "drained", |w| w.nodes[&node].drained.is_some());
            let interrupted =
                world.nodes[&node].notices.iter().find_map(|(_, notice)| match notice {
                    Notice::StepInterrupted(interrupted) => Some(interrupted.clone()),
                    _ => None,
                });
            assert_eq!(
                interrupted.map(|interrupted| (interrupted.step, interrupted.times)),
                Some((1, times)),
                "seed {seed}"
            );
            world.run_for(S);
            let disk = world.disk_of(&node);
            world.crash(&node);
            node = world.boot("n0", setup(), disk);
        }
    }
}

/// Such as a step in `Cx::blocking`, which ends only with its process.
#[test]
fn a_step_that_cannot_be_stopped_counts_as_interrupted() {
    let (mut world, nodes) = World::cluster(1, 3);
    world.stuck.insert(name("a"));
    world.start(&nodes[0], "a");
    for times in 1..=3 {
        world.run_for(S * 15);
        let owner = world.runner("a");
        world.drain(&owner, S * 5);
        world.run_for(S * 6);
        let epoch = world.claim_of(&owner, "a").unwrap().epoch;
        world.give(&owner, crate::interface::Event::Unstoppable { name: name("a"), epoch });
        world.run_for(MS * 100);
        let counts = |notice: &Notice| matches!(notice, Notice::StepInterrupted(interrupted) if interrupted.times == times && interrupted.lost >= S * 6);
        assert_eq!(world.count_notices(&owner, counts), 1, "{times}");
        world.crash(&owner);
        world.boot(&format!("m{times}"), Setup::default(), Disk::default());
    }
}
