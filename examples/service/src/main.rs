//! An HTTP service whose long-running work survives its deploys and crashes.
//!
//! ```text
//! HTTP=127.0.0.1:8001 GOSSIP=127.0.0.1:7001 cargo run -p handover --example service
//! HTTP=127.0.0.1:8002 GOSSIP=127.0.0.1:7002 SEED=127.0.0.1:7001 cargo run -p handover --example service
//! curl -X POST 127.0.0.1:8001/count/sheep/600
//! curl 127.0.0.1:8002/count/sheep
//! ```

// ANCHOR: imports
use axum::{Router, routing};
use handover::{Error, Key, Seeds, prelude::*, signal};
use std::{env::var, time::Duration};
use tokio::net::TcpListener;
// ANCHOR_END: imports

use axum::extract::{Path, State};
use axum::{Json, http::StatusCode};
use handover::{Mode, NodeBuilder, Timing, tasks::Progress};

struct Count;

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = u64;
    type State = u64; // checkpointed, and moved to the next node with the task
    type Output = u64;

    async fn step(&self, cx: &mut Cx, up_to: &u64, at: &mut u64) -> Result<Step<u64>> {
        tokio::time::sleep(Duration::from_millis(100)).await; // the work
        *at += 1;
        cx.progress(*at, *up_to);
        Ok(if *at >= *up_to { Step::Done(*at) } else { Step::More })
    }
}

type Answer = (StatusCode, String);

async fn start(State(node): State<Node>, Path((id, n)): Path<(String, u64)>) -> Answer {
    let task = node.run::<Count>(format!("count/{id}"), n).await; // one task per name
    match task {
        Ok(_) => (StatusCode::ACCEPTED, String::new()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

async fn progress(State(node): State<Node>, Path(id): Path<String>) -> Json<Option<Progress>> {
    Json(node.get::<Count>(&format!("count/{id}")).progress().await)
}

async fn ready(State(node): State<Node>) -> StatusCode {
    if node.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// The readiness probe for a platform that starts or replaces nodes one at a time.
async fn next(State(node): State<Node>) -> StatusCode {
    if node.may_next_start() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// Chooses the mode `quorum` if the variable `VOTERS` is set.
fn with_voters(node: NodeBuilder) -> NodeBuilder {
    let Ok(voters) = var("VOTERS") else { return node };
    let voters = voters.split(',').map(str::trim);
    node.mode(Mode::Quorum).voters(voters).timing(Timing::of_mode(Mode::Quorum))
}

// ANCHOR: main
fn setting(name: &str) -> Result<String> {
    var(name).map_err(|error| Error::retry(format!("{name}: {error}")))
}

#[tokio::main]
async fn main() -> Result<()> {
    let stop = signal::term_or_int(); // first, to catch a signal that arrives during startup
    tracing_subscriber::fmt::init(); // the library logs only through `tracing`
    let (http, gossip) = (TcpListener::bind(setting("HTTP")?).await?, setting("GOSSIP")?);
    let id = var("NODE").unwrap_or_else(|_| gossip.clone()); // must not change on restart
    let mut node = Node::builder("sheep").node_id(id).listen(gossip).task(Count);
    if let Ok(secret) = var("CLUSTER_KEY") {
        node = node.key(Key::from_secret(&secret)?); // the same on every node
    }
    let node = with_voters(node).seeds(var("SEED").map_or(Seeds::None, Seeds::Dns)).start().await?;
    let app = Router::new()
        .route("/count/{id}/{n}", routing::post(start))
        .route("/count/{id}", routing::get(progress))
        .route("/ready", routing::get(ready))
        .route("/next", routing::get(next))
        .with_state(node.clone());
    let server = axum::serve(http, app);
    let server = tokio::spawn(server.with_graceful_shutdown(node.stop_accepting()).into_future());
    let report = node.drain_on(stop).await; // hands the tasks over while HTTP still serves
    let _ = tokio::time::timeout(Duration::from_secs(10), server).await; // open requests finish
    node.leave().await.unwrap_or_else(|error| eprintln!("{error}"));
    std::process::exit(report.code().into()) // also ends blocking closures that never return
}
// ANCHOR_END: main
