//! One round on a new cluster: requests under faults, a calm, and the end of all tasks.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::changes::Change;
use super::check::{Fault, GRACE, check};
use super::clients::{Aim, Client};
use super::cluster::{Cluster, PATIENCE};
use super::dice::Dice;
use super::faults::Faults;
use super::history::{Entry, What};
use super::protocol::{AUCTION, Answer, BOOKING, Call, SLEEP};
use super::{SHOWN, Topology};
use crate::postgres::Server;
use crate::support::Build;

/// The time in which transitions and faults fall. A planned change doubles it.
const STORM: Duration = Duration::from_secs(20);
/// The number of tasks for each aim, and of groups.
const TASKS: usize = 10;
const GROUPS: usize = 2;
/// The number of flows with undos, and of names that get signals by `or_follow_up`.
const BOOKINGS: usize = 24;
const DIGESTS: usize = 3;
/// For each room, its writers' longest pause in milliseconds. With a store, the last ones often sleep.
const ROOMS: [u64; 4] = [60, 200, 1000, 1500];

/// The same for the actors that send payments.
const PAYERS: [u64; 3] = [100, 400, 1500];

/// The nodes begin with all of `builds`, and end with the last one.
pub async fn run(topology: Topology, builds: &[Build], seed: u64, folder: &Path) -> Vec<Entry> {
    let mut database = if topology.needs_postgres() { Some(Server::new().await) } else { None };
    let change = if let Topology::Changing(change) = topology { Some(change) } else { None };
    // A rolling switch must work with and without data directories.
    let has_disks = change.is_some_and(|it| it != Change::RollingSwitch || seed.is_multiple_of(2));
    let cluster = Cluster::new(topology, folder, has_disks);
    if let (Some(database), None) = (&database, change) {
        cluster.use_database(database.url());
    }
    for (number, id) in ["a", "b", "c"].into_iter().enumerate() {
        let is_web = topology == Topology::OnlyPostgres && id == "c";
        cluster.start(id, &builds[number % builds.len()], is_web).await.ready().await;
    }
    let mut root = Client { cluster: cluster.clone(), dice: Dice(seed), target: String::new() };
    let (dice, requests) = (root.dice.fork(), JoinSet::new());
    let mut faults =
        Faults { cluster: cluster.clone(), dice, database: database.as_mut(), requests };
    let storm = if change.is_some() { STORM * 2 } else { STORM };
    let (end, mut clients) = (Instant::now() + storm, start_clients(&mut root, storm));
    start_flows_and_rooms(&mut root, &mut clients, storm);
    // Messages to actors need links.
    let has_actors = topology != Topology::OnlyPostgres;
    if has_actors {
        start_auctions(&mut root, &mut clients, storm);
    }
    let payers = PAYERS.map(|pause_ms| (format!("Payer-{pause_ms}"), pause_ms));
    let payers = &payers[..if has_actors { payers.len() } else { 0 }];
    for (name, pause_ms) in payers {
        clients.spawn_local(root.fork(name.clone()).one_payer(end, *pause_ms));
    }
    let last = &builds[builds.len() - 1..];
    if builds.len() > 1 {
        faults.until(end - STORM / 2, builds).await;
        for old in cluster.nodes().iter().filter(|it| it.build.revision != last[0].revision) {
            faults.deploy(old, &last[0]).await;
        }
    }
    if let Some(change) = change {
        faults.until(end - storm * 3 / 4, last).await;
        faults.change(change).await;
        faults.until(end - storm / 4, last).await;
        // After a switch, this restart loses whatever is still only in the nodes' memory.
        faults.restart_all().await;
    }
    faults.until(end - Duration::from_secs(3), last).await;
    for node in cluster.nodes() {
        faults.aim(&node, None, 100);
    }
    faults.requests.join_all().await;
    clients.join_all().await;
    for (name, _) in payers {
        root.fork(name.clone()).audit().await;
    }

    if settle(&mut root).await {
        let mut ends = JoinSet::new();
        for (task, is_accepted) in started(&cluster.history()) {
            ends.spawn_local(root.fork(task).finish(!is_accepted));
            sleep(Duration::from_millis(10)).await;
        }
        ends.join_all().await;
    }
    explain(&cluster, database.as_ref()).await;
    for node in cluster.nodes() {
        assert!(node.is_alive(), "{} has ended by itself", node.id);
        cluster.stop(&node, Signal::KILL).await;
    }
    cluster.history()
}

fn start_clients(root: &mut Client, storm: Duration) -> JoinSet<()> {
    let tasks = Aim::ALL.into_iter().flat_map(|aim| [(aim, ""); TASKS]);
    let groups = Aim::BY_FILTER.into_iter().flat_map(|aim| [(aim, "/"); GROUPS]);
    let mut clients = JoinSet::new();
    for (number, (aim, slash)) in tasks.chain(groups).enumerate() {
        let mut client = root.fork(format!("{aim:?}-{number}{slash}"));
        let latest = storm - if aim.is_slow() { SLEEP } else { Duration::from_secs(4) };
        let delay = client.dice.millis(latest.as_millis() as u64);
        clients.spawn_local(async move {
            sleep(delay).await;
            if slash.is_empty() { client.one_task(aim).await } else { client.one_group(aim).await }
        });
    }
    clients
}

fn start_flows_and_rooms(root: &mut Client, clients: &mut JoinSet<()>, storm: Duration) {
    let end = Instant::now() + storm;
    for number in 0..BOOKINGS {
        let mut client = root.fork(format!("{BOOKING}{number}"));
        let delay = client.dice.millis(storm.as_millis() as u64 - 4000);
        clients.spawn_local(async move {
            sleep(delay).await;
            client.one_booking().await;
        });
    }
    if root.cluster.topology == Topology::Postgres {
        let mut client = root.fork("Rush".to_owned());
        let delay = client.dice.millis(storm.as_millis() as u64 - 6000);
        clients.spawn_local(async move {
            sleep(delay).await;
            client.one_rush().await;
        });
    }
    for number in 0..DIGESTS {
        clients.spawn_local(root.fork(format!("Digest-{number}")).one_digest(end));
    }
    // Calls and subscriptions need links.
    if root.cluster.topology != Topology::OnlyPostgres {
        for (number, pause_ms) in ROOMS.into_iter().enumerate() {
            clients.spawn_local(root.fork(format!("Room-{number}")).one_room(end, pause_ms));
        }
    }
}

/// One begins each second, so that every fault meets bids, a deadline and an order.
fn start_auctions(root: &mut Client, clients: &mut JoinSet<()>, storm: Duration) {
    for second in 0..(storm - AUCTION).as_secs() {
        let client = root.fork(format!("Auction-{second}"));
        clients.spawn_local(async move {
            sleep(Duration::from_secs(second)).await;
            client.one_auction().await;
        });
    }
}

/// Gives the commands their time, and then sends each task a signal. A task that should run must
/// read it, and a stopped one must not. Returns false if the round has failed already.
async fn settle(root: &mut Client) -> bool {
    let cluster: Rc<Cluster> = root.cluster.clone();
    sleep(Duration::from_nanos(GRACE)).await;
    let mut signals = JoinSet::new();
    for (task, _) in started(&cluster.history()) {
        let (mut client, signal) = (root.fork(task), Call::Signal(cluster.unique()));
        signals.spawn_local(async move { client.ask(signal).await });
        sleep(Duration::from_millis(10)).await;
    }
    signals.join_all().await;
    let until = Instant::now() + PATIENCE;
    loop {
        sleep(Duration::from_secs(2)).await;
        let mut history = cluster.history();
        history.push(Entry { at: u64::MAX, what: What::Settled });
        let (stalled, final_ones): (Vec<_>, Vec<_>) =
            check(&history).violations.into_iter().partition(|it| it.fault == Fault::Stalled);
        if !final_ones.is_empty() {
            return false;
        }
        if stalled.is_empty() || Instant::now() > until {
            cluster.log(What::Settled);
            return stalled.is_empty();
        }
    }
}

/// Logs what the nodes and the database say about the first tasks that break a rule. Only people read it.
async fn explain(cluster: &Cluster, database: Option<&Server>) {
    for violation in check(&cluster.history()).violations.iter().take(SHOWN) {
        for node in cluster.nodes() {
            cluster.ask(&node, &violation.task, Call::Why).await;
        }
        let Some(database) = database else { continue };
        let sql = "select jsonb_strip_nulls(to_jsonb(t) - 'state')::text from handover.tasks t where name = $1";
        for row in database.client().await.query(sql, &[&violation.task]).await.unwrap() {
            cluster.log(What::Note(row.get(0)));
        }
    }
}

/// The tasks that may exist, each with whether it must.
fn started(history: &[Entry]) -> Vec<(String, bool)> {
    let answer = |of| {
        history.iter().find_map(|entry| match &entry.what {
            What::Answer(id, answer) if *id == of => Some(answer),
            _ => None,
        })
    };
    let starts = history.iter().filter_map(|entry| match &entry.what {
        What::Request(_, it) if matches!(it.call, Call::Run(_) | Call::Enqueue(..)) => Some(it),
        _ => None,
    });
    let tasks = starts.filter_map(|start| match answer(start.id) {
        Some(Answer::Refused(_)) => None,
        answer => Some((start.target.clone(), answer == Some(&Answer::Accepted))),
    });
    tasks.collect()
}
