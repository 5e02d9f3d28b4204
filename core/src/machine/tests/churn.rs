//! Names and nodes come and go for a long time, and a node's memory of them must not grow.

use std::time::Duration;

use super::rules_claims::short;
use super::world::{Disk, MS, Setup, World, name};
use crate::claim::{Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::{Event, Notice};
use crate::machine::env::Outbox;
use crate::machine::fence::stall::ProcessHealth;
use crate::machine::knowledge::KnownNames;
use crate::machine::own_claims::OwnClaims;
use crate::machine::run::versions::Revisions;
use crate::machine::scheduler::Scheduler;
use crate::machine::takeover::ForgottenSessions;
use crate::machine::takeover::evidence::PeerEvidence;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::time::Time;

const S: Duration = Duration::from_secs(1);

/// The size of every collection that a machine keeps.
fn sizes(machine: &Machine) -> Vec<(&'static str, usize)> {
    let Machine { env, tasks } = machine;
    // There is no `..`, so that a new collection does not compile until its size is listed here.
    let Env {
        import: _,
        members,
        majority,
        forgotten: ForgottenSessions { sessions, records, scanned_at: _ },
        evidence:
            PeerEvidence {
                refused_ports: refused,
                conflicts,
                isolation,
                header_requests: _,
                duplicate_node: _,
                stable_since: _,
            },
        known:
            KnownNames {
                claims,
                name_count: _,
                ended_count: _,
                quiet_count: _,
                record_count: _,
                warned_of_limit: _,
                warned_of_cordons: _,
            },
        own_claims: OwnClaims { held, released: recently_released, next_number: _ },
        versions: Revisions { readers, first_seen: revisions },
        boot,
        restart,
        spreading: _,
        families,
        isolated_retries,
        ballots,
        fencing: _,
        health:
            ProcessHealth {
                unreported_stall,
                started_at: _,
                ticked_at: _,
                punctual_until: _,
                blocked_by: _,
            },
        scheduler:
            Scheduler {
                dirty,
                vacant,
                deferred: later,
                alarms,
                alarm_of,
                waiting_for_slot,
                end_copies_due: copies_due,
                found_on_disk: found,
                remote_starts: starts,
                unconfirmed_commands,
                next_start_id: _,
                review_window: _,
                takeover_until: _,
                claim_window: _,
                postponed: _,
            },
        out: Outbox { actions, replies, questions: asks },
        status: _,
        config: _,
        now: _,
        balance: _,
        drain: _,
        goodbye: _,
        backpressure: _,
        // `rules_retiring.rs` checks this field.
        retired: _,
        unresponsive,
        ack_waits: _,
        even_spread: _,
    } = env;
    let [by_session, released] = claims.sizes();
    let count = |has: fn(&&Task) -> bool| tasks.iter().filter(has).count();
    vec![
        ("tasks", count(|_| true)),
        ("of them known", count(|task| task.counts_as_name())),
        ("sessions with claims", by_session),
        ("sessions' releases", released),
        ("members", members.iter().count()),
        ("roster", majority.len()),
        ("watched peers", unresponsive.len()),
        ("rivalries", conflicts.len()),
        ("starts", starts.len()),
        ("orders", unconfirmed_commands.len()),
        ("readers", readers.len()),
        ("revisions", revisions.len()),
        ("boot", boot.len()),
        ("restart", restart.peer_statuses.len() + restart.informed_peers.len()),
        ("families", families.len()),
        ("trials", isolated_retries.len()),
        ("refused", refused.len()),
        ("buried", sessions.len()),
        ("epitaphs", records.len()),
        ("holding", held.len()),
        ("found", found.len()),
        ("isolation", isolation.len()),
        ("recently released", recently_released.len()),
        ("ballots", ballots.len()),
        ("passed over", waiting_for_slot.len()),
        ("dirty", dirty.len()),
        ("vacant", vacant.len()),
        ("later", later.len()),
        ("copies due", copies_due.len()),
        ("alarms", alarms.len()),
        ("alarm of", alarm_of.len()),
        ("asks", asks.len()),
        ("actions", actions.len()),
        ("replies", replies.len()),
        ("standstill", unreported_stall.iter().count()),
    ]
}

/// Starts tasks that run briefly and end in various ways, while nodes drain, crash and are replaced.
fn churn(setup: &Setup, rounds: usize, every: Duration) -> (World, Vec<SessionId>) {
    let (mut world, mut nodes) = World::cluster_of(71, 3, setup);
    world.step = MS * 300;
    for round in 0..rounds {
        let at = nodes[round % nodes.len()].clone();
        let task = format!("t{round}");
        // Some tasks have finished when the next one starts, and others still run.
        world.goal = [2, 70][usize::from(round % 8 > 1)];
        world.start(&at, &task);
        world.run_for(every / 2);
        match round % 8 {
            1 => drop(world.start_kind(&at, &task, "count", true)),
            2 => drop(world.command(&at, &task, RunCommand::Cancel)),
            3 => drop(world.command(&at, &task, RunCommand::Pause)),
            4 => drop(world.command(&at, &format!("t{}", round - 1), RunCommand::Cancel)),
            5 => world.failing.extend(nodes.iter().map(|node| (name(&task), node.clone()))),
            _ => {}
        }
        world.run_for(every / 2);
        if round % 50 == 49 {
            let old = nodes.remove(0);
            let next = world.boot(old.node.as_str(), setup.clone(), Disk::default());
            world.run_for(S * 4);
            nodes.push(next);
            if round % 100 == 49 {
                world.drain(&old, S);
                world.run_for(S);
                world.give(&old, Event::Leave);
                world.run_for(S);
            }
            world.crash(&old);
            world.run_for(S * 4);
            world.gossip_forgets(&old);
        }
    }
    (world, nodes)
}

/// Runs for half an hour with timeouts that are hundreds or thousands of times shorter than the defaults, which equals
/// months of normal operation.
#[test]
#[ignore = "slow"]
fn churn_of_names_and_nodes_leaves_nothing_in_memory() {
    let timing = short();
    let kind_retention = Some(timing.retention);
    let setup = Setup { timing: timing.clone(), kind_retention, ..Setup::default() };
    let every = S * 2;
    let (mut world, nodes) = churn(&setup, 800, every);
    let ended = |phase: &Phase| {
        let ended =
            |n: &&(Time, Notice)| matches!(&n.1, Notice::Ended { phase: p, .. } if p == phase);
        world.nodes.values().map(|node| node.notices.iter().filter(ended).count()).sum::<usize>()
    };
    for phase in [Phase::Finished, Phase::Cancelled, Phase::Failed] {
        assert!(ended(&phase) >= 80, "{} {phase:?}", ended(&phase));
    }
    // Three times the number of names that start within the longest retention.
    let memory = timing.retention + timing.tombstone_retention + timing.dead_node_grace;
    let bound = 3 * (memory.as_secs() / every.as_secs()) as usize;
    for node in &nodes {
        for (what, size) in sizes(&world.nodes[node].machine) {
            assert!(size <= bound, "{size} {what} after half an hour");
        }
    }
    world.run_for(memory * 3);
    for node in &nodes {
        for (what, size) in sizes(&world.nodes[node].machine) {
            assert!(size <= 8, "{size} {what} long after");
        }
    }
}
