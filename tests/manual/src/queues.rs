//! The code of docs/guides/queues.md.

use std::time::Duration;

use handover::prelude::*;

async fn enqueue<Import: Task<Args = u64, Output = u64>>(node: &Node) -> Result<u64> {
    // ANCHOR: enqueue
    let how = Enqueue::default().after(Duration::from_secs(60)).limit("customer/7", 3)?;
    let import = node.enqueue::<Import>("import/42", 1000, how).await?;
    let rows = import.output().await?; // also waits for the start
    // ANCHOR_END: enqueue
    Ok(rows)
}

async fn children<Render: Task<Args = u64, Output = u64>>(cx: &mut Cx) -> Result<(u64, Vec<u64>)> {
    // ANCHOR: children
    let title = cx.child::<Render>("title", 0).await?; // starts the child, or joins it
    let title = cx.wait(&title).await?;

    let scenes = cx.fan_out::<Render>("scene", 20, 1..2000).await?; // 20 children at a time
    // ANCHOR_END: children
    Ok((title, scenes))
}

async fn schedule<Report: Task<Args = String>>(report: Report) -> Result<()> {
    // ANCHOR: schedule
    use handover_schedule::{Missed, Schedules, Times};

    let nightly = Times::new("30 2 * * *", "Europe/Berlin", Missed::Once)?;
    let schedules = Schedules::default();
    let schedules = schedules.add::<Report>("report", nightly, |time| time.date().to_string())?;
    let node = Node::from_env("shop").task(report).task(schedules.clone()).start().await?;
    schedules.start(&node).await?; // on every node
    // ANCHOR_END: schedule
    Ok(())
}
