#![allow(clippy::unwrap_used)]

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::checkpoint::testing::{claim, header, name, position, session, spec};
use crate::node::wire::encode;
use crate::rules::claim::Phase;

/// The header and the state after so many steps, each of which adds 100 bytes.
fn version(seq: u64) -> (Header, Bytes) {
    let mut state = vec![0; 8000 + 100 * seq as usize];
    SmallRng::seed_from_u64(1).fill_bytes(&mut state);
    (header("t", 1, seq, "w", &state), state.into())
}

fn checkpoint(seq: u64) -> Message {
    let (claim, spec, (header, state)) =
        (claim("t", 1, Phase::Running), spec("t", 1), version(seq));
    Message::Checkpoint { claim, spec, header, state, time_in_step: Duration::from_secs(seq) }
}

fn send(outgoing: &mut Outgoing, to: &str, seq: u64) -> Option<CheckpointDelta> {
    outgoing.encode(Time::ZERO, &session(to), &checkpoint(seq)).map(|(delta, _)| delta)
}

fn apply(delta: CheckpointDelta, base: u64) -> Option<Message> {
    let (header, state) = version(base);
    delta.apply(&header, &state)
}

#[test]
fn each_peer_gets_the_delta_from_what_it_was_sent_last() {
    let mut outgoing = Outgoing::default();
    assert_eq!([send(&mut outgoing, "a", 1), send(&mut outgoing, "b", 1)], [None, None]);
    for (to, seq, base) in [("a", 2, 1), ("a", 3, 2), ("b", 3, 1), ("a", 4, 3), ("b", 4, 3)] {
        let delta = send(&mut outgoing, to, seq).unwrap();
        assert_eq!(delta.base, position(1, base));
        assert_eq!(apply(delta, base), Some(checkpoint(seq)));
    }
    assert_eq!(send(&mut outgoing, "a", 4), None, "a repetition is whole");
    outgoing.forget_peer(&session("a"));
    outgoing.forget_copy(&session("b"), &name("t"));
    assert_eq!([send(&mut outgoing, "a", 5), send(&mut outgoing, "b", 5)], [None, None]);
}

#[test]
fn each_refused_delta_is_sent_whole_and_then_deltas_continue() {
    let mut outgoing = Outgoing::default();
    let refuse = |it: &mut Outgoing, seq| it.refused(&session("a"), &name("t"), position(1, seq));
    (1..=3).for_each(|seq| drop(send(&mut outgoing, "a", seq)));
    assert_eq!(refuse(&mut outgoing, 2), Some(checkpoint(2)));
    assert_eq!(send(&mut outgoing, "a", 4), None, "the peer lacks 3");
    assert_eq!(refuse(&mut outgoing, 3), Some(checkpoint(3)));
    assert_eq!(send(&mut outgoing, "a", 5), None);
    assert!(send(&mut outgoing, "a", 6).is_some());
    assert_eq!(refuse(&mut outgoing, 6), Some(checkpoint(6)));
    assert!(send(&mut outgoing, "a", 7).is_some(), "the peer is getting 6");
    outgoing.answered(&session("a"), &name("t"), position(1, 7));
    assert_eq!(refuse(&mut outgoing, 7), None, "no state is kept after its answer");
}

#[test]
fn nothing_stays_of_a_task_that_has_left() {
    let mut outgoing = Outgoing::default();
    (1..=2).for_each(|seq| drop(send(&mut outgoing, "a", seq)));
    outgoing.expire(Time::ZERO, |_| false);
    assert!(!outgoing.is_empty(), "its last checkpoint may yet be refused");
    outgoing.expire(Time::ZERO + Duration::from_secs(60), |_| false);
    assert!(outgoing.is_empty());
}

#[test]
fn waiting_deltas_are_bounded() {
    let (mut outgoing, mut incoming) = (Outgoing::default(), Incoming::default());
    send(&mut outgoing, "a", 1);
    let delta = send(&mut outgoing, "a", 2).unwrap();
    let taken = (0..20_000).take_while(|_| incoming.push(session("a"), delta.clone())).count();
    assert!(taken < 20_000);
    incoming.pop(&name("t")).unwrap();
    assert!(incoming.push(session("a"), delta));
}

#[test]
fn another_base_or_a_damaged_delta_gives_no_other_checkpoint() {
    let mut outgoing = Outgoing::default();
    send(&mut outgoing, "a", 1);
    let delta = send(&mut outgoing, "a", 2).unwrap();
    let ((base, state), (expected, _)) = (version(1), version(2));
    let other = vec![0; state.len()];
    assert_eq!(delta.clone().apply(&header("t", 1, 1, "w", &other), &other), None);

    let frame = encode(&Wire::Delta(Box::new(delta))).unwrap().to_vec();
    crate::fuzz::all_survive_within(256 << 10, "deltas", &[frame], |damaged| {
        if let Ok(Wire::Delta(delta)) = Wire::read(damaged)
            && let Some(Message::Checkpoint { header, state, .. }) = delta.apply(&base, &state)
        {
            assert!(header == expected && header.matches_state(&state));
        }
    });
}
