//! The program of `docs/tutorial.md`: a billing task that survives a deploy, a crash and a stall.
//!
//! Usage: `tutorial NODE_ID ADDRESS [SEED]`

// ANCHOR: task
use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::time::Duration;
use std::{env, process};

use handover::prelude::*;
use handover::tasks::{Epoch, Fence};
use handover::{Error, signal};
use serde::{Deserialize, Serialize};

struct Billing;

#[derive(Default, Serialize, Deserialize)]
struct Books {
    invoices: u64,
    cents: u64,
}

impl Task for Billing {
    const KIND: &'static str = "billing";
    type Args = u64; // the number of invoices to bill
    type State = Books; // the checkpoint, which moves with the task
    type Output = u64; // the total in cents

    async fn step(&self, cx: &mut Cx, count: &u64, books: &mut Books) -> Result<Step<u64>> {
        let (invoice, token) = (books.invoices + 1, cx.fence());
        println!("invoice {invoice}: {} cents so far, epoch {}", books.cents, token.epoch.0);
        tokio::time::sleep(Duration::from_secs(1)).await; // the work

        let written = cx.blocking(move || write_to_ledger(invoice, &token)).await?;
        written.inspect_err(|error| println!("invoice {invoice}: {error}"))?;

        books.invoices = invoice;
        books.cents += 250;
        Ok(if invoice < *count { Step::More } else { Step::Done(books.cents) })
    }
}
// ANCHOR_END: task

// ANCHOR: ledger
/// Appends the line `INVOICE EPOCH SESSION`, unless the token is stale or the invoice is there.
fn write_to_ledger(invoice: u64, token: &Fence) -> Result<()> {
    let mut file = File::options().create(true).read(true).append(true).open("ledger.txt")?;
    file.lock()?; // held until the file is closed, so the checks and the write are atomic

    if let Some(line) = io::read_to_string(&file)?.lines().last() {
        let [last_invoice, epoch, session] = line.split(' ').collect::<Vec<_>>()[..] else {
            return Err(Error::fatal("the ledger is damaged"));
        };
        let highest = Fence { epoch: Epoch(epoch.parse().fatal()?), session: session.into() };
        if !token.accepted_over(Some(&highest)) {
            return Err(Error::retry(format!("refused, the ledger is at epoch {epoch}")));
        }
        if invoice <= last_invoice.parse().fatal()? {
            return Ok(()); // the step is being repeated
        }
    }
    let line = format!("{invoice} {} {}\n", token.epoch.0, token.session);
    Ok(file.write_all(line.as_bytes())?)
}
// ANCHOR_END: ledger

// ANCHOR: main
#[tokio::main]
async fn main() -> Result<()> {
    let mut args = env::args().skip(1);
    let (Some(id), Some(address)) = (args.next(), args.next()) else {
        return Err(Error::fatal("usage: tutorial NODE_ID ADDRESS [SEED]"));
    };
    let mut node = Node::builder("tutorial").node_id(id).listen(address).revision("1").in_memory();
    if let Some(seed) = args.next() {
        node = node.seeds(seed.parse::<SocketAddr>()?);
    }
    let node = node.declare(Billing, [("billing/march", 3600)]).start().await?;
    node.wait_ready().await?;
    println!("process {} is ready on {}", process::id(), node.address());

    let report = node.drain_on(signal::term_or_int()).await;
    println!("tasks handed over: {}", report.moved);
    Ok(node.leave().await?)
}
// ANCHOR_END: main
