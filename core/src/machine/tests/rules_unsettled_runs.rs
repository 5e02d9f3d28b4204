//! A run that never started, because its claimant died before settling (Rules 8 and 9). If that node's clock was
//! behind, the run ranks above the run of the same job that another node started.

use std::time::Duration;

use bytes::Bytes;

use super::rules_claims::{claim, publish, run, short};
use super::world::{Setup, World, name};
use crate::claim::{Claim, Phase};
use crate::ids::SessionId;
use crate::interface::{Event, Outcome};
use crate::message::{Answer, Message, NameHistory, Verdict};

const S: Duration = Duration::from_secs(1);

/// Returns a dead claimant's unsettled claim of a rival run of `begun`.
fn unsettled_claim(begun: &Claim, of: &str) -> Claim {
    let asked = claim("a", run(begun.run.number, 0), begun.epoch.0 - 1, of, Phase::Claimed);
    assert!(asked.outranks(begun));
    asked
}

/// Returns the most claims that any of `nodes` has made since the claim number `before`.
fn claims_since(world: &World, nodes: &[SessionId], before: u64) -> u64 {
    let numbers = nodes.iter().filter_map(|node| world.claim_of(node, "a"));
    numbers.map(|claim| claim.number.saturating_sub(before)).max().unwrap_or(0)
}

#[test]
fn a_new_node_learns_of_an_end_despite_an_unsettled_rival_run() {
    for fails in [false, true] {
        let setup = Setup { timing: short(), ..Setup::default() };
        let (mut world, owner, others) = World::owned(4, 3, &setup);
        let begun = world.claim_of(&owner, "a").unwrap().clone();
        let asked = unsettled_claim(&begun, "ghost");
        publish(&mut world, &[&others[..], std::slice::from_ref(&owner)].concat(), &asked);
        let outcome = match fails {
            true => Outcome::Failed("it broke".to_owned()),
            false => Outcome::Done(Bytes::new()),
        };
        let epoch = world.claim_of(&owner, "a").unwrap().epoch;
        world.end_loop(&owner, "a");
        world.give(&owner, Event::Ended { name: name("a"), epoch, outcome, last_state: None });
        world.run_for(S);
        let newcomer = world.boot("new", setup, Default::default());
        publish(&mut world, std::slice::from_ref(&newcomer), &asked);
        world.run_for(S * 60);
        let phase = |node| world.owner(node, "a").map(|owner| owner.phase.clone());
        assert_eq!(phase(&newcomer), phase(&others[0]), "fails: {fails}");
        if !fails {
            assert_eq!(phase(&newcomer), Some(Phase::Finished));
        }
        assert!(claims_since(&world, &[newcomer], 0) < 10);
    }
}

#[test]
fn a_takeover_does_not_claim_repeatedly_because_of_an_unsettled_rival_run() {
    for checkpointed in [true, false] {
        let (mut world, owner, others) = World::owned(5, 4, &Setup::default());
        let begun = Claim { checkpointed, ..world.claim_of(&owner, "a").unwrap().clone() };
        // The claimant is isolated while it settles, and is not yet known to be gone when the owner dies.
        let claimant = &others[0];
        let asked =
            Claim { session: claimant.clone(), number: 1_000, ..unsettled_claim(&begun, "ghost") };
        publish(&mut world, &[&others[1..], std::slice::from_ref(&owner)].concat(), &asked);
        world.isolate(claimant);
        world.crash(&owner);
        world.run_for(S * 60);
        let claims = claims_since(&world, &others[1..], 0);
        assert!(claims < 10, "{claims} claims, checkpointed: {checkpointed}");
        assert_eq!(world.running("a").len(), 1);
    }
}

/// A peer keeps answering that the name is held by a node that the claimant knows to be dead. The claimant must pause
/// between its claims.
#[test]
fn a_claimant_that_stepped_back_waits_before_it_claims_again() {
    let (mut world, owner, _) = World::owned(6, 3, &Setup::one_replica());
    let (_, taker, mistaken) = world.roles("a");
    let held = world.claim_of(&owner, "a").unwrap().clone();
    world.crash(&owner);
    world.give(&mistaken, Event::Cordon(true));
    world.blocked = Some(|_, _, message| matches!(message, Message::Answers { .. }));
    let (mut claims, mut last) = (0, 0);
    for _ in 0..8_000 {
        world.run_for(Duration::from_millis(1));
        let Some(mine) = world.claim_of(&taker, "a").cloned() else { continue };
        claims += u64::from(mine.number != last);
        last = mine.number;
        let answer = Answer {
            deaths: Default::default(),
            name: name("a"),
            epoch: mine.epoch,
            verdict: Verdict::Held(Box::new(held.clone())),
            askers: Vec::new(),
            known_claims: Vec::new(),
            newest_copy: None,
            only_copy_hash: None,
            crash_report: None,
            history: NameHistory::Unknown,
        };
        let message = Message::Answers { answers: vec![answer] };
        world.give(&taker, Event::Message { from: mistaken.clone(), message });
    }
    assert!((2..=17).contains(&claims), "{claims} in eight seconds");
}
