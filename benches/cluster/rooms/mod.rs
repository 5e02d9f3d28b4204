//! Tasks that serve: the speed of their calls and events, and the memory of idle ones.

mod client;
mod faults;
mod node;
mod tasks;

use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::{Value, json};
use tokio::time::sleep;

pub use self::faults::faults;
pub use self::node::{Answer, Host, Order};
use self::tasks::Style;
pub use self::tasks::{Checkpoints, Room, RoomActor};
use crate::cluster::{Cluster, id};
use crate::machine::resident_mib;
use crate::meter::Percentiles;

const NODES: usize = 3;
/// The styles take turns so many times, so that a change of the machine's speed hits all alike.
const ROUNDS: usize = 5;
const STYLES: [Style; 5] =
    [Style::PlainCall, Style::SavedCall, Style::SavedAsk, Style::SavedAskWithEvent, Style::Actor];

fn name(number: usize) -> String {
    format!("room/{number}")
}

/// A cluster with one room and one actor beside it, and a node that does not have the room.
async fn one_room() -> anyhow::Result<(Cluster, usize)> {
    let mut cluster = Cluster::of(NODES, &[]).await?;
    cluster.rooms(1, Order::Open { rooms: 1, style: Style::SavedCall }).await?;
    let owners = cluster.all_run(1).await?;
    cluster.rooms(1, Order::OpenActor).await?;
    let other = (1..=NODES).find(|number| !owners.contains_key(&id(*number)));
    Ok((cluster, other.context("every node has the room")?))
}

/// The latency of one caller on another node, beside that of a forced checkpoint.
pub async fn latency() -> anyhow::Result<Value> {
    let (mut cluster, via) = one_room().await?;
    let (mut calls, mut checkpoints) = (STYLES.map(|_| Vec::new()), Vec::new());
    for round in 0..ROUNDS {
        let order = Order::Checkpoints { name: format!("checkpoints/{round}"), count: 1000 };
        checkpoints.extend(cluster.rooms(via, order).await?.numbers);
        for (style, durations) in STYLES.into_iter().zip(&mut calls) {
            let order = Order::Call { style, callers: 1, time: Duration::from_millis(300) };
            durations.extend(cluster.rooms(via, order).await?.numbers);
        }
    }
    cluster.finish().await?;
    let (calls, checkpoint) = (calls.map(Percentiles::millis), Percentiles::millis(checkpoints));
    let sum = calls[0].p50 + checkpoint.p50;
    let row = |(style, ms): (Style, Percentiles)| json!({ "style": style, "ms": ms, "p50_to_sum": ratio(ms.p50, sum) });
    let calls: Vec<_> = STYLES.into_iter().zip(calls).map(row).collect();
    Ok(json!({ "checkpoint_ms": checkpoint, "calls": calls }))
}

/// The calls a second that one room answers to 64 callers on another node.
pub async fn rate() -> anyhow::Result<Value> {
    let (mut cluster, via) = one_room().await?;
    let mut rates = STYLES.map(|_| Vec::new());
    for _ in 0..ROUNDS {
        for (style, rates) in STYLES.into_iter().zip(&mut rates) {
            let (callers, time) = (64, Duration::from_millis(500));
            let durations = cluster.rooms(via, Order::Call { style, callers, time }).await?.numbers;
            // Each caller is in a call all the time.
            let seconds = durations.iter().sum::<u64>() as f64 / 1e9 / callers as f64;
            rates.push(durations.len() as f64 / seconds);
        }
    }
    cluster.finish().await?;
    let rates = rates.map(|rates| Percentiles::of(rates).p50.round());
    let row = |(style, rate): (Style, f64)| json!({ "style": style, "per_second": rate, "to_plain": ratio(rate, rates[0]) });
    Ok(STYLES.into_iter().zip(rates).map(row).collect())
}

/// The time from `emit` until the last of the subscribers, a third on each node, has the event.
pub async fn fan_out(subscribers: usize) -> anyhow::Result<Value> {
    const EVENTS: usize = 20;
    let mut rows = Vec::new();
    for saved_only in [false, true] {
        let (mut cluster, via) = one_room().await?;
        let began = Instant::now();
        for number in 1..=NODES {
            let subscribers = (subscribers + number - 1) / NODES;
            let order = Order::Subscribe { subscribers, events: EVENTS, saved_only };
            cluster.rooms(number, order).await?;
        }
        let subscribed = began.elapsed();
        for _ in 0..EVENTS {
            let style = Style::SavedAskWithEvent;
            cluster.rooms(via, Order::Call { style, callers: 1, time: Duration::ZERO }).await?;
            sleep(Duration::from_millis(200)).await;
        }
        let mut delays = Vec::new();
        for number in 1..=NODES {
            delays.push(cluster.rooms(number, Order::Delays).await?.numbers);
        }
        cluster.finish().await?;
        rows.push(json!({
            "subscribers": subscribers,
            "saved_only": saved_only,
            "subscribed_one_by_one_ms": subscribed.as_millis(),
            "until_the_last_has_it_ms": Percentiles::millis(longest(delays)),
        }));
    }
    Ok(Value::Array(rows))
}

/// The memory of each node, when each room has had one message and waits for the next.
pub async fn idle(rooms: usize) -> anyhow::Result<Value> {
    let mut rows = Vec::new();
    for style in [Style::PlainCall, Style::SavedAskWithEvent] {
        let mut cluster = Cluster::of(NODES, &[]).await?;
        let resident = |cluster: &Cluster| -> anyhow::Result<Vec<f64>> {
            (1..=NODES).map(|number| resident_mib(cluster.pid(number)?)).collect()
        };
        let empty = resident(&cluster)?;
        cluster.rooms(1, Order::Open { rooms, style }).await?;
        // The last checkpoints reach their replicas, and gossip ends.
        sleep(Duration::from_secs(5)).await;
        // First, because a listing of all tasks takes memory too.
        let full = resident(&cluster)?;
        cluster.all_run(rooms as u64).await?;
        cluster.finish().await?;
        rows.push(json!({
            "rooms": rooms,
            "style": style,
            "resident_mib_without_rooms": empty,
            "resident_mib": full,
        }));
    }
    Ok(Value::Array(rows))
}

/// The longest delay of each event, from lists that have one delay for each.
fn longest(lists: Vec<Vec<u64>>) -> Vec<u64> {
    let max = |a: Vec<u64>, b: Vec<u64>| a.into_iter().zip(b).map(|(a, b)| a.max(b)).collect();
    lists.into_iter().reduce(max).unwrap_or_default()
}

fn ratio(part: f64, whole: f64) -> f64 {
    (part / whole * 100.0).round() / 100.0
}
