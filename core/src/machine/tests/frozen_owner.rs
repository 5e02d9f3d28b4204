//! In `quorum`, an owner whose clock stood still wakes with votes that have gone to a taker. It must stop as soon as
//! any peer tells it, and leave the task to the taker (Rules 21 and 25).

use std::time::Duration;

use super::world::{Disk, Setup, World, name};
use crate::ids::SessionId;
use crate::mode::Mode;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);
const FREEZE: Duration = Duration::from_secs(25);
/// A round of gossip in the test world, with some slack.
const TOLD_WITHIN: Duration = Duration::from_millis(300);

fn setup() -> Setup {
    let (voters, timing) = (vec!["n0", "n1", "n2", "n3", "n4"], Timing::of_mode(Mode::Quorum));
    Setup { mode: Mode::Quorum, voters, timing, ..Setup::default() }
}

/// Freezes the owner of "a", and runs until a second before it wakes. Returns the owner and the taker.
fn taken_over(meanwhile: impl FnOnce(&mut World, &[SessionId])) -> (World, SessionId, SessionId) {
    let (mut world, owner, others) = World::owned(1, 5, &setup());
    let wakes_at = world.now + FREEZE;
    world.freeze(&owner, FREEZE);
    meanwhile(&mut world, &others);
    world.isolate(&owner);
    world.run_for(wakes_at.since(world.now) - S);
    let taker = world.running("a").into_iter().find(|node| *node != owner).unwrap();
    world.heal();
    (world, owner, taker)
}

#[track_caller]
fn assert_stops_when_told(world: &mut World, owner: &SessionId) {
    world.run_for(S + TOLD_WITHIN);
    assert!(!world.running("a").contains(owner), "the replaced owner still runs the task");
}

#[test]
fn a_replaced_owner_stops_while_the_taker_is_stalled() {
    let (mut world, owner, taker) = taken_over(|_, _| {});
    world.pause(&taker, S * 4);
    assert_stops_when_told(&mut world, &owner);
    world.run_for(S * 10);
    assert_eq!(world.runner("a"), taker);
}

#[test]
fn a_replaced_owner_stops_although_it_cannot_reach_the_taker() {
    let (mut world, owner, taker) = taken_over(|_, _| {});
    world.partition_pair(&owner, &taker);
    assert_stops_when_told(&mut world, &owner);
    world.run_for(S * 10);
    assert_eq!(world.runner("a"), taker);
}

#[test]
fn a_replaced_owner_does_not_finish_its_step() {
    let (mut world, owner, taker) = taken_over(|world, _| {
        world.steps.insert(name("a"), FREEZE + S * 4);
    });
    assert_stops_when_told(&mut world, &owner);
    world.run_for(S * 10);
    assert_eq!(world.runner("a"), taker);
}

/// The owner lacks the restarted voter's vote, and asks for it before it has read the taker's claim.
#[test]
fn a_restarted_voter_does_not_make_a_replaced_owner_outbid_the_taker() {
    let (mut world, owner, taker) = taken_over(|world, others| {
        // The reply to a checkpoint would bring the taker's claim first.
        world.steps.insert(name("a"), FREEZE + S * 4);
        world.crash(&others[0]);
        world.boot(others[0].node.as_str(), setup(), Disk::default());
    });
    let epoch = world.claim_of(&owner, "a").unwrap().epoch;
    world.pause(&taker, S * 4);
    world.claims_take = S;
    world.run_for(S * 2);
    assert_eq!(world.claim_of(&owner, "a").unwrap().epoch, epoch);
    world.claims_take = Duration::ZERO;
    world.run_for(S * 10);
    assert_eq!(world.runner("a"), taker);
}

/// The owner cannot tell a dead taker from a stalled one, so the task must resume after both copies have ended.
#[test]
fn a_task_resumes_if_its_replaced_owner_stops_for_a_dead_taker() {
    let (mut world, owner, taker) = taken_over(|_, _| {});
    world.crash(&taker);
    assert_stops_when_told(&mut world, &owner);
    world.run_for(setup().timing.silence_floor + S * 3);
    world.runner("a");
}
