//! Tests of rare orders of events.

use super::*;

/// Two linked nodes must not keep asking each other for a table that only a third node can relay.
#[test]
fn a_table_with_only_one_possible_relay_reaches_all_nodes() {
    let (mut world, nodes) = World::new(4, 4);
    let [a, b, c, d] = &nodes[..] else { unreachable!() };
    world.split(&[a.clone(), b.clone()], std::slice::from_ref(d));
    world.register(d, ["x"], Consent::Local);
    world.run(1);
    world.register(a, ["x"], Consent::Local);
    world.run(20_000);
    for node in [a, b, c, d] {
        assert_eq!(world.holder(node, "x").as_ref(), Some(d), "{node}");
    }
    assert_eq!(world.holding("x"), std::slice::from_ref(d));
}

/// An older copy still has names that were released since, and the reader would never learn of those releases.
#[test]
fn a_copy_older_than_the_readers_is_not_relayed() {
    let (mut world, nodes) = World::new(6, 2);
    let (reader, asker) = (&nodes[0], &nodes[1]);
    let of = SessionId::new(NodeId::new("far").unwrap(), Uuid::from_u128(1));
    world.handle(reader, Event::PeerUp(of.clone()));
    let held = |i| Written(i, name(format!("t{i}")), WireRecord(1, 1, Meta::default()), None);
    let message = Message::Delta {
        of: of.clone(),
        after: 0,
        upto: 8,
        start_head: 8,
        pruned_upto: 0,
        pruned_epoch: 0,
        ack: false,
        more: false,
        changes: (1..=8).map(held).collect(),
        kinds: Default::default(),
    };
    world.handle(reader, Event::Message { from: of.clone(), message });
    world.take_messages(reader);
    for (start_head, answers) in [(8, 1), (100, 0)] {
        let message = Message::Position { of: of.clone(), upto: 2, start_head, wants_reply: false };
        world.handle(reader, Event::Message { from: asker.clone(), message });
        let sent_messages = world.take_messages(reader);
        let deltas = sent_messages
            .iter()
            .filter(|sent_messages| matches!(sent_messages, Message::Delta { .. }));
        assert_eq!(deltas.count(), answers, "{start_head}: {sent_messages:?}");
    }
}

/// A database that has seen the dead holder's token refuses a lower one.
#[test]
fn a_token_rises_above_that_of_a_winner_that_dies_during_the_conflict() {
    let (mut world, nodes) = World::new(8, 2);
    let (a, b) = (&nodes[0], &nodes[1]);
    world.break_link(a, b);
    world.register(a, ["early"], Consent::Local);
    world.run(50);
    for i in 0..20 {
        world.register(b, [format!("y{i}")], Consent::Local);
        world.run(1);
        world.release_all(b);
        world.run(1);
    }
    world.register(b, ["x"], Consent::Local);
    world.run(1);
    world.register(a, ["x"], Consent::Local);
    world.run(1);
    let token = |world: &World, at| world.nodes[at].index.get("x").unwrap().epoch;
    let other = token(&world, b);
    assert!(token(&world, a) < other, "or there is nothing to show");
    world.heal();
    let asks = |(_, message): &(Time, Message)| matches!(message, Message::Concede { .. });
    while !world.links.values().flatten().any(asks) {
        world.run(1);
    }
    world.die(b);
    world.run(50);
    assert_eq!(world.holder(a, "x").as_ref(), Some(a));
    assert!(token(&world, a) > other, "{} after {other}", token(&world, a));
}

/// The dead holder's records stay in the `NameIndex` until they are swept.
#[test]
fn a_holder_refuses_requests_before_its_dead_rival_is_swept() {
    let (mut world, nodes) = World::new(9, 3);
    let [b, c, d] = &nodes[..] else { unreachable!() };
    world.break_link(b, c);
    world.register(b, ["x"], Consent::Local);
    world.run(1);
    world.register(c, ["x"], Consent::Local);
    world.run(1);
    world.heal();
    while world.nodes[c].registrar.contested.is_empty() {
        world.run(1);
    }
    world.handle(c, Event::PeerGone(b.clone(), Gone::Dead));
    let (registered_at, names) = (u64::from(u32::MAX), vec![name("x")]);
    world.handle(
        c,
        Event::Message { from: d.clone(), message: Message::Ask { id: 1, registered_at, names } },
    );
    let refuses = |message: &Message| matches!(message, Message::Answer { refused, .. } if refused[..] == [(0, c.clone())]);
    assert!(world.take_messages(c).iter().any(refuses));
}

/// A faulty member may repeat a message any number of times.
#[test]
fn a_node_republishes_its_names_at_most_once_per_turn() {
    let (mut world, nodes) = World::new(10, 2);
    let (a, b) = (&nodes[0], &nodes[1]);
    world.register(a, (0..1000).map(|i| format!("t{i}")), Consent::Local);
    world.run(50);
    let clock = world.nodes[a].registrar.successor_clock();
    for pruned_epoch in clock..clock + 100 {
        let message = Message::Delta {
            of: b.clone(),
            after: 0,
            upto: 0,
            start_head: 0,
            pruned_upto: clock,
            pruned_epoch,
            ack: false,
            more: false,
            changes: Vec::new(),
            kinds: Default::default(),
        };
        world.handle(a, Event::Message { from: b.clone(), message });
    }
    world.nodes.get_mut(a).unwrap().registrar.turn(world.now);
    let actions = std::iter::from_fn(|| world.nodes.get_mut(a).unwrap().registrar.poll()).count();
    assert!((1000..1100).contains(&actions), "{actions} for 1000 names");
    let least = world.nodes[a].index.collect(|_| true).iter().map(|record| record.epoch).min();
    assert!(least.unwrap() > Epoch(clock + 99));
}

/// A position that could not be relayed intact is refused when it is first decoded.
#[test]
fn a_position_over_the_limit_is_not_decoded() {
    let of = SessionId::new(NodeId::new("far").unwrap(), Uuid::from_u128(1));
    let have = |upto, start_head| Message::Position {
        of: of.clone(),
        upto,
        start_head,
        wants_reply: false,
    };
    let reads = |message: &Message| {
        rmp_serde::from_slice::<Message>(&rmp_serde::to_vec(message).unwrap()).is_ok()
    };
    assert!(reads(&have(limits::MAX_COUNTER, limits::MAX_COUNTER)));
    assert!(!reads(&have(u64::MAX, 0)) && !reads(&have(0, u64::MAX)));
}

/// A node leaves a scope and joins it again while an answer is in flight.
#[test]
fn request_ids_are_not_reused_after_rejoining_a_scope() {
    let (mut world, nodes) = World::new(11, 2);
    let (a, b) = (&nodes[0], &nodes[1]);
    world.register(b, ["x"], Consent::Local);
    world.register(a, ["p"], Consent::Arbitrated);
    let request_ids = |sent_messages: Vec<Message>| -> Vec<u64> {
        let asks = sent_messages.into_iter().filter_map(|message| match message {
            Message::Ask { id: ask, .. } => Some(ask),
            _ => None,
        });
        asks.collect()
    };
    let first = request_ids(world.take_messages(a));
    world.rejoin_scope(a);
    world.register(a, ["x"], Consent::Arbitrated);
    let second = request_ids(world.take_messages(a));
    assert_eq!((first.len(), second.len()), (1, 1));
    assert_ne!(first, second);
}
