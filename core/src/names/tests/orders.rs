//! Tests of rare orders of events.

use super::*;

/// Two linked nodes must not keep asking each other for a table that only a third node can relay.
#[test]
fn who_is_reached_through_one_node_alone_is_known_by_all() {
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
fn nobody_passes_on_a_table_that_is_older_than_what_has_been_read_of_it() {
    let (mut world, nodes) = World::new(6, 2);
    let (reader, asker) = (&nodes[0], &nodes[1]);
    let of = SessionId::new(NodeId::new("far").unwrap(), Uuid::from_u128(1));
    world.give(reader, Event::Up(of.clone()));
    let held = |i| Written(i, name(format!("t{i}")), Held(1, 1, Meta::default()), None);
    let message = Message::Delta {
        of: of.clone(),
        after: 0,
        upto: 8,
        begun: 8,
        forgotten: 0,
        outdone: 0,
        ack: false,
        more: false,
        changes: (1..=8).map(held).collect(),
    };
    world.give(reader, Event::Message { from: of.clone(), message });
    world.says(reader);
    for (begun, answers) in [(8, 1), (100, 0)] {
        let message = Message::Have { of: of.clone(), upto: 2, begun, ask: false };
        world.give(reader, Event::Message { from: asker.clone(), message });
        let said = world.says(reader);
        let deltas = said.iter().filter(|said| matches!(said, Message::Delta { .. }));
        assert_eq!(deltas.count(), answers, "{begun}: {said:?}");
    }
}

/// A database that has seen the dead holder's token refuses a lower one.
#[test]
fn who_is_left_with_a_name_when_its_other_holder_dies_has_it_above_that_one() {
    let (mut world, nodes) = World::new(8, 2);
    let (a, b) = (&nodes[0], &nodes[1]);
    world.cut(a, b);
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
    let token = |world: &World, at| world.nodes[at].book.get("x").unwrap().epoch;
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

/// The dead holder's records stay in the `Book` until they are swept.
#[test]
fn a_holder_refuses_its_name_while_what_a_dead_one_held_is_removed() {
    let (mut world, nodes) = World::new(9, 3);
    let [b, c, d] = &nodes[..] else { unreachable!() };
    world.cut(b, c);
    world.register(b, ["x"], Consent::Local);
    world.run(1);
    world.register(c, ["x"], Consent::Local);
    world.run(1);
    world.heal();
    while world.nodes[c].registrar.contested.is_empty() {
        world.run(1);
    }
    world.give(c, Event::Gone(b.clone(), Gone::Dead));
    let (born, names) = (u64::from(u32::MAX), vec![name("x")]);
    world
        .give(c, Event::Message { from: d.clone(), message: Message::Ask { ask: 1, born, names } });
    let refuses = |message: &Message| matches!(message, Message::Answer { refused, .. } if refused[..] == [(0, c.clone())]);
    assert!(world.says(c).iter().any(refuses));
}

/// A faulty member may repeat a message any number of times.
#[test]
fn all_that_a_node_holds_is_said_anew_once_in_a_turn_at_most() {
    let (mut world, nodes) = World::new(10, 2);
    let (a, b) = (&nodes[0], &nodes[1]);
    world.register(a, (0..1000).map(|i| format!("t{i}")), Consent::Local);
    world.run(50);
    let clock = world.nodes[a].registrar.end();
    for outdone in clock..clock + 100 {
        let message = Message::Delta {
            of: b.clone(),
            after: 0,
            upto: 0,
            begun: 0,
            forgotten: clock,
            outdone,
            ack: false,
            more: false,
            changes: Vec::new(),
        };
        world.give(a, Event::Message { from: b.clone(), message });
    }
    world.nodes.get_mut(a).unwrap().registrar.turn(world.now);
    let actions = std::iter::from_fn(|| world.nodes.get_mut(a).unwrap().registrar.poll()).count();
    assert!((1000..1100).contains(&actions), "{actions} for 1000 names");
    let least = world.nodes[a].book.collect(|_| true).iter().map(|record| record.epoch).min();
    assert!(least.unwrap() > Epoch(clock + 99));
}

/// A position that could not be relayed intact is refused when it is first decoded.
#[test]
fn a_table_is_never_longer_than_can_be_said() {
    let of = SessionId::new(NodeId::new("far").unwrap(), Uuid::from_u128(1));
    let have = |upto, begun| Message::Have { of: of.clone(), upto, begun, ask: false };
    let reads = |message: &Message| {
        rmp_serde::from_slice::<Message>(&rmp_serde::to_vec(message).unwrap()).is_ok()
    };
    assert!(reads(&have(limits::COUNT, limits::COUNT)));
    assert!(!reads(&have(u64::MAX, 0)) && !reads(&have(0, u64::MAX)));
}

/// A node leaves a scope and joins it again while an answer is in flight.
#[test]
fn an_answer_to_a_question_of_a_former_life_gives_no_name() {
    let (mut world, nodes) = World::new(11, 2);
    let (a, b) = (&nodes[0], &nodes[1]);
    world.register(b, ["x"], Consent::Local);
    world.register(a, ["p"], Consent::Arbitrated);
    let questions = |said: Vec<Message>| -> Vec<u64> {
        let asks = said.into_iter().filter_map(|message| match message {
            Message::Ask { ask, .. } => Some(ask),
            _ => None,
        });
        asks.collect()
    };
    let first = questions(world.says(a));
    world.begin_anew(a);
    world.register(a, ["x"], Consent::Arbitrated);
    let second = questions(world.says(a));
    assert_eq!((first.len(), second.len()), (1, 1));
    assert_ne!(first, second);
}
