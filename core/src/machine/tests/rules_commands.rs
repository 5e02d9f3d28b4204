//! Commands for a run (pause, resume, cancel), and quarantine: Rules 23 and 26.

use std::time::Duration;

use uuid::Uuid;

use super::rules_claims::short;
use super::world::{Disk, Fate, Fault, MS, Setup, World, name};
use crate::claim::{DesiredState, Phase, RunCommand};
use crate::ids::{NodeId, RunId, SessionId};
use crate::interface::{Action, CallError, Event, Notice};
use crate::message::Message;
use crate::placement;

const S: Duration = Duration::from_secs(1);

/// Commands merge as a register: the highest version wins, but a cancel wins over everything.
#[test]
fn a_cancel_absorbs_whatever_comes_later() {
    let desired = |version, writer: &str, command| DesiredState {
        name: name("a"),
        run: RunId { number: 1, uuid: Uuid::from_u128(1) },
        version,
        writer: SessionId::new(NodeId::new(writer).unwrap(), Uuid::from_u128(1)),
        command,
        log: Default::default(),
        pauses: Default::default(),
        failure: None,
    };
    assert!(desired(2, "a", RunCommand::Run).replaces(&desired(1, "b", RunCommand::Pause)));
    assert!(
        desired(1, "b", RunCommand::Run).replaces(&desired(1, "a", RunCommand::Pause)),
        "the writer"
    );
    assert!(desired(1, "a", RunCommand::Cancel).replaces(&desired(9, "b", RunCommand::Run)));
    assert!(!desired(9, "b", RunCommand::Pause).replaces(&desired(1, "a", RunCommand::Cancel)));
    let mut other = desired(1, "a", RunCommand::Run);
    other.run.number = 2;
    assert!(other.replaces(&desired(9, "b", RunCommand::Cancel)), "of another run");
    let same = desired(1, "a", RunCommand::Pause);
    assert!(!same.replaces(&same));
}

/// A command that can have no effect fails, from the cancel until the run is forgotten.
#[test]
fn pausing_or_resuming_a_cancelled_run_fails() {
    let (mut world, nodes) = World::cluster(11, 3);
    // The task stops only at the end of its step, which is very long.
    world.step = S * 10_000;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let owner = world.runner("a");
    let others: Vec<_> = nodes.iter().filter(|node| **node != owner).collect();
    let run = world.owner(&owner, "a").unwrap().run;
    let first = world.command(others[0], "a", RunCommand::Cancel);
    world.run_for(MS * 10);
    assert_eq!(world.nodes[others[0]].replies[&first], Ok(run));
    world.run_for(MS * 100);
    for at in [others[0], others[1], &owner] {
        assert!(!world.owner(at, "a").unwrap().phase.is_terminal(), "it has not stopped yet");
        for command in [RunCommand::Run, RunCommand::Pause] {
            let call = world.command(at, "a", command);
            assert_eq!(world.nodes[at].replies[&call], Err(CallError::Cancelled), "{command:?}");
        }
        let again = world.command(at, "a", RunCommand::Cancel);
        world.run_for(MS * 10);
        assert_eq!(world.nodes[at].replies[&again], Ok(run), "it is what is wanted");
    }
}

#[test]
fn an_unreachable_owner_obeys_a_command_after_the_partition() {
    let (mut world, owner, others) = World::owned(1, 3, &Setup::default());
    let caller = &others[0];
    world.isolate(&owner);
    world.run_for(S * 3);
    world.command(caller, "a", RunCommand::Cancel);
    world.run_for(S);
    assert_eq!(world.runner("a"), owner);
    world.heal();
    world.run_for(S * 2);
    assert!(world.running("a").is_empty());
    assert_eq!(world.owner(caller, "a").unwrap().phase, Phase::Cancelled);
}

/// The name's home node publishes the command too, and the next owner obeys it.
#[test]
fn a_command_outlives_its_caller() {
    for command in [RunCommand::Pause, RunCommand::Cancel] {
        let (mut world, owner, others) = World::owned(2, 4, &Setup::default());
        let caller = &others[0];
        world.isolate(&owner);
        world.run_for(MS * 100);
        world.command(caller, "a", command);
        world.run_for(MS * 500);
        world.crash(caller);
        world.crash(&owner);
        let died = world.now;
        world.run_for(S * 20);
        assert!(world.since("a", died).is_empty(), "{command:?}");
        let ends_as = if command == RunCommand::Pause { Phase::Paused } else { Phase::Cancelled };
        for left in &others[1..] {
            assert_eq!(world.owner(left, "a").unwrap().phase, ends_as, "{command:?}");
        }
    }
}

/// A caller may exit as soon as it has its answer, as a script or a stopping service does.
#[test]
fn an_answered_command_outlives_the_node_that_gave_it() {
    for seed in 0..8 {
        let (mut world, owner, others) = World::owned(seed, 4, &Setup::default());
        let caller = &others[0];
        let lost = seed % 2 == 1;
        if lost {
            let is_order = |message: &Message| matches!(message, Message::Command { .. });
            world.faults.push(Fault { matches: is_order, fate: Fate::Lost, times: 1 });
        }
        let call = world.command(caller, "a", RunCommand::Cancel);
        assert_eq!(world.nodes[caller].replies.get(&call), None, "nobody else knows");
        world.run_until(S * 3, "answered", |w| w.nodes[caller].replies.contains_key(&call));
        world.crash(caller);
        world.run_for(S * 3);
        assert!(world.running("a").is_empty(), "seed {seed}");
        assert_eq!(world.owner(&owner, "a").unwrap().phase, Phase::Cancelled, "seed {seed}");
    }
}

/// A paused task stays paused when its owner drains or dies, and runs no step in between.
#[test]
fn a_paused_task_stays_paused_wherever_it_goes() {
    let (mut world, owner, others) = World::owned(3, 4, &Setup::default());
    let first = world.living()[0].clone();
    world.command(&first, "a", RunCommand::Pause);
    world.run_for(S);
    let (paused, steps) = (world.now, world.steps_done[&name("a")]);
    world.drain(&owner, S * 5);
    world.run_for(S * 3);
    let holder = world.owner(&others[0], "a").unwrap().clone();
    assert_ne!(holder.session, owner);
    assert_eq!(holder.phase, Phase::Paused);
    world.crash(&holder.session);
    world.run_for(S * 3);
    assert!(world.since("a", paused).is_empty());
    let at = others.iter().find(|node| **node != holder.session).unwrap();
    world.command(at, "a", RunCommand::Run);
    world.run_for(S * 2);
    assert_eq!(world.running("a").len(), 1);
    assert_eq!(world.since("a", paused)[0].from_seq, steps);
}

/// A task can be paused for weeks, so the next crash must not take its last copy.
#[test]
fn a_paused_task_keeps_as_many_copies_as_a_running_one_when_nodes_die() {
    const TASKS: usize = 16;
    let front = Setup { kinds: vec![("other", 1)], ..Setup::default() };
    for seed in 0..4 {
        let mut world = World::new(seed);
        let caller = world.boot("front", front.clone(), Disk::default());
        let mut workers = ["a", "b", "c"]
            .map(|node| world.boot(node, Setup::default(), Disk::default()))
            .to_vec();
        world.run_for(S * 3);
        world.goal = 100_000;
        let tasks: Vec<String> = (0..TASKS).map(|i| format!("t{i}")).collect();
        for task in &tasks {
            world.start(&caller, task);
        }
        world.run_for(S);
        for task in &tasks {
            world.command(&caller, task, RunCommand::Pause);
        }
        world.run_for(MS * 200);
        let paused = world.now;
        let done: Vec<u64> = tasks.iter().map(|task| world.steps_done[&name(task)]).collect();
        while let Some(worker) = workers.pop() {
            if !workers.is_empty() && seed % 2 == 1 {
                world.drain(&worker, S * 5);
                world.run_until(S * 8, "drained", |w| w.nodes[&worker].drained.is_some());
                world.give(&worker, Event::Leave);
                world.run_for(MS * 100);
            }
            world.crash(&worker);
            world.run_for(S * 2);
        }
        // Only the front end is left. It holds the tasks, and the next worker gets them.
        let worker = world.boot("d", Setup::default(), Disk::default());
        world.run_for(S * 15);
        for (task, done) in tasks.iter().zip(done) {
            assert!(world.since(task, paused).is_empty(), "{task} is paused");
            world.command(&caller, task, RunCommand::Run);
            world.run_for(S);
            let again = world.since(task, paused);
            assert_eq!(again.len(), 1, "seed {seed}, {task}");
            assert_eq!(
                (&again[0].session, again[0].from_seq),
                (&worker, done),
                "seed {seed}, {task}"
            );
        }
    }
}

/// Rule 28: a task whose process died in an isolated retry is quarantined. Only `resume` ends that, whichever nodes die
/// meanwhile.
#[test]
fn a_task_that_kills_its_nodes_is_quarantined_until_resumed() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(4, 7, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    world.poison.insert(name("a"));
    world.run_for(S * 20);
    let alive: Vec<_> = nodes.iter().filter(|n| world.nodes[*n].alive).cloned().collect();
    assert_eq!(alive.len(), 4, "the first owner and two takers died");
    let holder = world.owner(&alive[0], "a").unwrap().clone();
    assert_eq!(holder.phase, Phase::Quarantined, "{holder:?}");
    world.poison.clear();
    let quarantined = world.now;
    world.crash(&holder.session);
    world.run_for(S * 15);
    assert!(world.since("a", quarantined).is_empty(), "its keeper's death is no order");
    let left = alive.iter().find(|n| **n != holder.session).unwrap();
    assert_eq!(world.owner(left, "a").unwrap().phase, Phase::Quarantined);
    world.command(left, "a", RunCommand::Run);
    world.run_for(S * 3);
    assert_eq!(world.running("a").len(), 1);
}

/// Rule 26: the owner publishes that the task has made progress, so the count does not depend on what a later owner
/// finds.
#[test]
fn progress_clears_a_tasks_strikes() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(4, 6, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    world.poison.insert(name("a"));
    let strikes = |world: &World| {
        let alive = nodes.iter().find(|node| world.nodes[*node].alive).unwrap();
        world.owner(alive, "a").map_or(0, |claim| claim.strikes)
    };
    world.run_until(S * 20, "two strikes", |world| strikes(world) == 2);
    world.poison.clear();
    world.run_for(S * 6);
    assert_eq!((world.running("a").len(), strikes(&world)), (1, 0));
}

/// Rules 23 and 26: a command that is given while the task has no live owner is not lost.
#[test]
fn a_resume_outlives_the_owner_of_a_quarantined_task() {
    // The owner's death is known only after the failure timeout, so the command comes first.
    let setup = Setup { timing: short(), known_dead: false, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(4, 7, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    world.poison.insert(name("a"));
    world.run_for(S * 20);
    let alive: Vec<_> = nodes.iter().filter(|n| world.nodes[*n].alive).cloned().collect();
    let holder = world.owner(&alive[0], "a").unwrap().clone();
    assert_eq!(holder.phase, Phase::Quarantined, "{holder:?}");
    world.poison.clear();
    let left = alive.iter().find(|n| **n != holder.session).unwrap();
    world.crash(&holder.session);
    world.command(left, "a", RunCommand::Run);
    world.run_for(S * 8);
    assert_eq!(world.running("a").len(), 1, "{:?}", world.owner(left, "a"));
    world.assert_no_overlap();
}

/// Rule 26: a drain is no resume.
#[test]
fn quarantine_survives_a_drain() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(5, 7, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    world.poison.insert(name("a"));
    world.run_for(S * 20);
    world.poison.clear();
    let at = nodes.iter().find(|n| world.nodes[*n].alive).unwrap().clone();
    let holder = world.owner(&at, "a").unwrap().session.clone();
    let before = world.now;
    world.drain(&holder, S * 5);
    world.run_for(S * 5);
    let other = nodes.iter().find(|n| world.nodes[*n].alive && **n != holder).unwrap();
    assert_eq!(world.owner(other, "a").unwrap().phase, Phase::Quarantined);
    assert_ne!(world.owner(other, "a").unwrap().session, holder);
    assert!(world.since("a", before).is_empty());
}

/// Rule 26: deaths with progress between them do not add up, even if the new owner was no replica.
#[test]
fn a_task_that_makes_progress_is_never_quarantined() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(6, 3, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    for i in 0..5 {
        world.run_for(S * 2);
        let owner = world.runner("a");
        world.crash(&owner);
        world.boot(&format!("x{i}"), setup.clone(), Disk::default());
        world.run_for(S * 4);
    }
    assert_eq!(world.running("a").len(), 1);
    let quarantined = |n: &Notice| matches!(n, Notice::Quarantined { .. });
    assert!(world.nodes.keys().all(|n| world.count_notices(n, quarantined) == 0));
}

#[test]
fn a_cancel_ends_a_task_that_looks_for_its_state() {
    let setup = Setup { timing: short(), ..Setup::one_replica() };
    let (mut world, ..) = World::owned(7, 3, &setup);
    let (owner, replica, third) = world.roles("a");
    world.crash(&owner);
    world.crash(&replica);
    world.run_until(S * 10, "recovering", |w| {
        w.claim_of(&third, "a").is_some_and(|c| c.phase == Phase::Recovering)
    });
    world.command(&third, "a", RunCommand::Cancel);
    world.run_for(S);
    assert_eq!(world.owner(&third, "a").unwrap().phase, Phase::Cancelled);
}

/// The task tries one node after the other, with the same number of attempts on each, and does not return to the first.
#[test]
fn a_task_that_fails_again_and_again_is_tried_on_every_node() {
    let (mut world, nodes) = World::cluster(32, 3);
    world.step = S;
    world.start(&nodes[0], "a");
    world.run_for(MS * 100);
    let mut tried = world.running("a");
    for (failures, moves) in [(8, true), (16, true), (24, false)] {
        let owner = tried.last().cloned().unwrap();
        let epoch = world.claim_of(&owner, "a").unwrap().epoch;
        world.give(&owner, Event::Failing { name: name("a"), epoch, failures });
        // Steps end after a second, so a move shows only then.
        for _ in 0..if moves { 200 } else { 5 } {
            world.run_for(MS * 10);
            let now = world.running("a").first().filter(|now| **now != owner).cloned();
            if let Some(now) = now {
                tried.push(now);
                break;
            }
        }
        assert_eq!(tried.last() != Some(&owner), moves, "after {failures} attempts: {tried:?}");
    }
    tried.sort();
    tried.dedup();
    assert_eq!(tried.len(), 3, "{tried:?}");
}

/// Rule 26: a commit resets the count, even if the next owner dies before it resumes the task.
#[test]
fn deaths_before_a_commit_are_not_counted_after_it() {
    let setup = Setup::default();
    for seed in 0..4 {
        let (mut world, nodes) = World::cluster_of(seed, 7, &setup);
        world.goal = 100_000;
        world.step = S * 10_000;
        world.start(&nodes[0], "a");
        world.run_for(S);
        for step in [S * 10_000, MS * 10] {
            let owner = world.runner("a");
            world.step = step;
            world.crash(&owner);
            world.run_for(S * 3);
        }
        assert!(world.steps_done[&name("a")] > 10, "it goes on after two deaths");
        world.reads_take = S * 2;
        let owner = world.runner("a");
        world.crash(&owner);
        world.run_for(S);
        let at = nodes.iter().find(|node| world.nodes[*node].alive).unwrap();
        let taker = world.owner(at, "a").unwrap().session.clone();
        assert!(taker != owner && world.running("a").is_empty(), "it reads the state");
        world.crash(&taker);
        world.run_for(S * 8);
        let at = nodes.iter().find(|node| world.nodes[*node].alive).unwrap();
        assert_eq!(world.owner(at, "a").unwrap().phase, Phase::Running, "seed {seed}");
    }
}

/// Rules 23 and 26.
#[test]
fn an_earlier_resume_does_not_end_a_quarantine() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(9, 7, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    world.command(&nodes[0], "a", RunCommand::Pause);
    world.run_for(S);
    world.command(&nodes[0], "a", RunCommand::Run);
    world.run_for(S);
    assert_eq!(world.running("a").len(), 1);
    world.poison.insert(name("a"));
    world.run_for(S * 20);
    let alive: Vec<_> = nodes.iter().filter(|n| world.nodes[*n].alive).cloned().collect();
    assert_eq!(alive.len(), 4, "it goes on killing nodes");
    world.poison.clear();
    let quarantined = world.now;
    world.run_for(S * 15);
    assert!(world.since("a", quarantined).is_empty());
    assert_eq!(world.owner(&alive[0], "a").unwrap().phase, Phase::Quarantined);
    world.command(&alive[0], "a", RunCommand::Run);
    world.run_for(S * 3);
    assert_eq!(world.running("a").len(), 1, "and one from since then does");
}

/// Rules 20 and 23.
#[test]
fn an_earlier_resume_does_not_accept_a_later_loss_of_state() {
    let setup = Setup { durable: true, timing: short(), ..Setup::one_replica() };
    let (mut world, nodes) = World::cluster_of(10, 3, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    for command in [RunCommand::Pause, RunCommand::Run] {
        world.command(&nodes[0], "a", command);
        world.run_for(S);
    }
    let (_, _, third) = world.roles("a");
    let died = world.now;
    nodes.iter().filter(|node| **node != third).for_each(|node| world.crash(node));
    world.run_for(S * 20);
    assert!(world.since("a", died).is_empty());
    let parked = Phase::Parked { until_resumed: true };
    assert_eq!(world.claim_of(&third, "a").unwrap().phase, parked);
    let lost = |notice: &Notice| matches!(notice, Notice::StateLost { .. });
    assert_eq!(world.count_notices(&third, lost), 1, "it looks again and again");
}

/// Rule 23: no step begins after the command, even if it arrives during the search for the state.
#[test]
fn a_task_that_is_paused_while_its_state_is_read_does_not_start() {
    let (mut world, owner, others) = World::owned(31, 3, &Setup::default());
    world.reads_take = S * 4;
    let died = world.now;
    world.crash(&owner);
    world.run_for(S * 2);
    let other = &others[0];
    assert_ne!(world.owner(other, "a").unwrap().session, owner, "it is taken over");
    world.command(other, "a", RunCommand::Pause);
    world.run_for(S * 8);
    assert!(world.since("a", died).is_empty(), "{:?}", world.since("a", died));
    assert_eq!(world.owner(other, "a").unwrap().phase, Phase::Paused);
    world.command(other, "a", RunCommand::Run);
    world.run_for(S * 8);
    let again = world.since("a", died);
    assert!(again.len() == 1 && again[0].from_seq > 10, "and goes on from its state: {again:?}");
}

/// Rule 23: a takeover keeps a task paused. The new owner looks for the state at the takeover and again at the resume,
/// and reports the loss only at the resume.
#[test]
fn a_paused_task_stays_paused_when_its_state_is_lost() {
    let (mut world, ..) = World::owned(32, 3, &Setup::one_replica());
    let (owner, replica, third) = world.roles("a");
    world.command(&third, "a", RunCommand::Pause);
    world.run_for(S);
    assert_eq!(world.owner(&third, "a").unwrap().phase, Phase::Paused);
    world.crash(&owner);
    world.crash(&replica);
    world.run_for(S * 120);
    let kept = world.owner(&third, "a").unwrap();
    assert_eq!((&kept.session, &kept.phase), (&third, &Phase::Paused));
    let lost = |n: &Notice| matches!(n, Notice::StateLost { .. });
    assert_eq!(world.count_notices(&third, lost), 0);
    world.command(&third, "a", RunCommand::Run);
    world.run_for(S * 20);
    assert_eq!(world.count_notices(&third, lost), 1);
}

/// Of the nodes that learn of a command, only the name's home node republishes it.
#[test]
fn a_command_is_republished_by_the_home_of_its_name() {
    let (mut world, nodes) = World::cluster(33, 1);
    let owner = nodes[0].clone();
    let other = Setup { kinds: vec![("other", 1)], ..Setup::default() };
    for node in ["n1", "n2", "n3"] {
        world.boot(node, other.clone(), Disk::default());
    }
    world.run_for(S * 3);
    world.goal = 100_000;
    world.start(&owner, "a");
    world.run_for(S * 2);
    let desired = DesiredState {
        name: name("a"),
        run: world.claim_of(&owner, "a").unwrap().run,
        version: 1,
        writer: SessionId::new(NodeId::new("caller").unwrap(), Uuid::from_u128(1)),
        command: RunCommand::Pause,
        log: Default::default(),
        pauses: Default::default(),
        failure: None,
    };
    let live: Vec<SessionId> = world.living();
    let home = placement::rendezvous(&name("a"), live.iter())[0].clone();
    assert_ne!(home, owner);
    for node in &live {
        let mut machine = world.nodes[node].machine.clone();
        let states = vec![desired.clone()];
        machine.handle(world.clock(), Event::DesiredStates { states });
        let mut actions = std::iter::from_fn(|| machine.poll());
        let published = actions.any(|action| matches!(action, Action::PublishDesired(_)));
        assert_eq!(published, *node == home, "{node}, the home is {home}");
    }
}

/// Nobody can retract what a node leaves behind. An old pause would stop the run once the others have forgotten its resume.
#[test]
fn a_node_that_has_published_a_pause_also_publishes_the_resume_of_another_node() {
    let (mut world, owner, _, others) = (0..20).find_map(home_elsewhere).unwrap();
    answer(&mut world, &others[0], RunCommand::Pause).unwrap();
    answer(&mut world, &owner, RunCommand::Run).unwrap();
    world.run_for(S * 3);
    assert_eq!(world.published_command(&others[0], "a"), Some(RunCommand::Run));
}

/// The later of two commands wins, even if its caller did not know of the first.
#[test]
fn a_resume_right_after_a_pause_through_another_node_is_obeyed() {
    for seed in 0..4 {
        for (first, later) in [(2, 0), (2, 1), (1, 0), (0, 1), (0, 2), (1, 2)] {
            let (mut world, _, others) = World::owned(seed, 4, &Setup::default());
            world.command(&others[first], "a", RunCommand::Pause);
            world.run_for(MS);
            world.command(&others[later], "a", RunCommand::Run);
            world.run_for(S * 5);
            assert_eq!(world.running("a").len(), 1, "seed {seed}: {first}, then {later}");
        }
    }
}

/// That replica got its copy after the pause.
#[test]
fn a_paused_task_stays_paused_when_only_a_later_replica_is_back() {
    let durable = || Setup { durable: true, ..Setup::default() };
    for seed in 0..8 {
        let (mut world, owner, _) = World::owned(seed, 4, &durable());
        let (_, replica, _) = world.roles("a");
        world.command(&owner, "a", RunCommand::Pause);
        world.run_for(S);
        world.crash(&replica);
        world.run_for(S * 4);
        let left = world.living();
        left.iter().for_each(|node| world.crash(node));
        let stopped = world.now;
        for node in left.iter().filter(|node| **node != owner) {
            let disk = world.disk_of(node);
            world.boot(node.node.as_str(), durable(), disk);
        }
        world.run_for(S * 60);
        assert!(world.since("a", stopped).is_empty(), "seed {seed}");
    }
}

/// Gossip forgets a dead node, together with everything that only this node had published.
#[test]
fn a_pause_outlives_the_node_that_gave_it() {
    for seed in 0..4 {
        let mut world = World::new(seed);
        let front = || Setup { kinds: vec![("other", 1)], ..Setup::default() };
        let worker = world.boot("w0", Setup::default(), Disk::default());
        let fronts = ["f0", "f1"].map(|node| world.boot(node, front(), Disk::default()));
        world.run_for(S * 12);
        world.goal = 100_000;
        let tasks = ["a", "b", "c", "d", "e", "f", "g", "h"];
        for task in tasks {
            world.start(&worker, task);
        }
        world.run_for(S * 2);
        for task in tasks {
            world.command(&fronts[0], task, RunCommand::Pause);
        }
        world.run_for(S * 2);
        for front in &fronts {
            world.crash(front);
            world.gossip_forgets(front);
        }
        world.boot("w1", Setup::default(), Disk::default());
        world.run_for(S * 5);
        world.crash(&worker);
        world.run_for(S * 30);
        for task in tasks {
            assert!(world.running(task).is_empty(), "seed {seed}: {task}");
        }
    }
}

#[test]
fn of_three_quick_commands_the_last_one_counts() {
    for seed in 0..4 {
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let (mut world, _, others) = World::owned(seed, 4, &Setup::default());
            for (node, command) in
                order.into_iter().zip([RunCommand::Pause, RunCommand::Run, RunCommand::Pause])
            {
                world.command(&others[node], "a", command);
                world.run_for(MS / 2);
            }
            world.run_for(S * 5);
            assert!(world.running("a").is_empty(), "seed {seed}: {order:?}");
        }
    }
}

/// Returns a cluster in which the home of "a" is not its owner, with the owner, the home and the other first nodes.
fn home_elsewhere(seed: u64) -> Option<(World, SessionId, SessionId, Vec<SessionId>)> {
    let (mut world, owner, others) = World::owned(seed, 3, &Setup::default());
    for node in ["x", "y", "z"] {
        world.boot(node, Setup::default(), Disk::default());
    }
    world.run_for(S * 5);
    let home = placement::rendezvous(&name("a"), world.nodes.keys())[0].clone();
    let others = others.into_iter().filter(|node| *node != home).collect();
    (home != owner && world.runner("a") == owner).then_some((world, owner, home, others))
}

/// Only the owner can order two commands, because the copy for the name's home node may be delayed.
#[test]
fn a_pause_that_reaches_the_home_late_does_not_undo_the_resume_after_it() {
    let mut tried = 0;
    for (mut world, owner, home, others) in (0..12).filter_map(home_elsewhere) {
        tried += 1;
        let first = &others[0];
        world.command(first, "a", RunCommand::Pause);
        world.run_for(S * 2);
        let desired = world.nodes[first].machine.at("a").command.as_deref().unwrap().clone();
        world.command(&owner, "a", RunCommand::Run);
        world.run_for(S * 2);
        world.give(
            &home,
            Event::Message { from: first.clone(), message: Message::Command { desired } },
        );
        world.run_for(S * 5);
        assert_eq!(world.running("a").len(), 1);
    }
    assert!(tried > 2, "{tried}");
}

/// A caller that missed the previous command and cannot reach the owner repeats its own with a higher version.
#[test]
fn a_command_that_only_the_home_received_wins_over_an_earlier_one() {
    let mut tried = 0;
    for (mut world, owner, _, others) in (0..12).filter_map(home_elsewhere) {
        tried += 1;
        let (first, later) = (&others[0], &others[1]);
        world.blocked = Some(|_, _, m| matches!(m, Message::CommandReply { .. }));
        for order in [RunCommand::Run, RunCommand::Pause, RunCommand::Run] {
            world.command(first, "a", order);
            world.run_for(MS * 3);
        }
        world.blocked = None;
        world.partition_pair(later, &owner);
        world
            .nodes
            .get_mut(later)
            .unwrap()
            .machine
            .update(&name("a"), |task, _| task.command = None);
        world.command(later, "a", RunCommand::Pause);
        world.run_for(S * 8);
        assert!(world.running("a").is_empty());
    }
    assert!(tried > 2, "{tried}");
}

/// Gives a command, and returns its answer.
fn answer(world: &mut World, at: &SessionId, command: RunCommand) -> Result<RunId, CallError> {
    let call = world.command(at, "a", command);
    world.run_until(S * 40, "answered", |world| world.nodes[at].replies.contains_key(&call));
    world.nodes[at].replies[&call].clone()
}

#[test]
fn a_repeated_command_does_not_undo_the_next_one() {
    let (mut world, owner, others) = World::owned(1, 3, &Setup::default());
    answer(&mut world, &others[0], RunCommand::Pause).unwrap();
    let desired = world.nodes[&others[0]].machine.at("a").command.as_deref().unwrap().clone();
    answer(&mut world, &others[1], RunCommand::Run).unwrap();
    let message = Message::Command { desired };
    world.give(&owner, Event::Message { from: others[0].clone(), message });
    world.run_for(S * 5);
    assert_eq!(world.running("a").len(), 1);
}

#[test]
fn a_command_that_its_owner_confirmed_survives_that_owners_crash_without_a_further_step() {
    for (seed, command) in (0..6).zip([RunCommand::Pause, RunCommand::Cancel].into_iter().cycle()) {
        let (mut world, owner, others) = World::owned(seed, 4, &Setup::default());
        world.step = S * 10_000;
        world.run_for(S);
        answer(&mut world, &owner, command).unwrap();
        world.crash(&owner);
        let died = world.now;
        world.run_for(S * 20);
        assert!(world.since("a", died).is_empty(), "seed {seed}");
        let phase = if command == RunCommand::Pause { Phase::Paused } else { Phase::Cancelled };
        assert_eq!(world.owner(&others[0], "a").unwrap().phase, phase, "seed {seed}");
    }
}

#[test]
fn a_command_that_the_owner_does_not_acknowledge_times_out() {
    let (mut world, _, others) = World::owned(1, 3, &Setup::default());
    world.blocked = Some(|_, _, message| matches!(message, Message::Command { .. }));
    assert_eq!(answer(&mut world, &others[0], RunCommand::Pause), Err(CallError::Unconfirmed));
}

#[test]
fn a_command_for_an_unreachable_owner_is_confirmed_by_the_next_owner() {
    let (mut world, owner, others) = World::owned(1, 3, &Setup::default());
    world.isolate(&owner);
    answer(&mut world, &others[0], RunCommand::Pause).unwrap();
    assert_ne!(world.owner(&others[0], "a").unwrap().session, owner);
    world.run_for(S);
    assert_eq!(world.running("a"), [owner]);
}

#[test]
fn no_step_begins_after_a_command_that_was_confirmed_during_a_handover() {
    for delay in 0..40 {
        let (mut world, owner, others) = World::owned(2, 4, &Setup::default());
        world.drain(&owner, S * 5);
        world.run_for(MS / 2 * delay);
        let caller = &others[delay as usize % others.len()];
        answer(&mut world, caller, RunCommand::Pause).unwrap();
        let confirmed = world.now + MS / 1000;
        world.run_for(MS * 50);
        assert!(world.since("a", confirmed).is_empty() && world.running("a").is_empty(), "{delay}");
    }
}

#[test]
fn a_node_without_peers_confirms_a_command_once_its_disk_has_it() {
    let (mut world, nodes) = World::cluster_of(3, 1, &Setup { durable: true, ..Setup::default() });
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    let mut machine = world.nodes[&nodes[0]].machine.clone();
    let command =
        Event::Command { call: 99, name: name("a"), run: None, command: RunCommand::Pause };
    for (event, is_answered) in [(command, false), (Event::StoredRun { name: name("a") }, true)] {
        machine.handle(world.clock(), event);
        let mut actions = std::iter::from_fn(|| machine.poll());
        assert_eq!(actions.any(|it| matches!(it, Action::Reply { call: 99, .. })), is_answered);
    }
}

#[test]
fn a_pause_that_reaches_the_target_of_a_move_late_does_not_undo_the_resume_after_it() {
    let (mut world, owner, others) = World::owned(1, 3, &Setup::default());
    let target = &others[0];
    answer(&mut world, &owner, RunCommand::Pause).unwrap();
    let desired = world.nodes[&owner].machine.at("a").command.as_deref().unwrap().clone();
    answer(&mut world, target, RunCommand::Run).unwrap();
    world.run_for(S);
    world.move_to(&owner, "a", &target.node);
    let deadline = world.now + S;
    while !world.claim_of(target, "a").is_some_and(|it| matches!(it.phase, Phase::Incoming { .. }))
    {
        assert!(world.now < deadline);
        world.run_for(MS / 10);
    }
    world.give(target, Event::Message { from: owner, message: Message::Command { desired } });
    world.run_for(S * 5);
    assert_eq!(world.running("a").len(), 1);
}

#[test]
fn task_that_arrived_paused_may_take_the_row_from_its_source_when_resumed() {
    let setup = Setup { has_store: true, mode: crate::mode::Mode::External, ..Setup::default() };
    let (mut world, source, others) = World::owned(7, 2, &setup);
    let target = &others[0];
    world.goal = 100_000;
    world.move_to(&source, "a", &target.node);
    let is_decided = |world: &World| {
        world.claim_of(&source, "a").is_some_and(|it| matches!(it.phase, Phase::Transferred { .. }))
    };
    let deadline = world.now + S * 5;
    while !is_decided(&world) && world.now < deadline {
        world.run_for(MS / 20);
    }
    world.command(target, "a", RunCommand::Pause);
    world.run_for(S * 25);
    assert!(world.nodes[target].machine.claim_of(&source, &name("a")).is_none());
    // After its first loop, the target has had the row itself.
    for expected in [Some(&source), None] {
        world.command(target, "a", RunCommand::Run);
        world.run_for(S * 2);
        let own = world.nodes[target].machine.own_task(&name("a")).unwrap();
        assert_eq!((&own.claim().phase, own.stopped_predecessor()), (&Phase::Running, expected));
        world.command(target, "a", RunCommand::Pause);
        world.run_for(S * 2);
    }
}
