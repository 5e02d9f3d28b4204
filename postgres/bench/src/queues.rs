//! Every system is asked for the same: jobs that do nothing, each inserted in a transaction of its own, with one worker process
//! that runs a hundred at once.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::systems::{self, NAMES};
use crate::{connect, fresh_database, spread};

const ONE_BY_ONE: u32 = 200;
const MANY: u32 = 5000;
pub(crate) const PRODUCERS: usize = 16;

/// Three rounds, each system in a process of its own.
pub(crate) async fn compare() -> Result<()> {
    for name in NAMES.repeat(3) {
        let mut process = Command::new(std::env::current_exe()?);
        let status = process.args(["system", name]).kill_on_drop(true).status();
        match timeout(Duration::from_secs(60), status).await {
            Ok(status) => ensure!(status?.success(), "{name} has failed"),
            Err(_) => println!("{name}: not done after 60 s"),
        }
    }
    Ok(())
}

pub(crate) async fn measure(name: &str) -> Result<()> {
    let url = fresh_database("queue").await?;
    let (began, mut beginnings) = mpsc::unbounded_channel();
    let system = systems::start(name, &url, began).await?;
    sleep(Duration::from_secs(1)).await;

    let mut waits = Vec::new();
    for id in 0..ONE_BY_ONE {
        sleep(Duration::from_millis(20)).await;
        (system.insert)(id).await?;
        let committed = Instant::now();
        waits.push(beginnings.recv().await.context("the worker has ended")? - committed);
    }
    println!("{name}: from commit to the first step: {}", spread(waits));

    let (begun, db) = (Instant::now(), connect(&url).await?);
    let inserts = stream::iter(ONE_BY_ONE..ONE_BY_ONE + MANY).map(&system.insert);
    inserts.buffer_unordered(PRODUCERS).try_collect::<()>().await?;
    for _ in 0..MANY {
        beginnings.recv().await;
    }
    while db.query_one(system.finished, &[]).await?.get::<_, i64>(0) < i64::from(ONE_BY_ONE + MANY)
    {
        sleep(Duration::from_millis(10)).await;
    }
    println!("{name}: {:.0} jobs a second", f64::from(MANY) / begun.elapsed().as_secs_f64());
    // The workers are not asked to stop.
    std::process::exit(0)
}
