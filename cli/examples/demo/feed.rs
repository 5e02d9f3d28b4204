//! Enqueues the sample work, by the clock and on request.

use std::time::{Duration, UNIX_EPOCH};

use axum::Router;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::routing::post;
use handover::inspect::KindCounts;
use handover::tasks::Kind;
use handover::{Enqueue, Error, Node, Result, Task};
use serde::Deserialize;
use tokio::time::sleep;

use crate::work::{Catalogue, Email, Geocode, Import, Mail, Onboarding, Report, Transcode};

/// A kind with this many unfinished tasks gets no more, so that a pause can last for days.
const MAX_UNFINISHED: usize = 300;
const TICK: Duration = Duration::from_secs(5);

const FIRST_TASKS: [(&str, u64); 6] = [
    ("email", 30),
    ("onboarding", 5),
    ("report", 1),
    (Transcode::KIND, 1),
    ("geocode", 8),
    ("import", 60),
];

/// The new tasks of a tick. Imports come faster than they finish for three minutes in every eight.
fn arrivals(tick: u64) -> [(&'static str, u64); 5] {
    let every = |ticks| u64::from(tick.is_multiple_of(ticks));
    [
        ("import", if tick % 96 < 36 { 6 } else { 2 }),
        ("email", 1 + tick % 3),
        ("geocode", 4 * every(4)),
        ("onboarding", every(6)),
        (Transcode::KIND, every(24)),
    ]
}

/// Enqueues `count` tasks that are named after their kind and numbered from `first`.
async fn enqueue(node: &Node, kind: &str, first: u64, count: u64) -> Result<()> {
    for number in first..first + count {
        let name = format!("{}/{number}", kind.split('-').next().unwrap_or(kind));
        let how = Enqueue::default().again();
        match kind {
            "import" => {
                let (customer, pages) = (1 + number % 6, 20 + number * 7 % 20);
                let args = Catalogue { customer, pages, api_key: "demo-secret".into() };
                let how = how.limit(format!("customer/{customer}"), 2)?;
                node.enqueue::<Import>(name, args, how).await?;
            }
            "email" => {
                let to = format!("user{number}@example.com");
                let mail = Mail { to, mailbox_full: number.is_multiple_of(10) };
                node.enqueue::<Email>(name, mail, how).await?;
            }
            "geocode" => _ = node.enqueue::<Geocode>(name, 45, how.limit("geocoder", 6)?).await?,
            "onboarding" => _ = node.enqueue::<Onboarding>(name, number, how).await?,
            "report" => _ = node.enqueue::<Report>(name, Default::default(), how).await?,
            Transcode::KIND => _ = node.enqueue::<Transcode>(name, 10, how).await?,
            _ => return Err(Error::fatal(format!("the demo has no kind {kind:?}"))),
        }
    }
    Ok(())
}

async fn feed(node: &Node, tick: u64, next_number: &mut u64) -> Result<()> {
    let kinds = node.overview().await?.kinds;
    let unfinished = |of: &KindCounts| of.waiting + of.running + of.sleeping + of.held + of.paused;
    for (kind, count) in arrivals(tick) {
        if kinds.get(&Kind::new(kind)?).map_or(0, unfinished) < MAX_UNFINISHED {
            enqueue(node, kind, *next_number, count).await?;
            *next_number += count;
        }
    }
    Ok(())
}

pub(crate) async fn run(node: Node) {
    let report = |result: Result<()>| {
        if let Some(error) = result.err().filter(|_| node.is_ready()) {
            eprintln!("some sample work was not enqueued: {error}");
        }
    };
    for (kind, count) in FIRST_TASKS {
        report(enqueue(&node, kind, 1, count).await);
    }
    // The clock gives a restarted node numbers that are not in use.
    let mut next_number = 10_000 + UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() * 3 % 80_000;
    for tick in 1..=u64::MAX {
        sleep(TICK).await;
        report(feed(&node, tick, &mut next_number).await);
    }
}

#[derive(Deserialize)]
struct Batch {
    kind: String,
    first: u32,
    count: u16,
}

/// `POST /enqueue?kind=import&first=1000&count=500` adds work.
pub(crate) fn routes() -> Router<Node> {
    async fn add(State(node): State<Node>, Query(batch): Query<Batch>) -> (StatusCode, String) {
        match enqueue(&node, &batch.kind, batch.first.into(), batch.count.into()).await {
            Ok(()) => (StatusCode::ACCEPTED, String::new()),
            Err(error) => (StatusCode::CONFLICT, format!("{error}\n")),
        }
    }
    Router::new().route("/enqueue", post(add))
}
