//! The figures of "With Postgres" in docs/reference/performance.md. The role must be allowed to make and drop databases called `bench_*`.
//!
//! ```text
//! cd postgres/bench; SERVER=postgres://postgres@127.0.0.1:5432 cargo run --release -- [queues] [checkpoint] [gaps]
//! ```

mod checkpoint;
mod gaps;
mod queues;
mod systems;

use std::time::Duration;

use anyhow::{Context, Result};
use handover_postgres::tokio_postgres::{self, Client, NoTls};

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["node", url, ref seed @ ..] => return gaps::node(url, seed.first().copied()).await,
        ["system", name] => return queues::measure(name).await,
        _ => {}
    }
    let is_wanted = |part| arguments.is_empty() || arguments.contains(&part);
    if is_wanted("queues") {
        queues::compare().await?;
    }
    if is_wanted("checkpoint") {
        checkpoint::compare().await?;
    }
    if is_wanted("gaps") {
        gaps::measure().await?;
    }
    Ok(())
}

async fn connect(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// The URL of an empty database.
async fn fresh_database(name: &str) -> Result<String> {
    let server = std::env::var("SERVER").context("set SERVER, a URL without a database")?;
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
