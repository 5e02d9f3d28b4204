//! A node with a queue or Postgres, a schedule and the admin router. `tests/releases` builds this
//! program with today's crates and with those of the last release. Each of the modules `third` to
//! `sixth` has the tasks that one release added to the recordings.

#![allow(unreachable_pub, reason = "a program has no callers")]

#[path = "../bridge.rs"]
mod bridge;
mod fifth;
mod fourth;
mod orders;
#[allow(dead_code, reason = "a worker has commands of its own")]
#[path = "../talker/protocol.rs"]
mod protocol;
#[path = "../talker/rejected.rs"]
mod rejected;
mod sixth;
mod tasks;
mod third;
#[path = "../../../examples/ledger_node/timing.rs"]
mod timing;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Parser;
use handover::clock::{Clock, SystemClock, Time};
use handover::nodes::NodeOrder;
use handover::tasks::TaskState;
use handover::{Enqueue, Key, Mode, Node, Seeds};
use handover_admin::Admin;
use handover_postgres::Postgres;
use handover_schedule::{Missed, Schedules, Times};
use observer::stdio::{commands, say};
use tokio::net::TcpListener;

use self::bridge::Building;
use self::orders::{CHANGE_TOKEN, DATA_TOKEN, READ_TOKEN, Script, Wait, Work};
use self::protocol::{Event, Order};
use self::tasks::{Scripted, Shared, Tick};

#[derive(Debug, Parser)]
struct Options {
    /// The node's id.
    #[arg(long)]
    id: String,
    /// The address for gossip and links.
    #[arg(long)]
    listen: String,
    /// The label of the program's revision.
    #[arg(long)]
    revision: String,
    /// The text from which the cluster's key is derived.
    #[arg(long)]
    secret: String,
    /// Where checkpoints are kept without a database. Its parent is the shared directory.
    #[arg(long)]
    data_dir: PathBuf,
    /// Addresses of nodes that are there already.
    #[arg(long)]
    seed: Vec<SocketAddr>,
    /// The URL of the store. Without it the nodes keep a queue.
    #[arg(long)]
    database: Option<String>,
    /// Start a tick each second.
    #[arg(long)]
    schedule: bool,
    /// Record all metrics for `/metrics`, and log none.
    #[arg(long)]
    metrics: bool,
    /// The Unix time in milliseconds at which the node's wall clock begins.
    #[arg(long)]
    clock: Option<u64>,
    /// Declare a counting task with this name.
    #[arg(long)]
    declare: Vec<String>,
    /// Declare a gated task with this name.
    #[arg(long)]
    declare_gated: Vec<String>,
}

#[derive(Debug)]
struct ClockFrom(u64, Instant);

impl Clock for ClockFrom {
    fn boot(&self) -> Time {
        SystemClock.boot()
    }

    fn wall_ms(&self) -> u64 {
        self.0 + self.1.elapsed().as_millis() as u64
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    observer::log::to_stderr();
    let render = options.metrics.then(handover_admin::record_metrics).transpose()?;
    if render.is_none() {
        metrics::set_global_recorder(rejected::Rejected)?;
    }
    let each_second =
        Times::new("* * * * * *", "UTC", Missed::Skip)?.missed_after(Duration::from_secs(30));
    let schedules = Schedules::default()
        .add::<Tick>("tick", each_second, |time| time.timestamp().as_second())?;
    let node = start(&options, &schedules).await?;
    say(&Event::Listening(node.address()));

    let mut admin = Admin::new(&node).read_token(READ_TOKEN).change_token(CHANGE_TOKEN);
    if let Some(render) = render {
        admin = admin.metrics(render);
    }
    let admin = admin.data_token(DATA_TOKEN).show_data(|_| {});
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let worker =
        Worker { node: node.clone(), database: options.database, admin: listener.local_addr()? };
    tokio::spawn(handover_admin::serve(listener, admin.router()?));
    tokio::spawn(async move {
        let mut orders = commands::<Order<Work>>();
        while let Some(Order { number, what }) = orders.recv().await {
            let worker = worker.clone();
            tokio::spawn(async move {
                let result = worker.obey(what).await.map_err(|error| error.to_string());
                say(&Event::Answer { number, result });
            });
        }
    });
    node.wait_ready().await?;
    if options.schedule {
        schedules.start(&node).await?;
    }
    say(&Event::Ready);

    node.drain_on(handover::signal::term_or_int()).await;
    bridge::leave(&node).await
}

async fn start(options: &Options, schedules: &Schedules) -> anyhow::Result<Node> {
    let shared = Shared(options.data_dir.parent().context("a shared directory")?.to_owned());
    let (revision, database) = (options.revision.clone(), options.database.clone());
    let mut node = Node::builder("workers")
        .node_id(&options.id)
        .listen(&options.listen)
        .revision(&options.revision)
        .key(Key::from_secret(&options.secret)?)
        .seeds(Seeds::Addresses(options.seed.clone()))
        .timing(timing::timing(Mode::Available, None, None, None))
        .without_waits()
        .accept_delay(Duration::ZERO)
        .task(Tick(shared.clone()))
        .task(schedules.clone());
    if let Some(unix_ms) = options.clock {
        node = node.clock(Arc::new(ClockFrom(unix_ms, Instant::now())));
    }
    let scripted = Scripted { shared: shared.clone(), revision, database };
    let counting = options.declare.iter().map(|name| (name, Script::Counting));
    let gated = options.declare_gated.iter().map(|name| (name, Script::Gated));
    let node = node
        .zone("zone-a")
        .host(&options.id)
        .declare(scripted, counting.chain(gated))
        .actor(fifth::Account(shared.clone()))
        .task(fifth::Feed)
        .task(fifth::Checkout { shared: shared.clone(), revision: options.revision.clone() })
        .task(fourth::Room)
        .task(fourth::Booking { shared: shared.clone(), revision: options.revision.clone() })
        .task(third::ScriptedFlow { shared, revision: options.revision.clone() });
    let node = match &options.database {
        Some(url) => node.store(Postgres::connect(url).await?),
        None => node.queue().data_dir(&options.data_dir),
    };
    Ok(node.start().await?)
}

#[derive(Clone)]
struct Worker {
    node: Node,
    database: Option<String>,
    admin: SocketAddr,
}

impl Worker {
    async fn obey(&self, work: Work) -> anyhow::Result<String> {
        let (node, id) = (&self.node, self.node.session().node.as_str());
        match work {
            Work::Run(name, script) => drop(node.run::<Scripted>(name, script).await?),
            Work::Enqueue(name, script, wait) => self.enqueue(&name, script, wait).await?,
            Work::Pause(name) => node.task(name).pause().await?,
            Work::Resume(name) => node.task(name).resume().await?,
            Work::Cancel(name) => node.task(name).cancel().await?,
            Work::Retry(name) => {
                // Joins the failed run, which only the store may know.
                let task = node.run::<Scripted>(name, Script::Failing).await?;
                // `retry` does nothing until this node has learned that the run has failed.
                anyhow::ensure!(task.output().await.is_err(), "the task has not failed");
                task.retry().await?;
            }
            Work::Cordon => node.order(id, NodeOrder::Cordon).await?,
            Work::State(name) => {
                let info = node.task(name).info().await?;
                let waits = info.state == TaskState::Waiting;
                return Ok(if waits { info.why.reason } else { info.state.to_string() });
            }
            Work::RunId(name) => return Ok(node.task(name).info().await?.run.uuid.to_string()),
            Work::Output(name) => return Ok(node.get::<Scripted>(&name).output().await?),
            Work::OnlyHere => return Ok(node.rehearse_stop(id).await?.only_here.len().to_string()),
            Work::Admin => return Ok(self.admin.to_string()),
            Work::Third(work) => return self.obey_third(work).await,
            Work::Fourth(work) => return self.obey_fourth(work).await,
            Work::Fifth(work) => return self.obey_fifth(work).await,
            Work::Sixth(work) => return self.obey_sixth(work).await,
        }
        Ok(String::new())
    }

    async fn enqueue(&self, name: &str, script: Script, wait: Wait) -> anyhow::Result<()> {
        let mut how = Enqueue::default().priority(wait.priority);
        if wait.seconds > 0 {
            how = how.after(Duration::from_secs(wait.seconds));
        }
        if wait.limited {
            how = how.limit("customer/7", 1)?;
        }
        match self.database.as_ref().filter(|_| wait.in_transaction) {
            Some(url) => {
                let mut client = tasks::connect(url).await?;
                let transaction = client.transaction().await?;
                handover_postgres::enqueue::<Scripted>(&transaction, name, &script, &how).await?;
                transaction.commit().await?;
            }
            None => drop(self.node.enqueue::<Scripted>(name, script, how).await?),
        }
        Ok(())
    }
}
