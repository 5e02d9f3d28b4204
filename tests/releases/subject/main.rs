//! The node that the tests in `processes/promises` put under faults. It is also built with the
//! crates of the last release.

#![allow(unreachable_pub, reason = "a program has no callers")]

mod auctions;
#[path = "../bridge.rs"]
mod bridge;
mod flows;
mod payments;
mod protocol;
mod rooms;
mod task;
#[path = "../../../examples/ledger_node/timing.rs"]
mod timing;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use handover::errors::{HandleError, OutputError, RunError, SignalError};
use handover::inspect::{BulkCommand, TaskQuery};
use handover::tasks::Job;
use handover::{Enqueue, Key, Mode, Node, Seeds};
use handover_postgres::Postgres;
use observer::stdio::{commands, say};
use tokio::time::timeout;

use self::bridge::Building;
use self::protocol::{Answer, Call, Command, End, Event, Plan, Request};
use self::task::{NOTE, Planned};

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
    /// Addresses of nodes that are there already.
    #[arg(long)]
    seed: Vec<SocketAddr>,
    /// The URL of the store. Without it the nodes keep a queue.
    #[arg(long)]
    database: Option<String>,
    /// The data directory.
    #[arg(long)]
    data: Option<PathBuf>,
    /// Run no tasks.
    #[arg(long)]
    web: bool,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<ExitCode> {
    observer::log::to_stderr();
    let node = start(Options::parse()).await?;
    say(&Event::Listening(node.address()));
    let server = node.clone();
    tokio::spawn(async move {
        let mut requests = commands::<Request>();
        while let Some(Request { id, target, call }) = requests.recv().await {
            let node = server.clone();
            tokio::spawn(async move { say(&Event::Answer(id, serve(&node, &target, call).await)) });
        }
    });
    let waiter = node.clone();
    tokio::spawn(async move { waiter.wait_ready().await.map(|()| say(&Event::Ready)) });
    node.drain_on(handover::signal::term_or_int()).await;
    rooms::IS_LEAVING.store(true, std::sync::atomic::Ordering::SeqCst);
    bridge::leave(&node).await
}

async fn start(options: Options) -> anyhow::Result<Node> {
    let node = Node::builder("subjects")
        .node_id(options.id)
        .listen(options.listen)
        .revision(options.revision)
        .key(Key::from_secret(&options.secret)?)
        .seeds(Seeds::Addresses(options.seed))
        .timing(timing::timing(Mode::Available, None, None, None))
        .in_memory()
        .without_waits()
        .accept_delay(Duration::ZERO);
    let node = if options.web {
        node
    } else {
        let node = node.task(Planned).task(flows::Booking).task(flows::Digest).task(rooms::Room);
        auctions::register(node).actor(payments::Payer).actor(payments::Payee)
    };
    let node = match options.data {
        Some(folder) => node.data_dir(folder),
        None => node,
    };
    let node = match &options.database {
        Some(url) => node.store(Postgres::connect(url).await?),
        None => node.queue(),
    };
    Ok(node.start().await?)
}

async fn serve(node: &Node, target: &str, call: Call) -> Answer {
    match call {
        Call::FollowUp(value) => {
            let digest = node.get::<flows::Digest>(target);
            let sending = digest.signal(NOTE, value).key(value.to_string());
            return answer(sending.or_follow_up(()).await, is_signal_unknown);
        }
        Call::Bid(cents) => return auctions::bid(node, target, cents).await,
        Call::Pay(payment) => return payments::pay(node, target, payment).await,
        Call::Audit => {
            let audit = payments::audit(node, target).await;
            return audit.unwrap_or_else(|error| Answer::Unknown(error.to_string()));
        }
        Call::Say(line) => return rooms::say(node, target, line).await,
        Call::Lines => return rooms::lines(node, target).await,
        Call::Follow { after, .. } => return rooms::follow(node, target, after.as_deref()).await,
        _ if target.starts_with(protocol::BOOKING) => {
            return serve_kind::<flows::Booking>(node, target, call).await;
        }
        _ => {}
    }
    serve_kind::<Planned>(node, target, call).await
}

async fn serve_kind<T>(node: &Node, target: &str, call: Call) -> Answer
where
    T: Job<Args = Plan, Output = Vec<u64>>,
{
    let task = node.get::<T>(target);
    match call {
        Call::Run(plan) => answer(node.run::<T>(target, plan).await, is_start_unknown),
        Call::Enqueue(plan, delay_ms) => {
            let how = Enqueue::default().after(Duration::from_millis(delay_ms));
            answer(node.enqueue::<T>(target, plan, how).await, is_start_unknown)
        }
        Call::Command(Command::Pause) => answer(task.pause().await, is_unknown),
        Call::Command(Command::Resume) => answer(task.resume().await, is_unknown),
        Call::Command(Command::Cancel) => answer(task.cancel().await, is_unknown),
        Call::Command(Command::Retry) => answer(task.retry().await, is_unknown),
        Call::ByFilter(command) => by_filter(node, target, command).await,
        Call::Signal(value) => {
            answer(task.signal(NOTE, value).key(value.to_string()).await, is_signal_unknown)
        }
        Call::FollowUp(_)
        | Call::Bid(_)
        | Call::Pay(_)
        | Call::Audit
        | Call::Say(_)
        | Call::Lines
        | Call::Follow { .. } => Answer::Refused("this kind lacks the call".to_owned()),
        Call::Why => {
            let info = node.task(target).info().await;
            Answer::Unknown(format!("{:?}", info.map(|it| (it.state, it.node, it.why.text))))
        }
        Call::MoveTo(to) => answer(task.move_to(to).await, is_unknown),
        Call::Output(ms) => match timeout(Duration::from_millis(ms), task.output()).await {
            Ok(Ok(signals)) => Answer::Ended(End::Finished(signals)),
            Ok(Err(OutputError::Failed(error))) => Answer::Ended(End::Failed(error)),
            Ok(Err(OutputError::Cancelled)) => Answer::Ended(End::Cancelled),
            Ok(Err(error)) => Answer::Refused(error.to_string()),
            Err(_) => Answer::Unknown("it has not ended".to_owned()),
        },
    }
}

async fn by_filter(node: &Node, prefix: &str, command: Command) -> Answer {
    let command = match command {
        Command::Pause => BulkCommand::Pause,
        Command::Resume => BulkCommand::Resume,
        Command::Cancel => BulkCommand::Cancel,
        Command::Retry => BulkCommand::Retry,
    };
    let mut query = TaskQuery::default();
    query.prefix = prefix.to_owned();
    match node.bulk(command, &query).await {
        Ok(progress) if progress.failed > 0 => Answer::Unknown(progress.errors.join("; ")),
        // After any error, some tasks may have changed.
        result => answer(result, |_| true),
    }
}

fn answer<T, E: ToString>(result: Result<T, E>, is_unknown: impl Fn(&E) -> bool) -> Answer {
    match result {
        Ok(_) => Answer::Accepted,
        Err(error) if is_unknown(&error) => Answer::Unknown(error.to_string()),
        Err(error) => Answer::Refused(error.to_string()),
    }
}

const fn is_unknown(error: &HandleError) -> bool {
    matches!(error, HandleError::TimedOut | HandleError::Closed(_))
}

const fn is_signal_unknown(error: &SignalError) -> bool {
    match error {
        SignalError::Task(error) => is_unknown(error),
        error => matches!(error, SignalError::TimedOut),
    }
}

const fn is_start_unknown(error: &RunError) -> bool {
    use RunError::{Closed, Store, Superseded, TimedOut};
    matches!(error, TimedOut | Store(_) | Superseded | Closed(_))
}
