//! Tests of registrations, conflicts, tokens and the copying of tables.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use super::record::Holder;
use super::table::{Release, Table};
use super::*;
use crate::ids::{Name, NodeId, SessionId};
use crate::interface::Gone;
use crate::lease::Epoch;
use crate::limits::{self, Copied};
use crate::time::Time;

mod locks;
mod orders;
mod replacing;
mod silence;
mod world;

use world::*;

const MS: Duration = Duration::from_millis(1);
const TIMING: RegistrarTiming =
    RegistrarTiming { interval: Duration::from_millis(500), timeout: Duration::from_secs(2) };

/// The most names that one session may hold.
const LIMIT: usize = 100_000;

fn name(text: impl AsRef<str>) -> Name {
    Name::new(text).unwrap()
}

#[test]
fn all_nodes_see_registrations_updates_and_releases_in_order() {
    let (mut world, nodes) = World::new(1, 4);
    let call = world.register(&nodes[0], ["a", "b"], Consent::Arbitrated);
    world.run(50);
    let (registered_at, refused) = world.nodes[&nodes[0]].replies[&call].clone();
    assert_eq!(refused, []);
    for node in &nodes {
        assert_eq!(world.holder(node, "a").as_ref(), Some(&nodes[0]));
    }
    let meta = Meta::copied(b"new");
    world.handle(&nodes[0], Event::UpdateMeta { name: name("a"), registered_at, meta });
    world.handle(&nodes[0], Event::Release { names: vec![(name("b"), registered_at)] });
    // A release with another registration time has no effect.
    world.handle(&nodes[0], Event::Release { names: vec![(name("a"), registered_at + 1)] });
    world.run(50);
    world.assert_agreed("after all");
    for node in &nodes {
        assert_eq!(world.nodes[node].index.get("a").unwrap().meta.as_ref(), b"new");
        assert_eq!(world.holder(node, "b"), None);
        let reported: Vec<(String, bool, bool)> = world.nodes[node]
            .changes
            .iter()
            .map(|change| {
                let record = change.after.as_ref().or(change.before.as_ref()).unwrap();
                let name = record.name.as_str().to_owned();
                (name, change.before.is_some(), change.after.is_some())
            })
            .collect();
        let row = |name: &str, before, after| (name.to_owned(), before, after);
        let expected = [
            row("a", false, true),
            row("b", false, true),
            row("a", true, true),
            row("b", true, false),
        ];
        assert_eq!(reported, expected, "{node}");
    }
}

#[test]
fn exactly_one_of_concurrent_requests_gets_the_name() {
    for seed in 0..200 {
        let (mut world, nodes) = World::new(seed, 4);
        let mut calls = Vec::new();
        for node in &nodes {
            let delay = world.rng.random_range(0..6);
            world.run(delay);
            calls.push((node, world.register(node, ["a", "b"], Consent::Arbitrated)));
        }
        for _ in 0..100 {
            world.run(1);
            assert!(world.holding("a").len() <= 1, "seed {seed}: never two");
        }
        for text in ["a", "b"] {
            assert_eq!(world.holding(text).len(), 1, "seed {seed}: never none");
            let refused = calls.iter().filter(|(node, call)| {
                let refused = &world.nodes[*node].replies[call].1;
                refused.iter().any(|(refused, _)| *refused == name(text))
            });
            assert_eq!(refused.count(), 3, "seed {seed}");
        }
        world.assert_agreed(&format!("seed {seed}"));
    }
}

#[test]
fn a_node_that_stalls_during_its_request_takes_no_refused_name() {
    for asleep in 0..2 {
        let (mut world, nodes) = World::new(1, 2);
        for node in &nodes {
            world.register(node, ["x"], Consent::Arbitrated);
        }
        world.run(1);
        world.stall(&nodes[asleep], 3_000);
        for _ in 0..3_000 {
            assert!(world.holding("x").len() <= 1, "{asleep}: never two");
            world.run(1);
        }
        assert_eq!(world.holding("x").len(), 1, "{asleep}: never none");
    }
}

/// A node stalls like this on a machine that is always overloaded.
#[test]
fn a_node_that_stalls_constantly_still_finishes_its_request() {
    let (mut world, nodes) = World::new(1, 3);
    let call = world.register(&nodes[0], ["x"], Consent::Arbitrated);
    for _ in 0..12 {
        world.stall(&nodes[0], 1_500);
    }
    assert!(world.nodes[&nodes[0]].replies.contains_key(&call));
    assert_eq!(world.holding("x"), [nodes[0].clone()]);
}

#[test]
fn the_count_of_names_is_zero_after_a_node_leaves() {
    let (mut world, nodes) = World::new(1, 2);
    world.register(&nodes[0], ["x", "y"], Consent::Arbitrated);
    world.run(50);
    let Node { registrar, index, .. } = world.nodes.remove(&nodes[0]).unwrap();
    assert_eq!(index.held_count(), 2);
    index.clear();
    assert_eq!(index.held_count(), 0);
    drop(registrar);
    assert_eq!(index.held_count(), 0);
}

#[test]
fn a_lost_request_is_repeated() {
    let (mut world, nodes) = World::new(2, 3);
    let call = world.register(&nodes[0], ["a"], Consent::Arbitrated);
    world.run(1);
    world.links.clear();
    world.run(550);
    assert!(world.nodes[&nodes[0]].replies.contains_key(&call), "silence is no consent yet");
    world.assert_agreed("after all");
}

#[test]
fn messages_stay_small_with_the_longest_names() {
    let (mut world, nodes) = World::new(3, 2);
    world.split(&nodes[..1], &nodes[1..]);
    let names: Vec<String> = (0..5_000).map(|i| format!("{i:0>250}")).collect();
    for node in &nodes {
        world.register(node, &names, Consent::Arbitrated);
    }
    world.run(3_000);
    world.heal();
    let mut longest = 0;
    for _ in 0..3_000 {
        world.run(1);
        let messages = world.links.values().flatten();
        longest = longest
            .max(messages.map(|(_, it)| rmp_serde::to_vec(it).unwrap().len()).max().unwrap_or(0));
    }
    assert!((200_000..400_000).contains(&longest), "{longest} bytes");
    world.assert_agreed("after all");
    assert_eq!(world.nodes[&nodes[0]].index.held_count(), names.len());
}

#[test]
fn after_a_partition_only_the_earlier_holder_keeps_each_name() {
    for seed in 0..50 {
        let (mut world, nodes) = World::new(seed, 4);
        world.register(&nodes[3], ["kept"], Consent::Arbitrated);
        world.run(50);
        world.split(&nodes[..2], &nodes[2..]);
        world.declare_unlinked_dead();
        world.run(50);
        // Many registrations on one side must not make that side's times later.
        for i in 0..50 {
            world.register(&nodes[2], [format!("other{i}")], Consent::Arbitrated);
            world.run(1);
        }
        let both: Vec<String> = (0..50).map(|i| format!("t{i}")).collect();
        world.register(&nodes[2], &both, Consent::Arbitrated);
        world.run(50);
        let call =
            world.register(&nodes[0], both.iter().chain([&"kept".into()]), Consent::Arbitrated);
        world.run(50);
        assert_eq!(world.nodes[&nodes[0]].replies[&call].1, [], "each side serves all names");
        let token =
            |world: &World, text: &str| world.nodes[&nodes[0]].index.get(text).unwrap().epoch;
        let lost: BTreeMap<&String, Epoch> =
            both.iter().map(|text| (text, token(&world, text))).collect();
        world.heal();
        world.run(200);
        world.assert_agreed(&format!("seed {seed}"));
        for (text, lost) in lost {
            assert_eq!(world.holder(&nodes[1], text).as_ref(), Some(&nodes[2]), "it was first");
            // A database that has seen the loser's token must accept the winner's.
            assert!(token(&world, text) > lost, "{text}");
        }
        assert_eq!(world.holder(&nodes[0], "kept").as_ref(), Some(&nodes[3]), "it was first");
    }
}

/// Only the earlier holder calls its resolver, and only once, so even a random resolver leaves one holder.
#[test]
fn a_resolver_that_contradicts_itself_leaves_one_holder_of_each_name() {
    for seed in 0..50 {
        let (mut world, nodes) = World::new(seed, 4);
        for (i, node) in world.nodes.values_mut().enumerate() {
            let rng = std::sync::Mutex::new(SmallRng::seed_from_u64(seed + i as u64));
            let keeps = move |_: &Arc<Record>, _: &Arc<Record>| rng.lock().unwrap().random();
            node.registrar.resolver = Some(Resolver(Arc::new(keeps)));
        }
        world.split(&nodes[..2], &nodes[2..3]);
        world.split(&nodes[..3], &nodes[3..]);
        world.declare_unlinked_dead();
        world.run(50);
        let names: Vec<String> = (0..50).map(|i| format!("t{i}")).collect();
        for node in [&nodes[1], &nodes[2], &nodes[3]] {
            world.register(node, &names, Consent::Arbitrated);
            world.run(20);
        }
        world.heal();
        world.run(40);
        // Lose some of the messages, so that they have to be repeated.
        world.break_link(&nodes[1], &nodes[2]);
        world.run(700);
        world.heal();
        world.run(3000);
        world.assert_agreed(&format!("seed {seed}"));
        let held = |text: &String| world.holder(&nodes[0], text).is_some();
        assert!(names.iter().all(held), "seed {seed}: none is lost");
        let last = |text: &&String| world.holder(&nodes[0], text).as_ref() == Some(&nodes[3]);
        assert!(names.iter().any(|text| last(&text)), "the order alone would have said otherwise");
    }
}

#[test]
fn a_wait_for_all_names_ends_when_all_tables_have_arrived() {
    let (mut world, nodes) = World::new(6, 3);
    let all: Vec<String> = (0..30_000).map(|i| format!("t{i}")).collect();
    world.register(&nodes[0], &all, Consent::Local);
    world.run(200);
    let late = world.join(9);
    // The late node has no link to this one.
    let away = world.join_as(10, 0, Some(&late));
    for node in [&nodes[0], &nodes[1], &nodes[2], &late] {
        world.handle(node, Event::AwaitAllNames { call: 1 });
    }
    let mut waited = 0;
    while !world.nodes[&late].ended_waits.contains(&1) {
        assert!(waited < 50 || !world.nodes[&nodes[0]].ended_waits.is_empty(), "it knows them all");
        world.run(1);
        waited += 1;
    }
    assert_eq!(world.nodes[&late].index.held_count(), all.len());
    assert_eq!(waited, 2_000, "{away} is waited for as long as for an answer");
    let behind = |of: &SessionId| world.nodes[&late].registrar.peers[of].holder.behind_since();
    assert!(behind(&nodes[0]).is_none() && behind(&away).is_some());
}

#[test]
fn an_unreachable_holder_keeps_its_name_until_it_is_declared_dead() {
    let (mut world, nodes) = World::new(3, 3);
    world.register(&nodes[2], ["a"], Consent::Arbitrated);
    world.run(50);
    world.split(&nodes[..2], &nodes[2..]);
    let call = world.register(&nodes[0], ["a"], Consent::Arbitrated);
    world.run(50);
    let refused = (name("a"), Refusal::Unreachable(nodes[2].clone()));
    assert_eq!(world.nodes[&nodes[0]].replies[&call].1, [refused]);
    assert_eq!(
        world.nodes[&nodes[0]].index.get("a").unwrap().holder.reachability(),
        Reachability::Unlinked
    );
    world.declare_unlinked_dead();
    assert!(world.nodes[&nodes[0]].index.get("a").is_none(), "at once");
    assert_eq!(world.nodes[&nodes[0]].index.held_count(), 0, "and does not count");
    let call = world.register(&nodes[0], ["a"], Consent::Arbitrated);
    world.run(50);
    assert_eq!(world.nodes[&nodes[0]].replies[&call].1, []);
}

/// Two of three nodes have no link, and learn each other's names through the third.
#[test]
fn names_stay_known_and_unique_across_one_broken_link() {
    let (mut world, nodes) = World::new(4, 3);
    world.break_link(&nodes[0], &nodes[1]);
    world.register(&nodes[0], ["a"], Consent::Local);
    world.run(1200);
    assert_eq!(world.holder(&nodes[1], "a").as_ref(), Some(&nodes[0]));
    let both = [&nodes[0], &nodes[1]].map(|node| world.register(node, ["b"], Consent::Arbitrated));
    world.run(2500);
    assert_eq!(world.holding("b").len(), 1, "the third one gives it to one of them");
    assert_eq!(both.len(), 2);
}

#[test]
fn new_and_returning_nodes_get_exactly_the_held_names() {
    let (mut world, nodes) = World::new(5, 3);
    let all: Vec<String> = (0..12_000).map(|i| format!("t{i}")).collect();
    world.register(&nodes[0], &all, Consent::Local);
    world.run(100);
    world.break_link(&nodes[0], &nodes[1]);
    world.break_link(&nodes[2], &nodes[1]);
    let born = world.nodes[&nodes[0]].index.get("t0").unwrap().registered_at;
    let gone = all[..11_000].iter().map(|text| (name(text), born)).collect();
    world.handle(&nodes[0], Event::Release { names: gone });
    world.register(&nodes[0], ["new"], Consent::Local);
    world.run(100);
    world.heal();
    let late = world.join(9);
    world.run(300);
    world.assert_agreed("after all");
    assert_eq!(world.nodes[&nodes[1]].index.held_count(), 1_001);
    assert_eq!(world.nodes[&late].index.held_count(), 1_001);
    assert!(world.nodes[&nodes[1]].index.get("t5").is_none());
}

/// The table has more names than fit into a message, and more releases than it remembers.
#[test]
fn a_new_node_finishes_reading_a_long_table() {
    let (mut world, nodes) = World::new(5, 2);
    let names = |of: &str, count| (0..count).map(|i| format!("{of}{i}")).collect::<Vec<_>>();
    world.register(&nodes[0], names("t", 9_000), Consent::Local);
    for round in 0..11 {
        let call = world.register(&nodes[0], names("short", 1_000), Consent::Local);
        world.run(20);
        let born = world.nodes[&nodes[0]].replies[&call].0;
        let gone = names("short", 1_000).iter().map(|text| (name(text), born)).collect();
        world.handle(&nodes[0], Event::Release { names: gone });
        // A name is also released while the new node reads the table.
        if round == 10 {
            let late = world.join(9);
            world.run(5);
            let born = world.nodes[&nodes[0]].index.get("t0").unwrap().registered_at;
            world.handle(&nodes[0], Event::Release { names: vec![(name("t0"), born)] });
            world.run(300);
            assert_eq!(world.nodes[&late].index.held_count(), 8_999);
            let sent = world.sent;
            world.run(5_000);
            assert!(world.sent - sent < 200, "and that is the end of it");
        }
    }
    world.assert_agreed("after all");
}

/// The nodes' clocks differ, and the name is held and released during a partition.
#[test]
fn a_new_token_exceeds_all_that_the_answering_peers_know() {
    let (mut world, nodes) = World::new(7, 2);
    let ahead = world.join_as(2, 60_000_000, None);
    world.run(50);
    world.break_link(&ahead, &nodes[0]);
    let token = |world: &World, at| world.nodes[at].index.get("x").unwrap().epoch;
    let call = world.register(&ahead, ["x"], Consent::Arbitrated);
    world.run(2_500);
    let before = token(&world, &ahead);
    let born = world.nodes[&ahead].replies[&call].0;
    world.handle(&ahead, Event::Release { names: vec![(name("x"), born)] });
    world.run(50);
    world.heal();
    world.run(50);
    world.register(&nodes[0], ["x"], Consent::Arbitrated);
    world.run(50);
    assert!(token(&world, &nodes[0]) > before);
}

#[test]
fn each_new_registration_of_a_name_has_a_higher_token() {
    let (mut world, nodes) = World::new(3, 1);
    let mut last = Epoch(0);
    for _ in 0..3 {
        world.register(&nodes[0], ["lock"], Consent::Local);
        world.run(1);
        let epoch = world.nodes[&nodes[0]].index.get("lock").unwrap().epoch;
        assert!(epoch > last, "{epoch} after {last}");
        last = epoch;
        world.release_all(&nodes[0]);
        world.run(1);
    }

    let (mut world, nodes) = World::new(3, 2);
    let (a, b) = (&nodes[0], &nodes[1]);
    world.register(a, ["a"], Consent::Local);
    // Refused requests advance the logical clock, although no record carries their times.
    for _ in 0..20 {
        world.register(a, ["a"], Consent::Arbitrated);
        world.run(1);
    }
    world.run(50);
    world.register(b, ["lock"], Consent::Arbitrated);
    world.run(50);
    let epoch = |world: &World| world.nodes[b].index.get("lock").unwrap().epoch;
    let first = epoch(&world);
    world.release_all(b);
    world.run(50);
    world.register(a, ["lock"], Consent::Arbitrated);
    world.run(50);
    assert!(epoch(&world) > first, "{} after {first}", epoch(&world));
}

/// A node leaves a scope and joins it again while its links are broken.
#[test]
fn peers_replace_the_table_of_a_session_that_rejoins() {
    let (mut world, nodes) = World::new(4, 3);
    let (a, c) = (&nodes[0], &nodes[2]);
    world.register(c, (0..50).map(|i| format!("old{i}")), Consent::Local);
    world.run(50);
    world.split(std::slice::from_ref(c), &nodes[..2]);
    world.rejoin_scope(c);
    world.register(c, ["new"], Consent::Local);
    world.run(50);
    world.heal();
    world.run(2000);
    assert_eq!((world.holder(a, "old7"), world.holder(a, "new").as_ref()), (None, Some(c)));
    world.assert_agreed("after the heal");
}

#[test]
fn a_loser_releases_the_name_if_the_link_breaks_before_the_confirmation() {
    let (mut world, nodes) = World::new(5, 3);
    let (one, other) = (&nodes[0], &nodes[1]);
    world.break_link(one, other);
    for node in [one, other] {
        world.register(node, ["x"], Consent::Local);
    }
    world.run(5);
    world.heal();
    let asks = |(_, message): &(Time, Message)| matches!(message, Message::Concede { .. });
    while !world.links.values().flatten().any(asks) {
        world.run(1);
    }
    world.break_link(one, other);
    world.run(10_000);
    assert_eq!(world.holding("x").len(), 1);
}

#[test]
fn a_partial_table_is_relayed_as_partial() {
    let (mut world, nodes) = World::new(6, 2);
    let (reader, asker) = (&nodes[0], &nodes[1]);
    let of = SessionId::new(NodeId::new("far").unwrap(), Uuid::from_u128(1));
    world.handle(reader, Event::PeerUp(of.clone()));
    let held = |i| Written(i, name(format!("t{i}")), WireRecord(1, 1, Meta::default()), None);
    let delta = |after, upto, more| Message::Delta {
        of: of.clone(),
        after,
        upto,
        start_head: 9,
        pruned_upto: 0,
        pruned_epoch: 0,
        ack: false,
        more,
        changes: (after + 1..=upto).map(held).collect(),
        kinds: Default::default(),
    };
    let ask = Message::Position { of: of.clone(), upto: 2, start_head: 9, wants_reply: false };
    for (message, is_part) in [(delta(0, 5, true), true), (delta(5, 9, false), false)] {
        world.handle(reader, Event::Message { from: of.clone(), message });
        world.take_messages(reader);
        world.handle(reader, Event::Message { from: asker.clone(), message: ask.clone() });
        let sent_messages =
            world.take_messages(reader).into_iter().filter_map(|message| match message {
                Message::Delta { more, .. } => Some(more),
                _ => None,
            });
        assert_eq!(sent_messages.collect::<Vec<_>>(), [is_part]);
    }
}

/// This happens if a relay was asked just before the link to the writer came up.
#[test]
fn an_older_relayed_table_does_not_replace_the_writers_own() {
    let (mut world, nodes) = World::new(7, 2);
    let (reader, relay) = (&nodes[0], &nodes[1]);
    let of = SessionId::new(NodeId::new("far").unwrap(), Uuid::from_u128(1));
    world.handle(reader, Event::PeerUp(of.clone()));
    world.handle(reader, Event::Linked(of.clone()));
    for (from, upto) in [(&of, 5), (relay, 2)] {
        let held = |i| Written(i, name(format!("t{i}")), WireRecord(1, 1, Meta::default()), None);
        let changes = (1..=upto).map(held).collect();
        let (of, after, start_head) = (of.clone(), 0, upto);
        let message = Message::Delta {
            of,
            after,
            upto,
            start_head,
            pruned_upto: 0,
            pruned_epoch: 0,
            ack: false,
            more: false,
            changes,
            kinds: Default::default(),
        };
        world.handle(reader, Event::Message { from: from.clone(), message });
    }
    assert_eq!(world.nodes[reader].index.held_count(), 5);
}

#[test]
fn a_node_without_peers_allows_a_request() {
    let (mut world, nodes) = World::new(8, 1);
    let from = SessionId::new(NodeId::new("far").unwrap(), Uuid::from_u128(1));
    let message = Message::Ask { id: 1, registered_at: 1, names: vec![name("x")] };
    world.handle(&nodes[0], Event::Message { from, message });
    let registrar = &mut world.nodes.get_mut(&nodes[0]).unwrap().registrar;
    let mut sent = std::iter::from_fn(|| registrar.poll());
    let is_yes = |action| match action {
        Action::Send { message, .. } => {
            matches!(&*message, Message::Answer { refused, .. } if refused.is_empty())
        }
        _ => false,
    };
    assert!(sent.any(is_yes));
}

#[test]
fn many_releases_during_a_read_do_not_restart_it() {
    let mut table = Table::default();
    let holder = Holder::new(SessionId::new(NodeId::new("n").unwrap(), Uuid::nil()));
    let record = |seq| Record {
        name: name(format!("t{seq}")),
        holder: holder.clone(),
        registered_at: 1,
        epoch: Epoch(1),
        seq,
        meta: Meta::default(),
        kind: Kind::Plain,
    };
    for seq in 1..=40_000 {
        table.put(Arc::new(record(seq)));
    }
    let start_head = table.head;
    let first = table.delta_after(0, 0);
    for seq in 1..=15_000 {
        table.remove(&record(seq));
        let (name, epoch) = (name(format!("t{seq}")), Epoch(1));
        table.add_release(
            start_head + seq,
            Release { name, epoch, replaced_at: 0, was_lost: false },
        );
    }
    assert_eq!(table.delta_after(first.upto, first.start_head).after, first.upto, "not anew");
}

#[test]
fn a_token_rises_above_that_of_a_rival_that_released_during_a_partition() {
    for (declared_dead, forgotten) in [(false, false), (true, false), (false, true)] {
        let (mut world, nodes) = World::new(9, 2);
        let [a, b] = nodes.as_slice() else { unreachable!() };
        let register = |world: &mut World| {
            world.register(a, ["x", "y"], Consent::Local);
            world.run(50);
        };
        // A node that knows of the names can register them only after it has declared their holder dead.
        if declared_dead {
            register(&mut world);
            world.break_link(a, b);
            world.declare_unlinked_dead();
        } else {
            world.break_link(a, b);
            register(&mut world);
        }
        let token =
            |world: &World, at, name| world.nodes[at].index.get_own(name, at).unwrap().epoch;
        let mut last = Vec::new();
        for text in ["x", "y"] {
            let call = world.register(b, [text], Consent::Local);
            world.run(50);
            last.push(token(&world, b, text));
            let born = world.nodes[b].replies[&call].0;
            world.handle(b, Event::Release { names: vec![(name(text), born)] });
            world.run(50);
        }
        if forgotten {
            // Release more names than a table remembers.
            world.register(b, (0..10_100).map(|i| format!("n{i}")), Consent::Local);
            world.release_all(b);
        }
        world.heal();
        world.run(1_000);
        world.assert_agreed("after all");
        for (text, last) in ["x", "y"].into_iter().zip(last) {
            let context = format!("{text}, given up: {declared_dead}, forgotten: {forgotten}");
            assert!(token(&world, a, text) > last, "{context}");
        }
    }
}

/// A lock's token exceeds those of all earlier holders, even of one that died before the partition healed.
#[test]
fn a_token_rises_above_that_of_a_rival_that_died_during_a_partition() {
    // The survivor is declared dead before the rival registers, or after the rival's death, or was never known there.
    for (case, newcomer) in [("before", false), ("after", false), ("new", true)] {
        let (mut world, nodes) = World::new(9, 3);
        let [a, b, c] = nodes.as_slice() else { unreachable!() };
        let token = |world: &World, at| world.nodes[at].index.get_own("x", at).unwrap().epoch;
        world.split(std::slice::from_ref(a), &[b.clone(), c.clone()]);
        if case == "before" {
            world.declare_unlinked_dead();
        }
        let holder = if newcomer { world.join_apart(3, &[b, c]) } else { a.clone() };
        world.run(50);
        world.register(&holder, ["x"], Consent::Local);
        world.run(50);
        world.register(b, ["x"], Consent::Local);
        world.run(50);
        let last = token(&world, b);
        assert!(last > token(&world, &holder), "{case}");
        world.die(b);
        world.run(50);
        world.broken_links.retain(|(one, other)| one != b && other != b);
        world.declare_unlinked_dead();
        world.run(50);
        world.heal();
        world.run(1_000);
        world.assert_agreed(case);
        let kept = token(&world, &holder);
        assert!(kept > last, "{case}: {kept} after {last}");
        world.break_link(&holder, c);
        world.heal();
        world.run(1_000);
        assert_eq!(token(&world, &holder), kept, "nothing is said anew for a link that broke");
    }
}

#[test]
fn a_resent_table_reports_no_old_release_of_a_held_name() {
    let (mut world, nodes) = World::new(10, 2);
    let [a, b] = nodes.as_slice() else { unreachable!() };
    let call = world.register(a, ["x"], Consent::Local);
    world.run(50);
    let born = world.nodes[a].replies[&call].0;
    world.handle(a, Event::Release { names: vec![(name("x"), born)] });
    world.register(a, ["x"], Consent::Local);
    world.run(50);
    let reported = world.nodes[b].changes.len();
    let from_start =
        Message::Position { of: a.clone(), upto: 0, start_head: 0, wants_reply: false };
    world.handle(a, Event::Message { from: b.clone(), message: from_start });
    world.run(50);
    assert_eq!(world.nodes[b].changes.len(), reported);
    world.assert_agreed("after all");
}

/// The two holders know of each other only through a third node.
#[test]
fn a_conflict_is_resolved_between_nodes_that_never_had_a_link() {
    let (mut world, nodes) = World::new(8, 2);
    let other = world.join_as(2, 0, Some(&nodes[0]));
    world.run(50);
    for node in [&nodes[0], &other] {
        world.register(node, ["x"], Consent::Local);
        assert!(!world.nodes[node].index.get("x").unwrap().holder.is_gone());
    }
    world.run(6_000);
    let (first, last) = (nodes[0].clone().min(other.clone()), nodes[0].clone().max(other));
    assert_eq!(world.holding("x"), std::slice::from_ref(&first));
    let seen = world.nodes[&last].index.get("x").unwrap();
    assert!(seen.holder.session == first && seen.holder.reachability() == Reachability::Unlinked);
}

/// The earlier holder's resolver chooses the later holder, whose own record stays visible throughout.
#[test]
fn the_resolvers_choice_never_sees_its_name_as_lost() {
    let (mut world, nodes) = World::new(9, 2);
    world.split(&nodes[..1], &nodes[1..]);
    world.declare_unlinked_dead();
    world.run(10);
    for (node, keeps) in [(&nodes[0], false), (&nodes[1], true)] {
        let keeps = move |_: &Arc<Record>, _: &Arc<Record>| keeps;
        world.nodes.get_mut(node).unwrap().registrar.resolver = Some(Resolver(Arc::new(keeps)));
        world.register(node, ["x"], Consent::Local);
        world.run(10);
    }
    world.heal();
    for _ in 0..1_000 {
        world.run(1);
        assert!(world.nodes[&nodes[1]].index.get_own("x", &nodes[1]).is_some());
    }
    assert_eq!(world.holding("x"), &nodes[1..]);
    assert!(world.nodes[&nodes[0]].index.get_own("x", &nodes[0]).is_none());
    world.assert_agreed("after all");
    for node in &nodes {
        let changes = &world.nodes[node].changes;
        let conflicts = changes.iter().filter(|change| change.cause == ChangeCause::Conflict);
        assert_eq!(conflicts.count(), 1, "{changes:?}");
    }
}

/// Lookups have returned the other holder meanwhile, so watchers must learn which holder is left.
#[test]
fn watchers_learn_the_last_holder_after_an_interim_winner() {
    let (mut world, nodes) = World::new(9, 3);
    let [first, last, reader] = nodes.as_slice() else { unreachable!() };
    world.split(&nodes[..1], &nodes[1..]);
    world.declare_unlinked_dead();
    world.run(10);
    world.register(first, ["x"], Consent::Local);
    world.run(10);
    world.register(last, ["x"], Consent::Local);
    world.run(10);
    // The two holders stay partitioned from each other.
    world.broken_links.retain(|(one, other)| one == last || other == last);
    world.link(first, reader);
    world.run(300);
    assert_eq!(world.holder(reader, "x").as_ref(), Some(first));
    world.release_all(first);
    world.run(100);
    assert_eq!(world.holder(reader, "x").as_ref(), Some(last));
    let reported = world.nodes[reader].changes.last().unwrap();
    let of = |record: &Option<Arc<Record>>| record.as_ref().map(|r| r.holder.session.clone());
    assert_eq!(
        (of(&reported.before), of(&reported.after)),
        (Some(first.clone()), Some(last.clone()))
    );
}

/// A node receives a table that it already has, from the beginning.
#[test]
fn a_resent_table_reports_no_change_to_watchers() {
    let (mut world, nodes) = World::new(1, 2);
    let [a, b] = nodes.as_slice() else { unreachable!() };
    world.register(a, (0..50).map(|i| format!("user/{i}")), Consent::Local);
    world.run(100);
    let changes = |world: &World| world.nodes[b].changes.len();
    assert_eq!(changes(&world), 50);
    let from_start =
        Message::Position { of: a.clone(), upto: 0, start_head: 0, wants_reply: false };
    world.handle(a, Event::Message { from: b.clone(), message: from_start });
    world.run(100);
    assert_eq!(changes(&world), 50);
    world.assert_agreed("told again");
}

#[test]
fn changes_that_follow_each_other_quickly_are_sent_together() {
    let (mut world, nodes) = World::new(1, 3);
    let before = world.sent;
    for number in 0..10 {
        world.register(&nodes[0], [format!("{number}")], Consent::Local);
        world.run_steps(1, MS / 20);
    }
    let at_once = 2;
    assert_eq!(world.sent - before, at_once, "the first one, to both, and no other yet");
    world.run(15);
    assert_eq!(world.holder(&nodes[1], "9").as_ref(), Some(&nodes[0]));
    assert_eq!(world.sent - before, at_once * 2, "all others in one message");
}

#[test]
fn a_wait_for_peers_ends_when_enough_have_the_registration() {
    let (mut world, nodes) = World::new(6, 3);
    world.register(&nodes[0], ["a"], Consent::Local);
    world.handle(&nodes[0], Event::AwaitPeers { call: 77, peers: 2 });
    while world.nodes[&nodes[0]].ended_waits.is_empty() {
        assert!(world.now.as_micros() < 10_000_000, "it comes to that");
        world.run(1);
    }
    assert!(nodes.iter().all(|node| world.holder(node, "a").is_some()));
}

/// Runs registrations, releases, deaths, partitions and heals in random order.
#[test]
fn all_nodes_agree_after_random_operations_and_faults() {
    for seed in 0..60 {
        let (mut world, mut nodes) = World::new(seed, 4);
        let mut born = 4;
        for _ in 0..120 {
            let at = nodes[world.rng.random_range(0..nodes.len())].clone();
            let text = format!("t{}", world.rng.random_range(0..6));
            match world.rng.random_range(0..20) {
                0..8 => drop(world.register(&at, [text], Consent::Arbitrated)),
                8..12 => drop(world.register(&at, [text], Consent::Local)),
                12..16 => {
                    let held = world.nodes[&at]
                        .registrar
                        .record_of(&world.nodes[&at].registrar.me.clone(), &name(&text));
                    if let Some(held) = held {
                        let names = vec![(held.name.clone(), held.registered_at)];
                        world.handle(&at, Event::Release { names });
                    }
                }
                16 if nodes.len() > 2 => {
                    nodes.retain(|node| *node != at);
                    world.broken_links.retain(|(a, b)| *a != at && *b != at);
                    world.die(&at);
                }
                17 => {
                    nodes.push(world.join(born));
                    born += 1;
                }
                18 => {
                    let half = nodes.len() / 2;
                    let (one, other) = nodes.split_at(half);
                    let (one, other) = (one.to_vec(), other.to_vec());
                    world.split(&one, &other);
                    if world.rng.random() {
                        world.declare_unlinked_dead();
                    }
                }
                _ => world.heal(),
            }
            let pause = world.rng.random_range(0..40);
            world.run(pause);
        }
        world.heal();
        world.run(6_000);
        world.assert_agreed(&format!("seed {seed}"));
        world.assert_watchers_agree(&format!("seed {seed}"));
    }
}

#[test]
fn the_limit_of_names_applies_to_own_and_copied_tables() {
    const LIMIT: usize = 1000;
    let (mut world, nodes) = World::new(2, 3);
    world.nodes.values_mut().for_each(|node| node.registrar.max_names = LIMIT);
    let names = |from: usize, to: usize| (from..to).map(|i| format!("t{i}"));
    for consent in [Consent::Arbitrated, Consent::Local] {
        let call = world.register(&nodes[0], names(0, LIMIT + 5), consent);
        world.run(50);
        let refused = &world.nodes[&nodes[0]].replies[&call].1;
        assert_eq!(refused.len(), 5);
        assert!(refused.iter().all(|(_, why)| *why == Refusal::Full), "{refused:?}");
        world.assert_agreed("full");
        world.release_all(&nodes[0]);
        world.run(50);
    }
    // One node has a higher limit than its peers.
    world.nodes.get_mut(&nodes[0]).unwrap().registrar.max_names = LIMIT * 2;
    world.register(&nodes[0], names(0, LIMIT + 5), Consent::Local);
    world.run(50);
    for node in &nodes[1..] {
        assert_eq!(world.nodes[node].index.held_count(), LIMIT);
        assert_eq!(world.nodes[node].left_out, 5);
    }
    // Releases free capacity on the peers.
    world.release_all(&nodes[0]);
    world.run(50);
    world.register(&nodes[0], names(LIMIT, LIMIT + 5), Consent::Local);
    world.run(50);
    world.assert_agreed("there is room again");
}

/// Limits differ like this while a deploy raises them.
#[test]
fn a_conflict_is_resolved_even_beyond_the_limit_of_names() {
    let (mut world, nodes) = World::new(2, 2);
    let [old, new] = nodes.as_slice() else { unreachable!() };
    world.nodes.get_mut(old).unwrap().registrar.max_names = 10;
    world.break_link(old, new);
    world.register(new, (0..15).map(|i| format!("t{i:02}")), Consent::Local);
    world.run(50);
    world.register(old, ["t14"], Consent::Local);
    world.run(50);
    world.heal();
    world.run(5_000);
    assert_eq!(world.holding("t14"), std::slice::from_ref(new));
}

/// One member sends random messages, limited only by what can be decoded.
#[test]
#[ignore = "slow"]
fn random_messages_cause_no_panic_and_block_no_registration() {
    for seed in 0..200 {
        let (mut world, nodes) = World::new(seed, 3);
        world.register(&nodes[0], ["a", "b"], Consent::Arbitrated);
        for _ in 0..200 {
            let message = random_message(&mut world.rng, &nodes);
            let to = nodes[world.rng.random_range(0..2)].clone();
            world.handle(&to, Event::Message { from: nodes[2].clone(), message });
            let pause = world.rng.random_range(0..3);
            world.run(pause);
        }
        world.die(&nodes[2]);
        world.run(5_000);
        let call = world.register(&nodes[1], ["mine"], Consent::Arbitrated);
        world.run(5_000);
        assert_eq!(world.nodes[&nodes[1]].replies[&call].1, [], "seed {seed}");
        assert_eq!(world.holder(&nodes[1], "mine").as_ref(), Some(&nodes[1]), "seed {seed}");
    }
}

fn random_message(rng: &mut SmallRng, nodes: &[SessionId]) -> Message {
    let number = |rng: &mut SmallRng| match rng.random_range(0..4) {
        0 => rng.random_range(0..4),
        1 => u64::MAX - rng.random_range(0..2),
        _ => rng.random_range(0..1 << 40),
    };
    let time = |rng: &mut SmallRng| number(rng).min(limits::MAX_COUNTER);
    let named = |rng: &mut SmallRng| name(["a", "b", "c", "x/~1"][rng.random_range(0..4)]);
    let names = |rng: &mut SmallRng| (0..rng.random_range(0..4)).map(|_| named(rng)).collect();
    let of = nodes[rng.random_range(0..3)].clone();
    match rng.random_range(0..10) {
        0 => Message::Position {
            of,
            upto: number(rng),
            start_head: number(rng),
            wants_reply: rng.random(),
        },
        1 => {
            let change = |rng: &mut SmallRng| {
                let held = WireRecord(time(rng), time(rng), Meta::copied(b"m"));
                let dropped = rng.random_bool(0.3).then(|| rng.random());
                message::Change(number(rng), named(rng), held, dropped)
            };
            let changes = (0..rng.random_range(0..4)).map(|_| change(rng)).collect();
            let (after, upto, start_head) = (number(rng), number(rng), number(rng));
            let (ack, more) = (rng.random(), rng.random());
            // Only its own table: members trust each other, so a false copy of another table would be believed.
            Message::Delta {
                of: nodes[2].clone(),
                after,
                upto,
                start_head,
                pruned_upto: time(rng),
                pruned_epoch: time(rng),
                ack,
                more,
                changes,
                kinds: Default::default(),
            }
        }
        2 => Message::Ask { id: number(rng), registered_at: time(rng), names: names(rng) },
        3 => {
            let refused = vec![(rng.random(), of)];
            Message::Answer { id: number(rng), clock: time(rng), refused }
        }
        4 => Message::Withdraw { names: names(rng) },
        5 => Message::Concede { names: names(rng) },
        6 => Message::DepartedEpoch { epoch: time(rng) },
        7 => Message::Waiting { locks: vec![(named(rng), time(rng), rng.random_range(0..3))] },
        8 => Message::Successors { locks: vec![(named(rng), time(rng), of)] },
        _ => Message::Kept { names: names(rng) },
    }
}

/// No name is used twice, and all nodes but the first are replaced over time. No collection may keep growing.
#[test]
#[ignore = "slow"]
fn a_day_of_names_and_nodes_that_come_and_go_leaves_nothing_behind() {
    let (mut world, mut nodes) = World::new(9, 4);
    for minute in 0..24 * 60 {
        for (i, node) in nodes.iter().enumerate() {
            world.release_all(node);
            let consent = [Consent::Arbitrated, Consent::Local][minute % 2];
            world.register(node, (0..20).map(|n| format!("{minute}/{i}/{n}")), consent);
            world.register(node, [format!("{minute}/for-all")], consent);
            world.lock(node, &format!("{minute}/lock"));
            world.replace(node, &format!("{minute}/user"));
            world.register(node, [format!("{minute}/group{MEMBER_SEPARATOR}{i}")], Consent::Local);
        }
        match minute % 20 {
            5 => {
                let node = nodes.remove(world.rng.random_range(1..4));
                world.die(&node);
                nodes.push(world.join(minute));
            }
            10 => {
                let (one, other) = nodes.split_at(2);
                world.split(one, other);
                world.declare_unlinked_dead();
            }
            12 => world.heal(),
            _ => {}
        }
        world.run_steps(60, MS * 1000);
        // Clear the test's own log.
        world.nodes.values_mut().for_each(|node| node.changes.clear());
    }
    // Each release lets one more waiter have its lock.
    for _ in &nodes {
        nodes.iter().for_each(|node| world.release_all(node));
        world.run_steps(60, MS * 1000);
    }
    for (session, node) in &world.nodes {
        assert_eq!(node.registrar.record_count(), 0);
        for (what, size) in node.registrar.sizes() {
            let most = match what {
                "peers" => 3,
                // Tables remember releases for readers that lag.
                "dropped" | "dropped by others" => 10_000,
                "former" => 64,
                "successors" => MAX_NAMES,
                _ => 0,
            };
            assert!(size <= most, "{session}: {what}: {size}");
        }
    }
    let first = world.nodes[&nodes[0]].registrar.sizes();
    assert!(first.contains(&("dropped", 10_000)), "more than it remembers: {first:?}");
}
