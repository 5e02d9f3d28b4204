//! Peers relay the headers of unreachable nodes: Rule 2, and Rule 13 in a partial partition.

use std::time::Duration;

use uuid::Uuid;

use super::world::{Disk, MS, Setup, World, name};
use crate::claim::Phase;
use crate::ids::{NodeId, SessionId};
use crate::interface::{Event, Notice};
use crate::members::Members;
use crate::message::{Message, RelayedHeader};
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);
const START: Time = Time::from_micros(1_000_000_000);

fn session(node: &str) -> SessionId {
    SessionId::new(NodeId::new(node).unwrap(), Uuid::from_u128(1))
}

/// The state of `of`, as `at` knows it.
fn state(world: &World, at: &SessionId, of: &SessionId) -> Option<NodeState> {
    world.nodes[at].machine.members().get(of).map(|peer| peer.state)
}

fn is_header_relay(message: &Message) -> bool {
    matches!(message, Message::AskHeaders { .. } | Message::RelayedHeaders { .. })
}

#[test]
fn an_outdated_header_does_not_undo_a_newer_one() {
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    let (a, b) = (session("a"), session("b"));
    members.on_datagram(START, &a, (NodeState::Up, 1), None);
    members.on_datagram(START, &a, (NodeState::Draining, 3), None);
    members.on_datagram(START, &a, (NodeState::Up, 2), None);
    assert_eq!(members.get(&a).unwrap().state, NodeState::Draining);
    assert!(!members.on_relayed_header(START, &a, (NodeState::Up, 2), &b, true), "old news");
    assert_eq!(members.get(&a).unwrap().state, NodeState::Draining);
    assert!(members.on_relayed_header(START, &a, (NodeState::Leaving, 4), &b, true));
    assert_eq!(members.get(&a).unwrap().state, NodeState::Leaving);
    assert!(!members.on_relayed_header(START, &b, (NodeState::Up, 1), &a, true), "unknown");
    assert!(members.get(&b).is_none());
}

/// Rule 4: a relayed header does not prove that its sender still lives.
#[test]
fn a_relayed_header_is_no_sign_of_life() {
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    let (a, b) = (session("a"), session("b"));
    members.on_datagram(START, &a, (NodeState::Up, 1), None);
    members.set_suspected(START, &a, true);
    let mut now = START;
    for version in 2..14 {
        now = now + S;
        members.on_datagram(now, &b, (NodeState::Up, 1), Some(now));
        members.on_relayed_header(now, &a, (NodeState::Up, version), &b, true);
        members.tick(now);
    }
    assert!(members.is_gone(&a));
}

/// An older header from before the fencing arrives late, and must not count as a sign of life.
#[test]
fn an_outdated_header_is_no_sign_of_life_of_a_fenced_session() {
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    let a = session("a");
    members.on_datagram(START, &a, (NodeState::Fenced, 5), None);
    let news = members.get(&a).unwrap().last_seen;
    members.on_datagram(START + S, &a, (NodeState::Up, 4), None);
    assert_eq!(members.get(&a).unwrap().last_seen, news);
}

#[test]
fn no_headers_are_relayed_while_all_nodes_are_reachable() {
    let (mut world, _) = World::cluster(1, 5);
    world.record_messages = true;
    world.run_for(S * 20);
    assert!(world.sent.iter().all(|(.., message)| !is_header_relay(message)));
}

/// Rule 2: the relayed header of a cordoned node keeps new tasks away from it.
#[test]
fn a_nodes_state_reaches_a_peer_that_it_cannot_reach_directly() {
    let (mut world, nodes) = World::cluster(2, 3);
    let (a, c) = (&nodes[0], &nodes[2]);
    world.partition_one_way(a, c);
    world.run_for(S * 7);
    assert_eq!(state(&world, c, a), Some(NodeState::Up));
    world.give(a, Event::Cordon(true));
    world.run_for(MS * 1500);
    assert_eq!(state(&world, c, a), Some(NodeState::Cordoned));
    // Node `c` places no task on the cordoned node.
    world.goal = 100_000;
    for i in 0..20 {
        world.start(c, &format!("t{i}"));
    }
    world.run_for(S * 3);
    assert!(world.stretches.iter().all(|stretch| stretch.session != *a));
    world.give(a, Event::Cordon(false));
    world.run_for(MS * 1500);
    assert_eq!(state(&world, c, a), Some(NodeState::Up));
}

/// A node also passes on headers that were relayed to it.
#[test]
fn a_state_travels_along_a_chain() {
    let (mut world, nodes) = World::cluster(3, 4);
    let (a, b, c, d) = (&nodes[0], &nodes[1], &nodes[2], &nodes[3]);
    for (x, y) in [(a, c), (a, d), (b, d)] {
        world.partition_pair(x, y);
    }
    world.run_for(S * 7);
    world.give(a, Event::Cordon(true));
    world.run_for(MS * 2500);
    for node in [b, c, d] {
        assert_eq!(state(&world, node, a), Some(NodeState::Cordoned), "{node}");
    }
}

/// Rule 2.
#[test]
fn a_relayed_watermark_releases_claims() {
    let (mut world, runner, others) = World::owned(4, 3, &Setup::default());
    world.run_for(S);
    let (at, by) = (&others[0], &others[1]);
    let claim = world.claim_of(&runner, "a").unwrap().clone();
    let said = |watermark, version| RelayedHeader {
        session: runner.clone(),
        version,
        state: NodeState::Up,
        watermark,
        released: Vec::new(),
        linked: true,
    };
    let phase = |world: &World| {
        world.nodes[at].machine.view().get(&name("a"), &runner).unwrap().phase.clone()
    };
    let hear = |world: &mut World, said| {
        let message = Message::RelayedHeaders { headers: vec![said] };
        world.give(at, Event::Message { from: by.clone(), message });
    };
    hear(&mut world, said(claim.number - 1, 9));
    assert_eq!(phase(&world), Phase::Running);
    hear(&mut world, said(claim.number, 10));
    assert_eq!(phase(&world), Phase::Released);
}

/// Rule 13: a node without a direct path in either direction is asked through a relay, even if no answer has named it.
#[test]
fn a_node_known_only_second_hand_is_asked_by_relay() {
    let (mut world, nodes) = World::cluster(5, 2);
    let (a, b) = (&nodes[0], &nodes[1]);
    world.partition_pair(a, &session("n2"));
    let c = world.boot("n2", Setup::default(), Disk::default());
    world.run_for(S * 14);
    assert_eq!(world.nodes[&c].machine.state(), NodeState::Up);
    for (at, of) in [(&c, a), (a, &c)] {
        assert_eq!(state(&world, at, of), Some(NodeState::Up), "{of} at {at}");
        assert!(!world.nodes[at].machine.members().get(of).unwrap().has_sent_datagram);
        assert_eq!(world.count_notices(at, |n| *n == Notice::PeerUp(of.clone())), 1);
    }
    world.record_messages = true;
    world.goal = 100_000;
    let called = world.now;
    for i in 0..10 {
        world.start(a, &format!("t{i}"));
        world.start(&c, &format!("t{i}"));
    }
    world.run_for(S);
    let asks = |message: &Message| matches!(message, Message::Ask { .. });
    for (from, to) in [(&c, a), (a, &c)] {
        let first = world.sent.iter().find(|(_, by, _, message)| by == from && asks(message));
        let relayed = world.sent.iter().find(|(_, by, via, message)| {
            by == from
                && via == b
                && matches!(message, Message::Relay { to: end, message, .. } if end == to && asks(message))
        });
        let relayed = relayed.unwrap_or_else(|| panic!("{from} never asks {to}"));
        assert_eq!(relayed.0, first.unwrap().0, "only at a hint");
    }
    for i in 0..10 {
        let started = world.since(&format!("t{i}"), called);
        assert_eq!(started.len(), 1, "t{i}: {started:?}");
        assert!(started[0].start.since(called) < MS * 500, "it was waited for in vain");
    }
    world.run_for(S * 20);
    world.assert_no_overlap();
}

/// Datagrams pass but streams do not, so messages go through a peer that has a link to the recipient.
#[test]
fn a_node_without_a_link_to_a_reachable_peer_finds_a_relay() {
    let (mut world, nodes) = World::cluster(7, 3);
    let (a, b, c) = (&nodes[0], &nodes[1], &nodes[2]);
    assert!(world.nodes[a].machine.unlinked_peers().is_empty());
    for (at, with) in [(a, c), (c, a)] {
        world.give(at, Event::LinkDown { with: with.clone(), port_refused: false });
    }
    world.run_for(S);
    for (at, of) in [(a, c), (c, a)] {
        assert_eq!(world.nodes[at].machine.relay_to(of), Some(b), "{of} at {at}");
        assert_eq!(
            world.nodes[at].machine.unlinked_peers(),
            [(of.clone(), Some(b.clone()))].into()
        );
    }
    world.give(a, Event::LinkUp { with: c.clone() });
    assert_eq!(world.nodes[a].machine.relay_to(c), None, "it needs none");
}

#[test]
fn another_peer_takes_over_the_relaying() {
    let (mut world, nodes) = World::cluster(6, 4);
    let (a, c) = (&nodes[0], &nodes[2]);
    world.partition_pair(a, c);
    world.run_for(S * 8);
    let (via, _) = world.nodes[c].machine.members().get(a).unwrap().relay.clone().unwrap();
    world.crash(&via);
    world.run_for(S * 2);
    world.give(a, Event::Cordon(true));
    world.run_for(MS * 1500);
    assert_eq!(state(&world, c, a), Some(NodeState::Cordoned));
    let (next, _) = world.nodes[c].machine.members().get(a).unwrap().relay.clone().unwrap();
    assert_ne!(next, via);
}
