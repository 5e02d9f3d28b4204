//! If a build cannot read a task's state or arguments, the task moves to a build that can, without an operator.

use std::time::Duration;

use super::rules_claims::short;
use super::world::{Disk, Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{Event, Notice};
use crate::message::Message;

const S: Duration = Duration::from_secs(1);

fn old() -> Setup {
    Setup { timing: short(), revision: "old", since_ms: 1, ..Setup::default() }
}

/// A build with the same state versions as `old`, so that only an attempt shows that it cannot read the state.
fn careless() -> Setup {
    Setup { revision: "careless", since_ms: 2, ..old() }
}

fn replace(world: &mut World, node: &SessionId) {
    world.drain(node, S * 5);
    world.run_until(S * 8, "drained", |w| w.nodes[node].drained.is_some());
    world.give(node, Event::Leave);
    world.run_for(S / 5);
    world.crash(node);
}

/// "a" runs on one of two nodes of the old build: its owner, and the other one.
fn begun(seed: u64) -> (World, SessionId, SessionId) {
    let (mut world, owner, mut others) = World::owned(seed, 2, &old());
    world.unreadable_by.insert((name("a"), "careless"));
    world.goal = 1_000_000;
    let other = others.remove(0);
    (world, owner, other)
}

fn parked(notice: &Notice) -> bool {
    matches!(notice, Notice::Parked { why, .. }
        if why.contains("careless") && why.contains("it does not fit"))
}

#[test]
fn a_task_that_a_canary_cannot_read_goes_back_to_a_build_that_can() {
    for seed in 0..6 {
        let (mut world, owner, other) = begun(seed);
        let canary = world.boot("canary", careless(), Disk::default());
        let late = world.boot("late", careless(), Disk::default());
        world.run_for(S * 4);
        let done = world.steps_done[&name("a")];
        replace(&mut world, &owner);
        world.run_for(S);
        assert_eq!(world.runner("a"), other, "seed {seed}");
        let from = world.stretches.last().unwrap().from_seq;
        assert!(from >= done, "seed {seed}: from {from} of {done}");
        assert_eq!(world.refused[&name("a")], 1, "seed {seed}: its revision is not tried again");
        assert_eq!(
            world.count_notices(&canary, parked) + world.count_notices(&late, parked),
            1,
            "seed {seed}"
        );
        world.assert_no_overlap();
    }
}

#[test]
fn a_task_that_a_careless_release_parked_resumes_after_a_rollback() {
    for seed in 0..6 {
        let (mut world, owner, other) = begun(seed);
        let new = ["m0", "m1"].map(|node| world.boot(node, careless(), Disk::default()));
        world.run_for(S * 4);
        replace(&mut world, &owner);
        let done = world.steps_done[&name("a")];
        replace(&mut world, &other);
        world.run_for(S * 20);
        assert!(world.running("a").is_empty());
        let tried = world.refused[&name("a")];
        assert!(tried <= 2, "seed {seed}: tried {tried} times");
        let kept = world.owner(&new[0], "a").unwrap();
        assert_eq!(kept.phase, Phase::Parked { until_resumed: false }, "seed {seed}");
        assert!(kept.note.contains("it does not fit"), "the first reason: {}", kept.note);
        let needs = world.nodes[&kept.session].machine.needs(&name("a")).unwrap();
        assert_eq!((needs.to_string().as_str(), needs.reason()), ("count", "unread"));

        // The node that parked the task is replaced first, and the reason survives.
        let holder = kept.session.clone();
        let back = Setup { since_ms: 3, ..old() };
        replace(&mut world, &holder);
        world.run_for(S * 8);
        let left = world.living()[0].clone();
        let kept = world.owner(&left, "a").unwrap();
        assert!(kept.note.contains("it does not fit"), "seed {seed}: {kept:?}");
        let node = world.boot("back", back, Disk::default());
        world.run_for(S * 5);
        assert_eq!(world.runner("a"), node, "seed {seed}");
        let from = world.stretches.last().unwrap().from_seq;
        assert!(from >= done, "seed {seed}: from {from} of {done}");
    }
}

/// The offer comes from an owner whose claim does not list the builds that could not read the task.
#[test]
fn a_build_that_could_not_read_a_task_refuses_every_later_offer_of_it() {
    let (mut world, owner, _) = begun(3);
    let canary = world.boot("canary", careless(), Disk::default());
    world.run_for(S * 4);
    replace(&mut world, &owner);
    world.run_for(S);
    let home = world.runner("a");
    let mine = world.claim_of(&home, "a").unwrap().clone();
    let spec = world.nodes[&home].machine.spec(&name("a")).unwrap().clone();
    let epoch = mine.epoch.next();
    let forgetful = crate::claim::Claim { unreadable_by: None, version: u32::MAX, ..mine };
    let (idle, version, desired) = (false, Some(1), None);
    let cause = crate::interface::Cause::Moved;
    world.record_messages = true;
    let offer = Message::Offer {
        claim: forgetful,
        epoch,
        spec,
        desired,
        idle,
        state_version: version,
        cause,
    };
    world.give(&canary, Event::Message { from: home, message: offer });
    let refuses = |message: &Message| matches!(message, Message::OfferReply { result: Err(_), .. });
    assert!(world.sent.iter().any(|(.., message)| refuses(message)), "{:?}", world.sent);
}

#[test]
fn resuming_a_task_that_no_build_could_read_tries_it_once_more() {
    for seed in 0..4 {
        let (mut world, owner, other) = begun(seed);
        let new = ["m0", "m1"].map(|node| world.boot(node, careless(), Disk::default()));
        world.run_for(S * 4);
        replace(&mut world, &owner);
        replace(&mut world, &other);
        world.run_for(S * 10);
        let tried = world.refused[&name("a")];
        world.command(&new[0], "a", RunCommand::Run);
        world.run_for(S * 10);
        let again = world.refused[&name("a")];
        assert!((1..=2).contains(&(again - tried)), "seed {seed}: {tried}, then {again}");
        assert!(world.running("a").is_empty());

        world.unreadable_by.clear();
        world.command(&new[1], "a", RunCommand::Run);
        world.run_for(S * 3);
        assert_eq!(world.running("a").len(), 1, "seed {seed}");
    }
}
