//! Three node processes. The first has all tasks and gets a signal.

use std::ops::ControlFlow::Continue;
use std::time::Duration;

use anyhow::{Context, Result};
use handover::prelude::{Cx, Flow, FlowCx, Step, Task};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::cluster::{Process, now_us};
use crate::{connect, fresh_database, spread};

/// The kind, the number of tasks, the signal, and the length of a step in milliseconds.
type Case = (&'static str, usize, &'static str, u64);

pub(crate) const OF_TASKS: [Case; 5] = [
    ("endless", 1000, "TERM", 10),
    ("endless", 1000, "TERM", 100),
    ("endless", 1000, "TERM", 1000),
    ("endless", 1000, "TERM", 3000),
    ("endless", 1000, "KILL", 50),
];
pub(crate) const OF_FLOWS: [Case; 4] = [
    ("endless", 10, "TERM", 100),
    ("flow", 10, "TERM", 100),
    ("endless", 1000, "TERM", 1000),
    ("flow", 1000, "TERM", 1000),
];

/// Prints the end of its last step and the time now, when it goes on in another process.
pub(crate) struct Endless;

impl Task for Endless {
    const KIND: &'static str = "endless";
    /// The length of a step in milliseconds.
    type Args = u64;
    /// The process of the last step, and that step's end.
    type State = (u32, u64);
    type Output = ();

    async fn step(
        &self,
        _: &mut Cx,
        ms: &u64,
        last: &mut (u32, u64),
    ) -> handover::Result<Step<()>> {
        *last = work(*ms, *last).await?;
        Ok(Step::More)
    }
}

/// [`Endless`] as a flow.
pub(crate) struct EndlessFlow;

impl Flow for EndlessFlow {
    const KIND: &'static str = "flow";
    type Args = u64;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, ms: &u64) -> handover::Result<()> {
        let rounds = f
            .repeat("rounds", (0, 0))
            .run(async |mut f, last| f.step("work", |_| work(*ms, last)).await.map(Continue));
        rounds.await
    }
}

async fn work(ms: u64, last: (u32, u64)) -> handover::Result<(u32, u64)> {
    if ![0, std::process::id()].contains(&last.0) {
        println!("{} {}", last.1, now_us());
    }
    sleep(Duration::from_millis(ms)).await;
    Ok((std::process::id(), now_us()))
}

pub(crate) async fn measure(cases: &[Case]) -> Result<()> {
    for (kind, tasks, signal, step_ms) in cases.repeat(3) {
        let (url, (sender, mut lines)) = (fresh_database("gaps").await?, mpsc::unbounded_channel());
        let mut first = Process::start(&url, None, sender.clone()).await?;
        let db = connect(&url).await?;
        db.batch_execute(&format!(
            "select handover.start(i::text, '{kind}', '{step_ms}') from generate_series(1, {tasks}) i"
        ))
        .await?;
        while db.query_one("select count(state) from handover.tasks", &[]).await?.get::<_, i64>(0)
            < tasks as i64
        {
            sleep(Duration::from_millis(100)).await;
        }
        let _others = (
            Process::start(&url, Some(&first), sender.clone()).await?,
            Process::start(&url, Some(&first), sender).await?,
        );
        sleep(Duration::from_secs(4)).await;
        let killed = (signal == "KILL").then(now_us);
        match killed {
            Some(_) => first.child.start_kill()?,
            None => first.terminate().await?,
        }
        let mut gaps = Vec::new();
        while gaps.len() < tasks {
            let line =
                timeout(Duration::from_secs(30), lines.recv()).await?.context("no node is left")?;
            let (stopped, resumed) = line.split_once(' ').context("no times")?;
            gaps.push(Duration::from_micros(
                resumed.parse::<u64>()? - killed.map_or(stopped.parse(), Ok)?,
            ));
        }
        println!(
            "SIG{signal} with {tasks} of {kind}, steps of {step_ms} ms, gap: {}",
            spread(gaps)
        );
    }
    Ok(())
}
