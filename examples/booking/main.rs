//! Books three trips. One is approved, one is declined, and one is cancelled while it is charged.
//!
//! ```text
//! cargo run -p handover --example booking
//! ```
//!
//! `flow.rs` has the flow, and `docs/guides/undo.md` explains it. Its tests are in
//! `postgres/tests/servers/booking`.

mod agency;
mod flow;

use std::time::Duration;

use handover::{Node, Result};
use tokio::time::sleep;

use self::flow::{APPROVED, Booking};

const SECOND: Duration = Duration::from_secs(1);

/// Prints each request, and answers after a second.
struct Printed;

async fn request(text: String) -> Result<()> {
    println!("  {text}");
    sleep(SECOND).await;
    Ok(())
}

impl agency::Agency for Printed {
    async fn book(&self, what: &str, trip: &str, key: String) -> Result<u64> {
        request(format!("book the {what} for {trip}, key {key}")).await?;
        Ok(u64::from_str_radix(&key[..4], 16)?)
    }

    async fn release(&self, booking: String, _: String) -> Result<()> {
        request(format!("release {booking}")).await
    }

    async fn charge(&self, trip: &str, key: String) -> Result<()> {
        request(format!("charge for {trip}, key {key}")).await
    }

    async fn refund(&self, charge: String, _: String) -> Result<()> {
        request(format!("refund {charge}")).await
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let node = Node::builder("booking").in_memory().task(Booking(Printed)).start().await?;
    node.wait_ready().await?;
    for (trip, answer) in [("Oslo", Some(true)), ("Rome", Some(false)), ("Lima", None)] {
        let booking = node.run::<Booking<Printed>>(format!("trip/{trip}"), trip.into()).await?;
        sleep(SECOND * 3 / 2).await;
        match answer {
            Some(is_approved) => booking.signal(APPROVED, is_approved).await?,
            None => booking.cancel().await?,
        }
        match booking.output().await {
            Ok(Some(tickets)) => println!("{trip}: tickets {tickets:?}"),
            Ok(None) => println!("{trip}: declined"),
            Err(error) => println!("{trip}: {error}"),
        }
    }
    Ok(node.leave().await?)
}
