//! Rule 36: starts beside a node that is suspended, unreachable or overloaded.

use std::time::Duration;

use super::spread::{cluster, copies, start_at, web, worker};
use super::world::{Fate, Fault, MS, Setup};
use crate::interface::Event;
use crate::message::Message;

const S: Duration = Duration::from_secs(1);

#[test]
fn a_suspended_node_delays_few_starts_by_a_second() {
    // A worker, a web-only node, two nodes at once, and a cluster with witnesses.
    for (workers, frozen) in [(3, 2..3), (3, 1..2), (3, 1..3), (7, 2..3)] {
        let (mut world, nodes) = cluster(&[(2, web(worker())), (workers, worker())]);
        world.commit_every = u64::MAX;
        let (mut calls, mut late) = (Vec::new(), 0);
        for i in 0..150 {
            if i == 0 || i == 70 {
                nodes[frozen.clone()].iter().for_each(|node| world.pause(node, S * 6));
            }
            calls.push(world.start(&nodes[0], &format!("t{i}")));
            world.run_for(MS * 100);
            let replies = &world.nodes[&nodes[0]].replies;
            late += usize::from(i >= 9 && !replies.contains_key(&calls[i - 9]));
        }
        assert!(late < 7, "{late} of 140 with {workers} workers and {frozen:?}");
        assert!(calls.iter().all(|call| world.nodes[&nodes[0]].replies[call].is_ok()));
        assert!(world.stretches.iter().all(|it| it.session == world.runner(it.name.as_str())));
    }
}

#[test]
fn relayed_last_heartbeats_of_a_suspended_node_delay_no_start() {
    let (mut world, nodes) = cluster(&[(3, worker())]);
    world.pause(&nodes[2], S * 6);
    start_at(&mut world, &nodes[0], "a");
    for _ in 0..9 {
        world.run_for(MS * 100);
        world.give(&nodes[0], Event::Heartbeat { of: nodes[2].clone() });
    }
    assert_eq!(world.running("a").len(), 1);
}

#[test]
fn a_woken_node_gets_new_tasks_only_once_it_has_stayed_awake() {
    let (mut world, nodes) = cluster(&[(1, web(worker())), (2, worker())]);
    world.pause(&nodes[2], S * 4);
    world.run_for(S * 4 + MS * 500);
    for (prefix, expected) in [("early", false), ("late", true)] {
        let tasks = || (0..6).map(|i| format!("{prefix}{i}"));
        tasks().for_each(|task| _ = world.start(&nodes[0], &task));
        world.run_for(S * 3);
        assert_eq!(tasks().any(|task| world.runner(&task) == nodes[2]), expected);
    }
}

#[test]
fn a_suspended_node_gets_no_copies_and_delays_no_end() {
    for (size, expected) in [(3, 2), (4, 3)] {
        let (mut world, nodes) = cluster(&[(size, worker())]);
        world.pause(&nodes[1], S * 8);
        world.run_for(S * 2);
        world.goal = 2;
        let tasks = || (0..12).map(|i| format!("t{i}"));
        tasks().for_each(|task| _ = world.start(&nodes[0], &task));
        world.run_for(MS * 500);
        for task in tasks() {
            assert!(world.owner(&nodes[0], &task).unwrap().phase.is_terminal());
            assert_eq!(copies(&world, &nodes, &task), expected);
        }
    }
}

#[test]
fn a_start_waits_for_a_suspended_node_if_no_other_can_run_it() {
    let (mut world, nodes) = cluster(&[(2, web(worker())), (1, worker())]);
    world.pause(&nodes[2], S * 4);
    let first = world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let second = world.start(&nodes[0], "b");
    world.run_for(S * 3);
    assert!([first, second].iter().all(|call| world.nodes[&nodes[0]].replies[call].is_ok()));
}

#[test]
fn a_start_that_a_woken_node_reads_late_repeats_no_finished_task() {
    for (retention, delay) in [(S * 3600, MS), (S * 3600, S * 7), (S, MS), (S, S * 7)] {
        // With so few names, ends leave gossip at once.
        let mut setup = Setup { max_names: 19, ..worker() };
        setup.timing.retention = retention;
        let (mut world, nodes) = cluster(&[(1, web(setup.clone())), (3, setup)]);
        (world.goal, world.record_messages) = (2, true);
        let matches = |message: &Message| matches!(message, Message::Start { .. });
        world.faults.push(Fault { matches, fate: Fate::Late(delay), times: 1 });
        world.start(&nodes[0], "a");
        let target = world.sent.iter().find(|(.., message)| matches(message)).unwrap().2.clone();
        world.pause(&target, S * 4);
        world.run_for(S * 12);
        assert_eq!(world.stretches.len(), 1, "{retention:?} {delay:?}");
    }
}

#[test]
fn a_short_partition_starts_no_name_on_both_sides() {
    for (size, side) in [(2, 1), (3, 1), (4, 2), (5, 2)] {
        let (mut world, nodes) = cluster(&[(size, worker())]);
        world.split(&nodes[..side], &nodes[side..]);
        start_at(&mut world, &nodes[0], "a");
        start_at(&mut world, &nodes[side], "a");
        world.run_for(MS * 1600);
        world.heal();
        world.run_for(S * 5);
        assert_eq!(world.stretches.len(), 1, "{side} of {size}");
    }
}

#[test]
fn a_start_waits_for_a_suspended_rival() {
    let (mut world, nodes) = cluster(&[(3, worker())]);
    world.partition_pair(&nodes[0], &nodes[2]);
    world.implausible.insert(nodes[2].clone());
    start_at(&mut world, &nodes[2], "a");
    world.run_for(S * 3);
    world.pause(&nodes[2], S * 3);
    start_at(&mut world, &nodes[0], "a");
    world.run_for(MS * 1900);
    assert_eq!(world.stretches.len(), 1);
}

#[test]
fn late_messages_of_live_nodes_start_no_second_copy() {
    for delay in [MS * 900, S * 3, S * 12] {
        let (mut world, nodes) = cluster(&[(3, worker())]);
        // Datagrams arrive, but gossip carries no claims.
        world.implausible.extend(nodes.iter().cloned());
        let matches =
            |message: &Message| matches!(message, Message::Ask { .. } | Message::Answers { .. });
        world.faults.push(Fault { matches, fate: Fate::Late(delay), times: usize::MAX });
        nodes[..2].iter().for_each(|node| start_at(&mut world, node, "a"));
        world.run_for(S * 30);
        assert_eq!(world.stretches.len(), 1, "{delay:?}");
    }
}
