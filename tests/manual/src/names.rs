//! The code of docs/guides/names.md.

use handover::names::{Held, Names};
use handover::prelude::*;

async fn register(node: &Node) -> Result<()> {
    // ANCHOR: register
    let names = node.names();
    names.ready().await?; // waits until this node knows its peers' names
    let _guard = names.register("worker/7", &"10.0.0.7:80").await?;

    // On any node:
    if let Some(worker) = names.lookup("worker/7") {
        let address: String = worker.meta()?;
        println!("{address} on {}", worker.node());
    }
    // ANCHOR_END: register
    Ok(())
}

async fn lock(names: &Names) -> Result<()> {
    // ANCHOR: lock
    let report = async |lock: Held| {
        write_report(&lock).await; // send `lock.token()` with each write
    };
    names.with_lock("report/today", report).await?; // fails if the lock was lost meanwhile
    // ANCHOR_END: lock
    Ok(())
}

async fn write_report(_: &Held) {}

async fn talk(names: &Names) -> Result<()> {
    // ANCHOR: processes
    let _user = names.process("user/7", &(), async |line: String| format!("{line}!")).await?;
    let answer: String = names.call("user/7", "hello".to_owned()).await?; // from any node

    let _member = names.join_process("lobby", &(), async |line: String| println!("{line}")).await?;
    names.publish("lobby", answer).await; // reaches the members on all nodes
    // ANCHOR_END: processes
    Ok(())
}
