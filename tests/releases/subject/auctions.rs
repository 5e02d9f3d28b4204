//! The auction of the examples.

#[path = "../../../examples/auction/auction.rs"]
mod auction;
#[path = "../../../examples/auction/shop.rs"]
mod shop;

use handover::errors::MailError;
use handover::{Node, NodeBuilder};
use observer::meter::now;
use observer::stdio::say;

use self::auction::{Auction, Bid, Order};
use self::shop::Shop;
use crate::protocol::{AUCTION, Answer, Effect, Event, WORK};
use crate::rooms::{TIMEOUT, failure};

pub fn register(node: NodeBuilder) -> NodeBuilder {
    let shop = Shop::new(async |key: String, request: String| {
        if let ["charge", auction, cents] = Vec::from_iter(request.split(' '))[..] {
            let effect = Effect::Charged {
                cents: cents.parse()?,
                key: u64::from_str_radix(&key[..16], 16)?,
            };
            say(&Event::Effect { at: now(), task: auction.to_owned(), effect });
        }
        tokio::time::sleep(WORK).await;
        Ok(())
    });
    node.actor(Auction(AUCTION)).task(Order(shop))
}

/// The bidder has the auction's id, so that the charge names it.
pub async fn bid(node: &Node, id: &str, cents: u64) -> Answer {
    let bid = Bid { bidder: id.to_owned(), cents };
    match node.actor::<Auction>(id).ask(bid).timeout(TIMEOUT).await {
        Ok(Ok(())) => Answer::Accepted,
        Ok(Err(too_low)) => Answer::Refused(format!("{too_low:?}")),
        Err(closed @ MailError::Closed { .. }) => Answer::Refused(closed.to_string()),
        Err(error) => failure(&error),
    }
}
