//! Rule 20: commits that no peer acknowledges, although gossip works.

use std::time::Duration;

use super::world::{Disk, Fate, Fault, MS, Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{Event, Notice};
use crate::machine::OnLostState;
use crate::message::Message;
use crate::mode::Mode;

const S: Duration = Duration::from_secs(1);

fn carries_state(message: &Message) -> bool {
    matches!(message, Message::Checkpoint { .. } | Message::StateData { .. })
}

fn lose_states(world: &mut World) {
    world.blocked = Some(|_, _, message| carries_state(message));
}

/// Returns three nodes between which states vanish, and the owner of "a", which has run for a second.
fn black_hole(setup: &Setup) -> (World, SessionId) {
    let (mut world, nodes) = World::cluster_of(1, 3, setup);
    (world.goal, world.step) = (100_000, MS * 200);
    lose_states(&mut world);
    world.start(&nodes[0], "a");
    world.run_for(S);
    let owner = world.runner("a");
    (world, owner)
}

fn warnings(world: &World, node: &SessionId) -> usize {
    let is_it = |text: &str| text.starts_with("no other node has acknowledged");
    world.count_notices(node, |notice| matches!(notice, Notice::Warning(text) if is_it(text)))
}

fn reported(world: &World, node: &SessionId) -> usize {
    world.nodes[node].machine.all_unacknowledged().len()
}

#[track_caller]
fn assert_no_alarm(world: &World) {
    for node in world.nodes.keys() {
        assert_eq!(warnings(world, node), 0, "{node}");
    }
}

/// Returns the node on which "a" is parked for its lost state.
#[track_caller]
fn parked_on(world: &World) -> SessionId {
    assert_eq!(world.running("a"), []);
    let is_parked = |node: &SessionId| {
        let claim = world.claim_of(node, "a");
        claim.is_some_and(|it| it.state_lost && it.phase == Phase::Parked { until_resumed: true })
    };
    world.living().into_iter().find(is_parked).expect("it is parked")
}

/// Crashes the owner, and returns the step from which "a" resumes within 30 s.
fn resumes_after_crash(world: &mut World, owner: &SessionId) -> Option<u64> {
    let died = world.now;
    world.crash(owner);
    world.run_for(S * 30);
    world.since("a", died).first().map(|stretch| stretch.from_seq)
}

#[test]
fn unacknowledged_tasks_are_reported_once_and_until_a_peer_acknowledges() {
    let (mut world, owner) = black_hole(&Setup::default());
    for number in 0..8 {
        world.start(&owner, &format!("b{number}"));
    }
    world.run_for(S * 10);
    assert_no_alarm(&world);
    world.run_for(S * 3);
    let all = |world: &World| world.living().iter().map(|it| reported(world, it)).sum::<usize>();
    assert_eq!(all(&world), 9);
    let version = world.claim_of(&owner, "a").unwrap().version;
    world.run_for(S * 70);
    assert_eq!((all(&world), warnings(&world, &owner)), (9, 1));
    assert_eq!(world.claim_of(&owner, "a").unwrap().version, version, "no gossip per commit");
    world.blocked = None;
    world.run_for(S * 5);
    assert_eq!(all(&world), 0);
    assert!(resumes_after_crash(&mut world, &owner) > Some(400));
}

#[test]
fn a_task_that_has_committed_does_not_restart_after_a_crash() {
    for mode in [Mode::Available, Mode::Lonely] {
        let (mut world, owner) = black_hole(&Setup { mode, ..Setup::default() });
        world.run_for(S * 2);
        assert_eq!(resumes_after_crash(&mut world, &owner), None);
        let keeper = parked_on(&world);
        world.command(&keeper, "a", RunCommand::Run);
        world.run_until(S * 15, "`resume` gives the state up", |w| w.running("a").len() == 1);
    }
}

#[test]
fn a_resume_counts_also_if_another_node_claims_the_task_meanwhile() {
    for seed in 1..=20 {
        let (mut world, nodes) = World::cluster_of(seed, 4, &Setup::default());
        (world.goal, world.step) = (100_000, MS * 200);
        lose_states(&mut world);
        world.start(&nodes[0], "a");
        world.run_for(S * 3);
        let owner = world.runner("a");
        assert_eq!(resumes_after_crash(&mut world, &owner), None);
        let keeper = parked_on(&world);
        // The peers see from a header that the parked claim has ended, before they see the claim that replaces it.
        world.blocked = Some(|_, _, _| true);
        world.claims_take = S;
        world.command(&keeper, "a", RunCommand::Run);
        world.run_for(S * 2);
        (world.blocked, world.claims_take) = (None, Duration::ZERO);
        world.run_until(S * 30, "`resume` gives the state up", |w| w.running("a").len() == 1);
    }
}

#[test]
fn a_task_that_no_longer_commits_is_reported_too() {
    let (mut world, owner) = black_hole(&Setup::default());
    world.command(&owner, "a", RunCommand::Pause);
    world.run_for(S * 13);
    assert_eq!(reported(&world, &owner), 1);
    assert!(world.claim_of(&owner, "a").unwrap().checkpointed);
}

#[test]
fn a_task_does_not_silently_resume_from_a_state_of_long_ago() {
    let causes: [fn(&mut World); 3] = [
        lose_states,
        |world| world.blocked = Some(|_, _, _| true),
        |world| world.nodes.values_mut().for_each(|node| node.disk_full = true),
    ];
    for cause in causes {
        let (mut world, owner, _) = World::owned(2, 3, &Setup::default());
        cause(&mut world);
        world.run_for(S * 13);
        assert_eq!(reported(&world, &owner), 1);
        world.await_no_late_answers();
        assert_eq!(resumes_after_crash(&mut world, &owner), None);
        let keeper = parked_on(&world);
        let resumed = world.now;
        world.command(&keeper, "a", RunCommand::Run);
        world.run_for(S * 20);
        assert!(world.since("a", resumed)[0].from_seq > 30, "from the older checkpoint");
    }
}

#[test]
fn a_parked_task_resumes_when_its_node_returns_with_its_disk() {
    for heals in [true, false] {
        let setup = Setup { durable: true, ..Setup::default() };
        let (mut world, owner) = black_hole(&setup);
        world.run_for(S * 20);
        assert_eq!(resumes_after_crash(&mut world, &owner), None);
        let (returned, disk) = (world.now, world.disk_of(&owner));
        world.boot(owner.node.as_str(), Setup { seeds: true, ..setup }, disk);
        if !heals {
            world.run_for(S * 60);
        }
        world.blocked = None;
        world.run_for(S * 15);
        assert!(world.resumed_once("a", returned).from_seq >= 100);
    }
}

#[test]
fn a_parked_task_continues_when_its_owner_was_only_partitioned() {
    for mode in [Mode::Available, Mode::Lonely] {
        let (mut world, owner) = black_hole(&Setup { mode, ..Setup::default() });
        world.run_for(S * 20);
        let cut = world.now;
        world.isolate(&owner);
        world.run_for(S * 40);
        world.blocked = None;
        world.heal();
        world.run_for(S * 20);
        world.runner("a");
        assert!(world.since("a", cut).iter().all(|stretch| stretch.from_seq >= 100));
        world.assert_no_overlap();
    }
}

#[test]
fn a_drain_that_cannot_hand_over_says_so_and_the_task_is_parked() {
    for durable in [true, false] {
        let (mut world, owner) = black_hole(&Setup { durable, ..Setup::default() });
        world.drain(&owner, S * 10);
        world.run_until(S * 15, "drained", |world| world.nodes[&owner].drained.is_some());
        // The taker asks for the state meanwhile, and the answer vanishes too.
        world.run_for(S);
        let machine = &world.nodes[&owner].machine;
        assert!(machine.was_released_unacknowledged(&name("a")) && machine.unsaved().count() == 1);
        world.give(&owner, Event::Leave);
        world.run_for(MS * 10);
        assert_eq!(resumes_after_crash(&mut world, &owner), None);
        parked_on(&world);
    }
}

#[test]
fn a_released_state_counts_as_saved_once_its_taker_runs_it() {
    let (mut world, owner) = black_hole(&Setup::default());
    world.blocked = Some(|_, _, message| matches!(message, Message::Checkpoint { .. }));
    world.drain(&owner, S * 10);
    world.run_for(S * 15);
    assert_ne!(world.runner("a"), owner);
    assert_eq!(world.nodes[&owner].machine.unsaved().count(), 0);
}

#[test]
fn a_crash_in_the_first_steps_without_replicas_or_with_another_policy_parks_nothing() {
    let (mut world, owner) = black_hole(&Setup::default());
    assert_eq!(resumes_after_crash(&mut world, &owner), Some(0));

    let (mut world, owner) = black_hole(&Setup { replicas: 0, ..Setup::default() });
    world.run_for(S * 30);
    assert_eq!(resumes_after_crash(&mut world, &owner), Some(0));
    assert_no_alarm(&world);

    let restart = Setup { on_lost_state: OnLostState::Restart, ..Setup::default() };
    let (mut world, owner) = black_hole(&restart);
    world.run_for(S * 30);
    assert_eq!(resumes_after_crash(&mut world, &owner), Some(0));

    for on_lost_state in [OnLostState::Restart, OnLostState::UseOlder] {
        let setup = Setup { on_lost_state, ..Setup::default() };
        let (mut world, owner, _) = World::owned(2, 3, &setup);
        lose_states(&mut world);
        world.run_for(S * 30);
        assert!(resumes_after_crash(&mut world, &owner) > Some(30));
    }
}

#[test]
fn no_alarm_with_a_store_or_on_a_single_node() {
    let (mut world, _) = black_hole(&Setup::default().with_store());
    world.run_for(S * 30);
    assert_no_alarm(&world);

    let (mut world, owner, _) = World::owned(3, 1, &Setup::default());
    world.run_for(S * 30);
    world.boot("n1", Setup { seeds: true, ..Setup::default() }, Disk::default());
    world.run_for(S * 15);
    assert_no_alarm(&world);
    assert_eq!(world.claim_of(&owner, "a").unwrap().floor, None);
}

#[test]
fn no_alarm_for_a_large_state_in_transit_or_on_an_overloaded_node() {
    for (state_len, lag) in [(16 << 20, Duration::ZERO), (8, S)] {
        let (mut world, nodes) = World::cluster(4, 3);
        (world.goal, world.step, world.state_len) = (100_000, S * 15, state_len);
        let fault = Fault { matches: carries_state, fate: Fate::Late(S * 16), times: usize::MAX };
        world.faults.push(fault);
        nodes.iter().for_each(|node| world.give(node, Event::Lag(lag)));
        world.start(&nodes[0], "a");
        world.run_for(S * 40);
        assert_no_alarm(&world);
    }
}

#[test]
fn no_alarm_after_a_partition_a_stall_or_the_loss_of_the_replica() {
    let faults: [fn(&mut World, &SessionId); 3] = [
        |world, owner| world.isolate(owner),
        |world, owner| world.pause(owner, S * 30),
        |world, _| {
            let (_, replica, _) = world.roles("a");
            world.isolate(&replica);
        },
    ];
    for fault in faults {
        let (mut world, owner, _) = World::owned(5, 3, &Setup::one_replica());
        fault(&mut world, &owner);
        world.run_for(S * 30);
        world.heal();
        world.run_for(S * 15);
        assert_no_alarm(&world);
    }
}

#[test]
fn no_alarm_in_a_rolling_deploy() {
    let (mut world, _, _) = World::owned(6, 2, &Setup::default());
    for old in world.living() {
        world.drain(&old, S * 25);
        world.run_until(S * 30, "drained", |world| world.nodes[&old].drained.is_some());
        world.give(&old, Event::Leave);
        world.run_for(S);
        world.crash(&old);
        world.run_for(S * 15);
        world.boot(old.node.as_str(), Setup { seeds: true, ..Setup::default() }, Disk::default());
        world.run_for(S * 15);
    }
    assert_no_alarm(&world);
}
