//! Checkpoints on replicas and on disk: Rules 19 and 20.

use std::time::Duration;

use bytes::Bytes;

use super::rules_claims::{publish, short};
use super::world::{Disk, Fate, Fault, MS, Setup, World, name};
use crate::branch::{Header, Position};
use crate::claim::{Claim, RunCommand};
use crate::ids::SessionId;
use crate::interface::{Action, Event, Notice, Stuck};
use crate::lease::Epoch;
use crate::message::{Message, Rejection};
use crate::record::NodeState;

const S: Duration = Duration::from_secs(1);

/// Returns a cluster in which a checkpoint of "a" was acknowledged, with the owner, the replica and a third node.
pub(super) fn acknowledged(seed: u64, setup: &Setup) -> (World, SessionId, SessionId, SessionId) {
    let (mut world, nodes) = World::cluster_of(seed, 3, setup);
    world.goal = 100_000;
    world.forced = true;
    world.start(&nodes[0], "a");
    world.run_for(S * 3);
    let (owner, replica, third) = world.roles("a");
    let claim = world.claim_of(&owner, "a").unwrap();
    assert!(claim.checkpointed && claim.floor.is_some(), "{claim:?}");
    (world, owner, replica, third)
}

/// Rule 20: if the only peer refuses, the node's own store suffices, as in a cluster of one.
#[test]
fn a_forced_checkpoint_does_not_wait_for_a_peer_that_refuses_it() {
    for durable in [true, false] {
        let setup = Setup { durable, ..Setup::default() };
        let (mut world, owner, others) = World::owned(12, 2, &setup);
        world.forced = true;
        world.nodes.get_mut(&others[0]).unwrap().disk_full = true;
        world.run_for(S);
        let before = world.nodes[&owner].durable_seq[&name("a")];
        world.run_for(S);
        assert!(world.nodes[&owner].durable_seq[&name("a")] > before + 10);
        assert_eq!(world.claim_of(&owner, "a").unwrap().floor.is_some(), durable);
        // Replication resumes as soon as the peer can store checkpoints again.
        world.nodes.get_mut(&others[0]).unwrap().disk_full = false;
        world.run_for(S * 11);
        assert!(world.acknowledged[&name("a")].1 > before);
    }
}

/// C5: the checkpoint returns only once the node's own store has it, and not if that write fails too, in either order
/// of the answers.
#[test]
fn a_forced_checkpoint_that_no_peer_stores_waits_for_the_local_store() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (world, owner, others) = World::owned(13, 2, &setup);
    let stored = world.nodes[&owner].disk.runs.values().next().unwrap();
    let mut header = stored.checkpoints.last().unwrap().0.clone();
    header.position.seq += 1;
    let (name, run, position) = (header.name.clone(), header.run, header.position);
    let state = Bytes::copy_from_slice(&position.seq.to_le_bytes());
    header.hash = Header::hash_of(&state);
    let result = Err(Rejection::Unavailable("no space left".to_owned()));
    let message = Message::CheckpointReply { name, run, position, result };
    let refused = Event::Message { from: others[0].clone(), message };
    for fails in [false, true] {
        let error = fails.then(|| "no space left".to_owned());
        let stored = Event::StoredState { header: header.clone(), from: None, error };
        for answers in [[&refused, &stored], [&stored, &refused]] {
            let mut machine = world.nodes[&owner].machine.clone();
            let (header, state) = (header.clone(), state.clone());
            machine.handle(world.clock(), Event::Committed { header, state, is_forced: true });
            let continues = answers.map(|answer| {
                machine.handle(world.clock(), answer.clone());
                let mut actions = std::iter::from_fn(|| machine.poll());
                actions.any(|action| matches!(action, Action::Replicated { .. }))
            });
            assert_eq!(continues, [false, !fails], "{answers:?}");
        }
    }
}

/// C5: the checkpoint is retried locally and on the peer, until one of them stores it.
#[test]
fn a_forced_checkpoint_that_no_node_could_store_is_retried() {
    for (leaves, heals) in [(false, 0), (false, 1), (true, 0)] {
        let setup = Setup { durable: true, ..Setup::default() };
        let (mut world, owner, others) = World::owned(14, 2, &setup);
        let both = [&owner, &others[0]];
        world.forced = true;
        world.steps.insert(name("a"), S * 100);
        for node in both {
            world.nodes.get_mut(node).unwrap().disk_full = true;
        }
        let before = world.claim_of(&owner, "a").unwrap().floor.clone();
        world.run_for(S * 6);
        if leaves {
            world.crash(&others[0]);
        }
        world.run_for(S * 3);
        let waits = world.steps_done[&name("a")];
        assert!(world.nodes[&owner].durable_seq[&name("a")] < waits, "it is kept by nobody");
        assert_eq!(world.claim_of(&owner, "a").unwrap().floor, before);
        world.nodes.get_mut(both[heals]).unwrap().disk_full = false;
        world.run_for(S * 12);
        assert_eq!(world.steps_done[&name("a")], waits);
        assert_eq!(world.nodes[&owner].durable_seq[&name("a")], waits, "{leaves} {heals}");
        let task = world.nodes[&owner].machine.local("a").unwrap();
        assert!(
            task.latest_state.is_none() && task.replicas.forced_commit.is_none(),
            "it is in memory no longer"
        );
        let floor = world.claim_of(&owner, "a").unwrap().floor.as_ref();
        assert_eq!(floor.map(|point| point.seq), Some(waits));
    }
}

/// Rule 20: a replica answers a lower epoch with `Superseded`, and keeps the checkpoint as a branch.
#[test]
fn a_replica_rejects_a_stale_owners_checkpoint_as_superseded() {
    let (mut world, owner, replica, third) = acknowledged(7, &Setup::one_replica());
    let claim = world.claim_of(&owner, "a").unwrap().clone();
    let spec = world.nodes[&owner].machine.spec(&name("a")).unwrap().clone();
    let stored = world.nodes[&replica].disk.runs[&(name("a"), spec.run)].checkpoints[0].0.clone();
    let epoch = Epoch(claim.epoch.0 - 1);
    let header = Header {
        position: Position { epoch, seq: 900 },
        writer: third.clone(),
        hash: 900,
        ..stored
    };
    let lower = Claim { session: third.clone(), number: 77, epoch, ..claim.clone() };
    let state = Bytes::copy_from_slice(&900u64.to_le_bytes());
    world.record_messages = true;
    let message = Message::Checkpoint {
        claim: lower,
        spec: spec.clone(),
        header,
        state,
        time_in_step: Duration::ZERO,
    };
    world.give(&replica, Event::Message { from: third.clone(), message });
    world.run_for(MS * 100);
    let told = world.sent.iter().any(|(_, from, to, m)| {
        *from == replica
            && *to == third
            && matches!(m, Message::CheckpointReply { result: Err(Rejection::Superseded(by)), .. }
                if by.session == owner)
    });
    assert!(told);
    let branches = &world.nodes[&replica].disk.runs[&(name("a"), spec.run)].checkpoints;
    assert_eq!(branches.len(), 2, "Rule 19: (e - 1, 900) beside what the owner wrote since");
}

/// Rule 42: the replica stores the commits of an owner that has woken from a stall, but only as a branch.
#[test]
fn an_owner_that_knows_of_a_later_owner_ignores_acknowledgements() {
    let (mut world, owner, _, third) = acknowledged(7, &Setup::one_replica());
    // Without proof that the later owner is alive, this owner does not stop yet.
    world.partition_pair(&owner, &third);
    let claim = world.claim_of(&owner, "a").unwrap().clone();
    let later = Claim { session: third, number: 77, epoch: claim.epoch.next(), ..claim };
    publish(&mut world, std::slice::from_ref(&owner), &later);
    let acknowledged = |world: &World| world.nodes[&owner].durable_seq.get(&name("a")).copied();
    let before = acknowledged(&world);
    world.run_for(MS * 500);
    assert!(before.is_some() && world.running("a") == [owner.clone()]);
    assert_eq!(acknowledged(&world), before);
}

/// Replicas change with the membership, and former replicas are asked to drop their copies.
#[test]
fn a_dead_replica_is_replaced() {
    let (mut world, ..) = World::owned(8, 4, &Setup::one_replica());
    let (owner, replica, _) = world.roles("a");
    let old = world.claim_of(&owner, "a").unwrap().replicas.clone();
    world.crash(&replica);
    world.run_for(S);
    let new = world.claim_of(&owner, "a").unwrap().replicas.clone();
    assert_eq!(new.len(), 1);
    assert_ne!(new, old);
    let died = world.now;
    world.crash(&owner);
    world.run_for(S);
    assert!(world.since("a", died)[0].from_seq > 40);
}

/// At the start of a deploy, every old node may be cordoned. Cordoned nodes must still store checkpoints, or a crash or
/// a drain would lose all work since the cordon.
#[test]
fn cordoned_nodes_store_checkpoints_if_no_other_node_is_available() {
    for drains in [false, true] {
        for n in [2, 3] {
            let (mut world, owner, others) = World::owned(8, n, &Setup::default());
            others.iter().for_each(|node| world.give(node, Event::Cordon(true)));
            world.run_for(S * 10);
            let begun = world.stretches.iter().rfind(|s| s.name == name("a")).unwrap().start;
            let done = world.now.since(begun).as_micros() / world.step.as_micros();
            if drains {
                world.drain(&owner, S * 5);
                world.run_until(S * 8, "drained", |w| w.nodes[&owner].drained.is_some());
                world.give(&owner, Event::Leave);
                world.run_for(S);
            }
            world.crash(&owner);
            world.run_for(S);
            others.iter().for_each(|node| world.give(node, Event::Cordon(false)));
            world.run_until(S * 8, "runs again", |w| w.running("a").len() == 1);
            world.assert_no_overlap();
            let again = world.stretches.iter().rfind(|s| s.name == name("a")).unwrap();
            // Up to a second of work is not committed yet.
            let second = S.as_micros() / world.step.as_micros();
            let from = u128::from(again.from_seq);
            assert!(from + second + 5 >= done, "{drains} {n}: {done} steps, and on from {from}");
        }
    }
}

/// A cordoned node is likely to be the next to leave.
#[test]
fn a_node_that_is_up_is_preferred_as_a_replica_to_a_cordoned_one() {
    let (mut world, ..) = World::owned(8, 3, &Setup::one_replica());
    let (owner, replica, third) = world.roles("a");
    world.give(&replica, Event::Cordon(true));
    world.run_for(S * 2);
    assert_eq!(world.claim_of(&owner, "a").unwrap().replicas, std::slice::from_ref(&third.node));
    world.give(&third, Event::Cordon(true));
    world.give(&replica, Event::Cordon(false));
    world.run_for(S * 2);
    assert_eq!(world.claim_of(&owner, "a").unwrap().replicas, [replica.node]);
}

/// A commit that was lost with its link goes out again when the link is back.
#[test]
fn a_lost_checkpoint_is_sent_again() {
    let (mut world, nodes) = World::cluster(9, 2);
    world.goal = 100_000;
    world.step = S * 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 4);
    let owner = world.runner("a");
    let other = nodes.iter().find(|n| **n != owner).unwrap().clone();
    let matches: fn(&Message) -> bool = |m| matches!(m, Message::Checkpoint { .. });
    world.faults.push(Fault { matches, fate: Fate::Lost, times: 1 });
    world.run_for(S * 2);
    assert!(world.nodes[&other].disk.runs.is_empty());
    world.partition_pair(&owner, &other);
    world.run_for(MS * 5100);
    world.heal_pair(&owner, &other);
    world.run_for(S);
    assert!(!world.nodes[&other].disk.runs.is_empty());
}

/// A failed write is not acknowledged, and another node gets the checkpoints.
#[test]
fn a_replica_whose_disk_is_full_is_passed_over() {
    let (mut world, owner, replica, third) = acknowledged(10, &Setup::one_replica());
    world.nodes.get_mut(&replica).unwrap().disk_full = true;
    world.run_for(S);
    assert_eq!(world.claim_of(&owner, "a").unwrap().replicas, vec![third.node.clone()]);
    assert!(
        world.count_notices(&owner, |n| matches!(n, Notice::WriteFailed { on_peer: true, .. })) > 0
    );
}

/// C5: failed writes do not damage earlier checkpoints, however many writes are in flight.
#[test]
fn a_failed_write_loses_no_acknowledged_checkpoint() {
    for (seed, step) in (40..44).flat_map(|seed| [MS / 20, MS * 50].map(|step| (seed, step))) {
        let (mut world, nodes) = World::cluster(seed, 2);
        world.goal = 1_000_000;
        world.start(&nodes[0], "a");
        world.run_for(S * 2);
        let owner = world.runner("a");
        let replica = nodes.iter().find(|node| **node != owner).unwrap().clone();
        world.step = step;
        world.steps.insert(name("a"), step);
        world.run_for(MS * 200);
        world.nodes.get_mut(&replica).unwrap().disk_full = true;
        let (_, acknowledged) = world.acknowledged[&name("a")];
        world.run_for(MS * 200);
        world.steps.clear();
        world.step = MS * 50;
        let died = world.now;
        world.crash(&owner);
        world.run_for(S * 2);
        let taken = world.since("a", died);
        assert!(taken.first().is_some_and(|s| s.from_seq >= acknowledged), "{seed}: {taken:?}");
        // The new owner's own writes fail too.
        world.run_for(S);
        assert_eq!(world.running("a"), [replica]);
    }
}

pub(super) fn is_checkpoint(message: &Message) -> bool {
    matches!(message, Message::Checkpoint { .. })
}

fn newest(world: &World, at: &SessionId) -> Option<Position> {
    let runs = world.nodes[at].disk.runs.values();
    runs.flat_map(|run| &run.checkpoints).map(|(header, _)| header.position).max()
}

/// A full queue or a broken link can drop a commit.
#[test]
fn a_commit_that_is_lost_on_its_way_is_sent_again() {
    let (mut world, owner, replica, third) = acknowledged(21, &Setup::one_replica());
    world.faults.push(Fault { matches: is_checkpoint, fate: Fate::Lost, times: 1_000 });
    world.run_for(MS * 500);
    world.command(&owner, "a", RunCommand::Pause);
    world.run_for(S);
    assert!(newest(&world, &owner) > newest(&world, &replica), "it was lost");
    world.faults.clear();
    world.run_for(S * 11);
    let kept = newest(&world, &replica).max(newest(&world, &third));
    assert_eq!(newest(&world, &owner), kept);
}

/// C5: without a replica, a commit is acknowledged only once it is on disk.
#[test]
fn a_commit_that_no_node_has_stored_is_not_acknowledged() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(22, 1, &setup);
    world.goal = 100_000;
    world.forced = true;
    world.nodes.get_mut(&nodes[0]).unwrap().disk_full = true;
    world.start(&nodes[0], "a");
    world.run_for(S * 3);
    let claim = world.claim_of(&nodes[0], "a").unwrap();
    assert!(!claim.checkpointed && claim.floor.is_none(), "{claim:?}");
    world.nodes.get_mut(&nodes[0]).unwrap().disk_full = false;
    world.run_for(S * 3);
    let claim = world.claim_of(&nodes[0], "a").unwrap();
    assert!(claim.checkpointed && claim.floor.is_some(), "{claim:?}");
}

/// C5: a checkpoint that arrives again while it is being written does not count as stored yet.
#[test]
fn a_checkpoint_is_acknowledged_once_it_is_written_and_not_before() {
    let (mut world, owner, replica, _) = acknowledged(23, &Setup::one_replica());
    world.record_messages = true;
    world.run_for(S);
    let sent = world.sent.iter().rev().find_map(|(_, from, to, message)| match message {
        Message::Checkpoint { .. } if *from == owner && *to == replica => Some(message.clone()),
        _ => None,
    });
    let Some(Message::Checkpoint { claim, spec, mut header, state, time_in_step: in_step }) = sent
    else {
        panic!("checkpoints are sent");
    };
    header.position.seq += 1_000_000;
    let position = header.position;
    let again = Message::Checkpoint { claim, spec, header, state, time_in_step: in_step };
    world.nodes.get_mut(&replica).unwrap().disk_full = true;
    for _ in 0..2 {
        let message = again.clone();
        world.give(&replica, Event::Message { from: owner.clone(), message });
    }
    world.run_for(S);
    let replies: Vec<bool> = world
        .sent
        .iter()
        .filter_map(|(_, from, _, message)| match message {
            Message::CheckpointReply { position: of, result, .. }
                if *from == replica && *of == position =>
            {
                Some(result.is_ok())
            }
            _ => None,
        })
        .collect();
    assert_eq!(replies, [false]);
}

/// C5: a replica does not have a checkpoint that it failed to store, however often the checkpoint is resent.
#[test]
fn a_replica_with_a_full_disk_acknowledges_nothing() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(22, 2, &setup);
    world.goal = 100_000;
    world.steps.insert(name("a"), S * 20);
    world.start(&nodes[0], "a");
    world.run_for(S);
    let owner = world.runner("a");
    let replica = nodes.iter().find(|node| **node != owner).unwrap();
    world.nodes.get_mut(replica).unwrap().disk_full = true;
    world.record_messages = true;
    world.run_for(S * 32);
    let given = |(.., m): &&(_, _, _, Message)| matches!(m, Message::Checkpoint { .. });
    assert!(world.sent.iter().filter(given).count() > 2, "it is given it again and again");
    assert_eq!(world.acknowledged.get(&name("a")), None);
    let claim = world.claim_of(&owner, "a").unwrap();
    assert!(claim.replicas.is_empty() && claim.checkpointed, "only the owner has it: {claim:?}");
    world.nodes.get_mut(replica).unwrap().disk_full = false;
    world.run_for(S * 5);
    assert_eq!(world.acknowledged[&name("a")].1, 1);
    assert!(world.disk_of(replica).runs.values().any(|run| !run.checkpoints.is_empty()));
}

/// C1: one failed read (EIO, too many open files) does not mean that the file is lost.
#[test]
fn a_read_that_fails_once_does_not_make_a_replica_forget() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, owner, others) = World::owned(3, 2, &setup);
    let (_, acknowledged) = world.acknowledged[&name("a")];
    let runs = world.nodes[&others[0]].disk.runs.values();
    let held = runs.flat_map(|run| &run.checkpoints).map(|(header, _)| header.clone());
    let header = held.max_by_key(|header| header.position).unwrap();
    assert!(header.position.seq >= acknowledged);
    world.give(&others[0], Event::LoadedState { header, state: None, read_failed: true });
    // The owner dies before its next commit.
    let died = world.now;
    world.crash(&owner);
    world.run_for(S * 5);
    let after = world.since("a", died);
    assert!(after.first().is_some_and(|s| s.from_seq >= acknowledged), "{after:?}");
}

/// A replica that was asked to drop its copy has none, whatever it acknowledged before. When its successor is gone too,
/// it gets a new copy, and a drain does not assume that it has the final checkpoint.
#[test]
fn a_replica_that_was_asked_to_drop_its_copy_no_longer_counts_as_having_one() {
    let mut seen = 0;
    for (seed, dies, drains) in (0..40)
        .flat_map(|seed| [(true, true), (true, false), (false, true)].map(|(a, b)| (seed, a, b)))
    {
        let (mut world, nodes) = World::cluster_of(seed, 2, &Setup::one_replica());
        world.goal = 1_000_000;
        let task = format!("t{seed}");
        world.start(&nodes[0], &task);
        world.run_for(S * 2);
        let owner = world.runner(&task);
        let old = nodes.iter().find(|node| **node != owner).unwrap();
        world.command(&owner, &task, RunCommand::Pause);
        world.run_for(S);
        let newcomer = world.boot("x", Setup::one_replica(), Disk::default());
        world.run_for(S * 5);
        if world.claim_of(&owner, &task).unwrap().replicas != [newcomer.node.clone()] {
            continue;
        }
        seen += 1;
        let (_, acknowledged) = world.acknowledged[&name(&task)];
        if !dies {
            world.drain(&newcomer, S * 25);
            world.run_until(S * 30, "drained", |w| w.nodes[&newcomer].drained.is_some());
            world.give(&newcomer, Event::Leave);
            world.run_for(S);
        }
        world.crash(&newcomer);
        world.run_for(S * 15);
        if drains {
            world.drain(&owner, S * 25);
            world.run_until(S * 30, "drained", |w| w.nodes[&owner].drained.is_some());
            world.give(&owner, Event::Leave);
            world.run_for(S);
        }
        world.crash(&owner);
        world.run_for(S * 80);
        world.command(old, &task, RunCommand::Run);
        world.run_for(S * 5);
        assert_eq!(world.runner(&task), *old, "seed {seed}");
        let last = world.stretches.last().unwrap();
        assert!(last.from_seq >= acknowledged, "{acknowledged} steps were acknowledged: {last:?}");
    }
    assert!(seen >= 9, "{seen}");
}

/// No commit follows, and the owner may die soon.
#[test]
fn the_last_state_of_a_stuck_task_is_replicated_at_once() {
    let (mut world, owner, _) = World::owned(3, 3, &Setup::one_replica());
    let (_, replica, _) = world.roles("a");
    let newest = |world: &World, at: &SessionId| {
        let checkpoints = world.nodes[at].disk.runs.values().flat_map(|run| &run.checkpoints);
        checkpoints.max_by_key(|(header, _)| header.position).cloned().unwrap()
    };
    let (mut header, state) = newest(&world, &owner);
    world.end_loop(&owner, "a");
    header.position.seq += 1;
    let (position, why) = (header.position, Stuck::Unsavable("it is too large".to_owned()));
    let final_checkpoint = Some((header, state));
    world.give(
        &owner,
        Event::Stuck { name: name("a"), epoch: position.epoch, final_checkpoint, why },
    );
    world.run_for(S);
    assert_eq!(newest(&world, &replica).0.position, position);
}

/// Matches the replies of node `N` to checkpoints.
fn is_stored_at<const N: usize>(from: &SessionId, _: &SessionId, message: &Message) -> bool {
    matches!(message, Message::CheckpointReply { .. }) && from.node.as_str() == format!("n{N}")
}

/// The replica neither stores a checkpoint nor refuses it, so another node takes its place. Silence is no refusal:
/// without another node, the owner keeps waiting.
#[test]
fn a_replica_whose_disk_hangs_is_passed_over() {
    let hangs = [is_stored_at::<0>, is_stored_at::<1>, is_stored_at::<2>];
    for full in [false, true] {
        let (mut world, owner, replica, third) = acknowledged(11, &Setup::one_replica());
        let number: usize = replica.node.as_str()[1..].parse().unwrap();
        world.blocked = Some(hangs[number]);
        world.nodes.get_mut(&third).unwrap().disk_full = full;
        world.run_for(S * 21);
        let before = world.nodes[&owner].durable_seq[&name("a")];
        world.run_for(S * 30);
        let continues = world.nodes[&owner].durable_seq[&name("a")] > before;
        assert_eq!(continues, !full, "{replica} hangs, {third} has room: {}", !full);
        if full {
            continue;
        }
        assert_eq!(world.claim_of(&owner, "a").unwrap().replicas, vec![third.node.clone()]);
        world.crash(&third);
        world.run_for(S * 30);
        let waits = world.nodes[&owner].durable_seq[&name("a")];
        world.run_for(S * 30);
        assert_eq!(world.nodes[&owner].durable_seq[&name("a")], waits);
    }
}

/// The owner tries every peer in turn, and does not alternate between the first two.
#[test]
fn a_replica_is_found_though_two_disks_hang() {
    for seed in 0..6 {
        let (mut world, owner, _) = World::owned(seed, 4, &Setup::default());
        world.forced = true;
        world.blocked = Some(|from, _, m| {
            matches!(m, Message::CheckpointReply { .. }) && !matches!(from.node.as_str(), "n3")
        });
        if owner.node.as_str() == "n3" {
            continue;
        }
        world.run_for(S * 41);
        let before = world.nodes[&owner].durable_seq[&name("a")];
        world.run_for(S * 10);
        assert!(world.nodes[&owner].durable_seq[&name("a")] > before, "seed {seed}");
    }
}

/// A late acknowledgement counts, even if the node is no longer a replica by then.
#[test]
fn a_late_acknowledgement_of_a_slow_replica_completes_a_forced_checkpoint() {
    let hangs = [is_stored_at::<0>, is_stored_at::<1>, is_stored_at::<2>];
    let (mut world, owner, replica, _) = acknowledged(11, &Setup::one_replica());
    let number: usize = replica.node.as_str()[1..].parse().unwrap();
    world.blocked = Some(hangs[number]);
    world.run_for(S * 5);
    let matches = |message: &Message| matches!(message, Message::CheckpointReply { .. });
    world.faults.push(Fault { matches, fate: Fate::Late(S * 12), times: 1_000 });
    world.run_for(S * 16);
    world.faults.clear();
    let waits = world.nodes[&owner].durable_seq[&name("a")];
    world.run_for(S * 8);
    assert!(world.nodes[&owner].durable_seq[&name("a")] > waits + 20);
}

/// As soon as the new node is ready, a platform may stop the other node, or that node may crash.
#[test]
fn a_node_that_has_just_come_up_has_copies_of_its_only_peers_tasks() {
    for seed in 0..6 {
        let (mut world, owner, others) = World::owned(seed, 2, &Setup::default());
        let replica = others[0].clone();
        world.crash(&replica);
        world.run_for(S * 2);
        let setup = Setup { seeds: true, ..Setup::default() };
        let back = world.boot(replica.node.as_str(), setup, Disk::default());
        while world.nodes[&back].machine.state() != NodeState::Up {
            world.run_for(MS);
        }
        let done = world.steps_done[&name("a")];
        world.crash(&owner);
        world.run_for(S * 15);
        assert_eq!(world.runner("a"), back, "seed {seed}");
        let from = world.stretches.last().unwrap().from_seq;
        assert!(from + 2 >= done, "seed {seed}: {from} of {done}");
    }
}
