//! An HTTP service whose long-running work survives its deploys and crashes.
//!
//! ```text
//! cargo run -p sheep
//! curl -X POST 127.0.0.1:8080/count/sheep/600
//! curl 127.0.0.1:8080/count/sheep
//! ```
//!
//! In a container, set `HANDOVER_DATA_DIR` or `HANDOVER_IN_MEMORY=1`.
//! docs/operations/deploying.md has the variables for a cluster.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router, http::StatusCode};
use handover::{prelude::*, tasks::Progress};
use tokio::{net::TcpStream, time::timeout};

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

/// The service's own check: if `UPSTREAM` names a `HOST:PORT`, it must accept a connection.
async fn upstream_answers() -> Result<()> {
    let upstream = std::env::var("UPSTREAM").unwrap_or_default();
    if !upstream.trim().is_empty() {
        timeout(Duration::from_secs(2), TcpStream::connect(upstream.trim())).await??;
    }
    Ok(())
}

// ANCHOR: main
#[tokio::main]
async fn main() {
    let node = Node::from_env("sheep").task(Count).ready_check(|_node| upstream_answers());
    handover_admin::run(node, |node| {
        Router::new()
            .route("/count/{id}/{n}", post(start))
            .route("/count/{id}", get(progress))
            .with_state(node)
    })
    .await;
}
// ANCHOR_END: main
