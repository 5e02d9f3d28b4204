//! Node processes with default settings, and the tasks that they run.

use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use handover::{Cx, Node, Step, Task, signal};
use handover_postgres::Postgres;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use crate::console::{Caller, Ticker};
use crate::gaps::{Endless, EndlessFlow};

pub(crate) fn now_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}

struct Short;

impl Task for Short {
    const KIND: &'static str = "short";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> handover::Result<Step<()>> {
        Ok(Step::Done(()))
    }
}

/// Sleeps once. Prints `asleep NAME` before, and `awake MICROSECONDS_LATE` afterwards.
struct Sleeper;

impl Task for Sleeper {
    const KIND: &'static str = "sleeper";
    /// The length of the sleep in seconds.
    type Args = u64;
    /// The end of the sleep, in Unix microseconds.
    type State = Option<u64>;
    type Output = ();

    async fn step(
        &self,
        cx: &mut Cx,
        seconds: &u64,
        due: &mut Option<u64>,
    ) -> handover::Result<Step<()>> {
        if let Some(due) = due {
            println!("awake {}", now_us() as i64 - *due as i64);
            return Ok(Step::Done(()));
        }
        println!("asleep {}", cx.name());
        *due = Some(now_us() + seconds * 1_000_000);
        Ok(Step::Wait(Duration::from_secs(*seconds)))
    }
}

/// The main function of a node's process.
pub(crate) async fn node(url: &str, seed: Option<&str>) -> Result<()> {
    let mut node = Node::builder("bench").node_id(std::process::id().to_string()).revision("1");
    if let Some(seed) = seed {
        node = node.seeds(seed.parse::<std::net::SocketAddr>()?);
    }
    let node = node.store(Postgres::connect(url).await?).task(Endless).task(Short).task(Sleeper);
    let node = node.task(EndlessFlow).task(Ticker).task(Caller).start().await?;
    node.wait_ready().await?;
    println!("{}", node.address());
    node.drain_on(signal::term_or_int()).await;
    Ok(node.leave().await?)
}

pub(crate) type Lines = mpsc::UnboundedSender<String>;

/// A node's process, which is killed when this value is dropped.
pub(crate) struct Process {
    pub(crate) child: Child,
    pub(crate) address: String,
}

impl Process {
    /// Returns when the node is ready. The lines that its tasks print go to `lines`.
    pub(crate) async fn start(url: &str, seed: Option<&Self>, lines: Lines) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["node", url]).args(seed.map(|seed| &seed.address));
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut output = BufReader::new(child.stdout.take().context("no output")?).lines();
        let address = loop {
            match output.next_line().await?.context("the node has ended")? {
                line if line.contains(' ') => lines.send(line)?,
                address => break address,
            }
        };
        tokio::spawn(async move {
            while let Ok(Some(line)) = output.next_line().await {
                let _ = lines.send(line);
            }
        });
        Ok(Self { child, address })
    }

    pub(crate) async fn start_three(url: &str, lines: &Lines) -> Result<Vec<Self>> {
        let mut nodes = Vec::new();
        for _ in 0..3 {
            nodes.push(Self::start(url, nodes.first(), lines.clone()).await?);
        }
        Ok(nodes)
    }

    pub(crate) async fn terminate(&self) -> Result<()> {
        Command::new("kill").arg(self.id()?.to_string()).status().await?;
        Ok(())
    }

    /// Returns the time from SIGTERM to the end of the process.
    pub(crate) async fn drain(mut self) -> Result<Duration> {
        let began = Instant::now();
        self.terminate().await?;
        self.child.wait().await?;
        Ok(began.elapsed())
    }

    /// Returns the resident memory in MiB.
    pub(crate) fn memory(&self) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id()?))?;
        let line =
            status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
        Ok(line.trim_end_matches("kB").trim().parse::<u64>()? / 1024)
    }

    fn id(&self) -> Result<u32> {
        self.child.id().context("the node has ended")
    }
}
