//! Tasks move in a healthy cluster: to a node that a caller asks for, or from busy nodes to less loaded ones.

use std::collections::BTreeMap;
use std::time::Duration;

use super::world::{Disk, Fate, Fault, Setup, World, name};
use crate::claim::{Claim, Phase, RunCommand};
use crate::ids::{NodeId, SessionId};
use crate::interface::{CallError, Event, Notice};
use crate::lease::Epoch;
use crate::message::{Message, Question, Refusal};
use crate::nodes::Nodes;
use crate::placement::Rebalancing;

const S: Duration = Duration::from_secs(1);
const HOW: Rebalancing = Rebalancing { at_once: 2, min_stay: Duration::from_secs(20) };

#[test]
fn any_node_can_move_a_task_with_its_state_to_a_requested_node() {
    for seed in 0..5 {
        let (mut world, owner, others) = World::owned(seed, 4, &Setup::default());
        world.goal = 100_000;
        let [asked, to] = [&others[0], &others[1]];
        let call = world.move_to(asked, "a", &to.node);
        world.run_for(S * 2);
        assert!(world.nodes[asked].replies[&call].is_ok());
        assert_eq!(world.runner("a"), *to);
        world.move_to(to, "a", &owner.node);
        world.run_for(S * 2);
        assert_eq!(world.runner("a"), owner);
        world.assert_no_overlap();
        assert!(world.gaps("a").iter().all(|gap| *gap < S / 10), "{:?}", world.gaps("a"));
    }
}

/// The owner does not report how a move went, so without this error the caller would wait forever.
#[test]
fn moving_a_paused_task_fails_on_any_node() {
    let (mut world, owner, others) = World::owned(7, 3, &Setup::default());
    world.goal = 100_000;
    world.command(&owner, "a", RunCommand::Pause);
    world.run_for(S);
    for at in [&owner, &others[0]] {
        let call = world.move_to(at, "a", &others[1].node);
        assert_eq!(world.nodes[at].replies[&call], Err(CallError::NotRunning), "{at}");
    }
}

#[test]
fn a_task_stays_where_it_is_if_the_requested_node_refuses_it() {
    let (mut world, owner, others) = World::owned(7, 3, &Setup::default());
    world.goal = 100_000;
    world.give(&others[0], Event::Cordon(true));
    // The owner does not know of the cordon yet, and sends an offer.
    world.move_to(&owner, "a", &others[0].node);
    world.run_for(S * 3);
    assert_eq!(world.runner("a"), owner, "nor does it go to anybody else");
    for (node, refusal) in
        [(others[0].node.clone(), Refusal::NotUp), (NodeId::new("n77").unwrap(), Refusal::NotUp)]
    {
        let call = world.move_to(&owner, "a", &node);
        assert_eq!(world.nodes[&owner].replies[&call], Err(CallError::NoNode(refusal)));
    }
    world.run_for(S * 3);
    assert_eq!(world.runner("a"), owner);
    assert_eq!(world.gaps("a"), [], "nothing stopped for that");
}

fn loads(world: &World, tasks: usize) -> BTreeMap<SessionId, usize> {
    let mut loads = BTreeMap::new();
    for task in 0..tasks {
        *loads.entry(world.runner(&format!("t{task}"))).or_insert(0) += 1;
    }
    loads
}

#[test]
#[ignore = "slow"]
fn rebalancing_gives_a_new_node_its_share_a_few_tasks_at_a_time_and_then_stops() {
    let setup = Setup { rebalancing: Some(HOW), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(3, 2, &setup);
    world.goal = 1_000_000;
    for task in 0..30 {
        world.start(&nodes[0], &format!("t{task}"));
    }
    world.run_for(S * 10);
    let third = world.boot("n9", setup, Disk::default());
    let begun = world.now;
    let mut moved = Vec::new();
    for _ in 0..60 {
        world.run_for(S);
        moved.push(loads(&world, 30).get(&third).copied().unwrap_or_default());
    }
    assert_eq!(moved[5], 0, "they have not been there for long enough");
    let fastest = moved.windows(2).map(|two| two[1] - two[0]).max();
    assert!(fastest.unwrap() <= 2 * HOW.at_once, "{moved:?}");
    let level = loads(&world, 30);
    assert!(level.values().all(|n| (8..=12).contains(n)), "{level:?}");
    let settled = world.now;
    world.run_for(S * 120);
    for task in 0..30 {
        let task = format!("t{task}");
        assert_eq!(world.since(&task, settled).len(), 0, "{task} moved for nothing");
        assert!(world.since(&task, begun).len() <= 1);
    }
    world.assert_no_overlap();
}

#[test]
#[ignore = "slow"]
fn tasks_move_only_once_rebalancing_is_requested_and_then_only_once() {
    let (mut world, nodes) = World::cluster_of(4, 2, &Setup::default());
    world.goal = 1_000_000;
    for task in 0..20 {
        world.start(&nodes[0], &format!("t{task}"));
    }
    world.run_for(S * 30);
    let third = world.boot("n9", Setup::default(), Disk::default());
    world.run_for(S * 60);
    assert_eq!(loads(&world, 20).get(&third), None);
    for node in &nodes {
        world.give(node, Event::Rebalance(HOW));
    }
    world.run_for(S * 30);
    let level = loads(&world, 20);
    assert!((5..=8).contains(&level[&third]), "{level:?}");
    let fourth = world.boot("n8", Setup::default(), Disk::default());
    world.run_for(S * 60);
    assert_eq!(loads(&world, 20).get(&fourth), None, "it was wanted once");
    world.assert_no_overlap();
}

/// A one-time rebalancing does not end just because all tasks are too young to move, or no node can take them.
#[test]
fn rebalancing_moves_young_tasks_after_their_minimum_stay() {
    let (mut world, nodes) = World::cluster_of(4, 2, &Setup::default());
    world.goal = 1_000_000;
    for task in 0..20 {
        world.start(&nodes[0], &format!("t{task}"));
    }
    world.run_for(S * 2);
    for node in &nodes {
        world.give(node, Event::Rebalance(HOW));
    }
    let third = world.boot("n9", Setup::default(), Disk::default());
    world.run_for(S * 10);
    assert_eq!(loads(&world, 20).get(&third), None);
    world.run_for(S * 40);
    let level = loads(&world, 20);
    assert!(level.get(&third).is_some_and(|n| (5..=8).contains(n)), "{level:?}");
}

#[test]
#[ignore = "slow"]
fn a_node_with_a_high_move_limit_still_keeps_its_share() {
    let (mut world, nodes) = World::cluster_of(3, 1, &Setup::default());
    world.goal = 1_000_000;
    for task in 0..40 {
        world.start(&nodes[0], &format!("t{task}"));
    }
    world.run_for(S * 10);
    world.boot("n9", Setup::default(), Disk::default());
    world.run_for(S * 10);
    world.give(&nodes[0], Event::Rebalance(Rebalancing { at_once: 100, min_stay: S }));
    world.run_for(S * 30);
    let level = loads(&world, 40);
    assert!(level.values().all(|n| (17..=23).contains(n)), "{level:?}");
}

/// Rule 18: the task has stopped by then, and no other node would start it while its claim says that it runs.
#[test]
fn a_move_that_fails_after_the_stop_leaves_the_task_where_it_was() {
    for seed in 0..8 {
        let (mut world, owner, _) = World::owned(seed, 3, &Setup::one_replica());
        let (_, _, third) = world.roles("a");
        world.nodes.get_mut(&third).unwrap().disk_full = true;
        world.move_to(&owner, "a", &third.node);
        world.run_for(S * 10);
        world.runner("a");
        world.assert_no_overlap();
    }
}

/// A task that has stopped for a failed move does not delay later moves.
#[test]
fn failed_moves_free_their_slots_for_later_moves() {
    let (mut world, nodes) = World::cluster(3, 3);
    (world.goal, world.step) = (1_000_000, S * 2);
    for i in 0..45 {
        world.start(&nodes[0], &format!("t{i}"));
    }
    // The tasks are in the middle of their steps.
    world.run_for(S * 11);
    let names = (0..45).map(|i| format!("t{i}"));
    let here: Vec<String> = names.filter(|task| world.runner(task) == nodes[0]).collect();
    for task in &here[..8] {
        world.move_to(&nodes[0], task, &nodes[1].node);
    }
    world.run_for(S / 10);
    world.crash(&nodes[1]);
    world.run_for(S * 20);
    world.move_to(&nodes[0], &here[8], &nodes[2].node);
    world.run_for(S * 20);
    assert_eq!(world.runner(&here[8]), nodes[2]);
}

#[test]
fn a_cordoned_node_keeps_a_task_whose_move_fails() {
    for dies in [false, true] {
        let (mut world, owner, others) = World::owned(3, 2, &Setup::default());
        world.steps.insert(name("a"), S * 2);
        world.commit_every = 1000;
        world.run_for(S * 5);
        world.give(&owner, Event::Cordon(true));
        world.nodes.get_mut(&others[0]).unwrap().disk_full = !dies;
        world.move_to(&owner, "a", &others[0].node);
        world.run_for(S / 10);
        if dies {
            world.crash(&others[0]);
        }
        world.run_for(S * 20);
        assert_eq!(world.running("a"), [owner], "its target dies: {dies}");
    }
}

/// Some nodes hold a checkpoint of the task, and an older run of the name was cancelled.
#[test]
fn the_run_after_a_cancelled_one_is_taken_over_only_by_eligible_nodes() {
    for seed in 0..8 {
        let task = &format!("a{seed}");
        let mut world = World::new(seed);
        let with = |label| Setup { labels: vec![label], ..Setup::default() };
        let special = ["n1", "n2"].map(|node| world.boot(node, with("gpu"), Disk::default()));
        let plain = world.boot("n9", with("cpu"), Disk::default());
        world.run_for(S * 12);
        world.goal = 100_000;
        let gpu = || Some(Nodes::all().labelled(["gpu"]).unwrap());
        world.start_on(&plain, task, "count", false, gpu());
        world.run_for(S * 2);
        world.command(&plain, task, RunCommand::Cancel);
        world.run_for(S * 2);
        world.start_on(&plain, task, "count", true, gpu());
        world.run_for(S * 2);
        let first = world.runner(task);
        world.crash(&first);
        world.run_for(S * 15);
        assert!(special.contains(&world.runner(task)), "seed {seed}");
    }
}

/// A delayed checkpoint carries the claim of an owner that has handed the task over since.
#[test]
fn a_late_checkpoint_does_not_bring_its_writers_claim_back() {
    for seed in 0..8 {
        let (mut world, nodes) = World::cluster_of(seed, 3, &Setup::one_replica());
        world.goal = 1_000_000;
        let source = &nodes[0];
        let only = Some(Nodes::all().only([source.node.as_str()]).unwrap());
        world.start_on(source, "older", "count", false, only);
        world.run_for(S);
        world.start(source, "a");
        world.run_for(S);
        if world.runner("a") != *source {
            world.move_to(source, "a", &source.node);
            world.run_for(S * 2);
        }
        let (_, replica, third) = world.roles("a");
        world.faults.push(Fault {
            matches: |message| matches!(message, Message::Checkpoint { claim, .. } if claim.name == name("a")),
            fate: Fate::Late(S * 5),
            times: 1,
        });
        world.run_until(S * 5, "one is late", |w| w.faults.iter().all(|fault| fault.times == 0));
        world.move_to(source, "a", &third.node);
        world.run_for(S * 6);
        world.give(source, Event::Cordon(true));
        world.crash(&third);
        world.run_for(S * 20);
        assert_eq!(world.runner("a"), replica, "seed {seed}");
    }
}

/// A claim that arrives while the task restarts after a failed move must not leave the task stopped.
#[test]
fn a_task_stopped_for_a_move_runs_again_after_its_offer_is_withdrawn() {
    let (mut world, owner, _) = World::owned(3, 3, &Setup::one_replica());
    world.steps.insert(name("a"), S * 2);
    world.run_for(S * 3);
    let (_, replica, third) = world.roles("a");
    world.move_to(&owner, "a", &third.node);
    world.run_for(S / 100);
    world.give(&third, Event::Cordon(true));
    world.run_until(S * 5, "it has stopped", |w| w.stretches[0].end.is_some());
    let mine = world.claim_of(&owner, "a").unwrap().clone();
    let (session, epoch) = (replica.clone(), Epoch(mine.epoch.0 + 10));
    let above = Claim { session, number: 1_000, epoch, phase: Phase::Released, ..mine };
    let changes = vec![(name("a"), Some(above))];
    world.give(&owner, Event::Claims { of: replica, changes });
    world.run_for(S * 30);
    world.runner("a");
}

/// Rule 2: the source publishes its handover until all nodes know of it.
#[test]
fn a_late_question_does_not_bring_its_writers_claim_back() {
    for seed in 0..8 {
        let (mut world, nodes) = World::cluster_of(seed, 3, &Setup::one_replica());
        world.goal = 1_000_000;
        let source = &nodes[0];
        let only = Some(Nodes::all().only([source.node.as_str()]).unwrap());
        world.start_on(source, "older", "count", false, only);
        world.run_for(S);
        world.start(source, "a");
        world.run_for(S);
        if world.runner("a") != *source {
            world.move_to(source, "a", &source.node);
            world.run_for(S * 2);
        }
        let (_, replica, third) = world.roles("a");
        let claim = world.claim_of(source, "a").unwrap().clone();
        let spec = world.nodes[source].machine.spec(&name("a")).unwrap().clone();
        world.move_to(source, "a", &third.node);
        world.run_for(S * 6);
        let asks = vec![Question { claim, spec, previous_owner: None, needs_crash_report: false }];
        let message = Message::Ask { asks };
        world.give(&replica, Event::Message { from: source.clone(), message });
        world.give(source, Event::Cordon(true));
        world.crash(&third);
        world.run_for(S * 20);
        assert_eq!(world.runner("a"), replica, "seed {seed}");
    }
}

#[test]
fn a_move_that_a_drain_interrupts_may_end_on_any_node() {
    let (mut world, owner, others) = World::owned(3, 3, &Setup::default());
    world.steps.insert(name("a"), S * 3);
    world.run_for(S / 10);
    world.move_to(&owner, "a", &others[0].node);
    world.run_for(S / 10);
    world.drain(&owner, S * 25);
    world.crash(&others[0]);
    world.run_until(S * 10, "drained", |w| w.nodes[&owner].drained.is_some());
    assert_eq!(world.count_notices(&owner, |notice| matches!(notice, Notice::Moved { .. })), 1);
}

#[test]
fn a_moved_task_leaves_no_surplus_copy_behind() {
    let (mut world, ..) = World::owned(0, 4, &Setup::one_replica());
    let (owner, _, third) = world.roles("a");
    world.move_to(&owner, "a", &third.node);
    world.run_for(S * 3);
    assert_eq!(world.runner("a"), third);
    let keeps = |node: &&SessionId| {
        world.nodes[*node].disk.runs.values().any(|run| !run.checkpoints.is_empty())
    };
    assert_eq!(world.living().iter().filter(keeps).count(), 2);
}

/// Rule 18: the target dies while the last step still runs.
#[test]
fn a_task_stays_on_its_source_if_the_target_of_its_move_dies() {
    for seed in 0..4 {
        let (mut world, owner, others) = World::owned(seed, 4, &Setup::default());
        world.steps.insert(name("a"), S * 3);
        world.run_for(S);
        world.move_to(&owner, "a", &others[0].node);
        world.run_for(S / 5);
        world.crash(&others[0]);
        world.run_for(S * 20);
        assert_eq!(world.runner("a"), owner, "seed {seed}");
        world.assert_no_overlap();
    }
}
