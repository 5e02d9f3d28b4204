//! The Postgres figures in docs/reference/performance.md.
//! The role must be allowed to create and drop databases called `bench_*`.
//!
//! ```text
//! cd postgres/bench; SERVER=postgres://postgres@127.0.0.1:5432 cargo run --release -- [PART[=SIZE]]...
//! ```
//!
//! Without arguments, all parts run. `--features all-peers` adds apalis and `underway` to the `queues` parts.
//! `SYSTEMS="handover river"` chooses among them.
//!
//! | part | measures | default size |
//! |---|---|---|
//! | `queues` | latency; jobs a second with concurrent inserts; rate and processor time of empty and 200 ms jobs from a filled queue | 3 rounds |
//! | `queues-delayed` | the same, if each answer of the database takes 1 ms longer | 3 rounds |
//! | `queues-three` | the same with three workers, without and with that delay | 3 rounds |
//! | `queues-six` | the same with six workers, without the delay | 3 rounds |
//! | `snapshot` | jobs a second beside an open snapshot | 600 seconds for each system |
//! | `commits` | the user's commits that start a task, with and without `NOTIFY` | |
//! | `churn` | rate, memory and drain of three nodes that run short tasks | 1,000,000 tasks |
//! | `sleepers` | memory of three nodes, and the lateness of a due task | 1,000,000 tasks |
//! | `deploy` | the drains of a rolling deploy while tasks sleep | 6,000 tasks |
//! | `checkpoint` | a checkpoint beside a bare `UPDATE` | |
//! | `gaps` | the downtime of running tasks when their node stops | |
//! | `flows` | a flow's step beside that of DBOS, and the time from a signal to the next step | |
//! | `flow-gaps` | the downtime of flows beside that of tasks | |
//! | `console` | the overview, pages of tasks, a cancellation by filter, and a rate through a deploy; needs a superuser | 1,000,000 rows |

mod checkpoint;
mod cluster;
mod commits;
mod console;
mod cpu;
mod delay;
mod flows;
mod gaps;
mod lifecycle;
mod queues;
mod systems;

use std::time::Duration;

use anyhow::{Context, Result, bail};
use handover_postgres::tokio_postgres::{self, Client, NoTls};

const PARTS: [&str; 14] = [
    "queues",
    "queues-delayed",
    "queues-three",
    "queues-six",
    "snapshot",
    "commits",
    "churn",
    "sleepers",
    "deploy",
    "checkpoint",
    "gaps",
    "flows",
    "flow-gaps",
    "console",
];

/// A round trip to a database in another zone of the same region.
const DELAY: Duration = Duration::from_millis(1);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["node", url, ref seed @ ..] => return cluster::node(url, seed.first().copied()).await,
        ["system", name, workers] => return queues::measure(name, workers.parse()?).await,
        ["beside-snapshot", name, seconds] => {
            return queues::beside_snapshot(name, seconds.parse()?).await;
        }
        _ => {}
    }
    for argument in if arguments.is_empty() { &PARTS[..] } else { &arguments } {
        let (part, size) = match argument.split_once('=') {
            Some((part, size)) => (part, Some(size.parse().context("a size is a whole number")?)),
            None => (*argument, None),
        };
        match part {
            "queues" => queues::compare(size.unwrap_or(3), 1, None).await?,
            "queues-delayed" => queues::compare(size.unwrap_or(3), 1, Some(DELAY)).await?,
            "queues-three" => {
                queues::compare(size.unwrap_or(3), 3, None).await?;
                queues::compare(size.unwrap_or(3), 3, Some(DELAY)).await?;
            }
            "queues-six" => queues::compare(size.unwrap_or(3), 6, None).await?,
            "snapshot" => queues::compare_beside_snapshot(size.unwrap_or(600)).await?,
            "commits" => commits::compare().await?,
            "churn" => lifecycle::churn(size.unwrap_or(1_000_000)).await?,
            "sleepers" => lifecycle::sleepers(size.unwrap_or(1_000_000)).await?,
            "deploy" => lifecycle::deploy(size.unwrap_or(6000)).await?,
            "checkpoint" => checkpoint::compare().await?,
            "gaps" => gaps::measure(&gaps::OF_TASKS).await?,
            "flows" => flows::measure().await?,
            "flow-gaps" => gaps::measure(&gaps::OF_FLOWS).await?,
            "console" => console::measure(size.unwrap_or(1_000_000)).await?,
            _ => bail!("no part is called {part}: choose among {PARTS:?}"),
        }
    }
    Ok(())
}

async fn connect(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

fn server() -> Result<String> {
    std::env::var("SERVER").context("set SERVER, a URL without a database")
}

/// The URL of an empty database.
async fn fresh_database(name: &str) -> Result<String> {
    let server = server()?;
    let admin = connect(&format!("{server}/postgres")).await?;
    admin.batch_execute(&format!("drop database if exists bench_{name} with (force)")).await?;
    admin.batch_execute(&format!("create database bench_{name}")).await?;
    Ok(format!("{server}/bench_{name}"))
}

fn spread(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let at = |part: usize| times[(times.len() - 1) * part / 100].as_secs_f64() * 1000.0;
    format!("p50 {:.2} ms, p99 {:.2} ms, max {:.2} ms of {}", at(50), at(99), at(100), times.len())
}
