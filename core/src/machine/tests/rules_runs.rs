//! Runs of one name: how they are joined, replaced and released (Rule 8).

use std::time::Duration;

use bytes::Bytes;

use super::rules_claims::{claim, publish, run, session, short};
use super::world::{Disk, MS, Setup, World, name};
use crate::claim::{Claim, DesiredState, Phase, RunCommand, Spec};
use crate::ids::SessionId;
use crate::interface::{CallError, Event, Notice, Outcome};
use crate::machine::activity::{Activity, StopReason};
use crate::message::{Answer, Message, NameHistory, Verdict};
use crate::record::NodeState;
use crate::view::View;

const S: Duration = Duration::from_secs(1);

/// A released run, such as one that began during a partition, does not hide a live run from lookups, even if no node is
/// left to retract it.
#[test]
fn a_released_run_hides_no_live_run() {
    let owner = |phase| {
        let mut view = View::default();
        view.merge(claim("a", run(1, 2), 4, "b", phase));
        view.merge(claim("a", run(1, 1), 9, "a", Phase::Released));
        view.owner(&name("a")).unwrap().session.clone()
    };
    for phase in [Phase::Running, Phase::Paused, Phase::Recovering] {
        assert_eq!(owner(phase), session("b"));
    }
    // An unsettled or superseded claim is no live run.
    for phase in [Phase::Claimed, Phase::Superseded] {
        assert_eq!(owner(phase), session("a"));
    }
}

/// Two nodes that cannot reach each other start the same job. Once one run has ended, it hides the other run, unless
/// that one has a checkpoint or another number.
#[test]
fn an_end_hides_a_run_of_its_number_that_was_released_before_it_began() {
    let owner = |number, checkpointed| {
        let mut view = View::default();
        view.merge(claim("a", run(1, 2), 4, "b", Phase::Finished));
        let released = claim("a", run(number, 1), 9, "a", Phase::Released);
        view.merge(Claim { checkpointed, ..released });
        view.owner(&name("a")).unwrap().session.clone()
    };
    assert_eq!(owner(1, false), session("b"));
    assert_eq!(owner(1, true), session("a"));
    assert_eq!(owner(2, false), session("a"));
}

/// This holds whether the claimant knows the end, or only learns of it from an answer.
#[test]
fn an_ended_job_is_not_repeated_for_a_released_run_of_the_same_number() {
    for known in [true, false] {
        let (mut world, nodes) = World::cluster_of(8, 4, &Setup::one_replica());
        world.goal = 5;
        world.start(&nodes[0], "a");
        world.run_for(S * 3);
        let end = world.owner(&nodes[0], "a").unwrap().clone();
        assert_eq!(end.phase, Phase::Finished);
        let of = run(end.run.number, 0);
        let (number, epoch) = (1_000, end.epoch.next());
        let released = Claim { number, epoch, ..claim("a", of, 0, "gone", Phase::Released) };
        assert!(released.outranks(&end));
        let spec = world.nodes[&end.session].machine.spec(&name("a")).unwrap().clone();
        let taker = nodes.iter().find(|node| **node != end.session).unwrap();
        if !known {
            // The claimant knows only the released run.
            let changes = vec![(name("a"), None)];
            world.give(taker, Event::Claims { of: end.session.clone(), changes });
        }
        world.give(taker, Event::Specs { specs: vec![Spec { run: of, ..spec }] });
        publish(&mut world, std::slice::from_ref(taker), &released);
        world.run_for(S * 20);
        assert_eq!(world.finished[&name("a")].len(), 1, "known: {known}");
        assert_eq!(world.stretches.iter().filter(|s| s.run == of).count(), 0);
        assert_eq!(world.owner(taker, "a").map(|owner| owner.run), Some(end.run));
    }
}

/// Rule 8: numbers ascend over tombstones; `run` returns what is retained, `rerun` starts another.
#[test]
fn a_rerun_is_numbered_above_the_ended_run() {
    let (mut world, nodes) = World::cluster(1, 3);
    world.goal = 5;
    let first = world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let joined = world.start(&nodes[1], "a");
    world.run_for(S);
    let again = world.start_kind(&nodes[2], "a", "count", true);
    world.run_for(S * 2);
    let reply = |node: usize, call| world.nodes[&nodes[node]].replies[&call].clone().unwrap();
    assert_eq!(reply(0, first), reply(1, joined));
    assert_eq!(reply(0, first).number, 1);
    assert_eq!(reply(2, again).number, 2);
    assert_eq!(world.finished[&name("a")].len(), 2);
}

/// Rule 8: a superseded run implies that another run won, whose claim gossip may bring later. A call in between joins
/// the winner, and starts no new run.
#[test]
fn a_call_that_knows_only_a_superseded_run_waits_for_the_winning_run() {
    let (mut world, nodes) = World::cluster(41, 3);
    world.goal = 100_000;
    let (at, loser, winner) = (&nodes[0], &nodes[1], &nodes[2]);
    let of = |uuid, who: &SessionId, phase| Claim {
        session: who.clone(),
        ..claim("a", run(1, uuid), 1_700_000_000, "any", phase)
    };
    let told = |who: &SessionId, claim: Claim| Event::Claims {
        of: who.clone(),
        changes: vec![(name("a"), Some(claim))],
    };
    world.give(at, told(loser, of(9, loser, Phase::Superseded)));
    let call = world.start(at, "a");
    world.run_for(MS * 300);
    assert_eq!(world.nodes[at].replies.get(&call), None, "there is a run, which is not known yet");
    world.give(at, told(winner, of(5, winner, Phase::Running)));
    world.run_for(MS * 300);
    assert_eq!(world.nodes[at].replies.get(&call), Some(&Ok(run(1, 5))));
    assert!(world.stretches.is_empty(), "nothing was started");
}

/// A dead node's claim of an old run is irrelevant once the name has a newer run, even an unsettled one.
#[test]
fn a_call_does_not_join_a_dead_nodes_run_that_newer_runs_followed() {
    let (mut world, nodes) = World::cluster(43, 4);
    world.goal = 100_000;
    let (at, dead, alive) = (&nodes[0], &nodes[1], &nodes[2]);
    let of = |number, who: &SessionId, phase| Claim {
        session: who.clone(),
        ..claim("a", run(number, 7), 1_700_000_000 + number, "any", phase)
    };
    for old in [Phase::Running, Phase::Finished] {
        publish(&mut world, &nodes[..1], &of(33, dead, old));
    }
    world.crash(dead);
    world.run_for(S);
    publish(&mut world, &nodes[..1], &of(45, alive, Phase::Claimed));
    for again in [false, true] {
        let call = world.start_kind(at, "a", "count", again);
        world.run_for(S * 5);
        if let Some(Ok(joined)) = world.nodes[at].replies.get(&call) {
            assert!(joined.number >= 45, "{joined}");
        }
    }
}

/// If the winning run's claim never arrives, the call starts another run.
#[test]
fn a_call_waits_for_the_winning_run_no_longer_than_gossip_takes() {
    let (mut world, nodes) = World::cluster(42, 3);
    world.goal = 100_000;
    let ghost = Claim {
        session: nodes[1].clone(),
        ..claim("a", run(1, 9), 1_700_000_000, "any", Phase::Superseded)
    };
    let changes = vec![(name("a"), Some(ghost))];
    world.give(&nodes[0], Event::Claims { of: nodes[1].clone(), changes });
    let call = world.start(&nodes[0], "a");
    world.run_for(S * 5);
    let Some(Ok(started)) = world.nodes[&nodes[0]].replies.get(&call) else {
        panic!("{:?}", world.nodes[&nodes[0]].replies.get(&call));
    };
    assert_ne!(*started, run(1, 9));
    assert_eq!(world.running("a").len(), 1);
}

/// Rule 8: of two runs of one name, the older continues. The other ends as `Superseded`, with an event, and its
/// checkpoint is kept for the retention.
#[test]
fn of_two_runs_of_one_name_one_ends_superseded() {
    let setup = Setup { timing: short(), ..Setup::default() }.without_majority();
    let (mut world, nodes) = World::cluster_of(2, 4, &setup);
    world.goal = 100_000;
    let (left, right) = nodes.split_at(2);
    world.split(left, right);
    world.run_for(S * 8);
    let older = world.start(&nodes[0], "a");
    world.run_for(S);
    world.start(&nodes[2], "a");
    world.run_for(S * 2);
    assert_eq!(world.running("a").len(), 2, "one on each side");
    let loser = world.running("a").into_iter().find(|s| right.contains(s)).unwrap();
    let kept = world.nodes[&nodes[0]].replies[&older].clone().unwrap();
    world.heal();
    world.run_for(S * 3);
    assert!(left.contains(&world.runner("a")));
    let superseded = |n: &Notice| matches!(n, Notice::Ended { phase: Phase::Superseded, .. });
    assert_eq!(world.count_notices(&loser, superseded), 1);
    let of_loser = |world: &World| {
        world.nodes[&loser].disk.runs.keys().filter(|(_, run)| *run != kept).count()
    };
    assert_eq!(of_loser(&world), 1, "kept for the retention");
    world.run_for(S * 10);
    assert_eq!(of_loser(&world), 0, "and no longer");
    assert_eq!(world.since("a", world.now).len(), 0);
}

/// A run that lost a conflict stays superseded, even if its last step finishes it.
#[test]
fn a_run_that_has_lost_and_returns_done_ends_nothing() {
    let setup = Setup { timing: short(), ..Setup::default() }.without_majority();
    let (mut world, nodes) = World::cluster_of(2, 4, &setup);
    world.goal = 100_000;
    let (left, right) = nodes.split_at(2);
    world.split(left, right);
    world.run_for(S * 8);
    let older = world.start(&nodes[0], "a");
    world.run_for(S);
    world.start(&nodes[2], "a");
    world.run_for(S * 2);
    let kept = world.nodes[&nodes[0]].replies[&older].clone().unwrap();
    let loser = world.running("a").into_iter().find(|s| right.contains(s)).unwrap();
    world.heal();
    let doing = |w: &World| w.nodes[&loser].machine.local("a").map(|t| t.activity.clone());
    world.run_until(S * 5, "it has lost", |w| {
        matches!(doing(w), Some(Activity::Stopping(StopReason::Lost)))
    });
    let epoch = world.claim_of(&loser, "a").unwrap().epoch;
    let outcome = Outcome::Done(Bytes::from_static(b"of the loser"));
    world.end_loop(&loser, "a");
    world.give(&loser, Event::Ended { name: name("a"), epoch, outcome, last_state: None });
    world.run_for(S * 4);
    assert!(left.contains(&world.runner("a")));
    for node in &nodes {
        let owner = world.owner(node, "a").unwrap();
        assert_eq!((owner.run, &owner.phase), (kept, &Phase::Running));
        assert!(world.nodes[node].machine.at("a").end.is_none());
    }
    let superseded = |n: &Notice| matches!(n, Notice::Ended { phase: Phase::Superseded, .. });
    assert_eq!(world.count_notices(&loser, superseded), 1);
}

/// Rule 8: a later call does not join a run that no node accepted.
#[test]
fn a_run_that_no_node_takes_leaves_no_trace() {
    let (mut world, nodes) = World::cluster(19, 2);
    let call = world.start_kind(&nodes[0], "a", "unknown", false);
    world.run_for(S);
    assert!(matches!(world.nodes[&nodes[0]].replies[&call], Err(CallError::NoNode(_))));
    let call = world.start(&nodes[0], "a");
    world.run_for(S);
    assert!(world.nodes[&nodes[0]].replies[&call].is_ok());
}

/// Rule 8: a new run ignores the previous run's state on a restarted node's disk.
#[test]
fn a_rerun_on_a_node_that_has_just_come_back_begins_at_the_beginning() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(6, 4, &setup);
    world.goal = 100;
    let names: Vec<String> = (0..12).map(|i| format!("t{i}")).collect();
    for name in &names {
        world.start(&nodes[1], name);
    }
    world.run_for(S * 2);
    let disk = world.nodes[&nodes[0]].disk.clone();
    world.crash(&nodes[0]);
    world.goal = 5;
    world.run_for(S * 15);
    for name in &names {
        world.start_kind(&nodes[1], name, "count", true);
    }
    world.run_for(S * 5);
    // The restarted node waits for this peer before it drops the runs on its disk.
    world.crash(&nodes[3]);
    world.run_for(S * 15);
    assert_eq!(world.finished.len(), names.len());
    let back = world.boot("n0", setup, disk);
    world.run_until(S * 20, "up", |w| w.nodes[&back].machine.state() == NodeState::Up);
    world.run_for(MS * 300);
    let again = names.iter().map(|name| world.start_kind(&nodes[1], name, "count", true));
    let again: Vec<u64> = again.collect();
    world.run_for(S * 5);
    assert!(again.iter().all(|call| world.nodes[&nodes[1]].replies[call].is_ok()));
    for name in &names {
        assert_eq!(world.owner(&nodes[1], name).unwrap().phase, Phase::Finished, "{name}");
    }
    assert!(world.stretches.iter().any(|s| s.session == back), "some began there");
}

/// Rule 8: a stale copy of a run that has ended elsewhere does not block the next run.
#[test]
fn a_stale_copy_of_an_older_run_ends_no_newer_one() {
    let (mut world, nodes) = World::cluster(32, 3);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let ended = world.owner(&nodes[0], "a").unwrap().clone();
    assert_eq!(ended.phase, Phase::Finished);
    world.goal = 100_000;
    world.await_no_late_answers();
    // No answers arrive for a while.
    world.blocked = Some(|_, _, message| matches!(message, Message::Answers { .. }));
    let call = world.start_kind(&nodes[0], "a", "count", true);
    world.run_for(MS * 20);
    let claims = |node: &SessionId| world.claim_of(node, "a").cloned();
    let (asker, claim) = nodes
        .iter()
        .filter_map(|node| Some((node.clone(), claims(node)?)))
        .find(|(_, claim)| claim.phase == Phase::Claimed)
        .unwrap();
    assert_eq!(claim.run.number, ended.run.number + 1);
    let zombie = nodes.iter().find(|node| **node != asker).unwrap().clone();
    let held = Claim {
        session: zombie.clone(),
        number: 77,
        phase: Phase::Running,
        epoch: claim.epoch.next(),
        ..ended
    };
    let answer = Answer {
        deaths: Default::default(),
        newest_copy: None,
        only_copy_hash: None,
        crash_report: None,
        history: NameHistory::Known,
        name: name("a"),
        epoch: claim.epoch,
        verdict: Verdict::Held(Box::new(held)),
        askers: Vec::new(),
        known_claims: Vec::new(),
    };
    let message = Message::Answers { answers: vec![answer] };
    world.give(&asker, Event::Message { from: zombie, message });
    world.run_for(S * 4);
    assert_eq!(world.nodes[&nodes[0]].replies[&call], Ok(claim.run));
    assert_eq!(world.runner("a"), asker);
    assert_eq!(world.stretches.last().unwrap().run, claim.run);
}

/// A peer sends `number` as the version of a pause of "a", and as the number of an ended run of "b". Then the first
/// node resumes "a" and reruns "b". Returns that node, and the ids of those two calls.
fn after_peer_sent_number(number: u64) -> (World, SessionId, [u64; 2]) {
    let (mut world, nodes) = World::cluster(41, 2);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let of = world.owner(&nodes[0], "a").unwrap().run;
    let writer = nodes[1].clone();
    let command = RunCommand::Pause;
    let desired = DesiredState {
        name: name("a"),
        run: of,
        version: number,
        writer: writer.clone(),
        command,
        log: Default::default(),
        pauses: Default::default(),
        failure: None,
    };
    let message = Message::Command { desired };
    world.give(&nodes[0], Event::Message { from: nodes[1].clone(), message });
    let resume = world.command(&nodes[0], "a", RunCommand::Run);
    let last = run(number, 1);
    let ended = Claim { session: writer.clone(), ..claim("b", last, 5, "n1", Phase::Finished) };
    let changes = vec![(name("b"), Some(ended))];
    world.give(&nodes[0], Event::Claims { of: nodes[1].clone(), changes });
    let rerun = world.start_kind(&nodes[0], "b", "count", true);
    world.run_for(S * 2);
    (world, nodes[0].clone(), [resume, rerun])
}

#[test]
fn the_highest_number_is_still_given_after_the_one_before_it() {
    let (world, at, [resume, rerun]) = after_peer_sent_number(u64::MAX - 1);
    let replies = &world.nodes[&at].replies;
    assert!(replies[&resume].is_ok());
    assert_eq!(replies[&rerun].as_ref().map(|run| run.number), Ok(u64::MAX));
    assert_eq!((world.running("a").len(), world.running("b").len()), (1, 1));
}

/// No command or run can follow the highest number, but the node must survive a peer that sends it.
#[test]
fn the_highest_numbers_of_a_peer_overflow_nothing() {
    let (mut world, at, _) = after_peer_sent_number(u64::MAX);
    assert_eq!(world.owner(&at, "b").unwrap().run.number, u64::MAX);
    world.start(&at, "c");
    world.run_for(S * 2);
    assert_eq!(world.running("c").len(), 1);
}

/// Rule 8: a superseded run hides no other run. The winning run is taken over when its owner dies, although it ranks
/// lower.
#[test]
fn a_run_that_stepped_back_hides_no_run_that_is_to_be_taken_over() {
    let (mut world, owner, others) = World::owned(31, 4, &Setup::default());
    let below = world.claim_of(&owner, "a").unwrap().clone();
    let (session, number, phase) = (others[2].clone(), 1_000, Phase::Superseded);
    let stepped_back =
        Claim { session, number, phase, run: run(below.run.number, 0), ..below.clone() };
    assert!(stepped_back.run > below.run);
    // The cordon keeps the superseded claim's node from taking over.
    world.give(&others[2], Event::Cordon(true));
    publish(&mut world, &others[..2], &stepped_back);
    world.run_for(S);
    assert_eq!(world.runner("a"), owner);
    world.crash(&owner);
    let died = world.now;
    world.run_for(S * 2);
    let after = world.since("a", died);
    assert!(after.len() == 1 && after[0].run == below.run, "{after:?}");
    assert!(others[..2].contains(&after[0].session));
}

/// A start waits on a stalled node while the name starts elsewhere, and the stalled node drains when it wakes. The run
/// that it releases must neither hide nor block the live run.
#[test]
fn a_run_that_is_released_before_it_started_does_not_affect_the_live_run() {
    for seed in 0..4 {
        let (mut world, nodes) = World::cluster(seed, 3);
        world.goal = 1_000_000;
        world.pause(&nodes[0], S * 9);
        world.start(&nodes[0], "b");
        world.run_for(S);
        let call = world.start(&nodes[1], "b");
        world.run_until(S * 7, "it runs elsewhere", |w| !w.running("b").is_empty());
        let run = world.nodes[&nodes[1]].replies[&call].clone().unwrap();
        world.drain(&nodes[0], S * 25);
        world.run_until(S * 12, "drained", |w| w.nodes[&nodes[0]].drained.is_some());
        world.give(&nodes[0], Event::Leave);
        world.run_for(S);
        world.crash(&nodes[0]);
        world.run_for(S * 10);
        for node in &nodes[1..] {
            let owner = world.owner(node, "b").unwrap();
            assert_eq!((owner.run, &owner.phase), (run, &Phase::Running), "seed {seed}");
        }
        let runner = world.runner("b");
        let (_, acknowledged) = world.acknowledged[&name("b")];
        world.crash(&runner);
        let crashed = world.now;
        world.goal = acknowledged + 100;
        world.run_for(S * 90);
        let after = world.since("b", crashed);
        // The other run must not start after this one ends, because its caller has joined this one.
        assert!(after.iter().all(|s| s.run == run), "seed {seed}: {after:?}");
        assert!(after[0].from_seq >= acknowledged, "seed {seed}: {after:?}");
        assert_eq!(world.finished[&name("b")].len(), 1, "seed {seed}");
    }
}

/// The claim of a higher, released run outlives its node. The run that had started is still the one that is taken over.
#[test]
fn a_takeover_prefers_a_started_run_to_a_higher_released_one() {
    for seed in 0..3 {
        let (mut world, owner, others) = World::owned(seed, 3, &Setup::default());
        let mine = world.claim_of(&owner, "a").unwrap().clone();
        let released = claim("a", run(mine.run.number, 0), mine.epoch.0 + 5, "x", Phase::Released);
        assert!(released.run > mine.run);
        publish(&mut world, &others, &released);
        world.run_for(S);
        let (_, acknowledged) = world.acknowledged[&name("a")];
        world.crash(&owner);
        let crashed = world.now;
        world.run_for(S * 15);
        let after = world.since("a", crashed);
        assert_eq!(after.len(), 1, "seed {seed}: {after:?}");
        let resumed = after[0].run == mine.run && after[0].from_seq >= acknowledged;
        assert!(resumed, "seed {seed}: {after:?}");
    }
}

/// Two runs of one name start on both sides of a partition, and the higher run's node dies as it heals. The other copy
/// keeps its state, and continues with a higher run number.
#[test]
fn a_live_copy_outlives_a_dead_nodes_higher_run() {
    let setup = Setup { known_dead: false, ..Setup::default() }.without_majority();
    for (seed, partition_length) in (0..6).flat_map(|seed| [(seed, S), (seed, S * 12)]) {
        let (mut world, nodes) = World::cluster_of(seed, 4, &setup);
        world.goal = 100_000;
        world.split(&nodes[..2], &nodes[2..]);
        world.run_for(partition_length);
        world.start(&nodes[0], "a");
        world.start(&nodes[2], "a");
        world.run_for(S * 8);
        let run = |world: &World, node: &SessionId| world.claim_of(node, "a").unwrap().run;
        let mut copies = world.running("a");
        assert_eq!(copies.len(), 2, "seed {seed}");
        copies.sort_by_key(|node| run(&world, node));
        let (lower, higher) = (&copies[0], &copies[1]);
        let began = run(&world, lower);
        world.heal();
        world.crash(higher);
        let mut idle = Duration::ZERO;
        for _ in 0..300 {
            world.run_for(MS * 100);
            idle += if world.running("a").is_empty() { MS * 100 } else { Duration::ZERO };
        }
        assert_eq!(world.running("a"), std::slice::from_ref(lower), "seed {seed}");
        let resumed = run(&world, lower);
        assert!(resumed.number == 2 && resumed.uuid == began.uuid, "seed {seed}: {resumed}");
        let last = world.stretches.last().unwrap();
        assert!(last.from_seq > 0, "seed {seed}: {last:?}");
        assert!(idle < S, "seed {seed}, a cut of {partition_length:?}: nobody ran it for {idle:?}");
    }
}

/// The dead node's run is not taken over after the surviving copy has ended.
#[test]
fn a_job_that_outlived_a_dead_nodes_run_is_not_done_again() {
    let setup = Setup { timing: short(), known_dead: false, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(44, 3, &setup);
    world.goal = 3_000;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let owner = world.runner("a");
    let others: Vec<SessionId> = nodes.into_iter().filter(|node| *node != owner).collect();
    let mine = world.claim_of(&owner, "a").unwrap().clone();
    world.crash(&others[0]);
    let older = run(mine.run.number, 0);
    assert!(older > mine.run);
    let dead = Claim { session: others[0].clone(), run: older, ..mine.clone() };
    publish(&mut world, &[owner.clone(), others[1].clone()], &dead);
    world.run_for(S * 10);
    assert_eq!(world.running("a"), std::slice::from_ref(&owner));
    while !world.running("a").is_empty() {
        world.run_for(S);
    }
    let end = world.owner(&others[1], "a").unwrap().clone();
    world.run_for(S * 60);
    assert_eq!((end.phase, end.run.number), (Phase::Finished, mine.run.number + 1));
    let stretches: Vec<u64> = world.stretches.iter().map(|stretch| stretch.from_seq).collect();
    assert!(stretches.len() == 2 && stretches[1] > 0, "{stretches:?}");
}

/// The job ends before the other node is known to be dead.
#[test]
fn a_job_that_ends_beside_a_silent_nodes_run_is_not_done_again() {
    let setup = Setup { timing: short(), known_dead: false, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(44, 3, &setup);
    world.goal = 60;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let owner = world.runner("a");
    let others: Vec<SessionId> = nodes.into_iter().filter(|node| *node != owner).collect();
    let mine = world.claim_of(&owner, "a").unwrap().clone();
    world.crash(&others[0]);
    let dead = Claim { session: others[0].clone(), run: run(mine.run.number, 0), ..mine.clone() };
    publish(&mut world, &[owner.clone(), others[1].clone()], &dead);
    while !world.running("a").is_empty() {
        world.run_for(MS * 100);
    }
    world.run_for(S);
    let end = world.owner(&others[1], "a").unwrap().clone();
    world.run_for(S * 60);
    assert_eq!((end.phase, end.run.uuid), (Phase::Finished, mine.run.uuid));
    assert_eq!(world.stretches.len(), 1, "{:?}", world.stretches);
}

/// After a resume, the task continues from where it was paused.
#[test]
fn a_paused_copy_outlives_a_dead_nodes_run_and_stays_paused() {
    outlive_while_paused(|_, _| {});
}

/// The node gives up waiting for the read, and fetches its state while its claim says that it is paused.
#[test]
fn a_paused_copy_on_a_slow_disk_stays_paused() {
    outlive_while_paused(|world, _| world.reads_take = S * 3);
}

/// The node asks its replica for the state, while its claim says that it is paused.
#[test]
fn a_paused_copy_whose_disk_has_lost_its_state_stays_paused() {
    outlive_while_paused(|world, owner| {
        let disk = &mut world.nodes.get_mut(owner).unwrap().disk;
        disk.runs.values_mut().for_each(|run| run.checkpoints.clear());
    });
}

fn outlive_while_paused(harm: fn(&mut World, &SessionId)) {
    let setup = Setup { timing: short(), known_dead: false, ..Setup::default() };
    let (mut world, owner, others) = World::owned(44, 3, &setup);
    world.command(&owner, "a", RunCommand::Pause);
    world.run_for(S * 2);
    let mine = world.claim_of(&owner, "a").unwrap().clone();
    assert_eq!(mine.phase, Phase::Paused);
    harm(&mut world, &owner);
    world.crash(&others[0]);
    let phase = Phase::Running;
    let run = run(mine.run.number, 0);
    let dead = Claim { session: others[0].clone(), run, phase, ..mine.clone() };
    publish(&mut world, &[owner.clone(), others[1].clone()], &dead);
    world.run_for(S * 60);
    assert_eq!(world.running("a"), Vec::<SessionId>::new());
    assert_eq!(world.claim_of(&owner, "a").unwrap().phase, Phase::Paused);
    world.reads_take = MS / 10;
    world.run_for(S * 20);
    let now = world.claim_of(&owner, "a").unwrap();
    assert_eq!((now.phase.clone(), now.run.number), (Phase::Paused, mine.run.number + 1));
    world.command(&owner, "a", RunCommand::Run);
    world.run_for(S * 2);
    assert_eq!(world.running("a"), [owner]);
    assert_eq!(world.stretches.last().unwrap().from_seq, world.stretches[0].to_seq);
}

#[test]
fn a_call_whose_answer_is_lost_still_gets_the_run_that_has_started() {
    let mut world = World::new(0);
    let worker = world.boot("n0", Setup::default(), Disk::default());
    let other = Setup { kinds: vec![("other", 1)], ..Setup::default() };
    let front = world.boot("n1", other, Disk::default());
    world.run_for(S * 7);
    world.goal = 100_000;
    world.lose.push(|message| matches!(message, Message::StartReply { .. }));
    let call = world.start(&front, "a");
    world.run_for(S * 8);
    assert_eq!(world.runner("a"), worker);
    assert!(matches!(world.nodes[&front].replies.get(&call), Some(Ok(_))));
}

/// Rule 8: the dead node's claim says that the first run still runs.
#[test]
fn a_released_run_is_taken_over_although_a_node_died_in_the_run_before() {
    for seed in 0..4 {
        let (mut world, owner, _) = World::owned(seed, 4, &Setup::default());
        world.crash(&owner);
        world.run_for(S * 15);
        let taker = world.runner("a");
        world.command(&taker, "a", RunCommand::Cancel);
        world.run_for(S * 5);
        world.start_kind(&taker, "a", "count", true);
        world.run_for(S * 5);
        let second = world.runner("a");
        let run = world.claim_of(&second, "a").unwrap().run;
        world.drain(&second, Duration::ZERO);
        world.give(&second, Event::DrainNow);
        world.run_for(S * 10);
        let on = world.running("a");
        assert!(on.len() == 1 && on[0] != second, "seed {seed}: {on:?}");
        assert_eq!(world.claim_of(&on[0], "a").unwrap().run, run, "seed {seed}");
    }
}
