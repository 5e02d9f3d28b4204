//! Which state a task continues from after a conflict: Rules 21 and 22.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::rules_conflict::{setup, split};
use super::world::{Disk, MS, Setup, World, name};
use crate::branch::Header;
use crate::claim::{Phase, RunCommand, Spec};
use crate::ids::{Kind, RunId, SessionId};
use crate::interface::{Event, Notice};
use crate::machine::OnLostState;
use crate::machine::activity::{Activity, StopReason};
use crate::message::Message;
use crate::reconcile::{Choice, Side};

const S: Duration = Duration::from_secs(1);

/// Returns the last step that a session's copy of "a" reached.
fn reached(world: &World, of: &SessionId) -> u64 {
    world.stretches.iter().rfind(|s| s.name == name("a") && s.session == *of).unwrap().to_seq
}

/// Returns the session that runs "a", and the step that it resumed from.
fn resumed_from(world: &World) -> (SessionId, u64) {
    let last = world.stretches.iter().rfind(|s| s.name == name("a")).unwrap();
    assert!(last.end.is_none(), "{last:?}");
    (last.session.clone(), last.from_seq)
}

fn reconciled(world: &World) -> usize {
    let nodes = world.nodes.keys();
    nodes.map(|node| world.count_notices(node, |n| matches!(n, Notice::Reconciled { .. }))).sum()
}

/// How many branches of "a" a node's disk holds.
fn branches(world: &World, at: &SessionId) -> usize {
    world.nodes[at].disk.runs.values().map(|run| run.checkpoints.len()).sum()
}

fn merge(mine: &Side, theirs: &Side) -> Choice {
    let seq = mine.seq.max(theirs.seq) + 1;
    Choice::Merged(mine.state_version, Bytes::copy_from_slice(&seq.to_le_bytes()))
}

/// By default the branch with more progress wins. Here that is the loser's, which had a head start.
#[test]
fn the_winner_continues_from_the_state_with_more_progress() {
    for seed in 0..6 {
        let (mut world, _, old, new) = split(seed, 3);
        world.heal();
        world.run_for(S * 3);
        assert_eq!(world.runner("a"), new, "seed {seed}");
        let (of_old, (by, from)) = (reached(&world, &old), resumed_from(&world));
        assert_eq!(by, new);
        let last_of_new = world.stretches.iter().filter(|s| s.session == new && s.end.is_some());
        let best = of_old.max(last_of_new.map(|s| s.to_seq).max().unwrap());
        assert_eq!(from, best, "seed {seed}: nothing of the better one is lost");
        assert_eq!(reconciled(&world), 1, "seed {seed}");
        let moves = world.count_notices(&new, |n| matches!(n, Notice::Started { .. }));
        assert_eq!(moves, 1, "seed {seed}: it stood still, it has not moved again");
    }
}

/// The winner raises its epoch before its next step, above every epoch that any copy wrote under.
#[test]
fn a_reconciled_task_continues_under_an_epoch_above_all_copies() {
    let (mut world, _, old, new) = split(7, 3);
    let of = |world: &World, at: &SessionId| {
        world.stretches.iter().rfind(|s| s.session == *at).unwrap().epoch
    };
    let before = of(&world, &old).max(of(&world, &new));
    world.heal();
    world.run_until(S * 3, "reconciled", |w| reconciled(w) == 1);
    // Otherwise a replica could mistake the result for a checkpoint that it already has.
    let held = world.nodes[&new].machine.at("a").branches.values().flat_map(|run| run.iter());
    let written: Vec<_> = held.map(|header| header.position.epoch).collect();
    assert!(written.len() == 1 && written[0] > before, "{written:?}");
    world.run_for(S * 3);
    assert!(of(&world, &new) > before);
    let held = world.nodes[&new].disk.runs.values().flat_map(|run| &run.checkpoints);
    assert!(held.clone().count() == 1 && held.clone().all(|(h, _)| h.writer == new));
}

#[test]
fn code_may_choose_either_side_or_merge() {
    for (seed, chooses) in [
        (10, (|_, _| Choice::Mine) as fn(&Side, &Side) -> Choice),
        (11, |_, _| Choice::Theirs),
        (12, merge),
    ] {
        let (mut world, _, old, new) = split(seed, 3);
        world.chooses = chooses;
        world.heal();
        world.run_until(S * 3, "reconciled", |w| reconciled(w) == 1);
        world.run_for(MS * 100);
        let mine = world.stretches.iter().filter(|s| s.session == new && s.end.is_some());
        let (mine, theirs) = (mine.map(|s| s.to_seq).max().unwrap(), reached(&world, &old));
        let (by, from) = resumed_from(&world);
        let wanted = [mine, theirs, mine.max(theirs) + 1][seed as usize - 10];
        assert_eq!((by, from), (new, wanted), "mine {mine}, theirs {theirs}");
    }
}

/// Three branches are merged in pairs, each of them once.
#[test]
fn of_three_copies_all_branches_are_merged() {
    for seed in 3..6 {
        let (mut world, ..) = World::owned(seed, 3, &setup());
        let nodes = world.living();
        nodes.iter().for_each(|node| world.isolate(node));
        world.run_for(S * 12);
        assert_eq!(world.running("a").len(), 3, "seed {seed}");
        world.chooses = merge;
        world.heal();
        world.run_for(S * 6);
        let survivor = world.runner("a");
        let best = nodes.iter().filter(|n| **n != survivor).map(|n| reached(&world, n)).max();
        assert!(resumed_from(&world).1 > best.unwrap(), "seed {seed}");
        for node in &nodes {
            assert!(branches(&world, node) <= 1, "seed {seed}: {node} keeps what was merged");
        }
    }
}

/// If the hook does not return within the grace period, progress decides, and its late result is ignored.
#[test]
fn a_reconcile_hook_that_hangs_does_not_stall_the_task() {
    let (mut world, _, _, new) = split(13, 3);
    world.choosing_takes = S * 60;
    world.chooses = merge;
    world.heal();
    let grace = setup().timing.stop_grace;
    world.run_for(grace + S * 3);
    assert_eq!(world.runner("a"), new);
    assert_eq!(reconciled(&world), 1);
    let (by, from) = resumed_from(&world);
    world.run_for(S * 60);
    assert_eq!(resumed_from(&world), (by, from), "the late word changes nothing");
}

/// The loser keeps its branch until another node has the reconciled state.
#[test]
fn a_loser_keeps_its_branch_until_it_is_reconciled() {
    let (mut world, _, old, new) = split(14, 3);
    world.choosing_takes = S * 4;
    world.heal();
    world.run_for(S * 3);
    assert_eq!(reconciled(&world), 0);
    let of_old = |w: &World, at: &SessionId| {
        let mut held = w.nodes[at].disk.runs.values().flat_map(|run| &run.checkpoints);
        held.any(|(h, _)| h.writer == old)
    };
    assert!(of_old(&world, &old) && of_old(&world, &new));
    world.run_for(S * 4);
    assert_eq!(reconciled(&world), 1);
    assert!(!of_old(&world, &old) && !of_old(&world, &new));
}

/// Before it learns that it has lost, the loser chooses another replica, and asks the former one to drop its copy. That
/// former replica is the winner by now, and must keep the branch.
#[test]
fn a_winner_keeps_a_losers_branch_that_another_replica_has_too() {
    for (seed, has_committed) in [(50, true), (51, true), (52, false), (53, false)] {
        let (mut world, old, _) = World::owned(seed, 3, &setup());
        world.isolate(&old);
        if !has_committed {
            world.commit_every = u64::MAX;
        }
        world.run_until(S * 20, "both run it", |w| w.running("a").len() == 2);
        let new = world.running("a").into_iter().find(|s| *s != old).unwrap();
        // The branch arrives during the winner's step.
        world.steps.insert(name("a"), S * 3);
        world.run_for(S);
        world.heal();
        let branch = |w: &World| {
            let runs = &w.nodes[&new].machine.at("a").branches;
            runs.values().flat_map(|run| run.iter()).find(|header| header.writer == old).cloned()
        };
        world.run_until(S * 3, "the loser has stopped", |w| w.running("a") == [new.clone()]);
        world.run_for(MS * 50);
        assert_eq!(reconciled(&world), 0, "seed {seed}");
        let header = branch(&world).unwrap();
        let message = Message::Obsolete { header };
        world.give(&new, Event::Message { from: old.clone(), message });
        world.run_for(S * 6);
        assert_eq!(reconciled(&world), 1, "seed {seed}");
        let (of_old, (by, from)) = (reached(&world, &old), resumed_from(&world));
        assert!(by == new && from >= of_old, "seed {seed}: {of_old}, and {by} goes on from {from}");
    }
}

/// The winner dies while its hook runs. The loser counts as a replica, and one copy resumes from the better branch.
#[test]
fn a_winner_that_dies_while_it_reconciles_costs_neither_branch() {
    for seed in 15..20 {
        let (mut world, _, old, new) = split(seed, 3);
        world.choosing_takes = S * 2;
        world.heal();
        world.run_until(S * 5, "it has stopped to choose", |w| w.running("a").is_empty());
        let best = reached(&world, &old).max(reached(&world, &new));
        world.run_for(MS * 500);
        assert!(world.running("a").is_empty(), "seed {seed}: it still chooses");
        world.crash(&new);
        world.run_for(S * 12);
        assert_eq!(world.running("a").len(), 1, "seed {seed}");
        let (_, from) = resumed_from(&world);
        assert!(from + 1 >= best, "seed {seed}: {from} after {best}");
    }
}

/// The winner drains while its hook runs. Another node resumes the task, and loses nothing of the better branch.
#[test]
fn a_winner_that_drains_while_it_reconciles_hands_over_the_result() {
    for (seed, budget) in [(20, 25), (21, 25), (22, 1), (23, 0)] {
        let (mut world, _, old, new) = split(seed, 3);
        world.choosing_takes = S * 2;
        world.heal();
        world.run_until(S * 5, "it has stopped to choose", |w| w.running("a").is_empty());
        let best = reached(&world, &old).max(reached(&world, &new));
        world.drain(&new, S * budget);
        world.run_until(S * 20, "drained", |w| w.nodes[&new].drained.is_some());
        world.give(&new, Event::Leave);
        world.crash(&new);
        world.run_for(S * 10);
        assert_eq!(world.running("a").len(), 1, "seed {seed}");
        let (_, from) = resumed_from(&world);
        assert!(from >= best, "seed {seed}, {budget} s: {from} after {best}");
    }
}

/// Commands that arrive while the hook runs are obeyed at once.
#[test]
fn a_task_that_is_paused_or_cancelled_while_it_is_reconciled_obeys() {
    for (seed, want, phase) in
        [(24, RunCommand::Pause, Phase::Paused), (25, RunCommand::Cancel, Phase::Cancelled)]
    {
        let (mut world, _, _, new) = split(seed, 3);
        world.choosing_takes = S * 2;
        world.heal();
        world.run_until(S * 5, "it has stopped to choose", |w| w.running("a").is_empty());
        world.command(&new, "a", want);
        world.run_for(S * 5);
        assert!(world.running("a").is_empty());
        assert_eq!(world.owner(&new, "a").unwrap().phase, phase);
        if want == RunCommand::Pause {
            world.command(&new, "a", RunCommand::Run);
            world.run_for(S * 4);
            assert_eq!(world.running("a").len(), 1);
            assert_eq!(reconciled(&world), 1, "and reconciles when it goes on");
        }
    }
}

/// The winner's build cannot read the loser's state. The task moves to a node that reads both, and neither is lost.
#[test]
fn a_branch_that_the_winner_cannot_read_takes_the_task_to_a_node_that_can() {
    for seed in 31..34 {
        let (mut world, nodes) = World::cluster_of(seed, 3, &setup());
        world.goal = 100_000;
        world.start(&nodes[0], "a");
        world.run_for(S);
        let newer = Setup {
            kinds: vec![("count", 2)],
            downgrades: false,
            revision: "r2",
            since_ms: 2,
            ..setup()
        };
        let ahead = world.boot("m0", newer.clone(), Disk::default());
        world.run_for(S * 2);
        let owner = world.runner("a");
        world.drain(&owner, S * 5);
        world.run_for(S * 3);
        assert_eq!(world.runner("a"), ahead, "seed {seed}");
        world.isolate(&ahead);
        world.run_until(S * 20, "it goes on from an older state", |w| w.running("a").len() == 2);
        world.run_for(S * 3);
        let behind = world.running("a").into_iter().find(|node| *node != ahead).unwrap();
        world.chooses = merge;
        world.heal();
        world.run_for(S * 6);
        assert_eq!(world.runner("a"), ahead, "seed {seed}");
        let best = reached(&world, &behind);
        let before = world.stretches.iter().filter(|s| s.session == ahead && s.end.is_some());
        let best = before.map(|s| s.to_seq).fold(best, u64::max);
        assert_eq!(reconciled(&world), 1, "seed {seed}");
        assert!(
            resumed_from(&world).1 > best,
            "seed {seed}: {:?} after {best}",
            resumed_from(&world)
        );
        let epochs: Vec<_> = world.stretches.iter().filter(|s| s.session == behind).collect();
        assert!(epochs.iter().all(|s| s.end.is_some()));
    }
}

/// A task's own earlier checkpoints are no branch, and must not stop it.
#[test]
fn nothing_is_reconciled_without_a_conflict() {
    let (mut world, nodes) = World::cluster_of(30, 4, &setup());
    world.goal = 100_000;
    for i in 0..20 {
        world.start(&nodes[0], &format!("t{i}"));
    }
    world.run_for(S * 3);
    world.crash(&nodes[1]);
    world.run_for(S * 3);
    world.drain(&nodes[2], S * 25);
    world.run_for(S * 3);
    assert_eq!(reconciled(&world), 0);
    world.blocked = Some(|_, _, m| matches!(m, Message::Obsolete { .. }));
    world.crash(&nodes[3]);
    world.run_for(S * 5);
    assert_eq!(reconciled(&world), 0);
}

/// The loser replaces its branch with the reconciled state.
#[test]
fn a_loser_that_is_the_winners_replica_keeps_the_reconciled_state() {
    for seed in 40..44 {
        let (mut world, old, others) = World::owned(seed, 2, &setup());
        world.isolate(&old);
        world.run_until(S * 20, "both run it", |w| w.running("a").len() == 2);
        world.run_for(S);
        world.chooses = merge;
        // No commit follows soon.
        world.steps.insert(name("a"), S);
        world.heal();
        world.run_until(S * 5, "reconciled", |w| reconciled(w) == 1);
        let (winner, from) = resumed_from(&world);
        let loser = others.iter().chain([&old]).find(|node| **node != winner).unwrap();
        world.run_for(MS * 500);
        world.crash(&winner);
        world.run_for(S * 15);
        let last = resumed_from(&world);
        assert!(last.0 == *loser && last.1 >= from, "seed {seed}: {last:?} after {from}");
    }
}

/// Like `split`, but without replicas, so the new owner has started from the beginning.
fn split_without_replicas(seed: u64) -> (World, SessionId, SessionId) {
    let setup = Setup { replicas: 0, on_lost_state: OnLostState::Restart, ..setup() };
    let (mut world, old, _) = World::owned(seed, 4, &setup);
    world.isolate(&old);
    // The old owner is well ahead.
    world.run_for(S * 7);
    let new = world.running("a").into_iter().find(|s| *s != old).unwrap();
    (world, old, new)
}

/// An isolated node that drains cannot hand its tasks over. When the partition heals, the new owners receive its work.
#[test]
fn the_work_of_a_node_that_drains_while_isolated_reaches_the_new_owner() {
    for seed in 0..12 {
        let (mut world, old, new) = split_without_replicas(seed);
        world.drain(&old, S * 25);
        // The partition is too short for the node to consider itself the last one.
        world.run_for(Duration::from_millis(100 + seed * 200));
        world.heal();
        world.run_for(S * 5);
        let (of_old, (by, from)) = (reached(&world, &old), resumed_from(&world));
        assert!(by == new && from >= of_old, "seed {seed}: {of_old}, and {by} goes on from {from}");
    }
}

/// The loser also knows the spec of another run of the name, which never started.
#[test]
fn a_losers_branch_reaches_the_winner_although_another_run_was_requested() {
    for seed in 0..4 {
        let (mut world, old, new) = split_without_replicas(seed);
        let mine = world.claim_of(&old, "a").unwrap().run;
        let spec = Spec {
            context: None,
            name: name("a"),
            run: RunId { uuid: Uuid::nil(), ..mine },
            kind: Kind::new("count").unwrap(),
            args: Bytes::new(),
            nodes: None,
        };
        world
            .nodes
            .get_mut(&old)
            .unwrap()
            .machine
            .update(&name("a"), |task, env| task.learn_spec(env, spec));
        world.heal();
        world.run_for(S * 3);
        let (of_old, (by, from)) = (reached(&world, &old), resumed_from(&world));
        assert!(by == new && from >= of_old, "seed {seed}: {of_old}, and {by} goes on from {from}");
    }
}

/// A task returns to a node that still has a state older than the task's whole lineage. If that counted as a branch,
/// the task would stop for it again and again.
#[test]
fn a_copy_older_than_the_whole_lineage_is_no_branch() {
    let setup = Setup { replicas: 0, ..setup() };
    let (mut world, first, others) = World::owned(60, 3, &setup);
    for turn in 0..Header::MAX_LINEAGE + 2 {
        let at = world.runner("a");
        world.move_to(&at, "a", &others[turn % 2].node);
        world.run_for(MS * 500);
    }
    let at = world.runner("a");
    assert_ne!(at, first);
    assert_eq!(branches(&world, &first), 1, "it still has what it had");
    world.move_to(&at, "a", &first.node);
    world.run_for(S * 2);
    assert_eq!((reconciled(&world), world.runner("a")), (0, first));
}

/// During a long partition, the task has more owners than a lineage records. The isolated node's work is still a
/// branch.
#[test]
fn a_branch_is_reconciled_although_the_winners_lineage_no_longer_has_its_origin() {
    let (mut world, first, others) = World::owned(61, 4, &setup());
    world.isolate(&first);
    world.run_until(S * 20, "both run it", |w| w.running("a").len() == 2);
    for turn in 0..Header::MAX_LINEAGE + 4 {
        let runs = |w: &World| w.running("a").into_iter().find(|s| *s != first).unwrap();
        let at = runs(&world);
        let to = others.iter().cycle().skip(turn).find(|to| **to != at).unwrap();
        world.move_to(&at, "a", &to.node);
        world.run_for(MS * 500);
    }
    world.heal();
    world.run_for(S * 4);
    let (of_old, (by, from)) = (reached(&world, &first), resumed_from(&world));
    assert!(by != first && from >= of_old, "{of_old}, and {by} goes on from {from}");
    assert_eq!(reconciled(&world), 1, "once");
}

/// A link may lose the branch, or a store may refuse it for the moment.
#[test]
fn a_losers_branch_that_was_lost_on_its_way_is_sent_again() {
    for seed in 0..4 {
        let (mut world, old, new) = split_without_replicas(seed);
        world.blocked = Some(|_, _, message| matches!(message, Message::Checkpoint { .. }));
        world.heal();
        world.run_until(S * 5, "the loser has stopped", |w| w.running("a") == [new.clone()]);
        // By then the loser's claim has left gossip.
        world.run_for(S * 3);
        world.blocked = None;
        world.run_for(setup().timing.silence_floor + S * 2);
        let (of_old, (by, from)) = (reached(&world, &old), resumed_from(&world));
        assert!(by == new && from >= of_old, "seed {seed}: {of_old}, and {by} goes on from {from}");
    }
}

/// The winner must not have the only copy of the branch, even if the loser leaves before the winner's step ends.
#[test]
fn a_losers_branch_outlives_the_loser_and_the_winner() {
    for seed in 0..8 {
        let (mut world, old, _) = World::owned(seed, 5, &setup());
        world.isolate(&old);
        world.run_for(S * 7);
        let new = world.running("a").into_iter().find(|s| *s != old).unwrap();
        // The branch arrives during the winner's step.
        world.steps.insert(name("a"), S * 5);
        world.run_for(S);
        // Block the writers' regular checkpoints, so that only the branch travels.
        world.blocked = Some(|from, _, message| {
            matches!(message, Message::Checkpoint { claim, header, .. }
                if header.writer == *from && !claim.phase.is_free())
        });
        world.heal();
        world.run_until(S * 9, "the loser has stopped", |w| w.running("a") == [new.clone()]);
        world.blocked = None;
        world.run_for(MS * 100);
        assert_eq!(reconciled(&world), 0, "seed {seed}");
        world.crash(&old);
        world.crash(&new);
        world.run_for(S * 12);
        let (of_old, (_, from)) = (reached(&world, &old), resumed_from(&world));
        assert!(from >= of_old, "seed {seed}: {of_old}, and it goes on from {from}");
    }
}

/// Heals the partition, and runs until the winner is asked to stop for reconciling.
fn heal_during_a_long_step(world: &mut World, winner: &SessionId) {
    world.steps.insert(name("a"), S * 5);
    world.run_for(S);
    world.heal();
    let stops = |w: &World| {
        let task = w.nodes[winner].machine.local("a");
        task.is_some_and(|task| matches!(task.activity, Activity::Stopping(StopReason::Reconcile)))
    };
    world.run_until(S * 9, "it is to stop for that", stops);
}

#[test]
fn a_winner_that_is_hurried_before_it_has_stopped_to_reconcile_releases_its_task() {
    let (mut world, _, _, new) = split(70, 3);
    world.choosing_takes = S * 60;
    heal_during_a_long_step(&mut world, &new);
    world.drain(&new, Duration::ZERO);
    world.run_until(S * 3, "drained", |w| w.nodes[&new].drained.is_some());
}

/// The loser's branch has more progress, and is the only one left on the winner's disk.
#[test]
fn a_winner_whose_disk_has_lost_its_own_state_reconciles_that_of_a_replica() {
    let (mut world, _, old, new) = split(71, 3);
    world.chooses = merge;
    heal_during_a_long_step(&mut world, &new);
    let mine = world.nodes[&new].machine.local("a").unwrap().latest.as_deref().cloned().unwrap();
    assert!(mine.writer == new && mine.position.seq < reached(&world, &old), "{mine:?}");
    let disk = &mut world.nodes.get_mut(&new).unwrap().disk;
    disk.runs.values_mut().for_each(|run| run.checkpoints.retain(|(h, _)| h.writer != new));
    // The loop has nothing to add to its last commit.
    world.steps.clear();
    world.end_loop(&new, "a");
    let epoch = mine.position.epoch;
    // The first replica that the winner asks does not deliver.
    world.lose.push(|message| matches!(message, Message::GetState { .. }));
    world.give(
        &new,
        Event::Stopped { name: name("a"), epoch, final_checkpoint: None, lost_work: None },
    );
    world.run_until(S * 5, "it goes on", |w| !w.running("a").is_empty());
    assert_eq!(resumed_from(&world), (new.clone(), mine.position.seq));
    assert!(world.stretches.last().unwrap().epoch > epoch, "one epoch never starts twice");
    world.run_for(S * 10);
    assert_eq!((reconciled(&world), world.runner("a")), (1, new));
}
