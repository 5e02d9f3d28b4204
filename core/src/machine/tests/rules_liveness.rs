//! Which nodes count as alive: Rules 1 to 7 and 11.

use std::time::Duration;

use uuid::Uuid;

use super::world::{Disk, MS, Setup, World, name};
use crate::claim::{Claim, Phase, Spec};
use crate::deaths::Deaths;
use crate::ids::{NodeId, RunId, SessionId};
use crate::interface::{Event, Gone, Notice};
use crate::lease::Epoch;
use crate::members::Members;
use crate::message::Message;
use crate::mode::{Mode, TakeoverTerms};
use crate::record::NodeState;
use crate::time::Time;
use crate::timing::Timing;
use crate::view::View;

const S: Duration = Duration::from_secs(1);
const T: Duration = Duration::from_secs(10);
const START: Time = Time::from_micros(1_000_000_000);

fn session(node: &str) -> SessionId {
    SessionId::new(NodeId::new(node).unwrap(), Uuid::from_u128(1))
}

/// Returns one node's view of `peers`, which are all up and have just sent an echo.
fn members(peers: &[&str], known_dead: bool, persisted: &[&str]) -> Members {
    let persisted: Vec<SessionId> = persisted.iter().map(|node| session(node)).collect();
    let mut members = Members::new(START, session("me"), Timing::default(), known_dead, &persisted);
    for peer in peers {
        members.on_datagram(START, &session(peer), (NodeState::Up, 1), Some(START));
        members.set_suspected(START, &session(peer), true);
        members.on_link_up(START, &session(peer));
        members.on_link_broke(START, &session(peer));
    }
    members
}

fn ticks(members: &mut Members, from: Time, seconds: u64) -> Time {
    let mut now = from;
    for _ in 0..seconds * 10 {
        now = now + MS * 100;
        members.tick(now);
    }
    now
}

fn tasks(world: &mut World, nodes: &[SessionId], n: usize) {
    world.goal = 100_000;
    world.step = MS * 200;
    for i in 0..n {
        world.start(&nodes[0], &format!("t{i}"));
    }
    world.run_for(S * 3);
}

/// Sessions that began to run anything after `from`.
fn takers(world: &World, from: Time) -> Vec<SessionId> {
    world.stretches.iter().filter(|s| s.start > from).map(|s| s.session.clone()).collect()
}

/// Rule 1: a silence shorter than T, including the restart of gossip, moves no task.
#[test]
fn a_session_outlives_a_short_silence() {
    let (mut world, nodes) = World::cluster(1, 3);
    tasks(&mut world, &nodes, 9);
    let partitioned_at = world.now;
    world.isolate(&nodes[1]);
    world.run_for(S * 4);
    world.heal();
    world.run_for(S * 15);
    assert!(takers(&world, partitioned_at).is_empty());
}

/// The member list on disk is built from these notices.
#[test]
fn every_reachable_peer_is_reported_once() {
    let (world, nodes) = World::cluster(20, 4);
    for node in &nodes {
        for peer in nodes.iter().filter(|peer| *peer != node) {
            assert_eq!(world.count_notices(node, |n| *n == Notice::PeerUp(peer.clone())), 1);
        }
    }
}

/// Rule 2: the watermark also applies to a claim that arrives after it, and never decreases.
#[test]
fn a_watermark_releases_every_claim_up_to_it() {
    let claim = |task: &str, number, phase| Claim {
        name: name(task),
        session: session("a"),
        number,
        version: 1,
        run: RunId { number: 1, uuid: Uuid::from_u128(7) },
        epoch: Epoch(5),
        phase,
        terms: TakeoverTerms::available(T),
        replicas: Vec::new(),
        floor: None,
        checkpointed: false,
        strikes: 0,
        deaths: Deaths::default(),
        note: String::new(),
        parked_at_version: 0,
        output_expired: false,
        release_reported: false,
        is_waiting: false,
        mostly_waits: false,
        state_lost: false,
        interrupted_step: None,
        unreadable_by: None,
        failed_attempts: None,
        retried_epoch: None,
        is_declared: false,
    };
    let mut view = View::default();
    view.merge(claim("one", 1, Phase::Running));
    view.merge(claim("two", 2, Phase::Running));
    view.merge(claim("three", 3, Phase::Running));
    assert_eq!(view.release(&session("a"), 1, &[3]), vec![name("one"), name("three")]);
    assert_eq!(view.release(&session("a"), 0, &[]), vec![], "an older header says nothing new");
    let phase = |view: &View, task| view.get(&name(task), &session("a")).unwrap().phase.clone();
    assert_eq!(phase(&view, "two"), Phase::Running);
    view.release(&session("a"), 4, &[]);
    assert_eq!(phase(&view, "two"), Phase::Released);
    view.merge(claim("late", 4, Phase::Running));
    assert_eq!(phase(&view, "late"), Phase::Released, "its header came first");
    view.merge(claim("next", 5, Phase::Running));
    assert_eq!(phase(&view, "next"), Phase::Running);
    let mut again = claim("one", 6, Phase::Running);
    again.epoch = Epoch(9);
    view.merge(again);
    assert_eq!(phase(&view, "one"), Phase::Running, "a later claim is another claim");
    assert_eq!(view.release(&session("a"), 6, &[]), vec![name("next"), name("one")]);
}

/// Rule 2: a watermark does not turn `Finished` or `Transferred` into `Released`.
#[test]
fn a_watermark_leaves_ends_alone() {
    let (mut world, nodes) = World::cluster(2, 2);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 3);
    for node in &nodes {
        assert_eq!(world.owner(node, "a").unwrap().phase, Phase::Finished);
    }
}

/// Rule 4: the first echo after an isolation makes no peer look silent.
#[test]
fn a_node_back_from_isolation_takes_over_nothing() {
    let (mut world, nodes) = World::cluster(3, 3);
    tasks(&mut world, &nodes, 12);
    let partitioned_at = world.now;
    world.isolate(&nodes[0]);
    world.run_for(S * 40);
    world.heal();
    world.run_for(S * 5);
    assert!(!takers(&world, partitioned_at).contains(&nodes[0]));
    let silent = |notice: &Notice| matches!(notice, Notice::PeerGone { why: Gone::Silent, .. });
    assert_eq!(world.count_notices(&nodes[0], silent), 0);
}

/// Rule 4: a gap in the node's own clock restarts the peers' failure timeouts, and does not count as isolation.
#[test]
fn a_node_takes_over_nothing_after_a_long_stall() {
    let (mut world, nodes) = World::cluster(4, 3);
    tasks(&mut world, &nodes, 12);
    world.pause(&nodes[0], S * 90);
    world.run_for(S * 90 - MS);
    let woken = world.now;
    world.run_for(S * 9);
    assert!(!takers(&world, woken).contains(&nodes[0]));
    for i in 0..12 {
        assert_eq!(world.running(&format!("t{i}")).len(), 1);
    }
}

/// Rule 4, case (b): n0 receives nothing, so all peers look dead to it, and it must not act on that.
#[test]
fn a_node_that_receives_nothing_takes_over_nothing() {
    let (mut world, nodes) = World::cluster(5, 3);
    tasks(&mut world, &nodes, 12);
    let partitioned_at = world.now;
    world.partition_one_way(&nodes[1], &nodes[0]);
    world.partition_one_way(&nodes[2], &nodes[0]);
    world.run_for(S * 40);
    assert!(
        takers(&world, partitioned_at).is_empty(),
        "n0 is heard by the others, and hears nobody"
    );
}

/// Rule 4, case (a): n0 can send nothing. The others take over its tasks after T, and n0 takes over none.
#[test]
fn a_node_that_cannot_send_is_taken_over_after_the_failure_timeout() {
    let (mut world, nodes) = World::cluster(6, 3);
    tasks(&mut world, &nodes, 12);
    let partitioned_at = world.now;
    world.partition_one_way(&nodes[0], &nodes[1]);
    world.partition_one_way(&nodes[0], &nodes[2]);
    world.run_for(S * 30);
    let taken: Vec<_> = world.stretches.iter().filter(|s| s.start > partitioned_at).collect();
    assert!(!taken.is_empty());
    assert!(
        taken
            .iter()
            .all(|s| s.session != nodes[0] && s.start.since(partitioned_at) >= T - MS * 500)
    );
}

/// Rule 4: news by any path counts (S3).
#[test]
fn a_bridge_keeps_both_of_its_ends_alive() {
    let (mut world, nodes) = World::cluster(7, 3);
    tasks(&mut world, &nodes, 9);
    let partitioned_at = world.now;
    world.partition_pair(&nodes[0], &nodes[2]);
    world.run_for(S * 40);
    assert!(takers(&world, partitioned_at).is_empty());
}

/// Rule 4.
#[test]
fn the_silence_of_a_second_hand_session_counts_from_its_first_report() {
    let mut members = members(&["b"], true, &[]);
    let mut now = START;
    for second in 0..30 {
        now = now + S;
        members.on_datagram(now, &session("b"), (NodeState::Up, 1), Some(now));
        if second == 14 {
            members.entry(&session("c"), now);
            members.set_suspected(now, &session("c"), true);
        }
        let silent = members.tick(now).newly_silent;
        assert_eq!(silent.contains(&session("c")), second == 24, "after {second} s");
    }
}

/// Rule 5.
#[test]
fn a_death_needs_two_observers_if_two_nodes_survive() {
    let mut members = members(&["b", "c"], true, &[]);
    assert!(!members.on_death_observed(START, &session("b"), &session("me")));
    assert!(!members.on_death_observed(START, &session("b"), &session("me")), "the same one twice");
    assert!(!members.on_death_observed(START, &session("b"), &session("x")), "a stranger");
    assert!(members.on_death_observed(START, &session("b"), &session("c")));
    assert!(members.is_gone(&session("b")));
}

/// Rule 5.
#[test]
fn a_death_needs_one_observer_if_only_one_node_survives() {
    let mut members = members(&["b"], true, &[]);
    assert!(members.on_death_observed(START, &session("b"), &session("me")));
}

/// Rule 5: reports of two other nodes do not count while this node's own link to the suspect is up.
#[test]
fn a_working_link_outweighs_reports_of_death() {
    let mut members = members(&["b", "c", "d"], true, &[]);
    members.entry(&session("b"), START).unwrap().linked = true;
    assert!(!members.on_death_observed(START, &session("b"), &session("c")));
    assert!(!members.on_death_observed(START, &session("b"), &session("d")));
    assert!(members.on_link_broke(START, &session("b")));
}

/// Rule 5: a dead node is redialled for a long time, and refuses each connection.
#[test]
fn a_refused_connection_is_reported_once_until_the_session_is_seen_again() {
    let (mut world, nodes) = World::cluster(7, 3);
    let [suspect, witness, other] = [&nodes[0], &nodes[1], &nodes[2]];
    let refused = Event::LinkDown { with: suspect.clone(), port_refused: true };
    let told = |world: &World| {
        let dead = |m: &Message| matches!(m, Message::Dead { session } if session == suspect);
        world.sent.iter().filter(|(_, from, _, m)| from == witness && dead(m)).count()
    };
    world.record_messages = true;
    world.isolate(suspect);
    for _ in 0..20 {
        world.give(witness, refused.clone());
        world.run_for(MS * 50);
    }
    assert_eq!(told(&world), 1, "to the one other node");
    // A peer that missed the report gets it when its link comes up.
    world.give(witness, Event::LinkUp { with: other.clone() });
    assert_eq!(told(&world), 2);
    // The suspect has been seen again, so the earlier observation no longer counts.
    world.heal();
    world.run_for(S * 2);
    world.give(witness, Event::LinkUp { with: suspect.clone() });
    world.give(witness, refused);
    world.run_for(MS * 50);
    assert_eq!(told(&world), 3);
}

/// Rule 5: a process that shuts down closes its listener before it exits.
#[test]
fn a_refused_connection_does_not_prove_the_death_of_a_draining_or_leaving_node() {
    for state in [NodeState::Draining, NodeState::Leaving] {
        let mut members = members(&["b"], true, &[]);
        members.on_datagram(START, &session("b"), (state, 1), None);
        assert!(!members.on_death_observed(START, &session("b"), &session("me")));
    }
}

/// Rule 5: any later datagram of the session cancels the observations, even one in the state `Fencing`.
#[test]
fn a_later_datagram_voids_known_death() {
    for state in [NodeState::Up, NodeState::Fencing] {
        let mut members = members(&["b", "c"], true, &[]);
        members.on_death_observed(START, &session("b"), &session("me"));
        members.on_datagram(START, &session("b"), (state, 1), None);
        assert!(!members.on_death_observed(START, &session("b"), &session("c")), "counted anew");
        assert!(members.on_death_observed(START, &session("b"), &session("me")));
        assert!(members.on_datagram(START, &session("b"), (state, 1), None), "it is back");
        assert!(!members.is_gone(&session("b")));
    }
}

/// Rule 5: a refusal does not come from the session's own port if the session has answered since its link broke, or
/// never had a link.
#[test]
fn a_refusal_by_something_else_is_no_death() {
    let (b, me) = (session("b"), session("me"));
    let mut members = members(&["b"], true, &[]);
    assert!(members.on_death_observed(START, &b, &me));
    // This datagram was sent before the process ended, and read afterwards.
    assert!(members.on_datagram(START + MS, &b, (NodeState::Up, 1), Some(START)));
    assert!(members.on_death_observed(START + MS, &b, &me));
    assert!(members.on_datagram(START + MS * 3, &b, (NodeState::Up, 1), Some(START + MS * 2)));
    assert!(!members.on_death_observed(START + MS * 4, &b, &me), "it has answered since");
    members.on_link_up(START + S, &b);
    members.on_link_broke(START + S * 2, &b);
    assert!(members.on_death_observed(START + S * 2, &b, &me));

    let c = session("c");
    members.on_datagram(START, &c, (NodeState::Up, 1), Some(START));
    assert!(!members.on_death_observed(START, &c, &me), "no link of it has ever been up");
}

/// S4, V6: two nodes between which TCP is rejected from some moment on, and datagrams pass.
#[test]
fn a_firewall_that_begins_to_reject_streams_costs_one_takeover_at_most() {
    let (mut world, nodes) = World::cluster(9, 2);
    tasks(&mut world, &nodes, 8);
    let pairs = [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])];
    let begun = world.now;
    for _ in 0..200 {
        for (at, with) in pairs {
            world.give(at, Event::LinkDown { with: with.clone(), port_refused: true });
        }
        world.run_for(MS * 50);
    }
    for (at, with) in pairs {
        let died = world
            .count_notices(at, |n| matches!(n, Notice::PeerGone { session: of, .. } if of == with));
        assert!(died <= 1, "{with} died {died} times for {at}");
    }
    for i in 0..8 {
        let task = format!("t{i}");
        assert_eq!(world.running(&task).len(), 1);
        assert_eq!(world.since(&task, begun + S).len(), 0, "{task} has settled down");
    }
    assert_eq!(world.count_notices(&nodes[0], |n| matches!(n, Notice::Quarantined { .. })), 0);
}

/// Rules 5 and 21: gossip relays the heartbeats of the dead.
#[test]
fn a_relayed_heartbeat_does_not_revive_a_dead_session() {
    let mut members = members(&["b"], true, &[]);
    assert!(members.on_death_observed(START, &session("b"), &session("me")));
    assert!(!members.on_heartbeat(START + S, &session("b")));
    assert!(members.is_gone(&session("b")));
}

/// Rule 5: the refused connection is evidence in itself, so being alone does not delay the takeover.
#[test]
fn of_two_nodes_the_survivor_takes_over_at_once() {
    let (mut world, nodes) = World::cluster(8, 2);
    tasks(&mut world, &nodes, 8);
    let died = world.now;
    world.crash(&nodes[1]);
    world.run_for(S);
    for i in 0..8 {
        assert_eq!(world.runner(&format!("t{i}")), nodes[0]);
    }
    assert!(takers(&world, died).len() > 1);
}

/// Rule 5: a firewall that REJECTs makes a partition look like a death, unless `known_dead` is off.
#[test]
fn a_rejecting_firewall_is_no_death_where_known_dead_is_off() {
    for (known_dead, at_once) in [(true, true), (false, false)] {
        let setup = Setup { known_dead, ..Setup::default() };
        let (mut world, nodes) = World::cluster_of(9, 3, &setup);
        tasks(&mut world, &nodes, 9);
        let partitioned_at = world.now;
        world.reject(&nodes[0], &nodes[1]);
        world.reject(&nodes[0], &nodes[2]);
        world.run_for(S * 5);
        assert_eq!(!takers(&world, partitioned_at).is_empty(), at_once, "known_dead {known_dead}");
    }
}

/// Rule 6: a successor with the same data directory is proof, and the old process stops when it sees its successor.
#[test]
fn a_proven_successor_ends_the_old_session_at_once() {
    let setup = Setup { durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(10, 3, &setup);
    tasks(&mut world, &nodes, 9);
    let old = world.runner("t0");
    let lost: Vec<_> = (0..9).map(|i| format!("t{i}")).filter(|t| world.runner(t) == old).collect();
    world.pause(&old, S * 8);
    let disk = world.disk_of(&old);
    world.boot(old.node.as_str(), setup, disk);
    world.run_for(S * 2);
    for task in &lost {
        assert!(world.running(task).iter().any(|session| *session != old), "{task} was taken");
    }
    world.run_for(S * 10);
    assert!(world.nodes[&old].machine.state().is_fenced());
    for task in &lost {
        assert_ne!(world.runner(task), old);
    }
}

/// Rule 6: a force-deleted pod may still run: without proof T applies.
#[test]
fn without_proof_the_old_session_keeps_its_tasks_for_the_failure_timeout() {
    let (mut world, nodes) = World::cluster(11, 3);
    tasks(&mut world, &nodes, 9);
    let old = world.runner("t0");
    let paused = world.now;
    world.pause(&old, S * 30);
    world.boot(old.node.as_str(), Setup::default(), Disk::default());
    world.run_for(S * 20);
    let taken: Vec<_> = world.stretches.iter().filter(|s| s.start > paused).collect();
    assert!(!taken.is_empty());
    assert!(taken.iter().all(|s| s.start.since(paused) >= T - MS * 500), "{taken:?}");
}

/// Rule 7: a node without echoes waits for `alone_after`.
#[test]
fn an_isolated_node_takes_over_only_after_the_longer_timeout() {
    let (mut world, nodes) = World::cluster(12, 3);
    tasks(&mut world, &nodes, 9);
    let partitioned_at = world.now;
    world.isolate(&nodes[0]);
    world.run_for(S * 75);
    let mine: Vec<_> = world
        .stretches
        .iter()
        .filter(|s| s.start > partitioned_at && s.session == nodes[0])
        .collect();
    assert!(!mine.is_empty());
    assert!(mine.iter().all(|s| s.start.since(partitioned_at) >= S * 58), "{mine:?}");
}

/// Rule 7: T suffices where the member list proves that there only ever were two nodes.
#[test]
fn a_proven_pair_waits_only_for_the_failure_timeout() {
    let silent = |persisted: &[&str], third: bool, seconds| {
        let mut members = members(&["b"], true, persisted);
        if third {
            members.entry(&session("c"), START);
        }
        ticks(&mut members, START, seconds);
        members.is_gone(&session("b"))
    };
    assert!(!silent(&["b"], false, 9));
    assert!(silent(&["b"], false, 16));
    assert!(silent(&["b", "me"], false, 16));
    assert!(!silent(&[], false, 50), "nothing is proven");
    assert!(!silent(&["b", "c"], false, 50), "there were three");
    assert!(!silent(&["b"], true, 50), "there are three");
    assert!(silent(&["b", "c"], false, 70));
}

/// Rule 7: a third node ends the exception for pairs, even if the second node was not seen yet.
#[test]
fn a_stranger_in_the_place_of_the_second_node_is_no_pair() {
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[session("b")]);
    members.on_datagram(START, &session("c"), (NodeState::Up, 1), Some(START));
    ticks(&mut members, START, 50);
    assert!(!members.is_gone(&session("c")));
}

/// Rule 7, the brake: more than half of the known nodes, and at least three.
#[test]
fn many_peers_that_fall_silent_at_once_engage_the_brake() {
    let braked = |silent: usize, lively: usize, left: usize| {
        let names: Vec<String> = (0..silent + lively + left).map(|i| format!("n{i}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut members = members(&names, true, &[]);
        for gone in &names[silent + lively..] {
            members.mark_gone(START, &session(gone), Gone::Left);
        }
        let (mut now, mut brake) = (START, false);
        for _ in 0..12 {
            now = now + S;
            for peer in &names[silent..silent + lively] {
                members.on_datagram(now, &session(peer), (NodeState::Up, 1), Some(now));
            }
            brake |= members.tick(now).brake_until.is_some();
        }
        brake
    };
    assert!(braked(3, 1, 0), "three of five");
    assert!(!braked(3, 2, 0), "half of six is not more than half");
    assert!(!braked(2, 1, 0), "two are not three");
    assert!(!braked(2, 1, 6), "who said goodbye never counts");
    assert!(braked(3, 1, 6));
}

/// X2: replayed datagrams of sessions that no longer exist create no peers.
#[test]
fn a_replayed_session_is_not_asked_missed_or_counted_for_the_brake() {
    let mut members = Members::new(START, session("me"), Timing::default(), true, &[]);
    let ghosts = ["b", "c", "d", "e"].map(session);
    let mut now = START;
    for ghost in &ghosts {
        members.on_datagram(now, ghost, (NodeState::Up, 1), None);
    }
    for _ in 0..70 {
        now = now + S;
        assert_eq!((members.live().count(), members.peers_to_ask().count()), (0, 0));
        assert_eq!(members.reachable_at(now), now, "nobody is missed");
        assert_eq!(members.tick(now).brake_until, None);
    }
    assert!(ghosts.iter().all(|ghost| members.is_gone(ghost)));
    // This session turns out to be alive: it sends an echo.
    members.on_datagram(now, &ghosts[0], (NodeState::Up, 2), Some(now));
    assert!(members.live().eq([&ghosts[0]]));
}

/// Gossip lists dead sessions to a new node. The node never received their datagrams, so they did not fall silent for
/// it.
#[test]
fn dead_sessions_from_gossip_do_not_engage_the_brake_of_a_new_node() {
    let mut members = members(&["a"], true, &[]);
    let dead: Vec<SessionId> = (0..9).map(|i| session(&format!("x{i}"))).collect();
    for dead_session in &dead {
        members.entry_from_gossip(dead_session, START);
        members.set_suspected(START, dead_session, true);
    }
    let mut now = START;
    for _ in 0..12 {
        now = now + S;
        members.on_datagram(now, &session("a"), (NodeState::Up, 1), Some(now));
        assert_eq!(members.tick(now).brake_until, None);
    }
    assert!(dead.iter().all(|dead_session| members.is_gone(dead_session)));
}

/// The leaving node would otherwise wait for their acknowledgements.
#[test]
fn no_goodbye_is_sent_to_sessions_that_were_never_seen() {
    let (mut world, nodes) = World::cluster(5, 3);
    for i in 0..9 {
        world.give(&nodes[0], Event::Heartbeat { of: session(&format!("x{i}")) });
    }
    world.give(&nodes[0], Event::Leave);
    world.run_for(MS * 500);
    assert!(world.nodes[&nodes[0]].left.is_some(), "all that are there have acknowledged it");
}

/// Rule 7: takeovers pause for 3 T.
#[test]
fn takeovers_continue_when_the_brake_lapses() {
    let setup = Setup { known_dead: false, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(13, 5, &setup);
    tasks(&mut world, &nodes, 10);
    let died = world.now;
    for node in &nodes[2..] {
        world.crash(node);
    }
    world.run_for(S * 50);
    let taken: Vec<_> = world.stretches.iter().filter(|s| s.start > died).collect();
    assert!(taken.iter().all(|s| s.start.since(died) >= T * 4 - S), "{taken:?}");
    assert!(world.count_notices(&nodes[0], |n| matches!(n, Notice::TakeoversPaused { .. })) > 0);
    for i in 0..10 {
        let task = format!("t{i}");
        let parked =
            world.owner(&nodes[0], &task).unwrap().phase == Phase::Parked { until_resumed: true };
        assert!(parked || world.running(&task).len() == 1, "{task}");
    }
}

/// The brake is checked at each tick, but tasks set their alarms for its exact end. That alarm must not be set again.
#[test]
fn a_brake_that_ends_between_two_ticks_is_not_waited_for_any_longer() {
    let setup = Setup { known_dead: false, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(13, 5, &setup);
    tasks(&mut world, &nodes, 10);
    for node in &nodes[2..] {
        world.crash(node);
    }
    let ends = |world: &World| {
        let told = world.nodes[&nodes[0]].notices.iter();
        told.filter_map(
            |(_, n)| if let Notice::TakeoversPaused { until } = n { Some(*until) } else { None },
        )
        .next()
    };
    world.run_until(S * 15, "the brake is pulled", |world| ends(world).is_some());
    let until = ends(&world).unwrap();
    world.run_for(until.since(world.now) - MS * 300);
    // The machine is woken late, so its last tick comes just before the brake ends.
    let mut clock = world.clock();
    let machine = &mut world.nodes.get_mut(&nodes[0]).unwrap().machine;
    for wait in [150, 140, 10] {
        clock.at = clock.at + MS * wait;
        machine.handle(clock, Event::Tick);
    }
    assert_eq!(clock.at, until);
    for _ in 0..100 {
        machine.handle(clock, Event::Tick);
        while machine.poll().is_some() {}
    }
    assert!(machine.next_timeout() > until, "{} {until}", machine.next_timeout());
}

/// S2: a node that may be the isolated one does not take released tasks.
#[test]
fn a_node_without_evidence_takes_no_released_task() {
    let mut members = members(&["b", "c"], true, &[]);
    assert!(members.may_take_over(START + S, Mode::Available));
    let now = ticks(&mut members, START, 30);
    assert!(!members.may_take_over(now, Mode::Available));
    let now = ticks(&mut members, now, 40);
    assert!(members.may_take_over(now, Mode::Available));
}

/// Rule 7: peers that have left cannot be asked, and need not be waited for.
#[test]
fn the_last_node_of_a_cluster_may_take_over_at_once() {
    let mut members = members(&["b", "c"], true, &[]);
    members.mark_gone(START, &session("b"), Gone::Left);
    members.mark_gone(START, &session("c"), Gone::Dead);
    let now = ticks(&mut members, START, 20);
    assert!(members.may_take_over(now, Mode::Available));
}

/// Rule 11: a takeover waits for the owner's T.
#[test]
fn a_takeover_obeys_the_owners_longer_failure_timeout() {
    let patient = Setup {
        known_dead: false,
        timing: Timing { silence_floor: S * 20, boot_wait: S * 20, ..Timing::default() },
        ..Setup::default()
    };
    let setup = Setup { known_dead: false, ..Setup::default() };
    let mut world = World::new(14);
    let owner = world.boot("n0", patient, Disk::default());
    for node in ["n1", "n2"] {
        world.boot(node, Setup { max_running: 1000, ..setup.clone() }, Disk::default());
    }
    world.run_for(S * 7);
    let call = world.nodes.keys().cloned().collect::<Vec<_>>();
    tasks(&mut world, &call, 12);
    let died = world.now;
    let mine = world.stretches.iter().filter(|s| s.session == owner).count();
    assert!(mine > 0);
    world.crash(&owner);
    world.run_for(S * 30);
    let taken: Vec<_> = world.stretches.iter().filter(|s| s.start > died).collect();
    assert_eq!(taken.len(), mine);
    assert!(taken.iter().all(|s| s.start.since(died) >= S * 19), "{taken:?}");
}

/// Rule 11: a node takes over only if it supports the owner's mode.
#[test]
fn a_task_in_an_unknown_mode_is_not_taken_over_unless_it_is_released() {
    let (mut world, nodes) = World::cluster(51, 2);
    tasks(&mut world, &nodes, 1);
    let live = world.owner(&nodes[0], "t0").unwrap().clone();
    let newer = SessionId::new(NodeId::new("newer").unwrap(), Uuid::from_u128(7));
    let claim = |task: &str, number, phase| Claim {
        name: name(task),
        session: newer.clone(),
        number,
        phase,
        terms: TakeoverTerms { mode: Mode::Unknown, ..TakeoverTerms::available(T) },
        checkpointed: false,
        replicas: Vec::new(),
        ..live.clone()
    };
    let spec = world.nodes[&nodes[0]].machine.spec(&name("t0")).unwrap().clone();
    for node in &nodes {
        let specs = ["held", "released"].map(|task| Spec { name: name(task), ..spec.clone() });
        world.give(node, Event::Specs { specs: specs.into() });
        let changes = vec![
            (name("held"), Some(claim("held", 1, Phase::Running))),
            (name("released"), Some(claim("released", 2, Phase::Released))),
        ];
        world.give(node, Event::Claims { of: newer.clone(), changes });
        world.give(node, Event::Suspicion { of: newer.clone(), suspected: true });
    }
    world.run_for(T * 4);
    assert!(world.nodes[&nodes[0]].machine.members().is_gone(&newer));
    assert!(world.running("held").is_empty());
    assert_eq!(world.running("released").len(), 1, "its owner has let go");
    let warned = |n: &Notice| matches!(n, Notice::Warning(text) if text.contains("newer build"));
    assert_eq!(world.count_notices(&nodes[0], warned), 1, "once");
    assert_eq!(world.owner(&nodes[0], "held").unwrap().session, newer, "and it is known");
}

/// Rule 6: nothing shows which of two processes with one id should stop, so an operator must be warned.
#[test]
fn two_live_processes_with_one_node_id_each_warn_once() {
    let (mut world, nodes) = World::cluster(31, 3);
    let twin = world.boot(nodes[0].node.as_str(), Setup::default(), Disk::default());
    world.run_for(S * 20);
    let warned = |n: &Notice| matches!(n, Notice::Warning(text) if text.contains("also node"));
    assert_eq!(world.count_notices(&nodes[0], warned), 1);
    assert_eq!(world.count_notices(&twin, warned), 1);
    assert_eq!(world.count_notices(&nodes[1], warned), 0);
    world.crash(&twin);
    world.run_for(S * 20);
    let back = world.boot(nodes[0].node.as_str(), Setup::default(), Disk::default());
    world.crash(&nodes[0]);
    world.run_for(S * 20);
    assert_eq!(world.count_notices(&back, warned), 0, "the other one is dead");
}

/// Rule 13: candidates are ranked, replicas first, and each waits for those before it, so only one claims.
#[test]
fn the_first_candidate_takes_over_before_the_others_try() {
    for seed in 0..5 {
        let (mut world, ..) = World::owned(seed, 5, &Setup::one_replica());
        let (owner, replica, _) = world.roles("a");
        let before = world.claim_of(&owner, "a").unwrap().epoch;
        world.crash(&owner);
        world.run_for(S * 30);
        assert_eq!(world.runner("a"), replica);
        let others = world.living().into_iter().filter(|node| *node != replica);
        for other in others {
            let theirs = world.claim_of(&other, "a");
            assert!(theirs.is_none_or(|claim| claim.epoch < before), "{seed}: {theirs:?}");
        }
    }
}
