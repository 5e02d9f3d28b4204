//! The README's task, stored in Postgres. Kill every node and start one again: the count resumes.
//!
//! `DATABASE_URL=postgres://localhost/shop cargo run -p handover-postgres --example postgres_quickstart`

use std::env;
use std::time::Duration;

// ANCHOR: imports
use handover::{Cx, Node, Result, Seeds, Step, Task, signal};
use handover_postgres::{Postgres, Settings};
// ANCHOR_END: imports

struct Count;

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = u64;
    type State = u64;
    type Output = u64;

    async fn step(&self, _: &mut Cx, up_to: &u64, n: &mut u64) -> Result<Step<u64>> {
        tokio::time::sleep(Duration::from_millis(500)).await;
        *n += 1;
        println!("{n}");
        Ok(if *n < *up_to { Step::More } else { Step::Done(*n) })
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = env::var("DATABASE_URL").map_err(|_| handover::Error::fatal("set DATABASE_URL"))?;
    // ANCHOR: setup
    let store = Postgres::connect(&url).await?; // creates the schema `handover`
    let node = Node::builder("demo").store(store).seeds(Seeds::Store).task(Count).start().await?;
    let mut db = Settings::parse(&url)?.connect().await?; // or sqlx, Diesel or SeaORM
    let tx = db.transaction().await?; // the task commits together with your own rows
    handover_postgres::start::<Count>(&tx, "sheep", &1000).await?;
    tx.commit().await?;
    node.drain_on(signal::term_or_int()).await; // the task resumes at the next start
    Ok(node.leave().await?)
    // ANCHOR_END: setup
}
