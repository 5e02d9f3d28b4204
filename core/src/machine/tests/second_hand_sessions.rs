//! Sessions that are known only from peers' reports: their number is bounded, they evict no real session, and they
//! expire.

use std::time::Duration;

use uuid::Uuid;

use super::rules_claims::short;
use super::world::{Setup, World, name};
use crate::claim::{Claim, Phase};
use crate::ids::{NodeId, SessionId};
use crate::interface::{Event, Gone};
use crate::members::Members;
use crate::message::{Answer, Message, NameHistory, Verdict};
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);
const START: Time = Time::from_micros(1_000_000_000);

fn of(node: &str, number: u128) -> SessionId {
    SessionId::new(NodeId::new(node).unwrap(), Uuid::from_u128(number))
}

fn members() -> Members {
    Members::new(START, of("me", 1), Timing::default(), true, &[])
}

/// Peers cannot make a node's memory grow without bound.
#[test]
fn the_number_of_known_sessions_is_bounded() {
    let mut members = members();
    for i in 0..10_100 {
        members.entry(&of("b", i), START);
    }
    assert_eq!(members.iter().count(), Members::MAX_SECOND_HAND);
}

/// Invented sessions neither keep real sessions out nor evict them.
#[test]
fn second_hand_sessions_are_evicted_for_real_ones_and_never_the_reverse() {
    let mut members = members();
    for i in 0..5_000 {
        members.entry(&of("invented", i), START);
    }
    for i in 0..1_000 {
        members.on_heartbeat(START, &of("gossiped", i));
        members.on_datagram(START, &of("heard", i), (NodeState::Up, 1), None);
        members.on_link_up(START, &of("linked", i));
    }
    assert!(!members.take_evicted().is_empty());
    for i in 5_000..10_000 {
        members.entry(&of("invented", i), START);
        members.on_reported_gone(START, &of("invented", i + 5_000), Gone::Left);
    }
    let real = |session: &SessionId| session.node.as_str() != "invented";
    assert_eq!(members.iter().filter(|(session, _)| real(session)).count(), 3_000);
    assert!(members.iter().count() <= Members::MAX);
    assert!(
        members.iter().filter(|(_, peer)| peer.is_second_hand()).count()
            <= Members::MAX_SECOND_HAND
    );
}

/// Rule 4: silence counts from the first report, and gossip's failure detector never reports such a session.
#[test]
fn a_session_known_only_from_reports_is_declared_silent_and_forgotten_with_its_claims() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(61, 3, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "t0");
    world.run_for(S * 3);
    let live = world.owner(&nodes[0], "t0").unwrap().clone();
    let of = |number| of("invented", number);
    let known = |i: u128| Claim {
        name: name("invented"),
        session: of(i),
        phase: Phase::Running,
        ..live.clone()
    };
    let answer = Answer {
        deaths: Default::default(),
        newest_copy: None,
        only_copy_hash: None,
        crash_report: None,
        history: NameHistory::Known,
        name: name("invented"),
        epoch: live.epoch,
        verdict: Verdict::Ok,
        askers: Vec::new(),
        known_claims: (0..10).map(known).collect(),
    };
    let said = [
        Message::Answers { answers: vec![answer] },
        Message::Dead { session: of(10) },
        Message::Gone { sessions: vec![(of(11), Gone::Left)] },
        Message::Relay {
            from: of(12),
            to: nodes[0].clone(),
            message: Box::new(Message::FindState { name: name("t0"), run: live.run }),
        },
    ];
    for message in said {
        world.give(&nodes[0], Event::Message { from: nodes[1].clone(), message });
    }
    let machine = |world: &World| world.nodes[&nodes[0]].machine.clone();
    assert_eq!(machine(&world).members().iter().count(), 2 + 13);
    assert_eq!(machine(&world).view().claims(&name("invented")).count(), 10);
    world.run_for(S * 4);
    let gone = |i: u128| machine(&world).members().is_gone(&of(i));
    assert!((0..13).all(gone));
    world.run_for(S * 12);
    assert_eq!(machine(&world).members().iter().count(), 2);
    assert_eq!(machine(&world).view().claims(&name("invented")).count(), 0);
    assert_eq!(world.running("t0").len(), 1);
}
