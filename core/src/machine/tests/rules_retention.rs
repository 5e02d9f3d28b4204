//! How long nodes remember ends, claims and names: Rules 12 and 26.

use std::time::Duration;

use super::rules_claims::{claim, publish, run, short};
use super::world::{MS, Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{CallError, Event, Notice};
use crate::message::Refusal;
use crate::nodes::Nodes;
use crate::placement::rendezvous;
use crate::timing::Timing;

const S: Duration = Duration::from_secs(1);

/// Rule 12: an old `Released` claim revives no finished task, however high its epoch.
#[test]
fn an_old_release_does_not_restart_a_finished_task() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(11, 3, &setup);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let end = world.owner(&nodes[0], "a").unwrap().clone();
    let old = claim("a", end.run, end.epoch.0 + 5, "ghost", Phase::Released);
    publish(&mut world, &nodes, &old);
    let ended = world.now;
    // The release is still visible after both the retention and the tombstone's retention.
    world.run_for(S * 40);
    assert!(world.since("a", ended).is_empty());
    assert!(
        nodes.iter().any(|n| world.claim_of(n, "a").is_some_and(|c| c.phase == Phase::Finished))
    );
}

/// Rule 12: the output is kept for the retention, and the tombstone for longer.
#[test]
fn an_end_is_forgotten_in_two_stages() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(12, 3, &setup);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let output = |world: &World| {
        nodes.iter().any(|n| {
            world.nodes[n].disk.runs.values().any(|run| matches!(&run.end, Some((_, Some(_)))))
        })
    };
    assert!(output(&world));
    world.run_for(S * 10);
    assert!(!output(&world));
    assert_eq!(world.owner(&nodes[1], "a").unwrap().phase, Phase::Finished);
    world.run_for(S * 40);
    for node in &nodes {
        assert!(world.owner(node, "a").is_none());
        assert!(world.nodes[node].disk.runs.is_empty());
        assert!(world.nodes[node].machine.spec(&name("a")).is_none());
    }
}

/// Rule 12.
#[test]
fn the_expiry_of_a_tombstone_does_not_affect_the_next_run() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(13, 3, &setup);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    world.goal = 100_000;
    world.start_kind(&nodes[0], "a", "count", true);
    world.run_for(S * 45);
    let owner = world.runner("a");
    for node in &nodes {
        assert_eq!(world.owner(node, "a").unwrap().session, owner);
    }
    world.crash(&owner);
    world.run_for(S * 3);
    assert_eq!(world.running("a").len(), 1);
}

/// Rule 12: a node removes its own claim once another has outranked it for R_eta.
#[test]
fn an_outranked_claim_is_removed() {
    let (mut world, nodes) = World::cluster(17, 3);
    world.goal = 100_000;
    for i in 0..9 {
        world.start(&nodes[0], &format!("t{i}"));
    }
    world.run_for(S * 2);
    world.drain(&nodes[0], S * 20);
    world.run_until(S * 10, "drained", |w| w.nodes[&nodes[0]].drained.is_some());
    world.run_for(S * 5);
    for i in 0..9 {
        assert!(world.claim_of(&nodes[0], &format!("t{i}")).is_none());
    }
}

/// Memory is bounded: the claims of a peer that is gone leave nothing behind.
#[test]
fn the_epoch_of_a_name_is_forgotten_with_the_name() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(18, 2, &setup);
    for i in 0..50u64 {
        let ghost = claim(&format!("g{i}"), run(1, 5), 7, "ghost", Phase::Superseded);
        publish(&mut world, &nodes, &ghost);
        let changes = vec![(ghost.name.clone(), None)];
        world.give(&nodes[0], Event::Claims { of: ghost.session.clone(), changes });
    }
    let epoch = |world: &World| world.nodes[&nodes[0]].machine.view().epoch(&name("g7"));
    assert!(epoch(&world).is_some(), "an epoch outlives the claim that carried it");
    world.run_for(S * 25);
    assert!(epoch(&world).is_none());
}

/// Rules 8 and 12: once the retention is over a name is free, wherever it is asked for.
#[test]
fn all_nodes_know_when_the_retention_of_an_end_is_over() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(31, 5, &setup);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 3);
    let ended = world.owner(&nodes[0], "a").unwrap().clone();
    assert_eq!(ended.phase, Phase::Finished);
    let joined =
        nodes.iter().map(|node| (node.clone(), world.start(node, "a"))).collect::<Vec<_>>();
    world.run_for(S);
    for (node, call) in joined {
        assert_eq!(world.nodes[&node].replies[&call], Ok(ended.run), "retained");
    }
    world.run_for(S * 5);
    let keeps = |node: &SessionId| world.nodes[node].disk.runs.keys().any(|(n, _)| *n == name("a"));
    let stranger =
        nodes.iter().find(|node| !keeps(node)).expect("two nodes keep the record").clone();
    assert!(world.owner(&stranger, "a").unwrap().output_expired);
    let call = world.start(&stranger, "a");
    world.run_for(S);
    let again = world.nodes[&stranger].replies[&call].clone().unwrap();
    assert_eq!(again.number, ended.run.number + 1);
    world.run_for(S);
    assert_eq!(world.finished[&name("a")].len(), 2);
}

/// Rule 26: the number of names is bounded. The caller gets the reason, and each node warns once.
#[test]
fn a_name_beyond_the_limit_is_refused_with_the_reason() {
    let setup = Setup { max_names: 10, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(61, 2, &setup);
    world.goal = 100_000;
    let mut refused = 0;
    for i in 0..20 {
        let call = world.start(&nodes[0], &format!("t{i}"));
        world.run_for(MS * 300);
        match &world.nodes[&nodes[0]].replies[&call] {
            Ok(_) => assert_eq!(world.running(&format!("t{i}")).len(), 1),
            Err(CallError::NoNode(Refusal::TooManyNames)) => refused += 1,
            Err(other) => panic!("{other:?}"),
        }
    }
    assert_eq!(refused, 10);
    for node in &nodes {
        let full =
            |notice: &Notice| matches!(notice, Notice::Warning(why) if why.contains("max_names"));
        assert_eq!(world.count_notices(node, full), 1, "{node}");
    }
    // A known name is not refused.
    let call = world.start(&nodes[1], "t0");
    assert!(world.nodes[&nodes[1]].replies[&call].is_ok());
}

#[test]
fn a_run_whose_end_is_forgotten_is_not_joined() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(31, 5, &setup);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 3);
    let forgotten = |w: &World| nodes.iter().all(|node| w.owner(node, "a").is_none());
    world.run_until(S * 60, "buried", forgotten);
    for (node, again) in nodes.iter().flat_map(|node| [(node, false), (node, true)]) {
        let mut world = world.clone();
        world.start_kind(node, "a", "count", again);
        world.run_for(S * 3);
        assert_eq!(world.finished[&name("a")].len(), 2, "{node}, again: {again}");
    }
}

#[test]
fn a_command_for_a_forgotten_run_outranks_no_command_for_the_next_run() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(31, 5, &setup);
    world.goal = 100_000;
    world.start(&nodes[0], "a");
    world.run_for(S);
    world.command(&nodes[0], "a", RunCommand::Cancel);
    world.run_for(S * 2);
    let keeps =
        |node: &&SessionId| world.nodes[*node].disk.runs.keys().any(|(of, _)| *of == name("a"));
    let holders: Vec<SessionId> = nodes.iter().filter(keeps).cloned().collect();
    let forgotten = |w: &World| nodes.iter().all(|node| w.owner(node, "a").is_none());
    world.run_until(S * 60, "buried", forgotten);
    for node in &holders {
        world.give(node, Event::Cordon(true));
    }
    world.run_for(S);
    world.start(&holders[0], "a");
    world.run_for(S * 2);
    assert_eq!(world.running("a").len(), 1);
    world.command(&holders[0], "a", RunCommand::Cancel);
    world.run_for(S * 5);
    assert!(world.running("a").is_empty());
}

/// Rule 12: a restarted node also knows that the output has expired.
#[test]
fn a_restart_makes_no_end_younger() {
    let timing = Timing { tombstone_retention: S * 60, ..short() };
    let setup = Setup { timing, durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(31, 5, &setup);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 9);
    let keeps =
        |node: &SessionId| world.nodes[node].disk.runs.keys().any(|(of, _)| *of == name("a"));
    let (holders, others): (Vec<_>, Vec<_>) = nodes.iter().cloned().partition(keeps);
    for holder in &holders {
        world.crash(holder);
        let disk = world.disk_of(holder);
        world.boot(holder.node.as_str(), setup.clone(), disk);
        world.run_for(S * 6);
    }
    world.start(&others[0], "a");
    world.run_for(S * 2);
    assert_eq!(world.finished[&name("a")].len(), 2);
}

/// The monotonic clock restarts with the host, so the end on the disk is older than that clock.
#[test]
fn a_machine_that_was_off_at_night_begins_its_daily_job_anew() {
    let timing = Timing { retention: S * 3600, ..Timing::default() };
    let setup = Setup { timing, durable: true, seeds: false, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(1, 1, &setup);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 3);
    world.crash(&nodes[0]);
    world.unix += 3 * 24 * 3600;
    let disk = world.disk_of(&nodes[0]);
    let back = world.boot("n0", setup, disk);
    world.run_for(S * 8);
    world.start(&back, "a");
    world.run_for(S * 3);
    assert_eq!(world.finished[&name("a")].len(), 2);
}

/// All other nodes have forgotten the old run, and number the runs from the start again.
#[test]
fn a_node_that_returns_after_a_long_time_ends_no_newer_run() {
    for seed in 0..8 {
        let setup = Setup { timing: short(), durable: true, ..Setup::default() };
        let (mut world, nodes) = World::cluster_of(seed, 3, &setup);
        world.goal = 5;
        world.start(&nodes[0], "a");
        world.run_for(S * 2);
        let old = world.owner(&nodes[0], "a").unwrap().session.clone();
        world.crash(&old);
        let rest: Vec<_> = nodes.iter().filter(|node| **node != old).cloned().collect();
        let forgotten = |w: &World| rest.iter().all(|node| w.owner(node, "a").is_none());
        world.run_until(S * 60, "forgotten", forgotten);
        world.gossip_forgets(&old);
        world.goal = 100_000;
        world.start(&rest[0], "a");
        world.run_for(S * 2);
        let runner = world.runner("a");
        let disk = world.disk_of(&old);
        world.boot(old.node.as_str(), setup, disk);
        world.run_for(S * 15);
        assert_eq!(world.runner("a"), runner, "seed {seed}");
    }
}

/// The replica was away when the run ended.
#[test]
fn an_end_that_a_node_learned_late_expires_there_as_on_the_other_nodes() {
    let setup = Setup { timing: short(), durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(7, 4, &setup);
    world.goal = 100;
    world.start(&nodes[0], "a");
    world.run_for(S * 2);
    let (_, replica, _) = world.roles("a");
    world.crash(&replica);
    world.run_until(S * 20, "ended", |w| w.finished.contains_key(&name("a")));
    world.run_for(S * 18);
    let disk = world.disk_of(&replica);
    world.boot(replica.node.as_str(), setup, disk);
    // The others have forgotten it by then.
    world.run_for(S * 10);
    world.goal = 5;
    for node in world.living() {
        let mut world = world.clone();
        world.start(&node, "a");
        world.run_for(S * 4);
        assert_eq!(world.finished[&name("a")].len(), 2, "{node}");
    }
}

/// The age of an earlier run's end says nothing about the current run's end.
#[test]
fn a_retained_run_is_joined_also_where_the_end_of_an_earlier_one_is_kept() {
    let setup = Setup { timing: short(), ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(31, 5, &setup);
    world.goal = 5;
    world.start(&nodes[0], "a");
    world.run_for(S * 3);
    let keeps =
        |node: &&SessionId| world.nodes[*node].disk.runs.keys().any(|(of, _)| *of == name("a"));
    let holders: Vec<SessionId> = nodes.iter().filter(keeps).cloned().collect();
    holders.iter().for_each(|node| world.give(node, Event::Cordon(true)));
    world.run_for(S * 4);
    // By the last call, the first run has expired and the second has not.
    world.start(&holders[0], "a");
    world.run_for(S * 2);
    world.start(&holders[0], "a");
    world.run_for(S * 2);
    assert_eq!(world.finished[&name("a")].len(), 2);
}

/// Returns a cluster in which "a" started again while the node with its old end was away, with that node, which is back,
/// and the others.
fn long_away(goal: u64) -> (World, SessionId, Vec<SessionId>) {
    let timing = Timing { retention: S * 10, ..short() };
    let setup = Setup { timing, durable: true, ..Setup::default() };
    let (mut world, nodes) = World::cluster_of(3, 4, &setup);
    // The last node in rendezvous order does not become a replica when it returns.
    let old = (*rendezvous(&name("a"), &nodes).last().unwrap()).clone();
    let rest: Vec<_> = nodes.iter().filter(|node| **node != old).cloned().collect();
    world.goal = 5;
    let only = Nodes::all().only([old.node.as_str()]).unwrap();
    world.start_on(&rest[0], "a", "count", false, Some(only));
    world.run_for(S * 2);
    world.crash(&old);
    let forgotten = |w: &World| rest.iter().all(|node| w.owner(node, "a").is_none());
    world.run_until(S * 90, "forgotten", forgotten);
    world.gossip_forgets(&old);
    world.goal = goal;
    world.start(&rest[0], "a");
    world.run_for(S);
    let disk = world.disk_of(&old);
    let back = world.boot(old.node.as_str(), setup, disk);
    world.run_for(S * 3);
    (world, back, rest)
}

#[test]
fn forgetting_an_old_end_does_not_forget_the_current_run() {
    let (mut world, back, _) = long_away(100_000);
    world.run_for(S * 15);
    assert!(world.owner(&back, "a").is_some());
}

#[test]
fn an_old_end_does_not_hide_a_younger_one() {
    let (mut world, _, rest) = long_away(5);
    world.start(&rest[0], "a");
    world.run_for(S * 2);
    assert_eq!(world.finished[&name("a")].len(), 2);
}

#[test]
fn an_old_end_does_not_block_the_takeover_of_the_current_run() {
    let (mut world, _, _) = long_away(100_000);
    let runner = world.runner("a");
    world.crash(&runner);
    world.run_for(S * 60);
    assert_eq!(world.running("a").len(), 1);
}
