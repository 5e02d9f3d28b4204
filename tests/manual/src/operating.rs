//! The code of `docs/operations/operating.md`.

use handover::{Node, Result};

async fn serve_on_loopback(node: Node) -> Result<()> {
    // ANCHOR: serve
    let admin = handover_admin::Admin::new(&node);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:7070").await?;
    tokio::spawn(handover_admin::serve(listener, admin.router()?));
    // ANCHOR_END: serve
    Ok(())
}

fn with_data(admin: handover_admin::Admin) -> Result<handover_admin::Admin> {
    // ANCHOR: data
    let admin = admin
        .data_token(std::env::var("DATA_TOKEN")?)
        .show_data(|data| data.redact(&["password", "api_key"]));
    // ANCHOR_END: data
    Ok(admin)
}

async fn with_metrics() -> Result<(Node, handover_admin::Admin)> {
    // ANCHOR: metrics
    let metrics = handover_admin::record_metrics()?; // before the node starts
    let node = Node::builder("shop").start().await?;
    let admin = handover_admin::Admin::new(&node).metrics(metrics);
    // ANCHOR_END: metrics
    Ok((node, admin))
}
