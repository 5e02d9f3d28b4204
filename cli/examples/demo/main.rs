//! A cluster of three processes with sample work, to try the page and the program `handover`.
//!
//! ```text
//! cargo run -p handover-cli --example demo
//! ```
//!
//! It listens on loopback only, and needs no database. If `DATABASE_URL` is set, it creates the
//! schema `handover` in that Postgres database, and keeps its tasks there.

mod feed;
mod node;
mod work;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use handover::{Error, Result};
use observer::process::Process;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

const NODES: usize = 3;
const START_TIME: Duration = Duration::from_secs(90);

/// Starts three nodes with sample work. Set DATABASE_URL to use Postgres.
#[derive(Parser)]
struct Settings {
    /// The page's port. If it is taken, or 0, the demo uses a free one
    #[arg(long, default_value_t = 7070)]
    port: u16,
    /// The cluster's name
    #[arg(long, default_value = "demo")]
    cluster: String,
    /// Enqueue no sample work; the schedules still run
    #[arg(long)]
    idle: bool,
    /// Print only the nodes' addresses, as JSON
    #[arg(long)]
    json: bool,
    /// Runs as one node, with this `Role` in JSON.
    #[arg(long, hide = true)]
    role: Option<String>,
}

/// The parent's instructions to one node.
#[derive(Serialize, Deserialize)]
struct Role {
    index: usize,
    port: u16,
    seeds: Vec<SocketAddr>,
    /// A temporary folder that all nodes share.
    folder: PathBuf,
}

impl Role {
    fn node_id(&self) -> String {
        format!("demo-{}", self.index + 1)
    }
}

/// A node prints its addresses once it is ready.
#[derive(Serialize, Deserialize)]
struct Addresses {
    http: SocketAddr,
    gossip: SocketAddr,
}

struct Member {
    process: Process<Addresses>,
    at: Addresses,
}

impl Member {
    async fn start(index: usize, port: u16, peers: &[Self], folder: &Path) -> Result<Self> {
        let seeds = peers.iter().map(|peer| peer.at.gossip).collect();
        let role = Role { index, port, seeds, folder: folder.to_owned() };
        let mut command = Command::new(std::env::current_exe()?);
        command.args(std::env::args_os().skip(1)).args(["--role", &serde_json::to_string(&role)?]);
        let not_started = |error| Error::fatal(format!("{error:#}"));
        let mut process = Process::spawn(&role.node_id(), command).map_err(not_started)?;
        let at = process.expect(START_TIME, "that it is ready", Some).await.map_err(not_started)?;
        Ok(Self { process, at })
    }
}

fn database_url() -> Option<String> {
    std::env::var("DATABASE_URL").ok().filter(|url| !url.is_empty())
}

fn welcome(urls: &[String]) {
    let (page, all) = (&urls[0], urls.join(","));
    let place = if database_url().is_some() { "the database of DATABASE_URL" } else { "memory" };
    println!(
        "Three nodes are running, with their tasks in {place}. Open

    {page}

Pause the imports, retry the failed emails, or drain a node and watch it return.
Or, in another terminal:

    cargo install --path cli
    export HANDOVER_URL={all}
    handover kinds
    handover pause-kind import --reason 'the supplier is down'
    handover retry --kind email --since 1h
    handover rate geocoder 2/s
    handover signal onboarding/1 confirmed true

Ctrl-C stops the demo."
    );
}

/// Starts the nodes, and restarts each one that exits, as an orchestrator does after a drain.
async fn supervise(settings: &Settings, members: &mut Vec<Member>, folder: &Path) -> Result<()> {
    for index in 0..NODES {
        let port = if index == 0 { settings.port } else { 0 };
        let member = Member::start(index, port, members, folder).await?;
        members.push(member);
    }
    let urls: Vec<_> = members.iter().map(|it| format!("http://{}", it.at.http)).collect();
    match settings.json {
        true => println!("{}", serde_json::json!(urls)),
        false => welcome(&urls),
    }
    loop {
        for index in 0..NODES {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if members[index].process.try_exited()?.is_some() {
                let port = members[index].at.http.port();
                members[index] = Member::start(index, port, members, folder).await?;
            }
        }
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    let settings = Settings::parse();
    if let Some(role) = &settings.role {
        return Box::pin(node::run(&settings, serde_json::from_str(role)?)).await;
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (folder, mut members) = (tempfile::tempdir()?, Vec::new());
    tokio::select! {
        result = supervise(&settings, &mut members, folder.path()) => result?,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    eprintln!("Stopping the nodes.");
    // A drain returns the tasks to the store. Dropping a member kills a node that takes too long.
    members.retain(|member| member.process.signal(Signal::TERM).is_ok());
    for member in &mut members {
        let _ = member.process.exited(2 * node::DRAIN_BUDGET).await;
    }
    Ok(())
}
