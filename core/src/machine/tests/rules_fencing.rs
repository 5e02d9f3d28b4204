//! Self-fencing, in which an isolated node stops its tasks: Rules 3, 4, 5, 7, 11 and 15 to 17 in `lonely` and `quorum`.

use std::time::Duration;

use super::world::{Disk, MS, Setup, Stretch, World, name};
use crate::claim::Phase;
use crate::ids::SessionId;
use crate::interface::{CallError, Event, Notice};
use crate::message::Message;
use crate::mode::Mode;
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);
/// The presets'.
const F: Duration = Duration::from_secs(5);
const T: Duration = Duration::from_secs(10);

fn lonely() -> Setup {
    Setup { mode: Mode::Lonely, ..Setup::default() }
}

fn state(world: &World, node: &SessionId) -> NodeState {
    world.nodes[node].machine.state()
}

/// The last stretch of "a" on a session.
fn last(world: &World, on: &SessionId) -> Stretch {
    let of = |s: &&Stretch| s.name == name("a") && s.session == *on;
    world.stretches.iter().rfind(of).unwrap().clone()
}

/// Blocks a node's outgoing traffic if `out`, and otherwise its incoming traffic.
fn partition_one_way(world: &mut World, node: &SessionId, others: &[SessionId], out: bool) {
    for other in others {
        let (from, to) = if out { (node, other) } else { (other, node) };
        world.partition_one_way(from, to);
    }
}

/// Rules 4, 7 and 16, F4, A7.
#[test]
fn an_isolated_node_stops_its_tasks_and_rejoins_after_the_partition() {
    let (mut world, owner, others) = World::owned(1, 3, &lonely());
    let partitioned_at = world.now;
    world.isolate(&owner);
    world.run_for(F + S);
    assert!(world.running("a").is_empty(), "stopped at a step's end, F after the last echo");
    assert_eq!(state(&world, &owner), NodeState::Fenced);
    assert_eq!(world.count_notices(&owner, |n| *n == Notice::Fenced(Mode::Lonely)), 1);
    let refused = world.start(&owner, "b");
    world.run_for(T + S * 2);
    assert_eq!(world.nodes[&owner].replies[&refused], Err(CallError::NotReady));
    assert!(others.contains(&world.runner("a")), "it goes on elsewhere after T");
    world.run_for(S * 120);
    assert!(
        world.since("a", partitioned_at).iter().all(|s| s.session != owner),
        "however long it is alone"
    );
    world.heal();
    world.run_for(S * 5);
    assert_eq!(state(&world, &owner), NodeState::Up);
    assert_eq!(world.count_notices(&owner, |n| *n == Notice::Unfenced(Mode::Lonely)), 1);
    world.runner("a");
    world.assert_no_overlap();
    let joined = world.start(&owner, "b");
    world.run_for(S);
    assert!(world.nodes[&owner].replies[&joined].is_ok());
}

/// Rules 2 and 16. Otherwise the node would look alive forever, run nothing, and block the takeover of its tasks.
#[test]
fn a_node_that_receives_nothing_releases_its_stopped_tasks_in_its_datagrams() {
    let (mut world, owner, others) = World::owned(2, 3, &lonely());
    partition_one_way(&mut world, &owner, &others, false);
    world.run_for(F + S * 3);
    let taker = world.runner("a");
    assert!(others.contains(&taker), "taken when it was released, not after T");
    assert!(world.nodes[&taker].machine.members().get(&owner).unwrap().gone.is_none());
    world.assert_no_overlap();
}

/// Rule 16, V4: the state `Fencing` does not mean that any task has stopped.
#[test]
fn a_fencing_node_keeps_the_tasks_that_have_not_stopped() {
    let (mut world, owner, others) = World::owned(3, 3, &lonely());
    world.steps.insert(name("a"), S * 60);
    world.run_for(MS * 100);
    partition_one_way(&mut world, &owner, &others, false);
    world.run_for(F + S * 3);
    assert_eq!(state(&world, &owner), NodeState::Fencing);
    assert_eq!(world.runner("a"), owner, "its step has its grace");
    for other in &others {
        let claim = world.nodes[other].machine.view().get(&name("a"), &owner).unwrap();
        assert_eq!(claim.phase, Phase::Running);
    }
    // The step is dropped at F + S. Other nodes take over T after the node was last seen as a member.
    world.run_for(T);
    assert!(others.contains(&world.runner("a")));
    let stopped = last(&world, &owner).end.unwrap();
    assert!(world.since("a", stopped).iter().all(|s| s.session != owner));
}

/// Rule 16: an unreleased claim may be taken over F + S + ε after its node was first seen fencing.
#[test]
fn an_unstoppable_task_of_a_fencing_node_is_taken_over_after_its_deadline() {
    let timing = Timing { silence_floor: S * 60, stop_grace: S * 3, ..Timing::default() };
    let timing = Timing { boot_wait: S, state_wait: S * 2, ..timing };
    let setup = Setup { timing, known_dead: false, ..lonely() };
    let (mut world, owner, others) = World::owned(4, 3, &setup);
    world.stuck.insert(name("b"));
    world.start(&owner, "b");
    world.run_for(S * 2);
    let stuck = world.runner("b");
    let others: Vec<_> =
        [vec![owner], others].concat().into_iter().filter(|n| *n != stuck).collect();
    world.stuck.clear();
    let partitioned_at = world.now;
    partition_one_way(&mut world, &stuck, &others, false);
    world.run_until(S * 30, "another runs it", |w| w.running("b").len() == 2);
    let after = world.now.since(partitioned_at);
    assert!(after >= F + F + S * 3 + Timing::LAG - S && after < S * 17, "{after:?}");
}

/// In `lonely`, the duplicate window of a one-way partition is bounded. In `available`, it lasts as long as the
/// partition.
#[test]
fn the_overlap_during_a_one_way_partition_is_bounded_in_lonely() {
    for (mode, bounded) in [(Mode::Lonely, true), (Mode::Available, false)] {
        let setup = Setup { mode, ..Setup::default() };
        let (mut world, owner, others) = World::owned(5, 3, &setup);
        world.steps.insert(name("a"), S * 200);
        world.run_for(MS * 100);
        partition_one_way(&mut world, &owner, &others, true);
        world.run_for(S * 60);
        let overlap: Duration = world.overlaps().iter().map(|(_, _, overlap)| *overlap).sum();
        let bound = F + Timing::default().stop_grace + Timing::LAG - T;
        assert!(overlap > S, "the step takes longer than T: {overlap:?}");
        assert_eq!(overlap <= bound, bounded, "{mode}: {overlap:?}, at most {bound:?}");
    }
}

/// Rule 7: peers that have left do not count as missing.
#[test]
fn a_node_without_peers_does_not_fence_itself() {
    let (mut world, nodes) = World::cluster_of(6, 1, &lonely());
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S * 30);
    let first = world.runner("a");
    let second = world.boot("n1", Setup { seeds: true, ..lonely() }, Disk::default());
    world.run_for(S * 5);
    world.drain(&second, S * 5);
    world.run_for(S * 2);
    world.give(&second, Event::Leave);
    world.run_for(S * 2);
    world.crash(&second);
    world.run_for(S * 60);
    assert_eq!(world.runner("a"), first);
    assert_eq!(world.count_notices(&first, |n| matches!(n, Notice::Fenced(_))), 0);
}

/// Neither of two nodes can tell which one is isolated. Both stop, and one resumes the task after the partition.
#[test]
fn both_nodes_of_a_pair_stop_during_a_partition() {
    let (mut world, owner, others) = World::owned(7, 2, &lonely());
    world.run_for(T);
    let warned = |n: &Notice| matches!(n, Notice::Warning(text) if text.contains("lonely"));
    assert_eq!(world.count_notices(&owner, warned), 1, "which they are told of");
    world.isolate(&owner);
    world.run_for(S * 100);
    assert!(world.running("a").is_empty());
    let steps = last(&world, &owner).to_seq;
    world.heal();
    world.run_for(S * 10);
    let runner = world.runner("a");
    assert!(runner == owner || others.contains(&runner));
    assert!(last(&world, &runner).from_seq >= steps, "nothing that was kept is lost");
    world.assert_no_overlap();
}

/// The limit of `lonely`: groups of two or more nodes keep running.
#[test]
fn both_halves_of_a_cluster_continue_in_lonely() {
    let (mut world, owner, others) = World::owned(8, 4, &lonely());
    let (with, without) = others.split_at(1);
    world.split(&[owner, with[0].clone()], without);
    world.run_for(T * 2);
    assert_eq!(world.running("a").len(), 2);
    world.heal();
    world.run_for(S * 5);
    world.runner("a");
}

/// F5, A7: after a stall, a node first checks whether it must fence itself.
#[test]
fn a_node_that_stalled_beyond_the_fence_timeout_stops_before_its_next_step() {
    let (mut world, owner, _) = World::owned(9, 3, &lonely());
    let before = last(&world, &owner);
    world.pause(&owner, F + S);
    world.run_for(F);
    let steps = world.steps_done[&name("a")];
    world.run_for(S + MS * 20);
    assert_eq!(world.steps_done[&name("a")], steps);
    world.run_for(S * 5);
    assert_eq!(world.count_notices(&owner, |n| matches!(n, Notice::Fenced(_))), 1);
    let now = last(&world, &world.runner("a"));
    assert!(now.epoch > before.epoch, "claimed anew, not resumed");
    world.assert_no_overlap();
}

/// Rule 5 is for `available`: a firewall refuses as a dead process's kernel does.
#[test]
fn a_refusal_proves_no_death_in_lonely() {
    let kinds = vec![("count", 1), ("other", 1)];
    // `lonely` is either the mode of the whole node, or of one kind.
    let mixed = Setup { kinds, kind_mode: Some(Mode::Lonely), ..Setup::default() };
    for setup in [lonely(), mixed] {
        let (mut world, owner, _) = World::owned(10, 3, &setup);
        let died = world.now;
        world.crash(&owner);
        world.run_for(T - S);
        assert!(world.running("a").is_empty());
        world.run_for(S * 5);
        assert!(last(&world, &world.runner("a")).start.since(died) >= T - S / 2);
    }
}

#[test]
fn a_node_that_was_cordoned_while_isolated_stays_cordoned() {
    let (mut world, owner, _) = World::owned(14, 3, &lonely());
    world.isolate(&owner);
    world.run_for(F + S);
    world.give(&owner, Event::Cordon(true));
    world.heal();
    world.run_for(S * 3);
    assert_eq!(state(&world, &owner), NodeState::Cordoned);
}

/// A node that still runs other kinds must not look dead: only its stopped tasks are taken over.
#[test]
fn fencing_a_lonely_kind_leaves_the_tasks_of_other_kinds_running() {
    let kinds = vec![("count", 1), ("other", 1)];
    let setup = Setup { kinds, kind_mode: Some(Mode::Lonely), ..Setup::default() };
    let (mut world, owner, others) = World::owned(11, 3, &setup);
    let mut here = None;
    for i in 0..20 {
        let task = format!("other{i}");
        world.start_kind(&owner, &task, "other", false);
        world.run_for(MS * 200);
        if world.runner(&task) == owner {
            here = Some(task);
            break;
        }
    }
    let other = here.expect("one of them runs beside it");
    partition_one_way(&mut world, &owner, &others, false);
    let elsewhere = |w: &World| w.running("a").iter().any(|session| *session != owner);
    // The claimant still asks the old owner, and waits in vain for its answer.
    world.run_until(F + S * 8, "it goes on elsewhere", elsewhere);
    assert_eq!(state(&world, &owner), NodeState::Up);
    world.run_for(T * 2);
    assert_eq!(world.runner(&other), owner, "it is heard, and has not stopped");
    assert!(others.contains(&world.runner("a")), "and takes nothing of the kind back");
    world.heal();
    world.run_for(S * 5);
    assert_eq!(world.count_notices(&owner, |n| *n == Notice::Unfenced(Mode::Lonely)), 1);
    world.assert_no_overlap();
}

fn quorum() -> Setup {
    let voters = vec!["n0", "n1", "n2", "n3", "n4"];
    Setup { mode: Mode::Quorum, voters, timing: Timing::of_mode(Mode::Quorum), ..Setup::default() }
}

/// F2: a minority of any size stops by s* + F + S + ε, and the majority continues.
#[test]
fn a_minority_stops_its_tasks() {
    for minority in [true, false] {
        let (mut world, owner, others) = World::owned(12, 5, &quorum());
        world.steps.insert(name("a"), S * 200);
        world.run_for(MS * 100);
        let (with, without) = others.split_at(if minority { 1 } else { 2 });
        let side = [vec![owner.clone()], with.to_vec()].concat();
        let partitioned_at = world.now;
        world.split(&side, without);
        world.run_for(F + quorum().timing.stop_grace + Timing::LAG);
        let stopped = last(&world, &owner).end;
        assert_eq!(stopped.is_some(), minority, "{partitioned_at} {stopped:?}");
        assert_eq!(state(&world, &owner).is_fenced(), minority);
        for node in without {
            assert_eq!(state(&world, node).is_fenced(), !minority, "{node}");
        }
    }
}

/// Rule 15: an unstoppable task ends with its process, before any other node may start it.
#[test]
fn in_quorum_an_isolated_process_with_an_unstoppable_task_is_ended() {
    let (mut world, nodes) = World::cluster_of(13, 5, &quorum());
    world.stuck.insert(name("a"));
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let owner = world.runner("a");
    let partitioned_at: Time = world.now;
    world.isolate(&owner);
    let within = F + quorum().timing.stop_grace + Timing::LAG;
    world.run_until(within, "the process has ended", |w| !w.living().contains(&owner));
    assert!(world.now.since(partitioned_at) > F + quorum().timing.stop_grace - S);
    assert!(within < quorum().timing.silence_floor);
}

/// The task has stopped, and the target has not acknowledged its state yet.
#[test]
fn a_task_whose_node_is_fenced_in_the_middle_of_a_move_runs_again() {
    for seed in 0..4 {
        let (mut world, owner, _) = World::owned(seed, 3, &Setup { replicas: 1, ..lonely() });
        let (_, _, third) = world.roles("a");
        // A state of this size takes as long as F to send.
        (world.state_len, world.commit_every) = (5 << 20, 1000);
        world.run_for(MS * 100);
        world.blocked = Some(|_, _, message| matches!(message, Message::CheckpointReply { .. }));
        world.move_to(&owner, "a", &third.node);
        world.run_until(S * 3, "stopped", |w| w.running("a").is_empty());
        world.state_len = 8;
        world.isolate(&owner);
        world.run_for(S * 7);
        world.blocked = None;
        world.heal();
        world.run_for(S * 30);
        world.runner("a");
        world.assert_no_overlap();
    }
}

/// A drain's budget does not extend the time in which an isolated node must stop.
#[test]
fn a_drain_does_not_delay_the_fencing_of_an_isolated_node() {
    let (mut world, owner, _) = World::owned(15, 3, &lonely());
    world.steps.insert(name("a"), S * 100);
    world.run_for(MS * 100);
    world.isolate(&owner);
    world.run_for(S);
    world.drain(&owner, S * 60);
    world.run_for(S * 40);
    let overlap: Duration = world.overlaps().iter().map(|(.., overlap)| *overlap).sum();
    assert!(overlap <= F + Timing::default().stop_grace + Timing::LAG - T, "{overlap:?}");
}

/// Rules 20 and 24: a partition is no resume.
#[test]
fn fencing_does_not_start_a_task_that_waits_for_a_resume() {
    let (mut world, nodes) = World::cluster_of(44, 3, &lonely());
    world.unreadable.insert(name("a"));
    world.start(&nodes[0], "a");
    world.run_for(S * 5);
    let holder = world.owner(&nodes[0], "a").unwrap().session.clone();
    world.isolate(&holder);
    world.run_for(S * 7);
    assert_eq!(state(&world, &holder), NodeState::Fenced);
    world.heal();
    world.run_for(S * 10);
    assert_eq!(world.refused[&name("a")], 1);
}

#[test]
fn a_fenced_node_with_a_parked_task_drains_at_once_and_the_task_stays_parked() {
    let (mut world, nodes) = World::cluster_of(44, 3, &lonely());
    world.unreadable.insert(name("a"));
    world.start(&nodes[0], "a");
    world.run_for(S * 5);
    let holder = world.owner(&nodes[0], "a").unwrap().session.clone();
    world.isolate(&holder);
    world.run_for(S * 7);
    world.drain(&holder, S * 25);
    world.run_until(S * 3, "drained", |w| w.nodes[&holder].drained.is_some());
    world.heal();
    world.run_for(S * 10);
    assert_eq!(world.refused[&name("a")], 1);
}
