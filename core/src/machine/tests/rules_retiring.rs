//! Rule 32: ended runs leave gossip, and their tombstones do the work of their ends.

use std::ops::Range;
use std::time::Duration;

use super::rules_claims::short;
use super::world::{Disk, MS, Setup, World, name};
use crate::archive::{Failure, Tombstone};
use crate::claim::{DesiredState, Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{CallError, Event, Notice};
use crate::message::Message;
use crate::mode::Mode;
use crate::record::NodeRecord;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);

fn setup() -> Setup {
    Setup::default().retiring()
}

fn with_store() -> Setup {
    Setup::default().with_store()
}

fn cluster(seed: u64, setup: &Setup) -> (World, Vec<SessionId>) {
    let (mut world, nodes) = World::cluster_of(seed, 3, setup);
    (world.goal, world.step, world.max_events) = (1, MS, 10_000_000);
    (world, nodes)
}

/// Runs tasks to their ends, ten at a time, and checks that none is refused.
fn churn(world: &mut World, at: &SessionId, tasks: Range<usize>) {
    let mut calls = Vec::new();
    for index in tasks {
        calls.push(world.start(at, &format!("t{index}")));
        if index % 10 == 9 {
            world.run_for(MS * 20);
        }
    }
    world.run_for(S * 4);
    for call in calls {
        assert!(world.nodes[at].replies[&call].is_ok(), "{:?}", world.nodes[at].replies[&call]);
    }
}

fn tombstone(world: &World, at: &SessionId, task: &str) -> Option<Tombstone> {
    world.nodes[at].machine.archives().get(&name(task))
}

fn archived(world: &World, at: &SessionId) -> usize {
    world.nodes[at].machine.archives().read().replicated.counts().map(|(_, _, count)| count).sum()
}

/// No live node has anything but tombstones.
#[track_caller]
fn assert_only_tombstones(world: &World) {
    for node in world.nodes.values().filter(|node| node.alive) {
        let (at, env) = (&node.session, &node.machine.env);
        let left = node.machine.tasks.iter().next();
        assert!(left.is_none(), "{at}: {left:#?}");
        let (alarms, whole) = (env.scheduler.alarms.len(), env.retired.unretired_ends.len());
        assert_eq!(
            (alarms, whole, env.known.ended_count, env.families.len()),
            (0, 0, 0, 0),
            "{at}"
        );
        assert_eq!((node.disk.runs.len(), node.owners.len()), (0, 0), "{at}");
        assert!(world.publishes_nothing(at), "{at}");
    }
}

#[test]
fn ended_tasks_never_fill_max_names_and_leave_only_tombstones() {
    let voters = vec!["n0", "n1", "n2"];
    for setup in [setup(), with_store(), Setup { mode: Mode::Quorum, voters, ..setup() }] {
        let (mut world, nodes) = cluster(1, &Setup { max_names: 19, ..setup });
        world.run_for(S);
        churn(&mut world, &nodes[0], 0..500);
        assert_eq!(world.stretches.len(), 500);
        assert_only_tombstones(&world);
        assert!(nodes.iter().all(|at| tombstone(&world, at, "t7").is_some()));
    }
}

#[test]
fn pause_from_before_the_retirement_does_not_stop_a_retried_run() {
    let (mut world, nodes) = cluster(1, &setup());
    world.goal = 100_000;
    world.failing.extend(nodes.iter().map(|node| (name("a"), node.clone())));
    world.start(&nodes[0], "a");
    world.run_for(S * 5);
    let Tombstone { run, body, .. } = tombstone(&world, &nodes[0], "a").unwrap();
    let last = Some(rmp_serde::from_slice(&body.unwrap().output.unwrap()).unwrap());
    world.failing.clear();
    world.give(&nodes[0], Event::Retry { call: 99, name: name("a"), run, last_state: last });
    world.run_for(S);
    let writer = nodes[2].clone();
    let pause = DesiredState {
        name: name("a"),
        run,
        version: 3,
        writer,
        command: RunCommand::Pause,
        log: Default::default(),
        pauses: Default::default(),
        failure: None,
    };
    for at in &nodes {
        world.give(at, Event::DesiredStates { states: vec![pause.clone()] });
    }
    world.run_for(S);
    assert_eq!(world.running("a").len(), 1);
    world.command(&nodes[1], "a", RunCommand::Pause);
    world.run_for(S);
    assert!(world.running("a").is_empty());
}

#[test]
fn run_joins_a_retired_run_until_it_expires_and_rerun_starts_the_next() {
    let mut setup = setup();
    setup.timing.retention = S * 30;
    let (mut world, nodes) = cluster(2, &setup);
    churn(&mut world, &nodes[0], 0..2);
    let first = tombstone(&world, &nodes[1], "t0").unwrap();
    assert!(first.body.unwrap().output.is_some());
    let calls = [
        world.start(&nodes[1], "t0"),
        world.start_kind(&nodes[1], "t0", "other", false),
        world.command(&nodes[1], "t0", RunCommand::Cancel),
        world.start_kind(&nodes[1], "t1", "count", true),
    ];
    world.run_for(S * 30);
    let [joined, other, cancel, rerun] =
        calls.map(|call| world.nodes[&nodes[1]].replies[&call].clone());
    assert_eq!((joined, cancel), (Ok(first.run), Err(CallError::Ended)));
    assert_eq!((other, rerun.unwrap().number), (Err(CallError::OtherKind(first.kind)), 2));
    churn(&mut world, &nodes[2], 0..1);
    let second = tombstone(&world, &nodes[0], "t0").unwrap();
    assert!(second.run.number == 2 && second.epoch > first.epoch, "{second:?}");
    assert_only_tombstones(&world);
}

#[test]
fn run_of_the_store_starts_again_under_the_same_uuid() {
    let (mut world, nodes) = cluster(3, &with_store());
    churn(&mut world, &nodes[0], 0..1);
    let first = tombstone(&world, &nodes[1], "t0").unwrap();
    world.give(&nodes[1], Event::Run { call: 99, spec: first.spec(), is_rerun: false });
    world.run_for(S * 4);
    let second = tombstone(&world, &nodes[2], "t0").unwrap();
    assert_eq!((second.run.uuid, second.run.number), (first.run.uuid, 2));
    assert_eq!((world.stretches.len(), archived(&world, &nodes[0])), (2, 0));
    assert_only_tombstones(&world);
}

#[test]
fn late_gossip_revives_no_retired_run() {
    for setup in [setup(), with_store()] {
        let (mut world, nodes) = cluster(4, &setup);
        world.goal = 100;
        world.start(&nodes[0], "a");
        world.run_for(MS * 50);
        let of = world.runner("a");
        let claim = world.claim_of(&of, "a").cloned();
        let specs = vec![world.nodes[&of].machine.spec(&name("a")).unwrap().clone()];
        world.run_for(S * 4);
        for at in &nodes {
            world.give(at, Event::Specs { specs: specs.clone() });
            let changes = vec![(name("a"), claim.clone())];
            world.give(at, Event::Claims { of: of.clone(), changes });
        }
        assert_only_tombstones(&world);
    }
}

#[test]
fn stale_copy_from_a_partition_is_stopped_by_the_tombstone() {
    // Without the exchange of archives, the stale claim has to restore the end from its tombstone.
    for is_exchanged in [true, false] {
        let (mut world, owner, others) = World::owned(5, 3, &setup());
        if !is_exchanged {
            world.blocked = Some(|_, _, message| matches!(message, Message::ArchiveOffer));
        }
        world.isolate(&owner);
        world.run_until(S * 30, "a takeover", |world| world.running("a").len() == 2);
        world.command(&others[0], "a", RunCommand::Cancel);
        world.run_for(world.nodes[&owner].setup.timing.dead_node_grace + S * 30);
        assert_eq!(tombstone(&world, &others[0], "a").unwrap().phase, Phase::Cancelled);
        assert_eq!(world.runner("a"), owner);
        world.heal();
        world.run_until(S * 3, "the copy stops", |world| world.running("a").is_empty());
        world.run_for(S * 30);
        assert_eq!(tombstone(&world, &owner, "a").unwrap().phase, Phase::Cancelled);
        assert_only_tombstones(&world);
    }
}

#[test]
fn old_disk_revives_no_retired_run() {
    let setup = Setup { durable: true, ..setup() };
    let (mut world, owner, others) = World::owned(6, 3, &setup);
    world.crash(&owner);
    world.run_for(S * 2);
    world.command(&others[0], "a", RunCommand::Cancel);
    world.run_for(S * 60);
    assert_eq!(tombstone(&world, &others[0], "a"), None, "gossip still shows the dead claim");
    world.run_for(setup.timing.dead_node_grace);
    world.gossip_forgets(&owner);
    assert_only_tombstones(&world);
    let back = world.now;
    world.boot(owner.node.as_str(), setup, world.disk_of(&owner));
    world.run_for(S * 60);
    assert!(world.since("a", back).is_empty());
    assert_only_tombstones(&world);
}

#[test]
fn new_node_without_the_archive_joins_a_retired_run() {
    let (mut world, nodes) = cluster(7, &setup());
    churn(&mut world, &nodes[0], 0..1);
    world.blocked = Some(|_, _, message| matches!(message, Message::ArchiveOffer));
    let new = world.boot("n3", setup(), Disk::default());
    world.run_for(S * 3);
    churn(&mut world, &new, 0..1);
    assert_eq!(world.stretches.len(), 1);
    world.run_for(S * 30);
    assert!(tombstone(&world, &new, "t0").unwrap().body.unwrap().output.is_some());
    assert_only_tombstones(&world);
}

#[test]
fn new_node_without_the_archive_waits_for_a_slow_answer() {
    let (mut world, nodes) = cluster(7, &setup());
    churn(&mut world, &nodes[0], 0..10);
    world.blocked =
        Some(|_, _, message| matches!(message, Message::ArchivePull { .. } | Message::Ask { .. }));
    let new = world.boot("n3", setup(), Disk::default());
    world.run_for(S * 3);
    let calls: Vec<_> = (0..10).map(|index| world.start(&new, &format!("t{index}"))).collect();
    world.run_for(S * 6);
    world.blocked = None;
    world.run_for(S * 30);
    assert_eq!(world.stretches.len(), 10);
    assert!(calls.iter().all(|call| world.nodes[&new].replies[call].is_ok()));
}

#[test]
fn archive_survives_the_replacement_of_all_nodes() {
    let (mut world, nodes) = cluster(8, &setup());
    churn(&mut world, &nodes[0], 0..300);
    // Only the drains hand the archive on.
    world.blocked = Some(|_, _, message| matches!(message, Message::ArchivePull { .. }));
    let new = world.boot("new", setup(), Disk::default());
    world.run_for(S * 20);
    for old in &nodes[1..] {
        world.crash(old);
    }
    world.run_for(S * 20);
    world.drain(&nodes[0], S * 25);
    world.run_for(S);
    assert_eq!(world.nodes[&nodes[0]].drained, None);
    world.blocked = None;
    world.run_until(S * 15, "drained", |world| world.nodes[&nodes[0]].drained.is_some());
    assert_eq!(archived(&world, &new), 300);
}

#[test]
fn lost_tombstones_arrive_with_the_next_offer() {
    let (mut world, nodes) = cluster(9, &setup());
    churn(&mut world, &nodes[0], 0..10);
    world.blocked = Some(|_, _, message| matches!(message, Message::Retired { .. }));
    churn(&mut world, &nodes[0], 10..40);
    world.run_for(S * 310);
    assert!(nodes.iter().all(|at| archived(&world, at) == 40));
    assert_eq!(world.stretches.len(), 40);
    assert_only_tombstones(&world);
}

#[test]
fn full_archive_warns_once_and_refuses_no_work() {
    let (mut world, nodes) = cluster(12, &Setup { max_ended_bytes: 10_000, ..setup() });
    for round in 0..10 {
        churn(&mut world, &nodes[0], round * 30..round * 30 + 30);
    }
    let warns =
        |it: &Notice| matches!(it, Notice::Warning(text) if text.contains("max_ended_bytes"));
    for at in &nodes {
        assert_eq!(world.count_notices(at, warns), 1);
        assert!(tombstone(&world, at, "t0").is_none() && tombstone(&world, at, "t299").is_some());
    }
}

/// The partition heals before, while and after the end is retired.
#[test]
#[ignore = "slow"]
fn replica_that_misses_a_tombstone_of_the_store_forgets_the_run() {
    for tenths in 0..50 {
        let (mut world, owner, others) = World::owned(tenths.into(), 3, &with_store());
        world.run_for(S * 2);
        world.isolate(&others[0]);
        world.run_for(S * 15);
        world.command(&owner, "a", RunCommand::Cancel);
        world.run_until(S * 5, "the end", |world| {
            world.claim_of(&owner, "a").is_some_and(|claim| claim.phase == Phase::Cancelled)
        });
        world.run_for(MS * 100 * tenths);
        world.heal();
        world.run_for(S * 60);
        assert_forgotten(&world);
    }
}

#[track_caller]
fn assert_forgotten(world: &World) {
    for node in world.nodes.values() {
        let left = node.machine.tasks.iter().next();
        assert!(left.is_none() && node.disk.runs.is_empty(), "{}: {left:?}", node.session);
    }
}

/// A suspended node claims its own run when it wakes, and stores it beside the checkpoints of the run that has won.
#[test]
fn older_run_that_withdrew_leaves_nothing_in_memory_or_on_disk() {
    let durable = Setup { durable: true, timing: short(), ..Setup::default() };
    for setup in [durable.clone().retiring(), durable] {
        let (mut world, nodes) = cluster(1, &setup);
        (world.goal, world.step) = (3, MS * 50);
        world.await_no_late_answers();
        world.pause(&nodes[0], MS * 1_800);
        for (call, at) in [(100, &nodes[0]), (101, &nodes[1])] {
            let spec = world.new_spec("a", "count");
            world.give(at, Event::RunHere { call, spec, is_quiet: false });
        }
        world.run_for(S * 60);
        assert_eq!(world.stretches.len(), 1);
        assert_forgotten(&world);
    }
}

#[test]
fn replica_that_sees_only_the_retraction_drops_its_checkpoint() {
    let (mut world, owner, others) = World::owned(8, 3, &with_store());
    world.run_for(S * 2);
    world.isolate(&others[0]);
    world.command(&owner, "a", RunCommand::Cancel);
    world.run_for(S * 30);
    world.give(&others[0], Event::Claims { of: owner, changes: vec![(name("a"), None)] });
    world.heal();
    world.run_for(S * 60);
    assert_forgotten(&world);
}

#[test]
fn retracted_end_of_the_store_is_dropped_beside_a_released_claim() {
    let (mut world, owner, others) = World::owned(7, 3, &with_store());
    let mut released = world.claim_of(&owner, "a").unwrap().clone();
    (released.session, released.phase) = (others[1].clone(), Phase::Released);
    world.blocked = Some(|_, _, message| matches!(message, Message::Retired { .. }));
    world.run_for(S * 2);
    world.command(&owner, "a", RunCommand::Cancel);
    let has_end = |world: &World| {
        world.nodes[&others[0]].machine.tasks.get(&name("a")).is_some_and(|it| it.end.is_some())
    };
    world.run_until(S * 5, "the end is replicated", has_end);
    let changes = vec![(name("a"), Some(released))];
    world.give(&others[0], Event::Claims { of: others[1].clone(), changes });
    // With the end, this node would refuse every takeover of the released claim.
    world.run_until(S * 10, "the end is dropped", |world| !has_end(world));
}

#[test]
fn row_overrules_only_a_peers_claim_that_has_not_changed() {
    let (mut world, owner, others) = World::owned(7, 3, &with_store());
    world.run_for(S * 2);
    let mut survives = |at: &SessionId, phase| {
        let known = |world: &World| world.nodes[at].machine.claim_of(&owner, &name("a")).cloned();
        let mut claim = known(&world).unwrap();
        claim.phase = phase;
        world.give(at, Event::ClaimOverruled(Box::new(claim)));
        known(&world).is_some()
    };
    assert!(survives(&owner, Phase::Running));
    assert!(survives(&others[0], Phase::Claimed));
    assert!(!survives(&others[0], Phase::Running));
}

/// The owner has stalled, and a peer has taken the task over and put it to sleep.
#[test]
fn loop_that_began_after_a_missed_sleep_steps_over_its_tombstone() {
    for (age, began_later) in [(S * 5, true), (S, false)] {
        let (mut world, owner, others) = World::owned(7, 3, &with_store());
        world.run_for(S * 2);
        let machine = &mut world.nodes.get_mut(&owner).unwrap().machine;
        let own = machine.update(&name("a"), |task, env| task.make_tombstone(env).unwrap());
        let (from, epoch) = (&others[0], own.epoch.next());
        let sleep = Tombstone { session: from.clone(), epoch, phase: Phase::Released, age, ..own };
        for at in [&others[1], &owner] {
            let machine = &mut world.nodes.get_mut(at).unwrap().machine;
            machine.on_tombstones(vec![sleep.clone()]);
        }
        world.run_for(S * 2);
        let seen = world.nodes[&others[1]].machine.claim_of(&owner, &name("a"));
        assert_eq!(seen.is_some_and(|it| it.epoch > epoch), began_later);
    }
}

/// Nodes do not compare the tombstones of a store's runs, so a node that misses one never gets it.
#[test]
fn dead_nodes_end_is_dropped_without_its_tombstone_if_the_store_has_it() {
    let timing = Timing { dead_node_grace: S * 30, ..short() };
    let (mut world, nodes) = World::cluster_of(1, 5, &Setup { timing, ..with_store() });
    world.goal = 1;
    world.blocked = Some(|_, _, message| matches!(message, Message::Retired { .. }));
    world.start(&nodes[0], "a");
    world.run_for(MS * 300);
    let owner = world.stretches[0].session.clone();
    assert!(nodes.iter().all(|at| world.owner(at, "a").unwrap().phase == Phase::Finished));
    world.crash(&owner);
    world.run_for(S * 40);
    for at in world.living() {
        assert_eq!(world.owner(&at, "a"), None, "{at}");
        assert!(world.nodes[&at].machine.env.is_forgotten(&owner), "{at}");
    }
    assert_eq!(world.stretches.len(), 1);
}

/// 0.5.0 drops a whole end after an hour, but obeys the retention in a tombstone.
#[test]
fn an_old_end_retires_with_its_retention_however_few_there_are() {
    let setup = Setup { durable: true, seeds: false, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(1, 1, &setup);
    world.goal = 5;
    world.failing.insert((name("failed"), nodes[0].clone()));
    for task in ["failed", "finished"] {
        world.start(&nodes[0], task);
    }
    world.run_for(S * 3);
    assert_eq!(archived(&world, &nodes[0]), 0);
    world.crash(&nodes[0]);
    world.unix += 2 * 3600;
    let disk = world.disk_of(&nodes[0]);
    let back = world.boot("n0", setup, disk);
    world.run_for(S * 15);
    for (task, days) in [("failed", 3650), ("finished", 7)] {
        let Tombstone { retention, body, .. } = tombstone(&world, &back, task).unwrap();
        assert!(retention == S * 86_400 * days && body.unwrap().output.is_some(), "{task}");
    }
    world.start(&back, "finished");
    world.run_for(S * 3);
    assert_eq!(world.finished[&name("finished")].len(), 1);
}

/// 0.5.0 gives a failure, and its dismissal, the retention of an hour.
#[test]
fn a_failure_that_the_last_release_has_retired_stays_until_it_is_dismissed() {
    let (mut world, nodes) = cluster(1, &setup());
    world.failing.extend(nodes.iter().map(|node| (name("a"), node.clone())));
    world.start(&nodes[0], "a");
    world.run_for(S * 5);
    let (hour, own) = (S * 3600, tombstone(&world, &nodes[0], "a").unwrap());
    let old = Tombstone { name: name("b"), retention: hour, age: hour / 2, ..own };
    world.give(&nodes[0], Event::FetchedTombstone(old.clone()));
    assert_eq!(tombstone(&world, &nodes[0], "b").unwrap().retention, NodeRecord::MAX_RETENTION);

    let failure = Failure { name: &old.name, run: old.run, epoch: old.epoch };
    let dismissal = failure.dismissal(nodes[1].clone(), hour).unwrap();
    world.give(&nodes[0], Event::FailureDismissed(dismissal));
    world.run_for(S);
    let dismissed = tombstone(&world, &nodes[0], "b").unwrap();
    assert!(dismissed.is_resolved && dismissed.retention.abs_diff(hour * 3 / 2) < S);
}
