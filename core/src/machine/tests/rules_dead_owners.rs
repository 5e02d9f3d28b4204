//! Rule 24: the tasks of a dead node are parked if no node can run them, and its session is forgotten later.

use std::time::Duration;

use uuid::Uuid;

use super::rules_claims::{publish, short};
use super::world::{Disk, MS, Setup, World, name};
use crate::claim::{Claim, Phase, RunCommand, Spec};
use crate::ids::{NodeId, SessionId};
use crate::interface::{Event, Notice};
use crate::lease::Epoch;
use crate::message::Message;
use crate::record::NodeState;

const S: Duration = Duration::from_secs(1);
const PARKED: Phase = Phase::Parked { until_resumed: false };

fn able() -> Setup {
    Setup { kinds: vec![("special", 1)], timing: short(), ..Setup::default() }
}

fn unable() -> Setup {
    Setup { kinds: vec![("count", 1)], timing: short(), ..Setup::default() }
}

/// Starts three nodes that cannot run "a", and one that runs it and then dies.
fn orphan(seed: u64) -> (World, Vec<SessionId>, SessionId) {
    let mut world = World::new(seed);
    world.goal = 100_000;
    let nodes = (0..3).map(|i| world.boot(&format!("n{i}"), unable(), Disk::default())).collect();
    orphan_in(world, nodes)
}

/// Adds a node that runs "a" to a cluster, and crashes that node.
fn orphan_in(mut world: World, nodes: Vec<SessionId>) -> (World, Vec<SessionId>, SessionId) {
    let runner = world.boot("runner", able(), Disk::default());
    world.run_for(S * 4);
    world.start_kind(&nodes[0], "a", "special", false);
    world.run_for(S * 2);
    assert_eq!(world.runner("a"), runner);
    world.crash(&runner);
    (world, nodes, runner)
}

fn parked_on(world: &World, at: &SessionId) -> SessionId {
    let owner = world.owner(at, "a").unwrap();
    assert_eq!(owner.phase, PARKED, "{owner:?}");
    owner.session.clone()
}

fn assert_resumed(world: &World, by: &SessionId) {
    assert_eq!(world.runner("a"), *by);
    let last = world.stretches.iter().rfind(|s| s.name == name("a")).unwrap();
    assert!(last.from_seq > 10, "resumed from {}", last.from_seq);
}

/// If no eligible node takes the task within T + K, one node parks it until an eligible node joins.
#[test]
fn a_task_that_no_node_can_run_is_parked_until_one_can() {
    let (mut world, nodes, runner) = orphan(1);
    world.run_for(S);
    assert_eq!(world.owner(&nodes[0], "a").unwrap().session, runner, "not before T + K");
    world.run_for(S * 4);
    let keeper = parked_on(&world, &nodes[0]);
    assert!(nodes.contains(&keeper));
    assert_eq!(world.count_notices(&keeper, |n| matches!(n, Notice::Parked { .. })), 1);
    // The eligible node joins long after gossip and the machines have forgotten the dead session.
    world.gossip_forgets(&runner);
    world.run_for(S * 30);
    let able = world.boot("able", able(), Disk::default());
    world.run_for(S * 4);
    assert_resumed(&world, &able);
    world.assert_no_overlap();
}

/// A parked task is handed over, its target dies after the decision, and the next target cannot store the state. The
/// task must wait for a node that can, and not stay transferred to the dead one.
#[test]
fn a_parked_task_still_resumes_if_its_targets_fail_after_the_decision() {
    let (mut world, nodes, _) = orphan(1);
    world.run_for(S * 5);
    let source = parked_on(&world, &nodes[0]);
    let able: Vec<_> =
        (0..2).map(|i| world.boot(&format!("able{i}"), able(), Disk::default())).collect();
    let first = loop {
        world.run_for(MS / 10);
        if let Phase::Transferred { to, .. } = &world.claim_of(&source, "a").unwrap().phase {
            break to.clone();
        }
    };
    let second = able.iter().find(|node| **node != first).unwrap();
    world.nodes.get_mut(second).unwrap().disk_full = true;
    world.crash(&first);
    world.run_for(S * 2);
    world.nodes.get_mut(second).unwrap().disk_full = false;
    world.run_until(S * 10, "runs on the next", |w| w.running("a") == [second.clone()]);
    assert_resumed(&world, second);
    world.assert_no_overlap();
}

#[test]
fn a_parked_task_survives_the_crash_of_its_holder() {
    let (mut world, nodes, _) = orphan(2);
    world.run_for(S * 6);
    let first = parked_on(&world, &nodes[0]);
    world.crash(&first);
    world.run_for(S * 8);
    let left = nodes.iter().find(|n| **n != first).unwrap();
    assert_ne!(parked_on(&world, left), first);
    let able = world.boot("able", able(), Disk::default());
    world.run_for(S * 4);
    assert_resumed(&world, &able);
}

#[test]
fn a_parked_task_survives_the_drain_of_its_holder() {
    let (mut world, nodes, _) = orphan(3);
    world.run_for(S * 6);
    let first = parked_on(&world, &nodes[0]);
    world.drain(&first, S);
    world.run_until(S * 3, "drained", |w| w.nodes[&first].drained.is_some());
    world.give(&first, Event::Leave);
    world.run_for(S);
    world.crash(&first);
    world.run_for(S * 6);
    let left = nodes.iter().find(|n| **n != first).unwrap();
    assert_ne!(parked_on(&world, left), first);
    let able = world.boot("able", able(), Disk::default());
    world.run_for(S * 4);
    assert_resumed(&world, &able);
}

/// The eligible node takes the task once it has a free slot, also if that node is the one that parked it.
#[test]
fn a_parked_task_goes_to_a_full_node_once_that_has_a_free_slot() {
    let mut kept_there = 0;
    for i in 0..6 {
        let mut world = World::new(4);
        world.goal = 100_000;
        // Each node id gives another rendezvous order for the task.
        let full = Setup { max_running: 1, ..able() };
        let full = world.boot(&format!("able{i}"), full, Disk::default());
        let nodes = vec![full.clone(), world.boot("n0", unable(), Disk::default())];
        world.run_for(S * 4);
        world.start_kind(&full, "b", "special", false);
        world.run_for(S * 2);
        let (mut world, nodes, _) = orphan_in(world, nodes);
        world.run_for(S * 6);
        assert!(world.running("a").is_empty() && world.runner("b") == full, "{full}");
        kept_there += usize::from(parked_on(&world, &nodes[0]) == full);
        world.command(&nodes[0], "b", RunCommand::Cancel);
        world.run_for(S * 4);
        assert_eq!(world.runner("a"), full);
    }
    assert!((1..6).contains(&kept_there), "{kept_there}");
}

#[test]
fn a_paused_task_takes_no_slot() {
    let (mut world, owner, _) = World::owned(5, 1, &Setup { max_running: 1, ..Setup::default() });
    world.start(&owner, "b");
    world.run_for(S * 2);
    assert!(world.running("b").is_empty());
    world.command(&owner, "a", RunCommand::Pause);
    world.run_for(S * 2);
    world.start(&owner, "b");
    world.run_for(S * 2);
    assert_eq!(world.runner("b"), owner);
    world.command(&owner, "a", RunCommand::Run);
    world.run_for(S * 2);
    assert!(world.running("a").is_empty(), "there is no room for both");
    world.command(&owner, "b", RunCommand::Cancel);
    world.run_for(S * 2);
    assert_eq!(world.runner("a"), owner);
}

/// A dead session is forgotten once other nodes have its tasks, and its relayed heartbeats do not revive it.
#[test]
fn gossip_does_not_revive_a_forgotten_session() {
    let (mut world, nodes, runner) = orphan(5);
    world.run_for(S * 25);
    let parked = parked_on(&world, &nodes[0]);
    for node in &nodes {
        assert!(world.nodes[node].machine.members().get(&runner).is_none(), "buried");
        world.give(node, Event::Heartbeat { of: runner.clone() });
        world.give(node, Event::Suspicion { of: runner.clone(), suspected: false });
        assert!(world.nodes[node].machine.members().get(&runner).is_none());
    }
    world.run_for(S);
    assert_eq!(parked_on(&world, &nodes[0]), parked);
}

/// A fresh datagram with an echo revives a forgotten session, and its claims count again.
#[test]
fn a_forgotten_session_that_comes_back_counts_again() {
    let (mut world, nodes, runner) = orphan(6);
    let claim = world.nodes[&nodes[0]].machine.view().get(&name("a"), &runner).unwrap().clone();
    world.run_for(S * 25);
    let at = &nodes[0];
    let heard = |echoed| Event::Datagram {
        from: runner.clone(),
        state: NodeState::Up,
        version: 1,
        watermark: 0,
        released: Vec::new(),
        echoed_at: echoed,
    };
    world.give(at, heard(None));
    assert!(world.nodes[at].machine.members().get(&runner).is_none(), "not echoed");
    let sent = world.now;
    world.run_for(MS * 5);
    // Claims that gossip brings meanwhile are kept, but do not count yet.
    let higher = Claim { epoch: Epoch(claim.epoch.0 + 50), version: claim.version + 1, ..claim };
    let changes = vec![(name("a"), Some(higher.clone()))];
    world.give(at, Event::Claims { of: runner.clone(), changes });
    world.give(at, heard(Some(sent)));
    assert!(world.nodes[at].machine.members().get(&runner).is_some());
    assert_eq!(world.owner(at, "a"), Some(&higher));
}

/// So a dead node's claims start nothing on the new node.
#[test]
fn a_joiner_learns_which_sessions_are_forgotten() {
    let (mut world, nodes, runner) = orphan(7);
    world.run_for(S * 25);
    let joiner = world.boot("n9", unable(), Disk::default());
    world.run_for(S * 6);
    assert!(world.nodes[&joiner].machine.members().get(&runner).is_none());
    let owner = world.owner(&joiner, "a").unwrap();
    assert!(nodes.contains(&owner.session) || owner.session == joiner);
    assert_eq!(world.running("a").len(), 0);
}

/// Returns an invented session, whose claim and spec gossip could bring long after all nodes have forgotten it.
fn ghost(world: &World, at: &SessionId) -> SessionId {
    let live = world.owner(at, "alive").unwrap().clone();
    SessionId::new(live.session.node, Uuid::from_u128(4711))
}

/// The claim of a session that the peers have forgotten starts nothing, even on a node that never knew that session.
#[test]
fn a_claim_of_a_session_that_a_peer_has_forgotten_revives_nothing() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(21, 3, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "alive");
    world.run_for(S);
    let dead = ghost(&world, &nodes[0]);
    for peer in &nodes[1..] {
        let sessions = vec![dead.clone()];
        let message = Message::Forgotten { sessions };
        world.give(peer, Event::Message { from: nodes[0].clone(), message });
    }
    let spec = world.nodes[&nodes[0]].machine.spec(&name("alive")).unwrap().clone();
    let spec = Spec { name: name("a"), ..spec };
    let claim = Claim {
        name: name("a"),
        session: dead.clone(),
        number: 1,
        run: spec.run,
        phase: Phase::Running,
        checkpointed: false,
        replicas: Vec::new(),
        ..world.owner(&nodes[0], "alive").unwrap().clone()
    };
    let asker = &nodes[0];
    world.give(asker, Event::Specs { specs: vec![spec] });
    world.give(asker, Event::Claims { of: dead.clone(), changes: vec![(name("a"), Some(claim))] });
    world.give(asker, Event::Suspicion { of: dead.clone(), suspected: true });
    // The peers' reports of the forgotten session are lost, so the node claims the name first.
    world.blocked = Some(|_, _, message| matches!(message, Message::Forgotten { .. }));
    world.run_until(S * 5, "it has claimed the name", |w| w.claim_of(asker, "a").is_some());
    world.run_for(MS * 10);
    let stepped_back = world.claim_of(asker, "a").map(|claim| &claim.phase);
    assert_eq!(stepped_back, Some(&Phase::Superseded));
    world.run_for(setup.timing.convergence() + MS * 200);
    assert_eq!(world.claim_of(asker, "a"), None, "nobody else speaks of it, and all have heard");
    world.run_for(S * 20);
    assert!(world.stretches.iter().all(|s| s.name != name("a")), "it was born again");
    assert!(world.nodes[asker].machine.env.forgotten.sessions.contains_key(&dead));
    for node in &nodes {
        let owner = world.owner(node, "a");
        assert!(owner.is_none_or(|claim| claim.session == dead), "{node}: {owner:?}");
    }
    assert_eq!(world.claim_of(asker, "a"), None, "nothing of it is left");
}

/// A node that has recently seen a session knows better than a peer that has forgotten it.
#[test]
fn the_task_of_a_recently_seen_session_is_taken_over_although_a_peer_forgot_the_session() {
    let setup = Setup { durable: true, known_dead: false, ..Setup::one_replica() };
    let (mut world, ..) = World::owned(22, 3, &setup);
    world.run_for(S);
    let (owner, _, mistaken) = world.roles("a");
    let disk = world.disk_of(&owner);
    world.crash(&owner);
    let now = world.now;
    world
        .nodes
        .get_mut(&mistaken)
        .unwrap()
        .machine
        .env
        .forgotten
        .sessions
        .insert(owner.clone(), now);
    // The successor proves that the session is gone, long before the failure timeout.
    world.boot(owner.node.as_str(), Setup { seeds: true, ..setup }, disk);
    world.run_for(S * 5);
    assert_eq!(world.running("a").len(), 1, "{:?}", world.owner(&mistaken, "a"));
    assert!(world.stretches.last().unwrap().from_seq > 10);
    world.assert_no_overlap();
}

/// Rule 24: a dead session is not forgotten until a live node has its tasks. A lower claim does not count as having the
/// task.
#[test]
fn a_lower_claim_does_not_let_a_dead_session_be_forgotten() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, owner, others) = World::owned(13, 3, &setup);
    let above = world.claim_of(&owner, "a").unwrap().clone();
    let (session, number) = (others[1].clone(), 1_000);
    let below =
        Claim { epoch: Epoch(above.epoch.0 - 1), phase: Phase::Released, session, number, ..above };
    for other in &others {
        // The cordon prevents a takeover.
        world.give(other, Event::Cordon(true));
    }
    world.crash(&owner);
    publish(&mut world, &others[..1], &below);
    world.run_for(setup.timing.dead_node_grace * 3);
    let known = world.nodes[&others[0]].machine.view().get(&name("a"), &owner);
    assert_eq!(known.map(|claim| &claim.phase), Some(&Phase::Running));
    assert!(world.nodes[&others[0]].machine.view().get(&name("a"), &others[1]).is_some());
    world.give(&others[0], Event::Cordon(false));
    world.run_for(S * 3);
    assert_eq!(world.runner("a"), others[0]);
    // A live node has the task, so the session can be forgotten.
    world.run_for(setup.timing.dead_node_grace);
    assert!(world.nodes[&others[0]].machine.view().get(&name("a"), &owner).is_none());
}

/// Otherwise tasks would stall without any message.
#[test]
fn nodes_warn_of_unowned_tasks_if_all_nodes_are_cordoned() {
    let (mut world, owner, others) = World::owned(15, 3, &Setup::default());
    for other in &others {
        world.give(other, Event::Cordon(true));
    }
    world.drain(&owner, S);
    world.run_for(S * 3);
    world.give(&owner, Event::Leave);
    world.run_for(S * 15);
    let warned = |n: &Notice| matches!(n, Notice::Warning(text) if text.contains("cordoned"));
    for other in &others {
        assert_eq!(world.count_notices(other, warned), 1, "{other}");
    }
    world.give(&others[0], Event::Cordon(false));
    world.run_for(S * 3);
    assert_eq!(world.runner("a"), others[0]);
}

/// Rule 24: the first dead session's claim is the only record of the task's state, so it must stay.
#[test]
fn a_higher_claim_of_another_dead_session_does_not_let_a_dead_session_be_forgotten() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, owner, others) = World::owned(14, 3, &setup);
    let below = world.claim_of(&owner, "a").unwrap().clone();
    let session = SessionId::new(NodeId::new("corpse").unwrap(), Uuid::from_u128(1));
    let above =
        Claim { epoch: below.epoch.next(), phase: Phase::Claimed, session, number: 1, ..below };
    for other in &others {
        // The cordon prevents a takeover.
        world.give(other, Event::Cordon(true));
    }
    publish(&mut world, &others, &above);
    for other in &others {
        let suspected = Event::Suspicion { of: above.session.clone(), suspected: true };
        world.give(other, suspected);
    }
    world.crash(&owner);
    world.run_for(setup.timing.dead_node_grace * 3);
    let machine = &world.nodes[&others[0]].machine;
    let known = machine.view().get(&name("a"), &owner);
    assert_eq!(known.map(|claim| &claim.phase), Some(&Phase::Running));
    assert!(machine.members().is_gone(&above.session) && machine.members().is_gone(&owner));
}

/// Rules 20 and 24: the task stays parked on whichever node holds it.
#[test]
fn a_drain_does_not_start_a_task_that_waits_for_a_resume() {
    let (mut world, nodes) = World::cluster(8, 3);
    world.unreadable.insert(name("a"));
    world.start(&nodes[0], "a");
    world.run_for(S * 5);
    let holder = world.owner(&nodes[0], "a").unwrap().session.clone();
    world.unreadable.clear();
    world.drain(&holder, S * 5);
    world.run_for(S * 8);
    assert!(world.running("a").is_empty());
}

/// Rule 20: this also holds if the node that parked the task has died since.
#[test]
fn one_command_is_enough_to_resume_a_task_without_its_state() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, ..) = World::owned(2, 4, &setup);
    let (owner, replica, _) = world.roles("a");
    world.crash(&owner);
    world.crash(&replica);
    world.run_for(S * 15);
    let holder = world.owner(&world.living()[0], "a").unwrap().session.clone();
    world.crash(&holder);
    world.run_for(S * 20);
    let last = world.living()[0].clone();
    world.command(&last, "a", RunCommand::Run);
    world.run_for(S * 15);
    assert_eq!(world.running("a"), [last]);
}

/// Rules 20 and 24: no node could be offered the task.
#[test]
fn a_task_still_waits_for_a_resume_after_its_holder_has_left_without_a_target() {
    let (mut world, nodes) = World::cluster(8, 1);
    world.boot("x1", Setup { kinds: vec![("other", 1)], ..Setup::default() }, Disk::default());
    world.run_for(S * 8);
    world.unreadable.insert(name("a"));
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    world.unreadable.clear();
    world.drain(&nodes[0], S * 5);
    world.run_until(S * 8, "drained", |w| w.nodes[&nodes[0]].drained.is_some());
    world.give(&nodes[0], Event::Leave);
    world.run_for(S);
    world.crash(&nodes[0]);
    world.boot("n9", Setup::default(), Disk::default());
    world.run_for(S * 40);
    assert!(world.running("a").is_empty());
}
