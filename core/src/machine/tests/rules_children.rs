//! Children and their parents. Rule 29.

use std::time::Duration;

use super::rules_claims::short;
use super::world::{Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::family::{self, Bond};
use crate::ids::SessionId;

const S: Duration = Duration::from_secs(1);

fn setup() -> Setup {
    Setup { timing: short(), durable: true, ..Setup::default() }
}

/// Three nodes, and a task `p` that does not end by itself.
fn with_parent() -> (World, Vec<SessionId>) {
    let (mut world, nodes) = World::cluster_of(29, 3, &setup());
    world.goal = u64::MAX;
    world.start(&nodes[0], "p");
    world.run_for(S);
    (world, nodes)
}

fn start_child(world: &mut World, at: &SessionId, parent: &str, bond: Bond) -> String {
    let run = world.owner(at, parent).unwrap().run;
    let child = family::child_name(&name(parent), run, bond, "c").unwrap().unwrap().to_string();
    world.start(at, &child);
    world.run_for(S * 2);
    child
}

fn has_output(world: &World, task: &str) -> bool {
    let runs = world.living().into_iter().flat_map(|node| world.nodes[&node].disk.runs.clone());
    runs.into_iter().any(|((of, _), run)| of == name(task) && matches!(run.end, Some((_, Some(_)))))
}

#[test]
fn a_childs_result_is_kept_across_node_replacements_until_its_parent_ends() {
    let (mut world, nodes) = with_parent();
    world.command(&nodes[0], "p", RunCommand::Pause);
    world.run_for(S);
    world.goal = 3;
    let child = start_child(&mut world, &nodes[0], "p", Bond::Attached);
    world.start(&nodes[0], "other");
    for (number, old) in nodes.iter().enumerate() {
        world.run_for(S * 20);
        world.boot(&format!("new-{number}"), setup(), Default::default());
        world.run_for(S * 3);
        world.crash(old);
    }
    world.run_for(S * 60);
    let at = world.living()[0].clone();
    assert!(has_output(&world, &child) && !has_output(&world, "other"));
    let since = world.now;
    world.start(&at, &child);
    world.run_for(S * 2);
    assert!(world.since(&child, since).is_empty(), "a repeated step joins the ended run");

    world.command(&at, "p", RunCommand::Run);
    world.run_for(S * 3);
    assert!(!has_output(&world, &child));
    world.run_for(S * 90);
    for node in world.living() {
        assert!(world.owner(&node, &child).is_none());
        assert_eq!(world.nodes[&node].machine.env.families.len(), 0);
    }
}

#[test]
fn cancelling_a_parent_reaches_grandchildren_and_spares_detached_children() {
    let (mut world, nodes) = with_parent();
    let child = start_child(&mut world, &nodes[1], "p", Bond::Attached);
    let grandchild = start_child(&mut world, &nodes[2], &child, Bond::Attached);
    let detached = start_child(&mut world, &nodes[1], "p", Bond::Detached);
    world.command(&nodes[2], &child, RunCommand::Pause);
    world.command(&nodes[0], "p", RunCommand::Cancel);
    world.run_for(S * 4);
    let phase = |task: &str| world.owner(&nodes[0], task).unwrap().phase.clone();
    let phases = [&child, &grandchild, &detached].map(|task| phase(task));
    assert_eq!(phases, [Phase::Cancelled, Phase::Cancelled, Phase::Running]);
}

#[test]
fn a_child_whose_node_died_or_that_starts_late_is_cancelled_all_the_same() {
    let (mut world, nodes) = with_parent();
    let child = start_child(&mut world, &nodes[1], "p", Bond::Attached);
    let runner = world.runner(&child);
    world.crash(&runner);
    let at = world.living()[0].clone();
    world.command(&at, "p", RunCommand::Cancel);
    world.run_for(S * 4);
    let run = world.owner(&at, "p").unwrap().run;
    let late =
        family::child_name(&name("p"), run, Bond::Attached, "late").unwrap().unwrap().to_string();
    world.start(&at, &late);
    world.run_for(S * 2);
    for task in [&child, &late] {
        assert_eq!(world.owner(&at, task).unwrap().phase, Phase::Cancelled, "{task}");
    }
}

#[test]
fn a_name_that_only_looks_like_a_childs_is_forgotten_in_the_end() {
    let (mut world, nodes) = World::cluster_of(30, 3, &setup());
    world.goal = 3;
    world.start(&nodes[0], "nobody~0badf00d/c");
    world.run_for(S * 2);
    assert!(has_output(&world, "nobody~0badf00d/c"));
    world.run_for(S * 60);
    assert!(nodes.iter().all(|node| world.owner(node, "nobody~0badf00d/c").is_none()));
}
