//! Rule 5 without ICMP: when unanswered probes turn a refused connection into a death.

use std::time::Duration;

use uuid::Uuid;

use super::world::{MS, World};
use crate::ids::{NodeId, SessionId};
use crate::interface::{Event, Gone, Notice};
use crate::members::Members;
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);
const START: Time = Time::from_micros(1_000_000_000);
const UP: (NodeState, u64) = (NodeState::Up, 1);

fn session(node: &str) -> SessionId {
    SessionId::new(NodeId::new(node).unwrap(), Uuid::from_u128(1))
}

/// A node that has just met `b`, and has no link to it.
fn met(round_trip: Duration) -> Members {
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    members.on_datagram(START, &session("b"), UP, Some(START.back(round_trip)));
    members
}

/// Runs at most `rounds` rounds of probes, each `late`. Returns the time of the last, and whether it gave `b` up.
fn probe(members: &mut Members, rounds: u32, late: Duration) -> (Time, bool) {
    let mut now = START;
    for _ in 0..rounds {
        let Some(due) = members.next_probes_at() else { break };
        now = due + late;
        if !members.probe_refusing(now).unanswered.is_empty() {
            return (now, true);
        }
    }
    (now, false)
}

#[test]
fn the_wait_for_an_answer_grows_with_the_round_trip_and_with_overload() {
    let wait = |mut members: Members| {
        members.on_dial_refused(START, &session("b"));
        assert!(!members.trusts_refusal(&session("b")));
        let (at, is_unanswered) = probe(&mut members, 1000, Duration::ZERO);
        assert!(is_unanswered && members.on_death_observed(at, &session("b"), &session("me")));
        assert_eq!(members.next_probes_at(), None);
        at.since(START)
    };
    assert_eq!(wait(met(MS)), MS * 625);
    assert_eq!(wait(met(MS * 300)), MS * 925);
    let mut lagging = met(MS);
    lagging.set_lag(S);
    assert_eq!(wait(lagging), MS * 1625);
    let mut overloaded = met(MS);
    overloaded.entry(&session("b"), START).unwrap().is_overloaded = true;
    assert_eq!(wait(overloaded), MS * 1225);
    let mut held = met(MS);
    held.on_datagram(START, &session("b"), UP, Some(START.back(S)));
    assert_eq!(wait(held), MS * 625, "an echo that waited for a round of gossip is no round trip");
}

#[test]
fn silence_during_the_observers_own_stalls_is_no_evidence() {
    let mut members = met(MS);
    members.on_dial_refused(START, &session("b"));
    assert!(!probe(&mut members, 20, S * 3).1);
}

#[test]
fn a_peer_that_was_alive_after_a_refusal_is_not_probed_again_until_it_had_a_link() {
    let b = session("b");
    // The second peer cannot receive, but its datagrams arrive.
    for (rounds, echoed) in [(1, Some(START + MS * 25)), (10, None)] {
        let mut members = met(MS);
        members.on_dial_refused(START, &b);
        let (now, _) = probe(&mut members, rounds, Duration::ZERO);
        members.on_datagram(now, &b, UP, echoed);
        members.on_dial_refused(now, &b);
        assert!(!probe(&mut members, 1000, Duration::ZERO).1);
        members.on_link_up(now, &b);
        members.on_dial_refused(now, &b);
        assert!(probe(&mut members, 1000, Duration::ZERO).1);
    }
}

#[test]
fn the_last_datagram_of_a_killed_process_is_no_answer() {
    let mut members = met(MS);
    members.on_dial_refused(START, &session("b"));
    let (now, _) = probe(&mut members, 2, Duration::ZERO);
    members.on_datagram(now, &session("b"), UP, Some(START));
    assert!(probe(&mut members, 1000, Duration::ZERO).1);
}

#[test]
fn no_probes_begin_after_a_long_silence_or_where_known_dead_is_off() {
    let mut members = met(MS);
    members.on_dial_refused(START + S * 5, &session("b"));
    assert_eq!(members.next_probes_at(), None);

    let mut members = Members::new(START, session("me"), Timing::default(), false, &[]);
    members.on_datagram(START, &session("b"), UP, Some(START));
    members.on_dial_refused(START, &session("b"));
    assert_eq!(members.next_probes_at(), None);
    assert_eq!(members.newcomers_to_dial(START + S), []);
}

#[test]
fn a_silent_newcomer_is_dialled_a_few_times_unless_it_may_be_a_replay() {
    let mut members = met(MS);
    members.on_datagram(START, &session("replayed"), UP, None);
    let dials = (0..600).flat_map(|tick| members.newcomers_to_dial(START + MS * 100 * tick));
    assert_eq!(dials.collect::<Vec<_>>(), vec![session("b"); 9]);
}

/// The world's partitions lose all datagrams, so the refusals stand for a firewall that resets connections too.
#[test]
fn refusals_without_icmp_end_a_session_only_if_its_datagrams_are_lost_too() {
    for loses_datagrams in [false, true] {
        let (mut world, nodes) = World::cluster(3, 3);
        let (suspect, observers) = (&nodes[0], &nodes[1..]);
        if loses_datagrams {
            world.isolate(suspect);
        }
        for observer in observers {
            world.give(observer, Event::DialRefused { by: suspect.clone() });
            world.give(observer, Event::LinkDown { with: suspect.clone(), port_refused: false });
        }
        let deaths = |world: &World| -> usize {
            let is_death = |n: &Notice| matches!(n, Notice::PeerGone { why: Gone::Dead, .. });
            observers.iter().map(|at| world.count_notices(at, is_death)).sum()
        };
        world.run_for(MS * 500);
        assert_eq!(deaths(&world), 0);
        // Echoes in this world wait for a round of gossip, which counts as a round trip of 250 ms.
        world.run_for(MS * 500);
        assert_eq!(deaths(&world), if loses_datagrams { 2 } else { 0 });
    }
}
