//! One process of the service: a node, its HTTP server, and how both stop.

use std::env::var;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use handover::{Key, Node, Seeds, signal};
use handover_admin::Admin;
use tokio::net::TcpListener;

use crate::cluster::Addresses;
use crate::conversation::Conversation;
use crate::model::Model;
use crate::web;

/// Serves until the process is told to stop, and returns its exit code. Calls `ready` once traffic
/// may come.
pub async fn serve(ready: impl FnOnce(Addresses) + Send + 'static) -> Result<u8> {
    let told = signal::term_or_int();
    let setting = |name| var(name).with_context(|| format!("set {name}"));
    let model = Model::new(&setting("MODEL_URL")?, &setting("MODEL")?)?;
    let node = Node::builder("agent").in_memory()
        .node_id(setting("NODE")?)
        .key(Key::from_secret(&setting("CLUSTER_KEY")?)?)
        .seeds(var("SEED").map_or(Seeds::None, Seeds::Dns))
        .accept_delay(Duration::from_millis(500)) // the show's load balancer notices at once
        .task(Conversation(model.clone()))
        .start()
        .await?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let addresses = Addresses { http: listener.local_addr()?, gossip: node.address() };
    let app = web::router(&node, model).merge(Admin::new(&node).router_at("/admin")?);
    let server = axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>());
    let server = tokio::spawn(server.with_graceful_shutdown(node.stop_accepting()).into_future());
    let joining = node.clone();
    tokio::spawn(async move { joining.wait_ready().await.map(|()| ready(addresses)) });

    let report = node.drain_on(told).await; // conversations move; streams go on
    let _ = tokio::time::timeout(Duration::from_secs(10), server).await;
    node.leave().await.unwrap_or_else(|error| eprintln!("{error}"));
    Ok(report.code())
}
