//! Repays a loan in instalments. Each instalment is paid exactly once, despite crashes, suspended
//! processes and network partitions.
//!
//! `DATABASE_URL=postgres://localhost/shop cargo run -p handover-postgres --example payment`
//!
//! Two mechanisms protect a payment. The fence refuses a copy that no longer owns the task. The
//! unique key makes the step idempotent, in case the node crashes after the transaction commits and
//! before the checkpoint does.

use std::env;
use std::time::Duration;

use handover::{Cx, Error, Node, Result, Step, Task};
use handover_postgres::{Postgres, Settings};

const TABLES: &str = "
    create table if not exists loans (id int primary key, owed bigint not null);
    create table if not exists instalments (key text primary key, loan int not null, cents bigint not null)";
const CENTS: i64 = 25;

struct PayBack {
    database: Settings,
}

impl Task for PayBack {
    const KIND: &'static str = "pay-back";
    /// The loan, and the number of instalments.
    type Args = (i32, u32);
    type State = u32;
    type Output = ();

    async fn step(
        &self,
        cx: &mut Cx,
        &(loan, all): &(i32, u32),
        paid: &mut u32,
    ) -> Result<Step<()>> {
        // A real service would take a connection from its pool here.
        let mut db = self.database.connect().await?;
        // ANCHOR: once
        let tx = db.transaction().await?;
        handover_postgres::fence(&tx, cx).await?;
        let record = "insert into instalments values ($1, $2, $3) on conflict (key) do nothing";
        let key = cx.effect_key("instalment", *paid + 1);
        if tx.execute(record, &[&key, &loan, &CENTS]).await? == 1 {
            tx.execute("update loans set owed = owed - $1 where id = $2", &[&CENTS, &loan]).await?;
        }
        tx.commit().await?;
        // ANCHOR_END: once
        *paid += 1;
        println!("instalment {paid} of {all}");
        Ok(if *paid < all { Step::Wait(Duration::from_millis(100)) } else { Step::Done(()) })
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = env::var("DATABASE_URL").map_err(|_| Error::fatal("set DATABASE_URL"))?;
    let (store, database) = (Postgres::connect(&url).await?, Settings::parse(&url)?);
    let mut db = database.connect().await?;
    let node = Node::builder("demo").revision("1").store(store).task(PayBack { database });
    let node = node.start().await?;

    db.batch_execute(TABLES).await?;
    // The loan and its task are created in one transaction, so neither exists without the other.
    let tx = db.transaction().await?;
    if tx.execute("insert into loans values (1, 1000) on conflict do nothing", &[]).await? == 1 {
        handover_postgres::start::<PayBack>(&tx, "loan/1", &(1, 40)).await?;
    }
    tx.commit().await?;

    node.get::<PayBack>("loan/1").output().await?;
    let owed: i64 = db.query_one("select owed from loans where id = 1", &[]).await?.get(0);
    println!("owed: {owed}");
    Ok(node.leave().await?)
}
