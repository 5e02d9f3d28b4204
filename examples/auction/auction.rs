//! The auction and its order. docs/guides/actors.md explains the code.

use std::time::Duration;

use handover::actor::{Actor, ActorCx, Handler};
use handover::prelude::*;
use serde::{Deserialize, Serialize};

use super::shop::Shop;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Bid {
    pub bidder: String,
    pub cents: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct TooLow(pub u64);

pub struct Auction(pub Duration); // from the first bid to the deadline

impl Actor for Auction {
    const KIND: &'static str = "auction";
    type State = Option<Bid>;
    type Event = Bid;
    type Messages = (Bid,);

    async fn alarm(&self, cx: &mut ActorCx<Self>, best: &mut Option<Bid>) -> Result<()> {
        if let Some(winner) = best {
            cx.start::<Order>(winner.clone())?;
        }
        cx.close();
        Ok(())
    }
}

impl Handler<Bid> for Auction {
    const NAME: &'static str = "bid";
    type Answer = Result<(), TooLow>;

    async fn handle(
        &self,
        cx: &mut ActorCx<Self>,
        best: &mut Option<Bid>,
        bid: Bid,
    ) -> Result<Self::Answer> {
        match best {
            Some(best) if bid.cents <= best.cents => return Ok(Err(TooLow(best.cents))),
            Some(_) => {}
            None => cx.set_alarm(cx.now() + self.0),
        }
        cx.emit(&bid)?;
        *best = Some(bid);
        Ok(Ok(()))
    }
}

pub struct Order(pub Shop);

impl Flow for Order {
    const KIND: &'static str = "order";
    type Args = Bid;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, bid: &Bid) -> Result<()> {
        let charge = f.step("charge", |s| self.0.charge(bid, s.key()));
        charge.undo(|s, _| self.0.refund(s.step_key(), s.key())).await?;
        f.step("ship", |s| self.0.ship(bid, s.key())).await
    }
}
