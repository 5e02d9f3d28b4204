//! An HTTP server that answers the probes from the start, and passes all else to a later router.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use handover::Node;
use handover::nodes::NodeState;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tower_service::Service;

use crate::probes::liveness;

/// None while the node starts.
type Started = watch::Receiver<Option<(Node, Router)>>;
type Answer = (StatusCode, &'static str);

/// The server runs until [`Front::close`], even if this value is dropped.
pub(super) struct Front {
    started: watch::Sender<Option<(Node, Router)>>,
    closing: Arc<Notify>,
    server: JoinHandle<std::io::Result<()>>,
}

impl Front {
    pub(super) fn open(listener: TcpListener, what: &str) -> Self {
        if let Ok(address) = listener.local_addr() {
            tracing::info!(target: "handover::admin", "serving {what} on http://{address}");
        }
        let (started, state) = watch::channel(None);
        // Merging the routers would panic if both had a path or a fallback.
        let router = Router::new()
            .route("/live", get(live))
            .route("/ready", get(ready))
            .route("/next", get(next))
            .fallback(forward)
            .with_state(state);
        let closing = Arc::new(Notify::new());
        let closed = Arc::clone(&closing);
        let server =
            axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>())
                .with_graceful_shutdown(async move { closed.notified().await });
        Self { started, closing, server: tokio::spawn(server.into_future()) }
    }

    pub(super) fn serve(&self, node: &Node, router: Router) {
        // As `axum::serve` does: otherwise each request builds its handler's service again.
        self.started.send_replace(Some((node.clone(), router.with_state(()))));
    }

    /// Stops accepting, and waits for the open requests.
    pub(super) async fn close(self) {
        self.closing.notify_one();
        let _ = self.server.await;
    }
}

async fn forward(State(mut started): State<Started>, request: Request) -> Response {
    let router = match started.wait_for(Option::is_some).await {
        Ok(started) => started.as_ref().map(|(_, router)| router.clone()),
        Err(_) => None,
    };
    match router {
        // A router is always ready.
        Some(mut router) => router.call(request).await.into_response(),
        None => (StatusCode::SERVICE_UNAVAILABLE, "the node did not start\n").into_response(),
    }
}

fn node(started: &Started) -> Option<Node> {
    started.borrow().as_ref().map(|(node, _)| node.clone())
}

async fn live(State(started): State<Started>) -> Answer {
    match node(&started) {
        Some(node) => liveness(&node).await,
        // A restart would not shorten a migration of the database.
        None => (StatusCode::OK, "live\n"),
    }
}

async fn ready(State(started): State<Started>) -> Answer {
    readiness(node(&started), Node::is_ready)
}

async fn next(State(started): State<Started>) -> Answer {
    readiness(node(&started), Node::may_next_start)
}

fn readiness(node: Option<Node>, passes: fn(&Node) -> bool) -> Answer {
    match node {
        Some(node) if passes(&node) => (StatusCode::OK, "ready\n"),
        Some(node) => (StatusCode::SERVICE_UNAVAILABLE, why_not(&node)),
        None => (StatusCode::SERVICE_UNAVAILABLE, "not ready: starting\n"),
    }
}

/// Anyone may ask, so the answer has no name and no address.
fn why_not(node: &Node) -> &'static str {
    match node.state() {
        _ if node.drain_progress().is_some() => "not ready: draining\n",
        NodeState::Draining | NodeState::Leaving => "not ready: draining\n",
        NodeState::Joining => "not ready: joining its cluster\n",
        NodeState::Fencing | NodeState::Fenced => "not ready: fenced, too few nodes answer\n",
        _ if node.is_ready() => "not ready: this voter does not vote yet\n",
        _ => "not ready: the service's own check has not passed, or the runtime is blocked\n",
    }
}
