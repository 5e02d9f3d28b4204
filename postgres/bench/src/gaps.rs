//! Three node processes. The first has 1,000 tasks and gets a signal.

use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use handover::{Cx, Node, Step, Task, signal};
use handover_postgres::Postgres;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::{connect, fresh_database, spread};

const TASKS: usize = 1000;
/// Each signal, and the length of a step in milliseconds.
const CASES: [(&str, u64); 5] =
    [("TERM", 10), ("TERM", 100), ("TERM", 1000), ("TERM", 3000), ("KILL", 50)];

fn now_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}

/// Prints the end of its last step and the time now, when it goes on in another process.
struct Endless;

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
        if ![0, std::process::id()].contains(&last.0) {
            println!("{} {}", last.1, now_us());
        }
        sleep(Duration::from_millis(*ms)).await;
        *last = (std::process::id(), now_us());
        Ok(Step::More)
    }
}

pub(crate) async fn node(url: &str, seed: Option<&str>) -> Result<()> {
    let mut node = Node::builder("bench").node_id(std::process::id().to_string()).revision("1");
    if let Some(seed) = seed {
        node = node.seeds(seed.parse::<std::net::SocketAddr>()?);
    }
    let node = node.store(Postgres::connect(url).await?).task(Endless).start().await?;
    node.wait_ready().await?;
    println!("{}", node.address());
    node.drain_on(signal::term_or_int()).await;
    Ok(node.leave().await?)
}

/// A node that is ready, and its address. Its further lines go to `lines`.
async fn spawn(
    arguments: &[&str],
    lines: mpsc::UnboundedSender<String>,
) -> Result<(Child, String)> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut child =
        command.arg("node").args(arguments).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut said = BufReader::new(child.stdout.take().context("no output")?).lines();
    let address = said.next_line().await?.context("the node has ended")?;
    tokio::spawn(async move {
        while let Ok(Some(line)) = said.next_line().await {
            let _ = lines.send(line);
        }
    });
    Ok((child, address))
}

pub(crate) async fn measure() -> Result<()> {
    for (signal, step_ms) in CASES.repeat(3) {
        let (url, (sender, mut lines)) = (fresh_database("gaps").await?, mpsc::unbounded_channel());
        let (mut first, seed) = spawn(&[&url], sender.clone()).await?;
        let db = connect(&url).await?;
        db.batch_execute(&format!(
            "select handover.start(i::text, 'endless', '{step_ms}') from generate_series(1, {TASKS}) i"
        ))
        .await?;
        while db.query_one("select count(state) from handover.tasks", &[]).await?.get::<_, i64>(0)
            < TASKS as i64
        {
            sleep(Duration::from_millis(100)).await;
        }
        let _others =
            (spawn(&[&url, &seed], sender.clone()).await?, spawn(&[&url, &seed], sender).await?);
        sleep(Duration::from_secs(4)).await;
        let killed = (signal == "KILL").then(now_us);
        match killed {
            Some(_) => first.start_kill()?,
            None => drop(
                Command::new("kill")
                    .arg(first.id().context("it has ended")?.to_string())
                    .status()
                    .await?,
            ),
        }
        let mut gaps = Vec::new();
        while gaps.len() < TASKS {
            let line =
                timeout(Duration::from_secs(30), lines.recv()).await?.context("no node is left")?;
            let (stopped, resumed) = line.split_once(' ').context("no times")?;
            gaps.push(Duration::from_micros(
                resumed.parse::<u64>()? - killed.map_or(stopped.parse(), Ok)?,
            ));
        }
        println!("SIG{signal} with {TASKS} tasks, steps of {step_ms} ms, gap: {}", spread(gaps));
    }
    Ok(())
}
