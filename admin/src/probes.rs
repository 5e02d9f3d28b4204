//! `/live` and `/ready`, for platforms. They need no token, and tell nothing but their answer.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use handover::Node;
use tokio::time::timeout;

use crate::Shared;

/// The control thread must answer a probe within this time.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn routes() -> Router<Arc<Shared>> {
    Router::new().route("/live", get(live)).route("/ready", get(ready))
}

async fn live(State(shared): State<Arc<Shared>>) -> (StatusCode, &'static str) {
    match shared.node() {
        Ok(node) => liveness(&node).await,
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "the node has shut down\n"),
    }
}

/// Asks no peer: a platform that restarted nodes for the network's faults would turn a partition into an outage.
pub(crate) async fn liveness(node: &Node) -> (StatusCode, &'static str) {
    match timeout(PING_TIMEOUT, node.ping()).await {
        Ok(Ok(())) => (StatusCode::OK, "live\n"),
        Ok(Err(_)) => (StatusCode::SERVICE_UNAVAILABLE, "the node has shut down\n"),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "the node's control loop does not answer\n"),
    }
}

async fn ready(State(shared): State<Arc<Shared>>) -> (StatusCode, &'static str) {
    match shared.node().is_ok_and(|node| node.is_ready()) {
        true => (StatusCode::OK, "ready\n"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "not ready: `handover status` shows why\n"),
    }
}
