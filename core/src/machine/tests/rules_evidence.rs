//! When a node may declare a peer silent, and when it may act on that: Rules 4, 7 and 17.

use std::collections::BTreeSet;
use std::time::Duration;

use uuid::Uuid;

use super::super::activity::Activity;
use super::rules_claims::short;
use super::world::{Disk, MS, Setup, Stretch, World, name};
use crate::claim::Phase;
use crate::ids::{NodeId, SessionId};
use crate::interface::{Event, Gone, Notice};
use crate::members::Members;
use crate::message::Message;
use crate::mode::Mode;
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);
const T: Duration = Duration::from_secs(10);
const START: Time = Time::from_micros(1_000_000_000);

fn session(node: &str) -> SessionId {
    SessionId::new(NodeId::new(node).unwrap(), Uuid::from_u128(1))
}

/// A cluster that has nine tasks of long steps.
fn busy(seed: u64, nodes: usize, setup: &Setup) -> (World, Vec<SessionId>) {
    busy_with(9, seed, nodes, setup)
}

fn busy_with(tasks: u32, seed: u64, nodes: usize, setup: &Setup) -> (World, Vec<SessionId>) {
    let (mut world, nodes) = World::cluster_of(seed, nodes, setup);
    world.goal = 100_000;
    world.step = MS * 200;
    for i in 0..tasks {
        world.start(&nodes[0], &format!("t{i}"));
    }
    world.run_for(S * 3);
    (world, nodes)
}

/// The tasks that run on a node.
fn tasks_of(world: &World, node: &SessionId) -> Vec<String> {
    let all = (0..9).map(|i| format!("t{i}"));
    all.filter(|task| world.running(task) == [node.clone()]).collect()
}

/// Rule 4: after an isolation, the failure timeout of each peer starts again.
#[test]
fn a_node_back_from_isolation_gives_unreachable_peers_a_full_failure_timeout() {
    let (mut world, nodes) = busy(1, 3, &Setup::default());
    assert!(!tasks_of(&world, &nodes[2]).is_empty());
    let partitioned_at = world.now;
    world.isolate(&nodes[0]);
    world.run_for(S * 40);
    // The first peer that the node reaches again cannot reach the other peer, and so relays nothing about it.
    world.partition_pair(&nodes[1], &nodes[2]);
    world.heal_pair(&nodes[0], &nodes[1]);
    world.run_for(S * 5);
    world.heal();
    world.run_for(S * 5);
    let taken = world.stretches.iter().filter(|s| s.start > partitioned_at);
    assert_eq!(taken.filter(|s| s.session == nodes[0]).count(), 0, "it seized what others run");
    let silent = |n: &Notice| matches!(n, Notice::PeerGone { why: Gone::Silent, .. });
    assert_eq!(world.count_notices(&nodes[0], silent), 0);
}

/// Neither of the two nodes has any news of the third, not even second-hand.
#[test]
fn nodes_that_reconnect_give_an_unreachable_third_node_a_full_failure_timeout() {
    let (mut world, nodes) = busy(1, 3, &Setup::default());
    nodes.iter().for_each(|node| world.isolate(node));
    world.run_for(S * 40);
    let met = world.now;
    world.heal_pair(&nodes[0], &nodes[1]);
    let silent = |w: &World| {
        let silent = |n: &Notice| matches!(n, Notice::PeerGone { session: of, why: Gone::Silent, .. } if *of == nodes[2]);
        w.count_notices(&nodes[0], silent) + w.count_notices(&nodes[1], silent)
    };
    world.run_for(T - S);
    assert_eq!(silent(&world), 0, "they hear nothing of it for as long as they hear anything");
    let seized = world.stretches.iter().filter(|s| s.start > met);
    assert_eq!(seized.count(), 0);
    world.run_for(S * 3);
    assert_eq!(silent(&world), 2);
}

/// S2: a node without echoes may be the isolated one. It leaves released tasks to the other nodes, whose claims it
/// might not receive.
#[test]
fn a_node_without_echoes_takes_no_released_task() {
    let (mut world, nodes) = busy(2, 3, &Setup::default());
    let moved = tasks_of(&world, &nodes[1]);
    assert!(!moved.is_empty());
    let partitioned_at = world.now;
    world.partition_one_way(&nodes[0], &nodes[1]);
    world.partition_one_way(&nodes[0], &nodes[2]);
    // The node's last echo is outdated, and the others have not declared it silent yet.
    world.run_for(S * 6);
    world.drain(&nodes[1], S);
    world.run_for(S * 20);
    for task in &moved {
        let heard = world.nodes[&nodes[0]].machine.view().get(&name(task), &nodes[1]);
        assert_eq!(heard.map(|claim| &claim.phase), Some(&Phase::Released), "its header told");
        assert_eq!(world.runner(task), nodes[2]);
    }
    assert!(world.stretches.iter().all(|s| s.start < partitioned_at || s.session != nodes[0]));
}

/// Here the last echo becomes outdated only after the node has claimed the name, and missing answers are no consent.
/// The node learns that the loser of a conflict has stopped, and cannot learn of the winner.
#[test]
#[ignore = "slow"]
fn a_claim_that_reaches_no_peer_does_not_settle() {
    let mut claimed = 0;
    for since_ms in [0, 1_000, 2_000, 3_000] {
        let (mut world, nodes) = busy_with(30, 1, 5, &Setup::default());
        let (winners, loser, deaf) = (&nodes[..3], &nodes[3], &nodes[4]);
        world.split(winners, &nodes[3..]);
        world.run_for(S * 15);
        let lost = |s: &&Stretch| s.session == *loser && s.end.is_none();
        let moved: BTreeSet<_> =
            world.stretches.iter().filter(lost).map(|s| s.name.to_string()).collect();
        // A stream carries nothing if one direction is blocked.
        world.blocked = Some(|from, to, _| [from, to].iter().any(|of| of.node.as_str() == "n4"));
        let partitioned_at = world.now;
        world.partition_one_way(deaf, loser);
        world.run_for(MS * since_ms);
        for winner in winners {
            nodes[3..].iter().for_each(|node| world.heal_pair(winner, node));
            world.partition_one_way(deaf, winner);
        }
        for _ in 0..80 {
            world.run_for(MS * 50);
            let claims = moved.iter().filter_map(|task| world.claim_of(deaf, task));
            claimed += claims.filter(|claim| claim.phase == Phase::Claimed).count();
        }
        world.run_for(S * 15);
        let tasks = &world.nodes[deaf].machine.tasks;
        let mut claims = moved.iter().filter_map(|task| tasks.local(&name(task)));
        assert!(claims.all(|task| matches!(task.activity, Activity::Settling(_))));
        let taken =
            world.stretches.iter().filter(|s| s.start > partitioned_at && s.session == *deaf);
        let taken: Vec<_> = taken.filter(|s| moved.contains(&s.name.to_string())).collect();
        assert!(taken.is_empty(), "{since_ms}: {taken:?}");
        world.blocked = None;
        world.heal();
        world.run_for(S * 10);
        for task in &moved {
            assert_eq!(world.running(task).len(), 1, "nothing is in the winner's way");
        }
    }
    assert!(claimed > 0, "it could know at once that nobody hears it");
}

/// An isolated node must not declare a state lost that other nodes may have.
#[test]
fn an_isolated_new_owner_keeps_looking_for_the_state() {
    let (mut world, nodes) = World::cluster(5, 1);
    let owner = nodes[0].clone();
    let other = Setup { kinds: vec![("other", 1)], ..Setup::default() };
    let keeper = world.boot("n1", other, Disk::default());
    world.run_for(S * 2);
    world.goal = 100_000;
    (0..9).for_each(|i| _ = world.start(&owner, &format!("t{i}")));
    world.run_for(S * 2);
    // The new node would otherwise become the replica.
    world.blocked =
        Some(|_, to, m| to.node.as_str() == "n2" && matches!(m, Message::Checkpoint { .. }));
    let taker = world.boot("n2", Setup::default(), Disk::default());
    world.run_for(S * 2);
    let kept = |task: &&String| {
        let claim = world.claim_of(&owner, task);
        claim.is_some_and(|c| c.phase == Phase::Running && c.replicas == [keeper.node.clone()])
    };
    let tasks: Vec<_> = (0..9).map(|i| format!("t{i}")).collect();
    let task = tasks.iter().find(kept).expect("one of nine").clone();
    world.blocked = Some(|_, _, m| matches!(m, Message::States { .. }));
    world.crash(&owner);
    let looks = |w: &World| {
        let task = w.nodes[&taker].machine.local(&task);
        task.is_some_and(|task| matches!(task.activity, Activity::Finding(_)))
    };
    world.run_until(S * 5, "it looks for the state", looks);
    world.partition_pair(&taker, &keeper);
    // Longer than a node with reachable peers looks for a state.
    world.run_for(S * 12);
    assert!(looks(&world), "{:?}", world.claim_of(&taker, &task));
    world.blocked = None;
    world.heal();
    world.run_for(S * 5);
    assert_eq!(world.runner(&task), taker);
}

/// Rule 7: the brake pauses takeovers after apparent crashes. A released task is free for certain.
#[test]
fn the_brake_does_not_delay_released_tasks() {
    let setup = Setup { known_dead: false, ..Setup::default() };
    let (mut world, nodes) = busy(3, 5, &setup);
    for node in &nodes[2..] {
        world.crash(node);
    }
    let braked =
        |w: &World| w.count_notices(&nodes[1], |n| matches!(n, Notice::TakeoversPaused { .. })) > 0;
    world.run_until(S * 15, "the brake is pulled", braked);
    let moved = tasks_of(&world, &nodes[0]);
    assert!(!moved.is_empty());
    // Offers are lost, so the node can only release its tasks.
    world.blocked = Some(|_, _, m| matches!(m, Message::Offer { .. }));
    world.drain(&nodes[0], S);
    world.run_for(S * 8);
    for task in &moved {
        assert_eq!(world.running(task), [nodes[1].clone()], "{task}");
    }
}

/// Rule 17: after a stall, no step starts before the echo of a datagram that was sent after the stall. Earlier
/// datagrams prove nothing about the time in between.
#[test]
fn a_late_echo_from_before_a_gap_does_not_end_the_wait() {
    let (mut world, nodes) = busy(4, 3, &Setup::default());
    let mine = tasks_of(&world, &nodes[0]);
    assert!(!mine.is_empty());
    let seqs = |world: &World| -> Vec<u64> {
        mine.iter().map(|task| world.steps_done[&name(task)]).collect()
    };
    // When the node wakes, it receives the others' datagrams, but they do not receive its own.
    world.partition_one_way(&nodes[0], &nodes[1]);
    world.partition_one_way(&nodes[0], &nodes[2]);
    world.pause(&nodes[0], S * 6);
    world.run_for(S * 6 + MS * 300);
    let woken = seqs(&world);
    world.run_for(S * 3);
    assert_eq!(seqs(&world), woken, "steps started");
    assert!(mine.iter().all(|task| world.running(task) == [nodes[0].clone()]), "all still there");
}

/// Rule 17.
#[test]
fn steps_continue_after_a_gap_with_the_first_echo_sent_after_it() {
    let (mut world, nodes) = busy(5, 3, &Setup::default());
    let mine = tasks_of(&world, &nodes[0]);
    let before: Vec<u64> = mine.iter().map(|task| world.steps_done[&name(task)]).collect();
    world.pause(&nodes[0], S * 6);
    world.run_for(S * 8);
    for (task, before) in mine.iter().zip(before) {
        assert!(world.steps_done[&name(task)] > before + 2, "{task}");
    }
}

/// Rule 17: a node without echoes does not wait forever, but continues after `alone_after`.
#[test]
fn after_a_gap_an_isolated_node_continues_once_its_timeout_has_passed() {
    let setup = |kind| Setup { kinds: vec![(kind, 1)], timing: short(), ..Setup::default() };
    let mut world = World::new(6);
    world.goal = 100_000;
    // No other node can run the task.
    let node = world.boot("n0", setup("special"), Disk::default());
    for other in ["n1", "n2"] {
        world.boot(other, setup("count"), Disk::default());
    }
    world.run_for(S * 3);
    world.start_kind(&node, "a", "special", false);
    world.run_for(S * 2);
    world.isolate(&node);
    world.pause(&node, S * 3);
    world.run_for(S * 3 + MS * 300);
    let (woken, alone_after) = (world.steps_done[&name("a")], short().alone_after);
    world.run_for(alone_after - S);
    assert_eq!(world.steps_done[&name("a")], woken, "steps started");
    world.run_for(S * 2);
    assert!(world.steps_done[&name("a")] > woken + 5);
}

/// Rule 4: an echo of what was sent long ago is no evidence, however fresh the datagram that carries it.
#[test]
fn an_old_echo_is_no_evidence() {
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    let b = session("b");
    members.on_datagram(START, &b, (NodeState::Up, 1), Some(START));
    assert!(members.may_take_over(START + S * 4, Mode::Available));
    let mut now = START;
    for second in 1..30 {
        now = START + S * second;
        members.on_datagram(now, &b, (NodeState::Up, 1), Some(START));
        members.tick(now);
        assert_eq!(members.may_take_over(now, Mode::Available), second < 5, "after {second} s");
    }
    members.on_datagram(now, &b, (NodeState::Up, 1), Some(now));
    assert!(members.may_take_over(now, Mode::Available));
}

/// Rule 4: datagrams and frames of a fenced process are no sign of life. Otherwise its unreleased tasks would have no
/// owner for as long as it lives.
#[test]
fn a_fenced_session_falls_silent_however_much_it_sends() {
    for state in [NodeState::Fencing, NodeState::Fenced] {
        let (fenced, other) = (session("fenced"), session("other"));
        let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
        members.on_datagram(START, &fenced, (NodeState::Up, 1), Some(START));
        members.on_link_up(START, &fenced);
        members.set_suspected(START, &fenced, true);
        let mut now = START;
        for _ in 0..20 {
            now = now + S / 2;
            members.on_datagram(now, &other, (NodeState::Up, 1), Some(now));
            members.on_datagram(now, &fenced, (state, 2), Some(now));
            assert!(!members.on_frame(now, &fenced));
            members.tick(now);
        }
        assert_eq!(now, START + T);
        assert!(members.is_gone(&fenced), "{state:?}");
        assert!(!members.on_frame(now, &fenced) && members.is_gone(&fenced), "nor is it back");
    }
}

/// Rule 17: an echo carries no claims. The claims that peers made meanwhile arrive within a gossip interval of it.
#[test]
fn steps_start_a_gossip_interval_after_the_first_echo_sent_after_a_gap() {
    let b = session("b");
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    let interval = Timing::default().gossip_interval;
    members.on_datagram(START, &b, (NodeState::Up, 1), Some(START));
    members.tick(START);
    assert!(members.may_start_steps(START));
    let woken = START + S * 6;
    members.tick(woken);
    // The echo of an earlier datagram arrives first.
    members.on_datagram(woken + MS, &b, (NodeState::Up, 1), Some(START));
    assert!(!members.may_start_steps(woken + interval * 2));
    let echoed = woken + interval * 3;
    members.on_datagram(echoed, &b, (NodeState::Up, 1), Some(echoed.back(MS)));
    for wait in [Duration::ZERO, MS, interval / 2, interval - MS] {
        assert!(!members.may_start_steps(echoed + wait), "after {wait:?}");
    }
    assert!(members.may_start_steps(echoed + interval));
}

/// Rule 17: a store may have given the tasks to a node that started during the gap.
#[test]
fn a_node_without_peers_starts_no_step_for_a_gossip_interval_after_a_gap() {
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    let woken = START + S * 14;
    members.tick(woken);
    assert!(!members.may_start_steps(woken));
    assert!(members.may_start_steps(woken + Timing::default().gossip_interval));
}

/// The successor may never have seen the former process, and so has not marked it as gone.
#[test]
fn a_late_datagram_of_a_former_process_does_not_make_it_a_peer() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(9, 2, &setup);
    let before = nodes[0].clone();
    world.crash(&before);
    let disk = world.disk_of(&before);
    let after = world.boot(before.node.as_str(), setup, disk);
    world.run_for(Duration::from_secs(1));
    let (state, version, watermark) = (NodeState::Up, 9, 0);
    let (from, released, echoed) = (before.clone(), Vec::new(), None);
    world.give(
        &after,
        Event::Datagram { from, state, version, watermark, released, echoed_at: echoed },
    );
    assert_eq!(
        world.count_notices(&after, |n| matches!(n, Notice::PeerUp(peer) if *peer == before)),
        0
    );
    assert_eq!(
        world.count_notices(&after, |n| matches!(n, Notice::PeerUp(peer) if *peer == nodes[1])),
        1
    );
}
