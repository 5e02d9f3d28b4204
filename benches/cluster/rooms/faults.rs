//! Clients write to rooms and follow them through a rolling deploy, a SIGKILL and a SIGSTOP. What they
//! were told is then compared with what the rooms have.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::Signal;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::client::Log;
use super::tasks::Style;
use super::{NODES, Order};
use crate::cluster::{Cluster, id};

const ROOMS: usize = 12;
/// Each client writes to every room and follows it. A client resumes on another node when its own is to go.
const CLIENTS: usize = 3;
/// For how long the clients write before and after each fault.
const CALM: Duration = Duration::from_secs(1);
/// More ids than a client writes to one room during one fault.
const IDS: u64 = 1 << 20;
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Fault {
    /// A new node starts, and the old one gets SIGTERM.
    Deploy,
    Sigkill,
    /// The node stands still until others have its rooms, and then goes on. So does a client on it.
    Sigstop,
}

/// Each of these must be zero.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Violations {
    lost_writes: usize,
    doubled_writes: usize,
    failed_calls: usize,
    missed_events: usize,
    /// Streams whose events are not the room's writes, each once and in their order.
    wrong_streams: usize,
    /// Such as `Lagged` and `RolledBack`.
    other_updates: usize,
}

struct Scenario {
    cluster: Cluster,
    /// The numbers of the nodes that run, the oldest first.
    nodes: Vec<usize>,
    launched: usize,
    next_id: u64,
    /// By client, and then by room.
    logs: Vec<Vec<Log>>,
}

/// Fails if anything was lost, doubled, refused or missed.
pub async fn faults() -> anyhow::Result<Value> {
    let mut it = Scenario {
        cluster: Cluster::of(NODES, &[]).await?,
        nodes: (1..=NODES).collect(),
        launched: NODES,
        next_id: 0,
        logs: vec![vec![Log::default(); ROOMS]; CLIENTS],
    };
    it.cluster.rooms(1, Order::Open { rooms: ROOMS, style: Style::SavedCall }).await?;
    let mut rows = Vec::new();
    for fault in [Fault::Deploy; NODES].into_iter().chain([Fault::Sigkill, Fault::Sigstop]) {
        rows.push(it.write_through(fault).await?);
    }
    let violations = it.audit().await?;
    let logs = || it.logs.iter().flatten();
    let said: BTreeSet<_> =
        logs().flat_map(|it| it.errors.iter().chain(&it.other_updates)).collect();
    let figures = json!({
        "acknowledged_writes": logs().map(|log| log.acknowledged.len()).sum::<usize>(),
        "events": logs().map(|log| log.events.len()).sum::<usize>(),
        "violations": violations,
        "faults": rows,
    });
    let said: Vec<_> = said.into_iter().take(10).collect();
    ensure!(violations == Violations::default(), "{figures}; the clients were told {said:#?}");
    it.cluster.finish().await?;
    Ok(figures)
}

impl Scenario {
    async fn write_through(&mut self, fault: Fault) -> anyhow::Result<Value> {
        let owners = self.cluster.known(self.nodes[0]).await?;
        let rooms_of = |node: &usize| owners.get(&id(*node)).copied().unwrap_or_default();
        let victim = match fault {
            Fault::Deploy => self.nodes[0],
            _ => self.nodes.iter().copied().max_by_key(rooms_of).context("no node")?,
        };
        if fault != Fault::Sigstop {
            self.nodes.retain(|node| *node != victim);
        }
        let hosts = self.start_clients(true).await?;
        sleep(CALM).await;
        match fault {
            Fault::Deploy => {
                self.launch().await?;
                self.cluster.stop(victim).await?;
            }
            Fault::Sigkill => {
                self.cluster.kill(victim).await?;
                self.await_takeover(victim).await?;
                self.launch().await?;
            }
            Fault::Sigstop => {
                self.cluster.signal(victim, Signal::STOP)?;
                self.await_takeover(victim).await?;
                // The new owners acknowledge writes that the old one knows nothing of.
                sleep(CALM).await;
                self.cluster.signal(victim, Signal::CONT)?;
                // The two copies of each room meet.
                sleep(CALM * 4).await;
            }
        }
        sleep(CALM).await;
        let longest_call = self.stop_clients(&hosts, &[]).await?;
        Ok(json!({
            "fault": fault,
            "rooms_of_the_node": rooms_of(&victim),
            "longest_call_ms": longest_call.as_millis(),
        }))
    }

    async fn launch(&mut self) -> anyhow::Result<()> {
        self.launched += 1;
        self.nodes.push(self.launched);
        self.cluster.launch(self.launched, &[]).await?;
        self.cluster.ready(self.launched).await
    }

    async fn await_takeover(&mut self, victim: usize) -> anyhow::Result<()> {
        let via = *self.nodes.iter().find(|node| **node != victim).context("no other node")?;
        let began = Instant::now();
        loop {
            let mut owners = self.cluster.known(via).await?;
            owners.remove(&id(victim));
            if owners.values().sum::<usize>() == ROOMS {
                return Ok(());
            }
            ensure!(began.elapsed() < TAKEOVER_TIMEOUT, "only these rooms run: {owners:?}");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the node of each client.
    async fn start_clients(&mut self, writes: bool) -> anyhow::Result<Vec<usize>> {
        let hosts: Vec<_> = self.nodes.iter().copied().cycle().take(CLIENTS).collect();
        for (host, logs) in hosts.iter().zip(&self.logs) {
            let after = logs.iter().map(|log| log.position).collect();
            let first_id = writes.then_some(self.next_id);
            self.next_id += IDS;
            self.cluster.rooms(*host, Order::StartClient { after, first_id }).await?;
        }
        Ok(hosts)
    }

    /// Returns the duration of their longest call.
    async fn stop_clients(&mut self, hosts: &[usize], events: &[u64]) -> anyhow::Result<Duration> {
        let mut longest_call = Duration::ZERO;
        for (host, logs) in hosts.iter().zip(&mut self.logs) {
            let stop = Order::StopClient { events: events.to_vec() };
            for (log, new) in logs.iter_mut().zip(self.cluster.rooms(*host, stop).await?.logs) {
                log.acknowledged.extend(new.acknowledged);
                log.errors.extend(new.errors);
                log.events.extend(new.events);
                log.other_updates.extend(new.other_updates);
                log.position = new.position;
                longest_call = longest_call.max(new.longest_call);
            }
        }
        Ok(longest_call)
    }

    async fn audit(&mut self) -> anyhow::Result<Violations> {
        let mut rooms = Vec::new();
        for room in 0..ROOMS {
            rooms.push(self.cluster.rooms(self.nodes[0], Order::Read { room }).await?.numbers);
        }
        // Each write has one event.
        let events: Vec<_> = rooms.iter().map(|writes| writes.len() as u64).collect();
        let hosts = self.start_clients(false).await?;
        self.stop_clients(&hosts, &events).await?;

        let mut found = Violations::default();
        for (room, writes) in rooms.iter().enumerate() {
            let kept: BTreeSet<_> = writes.iter().collect();
            found.doubled_writes += writes.len() - kept.len();
            for log in self.logs.iter().map(|logs| &logs[room]) {
                found.lost_writes +=
                    log.acknowledged.iter().filter(|id| !kept.contains(id)).count();
                found.failed_calls += log.errors.len();
                found.missed_events += kept.difference(&log.events.iter().collect()).count();
                found.wrong_streams += usize::from(log.events != *writes);
                found.other_updates += log.other_updates.len();
            }
        }
        Ok(found)
    }
}
