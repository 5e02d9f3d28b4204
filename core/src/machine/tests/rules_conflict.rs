//! Conflicts, in which two copies of a task meet after a partition: Rule 21.

use std::time::Duration;

use super::rules_checkpoints::is_checkpoint;
use super::rules_claims::short;
use super::world::{Fate, Fault, MS, Setup, World, name};
use crate::branch::Ancestor;
use crate::claim::{Claim, Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{Action, Event, Notice};
use crate::lease::Epoch;
use crate::machine::activity::Activity;
use crate::message::Message;
use crate::record::NodeState;

const S: Duration = Duration::from_secs(1);

pub(super) fn setup() -> Setup {
    Setup { timing: short(), ..Setup::default() }
}

/// Counts the branches of "a" on a node's disk.
fn branches(world: &World, at: &SessionId) -> usize {
    let runs = world.nodes[at].disk.runs.iter().filter(|((task, _), _)| *task == name("a"));
    runs.map(|(_, run)| {
        run.checkpoints
            .iter()
            .map(|(h, _)| &h.writer)
            .collect::<std::collections::BTreeSet<_>>()
            .len()
    })
    .sum()
}

/// One side parks the task for lack of its state. The other side runs it under the same epoch, after a drain moved it.
#[test]
fn a_parked_and_a_running_claim_do_not_outbid_each_other_forever() {
    let mut tied = 0;
    for seed in 0..6 {
        let (mut world, owner, others) = World::owned(seed, 4, &Setup { replicas: 1, ..setup() });
        world.run_for(S * 2);
        let (_, replica, _) = world.roles("a");
        let rest: Vec<SessionId> = others.into_iter().filter(|node| *node != replica).collect();
        world.split(&[owner.clone(), replica.clone()], &rest);
        world.run_for(S * 15);
        world.drain(&owner, S * 5);
        world.run_for(S * 3);
        assert_eq!(world.runner("a"), replica);
        let keeps = |node: &&SessionId| {
            let claim = world.claim_of(node, "a");
            claim.is_some_and(|claim| matches!(claim.phase, Phase::Parked { .. }))
        };
        let holder = rest.iter().find(keeps).expect("somebody keeps it").clone();
        let epochs = [&replica, &holder].map(|node| world.claim_of(node, "a").unwrap().epoch);
        tied += usize::from(epochs[0] == epochs[1]);
        world.heal();
        // Each node treats the other as dead until it receives an echo.
        world.run_for(S);
        let epoch = |world: &World| world.claim_of(&world.runner("a"), "a").unwrap().epoch;
        let settled = epoch(&world);
        world.run_for(S * 10);
        assert_eq!(epoch(&world), settled);
        world.assert_no_overlap();
    }
    assert!(tied > 0, "they never had the same epoch");
}

/// Returns a cluster in which "a" runs on both sides of a partition, with all nodes, the isolated old owner, and the
/// new owner, which will win.
pub(super) fn split(seed: u64, n: usize) -> (World, Vec<SessionId>, SessionId, SessionId) {
    let (mut world, old, _) = World::owned(seed, n, &setup());
    let nodes = world.living();
    world.isolate(&old);
    world.run_for(S * 5);
    let new = world.running("a").into_iter().find(|s| *s != old).unwrap();
    (world, nodes, old, new)
}

/// Returns three isolated nodes that all run "a".
fn split_in_three(seed: u64) -> World {
    let (mut world, ..) = World::owned(seed, 3, &setup());
    for node in world.living() {
        world.isolate(&node);
    }
    world.run_for(S * 12);
    assert_eq!(world.running("a").len(), 3, "seed {seed}");
    world
}

/// Whether a node sees itself as the owner of "a". The task need not run, since it stops while branches are reconciled.
fn owns(world: &World, node: &SessionId) -> bool {
    world.owner(node, "a").is_some_and(|claim| claim.session == *node)
}

/// The lower claim stops soon after the partition heals, and both nodes keep its branch.
#[test]
fn the_loser_stops_and_its_branch_is_kept() {
    let (mut world, _, old, new) = split(1, 3);
    world.choosing_takes = S * 9;
    world.heal();
    world.run_for(S * 2);
    assert!(owns(&world, &new));
    let kept = Notice::Conflict { name: name("a"), kept: new.clone(), stopped: old.clone() };
    assert_eq!(world.count_notices(&old, |n| *n == kept), 1);
    assert!(branches(&world, &old) >= 1);
    assert!(branches(&world, &new) >= 2);
    assert!(world.claim_of(&old, "a").is_none_or(|c| c.phase == Phase::Released));
}

/// The proof that the winner lives arrives after the loser's last step, and before the loser's target has the state.
#[test]
fn a_loser_that_is_handing_over_during_a_conflict_drains_in_time() {
    let (mut world, old, others) = World::owned(3, 4, &setup());
    let (ours, theirs) = others.split_at(1);
    world.split(&[old.clone(), ours[0].clone()], theirs);
    world.run_for(S * 5);
    let new = world.running("a").into_iter().find(|s| *s != old).unwrap();
    world.faults.push(Fault { matches: is_checkpoint, fate: Fate::Late(S / 2), times: 100 });
    world.heal();
    world.partition_pair(&old, &new);
    let known = |w: &World| w.nodes[&old].machine.view().get(&name("a"), &new).is_some();
    world.run_until(S, "known by hearsay", known);
    world.drain(&old, S * 25);
    world.run_for(MS * 200);
    assert!(world.running("a") == [new.clone()] && world.nodes[&old].drained.is_none());
    world.heal_pair(&old, &new);
    world.run_until(S * 3, "drained", |w| w.nodes[&old].drained.is_some());
    world.run_for(S);
    assert_eq!(world.running("a").len(), 1);
}

/// The drain has released the task before the partition heals, so no conflict of two running claims delivers its state.
#[test]
fn a_node_that_drains_while_isolated_delivers_its_branch_after_the_heal() {
    for (seed, is_paused) in [(0, false), (1, false), (2, true), (3, true)] {
        let (mut world, _, old, new) = split(seed, 3);
        world.choosing_takes = S * 9;
        if is_paused {
            world.command(&new, "a", RunCommand::Pause);
        }
        world.drain(&old, S * 25);
        world.run_until(S * 15, "released", |w| {
            w.claim_of(&old, "a").is_some_and(|claim| claim.phase == Phase::Released)
        });
        let last = |world: &World, at: &SessionId| {
            let held = world.nodes[at].disk.runs.values().flat_map(|run| &run.checkpoints);
            held.map(|(h, _)| h).filter(|h| h.writer == old).map(|h| h.position).max()
        };
        let released = last(&world, &old);
        assert!(last(&world, &new) < released);
        world.heal();
        world.run_for(S * 3);
        assert_eq!(last(&world, &new), released, "seed {seed}");
        assert_eq!(world.nodes[&old].machine.unsaved().count(), 0);
        world.command(&new, "a", RunCommand::Run);
        world.run_for(S * 20);
        let merges = world.count_notices(&new, |it| matches!(it, Notice::Reconciled { .. }));
        assert_eq!(merges, 1, "seed {seed}");
    }
}

/// The new owner has never run the task, so the late state replaces the one that it has inherited.
#[test]
fn a_paused_owner_passes_on_the_state_that_arrives_after_the_heal() {
    for seed in 0..4 {
        let (mut world, old, others) = World::owned(seed, 4, &setup());
        world.isolate(&old);
        world.command(&others[0], "a", RunCommand::Pause);
        world.run_for(S * 8);
        world.drain(&old, S * 25);
        world.run_until(S * 15, "released", |w| {
            w.claim_of(&old, "a").is_some_and(|claim| claim.phase == Phase::Released)
        });
        let last = |world: &World, at: &SessionId| {
            let held = world.nodes[at].disk.runs.values().flat_map(|run| &run.checkpoints);
            held.map(|(header, _)| header.position).max()
        };
        let released = last(&world, &old);
        let new = world.owner(&others[0], "a").unwrap().session.clone();
        assert!(new != old && last(&world, &new) < released, "seed {seed}");
        world.heal();
        world.run_until(S * 25, "drained", |w| w.nodes[&old].drained.is_some());
        world.run_for(S * 5);
        let replica = world.owner(&new, "a").unwrap().replicas[0].clone();
        let replica = others.iter().find(|it| it.node == replica).unwrap();
        world.crash(replica);
        world.run_for(S * 30);
        assert!(world.nodes[&new].machine.all_unacknowledged().is_empty(), "seed {seed}");
        for node in others.iter().filter(|it| *it != replica) {
            assert_eq!(last(&world, node), released, "seed {seed}");
        }
    }
}

/// A loser whose last step fails has still lost: its branch is kept, and the run does not fail.
#[test]
fn a_loser_that_fails_as_it_stops_keeps_its_branch() {
    let (mut world, _, old, new) = split(9, 3);
    world.choosing_takes = S * 9;
    world.steps.insert(name("a"), S);
    world.run_for(S * 2);
    world.heal();
    let stops = |n: &Notice| matches!(n, Notice::Conflict { .. });
    world.run_until(S * 2, "a conflict", |w| w.count_notices(&old, stops) > 0);
    world.failing.insert((name("a"), old.clone()));
    world.run_for(S * 3);
    assert!(owns(&world, &new));
    assert!(world.claim_of(&old, "a").is_none_or(|claim| claim.phase == Phase::Released));
    assert_eq!(world.count_notices(&old, |n| matches!(n, Notice::Ended { .. })), 0);
    let of_old = |at: &SessionId| {
        let held = world.nodes[at].disk.runs.values().flat_map(|run| &run.checkpoints);
        held.map(|(h, _)| h).filter(|h| h.writer == old).map(|h| h.position).max()
    };
    assert!(of_old(&old).is_some());
    assert_eq!(of_old(&new), of_old(&old));
}

/// Rule 12: a claim is removed once another has outranked it for `R_eta`, but never while its task still runs, because
/// peers rely on it.
#[test]
fn a_loser_keeps_its_claim_for_as_long_as_it_is_still_stopping() {
    let converged = setup().timing.convergence() + MS * 200;
    let mut long = 0;
    for wait in 5..9 {
        let (mut world, _, old, new) = split(3, 3);
        world.steps.insert(name("a"), S * 4);
        world.run_for(S * wait);
        world.heal();
        let stops = |n: &Notice| matches!(n, Notice::Conflict { .. });
        world.run_until(S * 2, "a conflict", |w| w.count_notices(&old, stops) > 0);
        let (told, mut known) = (world.now, false);
        while world.running("a").contains(&old) {
            let own = world.claim_of(&old, "a");
            assert!(own.is_some_and(|claim| claim.phase == Phase::Running));
            let seen = world.nodes[&new].machine.view().get(&name("a"), &old);
            assert!(seen.map_or(!known, |claim| claim.phase == Phase::Running));
            known = seen.is_some();
            world.run_for(MS * 50);
        }
        long += usize::from(known && world.now.since(told) > converged);
        world.run_for(converged * 2);
        assert!(world.claim_of(&old, "a").is_none(), "and then it goes");
    }
    assert!(long > 0);
}

/// Waiting for gossip to bring the proof would prolong the time in which the task runs twice.
#[test]
fn a_rival_is_asked_for_proof_of_life_at_once() {
    for seed in 20..30 {
        let (mut world, _, old, new) = split(seed, 3);
        world.heal();
        let owner = |world: &World, at| world.owner(at, "a").map(|claim| claim.session.clone());
        while owner(&world, &old) != owner(&world, &new) {
            world.run_for(MS);
        }
        world.run_for(MS * 12);
        let stops = |notice: &Notice| matches!(notice, Notice::Conflict { .. });
        let stopped = world.count_notices(&old, stops) + world.count_notices(&new, stops);
        assert_eq!(stopped, 1, "seed {seed}");
    }
}

/// The loser's branch also reaches the node that the winner hands the task to.
#[test]
fn the_losers_branch_follows_the_winner() {
    let (mut world, nodes, old, new) = split(2, 4);
    world.heal();
    world.run_for(S * 2);
    assert_eq!(world.runner("a"), new);
    world.drain(&new, S * 5);
    world.run_until(S * 5, "drained", |w| w.nodes[&new].drained.is_some());
    world.run_for(S);
    let next = world.runner("a");
    assert_ne!(next, new);
    let of_old = |at: &SessionId| {
        world.nodes[at]
            .disk
            .runs
            .values()
            .any(|run| run.checkpoints.iter().any(|(h, _)| h.writer == old))
    };
    assert!(next == old || of_old(&next), "{nodes:?}");
    assert!(of_old(&old), "and stays with the loser");
}

#[test]
fn of_three_copies_one_survives() {
    for seed in 3..6 {
        let mut world = split_in_three(seed);
        world.heal();
        world.run_for(S * 4);
        assert_eq!(world.running("a").len(), 1, "seed {seed}");
        let survivor = world.runner("a");
        world.run_for(S * 5);
        assert_eq!(world.runner("a"), survivor);
    }
}

/// Without a direct path, a heartbeat that still advances R_eta later is proof of life.
#[test]
fn a_rival_behind_a_bridge_is_yielded_to() {
    let (mut world, nodes, old, new) = split(6, 3);
    let third = nodes.iter().find(|n| **n != old && **n != new).unwrap().clone();
    world.heal_pair(&old, &third);
    world.run_for(S * 6);
    assert_eq!(world.runner("a"), new);
}

#[test]
fn a_dead_winners_claim_stops_no_copy() {
    let (mut world, _, old, new) = split(7, 3);
    world.crash(&new);
    let died = world.now;
    world.heal();
    world.run_for(MS * 1500);
    assert!(!world.running("a").is_empty());
    world.run_for(S * 8);
    assert_eq!(world.running("a").len(), 1);
    assert_eq!(
        world.count_notices(&old, |n| matches!(n, Notice::Conflict { kept, .. } if *kept == new)),
        0
    );
    assert!(world.now > died);
}

/// Both copies are paused, and the nodes must not outbid each other forever.
#[test]
fn two_paused_copies_end_as_one() {
    let (mut world, nodes, old, new) = split(8, 3);
    world.command(&old, "a", RunCommand::Pause);
    world.command(&new, "a", RunCommand::Pause);
    world.run_for(S);
    assert!(world.running("a").is_empty());
    let before = world.claim_of(&new, "a").unwrap().epoch;
    world.heal();
    world.run_for(S * 10);
    let owners: Vec<_> = nodes.iter().map(|n| world.owner(n, "a").unwrap().clone()).collect();
    assert!(owners.iter().all(|o| o.session == owners[0].session && o.phase == Phase::Paused));
    assert!(owners[0].epoch.0 <= before.0 + 2, "{} after {before}", owners[0].epoch);
    world.command(&nodes[0], "a", RunCommand::Run);
    world.run_for(S * 2);
    assert_eq!(world.running("a").len(), 1);
}

/// Rules 8 and 13: no node claims a released run while another run of the name lives. That run's owner would refuse
/// each claim, without end (V6).
#[test]
fn a_released_run_is_not_claimed_while_another_run_lives() {
    let (mut world, nodes) = World::cluster_of(9, 4, &setup().without_majority());
    world.goal = 100_000;
    let (left, right) = nodes.split_at(2);
    world.split(left, right);
    world.run_for(S * 8);
    let older = world.start(&nodes[0], "a");
    world.run_for(S);
    world.start(&nodes[2], "a");
    world.run_for(S);
    let older = world.nodes[&nodes[0]].replies[&older].clone().unwrap();
    let lives = world.running("a").into_iter().find(|s| right.contains(s)).unwrap();
    for node in left {
        world.drain(node, S);
    }
    world.run_for(S * 3);
    assert_eq!(world.runner("a"), lives);
    let released = left.iter().filter_map(|node| world.claim_of(node, "a"));
    assert!(released.into_iter().any(|c| c.run == older && c.phase == Phase::Released));
    world.record_messages = true;
    let healed = world.now;
    world.heal();
    world.run_for(S * 10);
    assert_eq!(world.runner("a"), lives);
    assert!(world.since("a", healed).is_empty(), "nothing has stopped");
    let asks = world.sent.iter().filter(|(.., m)| matches!(m, Message::Ask { .. })).count();
    assert!(asks <= 4, "{asks} questions");
}

/// Rule 21: a rival's echo must be newer than its claim. An echo from before the partition does not prove that the
/// rival still lives.
#[test]
fn an_echo_from_before_its_claim_proves_no_rivals_life() {
    for seed in 40..43 {
        let setup = Setup { known_dead: false, ..setup() };
        let (mut world, old, others) = World::owned(seed, 3, &setup);
        // The old owner receives everything, but can send nothing.
        for other in &others {
            world.partition_one_way(&old, other);
        }
        world.run_until(S * 5, "it is taken over", |w| w.running("a").len() == 2);
        let new = world.running("a").into_iter().find(|s| *s != old).unwrap();
        world.run_for(MS * 200);
        world.crash(&new);
        world.heal();
        let above = world.claim_of(&new, "a").unwrap().epoch;
        world.run_until(S, "the claim is seen", |w| {
            let claim = w.nodes[&old].machine.view().get(&name("a"), &new);
            claim.is_some_and(|claim| claim.epoch == above)
        });
        assert!(world.nodes[&old].machine.members().get(&new).unwrap().gone.is_none());
        world.run_for(S);
        assert_eq!(world.running("a"), std::slice::from_ref(&old), "seed {seed}");
        assert_eq!(world.count_notices(&old, |n| matches!(n, Notice::Conflict { .. })), 0);
        world.run_for(S * 8);
        assert_eq!(world.running("a").len(), 1, "seed {seed}");
    }
}

/// Rule 21.
#[test]
fn the_losers_branch_reaches_a_next_winner_that_has_nothing_of_it() {
    let (mut world, nodes, old, new) = split(9, 5);
    world.choosing_takes = S * 9;
    world.heal();
    world.run_for(S * 2);
    assert!(owns(&world, &new));
    let lost = world.stretches.iter().rfind(|s| s.session == old).unwrap().to_seq;
    let holds = |world: &World, at: &SessionId| {
        let mut held = world.nodes[at].disk.runs.values().flat_map(|run| &run.checkpoints);
        held.any(|(header, _)| {
            let of_old = |point: &Ancestor| point.writer == old && point.seq == lost;
            of_old(&header.as_ancestor()) || header.lineage.iter().any(of_old)
        })
    };
    assert!(holds(&world, &old) && holds(&world, &new));
    let holders: Vec<_> = nodes.iter().filter(|node| holds(&world, node)).collect();
    for holder in holders.into_iter().filter(|holder| **holder != new) {
        world.give(holder, Event::Cordon(true));
    }
    world.run_for(MS * 100);
    world.drain(&new, S * 5);
    world.run_until(S * 5, "drained", |w| w.nodes[&new].drained.is_some());
    world.run_for(S);
    let next = world.runner("a");
    assert_ne!(next, new);
    assert!(holds(&world, &next), "{next} has nothing of what {old} did up to {lost}");
}

/// Rule 9: both sides may have claimed the name under one epoch, and a store has admitted one of them. The survivor
/// must continue above both.
#[test]
fn the_survivor_of_copies_with_one_epoch_continues_above_it() {
    let mut ties = 0;
    for seed in 3..7 {
        let mut world = split_in_three(seed);
        let nodes = world.living();
        let newest = |world: &World, of: &SessionId| {
            world.stretches.iter().rfind(|s| s.session == *of).unwrap().epoch
        };
        let highest = nodes.iter().map(|node| newest(&world, node)).max().unwrap();
        ties += usize::from(nodes.iter().filter(|n| newest(&world, n) == highest).count() > 1);
        world.heal();
        world.run_for(S * 4);
        let survivor = world.runner("a");
        let of_others = world.stretches.iter().filter(|s| s.session != survivor);
        let of_others = of_others.map(|s| s.epoch).max().unwrap();
        assert!(newest(&world, &survivor) > of_others, "seed {seed}: {survivor}, {of_others}");
    }
    assert!(ties > 0, "no two copies had one epoch");
}

/// Rule 21: the loser resends its branch on each new link until the winner has acknowledged it.
#[test]
fn an_unacknowledged_branch_is_resent_on_a_new_link_to_the_winner() {
    for acknowledged in [false, true] {
        let (mut world, nodes, old, new) = split(10, 3);
        world.choosing_takes = S * 9;
        if !acknowledged {
            world.blocked = Some(|_, _, m| matches!(m, Message::CheckpointReply { .. }));
        }
        world.heal();
        world.run_for(S * 2);
        assert!(owns(&world, &new));
        let third = nodes.iter().find(|node| **node != old && **node != new).unwrap();
        let sent = |with: &SessionId| {
            let mut machine = world.nodes[&old].machine.clone();
            machine.handle(world.clock(), Event::LinkUp { with: with.clone() });
            let actions = std::iter::from_fn(|| machine.poll());
            actions.filter(|action| matches!(action, Action::LoadState { .. })).count()
        };
        assert_eq!(sent(third), 0);
        assert_eq!(sent(&new), usize::from(!acknowledged));
    }
}

/// Rule 9: a node that has begun to yield makes no new claim until it has released the name, whatever happens to the
/// winner's claim.
#[test]
fn a_yielding_loser_issues_no_epoch_above_its_winner() {
    for drains in [false, true] {
        let (mut world, _, old, new) = split(11, 4);
        world.steps.insert(name("a"), S * 5);
        world.run_for(S * 6);
        // The cordon makes the winner offer the task to a third node.
        world.give(&old, Event::Cordon(true));
        world.heal();
        let stops = |n: &Notice| matches!(n, Notice::Conflict { .. });
        world.run_until(S * 2, "a conflict", |w| w.count_notices(&old, stops) > 0);
        let (yielded, met) = (world.claim_of(&old, "a").unwrap().epoch, world.now);
        if drains {
            // The winner releases the task, and other nodes claim it, while the loser's last step still runs.
            world.drain(&new, S);
            world.give(&new, Event::DrainNow);
            world.run_for(MS * 800);
            let seen = world.nodes[&old].machine.view().epoch(&name("a")).unwrap();
            assert!(seen > world.claim_of(&new, "a").unwrap().epoch, "another has asked for it");
            assert!(world.running("a").contains(&old), "it still stops");
        }
        while world.running("a").contains(&old) {
            assert_eq!(world.claim_of(&old, "a").unwrap().epoch, yielded, "drains: {drains}");
            world.run_for(MS * 10);
        }
        world.run_for(S * 10);
        assert_eq!(world.running("a").len(), 1, "drains: {drains}");
        if !drains {
            assert!(world.since("a", met).iter().all(|s| s.session == new));
            assert!(world.claim_of(&old, "a").is_none_or(|claim| claim.epoch == yielded));
        }
    }
}

/// Rule 21: a loser counts as a replica. When the winner dies, the task resumes from the best branch, even if only the
/// loser has that branch and only one kind of message reveals it.
#[test]
fn after_a_winners_death_the_task_resumes_from_the_losers_branch_if_that_is_the_best() {
    for (seed, mute, late) in [(11, false, false), (12, true, false), (13, false, true)] {
        let (mut world, nodes, old, new) = split(seed, 3);
        let third = nodes.iter().find(|node| **node != old && **node != new).unwrap();
        // No node receives the loser's branch, and with `mute` the loser's answers to claimants are lost too.
        world.blocked = Some(match mute {
            true => |_, _, m| matches!(m, Message::Checkpoint { .. } | Message::Answers { .. }),
            false => |_, _, m| matches!(m, Message::Checkpoint { .. }),
        });
        world.heal();
        world.run_until(S * 2, "it yields", |w| w.running("a") == [new.clone()]);
        // The winner makes no progress meanwhile.
        world.steps.insert(name("a"), S * 100);
        let lost = world.stretches.iter().rfind(|s| s.session == old).unwrap().to_seq;
        world.run_for(if late { S * 3 } else { MS * 100 });
        assert_eq!(world.claim_of(&old, "a").is_none(), late, "its record has served its time");
        let best = |at| {
            let held = world.nodes[at].disk.runs.values().flat_map(|run| &run.checkpoints);
            held.map(|(header, _)| header.position.seq).max()
        };
        assert!(best(third) < Some(lost) && best(&new) < Some(lost), "the loser's is the best");
        world.await_no_late_answers();
        world.crash(&new);
        world.steps.clear();
        let died = world.now;
        world.run_for(S * 6);
        assert_eq!(&world.runner("a"), third, "the winner's replica comes first");
        let after = world.since("a", died);
        assert!(after[0].from_seq >= lost, "seed {seed}: {lost} was reached: {after:?}");
    }
}

/// Once the node between two partitioned nodes dies, these declare each other dead, and two copies run. The end of the
/// partition stops one copy, and never both.
#[test]
fn copies_on_both_sides_of_a_dead_bridge_end_as_one_when_the_partition_heals() {
    for seed in 12..16 {
        let (mut world, owner, others) = World::owned(seed, 3, &setup().without_majority());
        // The bridge either runs the task or only relays.
        let bridge = if seed % 2 == 0 { &owner } else { &others[0] };
        let ends: Vec<_> = world.living().into_iter().filter(|node| node != bridge).collect();
        world.partition_pair(&ends[0], &ends[1]);
        world.run_for(S * 5);
        assert_eq!(world.runner("a"), owner, "seed {seed}: a bridge is enough");
        world.crash(bridge);
        for end in &ends {
            world.start(end, "b");
        }
        world.run_for(S * 12);
        for task in ["a", "b"] {
            assert_eq!(world.running(task), ends, "seed {seed}: {task}");
        }
        world.heal();
        let healed = world.now;
        let mut survivors = Vec::new();
        while world.now < healed + S * 10 {
            world.run_for(MS * 10);
            let running = ["a", "b"].map(|task| world.running(task));
            assert!(running.iter().all(|copies| !copies.is_empty()), "seed {seed}: {running:?}");
            if world.now > healed + S * 3 {
                survivors.push(running);
            }
        }
        assert!(survivors.iter().flatten().all(|copies| copies.len() == 1), "seed {seed}");
        assert!(survivors.iter().all(|running| *running == survivors[0]), "seed {seed}");
    }
}

/// Rules 9 and 21: a node that has lost to a running copy must not raise its epoch because of a third, released claim,
/// since that would outrank the winner.
#[test]
fn a_loser_raises_no_epoch_while_it_waits_for_proof_that_its_winner_lives() {
    let (world, nodes, old, new) = split(14, 3);
    let third = nodes.iter().find(|node| **node != old && **node != new).unwrap();
    let won = world.claim_of(&new, "a").unwrap().clone();
    let let_go = Claim {
        session: third.clone(),
        number: 1_000,
        phase: Phase::Released,
        epoch: Epoch(won.epoch.0 + 5),
        ..won.clone()
    };
    // Both claims arrive, and neither session has sent an echo since.
    let mut machine = world.nodes[&old].machine.clone();
    std::iter::from_fn(|| machine.poll()).for_each(drop);
    for claim in [won, let_go] {
        let of = claim.session.clone();
        let changes = vec![(name("a"), Some(claim))];
        machine.handle(world.clock(), Event::Claims { of, changes });
    }
    let raised =
        std::iter::from_fn(|| machine.poll()).any(|a| matches!(a, Action::RaiseEpoch { .. }));
    assert!(!raised, "it runs on under the claim that it had");
}

/// A node that took over during a partition still looks for a checkpoint when the partition heals. The old owner raises
/// its epoch and keeps running, so the takeover must end, whenever the checkpoint arrives.
#[test]
fn a_claimant_that_still_looks_for_the_state_yields_to_the_owner_that_is_back() {
    for seed in 0..3 {
        let (mut world, owner, others) = World::owned(seed, 4, &Setup::one_replica());
        let named = world.claim_of(&owner, "a").unwrap().replicas[0].clone();
        let (replica, takers): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|other| other.node == named);
        world.split(&[owner.clone(), replica[0].clone()], &takers);
        world.run_until(S * 30, "somebody looks for the state", |w| {
            takers.iter().any(|taker| {
                w.claim_of(taker, "a").is_some_and(|claim| claim.phase == Phase::Recovering)
            })
        });
        // The answers about states are delayed.
        world.blocked = Some(|_, _, message| matches!(message, Message::States { .. }));
        world.heal();
        world.run_for(S * 4);
        world.blocked = None;
        world.run_for(S * 10);
        assert_eq!(world.runner("a"), owner, "seed {seed}");
        world.assert_no_overlap();
    }
}

/// A claimant that waited for answers while isolated asks the returning owner before it starts, because gossip may take
/// longer to inform either node.
#[test]
fn a_claimant_that_still_waits_for_answers_asks_the_owner_that_is_back() {
    let mut tried = 0;
    for seed in 0..12 {
        let (mut world, owner, others) = World::owned(seed, 3, &Setup::default());
        world.isolate(&owner);
        let settles = |w: &World, taker: &SessionId| {
            let task = w.nodes[taker].machine.local("a");
            task.is_some_and(|task| matches!(task.activity, Activity::Settling(_)))
        };
        world.blocked = Some(|_, _, message| matches!(message, Message::Answers { .. }));
        world.run_until(S * 30, "somebody asks", |w| others.iter().any(|taker| settles(w, taker)));
        let (taker, third) = match settles(&world, &others[0]) {
            true => (&others[0], &others[1]),
            false => (&others[1], &others[0]),
        };
        world.pause(third, S * 30);
        world.run_for(S * 4);
        if !settles(&world, taker) {
            continue;
        }
        tried += 1;
        let mut machine = world.nodes[taker].machine.clone();
        let heard = Event::Datagram {
            from: owner.clone(),
            state: NodeState::Up,
            version: u64::MAX >> 8,
            watermark: 0,
            released: Vec::new(),
            echoed_at: Some(world.clock().at),
        };
        let mut asked = false;
        for event in [heard, Event::LinkUp { with: owner.clone() }] {
            machine.handle(world.clock(), event);
            asked |= std::iter::from_fn(|| machine.poll()).any(|action| {
                let asks = |message: &Message| matches!(message, Message::Ask { .. });
                matches!(&action, Action::Send { to, message } if *to == owner && asks(message))
            });
        }
        assert!(asked, "seed {seed}");
    }
    assert!(tried > 2, "{tried}");
}
