//! What names cost, by how many there are.

mod node;

use std::time::Duration;

use anyhow::bail;
use serde_json::{Value, json};
use tokio::time::sleep;

use self::node::APART;
pub use self::node::{Answer, Clerk, Order};
use crate::cluster::{Cluster, NODES};
use crate::machine;
use crate::meter::{Percentiles, millis};

/// Long enough for what was begun to be over.
const SETTLED: Duration = Duration::from_secs(2);
/// How long idle nodes are looked at.
const IDLE: Duration = Duration::from_secs(5);

/// One node registers `count` names of 16 bytes; another one joins; the first is killed.
pub async fn size(count: u64) -> anyhow::Result<Value> {
    let mut cluster = Cluster::of_four(&[]).await?;
    let resident = |cluster: &Cluster, number| machine::resident_mib(cluster.pid(number)?);
    let before = resident(&cluster, 2)?;
    let reach = || Order::Reach { count: count as usize };
    for number in 2..=NODES {
        cluster.order(number, reach()).await?;
    }
    let (begun, held) = took(cluster.ask(1, Order::Hold { first: 0, count }).await?)?;
    let mut converged = 0;
    for number in 2..=NODES {
        converged = converged.max(took(cluster.answer(number).await?)?.1);
    }
    let one = rate(cluster.ask(2, Order::LookUp { threads: 1 }).await?)?;
    let two = rate(cluster.ask(2, Order::LookUp { threads: 2 }).await?)?;

    sleep(SETTLED).await;
    let bytes = (resident(&cluster, 2)? - before) * f64::from(1 << 20) / count as f64;
    let used = used(&cluster)?;
    sleep(IDLE).await;
    let idle = core_percent(&cluster, &used, IDLE)?;
    // Not before the memory is measured: the map stays resident.
    let plain = rate(cluster.ask(2, Order::LookUpPlain {}).await?)?;

    cluster.launch(NODES + 1, &[]).await?;
    let (joined, caught_up) = took(cluster.ask(NODES + 1, reach()).await?)?;
    for number in 2..=NODES + 1 {
        cluster.order(number, Order::Reach { count: 0 }).await?;
    }
    let killed = cluster.kill(1).await?;
    let mut gone = 0;
    for number in 2..=NODES + 1 {
        gone = gone.max(took(cluster.answer(number).await?)?.1);
    }
    Ok(json!({
        "names": count,
        "registered_ms": millis(held - begun),
        "visible_everywhere_ms": millis(converged - begun),
        "lookups_per_second": {
            "one_thread": one.round(),
            "two_threads": two.round(),
            "plain_map": plain.round(),
        },
        "bytes_per_name": bytes.round(),
        "idle_core_percent": idle,
        "joined_and_caught_up_ms": millis(caught_up - joined),
        "gone_after_kill_ms": millis(gone - killed),
    }))
}

/// Four nodes hold a quarter of the names each. One is killed, and starts again.
pub async fn survived(count: u64) -> anyhow::Result<Value> {
    let mut cluster = Cluster::of_four(&[]).await?;
    let part = count / NODES as u64;
    let rest = (count - part) as usize;
    let hold = |number: usize| Order::Hold { first: (number as u64 - 1) * part, count: part };
    let (mut begun, mut converged) = (u64::MAX, 0);
    for number in 1..=NODES {
        cluster.order(number, hold(number)).await?;
        cluster.order(number, Order::Reach { count: count as usize }).await?;
    }
    for number in 1..=NODES {
        begun = begun.min(took(cluster.answer(number).await?)?.0);
        converged = converged.max(took(cluster.answer(number).await?)?.1);
    }

    for number in 1..NODES {
        cluster.order(number, Order::Reach { count: rest }).await?;
    }
    let killed = cluster.kill(NODES).await?;
    let mut gone = 0;
    for number in 1..NODES {
        gone = gone.max(took(cluster.answer(number).await?)?.1);
    }

    cluster.launch(NODES, &[]).await?;
    let (back, caught_up) = took(cluster.ask(NODES, Order::Reach { count: rest }).await?)?;
    let again = took(cluster.ask(NODES, hold(NODES)).await?)?.0;
    let mut whole = 0;
    for number in 1..=NODES {
        let reach = Order::Reach { count: count as usize };
        whole = whole.max(took(cluster.ask(number, reach).await?)?.1);
    }
    Ok(json!({
        "names": count,
        "visible_everywhere_ms": millis(converged - begun),
        "gone_after_kill_ms": millis(gone - killed),
        "back_and_caught_up_ms": millis(caught_up - back),
        "held_again_and_visible_everywhere_ms": millis(whole - again),
    }))
}

/// Names for which the others are asked.
pub async fn asked() -> anyhow::Result<Value> {
    let mut cluster = Cluster::of_four(&[]).await?;
    let one = times(cluster.ask(3, Order::Ask { count: 2000, at_once: 1 }).await?)?;
    let many = rate(cluster.ask(3, Order::Ask { count: 50_000, at_once: 256 }).await?)?;
    Ok(json!({ "one_ms": Percentiles::millis(one), "at_once_per_second": many.round() }))
}

/// From the call that registers a name until another node's watcher is told, beside a bare exchange at the same pace.
pub async fn seen() -> anyhow::Result<Value> {
    let (mut cluster, count) = (Cluster::of_four(&[]).await?, 2000);
    cluster.order(2, Order::Observe { count }).await?;
    sleep(SETTLED).await;
    let registered = times(cluster.ask(1, Order::Announce { count: count as u64 }).await?)?;
    let seen = times(cluster.answer(2).await?)?;
    let took = registered.iter().zip(&seen).map(|(registered, seen)| seen - registered);
    let bare = bare_exchanges(&mut cluster, count as u64, APART).await?;
    Ok(json!({ "ms": Percentiles::millis(took), "bare_tcp_ms": Percentiles::millis(bare) }))
}

/// 1,000 changes a second of 100,000 names: what every node spends on that.
pub async fn churn() -> anyhow::Result<Value> {
    let mut cluster = Cluster::of_four(&[]).await?;
    cluster.ask(1, Order::Hold { first: 0, count: 100_000 }).await?;
    cluster.ask(2, Order::Reach { count: 100_000 }).await?;
    sleep(SETTLED).await;
    let (before, seconds) = (used(&cluster)?, 5);
    cluster.ask(1, Order::Change { per_second: 1000, seconds }).await?;
    let percent = core_percent(&cluster, &before, Duration::from_secs(seconds))?;
    Ok(json!({ "core_percent": percent }))
}

/// Messages of 100 bytes between two nodes, beside the same over a bare connection.
pub async fn mail() -> anyhow::Result<Value> {
    let mut cluster = Cluster::of_four(&[]).await?;
    cluster.ask(1, Order::Serve {}).await?;
    cluster.ask(2, Order::Reach { count: 1 }).await?;
    let bare = bare_exchanges(&mut cluster, 20_000, Duration::ZERO).await?;
    let calls = times(cluster.ask(2, Order::Call { count: 20_000 }).await?)?;
    let sent = 500_000;
    let Answer::Arrived { count, nanos } = cluster.ask(2, Order::Cast { count: sent }).await?
    else {
        bail!("no count of messages");
    };
    Ok(json!({
        "bare_tcp_ms": Percentiles::millis(bare),
        "call_ms": Percentiles::millis(calls),
        "casts_per_second": (count as f64 * 1e9 / nanos as f64).round(),
        "lost": sent - count,
    }))
}

/// How long 100 bytes take from one node's process to another and back without the library, in nanoseconds.
async fn bare_exchanges(
    cluster: &mut Cluster,
    count: u64,
    pause: Duration,
) -> anyhow::Result<Vec<u64>> {
    let Answer::Listening { address } = cluster.ask(1, Order::Echo {}).await? else {
        bail!("no address to send to");
    };
    times(cluster.ask(2, Order::Ping { address, count, pause }).await?)
}

/// Seconds of processor time, by node.
fn used(cluster: &Cluster) -> anyhow::Result<Vec<f64>> {
    (1..=NODES).map(|number| machine::cpu_seconds(cluster.pid(number)?)).collect()
}

/// What of a core each node has used since then.
fn core_percent(cluster: &Cluster, before: &[f64], during: Duration) -> anyhow::Result<Vec<f64>> {
    let percent = |(before, after): (&f64, f64)| {
        ((after - before) * 1000.0 / during.as_secs_f64()).round() / 10.0
    };
    Ok(before.iter().zip(used(cluster)?).map(percent).collect())
}

fn took(answer: Answer) -> anyhow::Result<(u64, u64)> {
    match answer {
        Answer::Took { from, to } => Ok((from, to)),
        other => bail!("not how long it took: {other:?}"),
    }
}

fn rate(answer: Answer) -> anyhow::Result<f64> {
    match answer {
        Answer::Rate { per_second } => Ok(per_second),
        other => bail!("no rate: {other:?}"),
    }
}

fn times(answer: Answer) -> anyhow::Result<Vec<u64>> {
    match answer {
        Answer::Times { nanos } => Ok(nanos),
        other => bail!("no times: {other:?}"),
    }
}
