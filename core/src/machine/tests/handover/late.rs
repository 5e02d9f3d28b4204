//! Faults late in a handover: the target dies after the decision, withdraws, or has not started yet, or a released task
//! is still on its way to a replica. Nothing acknowledged is lost, and some node runs the task (Rule 18, H5).

use super::{S, assert_moved, incoming, is_offer, target_of};
use crate::claim::{Claim, Phase};
use crate::ids::SessionId;
use crate::interface::{Action, Event, Notice};
use crate::machine::tests::world::{CrashTrigger, Disk, MS, Setup, World, name};
use crate::message::Message;
use crate::nodes::Nodes;

fn sends_decision(_: &SessionId, _: bool, action: &Action) -> bool {
    matches!(action, Action::Send { message: Message::Transferred { .. }, .. })
}

fn phase(world: &World, of: &SessionId) -> Option<Phase> {
    world.claim_of(of, "a").map(|claim| claim.phase.clone())
}

/// Where "a" ran last, and from which step.
fn last(world: &World) -> (SessionId, u64) {
    let stretch = world.stretches.iter().rfind(|s| s.name == name("a")).unwrap();
    (stretch.session.clone(), stretch.from_seq)
}

/// H5. The second target settles and looks for the state in the phase `Claimed`. The risk is that the source treats the
/// task as taken and forgets it, while all other nodes wait for the source.
#[test]
fn a_task_survives_a_second_target_that_dies_before_starting_it() {
    let (mut world, owner, _) = World::owned(14, 5, &Setup::default());
    // Another task keeps the source's drain open.
    let mut kept = false;
    for i in 0..30 {
        let task = format!("b{i}");
        world.steps.insert(name(&task), S * 600);
        world.start(&owner, &task);
        world.run_for(MS * 200);
        kept |= world.running(&task) == [owner.clone()];
    }
    assert!(kept);
    let first = target_of(&world, &owner);
    world.crash_trigger =
        Some(CrashTrigger { task: "a", at: sends_decision, victim: Some(first.clone()) });
    world.reads_take = S;
    world.drain(&owner, S * 300);
    world.run_until(S * 5, "the first is dead", |w| w.crash_trigger.is_none());
    let claims = |w: &World| {
        let mut living = w.living().into_iter();
        living.find(|node| *node != owner && phase(w, node) == Some(Phase::Claimed))
    };
    world.run_until(S * 10, "another claims it", |w| claims(w).is_some());
    let second = claims(&world).unwrap();
    world.run_for(MS * 100);
    assert_eq!(phase(&world, &second), Some(Phase::Claimed), "it is still looking for the state");
    world.crash(&second);
    world.reads_take = MS / 10;
    world.run_until(S * 60, "it goes on elsewhere", |w| w.running("a").len() == 1);
    assert_moved(&world);
}

/// Returns the source, the only other node that can run "a", and a node that can only store it. `replica` says whether
/// that target is the source's replica.
fn with_one_target(replica: bool) -> (World, SessionId, SessionId, SessionId) {
    for seed in 0..50 {
        let (mut world, nodes) = World::cluster_of(seed, 2, &Setup::one_replica());
        let other = Setup { kinds: vec![("other", 1)], ..Setup::one_replica() };
        let storage_node = world.boot("k", other, Disk::default());
        world.run_for(S * 3);
        world.goal = 100_000;
        world.start(&nodes[0], "a");
        world.run_for(S * 2);
        let owner = world.runner("a");
        let target = nodes.into_iter().find(|node| *node != owner).unwrap();
        let replicas = &world.claim_of(&owner, "a").unwrap().replicas;
        if (*replicas == [target.node.clone()]) == replica {
            return (world, owner, target, storage_node);
        }
    }
    panic!("no seed");
}

/// Rule 18: a task's final checkpoint goes to a replica before the release, also if the task was transferred to a node
/// that has died.
#[test]
fn a_task_transferred_to_a_dead_target_is_replicated_before_it_is_released() {
    let (mut world, owner, target, storage_node) = with_one_target(true);
    world.crash_trigger =
        Some(CrashTrigger { task: "a", at: sends_decision, victim: Some(target.clone()) });
    world.drain(&owner, S * 25);
    world.run_until(S * 20, "drained", |w| w.nodes[&owner].drained.is_some());
    assert!(world.crash_trigger.is_none(), "the target died");
    let (_, acknowledged) = world.acknowledged[&name("a")];
    assert!(acknowledged > 10);
    let holds =
        world.nodes[&storage_node].disk.runs.values().any(|run| !run.checkpoints.is_empty());
    let bare = world.count_notices(&owner, |n| matches!(n, Notice::Released { replicas: 0, .. }));
    world.give(&owner, Event::Leave);
    world.run_for(S);
    world.crash(&owner);
    let newcomer = world.boot("n9", Setup::one_replica(), Disk::default());
    world.run_for(S * 60);
    assert_eq!(
        (holds, bare, world.running("a")),
        (true, 0, vec![newcomer]),
        "one node has failed, one has left, and {acknowledged} acknowledged steps are gone"
    );
    assert!(last(&world).1 >= acknowledged);
}

/// After a second signal or a spent budget, a drain assumes that the target of an unacknowledged decision has the
/// state. That does not hold for a dead target.
#[test]
fn a_second_signal_loses_no_task_that_was_transferred_to_a_dead_target() {
    for seed in 0..20 {
        let (mut world, owner, others) = World::owned(seed, 3, &Setup::one_replica());
        let target = target_of(&world, &owner);
        if world.claim_of(&owner, "a").unwrap().replicas != [target.node.clone()] {
            continue;
        }
        let third = others.into_iter().find(|node| *node != target).unwrap();
        world.crash_trigger =
            Some(CrashTrigger { task: "a", at: sends_decision, victim: Some(target.clone()) });
        world.drain(&owner, S * 25);
        while world.crash_trigger.is_some() {
            world.run_for(MS / 10);
        }
        // Only the offers to the third node are lost.
        world.blocked = Some(|_, _, message| is_offer(message));
        world.run_for(MS * 300);
        assert!(world.nodes[&owner].machine.members().is_gone(&target));
        world.give(&owner, Event::DrainNow);
        while world.nodes[&owner].drained.is_none() {
            world.run_for(MS / 10);
        }
        let (_, acknowledged) = world.acknowledged[&name("a")];
        world.give(&owner, Event::Leave);
        while world.nodes[&owner].left.is_none() {
            world.run_for(MS / 10);
        }
        world.crash(&owner);
        world.blocked = None;
        world.run_for(S * 60);
        assert_eq!(world.running("a"), [third], "{:?}", phase(&world, &owner));
        assert!(last(&world).1 >= acknowledged, "{:?}, {acknowledged}", last(&world));
        return;
    }
    panic!("no seed");
}

/// Rule 18: the chosen replica dies while another node is up.
#[test]
fn a_final_checkpoint_goes_to_another_replica_if_the_first_one_dies() {
    let (mut world, nodes) = World::cluster_of(48, 1, &Setup::one_replica());
    let owner = nodes[0].clone();
    let other = Setup { kinds: vec![("other", 1)], ..Setup::one_replica() };
    for node in ["n1", "n2"] {
        world.boot(node, other.clone(), Disk::default());
    }
    world.run_for(S * 4);
    world.goal = 100_000;
    world.start(&owner, "a");
    world.run_for(S * 2);
    let (_, replica, third) = world.roles("a");
    let (_, acknowledged) = world.acknowledged[&name("a")];
    world.blocked = Some(|_, _, m| matches!(m, Message::CheckpointReply { .. }));
    world.run_for(MS * 200);
    world.drain(&owner, S * 60);
    world.run_for(MS * 200);
    assert!(world.running("a").is_empty());
    assert_ne!(phase(&world, &owner), Some(Phase::Released), "it waits for its replica");
    world.crash(&replica);
    world.blocked = None;
    world.run_until(S * 30, "drained", |w| w.nodes[&owner].drained.is_some());
    let holds = world.nodes[&third].disk.runs.values().any(|run| !run.checkpoints.is_empty());
    let bare = world.count_notices(&owner, |n| matches!(n, Notice::Released { replicas: 0, .. }));
    assert_eq!((holds, bare), (true, 0), "{acknowledged} acknowledged steps are gone");
}

/// Rule 18: the source stays until its target has started the task. A target that drains first, and is still passing
/// the state on, has not started it.
#[test]
fn a_target_that_drains_before_starting_the_task_has_not_taken_it() {
    let (mut world, owner, others) = World::owned(12, 4, &Setup::default());
    let target = target_of(&world, &owner);
    world.reads_take = S * 2;
    world.drain(&owner, S * 60);
    world.run_until(S * 10, "it is decided", |w| {
        matches!(phase(w, &owner), Some(Phase::Transferred { .. }))
    });
    world.run_for(MS * 50);
    assert_eq!(incoming(&world), std::slice::from_ref(&target));
    // As with a large state or a slow link, the state takes a while to reach the next node.
    world.blocked = Some(|_, _, m| matches!(m, Message::Checkpoint { .. }));
    world.drain(&target, S * 60);
    world.run_for(MS * 1_200);
    let moved = world.count_notices(&owner, |n| matches!(n, Notice::Moved { .. }));
    let drained = world.nodes[&owner].drained.is_some();
    assert!(!world.stretches.iter().any(|s| s.session == target), "it has not begun");
    world.blocked = None;
    world.reads_take = MS / 10;
    world.run_for(S * 20);
    assert_moved(&world);
    assert!(others.contains(&world.runner("a")));
    assert_eq!((moved, drained), (0, false), "its source is done with it");
}

/// Rules 2 and 18: a second target settles under a claim of its own, and its header overtakes that claim. The target
/// has released nothing, so the source must keep waiting for it.
#[test]
fn a_header_that_overtakes_the_claim_of_a_next_target_does_not_undo_the_decision() {
    let (mut world, owner, _) = World::owned(14, 4, &Setup::default());
    let first = target_of(&world, &owner);
    world.crash_trigger =
        Some(CrashTrigger { task: "a", at: sends_decision, victim: Some(first.clone()) });
    world.drain(&owner, S * 25);
    let claims = |w: &World| {
        let mut living = w.living().into_iter();
        living.find(|node| *node != owner && phase(w, node) == Some(Phase::Claimed))
    };
    // `run_until` advances in larger steps than a message takes.
    for _ in 0..100_000 {
        if claims(&world).is_some() {
            break;
        }
        world.run_for(MS / 20);
    }
    assert!(world.crash_trigger.is_none(), "the first is dead");
    let second = claims(&world).unwrap();
    let mut source = world.nodes[&owner].machine.clone();
    let is_decided =
        |phase: &Phase| matches!(phase, Phase::Transferred { to, .. } if *to == second);
    assert!(phase(&world, &owner).as_ref().is_some_and(is_decided));
    let (state, version, watermark, released) = world.nodes[&second].header.clone();
    let heard = Event::Datagram {
        from: second.clone(),
        state,
        version,
        watermark,
        released,
        echoed_at: None,
    };
    source.handle(world.clock(), heard);
    let mine = source.view().get(&name("a"), &owner).unwrap();
    assert!(is_decided(&mine.phase), "released, and its report says so");
    let offers = std::iter::from_fn(|| source.poll())
        .filter(|a| matches!(a, Action::Send { message: Message::Offer { .. }, .. }));
    assert_eq!(offers.count(), 0, "offered to another, while the second settles");
}

/// Rule 18: while the target of a decision lives, no other node takes the task over, even if the source is dead and the
/// target's claim has not arrived.
#[test]
fn a_task_that_a_dead_source_transferred_belongs_to_its_target_while_that_lives() {
    let (mut world, owner, others) = World::owned(21, 3, &Setup::default());
    let (target, third) = (&others[0], &others[1]);
    let claim = world.claim_of(&owner, "a").unwrap().clone();
    let next = claim.epoch.next();
    let phase = Phase::Transferred { to: target.clone(), epoch: next };
    let decided = Claim { phase, number: 1_000, ..claim };
    let changes = vec![(name("a"), Some(decided))];
    // The target does not know of the decision, and takes nothing over.
    world.give(target, Event::Cordon(true));
    world.run_for(MS * 100);
    world.crash(&owner);
    world.give(third, Event::Claims { of: owner, changes });
    let died = world.now;
    world.run_for(S * 15);
    assert!(world.since("a", died).is_empty(), "its target lives");
    world.crash(target);
    world.run_for(S * 15);
    let after = world.since("a", died);
    assert!(after.len() == 1 && after[0].session == *third, "{after:?}");
    assert!(after[0].epoch > next, "{after:?}");
}

#[test]
fn a_task_survives_a_second_target_that_leaves_before_starting_it() {
    let (mut world, owner, _) = World::owned(14, 5, &Setup::default());
    // Another task keeps the source's drain open.
    world.steps.insert(name("b"), S * 600);
    let only = Some(Nodes::all().only([owner.node.as_str()]).unwrap());
    world.start_on(&owner, "b", "count", false, only);
    world.run_for(S);
    let first = target_of(&world, &owner);
    world.crash_trigger =
        Some(CrashTrigger { task: "a", at: sends_decision, victim: Some(first.clone()) });
    world.reads_take = S;
    world.drain(&owner, S * 300);
    world.run_until(S * 5, "the first is dead", |w| w.crash_trigger.is_none());
    let claims = |w: &World| {
        let mut living = w.living().into_iter();
        living.find(|node| *node != owner && phase(w, node) == Some(Phase::Claimed))
    };
    world.run_until(S * 10, "another claims it", |w| claims(w).is_some());
    let second = claims(&world).unwrap();
    world.run_for(MS * 100);
    world.reads_take = MS / 10;
    world.drain(&second, S * 10);
    world.run_until(S, "drained", |w| w.nodes[&second].drained.is_some());
    world.give(&second, Event::Leave);
    world.run_until(S * 5, "it goes on elsewhere", |w| w.running("a").len() == 1);
}
