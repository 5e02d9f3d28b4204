//! Ends and their outputs: what is left of a task that has finished (Rule 12).

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::rules_claims::{publish, run, short};
use super::world::{Disk, MS, Setup, World, name};
use crate::branch::Wait;
use crate::claim::{Claim, Phase, RunCommand};
use crate::ids::{NodeId, SessionId};
use crate::interface::{Event, Notice};
use crate::lease::Epoch;
use crate::machine::activity::Activity;
use crate::message::Message;
use crate::record::NodeState;
use crate::stored::StoredEnd;
use crate::time::Time;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);

/// Returns the live nodes that have a task's output.
pub(super) fn holders(world: &World, task: &str) -> Vec<SessionId> {
    let task = name(task);
    let has_output = |disk: &Disk| {
        disk.runs
            .iter()
            .filter(|((of, _), _)| *of == task)
            .any(|(_, run)| run.end.as_ref().is_some_and(|(_, output)| output.is_some()))
    };
    let living = world.nodes.values().filter(|node| node.alive);
    living.filter(|node| has_output(&node.disk)).map(|node| node.session.clone()).collect()
}

/// A node with a disk, and short durations.
fn durable() -> Setup {
    Setup { durable: true, timing: short(), ..Setup::default() }
}

/// Returns a durable cluster and the first owner of "a", which has been isolated long enough for a takeover.
fn with_isolated_owner(seed: u64) -> (World, SessionId) {
    let (mut world, owner, _) = World::owned(seed, 3, &Setup { replicas: 1, ..durable() });
    world.isolate(&owner);
    world.run_for(S * 4);
    (world, owner)
}

/// A cluster in which `count` tasks have finished.
fn finished(seed: u64, nodes: usize, setup: &Setup, count: usize) -> (World, Vec<SessionId>) {
    let (mut world, nodes) = World::cluster_of(seed, nodes, setup);
    world.goal = 5;
    for i in 0..count {
        world.start(&nodes[i % nodes.len()], &format!("t{i}"));
    }
    world.run_for(S * 3);
    (world, nodes)
}

/// Whichever holder of an output drains, the other holder may die right after the drain.
#[test]
fn an_output_outlives_a_drain_and_the_loss_of_its_other_holder_right_after() {
    for publisher_drains in [true, false] {
        let (mut world, _) = finished(3, 4, &Setup::default(), 4);
        let held = |world: &World, i: usize| holders(world, &format!("t{i}"));
        let publisher = world.owner(&held(&world, 0)[0], "t0").unwrap().session.clone();
        let other = held(&world, 0).into_iter().find(|node| *node != publisher).unwrap();
        let (drains, dies) = if publisher_drains { (publisher, other) } else { (other, publisher) };
        world.drain(&drains, S * 25);
        world.run_until(S * 3, "drained", |w| w.nodes[&drains].drained.is_some());
        world.crash(&drains);
        world.crash(&dies);
        world.run_for(S * 30);
        for i in 0..4 {
            assert_eq!(held(&world, i).len(), 2, "t{i}, publisher drains: {publisher_drains}");
        }
    }
}

/// The other holder may also die just after its last sign of life, before it could make another copy.
#[test]
fn an_output_outlives_a_drain_and_the_loss_of_its_publisher_early_in_it() {
    let (mut world, nodes) = finished(3, 4, &Setup::default(), 4);
    let publisher = world.owner(&nodes[0], "t0").unwrap().session.clone();
    let holds = |world: &World| holders(world, "t0");
    let drains = holds(&world).into_iter().find(|node| *node != publisher).unwrap();
    world.drain(&drains, S * 25);
    world.run_for(MS * 60);
    // The publisher falls silent, as after a power loss.
    world.isolate(&publisher);
    world.run_until(S * 20, "drained", |w| w.nodes[&drains].drained.is_some());
    world.crash(&drains);
    world.crash(&publisher);
    assert!(!holds(&world).is_empty());
}

/// A withdrawn run of the same number ranks above the finished run if it is older. It removes neither the end nor the
/// output, even when the end's publisher dies.
#[test]
fn an_end_outlives_a_run_above_it_that_stepped_back() {
    let timing = Timing { dead_node_grace: S * 25, ..Timing::default() };
    let (mut world, nodes) = finished(7, 4, &Setup { timing, ..Setup::one_replica() }, 1);
    let name = name("t0");
    let end = world.owner(&nodes[0], "t0").unwrap().clone();
    assert_eq!(end.phase, Phase::Finished);
    let (publisher, others): (Vec<_>, Vec<_>) =
        nodes.into_iter().partition(|node| *node == end.session);
    let stepped_back = Claim {
        session: others[0].clone(),
        number: 1_000,
        run: run(end.run.number, 0),
        epoch: Epoch(end.epoch.0 + 9),
        phase: Phase::Superseded,
        ..end.clone()
    };
    assert!(stepped_back.outranks(&end));
    publish(&mut world, &[&publisher[..], &others[1..]].concat(), &stepped_back);
    world.run_for(S * 20);
    assert_eq!(world.owner(&others[1], "t0"), Some(&end), "its writer publishes it still");
    world.crash(&publisher[0]);
    world.run_for(S * 60);
    for node in &others[1..] {
        let owner = world.owner(node, "t0").unwrap();
        assert_eq!((owner.run, &owner.phase), (end.run, &Phase::Finished));
        assert_ne!(owner.session, publisher[0]);
    }
    assert_eq!(holders(&world, "t0").len(), 2);
    assert_eq!(world.finished[&name].len(), 1);
}

/// An output has as many copies as a checkpoint, and lost copies are replaced.
#[test]
fn an_output_outlives_its_holders_one_after_another() {
    for seed in 0..3 {
        let (mut world, _) = finished(seed, 5, &Setup::one_replica(), 12);
        for _ in 0..3 {
            let victim = holders(&world, "t0")[0].clone();
            world.crash(&victim);
            world.run_for(S * 3);
            for i in 0..12 {
                let task = format!("t{i}");
                assert_eq!(holders(&world, &task).len(), 2, "seed {seed}: {task}");
            }
        }
        assert_eq!(world.stretches.len(), 12, "nothing ran again");
    }
}

#[test]
fn an_output_outlives_a_rolling_restart() {
    let (mut world, nodes) = finished(7, 3, &Setup::one_replica(), 9);
    for (i, old) in nodes.iter().enumerate() {
        world.boot(&format!("m{i}"), Setup::one_replica(), Disk::default());
        world.run_for(S * 2);
        world.drain(old, S * 5);
        world.run_for(S);
        world.give(old, Event::Leave);
        world.run_for(S);
        assert!(world.nodes[old].left.is_some());
        world.crash(old);
        world.run_for(S * 3);
    }
    for i in 0..9 {
        assert_eq!(holders(&world, &format!("t{i}")).len(), 2, "t{i}");
    }
}

/// The nodes restart under the same ids without their data, at long intervals. What their former sessions' claims say
/// about copies is then wrong.
#[test]
#[ignore = "slow"]
fn an_output_outlives_nodes_that_come_back_empty() {
    for seed in 0..5 {
        let (mut world, nodes) = finished(seed, 4, &Setup::default(), 12);
        for i in 0..16 {
            let node = nodes[(i * 3 + seed as usize * 7 + i / 5) % 4].node.clone();
            let session = world.living().into_iter().find(|session| session.node == node).unwrap();
            if (i + seed as usize).is_multiple_of(3) {
                world.crash(&session);
            } else {
                world.drain(&session, S * 25);
                world.run_until(S * 30, "drained", |w| w.nodes[&session].drained.is_some());
                world.give(&session, Event::Leave);
                world.run_for(S);
                world.crash(&session);
            }
            world.run_for(S * 13);
            world.boot(node.as_str(), Setup::default(), Disk::default());
            world.run_for(S * 7);
            for task in (0..12).map(|i| format!("t{i}")) {
                let holders = holders(&world, &task);
                assert!(holders.len() >= 2, "seed {seed}, fault {i}: {task} with {holders:?}");
            }
        }
        assert_eq!(world.stretches.len(), 12, "nothing ran again");
    }
}

/// Rule 9: a duplicate that ran until it learned of the end leaves a last checkpoint beside the output that its node
/// received. The output must stay when its publisher dies, since only this node has it.
#[test]
fn an_output_outlives_its_publisher_on_a_node_that_ran_the_task_too() {
    for seed in 0..8 {
        let timing = Timing { retention: S * 600, ..short() };
        let setup = Setup { timing, ..Setup::default() };
        let (mut world, nodes) = World::cluster_of(seed, 2, &setup);
        world.goal = 14;
        let task = &format!("t{seed}");
        world.steps.insert(name(task), S);
        world.start(&nodes[0], task);
        world.run_for(S * 4);
        let first = world.runner(task);
        world.isolate(&first);
        world.run_until(S * 20, "it ends where it was", |w| holders(w, task).contains(&first));
        let [second] = world.running(task).try_into().expect("another one runs it, too");
        world.heal();
        world.run_for(S * 5);
        assert!(world.running(task).is_empty());
        assert_eq!(holders(&world, task).len(), 2, "seed {seed}");
        world.crash(&first);
        world.run_for(S * 10);
        assert_eq!(holders(&world, task), [second], "seed {seed}");
    }
}

#[test]
fn a_lost_copy_of_an_end_is_sent_again() {
    let (mut world, _) = finished(8, 4, &Setup::one_replica(), 4);
    world.blocked = Some(|_, _, m| matches!(m, Message::Ended { .. }));
    let victim = holders(&world, "t0")[0].clone();
    world.crash(&victim);
    world.run_for(S * 5);
    assert_eq!(holders(&world, "t0").len(), 1);
    world.blocked = None;
    world.run_for(S * 5);
    for i in 0..4 {
        assert_eq!(holders(&world, &format!("t{i}")).len(), 2, "t{i}");
    }
}

/// Both sides of a partition have finished a run of the name. The loser's end is sent again with its output.
#[test]
fn the_end_of_a_replaced_run_is_acknowledged_and_not_stored_as_that_of_the_winner() {
    let (mut world, nodes) = World::cluster_of(8, 2, &Setup::default());
    (world.goal, world.record_messages) = (5, true);
    world.start(&nodes[0], "a");
    world.run_for(S * 3);
    let is_end = |(.., message): &&(_, _, _, Message)| matches!(message, Message::Ended { .. });
    let (_, from, to, mut message) = world.sent.iter().find(is_end).unwrap().clone();
    let Message::Ended { claim, spec, .. } = &mut message else { unreachable!() };
    (claim.run.uuid, spec.run.uuid) = (Uuid::max(), Uuid::max());
    let loser = claim.run;
    // The receiver knows the winner's end, but not its output.
    world.nodes.get_mut(&to).unwrap().machine.update(&name("a"), |task, _| {
        task.end.as_deref_mut().unwrap().lacks_output = true;
    });
    world.give(&to, Event::Message { from, message });
    let is_reply = |it: &Message| matches!(it, Message::EndedReply { run, .. } if *run == loser);
    assert!(world.sent.iter().any(|(.., message)| is_reply(message)));
}

#[test]
fn the_end_on_a_single_node_is_copied_to_the_first_node_that_joins() {
    let setup = Setup::default();
    let (mut world, _) = finished(9, 1, &setup, 3);
    assert_eq!(holders(&world, "t1").len(), 1);
    world.boot("late", setup, Disk::default());
    world.run_for(S * 4);
    for i in 0..3 {
        assert_eq!(holders(&world, &format!("t{i}")).len(), 2, "t{i}");
    }
}

/// Copying does not reset an end's age, or expired ends would be passed on forever.
#[test]
fn a_copy_is_as_old_as_its_original() {
    let timing = Timing { retention: S * 60, ..Timing::default() };
    let setup = Setup { timing, ..Setup::one_replica() };
    let (mut world, _) = finished(10, 4, &setup, 1);
    let ended = world.now;
    for _ in 0..2 {
        world.run_for(S * 20);
        let victim = holders(&world, "t0")[0].clone();
        world.crash(&victim);
        world.run_for(S * 3);
        assert_eq!(holders(&world, "t0").len(), 2);
    }
    world.run_for(S * 65 - world.now.since(ended));
    assert!(holders(&world, "t0").is_empty(), "{:?}", world.now.since(ended));
    world.record_messages = true;
    world.sent.clear();
    let living = world.nodes.values().find(|node| node.alive).unwrap().session.clone();
    world.crash(&living);
    world.run_for(S * 5);
    let copied = world.sent.iter().any(|(.., m)| matches!(m, Message::Ended { .. }));
    assert!(!copied);
}

/// Each run's output is kept for the retention and dropped then, also that of a name's second run.
#[test]
fn the_output_of_a_second_run_is_kept_and_dropped_in_its_turn() {
    let timing = Timing { retention: S * 60, ..Timing::default() };
    let setup = Setup { timing, ..Setup::one_replica() };
    let (mut world, nodes) = finished(11, 3, &setup, 1);
    world.run_for(S * 70);
    assert!(holders(&world, "t0").is_empty(), "the first is dropped");
    world.start_kind(&nodes[0], "t0", "count", true);
    world.run_for(S * 5);
    assert_eq!(holders(&world, "t0").len(), 2, "the second is kept");
    world.run_for(S * 70);
    assert!(holders(&world, "t0").is_empty(), "the second is dropped");
}

/// One side of a partition knows an end only from gossip, and republishes it without its output. After the partition,
/// the winning publisher receives the output, because callers look for it there.
#[test]
fn the_publisher_of_an_end_has_its_output_after_a_partition() {
    let mut passed_on = 0;
    for seed in 0..6 {
        let (mut world, nodes) = finished(seed, 5, &Setup::default(), 10);
        let published: Vec<SessionId> = (0..10)
            .map(|i| world.owner(&nodes[0], &format!("t{i}")).unwrap().session.clone())
            .collect();
        let (some, others) = nodes.split_at(2 + seed as usize % 2);
        world.split(some, others);
        world.run_for(S * 50);
        world.heal();
        if seed % 2 == 1 {
            // The node with the output keeps it until it has arrived.
            world.blocked = Some(|_, _, message| matches!(message, Message::Ended { .. }));
            world.run_for(S * 5);
            world.blocked = None;
        }
        world.run_for(S * 8);
        for (i, before) in published.iter().enumerate() {
            let task = format!("t{i}");
            let publisher = world.owner(&nodes[0], &task).unwrap().session.clone();
            passed_on += usize::from(publisher != *before);
            assert!(holders(&world, &task).contains(&publisher), "seed {seed}: {task}");
        }
    }
    assert!(passed_on > 0, "no end was ever published by another node");
}

/// Nodes know an end from different publishers, one of which lacks the output. The output reaches that publisher, and
/// no node wrongly counts itself as a holder.
#[test]
fn an_output_reaches_nodes_that_know_its_end_from_a_later_publisher() {
    let mut passed_on = 0;
    for seed in 0..10 {
        let (mut world, mut nodes) = finished(seed, 5, &Setup::default(), 10);
        // The replicas republish the dead node's ends.
        let dead = nodes.remove(seed as usize % 5);
        world.crash(&dead);
        world.run_for(S * 20);
        let published: Vec<SessionId> = (0..10)
            .map(|i| world.owner(&nodes[0], &format!("t{i}")).unwrap().session.clone())
            .collect();
        nodes[1..].rotate_left(seed as usize / 5);
        world.split(&nodes[..2], &nodes[2..]);
        world.run_for(S * 50);
        world.heal();
        world.run_for(S * 13);
        for (i, before) in published.iter().enumerate() {
            let task = format!("t{i}");
            let publisher = world.owner(&nodes[0], &task).unwrap().session.clone();
            passed_on += usize::from(publisher != *before);
            let holders = holders(&world, &task);
            let lives = publisher != dead;
            assert!(!lives || holders.contains(&publisher), "seed {seed}: {task}");
            assert!(holders.len() > 1, "seed {seed}: {task} is held by {holders:?}");
            for node in &nodes {
                let has = world.nodes[node].machine.has_end_of(&task);
                assert!(!has || holders.contains(node), "seed {seed}: {node} has no {task}");
            }
        }
    }
    assert!(passed_on > 0, "no end was ever published by another node");
}

/// With hand-made messages: a higher record of an end without an output neither blocks the output nor removes it.
#[test]
fn an_output_and_a_higher_record_of_its_end_are_kept_together() {
    let (mut world, nodes) = finished(3, 4, &Setup::default(), 1);
    let end = world.owner(&nodes[0], "t0").unwrap().clone();
    let later = SessionId::new(NodeId::new("n9").unwrap(), Uuid::from_u128(9));
    let later = Claim { session: later, ..end.clone() };
    assert!(later.outranks(&end));
    let has_it = holders(&world, "t0");
    let lacks = nodes.iter().find(|node| !has_it.contains(node)).unwrap().clone();
    let spec = world.nodes[&has_it[0]].machine.at("t0").spec_of(end.run).unwrap().clone();
    let output = world.nodes[&has_it[0]].disk.runs.values().find_map(|run| run.end.clone()?.1);
    let tell = |world: &mut World, to: &SessionId, claim: &Claim, output: Option<Bytes>| {
        let (claim, spec) = (claim.clone(), spec.clone());
        let message = Message::Ended {
            claim,
            spec,
            output,
            last_state: None,
            record: None,
            age: Duration::ZERO,
        };
        world.give(to, Event::Message { from: nodes[0].clone(), message });
        world.run_for(MS * 10);
    };
    tell(&mut world, &lacks, &later, None);
    assert!(!holders(&world, "t0").contains(&lacks));
    tell(&mut world, &lacks, &end, output);
    tell(&mut world, &has_it[1], &later, None);
    for node in [&lacks, &has_it[1]] {
        assert!(holders(&world, "t0").contains(node), "{node}");
        let machine = &world.nodes[node].machine;
        assert_eq!(machine.at("t0").end.as_deref().unwrap().claim.session, later.session, "{node}");
        assert!(machine.has_end_of("t0"), "{node} gives it to others");
    }
}

/// Rule 2: a node that receives nothing can still send headers, but these cannot say how a task ended. Peers must not
/// read that as a release, or the task would run again.
#[test]
fn an_end_that_could_not_be_announced_is_no_release() {
    let (mut world, nodes) = World::cluster(9, 3);
    world.goal = 400;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let owner = world.runner("a");
    let others: Vec<_> = nodes.into_iter().filter(|node| *node != owner).collect();
    let began = world.now;
    for other in &others {
        world.partition_one_way(other, &owner);
    }
    world.run_for(S * 15);
    assert_eq!(world.runner("a"), owner, "it goes on");
    world.run_for(S * 60);
    assert_eq!(world.claim_of(&owner, "a").unwrap().phase, Phase::Finished);
    assert!(world.since("a", began).is_empty(), "{:?}", world.since("a", began));
    world.heal();
    world.run_for(S * 5);
    for other in &others {
        let end = world.owner(other, "a").unwrap();
        assert_eq!((&end.phase, &end.session), (&Phase::Finished, &owner));
    }
    // Once the peers know the end, the watermark may pass its claim.
    let number = world.claim_of(&owner, "a").unwrap().number;
    let machine = &world.nodes[&owner].machine;
    assert!(
        machine.env.status.header.as_ref().is_some_and(|(_, watermark, _)| *watermark >= number)
    );
}

/// Rule 12, C5: a resent end is not acknowledged before it is stored, so a run that was reported as finished never
/// restarts.
#[test]
fn an_end_that_no_node_has_stored_is_not_reported() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(31, 2, &setup);
    world.goal = 60;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    for node in world.nodes.values_mut() {
        node.disk_full = true;
    }
    world.run_for(S * 30);
    assert_eq!(world.finished[&name("a")].len(), 1);
    let ended = |n: &Notice| matches!(n, Notice::Ended { phase: Phase::Finished, .. });
    let told =
        |world: &World| nodes.iter().map(|node| world.count_notices(node, ended)).sum::<usize>();
    assert_eq!(told(&world), 0);
    for node in world.nodes.values_mut() {
        node.disk_full = false;
    }
    world.run_for(S * 5);
    assert_eq!(told(&world), 1);
    assert!(nodes.iter().all(|node| world.disk_of(node).runs.values().all(|r| r.end.is_some())));
}

/// Rule 12: the node retries the write, and reports the end afterwards.
#[test]
fn a_single_node_reports_an_end_only_once_its_disk_has_it() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(31, 1, &setup);
    world.goal = 5;
    world.nodes.get_mut(&nodes[0]).unwrap().disk_full = true;
    world.start(&nodes[0], "a");
    world.run_for(Duration::from_secs(20));
    let ended = |notice: &Notice| matches!(notice, Notice::Ended { .. });
    assert_eq!(world.count_notices(&nodes[0], ended), 0);
    world.nodes.get_mut(&nodes[0]).unwrap().disk_full = false;
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.count_notices(&nodes[0], ended), 1);
}

/// Rule 12: an end's retention keeps running while its node is down, and does not restart with the node.
#[test]
fn an_end_keeps_its_age_through_restarts() {
    let setup = durable();
    let (mut world, nodes) = finished(9, 1, &setup, 3);
    let mut node = nodes[0].clone();
    assert_eq!(holders(&world, "t0"), nodes);
    // Retention and tombstone take 25 s together.
    for round in 0..4 {
        let disk = world.disk_of(&node);
        assert_eq!(disk.runs.len(), 3, "round {round}");
        world.crash(&node);
        world.run_for(S * 2);
        node = world.boot("n0", setup.clone(), disk);
        world.run_for(S * 3);
    }
    assert_eq!(holders(&world, "t0"), [], "outputs go first");
    let disk = world.disk_of(&node);
    world.crash(&node);
    world.run_for(S * 15);
    node = world.boot("n0", setup, disk);
    world.run_for(S * 15);
    assert!(world.disk_of(&node).runs.is_empty(), "nothing is kept for ever");
    assert!(world.owner(&node, "t0").is_none());
}

/// After a restart, an end without its output must not count as complete.
#[test]
fn an_output_that_is_gone_is_fetched_again_from_a_peer_after_a_restart() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, _) = finished(10, 2, &setup, 1);
    let [first, second] = &holders(&world, "t0")[..] else { panic!("two hold it") };
    let (first, second) = (first.clone(), second.clone());
    let mut disk = world.disk_of(&first);
    world.crash(&first);
    for run in disk.runs.values_mut() {
        if let Some((_, output)) = &mut run.end {
            *output = None;
        }
    }
    let again = world.boot(first.node.as_str(), setup, disk);
    world.run_for(S * 5);
    assert_eq!(holders(&world, "t0").len(), 2, "{again} has it again, {second} still");
}

/// Rules 12 and 14: a starting node drops no end before `boot_wait` has passed, however old the end is. Another
/// returning node may bring a checkpoint from before the end.
#[test]
fn an_old_end_is_kept_until_the_nodes_that_missed_it_are_back() {
    for apart in [Duration::ZERO, Duration::from_millis(700)] {
        let setup = durable();
        let (mut world, nodes) = World::cluster_of(11, 2, &setup);
        world.goal = 100;
        world.start(&nodes[0], "a");
        world.run_for(S * 3);
        let owner = world.runner("a");
        let replica = nodes.iter().find(|n| **n != owner).unwrap().clone();
        let behind = world.disk_of(&replica);
        assert!(behind.runs.values().any(|run| !run.checkpoints.is_empty()));
        world.crash(&replica);
        world.run_for(S * 6);
        assert_eq!(world.finished[&name("a")].len(), 1);
        let ahead = world.disk_of(&owner);
        world.crash(&owner);
        // Longer than any part of an end is retained.
        world.run_for(S * 40);
        let away = world.now;
        world.boot(owner.node.as_str(), setup.clone(), ahead);
        world.run_for(apart);
        world.boot(replica.node.as_str(), setup, behind);
        world.run_for(S * 20);
        assert!(world.since("a", away).is_empty(), "born again, {apart:?} apart");
    }
}

/// Rules 9 and 14: a failure below a live claim is no end on any disk, so a restart of all nodes resumes the run. The
/// cases vary whether the failing node becomes a replica, and whether copies of the failure may still be sent.
#[test]
fn a_revoked_failure_is_no_end_after_a_restart_of_all_nodes() {
    for seed in 0..3 {
        for (cordoned, ago) in [(false, 5), (false, 2), (true, 5), (true, 2)] {
            let case = format!("seed {seed}, cordoned {cordoned}, failed {ago} s before the heal");
            let (mut world, minority) = with_isolated_owner(seed);
            let nodes = world.living();
            world.failing.insert((name("a"), minority.clone()));
            world.run_for(S * ago);
            assert_eq!(world.claim_of(&minority, "a").unwrap().phase, Phase::Failed, "{case}");
            world.give(&minority, Event::Cordon(cordoned));
            world.heal();
            world.run_for(S * 3);
            world.failing.clear();
            let (_, done) = world.acknowledged[&name("a")];
            let disks: Vec<Disk> = nodes.iter().map(|node| world.disk_of(node)).collect();
            nodes.iter().for_each(|node| world.crash(node));
            let before = world.now;
            let again: Vec<SessionId> = nodes
                .iter()
                .zip(disks)
                .map(|(node, disk)| world.boot(node.node.as_str(), durable(), disk))
                .collect();
            world.run_for(S * 15);
            let went_on = world.since("a", before);
            assert!(went_on.iter().all(|s| s.from_seq >= done), "{case}: {went_on:?}, {done}");
            let running = world.running("a");
            assert_eq!(running.len(), 1, "{case}: {:?}", world.owner(&again[0], "a"));
            for node in &again {
                assert_eq!(world.owner(node, "a").unwrap().session, running[0], "{case}");
            }
        }
    }
}

/// Rules 9 and 12: a node that receives a failure below a live claim keeps all checkpoints of the live run.
#[test]
fn a_failure_below_a_live_claim_costs_no_checkpoint() {
    for seed in 0..3 {
        let (mut world, ..) = World::owned(seed, 3, &Setup::one_replica());
        world.run_for(S);
        // The next commit is far away.
        world.commit_every = 10_000;
        world.run_for(Duration::from_millis(200));
        let (owner, _, third) = world.roles("a");
        let mine = world.claim_of(&owner, "a").unwrap().clone();
        let spec = world.nodes[&owner].machine.spec(&name("a")).unwrap().clone();
        let (_, done) = world.acknowledged[&name("a")];
        let claim = Claim {
            session: third.clone(),
            number: 77,
            epoch: Epoch(mine.epoch.0 - 1),
            phase: Phase::Failed,
            ..mine.clone()
        };
        for node in world.living().iter().filter(|node| **node != third) {
            let (claim, spec) = (claim.clone(), spec.clone());
            let message = Message::Ended {
                claim,
                spec,
                output: None,
                last_state: None,
                record: None,
                age: Duration::ZERO,
            };
            world.give(node, Event::Message { from: third.clone(), message });
        }
        world.run_for(Duration::from_millis(100));
        let died = world.now;
        world.crash(&owner);
        world.run_for(S * 20);
        let taken = world.since("a", died);
        assert!(taken.iter().all(|s| s.from_seq >= done), "seed {seed}: {taken:?}, {done}");
        assert_eq!(world.running("a").len(), 1, "seed {seed}");
    }
}

/// Rule 9: a failure on disk beside checkpoints of a later epoch is no end.
#[test]
fn a_failure_on_disk_below_a_checkpoint_is_no_end() {
    let (mut world, owner, _) = World::owned(13, 2, &durable());
    let nodes = world.living();
    world.run_for(S);
    let mine = world.claim_of(&owner, "a").unwrap().clone();
    let (_, done) = world.acknowledged[&name("a")];
    let mut disks: Vec<Disk> = nodes.iter().map(|node| world.disk_of(node)).collect();
    for run in disks.iter_mut().flat_map(|disk| disk.runs.values_mut()) {
        assert!(run.checkpoints.iter().all(|(header, _)| header.position.epoch == mine.epoch));
        let epoch = Epoch(mine.epoch.0 - 1);
        let claim = Claim { epoch, phase: Phase::Failed, ..mine.clone() };
        run.end = Some((
            StoredEnd { claim, at_unix_secs: world.clock().unix_secs(), record: None },
            None,
        ));
    }
    nodes.iter().for_each(|node| world.crash(node));
    let before = world.now;
    for (node, disk) in nodes.iter().zip(disks) {
        world.boot(node.node.as_str(), durable(), disk);
    }
    world.run_for(S * 15);
    assert_eq!(world.running("a").len(), 1);
    let went_on = world.since("a", before);
    assert!(went_on.iter().all(|s| s.from_seq >= done), "{went_on:?}, {done}");
}

/// Returns a durable cluster, the isolated first owner of "a", and the new owner. The first owner fails the task just
/// as the partition heals, and becomes the new owner's replica while it is still ending its own copy.
fn failing_at_the_heal(seed: u64) -> (World, SessionId, SessionId) {
    let (mut world, minority) = with_isolated_owner(seed);
    world.failing.insert((name("a"), minority.clone()));
    world.heal();
    world.run_for(Duration::from_millis(500));
    let owner = world.runner("a");
    let claim = world.claim_of(&owner, "a").unwrap();
    assert_eq!(claim.replicas, vec![minority.node.clone()]);
    world.failing.clear();
    (world, minority, owner)
}

/// Rules 9 and 20: the node keeps the checkpoints that it acknowledged when it drops its failure.
#[test]
fn dropping_a_revoked_failure_loses_no_acknowledged_checkpoint() {
    let (mut world, minority, owner) = failing_at_the_heal(14);
    // The next commit is far away.
    world.commit_every = 10_000;
    world.run_for(S * 2);
    let (_, done) = world.acknowledged[&name("a")];
    let died = world.now;
    world.crash(&owner);
    world.run_for(S * 15);
    assert_eq!(world.running("a").len(), 1, "{:?}", world.owner(&minority, "a"));
    let taken = world.since("a", died);
    assert!(taken.iter().all(|s| s.from_seq >= done), "{taken:?}, {done}");
}

/// Rules 9 and 14: the failure must not reappear on the disk when the checkpoints move to other replicas.
#[test]
fn a_revoked_failure_is_deleted_with_the_last_checkpoint_beside_it() {
    let (mut world, minority, _) = failing_at_the_heal(14);
    let nodes = world.living();
    world.run_for(S * 2);
    world.give(&minority, Event::Cordon(true));
    world.run_for(S * 3);
    let mut held = world.nodes[&minority].disk.runs.values();
    assert!(held.all(|run| run.checkpoints.is_empty()), "others are its replicas now");
    let (_, done) = world.acknowledged[&name("a")];
    let disks: Vec<Disk> = nodes.iter().map(|node| world.disk_of(node)).collect();
    nodes.iter().for_each(|node| world.crash(node));
    let before = world.now;
    for (node, disk) in nodes.iter().zip(disks) {
        let setup = world.nodes[node].setup.clone();
        world.boot(node.node.as_str(), setup, disk);
    }
    world.run_for(S * 15);
    assert_eq!(world.running("a").len(), 1);
    let went_on = world.since("a", before);
    assert!(went_on.iter().all(|s| s.from_seq >= done), "{went_on:?}, {done}");
}

/// Rule 12: the earlier runs of a name that runs repeatedly are all deleted in the end.
#[test]
fn reruns_leave_nothing_behind_in_the_store() {
    for (n, durable) in [(1, true), (3, true), (3, false)] {
        let setup = Setup { durable, timing: short(), ..Setup::default() };
        let (mut world, nodes) = World::cluster_of(31, n, &setup);
        world.goal = 3;
        for _ in 0..8 {
            world.start_kind(&nodes[0], "a", "count", true);
            world.run_for(S * 2);
        }
        assert_eq!(world.finished[&name("a")].len(), 8);
        // Retention and tombstones are over after 25 s.
        world.run_for(S * 100);
        let kept: usize = world.nodes.values().map(|node| node.disk.runs.len()).sum();
        assert_eq!(kept, 0, "{n} nodes, durable: {durable}");
    }
}

/// Rule 12: a replica of an end does not publish it while the end's writer lives.
#[test]
fn an_end_is_published_by_its_writer_alone() {
    for seed in 0..4 {
        let (mut world, nodes) = World::cluster_of(seed, 3, &Setup::one_replica());
        world.goal = 5;
        world.start(&nodes[0], "a");
        world.run_for(MS * 100);
        let writer = world.runner("a");
        let begun = world.now;
        while world.now < begun + S * 5 {
            world.run_for(MS);
            let speaks = |node: &&SessionId| {
                world.claim_of(node, "a").is_some_and(|claim| claim.phase.is_terminal())
            };
            let others = nodes.iter().filter(|node| **node != writer).filter(speaks);
            assert_eq!(others.count(), 0, "seed {seed}");
        }
        assert_eq!(world.claim_of(&writer, "a").unwrap().phase, Phase::Finished);
        assert_eq!(holders(&world, "a").len(), 2, "seed {seed}");
    }
}

/// The header that says that a failed task has stopped may arrive before the claim that says why. The end's replica
/// must not treat the name as free.
#[test]
fn a_failure_whose_claim_arrives_late_causes_no_takeover() {
    for seed in 0..4 {
        let (mut world, owner, others) = World::owned(seed, 3, &Setup::default());
        let claim = world.claim_of(&owner, "a").unwrap().clone();
        world.failing.insert((name("a"), owner.clone()));
        let keeps =
            |w: &World, node: &SessionId| w.nodes[node].disk.runs.values().any(|r| r.end.is_some());
        while !others.iter().any(|node| keeps(&world, node)) {
            world.run_for(MS / 10);
        }
        let replica = others.iter().find(|node| keeps(&world, node)).unwrap();
        let said = world.nodes[replica].machine.members().get(&owner).unwrap().header_version;
        let heard = Event::Datagram {
            from: owner.clone(),
            state: NodeState::Up,
            version: said + 1,
            watermark: claim.number,
            released: Vec::new(),
            echoed_at: None,
        };
        world.give(replica, heard);
        world.run_for(S * 3);
        assert_eq!(
            world.stretches.iter().filter(|s| s.name == name("a")).count(),
            1,
            "seed {seed}"
        );
        for node in &world.living() {
            assert_eq!(world.owner(node, "a").unwrap().phase, Phase::Failed, "seed {seed}: {node}");
        }
    }
}

/// Rule 9: the survivor has continued above the failure, and stops later because of a drain.
#[test]
fn a_failure_during_a_partition_does_not_end_the_run_that_the_survivor_releases_later() {
    for seed in 0..8 {
        let (mut world, minority) = with_isolated_owner(seed);
        let survivor = world.running("a").into_iter().find(|on| *on != minority).unwrap();
        world.failing.insert((name("a"), minority.clone()));
        world.run_for(S * 2);
        world.heal();
        world.run_for(MS * 400);
        world.crash(&minority);
        world.run_for(S);
        world.drain(&survivor, Duration::ZERO);
        world.give(&survivor, Event::DrainNow);
        world.run_for(S * 10);
        let on = world.runner("a");
        assert_ne!(on, survivor);
        let stretches = world.since("a", Time::ZERO);
        let last =
            |of: &SessionId| stretches.iter().rfind(|stretch| stretch.session == *of).unwrap();
        let (done, from) = (last(&survivor).to_seq, last(&on).from_seq);
        assert!(done > 100 && from >= done, "seed {seed}: from {from} of {done}");
    }
}

/// Rule 9: the isolated node is no replica, so the failure holds the only state.
#[test]
fn a_takeover_without_a_state_continues_from_the_failure_that_it_revokes() {
    let setup =
        Setup { timing: Timing { retention: S * 600, ..short() }, replicas: 1, ..durable() };
    for (seed, isolated_for) in [(0, 0), (1, 1), (2, 3), (3, 20)] {
        let (mut world, owner, others) = World::owned(seed, 3, &setup);
        let replicas = world.owner(&owner, "a").unwrap().replicas.clone();
        let alone = others.iter().find(|it| !replicas.contains(&it.node)).unwrap();
        world.isolate(alone);
        world.failing.insert((name("a"), owner.clone()));
        world.run_for(S * 2);
        world.failing.clear();
        let (done, failed_at) = (world.stretches.last().unwrap().to_seq, world.now);
        world.run_until(S * 20, "taken over", |world| world.claim_of(alone, "a").is_some());
        world.run_for(S * isolated_for);
        assert!(world.running("a").is_empty(), "seed {seed}");
        world.heal();
        world.run_for(S * 15);
        let since = world.since("a", failed_at);
        assert_eq!(since.first().map(|first| first.from_seq), Some(done), "seed {seed}");
    }
}

/// Rule 9: a paused task is claimed for its resume. The claimant steps back for the former owner, which is about to
/// publish a failure. That owner revokes the failure for the claim, and hears of the release next.
#[test]
fn a_claim_that_is_released_above_a_failure_costs_no_state() {
    let setup = Setup { timing: Timing { retention: S * 600, ..short() }, ..durable() };
    for seed in 0..3 {
        let (mut world, owner, others) = World::owned(seed, 3, &setup);
        world.isolate(&owner);
        world.command(&others[0], "a", RunCommand::Pause);
        world.run_for(S * 4);
        let (_, done) = world.acknowledged[&name("a")];
        world.failing.insert((name("a"), owner.clone()));
        world.run_for(MS * 100);
        world.failing.clear();
        let healed = world.now;
        world.heal();
        let mut probe = world.clone();
        while probe.claim_of(&owner, "a").unwrap().phase != Phase::Failed {
            probe.run_for(MS / 10);
        }
        for lead in (0..12).map(|halves| MS / 2 * halves) {
            let mut world = world.clone();
            world.run_for(probe.now.since(healed) - lead);
            world.command(&others[0], "a", RunCommand::Run);
            world.run_for(S * 8);
            let from = world.since("a", healed).first().map(|first| first.from_seq);
            assert!(from >= Some(done), "seed {seed}, {lead:?} before: from {from:?} of {done}");
        }
    }
}

/// Rule 9: only a retry ends the wait in which a run has timed out.
#[test]
fn a_revoked_failure_continues_its_wait() {
    let (mut world, owner, _) = World::owned(1, 1, &durable());
    let newest = |world: &World| {
        let runs = world.nodes[&owner].disk.runs.values();
        runs.flat_map(|run| &run.checkpoints).max_by_key(|(it, _)| it.position).unwrap().clone()
    };
    let (mut header, state) = newest(&world);
    let wait = Some(Wait::new(S * 60, false));
    (header.position.seq, header.ended_wait) = (1000, wait);
    world.give(&owner, Event::LoadedLastState { header, state });
    world.run_for(MS * 5);
    assert_eq!(newest(&world).0.wait, wait);
}

/// Rule 9: until the owner has raised its epoch, no node treats a failure above it as an end.
#[test]
fn a_failure_above_a_live_claim_is_shown_on_no_node() {
    for seed in 0..8 {
        let (mut world, owner, _) = World::owned(seed, 3, &Setup { replicas: 1, ..durable() });
        let (_, taker, third) = world.roles("a");
        world.isolate(&taker);
        world.run_until(S * 20, "both run it", |w| w.running("a").len() == 2);
        world.failing.insert((name("a"), taker.clone()));
        world.run_for(S);
        world.heal();
        world.run_for(S * 3);
        assert_eq!(world.runner("a"), owner, "seed {seed}");
        let shown = &world.nodes[&third].shown[&name("a")];
        assert!(shown.iter().all(|(.., phase)| *phase != Phase::Failed), "seed {seed}: {shown:?}");
    }
}

/// Rule 9: the stalled owner may have the only copy when it wakes, and continues from that copy.
#[test]
fn a_failure_while_the_owner_stalled_loses_no_acknowledged_checkpoint() {
    for seed in 0..8 {
        let (mut world, owner, _) = World::owned(seed, 3, &Setup { replicas: 1, ..durable() });
        let (_, taker, _) = world.roles("a");
        world.commit_every = 10_000;
        world.run_for(MS * 200);
        let (_, done) = world.acknowledged[&name("a")];
        world.failing.insert((name("a"), taker.clone()));
        world.pause(&owner, S * 6);
        world.run_for(S * 9);
        world.failing.clear();
        let died = world.now;
        world.crash(&owner);
        world.run_for(S * 20);
        assert_eq!(world.running("a").len(), 1, "seed {seed}");
        let since = world.since("a", died);
        assert!(since.iter().all(|s| s.from_seq >= done), "seed {seed}: {since:?}, {done}");
    }
}

/// Rule 9: other disks have the checkpoints that followed the failure.
#[test]
fn a_failure_that_no_peer_knew_of_is_no_end_after_a_restart_of_all_nodes() {
    for seed in 0..8 {
        let (mut world, minority) = with_isolated_owner(seed);
        let nodes = world.living();
        world.failing.insert((name("a"), minority.clone()));
        world.run_for(S * 5);
        let (_, done) = world.acknowledged[&name("a")];
        let disks: Vec<Disk> = nodes.iter().map(|node| world.disk_of(node)).collect();
        nodes.iter().for_each(|node| world.crash(node));
        world.heal();
        world.failing.clear();
        let before = world.now;
        for (node, disk) in nodes.iter().zip(disks) {
            world.boot(node.node.as_str(), durable(), disk);
        }
        world.run_for(S * 20);
        let went_on = world.since("a", before);
        assert!(went_on.iter().all(|s| s.from_seq >= done), "seed {seed}: {went_on:?}, {done}");
        world.runner("a");
    }
}

#[test]
fn an_end_that_a_full_disk_refuses_is_stored_by_a_node_that_joins_later() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(31, 1, &setup);
    world.goal = 5;
    world.nodes.get_mut(&nodes[0]).unwrap().disk_full = true;
    world.start(&nodes[0], "a");
    world.run_for(S * 5);
    world.boot("late", setup, Disk::default());
    world.run_for(S * 20);
    let ended = |notice: &Notice| matches!(notice, Notice::Ended { .. });
    assert_eq!(world.count_notices(&nodes[0], ended), 1);
}

/// The node that ran the second run still has the first run's end, which must not end the second.
#[test]
fn a_second_run_that_is_released_is_taken_up_although_the_first_has_ended() {
    let (mut world, nodes) = World::cluster(3, 3);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 3);
    let first = world.owner(&nodes[0], "a").unwrap().session.clone();
    let others: Vec<_> = nodes.iter().filter(|node| **node != first).cloned().collect();
    others.iter().for_each(|node| world.give(node, Event::Cordon(true)));
    world.run_for(S);
    world.goal = 100_000;
    world.start_kind(&first, "a", "count", true);
    world.run_for(S * 2);
    assert_eq!(world.runner("a"), first);
    world.drain(&first, S * 5);
    world.run_until(S * 8, "drained", |w| w.nodes[&first].drained.is_some());
    world.give(&first, Event::Leave);
    world.run_for(S);
    world.crash(&first);
    others.iter().for_each(|node| world.give(node, Event::Cordon(false)));
    world.run_for(S * 20);
    assert_eq!(world.running("a").len(), 1);
}

/// An expired end from a peer must not clear the end that this node is still replicating, or the task would never
/// finish ending.
#[test]
fn an_expired_end_from_a_peer_does_not_keep_a_task_from_ending() {
    let setup = Setup::one_replica();
    let (mut world, ..) = World::owned(0, 3, &setup);
    world.run_for(setup.timing.boot_wait + S);
    let (owner, _, third) = world.roles("a");
    let mine = world.claim_of(&owner, "a").unwrap().clone();
    let spec = world.nodes[&owner].machine.spec(&name("a")).unwrap().clone();
    world.nodes.values_mut().for_each(|node| node.disk_full = true);
    world.give(
        &owner,
        Event::Command { call: 99, name: name("a"), run: None, command: RunCommand::Cancel },
    );
    world.run_for(S);
    let is_ending = |world: &World| {
        let local = world.nodes[&owner].machine.local("a");
        local.is_some_and(|local| matches!(local.activity, Activity::Ending { .. }))
    };
    assert!(is_ending(&world), "no store takes the end");

    let epoch = mine.epoch.next();
    let claim = Claim { session: third.clone(), epoch, phase: Phase::Cancelled, ..mine };
    let age = setup.timing.retention + setup.timing.tombstone_retention + S;
    let message = Message::Ended { claim, spec, output: None, last_state: None, record: None, age };
    world.give(&owner, Event::Message { from: third, message });
    world.nodes.values_mut().for_each(|node| node.disk_full = false);
    world.run_for(S * 10);
    assert!(!is_ending(&world));
    assert_eq!(world.running("a"), []);
}
