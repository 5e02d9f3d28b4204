//! The code of postgres/README.md.

use handover::{Node, Result};

async fn start() -> Result<Node> {
    // ANCHOR: store
    let store = handover_postgres::Postgres::connect("postgres://shop@db/shop").await?;
    let node = Node::builder("shop").store(store).start().await?;
    // ANCHOR_END: store
    Ok(node)
}
