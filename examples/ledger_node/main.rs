//! A node that keeps ledgers: the process under test in `tests/processes.rs` and `tests/kernels`.

#![allow(unreachable_pub, reason = "a program has no callers")]

mod consumer;
mod counter;
mod ledger;
mod protocol;
mod timing;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use futures_util::StreamExt;
use handover::errors::LeaveError;
use handover::tasks::Running;
use handover::{Key, Mode, Node, Seeds, Timing, signal};
use observer::meter::{self, StepLog};
use observer::stdio::{commands, say};
use serde::Deserialize;
use serde::de::IntoDeserializer;
use tokio::sync::mpsc;

use self::consumer::{Consumer, Source};
use self::ledger::Clerk;
use self::protocol::{Command, Event};
use self::timing::timing;

#[derive(Debug, Parser)]
struct Options {
    /// The node's id.
    #[arg(long)]
    id: String,
    /// Where it listens.
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: String,
    /// What the cluster's key is derived from; beyond loopback there must be one.
    #[arg(long)]
    secret: Option<String>,
    /// Where the step log goes.
    #[arg(long)]
    logs: PathBuf,
    /// Addresses of nodes that are there already.
    #[arg(long)]
    seed: Vec<SocketAddr>,
    /// Where checkpoints are kept; in memory without it.
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// The label of the program's revision.
    #[arg(long, default_value = "r1")]
    revision: String,
    /// How long a drain may take.
    #[arg(long, default_value_t = 25_000)]
    budget_ms: u64,
    /// How long a step may take to end when it is to stop.
    #[arg(long)]
    stop_grace_ms: Option<u64>,
    /// How long a step may take to finish, even in a drain.
    #[arg(long)]
    uninterrupted_ms: Option<u64>,
    /// For how long a node must be silent before its tasks are taken over.
    #[arg(long)]
    silence_floor_ms: Option<u64>,
    /// How long a node that hears nobody waits before it takes anything over.
    #[arg(long)]
    alone_after_ms: Option<u64>,
    /// What it does when it cannot tell a dead peer from a cut.
    #[arg(long, default_value = "available", value_parser = mode)]
    mode: Mode,
    /// The nodes that decide in `quorum`, with commas between them.
    #[arg(long, value_delimiter = ',')]
    voters: Vec<String>,
    /// Declares twelve consumers of the feed at this address. Their topic is the revision.
    #[arg(long)]
    feed: Option<SocketAddr>,
    /// Uses the library's timing, and none of the options above that change it.
    #[arg(long)]
    default_timing: bool,
}

fn mode(name: &str) -> Result<Mode, serde::de::value::Error> {
    Mode::deserialize(name.into_deserializer())
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    observer::log::to_stderr();
    let log = Arc::new(StepLog::open(&options.logs, &options.id)?);
    let span = |millis: Option<u64>| millis.map(Duration::from_millis);
    let timing = timing(
        options.mode,
        span(options.silence_floor_ms),
        span(options.stop_grace_ms),
        span(options.alone_after_ms),
    );
    let mut builder = Node::builder("ledgers")
        .in_memory()
        .node_id(&options.id)
        .listen(&options.listen)
        .seeds(Seeds::Addresses(options.seed.clone()))
        .revision(&options.revision)
        .mode(options.mode)
        .voters(&options.voters)
        .timing(if options.default_timing { Timing::of_mode(options.mode) } else { timing })
        .drain_budget(Duration::from_millis(options.budget_ms))
        .task(Clerk { log, uninterrupted_for: span(options.uninterrupted_ms) });
    if let Some(address) = options.feed {
        let source = || Source { address, topic: options.revision.clone() };
        let consumers = (0..12).map(|shard| (format!("feed/{shard}"), source()));
        builder = builder.declare(Running(Consumer { node: options.id.clone() }), consumers);
    }
    if let Some(directory) = &options.data_dir {
        builder = builder.data_dir(directory);
    }
    if let Some(secret) = &options.secret {
        builder = builder.key(Key::from_secret(secret)?);
    }
    let node = builder.start().await?;
    say(&Event::Listening { address: node.address() });
    tokio::spawn(notice(node.clone()));
    tokio::spawn(obey(node.clone(), commands()));
    tokio::spawn(say_when_ready(node.clone()));

    let report = node.drain_on(signal::term_or_int()).await;
    say(&Event::Drained { report: serde_json::to_value(&report)? });
    match node.leave().await {
        // They find out by themselves.
        Err(LeaveError::Unheard { .. }) => say(&Event::Unheard),
        // The log and the report's exit code say so.
        Err(LeaveError::Lost(_)) => {}
        left => left?,
    }
    Ok(report.exit_code())
}

async fn say_when_ready(node: Node) {
    while !node.is_ready() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    say(&Event::Ready);
}

async fn notice(node: Node) {
    let mut events = std::pin::pin!(node.events());
    while let Some(event) = events.next().await {
        say(&Event::Noticed { at: meter::now(), what: format!("{event:?}") });
    }
}

async fn obey(node: Node, mut commands: mpsc::Receiver<Command>) {
    while let Some(command) = commands.recv().await {
        let node = node.clone();
        tokio::spawn(async move { say(&answer(&node, command).await) });
    }
}

async fn answer(node: &Node, command: Command) -> Event {
    let noted = |name: String, result: Result<(), String>| match result {
        Ok(()) => Event::Noted { name },
        Err(why) => Event::Refused { name, why },
    };
    match command {
        Command::Run { name, ledger } => match node.run::<Clerk>(&name, ledger).await {
            Ok(handle) => Event::Accepted {
                name,
                run: handle.run().map_or_else(String::new, |run| run.to_string()),
            },
            Err(error) => Event::Refused { name, why: error.to_string() },
        },
        Command::Add { path, work_ms } => counter::add(&node.names(), &path, work_ms).await,
        Command::Whereis { name } => {
            let entry = node.whereis(&name);
            let progress = node.get::<Clerk>(&name).progress().await;
            Event::Place {
                name,
                node: entry.as_ref().map(|entry| entry.node.to_string()),
                state: entry.map(|entry| entry.state.to_string()),
                done: progress.unwrap_or_default().done,
            }
        }
        Command::Await { name } => {
            let output = node.get::<Clerk>(&name).output().await;
            Event::Ended { name, output: output.map_err(|error| error.to_string()) }
        }
        Command::Pause { name } => {
            let paused = node.get::<Clerk>(&name).pause().await;
            noted(name, paused.map_err(|error| error.to_string()))
        }
        Command::Resume { name } => {
            let resumed = node.get::<Clerk>(&name).resume().await;
            noted(name, resumed.map_err(|error| error.to_string()))
        }
        Command::Cancel { name } => {
            let cancelled = node.get::<Clerk>(&name).cancel().await;
            noted(name, cancelled.map_err(|error| error.to_string()))
        }
    }
}
