//! New nodes learn which sessions are gone, and no live session is declared gone because of a report.

use std::time::Duration;

use uuid::Uuid;

use super::rules_claims::short;
use super::world::{Disk, MS, Setup, World, name};
use crate::claim::Phase;
use crate::ids::{NodeId, SessionId};
use crate::interface::{Cause, Event, Gone, Notice};
use crate::members::Members;
use crate::message::Message;
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);
const START: Time = Time::from_micros(1_000_000_000);

fn session(node: &str) -> SessionId {
    SessionId::new(NodeId::new(node).unwrap(), Uuid::from_u128(1))
}

fn gone(world: &World, at: &SessionId, of: &SessionId) -> Option<Gone> {
    world.nodes[at].machine.members().get(of)?.gone.map(|(why, _)| why)
}

/// Drains a node and lets it say goodbye; then its process ends.
fn leave(world: &mut World, node: &SessionId) {
    world.drain(node, S);
    world.run_until(S * 3, "drained", |w| w.nodes[node].drained.is_some());
    world.give(node, Event::Leave);
    world.run_for(S);
    world.crash(node);
    world.run_for(S);
}

/// A joiner treats nodes that have left as gone from the start, although gossip still lists them.
#[test]
fn a_joiner_learns_which_nodes_have_left() {
    let (mut world, nodes) = World::cluster(1, 3);
    world.goal = 100_000;
    for i in 0..9 {
        world.start(&nodes[0], &format!("t{i}"));
    }
    world.run_for(S * 2);
    leave(&mut world, &nodes[2]);
    let joiner = world.boot("n3", Setup::default(), Disk::default());
    world.run_for(S * 2);
    assert_eq!(world.nodes[&joiner].machine.state(), NodeState::Up, "it waits for the departed");
    assert!(world.nodes[&joiner].machine.view().names_of(&nodes[2]).len() > 1, "gossip told");
    assert_eq!(gone(&world, &joiner, &nodes[2]), Some(Gone::Left));
    world.run_for(S * 20);
    let gone =
        |why| move |notice: &Notice| matches!(notice, Notice::PeerGone { why: w, .. } if *w == why);
    assert_eq!(world.count_notices(&joiner, gone(Gone::Silent)), 0);
    assert_eq!(world.count_notices(&joiner, gone(Gone::Dead)), 0);
    assert_eq!(world.count_notices(&joiner, |n| *n == Notice::PeerUp(nodes[2].clone())), 0);
    world.assert_no_overlap();
    assert!((0..9).all(|i| world.running(&format!("t{i}")).len() == 1));
}

/// A process's record names only its direct predecessor, so peers report the earlier ones.
#[test]
fn a_joiner_learns_which_sessions_were_superseded() {
    let durable = Setup { durable: true, known_dead: false, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(2, 3, &durable);
    let mut former = vec![nodes[2].clone()];
    for _ in 0..2 {
        let last = former.last().unwrap().clone();
        world.crash(&last);
        let disk = world.disk_of(&last);
        former.push(world.boot("n2", durable.clone(), disk));
        world.run_for(S * 3);
    }
    // Gossip drops the record that names the first session as replaced.
    world.gossip_forgets(&former[1]);
    let joiner = world.boot("n3", durable, Disk::default());
    world.run_for(S * 2);
    assert_eq!(gone(&world, &joiner, &former[0]), Some(Gone::Superseded));
    assert_eq!(gone(&world, &joiner, &former[1]), Some(Gone::Superseded));
    assert_eq!(gone(&world, &joiner, &former[2]), None);
    assert_eq!(world.nodes[&joiner].machine.state(), NodeState::Up);
}

/// Each observer reports what it saw itself, and the joiner draws its own conclusion (Rule 5).
#[test]
fn a_joiner_learns_of_a_death_from_its_observers() {
    let (mut world, nodes) = World::cluster(3, 3);
    world.crash(&nodes[2]);
    world.run_for(S);
    assert_eq!(gone(&world, &nodes[0], &nodes[2]), Some(Gone::Dead));
    let joiner = world.boot("n3", Setup::default(), Disk::default());
    world.run_for(S);
    assert_eq!(gone(&world, &joiner, &nodes[2]), Some(Gone::Dead));
}

#[test]
fn a_node_that_joins_during_a_crash_learns_of_it_as_soon_as_the_others() {
    let (mut world, nodes) = World::cluster(3, 3);
    let joiner = world.boot("n3", Setup::default(), Disk::default());
    let is_linked = |world: &World| {
        world.nodes[&joiner].machine.members().get(&nodes[2]).is_some_and(|peer| peer.linked)
    };
    while !is_linked(&world) {
        world.run_for(MS);
    }
    assert_eq!(world.nodes[&joiner].machine.state(), NodeState::Joining);
    world.crash(&nodes[2]);
    world.run_for(S);
    assert_eq!(gone(&world, &joiner, &nodes[2]), Some(Gone::Dead));
}

/// Rule 24: gossip tells the joiner of the session before a peer reports it as forgotten.
#[test]
fn a_joiner_forgets_a_reported_session_that_it_knows_only_from_gossip() {
    let (mut world, nodes) = World::cluster(4, 2);
    let dead = session("dead");
    for at in &nodes {
        world.give(at, Event::Heartbeat { of: dead.clone() });
    }
    let forgotten = Message::Forgotten { sessions: vec![dead.clone()] };
    let (at, by) = (&nodes[0], nodes[1].clone());
    world.give(at, Event::Message { from: by, message: forgotten });
    assert!(world.nodes[at].machine.members().get(&dead).is_none());
    world.give(at, Event::Heartbeat { of: dead.clone() });
    assert!(world.nodes[at].machine.members().get(&dead).is_none(), "it came back");
}

#[test]
fn a_reachable_session_is_not_gone_whatever_peers_report() {
    let (mut world, nodes) = World::cluster(5, 3);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let (at, by, of) = (&nodes[0], &nodes[1], &nodes[2]);
    for message in [
        Message::Gone { sessions: vec![(of.clone(), Gone::Left)] },
        Message::Gone { sessions: vec![(of.clone(), Gone::Superseded)] },
        Message::Gone { sessions: vec![(by.clone(), Gone::Silent), (of.clone(), Gone::Dead)] },
        Message::Gone { sessions: vec![(at.clone(), Gone::Left)] },
        Message::Forgotten { sessions: vec![of.clone(), at.clone()] },
    ] {
        world.give(at, Event::Message { from: by.clone(), message });
    }
    assert_eq!(gone(&world, at, of), None);
    assert_eq!(gone(&world, at, by), None);
    assert!(world.nodes[at].machine.members().get(of).is_some());
    world.run_for(S * 5);
    assert_eq!(world.running("a").len(), 1);
    world.assert_no_overlap();
}

/// An echo or a link from the session refutes earlier reports that it is gone.
#[test]
fn an_echo_refutes_a_report_of_departure_and_a_replayed_datagram_does_not() {
    let (a, b) = (session("a"), session("b"));
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    assert!(members.on_reported_gone(START, &a, Gone::Left));
    assert!(!members.on_reported_gone(START, &a, Gone::Superseded), "it is gone already");
    members.on_datagram(START, &a, (NodeState::Up, 1), None);
    assert!(members.is_gone(&a), "that may be a recording");
    members.on_datagram(START, &a, (NodeState::Leaving, 3), Some(START));
    assert!(members.is_gone(&a), "it says so itself");
    assert!(members.on_reported_gone(START, &b, Gone::Left));
    assert!(members.on_datagram(START, &b, (NodeState::Up, 1), Some(START)), "it is back");
    assert!(!members.is_gone(&b));
    assert!(!members.on_reported_gone(START + S, &b, Gone::Left), "it was heard just now");
    assert!(members.on_reported_gone(START + S * 5, &b, Gone::Left));
    assert!(members.on_link_up(START + S * 5, &b));
    assert!(!members.is_gone(&b));
}

/// A session's own goodbye stands, whatever arrives from it later.
#[test]
fn a_sessions_own_goodbye_is_final() {
    let a = session("a");
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    members.on_datagram(START, &a, (NodeState::Up, 1), Some(START));
    members.mark_gone(START, &a, Gone::Left);
    assert!(!members.on_datagram(START, &a, (NodeState::Up, 1), Some(START)));
    assert!(!members.on_link_up(START, &a));
    assert!(members.is_gone(&a));
}

#[test]
fn an_unreachable_peer_learns_of_a_goodbye_from_other_nodes() {
    let (mut world, nodes) = World::cluster(6, 3);
    let (a, c) = (&nodes[0], &nodes[2]);
    world.partition_pair(a, c);
    world.run_for(S * 7);
    world.blocked =
        Some(|_, to, message| matches!(message, Message::Leave) && to.node.as_str() == "n2");
    world.lose.push(|message| matches!(message, Message::Relay { message, .. } if matches!(**message, Message::Leave)));
    leave(&mut world, a);
    world.run_for(MS * 500);
    assert_eq!(gone(&world, c, a), Some(Gone::Left));
}

/// As when the node has just joined, and not all of its links were up yet.
#[test]
fn a_goodbye_is_resent_over_a_link_that_comes_up_meanwhile() {
    let (mut world, nodes) = World::cluster(8, 3);
    world.blocked = Some(|_, _, message| matches!(message, Message::Leave));
    world.drain(&nodes[0], S);
    world.run_until(S * 3, "drained", |w| w.nodes[&nodes[0]].drained.is_some());
    world.give(&nodes[0], Event::Leave);
    world.blocked = None;
    let with = nodes[1].clone();
    world.give(&nodes[0], Event::LinkUp { with });
    world.run_for(MS * 500);
    assert_eq!(gone(&world, &nodes[1], &nodes[0]), Some(Gone::Left));
    assert_eq!(gone(&world, &nodes[2], &nodes[0]), None, "its link has not come up again");
}

/// Every datagram also carries the state `Leaving`, so no peer waits for `alone_after`.
#[test]
fn a_leaving_node_whose_port_refuses_has_left_although_its_goodbye_was_lost() {
    for nodes in [2, 3] {
        let (mut world, nodes) = World::cluster(5, nodes);
        world.blocked = Some(|_, _, message| matches!(message, Message::Leave));
        world.drain(&nodes[0], S);
        world.run_until(S * 3, "drained", |w| w.nodes[&nodes[0]].drained.is_some());
        world.give(&nodes[0], Event::Leave);
        world.run_for(S * 2);
        assert!(nodes[1..].iter().all(|node| gone(&world, node, &nodes[0]).is_none()));
        world.crash(&nodes[0]);
        world.run_for(S);
        for node in &nodes[1..] {
            assert_eq!(gone(&world, node, &nodes[0]), Some(Gone::Left), "{node}");
        }
    }
}

/// Rule 5: each node judges silence and death for itself, also for sessions that it sees only through gossip. One
/// peer's report frees none of their tasks.
#[test]
fn one_report_does_not_kill_a_session_that_is_seen_only_through_gossip() {
    let (mut world, nodes) = World::cluster(7, 3);
    world.goal = 100_000;
    for i in 0..9 {
        world.start(&nodes[0], &format!("t{i}"));
    }
    world.run_for(S * 2);
    let (at, by, of) = (&nodes[0], &nodes[1], &nodes[2]);
    assert!((0..9).any(|i| world.running(&format!("t{i}")) == [of.clone()]));
    world.partition_pair(at, of);
    world.run_for(S * 7);
    let told = world.now;
    for why in [Gone::Silent, Gone::Dead] {
        let message = Message::Gone { sessions: vec![(of.clone(), why)] };
        world.give(at, Event::Message { from: by.clone(), message });
        assert_eq!(gone(&world, at, of), None, "{why:?}");
    }
    world.run_for(S * 15);
    assert!(world.stretches.iter().all(|s| s.start < told), "what it runs was taken");
}

/// A leaving node waits at most a second for a missing acknowledgement.
#[test]
fn a_leaving_node_reports_how_many_peers_acknowledged_its_goodbye() {
    let lost = |from: &SessionId, _: &SessionId, message: &Message| {
        matches!(message, Message::LeaveAck) && from.node.as_str() == "n2"
    };
    for (blocked, goodbye, within) in
        [(None, (2, 2), 0..100), (Some(lost as _), (1, 2), 1000..1100)]
    {
        let (mut world, nodes) = World::cluster(8, 3);
        let leaver = &nodes[0];
        world.blocked = blocked;
        world.drain(leaver, S);
        world.run_until(S * 3, "drained", |w| w.nodes[leaver].drained.is_some());
        let begun = world.now;
        world.give(leaver, Event::Leave);
        world.run_until(S * 2, "it has left", |w| w.nodes[leaver].left.is_some());
        assert_eq!(world.nodes[leaver].goodbye, Some(goodbye));
        let took = world.nodes[leaver].left.unwrap().since(begun);
        assert!(within.contains(&took.as_millis()), "{took:?}");
        assert_eq!(gone(&world, &nodes[2], leaver), Some(Gone::Left), "only the answer was lost");
    }
}

/// Rules 7 and 26: a node that says goodbye has stopped its tasks cleanly. They are taken over as released, and no
/// crash counts against them.
#[test]
fn a_goodbye_releases_tasks_whose_claims_still_say_running() {
    for leaves in [true, false] {
        let (mut world, nodes) = World::cluster(31, 3);
        world.goal = 100_000;
        // No step of the task ever ends.
        world.step = S * 10_000;
        world.start(&nodes[0], "a");
        world.run_for(S);
        let owner = world.runner("a");
        world.crash(&owner);
        for other in nodes.iter().filter(|node| leaves && **node != owner) {
            let message = Message::Leave;
            world.give(other, Event::Message { from: owner.clone(), message });
            let known = world.nodes[other].machine.view().get(&name("a"), &owner);
            assert_eq!(known.map(|claim| &claim.phase), Some(&Phase::Running));
        }
        world.run_for(S * 2);
        let taker = world.runner("a");
        let expected = if leaves { Cause::Released } else { Cause::Crash };
        let started = |n: &Notice| matches!(n, Notice::Started { cause, .. } if *cause == expected);
        assert_eq!(world.count_notices(&taker, started), 1, "leaves: {leaves}");
        let strikes = world.claim_of(&taker, "a").unwrap().strikes;
        assert_eq!(strikes, u8::from(!leaves), "leaves: {leaves}");
    }
}

/// Two nodes leave at once. The one that leaves first acknowledges nothing, and needs no goodbye.
#[test]
fn a_leaving_node_does_not_wait_for_a_peer_that_also_leaves() {
    let (mut world, nodes) = World::cluster(7, 4);
    world.blocked = Some(|from, to, message| {
        let between = (from.node.as_str(), to.node.as_str()) == ("n1", "n0");
        between && matches!(message, Message::LeaveAck)
    });
    world.give(&nodes[0], Event::Leave);
    world.give(&nodes[1], Event::Leave);
    world.run_for(MS * 300);
    for leaves in &nodes[..2] {
        assert!(world.nodes[leaves].left.is_some(), "{leaves} waits for nobody");
    }
}

/// Rule 24: the other side forgot the owner only because it had not seen it for a long time.
#[test]
fn a_task_survives_although_the_other_side_of_a_partition_forgot_its_owner() {
    for seed in 0..8 {
        let setup = Setup { known_dead: false, timing: short(), ..Setup::default() };
        let (mut world, nodes) = World::cluster_of(seed, 4, &setup);
        world.goal = 100_000;
        world.split(&nodes[..2], &nodes[2..]);
        world.run_for(S * 20);
        world.start(&nodes[0], "n");
        world.run_for(S * 2);
        let owner = world.runner("n");
        world.crash(&owner);
        world.run_for(S * 4);
        assert!(world.running("n").is_empty(), "its peer hears nobody, and waits");
        world.heal();
        world.run_for(S * 30);
        world.runner("n");
    }
}

/// The session's record arrives while the session still counts as forgotten, and gossip delivers a record only once.
#[test]
fn a_forgotten_session_that_returns_keeps_its_record() {
    for seed in 0..8 {
        let setup = Setup { timing: short(), ..Setup::default() };
        let (mut world, nodes) = World::cluster_of(seed, 4, &setup);
        world.split(&nodes[..2], &nodes[2..]);
        world.run_for(S * 20);
        assert!(world.nodes[&nodes[0]].machine.env.forgotten.sessions.contains_key(&nodes[2]));
        nodes.iter().for_each(|node| world.gossip_forgets(node));
        world.heal_pair(&nodes[1], &nodes[2]);
        world.run_for(S);
        world.heal();
        world.run_for(S * 5);
        let known = world.nodes[&nodes[0]].machine.members().get(&nodes[2]).unwrap();
        assert!(known.record.is_some(), "seed {seed}");
    }
}

/// One datagram gets through, and then the partition continues.
#[test]
fn a_forgotten_session_that_returns_briefly_is_declared_gone_again() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(1, 4, &setup);
    world.split(&nodes[..2], &nodes[2..]);
    world.run_for(S * 20);
    assert!(world.nodes[&nodes[0]].machine.env.forgotten.sessions.contains_key(&nodes[2]));
    let (state, version, watermark, released) = world.nodes[&nodes[2]].header.clone();
    let (from, echoed) = (nodes[2].clone(), Some(world.now));
    world.give(
        &nodes[0],
        Event::Datagram { from, state, version, watermark, released, echoed_at: echoed },
    );
    world.run_for(S * 5);
    let peer = world.nodes[&nodes[0]].machine.members().get(&nodes[2]);
    assert!(peer.is_none_or(|peer| peer.gone.is_some()));
}
