//! A draining node replaces the copies that other nodes rely on. So a crash right after it has left loses no
//! acknowledged checkpoint and no output (Rules 12 and 18).

use std::time::Duration;

use super::rules_ends::holders;
use super::world::{Disk, Fate, Fault, MS, Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{Event, Notice};
use crate::message::Message;
use crate::record::NodeState;
use crate::time::Time;

const S: Duration = Duration::from_secs(1);
const NAMES: usize = 40;

fn text(i: usize) -> String {
    format!("t{i}")
}

/// Starts long tasks that commit rarely, so that none is replicated by chance.
fn busy(seed: u64, nodes: usize) -> (World, Vec<SessionId>) {
    let (mut world, nodes) = World::cluster(seed, nodes);
    world.goal = 1_000_000;
    for i in 0..NAMES {
        world.steps.insert(name(&text(i)), MS * 700 + MS * u32::try_from(i).unwrap() * 13);
        world.start(&nodes[i % nodes.len()], &text(i));
    }
    world.run_for(S * 5);
    assert_eq!(world.acknowledged.len(), NAMES);
    (world, nodes)
}

/// Drains a node, and ends its process as soon as the drain is done.
fn drain_and_exit(world: &mut World, node: &SessionId) {
    world.drain(node, S * 25);
    world.run_until(S * 20, "drained", |w| w.nodes[node].drained.is_some());
    world.give(node, Event::Leave);
    world.crash(node);
}

/// Checks that each task runs once, and resumed at or above its acknowledged step.
fn assert_nothing_lost(world: &World, before: &World, context: &str) {
    for (name, (run, seq)) in &before.acknowledged {
        let text = name.as_str();
        assert_eq!(world.running(text).len(), 1, "{context}: {text}");
        let last = world.stretches.iter().rfind(|s| s.name == *name).unwrap();
        assert_eq!(last.run, *run, "{context}: {text}");
        if last.start > before.now {
            assert!(last.from_seq >= *seq, "{context}: {seq} steps were acknowledged: {last:?}");
        }
    }
    world.assert_no_overlap();
}

#[test]
fn an_owner_that_dies_right_after_its_replica_has_left_costs_no_acknowledged_checkpoint() {
    for seed in 0..4 {
        for victim in 1..4 {
            let (mut world, nodes) = busy(seed, 4);
            // This node runs no task, so no step delays its drain.
            let holder = world.boot("m0", Setup::default(), Disk::default());
            world.run_for(S * 3);
            drain_and_exit(&mut world, &holder);
            let before = world.clone();
            world.crash(&nodes[victim]);
            world.run_for(S * 15);
            assert_nothing_lost(&world, &before, &format!("seed {seed}, victim {victim}"));
            for node in &nodes {
                assert_eq!(world.count_notices(node, |n| matches!(n, Notice::StateLost { .. })), 0);
            }
        }
    }
}

/// As in a deploy in which the process that has just received all tasks dies.
#[test]
fn a_target_that_dies_right_after_its_source_has_left_costs_no_acknowledged_checkpoint() {
    for seed in 0..4 {
        let (mut world, nodes) = busy(seed, 4);
        let newcomer = world.boot("m0", Setup::default(), Disk::default());
        world.run_for(S);
        for old in &nodes[..2] {
            drain_and_exit(&mut world, old);
        }
        let before = world.clone();
        world.crash(&newcomer);
        world.run_for(S * 15);
        assert_nothing_lost(&world, &before, &format!("seed {seed}"));
    }
}

#[test]
fn the_last_holder_of_an_output_gives_it_away_before_it_leaves() {
    for seed in 0..4 {
        let (mut world, nodes) = World::cluster(seed, 4);
        world.goal = 5;
        for i in 0..NAMES {
            world.start(&nodes[i % nodes.len()], &text(i));
        }
        world.run_for(S * 3);
        let ran = world.stretches.len();
        world.blocked = Some(|_, _, message| matches!(message, Message::Ended { .. }));
        world.crash(&nodes[1]);
        world.run_for(MS * 500);
        world.drain(&nodes[0], S * 25);
        world.run_for(MS * 500);
        assert!(world.nodes[&nodes[0]].drained.is_none(), "it holds what nobody else does");
        world.blocked = None;
        drain_and_exit(&mut world, &nodes[0]);
        for i in 0..NAMES {
            assert!(!holders(&world, &text(i)).is_empty(), "seed {seed}: {}", text(i));
        }
        assert_eq!(world.stretches.len(), ran, "nothing ran again");
    }
}

/// A replica that a dead node's claim names may have restarted without its data, and a new node does not know yet which
/// sessions are dead.
#[test]
fn an_output_outlives_each_node_that_ever_held_it() {
    for seed in 0..4 {
        let (mut world, mut nodes) = World::cluster(seed, 3);
        world.goal = 5;
        for i in 0..NAMES {
            world.start(&nodes[i % 3], &text(i));
        }
        world.run_for(S * 3);
        // One node leaves while another dies, and both return, so the third node has the only copies.
        for round in 0..6 {
            let (leaves, dies) = (round % 3, (round + 1) % 3);
            world.drain(&nodes[leaves], S * 25);
            world.run_until(S * 20, "drained", |w| w.nodes[&nodes[leaves]].drained.is_some());
            world.give(&nodes[leaves], Event::Leave);
            world.crash(&nodes[dies]);
            world.run_for(MS * 10);
            world.crash(&nodes[leaves]);
            for i in 0..NAMES {
                let held = !holders(&world, &text(i)).is_empty();
                assert!(held, "seed {seed}, round {round}: {}", text(i));
            }
            for node in [dies, leaves] {
                world.run_for(S * 4);
                let id = nodes[node].node.clone();
                let all: Vec<SessionId> = world.nodes.keys().cloned().collect();
                nodes[node] = world.boot(id.as_str(), Setup::default(), Disk::default());
                world.run_for(S);
                // Gossip lists dead sessions like live ones.
                for of in all {
                    world.give(&nodes[node], Event::CaughtUp { of });
                }
            }
            world.run_for(S * 3);
        }
    }
}

/// The drain does not wait for a peer that could not take the copy.
#[test]
fn the_only_replica_drains_at_once_if_no_other_node_could_replace_it() {
    let (mut world, nodes) = World::cluster(1, 2);
    world.goal = 1_000_000;
    for i in 0..NAMES {
        world.start(&nodes[0], &text(i));
    }
    world.run_for(S * 3);
    let holder = &nodes[1];
    let held = world.nodes[holder].disk.runs.len();
    assert_eq!(held, NAMES, "it holds a copy of each");
    let begun = world.now;
    drain_and_exit(&mut world, holder);
    assert!(world.now.since(begun) < MS * 500, "{:?}", world.now.since(begun));
}

#[test]
fn a_copy_that_no_node_takes_delays_a_drain_only_up_to_its_budget() {
    let (mut world, ..) = World::owned(2, 3, &Setup::one_replica());
    world.run_for(S);
    let (_, holder, _) = world.roles("a");
    world.blocked = Some(|_, _, message| matches!(message, Message::Checkpoint { .. }));
    world.drain(&holder, S * 5);
    world.run_for(MS * 4_900);
    assert!(world.nodes[&holder].drained.is_none(), "it holds the only copy");
    world.run_for(MS * 1_400);
    assert!(world.nodes[&holder].drained.is_some());
}

/// A new owner may have the last copy of the state. If it drains before starting the task, it passes that copy on
/// first.
#[test]
fn a_new_owner_that_drains_before_it_starts_leaves_its_state_to_another_node() {
    for seed in 60..63 {
        let (mut world, ..) = World::owned(seed, 3, &Setup::one_replica());
        let (owner, taker, third) = world.roles("a");
        world.reads_take = S;
        let before = world.clone();
        world.crash(&owner);
        world.run_until(S, "it is taken over", |w| {
            w.owner(&third, "a").is_some_and(|claim| claim.session == taker)
        });
        assert!(world.running("a").is_empty(), "and still looked for");
        drain_and_exit(&mut world, &taker);
        world.run_for(S * 15);
        assert_nothing_lost(&world, &before, &format!("seed {seed}"));
    }
}

/// A new owner has the state only once it runs the task, and not while it fetches the state.
#[test]
fn the_last_holder_of_a_state_stays_until_the_new_owner_has_it() {
    for seed in 63..66 {
        let (mut world, ..) = World::owned(seed, 3, &Setup::one_replica());
        let (owner, holder, _) = world.roles("a");
        let before = world.clone();
        // The state is delayed on its way.
        world.faults.push(Fault {
            matches: |m| matches!(m, Message::StateData { .. }),
            fate: Fate::Late(S),
            times: 1,
        });
        world.crash(&owner);
        drain_and_exit(&mut world, &holder);
        world.run_for(S * 15);
        assert!(world.faults.is_empty());
        assert_nothing_lost(&world, &before, &format!("seed {seed}"));
    }
}

/// A released task has no owner to maintain its copies. The replica with the final checkpoint claims the task before it
/// leaves.
#[test]
fn the_last_holder_of_a_released_task_passes_it_on_before_it_leaves() {
    for seed in 80..83 {
        for replicas in [1, 2] {
            let able = Setup { replicas, ..Setup::default() };
            let unable = Setup { kinds: vec![("other", 1)], ..able.clone() };
            let (mut world, nodes) = World::cluster_of(seed, 1, &able);
            let keepers: Vec<_> = (1..4)
                .map(|i| world.boot(&format!("m{i}"), unable.clone(), Disk::default()))
                .collect();
            world.run_for(S * 3);
            world.goal = 1_000_000;
            world.start(&nodes[0], "a");
            world.run_for(S * 2);
            let claim = world.claim_of(&nodes[0], "a").unwrap().clone();
            assert_eq!(claim.replicas.len(), replicas);
            let before = world.clone();
            drain_and_exit(&mut world, &nodes[0]);
            world.run_for(MS * 200);
            assert_eq!(world.owner(&keepers[0], "a").unwrap().phase, Phase::Released);
            let begun = world.now;
            for holder in keepers.iter().filter(|holder| claim.replicas.contains(&holder.node)) {
                drain_and_exit(&mut world, holder);
                world.run_for(MS * 300);
            }
            let took = world.now.since(begun);
            // The first node's goodbye was lost, so the claimant still asks that node.
            assert!(took < S * 5, "seed {seed}, {replicas}: no budget is used up: {took:?}");
            world.run_for(S * 15);
            world.boot("n9", able, Disk::default());
            world.run_for(S * 25);
            assert_nothing_lost(&world, &before, &format!("seed {seed}, {replicas}"));
        }
    }
}

/// Tasks without an owner are lost with the last node, or wait on its disk. That node reports them, whichever node ran
/// them.
#[test]
fn the_last_node_reports_the_tasks_that_earlier_nodes_left_behind() {
    for (seed, crashes, commits) in [(90, false, true), (91, true, true), (92, false, false)] {
        let able = Setup::default();
        let unable = Setup { kinds: vec![("other", 1)], ..able.clone() };
        let (mut world, nodes) = World::cluster_of(seed, 1, &able);
        let others: Vec<_> =
            (1..3).map(|i| world.boot(&format!("m{i}"), unable.clone(), Disk::default())).collect();
        world.run_for(S * 3);
        world.goal = 1_000_000;
        if !commits {
            world.step = S * 60;
        }
        for i in 0..NAMES {
            world.start(&nodes[0], &text(i));
        }
        world.run_for(S * 2);
        if crashes {
            world.crash(&nodes[0]);
            world.run_for(MS * 20);
        }
        for node in nodes.iter().skip(usize::from(crashes)).chain(&others) {
            world.drain(node, S * 20);
            world.run_until(S * 21, "drained", |w| w.nodes[node].drained.is_some());
            world.give(node, Event::Leave);
            world.run_until(S * 2, "it has left", |w| w.nodes[node].left.is_some());
            world.crash(node);
        }
        let last = others.last().unwrap();
        let lost = world.count_notices(last, |n| matches!(n, Notice::Released { replicas: 0, .. }));
        assert_eq!(lost, NAMES, "seed {seed}");
    }
}

/// Nodes leave one right after another, as in the shutdown of a service. Each passes its copy of an end on at once,
/// even if it had stepped back for the ended run, and the last node waits for none.
#[test]
fn the_copy_of_an_end_delays_no_drain_when_nodes_leave_one_after_another() {
    let mut stepped_back = 0;
    for seed in 0..40 {
        let mut world = World::new(seed);
        world.goal = 5;
        // The nodes start together, so that some claim the name before they know each other.
        let setup = Setup { seeds: true, ..Setup::default() };
        let nodes = ["n0", "n1", "n2"].map(|n| world.boot(n, setup.clone(), Disk::default()));
        let is_up = |w: &World, node: &SessionId| w.nodes[node].machine.state() == NodeState::Up;
        let mut waiting: Vec<&SessionId> = nodes.iter().collect();
        while !waiting.is_empty() {
            world.run_until(S * 10, "one is up", |w| waiting.iter().any(|node| is_up(w, node)));
            for node in waiting.extract_if(.., |node| is_up(&world, node)).collect::<Vec<_>>() {
                world.start(node, "a");
            }
        }
        world.run_until(S * 3, "it has ended", |w| {
            nodes.iter().all(|n| w.owner(n, "a").is_some_and(|o| o.phase == Phase::Finished))
        });
        stepped_back += nodes
            .iter()
            .filter(|n| world.claim_of(n, "a").is_some_and(|c| c.phase == Phase::Superseded))
            .count();
        for node in &nodes {
            world.drain(node, S * 25);
            world.run_until(S, "it is drained", |w| w.nodes[node].drained.is_some());
            world.give(node, Event::Leave);
            world.run_until(S, "it has left", |w| w.nodes[node].left.is_some());
        }
    }
    assert!(stepped_back > 0);
}

/// Returns a cluster of five in which the step of "a" outlasts a drain, with the owner and the replica, and the last
/// acknowledged step.
fn in_a_long_step(seed: u64, budget: u32, reads_take: Duration) -> (World, [SessionId; 2], u64) {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(seed, 5, &setup);
    world.goal = 100_000;
    world.reads_take = reads_take;
    world.step = S * (budget + 2);
    world.start(&nodes[0], "a");
    world.run_until(S * 60, "acknowledged", |w| w.acknowledged.contains_key(&name("a")));
    world.run_for(MS * 100);
    let (owner, replica, _) = world.roles("a");
    let (_, acknowledged) = world.acknowledged[&name("a")];
    (world, [owner, replica], acknowledged)
}

/// Returns the live nodes that have a checkpoint.
fn copy_holders(world: &World) -> Vec<SessionId> {
    let mut living = world.living();
    living.retain(|node| world.nodes[node].disk.runs.values().any(|r| !r.checkpoints.is_empty()));
    living
}

/// The owner and the replica drain at once, during a step that outlasts the budget. The acknowledged checkpoint reaches
/// a staying node, however slow the disks are.
#[test]
fn an_owner_and_its_replica_that_drain_at_once_lose_nothing() {
    for (budget, reads) in [(1, 1), (1, 900), (5, 100), (5, 300), (25, 900)] {
        let (mut world, both, acknowledged) = in_a_long_step(0, budget, MS * reads);
        let begun = world.now;
        both.iter().for_each(|node| world.drain(node, S * budget));
        for _ in 0..budget * 50 + 500 {
            world.run_for(MS * 20);
            for node in &both {
                let (drained, left) = (world.nodes[node].drained, world.nodes[node].left);
                match (drained, left) {
                    (Some(_), None) => world.give(node, Event::Leave),
                    (_, Some(_)) => world.crash(node),
                    (None, None) => {}
                }
            }
        }
        world.run_for(S * 60);
        let after = world.since("a", begun);
        let resumed = after.first().is_some_and(|s| s.from_seq >= acknowledged);
        assert!(resumed, "{budget} s, {reads} ms: {acknowledged} was acknowledged: {after:?}");
    }
}

/// Replicas are moved when membership changes, also while the owner drains and waits for a long step.
#[test]
fn a_draining_owner_that_waits_for_its_step_replaces_a_replica_that_goes() {
    for dies in [true, false] {
        let (mut world, [owner, replica], _) = in_a_long_step(2, 25, MS);
        world.drain(&owner, S * 25);
        world.run_for(MS * 100);
        if dies {
            world.crash(&replica);
        } else {
            world.drain(&replica, S * 25);
        }
        world.run_for(S * 2);
        let staying = copy_holders(&world).into_iter().filter(|n| ![&owner, &replica].contains(&n));
        assert!(staying.count() > 0, "dies: {dies}");
    }
}

/// The owner's host loses power, and its replica drains before that is known. The only copy goes to a staying node,
/// with any budget.
#[test]
#[ignore = "slow"]
fn a_draining_replica_passes_its_copy_on_if_the_owner_is_silently_dead() {
    for (seed, budget) in [(0, 5), (1, 5), (2, 25), (3, 0)] {
        let setup = Setup { known_dead: false, ..Setup::one_replica() };
        let (mut world, nodes) = World::cluster_of(seed, 4, &setup);
        world.goal = 1_000_000;
        for i in 0..NAMES {
            world.start(&nodes[i % nodes.len()], &text(i));
        }
        world.run_for(S * 5);
        let (owner, replica, _) = world.roles("t0");
        world.crash(&owner);
        world.run_for(S);
        let before = world.clone();
        world.drain(&replica, S * budget);
        let done = S * budget + MS * 1_200;
        world.run_until(done, "drained", |w| w.nodes[&replica].drained.is_some());
        let told = world.count_notices(&replica, |n| matches!(n, Notice::Warning(_)));
        assert_eq!(told, 0, "seed {seed}: it left a copy that others rely on");
        world.give(&replica, Event::Leave);
        world.run_for(S);
        world.crash(&replica);
        world.run_for(S * 60);
        assert_nothing_lost(&world, &before, &format!("seed {seed}"));
    }
}

/// Returns the only node that can run "a", three nodes that can only store it, and the replica among those. Crashes are
/// not detected early.
fn with_storage_nodes(seed: u64) -> (World, SessionId, Vec<SessionId>, SessionId) {
    let able = Setup { known_dead: false, ..Setup::default() };
    let unable = Setup { kinds: vec![("other", 1)], ..able.clone() };
    let (mut world, mut nodes) = World::cluster_of(seed, 1, &able);
    let boot = |i| world.boot(&format!("m{i}"), unable.clone(), Disk::default());
    let keepers: Vec<_> = (1..4).map(boot).collect();
    world.run_for(S * 3);
    world.goal = 1_000_000;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let replicas = world.claim_of(&nodes[0], "a").unwrap().replicas.clone();
    let replica = keepers.iter().find(|holder| replicas.contains(&holder.node)).unwrap().clone();
    (world, nodes.remove(0), keepers, replica)
}

/// The replica's host has lost power, unknown to the draining owner. A running or paused task is released only once a
/// live node has its state.
#[test]
fn a_released_task_is_not_left_to_a_silently_dead_replica() {
    for seed in 0..4 {
        for paused in [false, true] {
            for (dead_for, budget) in [(0, 25), (300, 25), (1_000, 25), (1_000, 5), (3_000, 0)] {
                let (mut world, owner, keepers, replica) = with_storage_nodes(seed);
                if paused {
                    world.command(&owner, "a", RunCommand::Pause);
                    world.run_for(S);
                }
                world.crash(&replica);
                world.run_for(MS * dead_for);
                let done = world.steps_done[&name("a")];
                world.drain(&owner, S * budget);
                let within = S * 4.min(budget) + MS * 1_200;
                world.run_until(within, "drained", |w| w.nodes[&owner].drained.is_some());
                let context = format!("seed {seed}, paused {paused}, {dead_for} ms, {budget} s");
                let alone = world
                    .count_notices(&owner, |n| matches!(n, Notice::Released { replicas: 0, .. }));
                assert_eq!(alone, 0, "{context}");
                world.crash(&owner);
                let newest =
                    keepers.iter().filter(|holder| **holder != replica).flat_map(|holder| {
                        let runs = world.nodes[holder].disk.runs.values();
                        runs.flat_map(|run| run.checkpoints.iter().map(|(h, _)| h.position.seq))
                    });
                assert!(newest.max().is_some_and(|seq| seq >= done), "{context}: {done} steps");
            }
        }
    }
}

/// A replica that has shown a sign of life is not sent its checkpoint again.
#[test]
fn a_drain_releases_a_paused_task_as_soon_as_its_replica_is_known_to_be_alive() {
    for seed in 0..4 {
        let (mut world, owner, _, _) = with_storage_nodes(seed);
        world.command(&owner, "a", RunCommand::Pause);
        world.run_for(S);
        world.record_messages = true;
        let begun = world.now;
        world.drain(&owner, S * 25);
        world.run_until(S, "drained", |w| w.nodes[&owner].drained.is_some());
        assert!(world.now.since(begun) < MS * 500, "seed {seed}: {:?}", world.now.since(begun));
        let again = |m: &&(_, _, _, Message)| matches!(m.3, Message::Checkpoint { .. });
        assert_eq!(world.sent.iter().filter(again).count(), 0, "seed {seed}");
    }
}

/// The last holder stays until the new owner has started the task.
#[test]
fn an_owner_that_still_looks_for_the_state_does_not_count_as_a_copy() {
    for seed in 66..69 {
        let (mut world, owner, holder) = World::with_storage_peer(seed);
        world.commit_every = 1;
        world.run_for(S);
        let before = world.clone();
        let lost = |m: &Message| matches!(m, Message::States { .. });
        let late = |m: &Message| matches!(m, Message::StateData { .. });
        world.faults.push(Fault { matches: lost, fate: Fate::Lost, times: 1 });
        world.faults.push(Fault { matches: late, fate: Fate::Late(S), times: 1 });
        world.crash(&owner);
        let taker = world.boot("n2", Setup::default(), Disk::default());
        world.run_until(S * 15, "it is looked for", |w| {
            let claim = w.nodes[&holder].machine.view().get(&name("a"), &taker);
            claim.is_some_and(|claim| claim.phase == Phase::Recovering)
        });
        assert!(world.running("a").is_empty());
        drain_and_exit(&mut world, &holder);
        assert_eq!(world.running("a"), std::slice::from_ref(&taker), "seed {seed}");
        world.run_for(S * 5);
        assert!(world.faults.is_empty());
        assert_nothing_lost(&world, &before, &format!("seed {seed}"));
    }
}

/// Returns the time and recipient of each checkpoint that a node forwarded for another owner.
fn given_away(world: &World, by: &SessionId) -> Vec<(Time, SessionId)> {
    let given = world.sent.iter().filter(|(_, from, _, message)| {
        from == by && matches!(message, Message::Checkpoint { claim, .. } if claim.session != *by)
    });
    given.map(|(at, _, to, _)| (*at, to.clone())).collect()
}

/// An owner replaces its replicas itself, so a draining replica first gives it time for that. A node that refuses a
/// copy is not asked again.
#[test]
fn a_draining_replica_waits_for_the_owner_and_skips_nodes_that_refuse_its_copy() {
    for seed in 10..14 {
        let setup = Setup { known_dead: false, ..Setup::default() };
        let (mut world, ..) = World::owned(seed, 5, &setup);
        let (owner, replica, _) = world.roles("a");
        world.record_messages = true;
        world.steps.insert(name("a"), S * 100);
        world.run_for(S);
        let timeout = setup.timing.convergence();
        let mut lives = world.clone();
        lives.drain(&replica, S * 25);
        lives.run_for(timeout * 2);
        assert!(lives.nodes[&replica].drained.is_some());
        assert_eq!(given_away(&lives, &replica), [], "its owner lives");

        world.crash(&owner);
        let begun = world.now;
        let mut accepts = world.clone();
        accepts.drain(&replica, S * 25);
        accepts.run_until(timeout * 2, "drained", |w| w.nodes[&replica].drained.is_some());
        let given = given_away(&accepts, &replica);
        assert_eq!(given.len(), 1, "seed {seed}");
        let (at, first) = &given[0];
        assert!(at.since(begun) >= timeout, "{:?}", at.since(begun));

        world.nodes.get_mut(first).unwrap().disk_full = true;
        world.drain(&replica, S * 25);
        world.run_until(timeout * 2, "drained", |w| w.nodes[&replica].drained.is_some());
        let given = given_away(&world, &replica);
        let to: Vec<_> = given.iter().map(|(_, to)| to).collect();
        assert_eq!(to.iter().filter(|to| **to == first).count(), 1, "seed {seed}: {to:?}");
        assert_eq!(to.len(), 2, "seed {seed}: {to:?}");
    }
}

/// If no node is up, a joining node stores the released task. It may not be up before the budget ends, for example if
/// it waits for a node that has just died.
#[test]
fn a_joining_node_stores_released_tasks_if_no_node_is_up() {
    for seed in 0..4 {
        for (paused, budget) in [(false, 5), (false, 25), (true, 5), (false, 1)] {
            let (mut world, owner, others) = World::owned(seed, 2, &Setup::default());
            if paused {
                world.command(&owner, "a", RunCommand::Pause);
                world.run_for(S);
            }
            world.crash(&others[0]);
            let joiner = world.boot("n9", Setup::default(), Disk::default());
            world.run_for(MS * 300);
            let joins = |w: &World| w.nodes[&joiner].machine.state() == NodeState::Joining;
            assert!(joins(&world));
            let done = world.steps_done[&name("a")];
            world.drain(&owner, S * budget);
            let within = S * budget + MS * 1_500;
            world.run_until(within, "drained", |w| w.nodes[&owner].drained.is_some());
            world.give(&owner, Event::Leave);
            world.crash(&owner);
            world.run_for(S * 90);
            let context = format!("seed {seed}, paused {paused}, {budget} s");
            if paused {
                world.command(&joiner, "a", RunCommand::Run);
                world.run_for(S * 3);
            }
            assert_eq!(world.runner("a"), joiner, "{context}");
            let last = world.stretches.last().unwrap();
            assert!(last.from_seq >= done, "{context}: {done} steps, and then {last:?}");
        }
    }
}

/// A draining node that claims an ownerless task settles the claim within its budget, even if silently dead peers do
/// not answer.
#[test]
fn claiming_a_released_task_does_not_delay_a_drain_much_beyond_its_budget() {
    for seed in 0..4 {
        for budget in [0, 1, 5] {
            let (mut world, owner, keepers, replica) = with_storage_nodes(seed);
            drain_and_exit(&mut world, &owner);
            world.run_for(S);
            for other in keepers.iter().filter(|holder| **holder != replica) {
                world.crash(other);
            }
            let begun = world.now;
            world.drain(&replica, S * budget);
            world.run_until(S * 30, "drained", |w| w.nodes[&replica].drained.is_some());
            let took = world.now.since(begun);
            assert!(took < S * budget + MS * 1_500, "seed {seed}, {budget} s: {took:?}");
        }
    }
}

/// The publisher of an output has lost power, unknown to the only other holder, which drains. A third node gets the
/// output, even if the end was not published yet.
#[test]
fn an_output_is_not_left_to_a_publisher_that_is_silently_dead() {
    for seed in 0..4 {
        for published in [true, false] {
            let setup = Setup { known_dead: false, ..Setup::default() };
            let (mut world, nodes) = World::cluster_of(seed, 4, &setup);
            world.goal = 20;
            if !published {
                world.blocked = Some(|_, _, m| matches!(m, Message::EndedReply { .. }));
            }
            world.start(&nodes[0], "a");
            world.run_until(S * 3, "it has ended", |w| w.finished.contains_key(&name("a")));
            world.run_for(MS * if published { 900 } else { 50 });
            let publisher = world.stretches.last().unwrap().session.clone();
            let kept = holders(&world, "a");
            let holder = kept.iter().find(|node| **node != publisher).unwrap().clone();
            world.crash(&publisher);
            world.blocked = None;
            world.run_for(MS * 700);
            drain_and_exit(&mut world, &holder);
            world.run_for(S * 30);
            let context = format!("seed {seed}, published {published}");
            assert!(!holders(&world, "a").is_empty(), "{context}: nobody has it");
            assert_eq!(world.stretches.len(), 1, "{context}: it has ended");
            for node in world.living() {
                assert_eq!(world.owner(&node, "a").unwrap().phase, Phase::Finished, "{context}");
            }
        }
    }
}

/// Rule 18: the former replicas have only the earlier commits.
#[test]
fn a_source_stays_until_a_node_besides_the_target_has_the_final_checkpoint() {
    for seed in 0..4 {
        let (mut world, nodes) = busy(seed, 4);
        let newcomer = world.boot("m0", Setup::default(), Disk::default());
        world.run_for(S);
        // As with large states: rare commits and slow reads.
        (world.commit_every, world.reads_take) = (1_000_000, S);
        world.run_for(S * 4);
        drain_and_exit(&mut world, &nodes[0]);
        let given = world.stretches.iter().filter(|s| s.session == newcomer && s.end.is_none());
        let given: Vec<_> = given.map(|s| (s.name.clone(), s.from_seq)).collect();
        world.crash(&newcomer);
        world.run_for(S * 20);
        for (name, final_seq) in given {
            let after = world.stretches.iter().rfind(|s| s.name == name).unwrap();
            assert!(after.from_seq >= final_seq, "seed {seed}: {final_seq} {after:?}");
        }
    }
}
