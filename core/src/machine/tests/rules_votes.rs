//! In `quorum`, no task runs without the votes of a majority: Rule 25, and the parts of Rules 4, 11, 13 and 16 about
//! votes.

use std::time::Duration;

use rand::RngExt;

use super::world::{Disk, MS, Setup, World, name};
use crate::ids::SessionId;
use crate::interface::Event;
use crate::machine::{Notice, OnLostState};
use crate::message::Message;
use crate::mode::Mode;
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);
/// The presets'.
const F: Duration = Duration::from_secs(5);
const T: Duration = Duration::from_secs(15);
const GRACE: Duration = Duration::from_secs(5);

fn quorum(voters: &[&'static str]) -> Setup {
    let timing = Timing::of_mode(Mode::Quorum);
    Setup { mode: Mode::Quorum, voters: voters.to_vec(), timing, ..Setup::default() }
}

const FIVE: [&str; 5] = ["n0", "n1", "n2", "n3", "n4"];

/// V1 and A10: a voter waits for T, because its previous process may have voted.
#[test]
fn a_new_cluster_starts_its_tasks_once_its_voters_vote() {
    let mut world = World::new(1);
    let nodes =
        ["n0", "n1", "n2"].map(|node| world.boot(node, quorum(&FIVE[..3]), Disk::default()));
    world.run_for(S * 7);
    world.goal = 100_000;
    let call = world.start(&nodes[0], "a");
    world.run_for(S);
    assert!(world.nodes[&nodes[0]].replies[&call].is_ok());
    assert!(world.running("a").is_empty(), "no voter votes yet");
    world.run_for(T - S * 7);
    world.runner("a");
    assert_eq!(world.since("a", Time::ZERO).len(), 1);
}

/// F1, F2, V4.
#[test]
fn a_minority_stops_before_the_majority_continues() {
    let (mut world, owner, others) = World::owned(2, 5, &quorum(&FIVE));
    let partitioned_at = world.now;
    let (near, far) = others.split_at(1);
    world.split(&[vec![owner.clone()], near.to_vec()].concat(), far);
    world.run_for(F + S);
    assert!(world.running("a").is_empty(), "by F + ε, at the end of its step");
    world.run_until(F + GRACE + T, "the majority has it", |w| !w.running("a").is_empty());
    assert!(far.contains(&world.runner("a")));
    assert!(world.now.since(partitioned_at) < T + S * 3, "{:?}", world.now.since(partitioned_at));
    world.run_for(S * 30);
    world.heal();
    world.run_for(S * 30);
    world.runner("a");
    world.assert_no_overlap();
}

/// A step that never awaits is dropped by F + S + ε (A4).
#[test]
fn a_long_step_of_a_minority_is_dropped_before_the_majority_continues() {
    let (mut world, owner, others) = World::owned(3, 3, &quorum(&FIVE[..3]));
    world.steps.insert(name("a"), S * 100);
    world.run_for(MS * 100);
    let partitioned_at = world.now;
    world.isolate(&owner);
    world.run_for(T + S * 3);
    assert!(others.contains(&world.runner("a")));
    let stopped = world.stretches.iter().rfind(|s| s.session == owner).unwrap().end.unwrap();
    assert!(
        stopped.since(partitioned_at) > F + S && stopped.since(partitioned_at) <= F + GRACE + S
    );
    world.assert_no_overlap();
}

/// A stalled process ran nothing and had no chance to stop its tasks, so it gets that time when it wakes.
#[test]
fn a_process_that_stalled_beyond_the_failure_timeout_is_not_ended() {
    let (mut world, owner, _) = World::owned(19, 3, &quorum(&FIVE[..3]));
    world.pause(&owner, T * 2);
    world.run_for(T * 2 + S * 5);
    assert_eq!(world.living().len(), 3, "the process that woke up was ended");
    assert_eq!(world.count_notices(&owner, |n| matches!(n, Notice::Unfenced(_))), 1);
    world.runner("a");
}

/// S2.
#[test]
fn a_minority_takes_nothing_and_starts_nothing() {
    let (mut world, owner, others) = World::owned(4, 5, &quorum(&FIVE));
    let (minority, majority) = others.split_at(2);
    world.split(minority, &[vec![owner.clone()], majority.to_vec()].concat());
    world.run_for(S);
    let call = world.start(&minority[0], "b");
    world.run_for(S * 60);
    assert_eq!(world.runner("a"), owner);
    assert!(world.running("b").is_empty(), "{:?}", world.nodes[&minority[0]].replies.get(&call));
    world.heal();
    world.run_for(S * 30);
    world.assert_no_overlap();
}

/// Rule 18: a handover need not wait for T.
#[test]
fn a_drain_hands_over_within_moments() {
    let (mut world, owner, _) = World::owned(5, 3, &quorum(&FIVE[..3]));
    let began = world.now;
    world.drain(&owner, S * 10);
    world.run_until(S * 2, "it has moved", |w| {
        let running = w.running("a");
        running.len() == 1 && running[0] != owner
    });
    assert!(world.now.since(began) < S);
    world.run_for(S * 10);
    world.runner("a");
    world.assert_no_overlap();
    assert!(world.gaps("a").iter().all(|gap| *gap < MS * 100), "{:?}", world.gaps("a"));
}

/// Rules 5 and 6: in `quorum` a takeover always waits for T.
#[test]
fn a_crash_is_taken_over_after_the_silence_floor() {
    let (mut world, owner, others) = World::owned(6, 3, &quorum(&FIVE[..3]));
    let crash = world.now;
    world.crash(&owner);
    world.run_for(T - S);
    assert!(world.running("a").is_empty());
    world.run_for(S * 4);
    assert!(others.contains(&world.runner("a")), "after {:?}", world.now.since(crash));
}

/// A restarted voter has lost its vote. The owner asks the new process, which answers after T.
#[test]
fn voters_that_are_started_again_one_by_one_stop_nothing() {
    let (mut world, owner, others) = World::owned(7, 3, &quorum(&FIVE[..3]));
    for other in others {
        world.crash(&other);
        world.run_for(S);
        let node = other.node.as_str().to_owned();
        world.boot(&node, quorum(&FIVE[..3]), Disk::default());
        world.run_for(T + S * 5);
        assert_eq!(world.runner("a"), owner);
    }
    assert_eq!(world.since("a", Time::ZERO).len(), 1);
}

/// Two claimants settle without knowing of each other, and split the votes. Neither has a majority at first.
#[test]
fn split_votes_heal() {
    let mut split = 0;
    for seed in 10..16 {
        let (mut world, nodes) = World::cluster_of(seed, 4, &quorum(&FIVE[..4]));
        world.goal = 1_000_000;
        world.split(&nodes[..2], &nodes[2..]);
        world.start(&nodes[0], "a");
        world.start(&nodes[3], "a");
        world.run_for(MS * 3_500);
        world.heal();
        let given = |node: &SessionId| world.nodes[node].machine.voted_for(&name("a"));
        split += usize::from(given(&nodes[0]) != given(&nodes[3]));
        world.run_until(S * 15, "one has a majority", |w| !w.running("a").is_empty());
        world.run_for(S * 20);
        world.runner("a");
        world.assert_no_overlap();
    }
    assert!(split > 0, "the votes were split");
}

/// F1: paths that come and go, in one direction and in both, and processes that are started again.
#[test]
fn no_task_runs_twice_whatever_the_network_does() {
    let mut moves = 0;
    // A process that is started again has lost its copies of the state.
    let setup = Setup { on_lost_state: OnLostState::Restart, ..quorum(&FIVE) };
    for seed in 20..22 {
        let (mut world, mut runner, _) = World::owned(seed, 5, &setup);
        for round in 0..20 {
            let living = world.living();
            let mut pick = || living[world.rng.random_range(0..living.len())].clone();
            let (one, other) = (pick(), pick());
            match world.rng.random_range(0..8) {
                0 if one != runner => world.partition_one_way(&runner, &one),
                1 if one != runner => world.partition_one_way(&one, &runner),
                2 if one != other => world.partition_pair(&one, &other),
                3 | 4 => world.isolate(&runner),
                5 if round % 4 == 0 => {
                    world.crash(&one);
                    let node = FIVE.iter().find(|node| **node == one.node.as_str()).unwrap();
                    world.boot(node, setup.clone(), Disk::default());
                }
                _ => world.heal(),
            }
            let pause = MS * world.rng.random_range(1_000..20_000);
            world.run_for(pause);
            if let Some(now) = world.running("a").first().filter(|now| **now != runner) {
                (moves, runner) = (moves + 1, now.clone());
            }
            world.assert_no_overlap();
        }
        world.heal();
        world.run_for(S * 60);
        world.runner("a");
        world.assert_no_overlap();
    }
    assert!(moves > 3, "it moved {moves} times");
}

/// Rule 25: the message that the old owner has stopped was lost, and that owner is still alive.
#[test]
fn a_voter_that_missed_a_stop_still_votes_for_the_next_owner() {
    for seed in 0..8 {
        let (mut world, owner, others) = World::owned(seed, 5, &quorum(&FIVE[..3]));
        let is = |node: &'static str| move |session: &&SessionId| session.node.as_str() == node;
        let deaf = "n2";
        if owner.node.as_str() == deaf {
            continue;
        }
        world.blocked = Some(|_, to, message| {
            matches!(message, Message::Vote { .. }) && to.node.as_str() == "n2"
        });
        let target = others.iter().find(is("n3")).or(others.iter().find(is("n4"))).unwrap().clone();
        world.move_to(&owner, "a", &target.node);
        world.run_for(S * 5);
        world.blocked = None;
        world.run_for(S * 5);
        world.give(&owner, Event::Cordon(true));
        let lost = others.iter().find(|other| ["n0", "n1"].contains(&other.node.as_str())).unwrap();
        world.crash(lost);
        world.run_for(S * 60);
        world.runner("a");
        world.assert_no_overlap();
    }
}

/// S7: the old owner has lost the name, and only waits for its code to end.
#[test]
fn a_stalled_owner_that_cannot_stop_does_not_outbid_the_new_owner() {
    for seed in 0..8 {
        let (mut world, nodes) = World::cluster_of(seed, 3, &quorum(&FIVE[..3]));
        world.goal = 100_000;
        world.stuck.insert(name("a"));
        world.start(&nodes[0], "a");
        world.run_for(S * 2);
        let owner = world.runner("a");
        world.stuck.clear();
        world.pause(&owner, T * 2);
        world.run_for(T * 2 + S * 3);
        let taker = world.running("a").into_iter().find(|on| *on != owner);
        let taker = taker.expect("somebody has it");
        let yields = |notice: &Notice| matches!(notice, Notice::Conflict { .. });
        assert_eq!(world.count_notices(&taker, yields), 0, "seed {seed}");
    }
}

/// F2: a drain's budget does not extend the time in which an isolated node must stop.
#[test]
fn a_long_step_of_a_draining_node_is_dropped_when_the_node_is_isolated() {
    let (mut world, owner, others) = World::owned(3, 3, &quorum(&FIVE[..3]));
    others.iter().for_each(|node| world.give(node, Event::Cordon(true)));
    world.steps.insert(name("a"), S * 100);
    world.run_for(S);
    world.drain(&owner, S * 25);
    world.run_for(S);
    world.isolate(&owner);
    world.run_for(F + GRACE + S * 2);
    assert!(world.living().contains(&owner), "there was no need to end the process");
}

/// Rule 15: another process has taken over the data directory, and the task does not stop.
#[test]
fn a_replaced_process_whose_code_does_not_stop_is_ended() {
    let setup = Setup { durable: true, ..quorum(&FIVE[..3]) };
    for seed in 0.. {
        let (mut world, nodes) = World::cluster_of(seed, 4, &setup);
        world.goal = 100_000;
        world.stuck.insert(name("a"));
        world.start(&nodes[0], "a");
        world.run_for(S * 2);
        let owner = world.runner("a");
        if owner.node.as_str() != "n3" {
            continue;
        }
        world.stuck.clear();
        let disk = world.disk_of(&owner);
        world.boot("n3", setup.clone(), disk);
        world.run_for(GRACE + S * 2);
        return assert!(!world.living().contains(&owner));
    }
}

/// V6.
#[test]
fn a_node_without_its_quorum_does_not_claim_and_release_without_end() {
    let setup = Setup {
        mode: Mode::Available,
        kind_mode: Some(Mode::Quorum),
        kinds: vec![("count", 1), ("other", 1)],
        ..quorum(&FIVE)
    };
    let (mut world, nodes) = World::cluster_of(40, 5, &setup);
    world.run_for(T);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let owner = world.runner("a");
    let others: Vec<_> = nodes.into_iter().filter(|node| *node != owner).collect();
    world.split(&[owner.clone(), others[0].clone()], &others[1..]);
    world.run_for(T * 4);
    let released = |notice: &Notice| matches!(notice, Notice::Released { .. });
    assert!(world.count_notices(&owner, released) + world.count_notices(&others[0], released) <= 2);
}

/// Rule 24: a node without the kind can park the task for nodes that have it.
#[test]
fn a_task_in_quorum_is_parked_by_nodes_that_do_not_run_its_kind() {
    let keeper = Setup { mode: Mode::Available, kinds: vec![("other", 1)], ..quorum(&FIVE[..3]) };
    let kinds = vec![("count", 1)];
    let worker = Setup { kinds, kind_mode: Some(Mode::Quorum), ..keeper.clone() };
    let mut world = World::new(42);
    world.goal = 100_000;
    let nodes = ["n0", "n1", "n2"].map(|node| world.boot(node, keeper.clone(), Disk::default()));
    let runner = world.boot("runner", worker.clone(), Disk::default());
    world.run_for(T + S);
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    world.crash(&runner);
    world.run_for(T * 4);
    world.gossip_forgets(&runner);
    let able = world.boot("able", worker, Disk::default());
    world.run_for(T);
    assert_eq!(world.runner("a"), able);
}

/// Each mode fences only its own tasks.
#[test]
fn a_lost_quorum_does_not_hold_up_tasks_in_lonely() {
    let kinds = vec![("count", 1), ("other", 1)];
    let setup = Setup { kinds, kind_mode: Some(Mode::Lonely), ..quorum(&FIVE) };
    let (mut world, owner, others) = World::owned(41, 5, &setup);
    world.split(&[owner, others[0].clone()], &others[1..]);
    world.run_for(F + S * 2);
    let before = world.steps_done[&name("a")];
    world.run_for(S * 4);
    assert!(world.steps_done[&name("a")] > before + 10);
}

/// A voter can stop counting from one moment to the next. The task still gets its full time to stop.
#[test]
fn a_process_is_not_ended_before_its_code_has_had_its_time() {
    for seed in 0..8 {
        let (mut world, owner, others) = World::owned(seed, 3, &quorum(&FIVE[..3]));
        world.crash(&others[0]);
        world.run_for(T * 2);
        // As if a blocking closure took two seconds.
        world.ends_late = S * 2;
        world.partition_pair(&owner, &others[1]);
        let peer = world.nodes[&owner].machine.members().get(&others[1]).unwrap();
        let (last, version) = (peer.last_echoed_at.unwrap(), peer.header_version);
        world.run_for((last + F + MS).since(world.now));
        let (from, echoed) = (others[1].clone(), Some(world.now));
        let (state, watermark, released) = (NodeState::Up, 0, Vec::new());
        world.give(
            &owner,
            Event::Datagram { from, state, version, watermark, released, echoed_at: echoed },
        );
        world.heal();
        world.run_for(S * 4);
        assert!(world.living().contains(&owner), "seed {seed}");
    }
}

/// Voters that have just started give no votes, but `run` has already returned.
#[test]
fn a_run_that_waits_for_its_first_votes_outlives_a_restart_of_all_nodes() {
    let timing = Timing::of_mode(Mode::Quorum);
    let voters = vec!["n0", "n1", "n2"];
    let setup = Setup { mode: Mode::Quorum, voters, timing, durable: true, ..Setup::default() };
    for gently in [true, false] {
        let mut world = World::new(1);
        world.goal = 1_000_000;
        let nodes = ["n0", "n1", "n2"].map(|node| world.boot(node, setup.clone(), Disk::default()));
        world.run_for(S * 4);
        let call = world.start(&nodes[0], "a");
        world.run_for(S * 3);
        assert!(world.nodes[&nodes[0]].replies[&call].is_ok() && world.running("a").is_empty());
        if gently {
            nodes.iter().for_each(|node| world.drain(node, S * 5));
            world.run_for(S * 3);
        }
        nodes.iter().for_each(|node| world.crash(node));
        for node in &nodes {
            world.boot(node.node.as_str(), setup.clone(), world.disk_of(node));
        }
        world.run_for(S * 60);
        assert_eq!(world.running("a").len(), 1, "gently: {gently}");
    }
}
