//! A failed run keeps its last state, and a retry resumes from that state (Rule 12).

use std::time::Duration;

use bytes::Bytes;

use super::rules_claims::short;
use super::world::{CrashTrigger, Disk, MS, Setup, World, name};
use crate::branch::{Header, Wait};
use crate::claim::{DesiredState, Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{Action, CallError, Event};
use crate::message::Message;

const S: Duration = Duration::from_secs(1);

fn durable() -> Setup {
    Setup { durable: true, timing: short(), ..Setup::default() }
}

/// A cluster in which "a" has failed after some steps: its owner, the others, and the last step.
fn failed(seed: u64, setup: &Setup) -> (World, SessionId, Vec<SessionId>, u64) {
    let (mut world, owner, others) = World::owned(seed, 3, setup);
    world.failing.insert((name("a"), owner.clone()));
    world.run_for(S);
    world.failing.clear();
    assert_eq!(world.owner(&owner, "a").unwrap().phase, Phase::Failed);
    assert!(world.running("a").is_empty());
    let done = world.stretches.last().unwrap().to_seq;
    (world, owner, others, done)
}

fn assert_retry_resumes(world: &mut World, at: &SessionId, done: u64, what: &str) {
    let (run, before) = (world.owner(at, "a").unwrap().run, world.now);
    let calls = world.retry(&[at], "a");
    world.run_for(S * 2);
    assert_eq!(world.nodes[at].replies[&calls[0]], Ok(run), "{what}");
    let since = world.since("a", before);
    assert_eq!(since.first().map(|first| (first.run, first.from_seq)), Some((run, done)), "{what}");
    let runner = world.runner("a");
    for node in world.living() {
        let owner = world.owner(&node, "a").unwrap();
        assert_eq!((&owner.session, owner.note.as_str()), (&runner, ""), "{what}: {node}");
    }
    world.assert_no_overlap();
}

#[test]
fn retrying_a_failed_run_resumes_from_its_last_state() {
    for seed in 0..6 {
        for setup in [Setup::default(), durable()] {
            let (mut world, owner, others, done) = failed(seed, &setup);
            let at = if seed % 2 == 0 { &owner } else { &others[0] };
            assert_retry_resumes(&mut world, at, done, &format!("seed {seed}"));
            // The retried run's checkpoints are replicated as before.
            let (runner, progress) = (world.runner("a"), world.steps_done[&name("a")]);
            world.crash(&runner);
            world.run_for(S * 5);
            assert!(world.stretches.last().unwrap().from_seq + 3 >= progress, "seed {seed}");
        }
    }
}

/// Rule 9: the target of the withdrawn offer releases a claim with a higher epoch than the owner's.
#[test]
fn a_run_that_fails_in_its_last_step_before_a_handover_stays_failed() {
    for seed in 0..9 {
        let (mut world, owner, others) = World::owned(seed, 3, &durable());
        world.run_for(MS * 4 * seed as u32);
        world.failing.insert((name("a"), owner.clone()));
        match seed % 3 {
            0 => world.drain(&owner, S * 25),
            1 => drop(world.move_to(&owner, "a", &others[0].node)),
            // The drain withdraws the offer before the step ends.
            _ => {
                world.drain(&owner, S * 25);
                world.run_for(MS * 5);
                world.give(&owner, Event::DrainNow);
            }
        }
        world.run_for(S * 3);
        world.failing.clear();
        let [only] = &world.stretches[..] else { panic!("seed {seed}: {:?}", world.stretches) };
        let done = only.to_seq;
        assert_eq!(world.owner(&others[1], "a").unwrap().phase, Phase::Failed, "seed {seed}");
        assert_retry_resumes(&mut world, &others[1], done, &format!("seed {seed}"));
    }
}

/// A holder of the failure can receive the new claim before it learns of the retry, and then restores the wait.
#[test]
fn a_retried_run_continues_no_wait_from_before_its_failure() {
    let (mut world, owner, others, _) = failed(0, &durable());
    let mut ends = world.nodes[&owner].disk.runs.values().filter_map(|run| run.end.clone()?.1);
    let (header, state): (Header, Bytes) =
        rmp_serde::from_slice(&ends.next_back().unwrap()).unwrap();
    let (run, wait) = (header.run, Some(Wait::new(Wait::ENDLESS, false)));
    let last = Some((Header { wait, ..header }, state));
    world.give(&others[0], Event::Retry { call: 0, name: name("a"), run, last_state: last });
    world.run_until(S, "runs", |world| !world.running("a").is_empty());
    let machine = &world.nodes[&others[0]].machine;
    let resumed = machine.at("a").local.as_ref().unwrap().latest.as_ref().unwrap();
    assert_eq!(resumed.wait, None);
}

#[test]
fn pause_that_came_too_late_for_the_last_attempt_does_not_stop_the_retry() {
    for seed in 0..4 {
        let (mut world, owner, others, done) = failed(seed, &Setup::default());
        let (run, writer) = (world.owner(&owner, "a").unwrap().run, others[1].clone());
        let desired = DesiredState {
            name: name("a"),
            run,
            version: 1,
            writer,
            command: RunCommand::Pause,
            log: Default::default(),
            pauses: Default::default(),
            failure: None,
        };
        for to in [&owner, &others[0]] {
            let (from, message) =
                (others[1].clone(), Message::Command { desired: desired.clone() });
            world.give(to, Event::Message { from, message });
        }
        world.run_for(S);
        let at = if seed % 2 == 0 { &owner } else { &others[0] };
        assert_retry_resumes(&mut world, at, done, &format!("seed {seed}"));
    }
}

/// Users deploy the fix before they retry, which replaces all nodes.
#[test]
fn the_last_state_of_a_failed_run_outlives_a_deploy_of_all_nodes() {
    let (mut world, owner, others, done) = failed(3, &Setup::default());
    for (i, old) in [vec![owner], others].concat().iter().enumerate() {
        world.boot(&format!("m{i}"), Setup::default(), Disk::default());
        world.run_for(S * 4);
        world.drain(old, S * 5);
        world.run_until(S * 8, "drained", |w| w.nodes[old].drained.is_some());
        world.give(old, Event::Leave);
        world.run_for(S);
        world.crash(old);
    }
    let at = world.living()[0].clone();
    assert_retry_resumes(&mut world, &at, done, "after a deploy");
}

#[test]
fn a_retry_on_a_node_without_the_kind_resumes_the_task_on_another_node() {
    let (mut world, _, _, done) = failed(4, &Setup::default());
    let other = Setup { kinds: vec![("other", 1)], ..Setup::default() };
    let node = world.boot("n9", other, Disk::default());
    world.run_for(S * 4);
    assert_retry_resumes(&mut world, &node, done, "by a node without the kind");
    assert_ne!(world.runner("a"), node);
}

#[test]
fn only_a_failure_is_retried_and_only_once() {
    let (mut world, owner, others, done) = failed(5, &Setup::default());
    let nodes = [&owner, &others[0], &others[1]];
    let calls = world.retry(&nodes, "a");
    world.run_for(S * 3);
    for (node, call) in nodes.iter().zip(calls) {
        assert!(world.nodes[*node].replies[&call].is_ok(), "{node}");
    }
    let began = world.stretches.iter().filter(|stretch| stretch.from_seq == done).count();
    assert_eq!((began, world.running("a").len()), (1, 1));
    world.assert_no_overlap();

    let run = world.owner(&owner, "a").unwrap().run;
    world.command(&owner, "a", RunCommand::Cancel);
    world.run_for(S * 2);
    world.give(&owner, Event::Retry { call: 999, name: name("a"), run, last_state: None });
    world.run_for(S);
    assert_eq!(world.nodes[&owner].replies[&999], Err(CallError::Cancelled));
}

/// Gossip keeps spreading the failure, also to nodes that never see the retried run.
#[test]
fn a_retry_on_a_build_that_cannot_read_the_state_outlives_the_rollback() {
    for (seed, durable) in [(1, false), (2, true), (3, false)] {
        let setup = Setup { durable, ..Setup::default() };
        let (mut world, _, _, done) = failed(seed, &setup);
        let deploy = |world: &mut World, revision, since_ms| {
            for old in world.living() {
                world.drain(&old, S * 5);
                world.run_until(S * 8, "drained", |w| w.nodes[&old].drained.is_some());
                world.give(&old, Event::Leave);
                world.run_for(S / 2);
                world.crash(&old);
                let disk = if durable { world.disk_of(&old) } else { Disk::default() };
                world.boot(old.node.as_str(), Setup { revision, since_ms, ..setup.clone() }, disk);
                world.run_for(S * 2);
            }
        };
        world.unreadable_by.insert((name("a"), "r2"));
        deploy(&mut world, "r2", 2);
        let retried = world.now;
        world.retry(&[&world.living()[0]], "a");
        world.run_for(S * 12);
        deploy(&mut world, "r1", 3);
        world.run_for(S * 15);
        let from = world.since("a", retried).first().map(|first| first.from_seq);
        assert_eq!((from, world.running("a").len()), (Some(done), 1), "seed {seed}");
    }
}

/// The holders of the failure drop its state as soon as they learn of the retry.
#[test]
fn a_retry_that_ends_its_process_at_once_keeps_its_state() {
    for seed in 0..4 {
        let (mut world, owner, others, done) = failed(seed, &Setup::default());
        let (at, before) = (if seed % 2 == 0 { &owner } else { &others[0] }, world.now);
        let begins = |_: &SessionId, _, action: &Action| matches!(action, Action::PublishClaim(claim) if claim.phase == Phase::Running);
        world.crash_trigger = Some(CrashTrigger { task: "a", at: begins, victim: None });
        world.retry(&[at], "a");
        world.run_for(S * 20);
        assert!(!world.nodes[at].alive, "seed {seed}");
        let last = world.since("a", before).last().map(|last| (last.from_seq, last.end));
        assert_eq!(last, Some((done, None)), "seed {seed}");
    }
}

#[test]
fn the_header_releases_a_failed_claim_only_after_gossip_has_spread_the_failure() {
    let (mut world, owner, others) = World::owned(1, 3, &Setup::default());
    world.failing.insert((name("a"), owner.clone()));
    for (seconds, is_released) in [(2, false), (10, true)] {
        world.run_for(Duration::from_secs(seconds));
        let failure = world.claim_of(&owner, "a").unwrap();
        assert_eq!(failure.phase, Phase::Failed);
        assert_eq!(
            world.nodes[&others[0]].machine.env.known.claims.is_released(failure),
            is_released
        );
    }
}
