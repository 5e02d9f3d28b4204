//! One process that resumes its work within a second after `kill -9` and a restart.
//!
//! `cargo run -p handover-postgres --example laptop -- postgres://localhost/shop`, or with a
//! directory in place of the URL.

use std::time::Duration;

use handover::prelude::*;
use handover::{Error, signal};
use handover_postgres::Postgres;

struct Count;

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), n: &mut u64) -> Result<Step<()>> {
        *n += 1;
        println!("{n}");
        tokio::time::sleep(Duration::from_millis(100)).await;
        Ok(Step::More)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let place = std::env::args().nth(1).ok_or(Error::fatal("give a URL or a directory"))?;
    let node = Node::builder("laptop").single_process().task(Count);
    let node = match place.starts_with("postgres") {
        true => node.store(Postgres::connect(&place).await?),
        false => node.data_dir(place),
    };
    let node = node.start().await?;
    node.wait_ready().await?;
    node.run::<Count>("sheep", ()).await?; // joins the run of the last process
    node.drain_on(signal::term_or_int()).await;
    Ok(node.leave().await?)
}
