//! Situations that have one right outcome, and no duration to compare with a bound.

use anyhow::{Result, ensure};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::network::Network;
use crate::scenario::{SILENCE_FLOOR, STEP, TASKS};
use crate::support::ledger::Ledger;
use crate::support::protocol::{Command, Event};
use crate::support::{Cluster, Setup};

pub type Check = fn() -> LocalBoxFuture<'static, Result<()>>;

pub const CHECKS: &[(&str, Check)] = &[
    ("stalled-holder", || stalled_holder().boxed_local()),
    ("black-hole", || black_hole().boxed_local()),
    ("debian-hosts", || debian_hosts().boxed_local()),
];

const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn setup(network: &Network) -> Setup {
    Setup { hosts: network.hosts(), silence_floor: Some(SILENCE_FLOOR), ..Setup::default() }
}

/// A lock's holder stands still between its read and its write, until another node has added five.
async fn stalled_holder() -> Result<()> {
    let network = Network::new(&NODES, None)?;
    let mut cluster = Cluster::of(&NODES, setup(&network)).await;
    let counter = tempfile::NamedTempFile::new()?;
    let add = |work_ms| Command::Add { path: counter.path().to_owned(), work_ms };
    let added = |event| match event {
        Event::Added { sum, tokens } => Some((sum, tokens)),
        _ => None,
    };

    cluster.tell("n1", &add(3_000)).await;
    cluster.hear("n1", "its read", |event| matches!(event, Event::Read).then_some(())).await;
    cluster.signal("n1", Signal::STOP);
    for expected in 1..=5 {
        cluster.tell("n2", &add(0)).await;
        let (sum, _) = cluster.hear("n2", "its sum", added).await;
        ensure!(sum == Ok(expected), "n2's addition number {expected} gave {sum:?}");
    }
    cluster.signal("n1", Signal::CONT);
    let (stalled, tokens) = cluster.hear("n1", "its outcome", added).await;
    cluster.tell("n3", &add(0)).await;
    let (sum, _) = cluster.hear("n3", "its sum", added).await;
    ensure!(
        sum == Ok(6) && tokens.len() == 1 && stalled == Err("Lost".into()),
        "the sixth addition gave {sum:?}; the stalled holder got {stalled:?}, with {tokens:?}"
    );
    Ok(())
}

/// Packets above 1,400 bytes vanish from the start, and no ICMP says so.
async fn black_hole() -> Result<()> {
    let network = Network::new(&NODES, None)?;
    network.drop_frames("meta length > 1400")?;
    let mut cluster = Cluster::of(&NODES, Setup { logs_warnings: true, ..setup(&network) }).await;
    hands_over(&mut cluster, 20_000).await?;
    let logged = NODES.map(|node| cluster.logged(node)).concat();
    ensure!(logged.contains("large packets"), "no node warns of large packets:\n{logged}");
    Ok(())
}

/// Each node listens on all interfaces. Its first seed is its host's own name, which Debian resolves to 127.0.1.1.
async fn debian_hosts() -> Result<()> {
    let network = Network::new(&NODES, None)?;
    let mut setup = setup(&network);
    let all: Vec<String> = setup.hosts.values().map(|host| host.listen.clone()).collect();
    for host in setup.hosts.values_mut() {
        let others = all.iter().filter(|other| **other != host.listen).cloned();
        host.seeds = std::iter::once("127.0.1.1:7000".into()).chain(others).collect();
        host.listen = "0.0.0.0:7000".into();
    }
    hands_over(&mut Cluster::of(&NODES, setup).await, 0).await
}

/// Stops n1 with SIGTERM, and checks that its ledgers, with `pad` bytes of state each, repeat no step elsewhere.
async fn hands_over(cluster: &mut Cluster, pad: usize) -> Result<()> {
    let step_ms = STEP.as_millis() as u64;
    let alike = |it: &Cluster, name: &str| Ledger { pad, ..it.ledger(name, 200, step_ms) };
    cluster.run_alike(TASKS, alike).await;
    // Links that carry no checkpoint have the time to notice it.
    sleep(SILENCE_FLOOR * 3).await;
    ensure!(cluster.steps().iter().any(|step| step.node == "n1"), "n1 was given no ledger");
    let stopped = cluster.stop("n1").await;
    ensure!(stopped.status.success(), "n1 did not hand over: {stopped:?}");
    cluster.finished("n3").await.map_err(anyhow::Error::msg)?;
    cluster.assert_exact();
    Ok(())
}
