//! Actors that send payments to others, which refuse some of them and close. A payer's alarm always fails.

use std::time::Duration;

use handover::Error;
use handover::actor::{Actor, ActorCx, Handler};
use handover::prelude::*;

use crate::protocol::Answer;
use crate::rooms::{TIMEOUT, failure};

/// A payee is sent this many payments, and closes once it has accepted `ACCEPTED`.
const SENT: usize = 8;
const ACCEPTED: usize = 5;

/// The state is the payments that it has sent.
pub struct Payer;

impl Actor for Payer {
    const KIND: &'static str = "payer";
    type State = Vec<u64>;
    type Event = ();
    type Messages = (Option<u64>,);

    async fn alarm(&self, _: &mut ActorCx<Self>, sent: &mut Vec<u64>) -> Result<()> {
        sent.clear();
        Err(Error::fatal("as planned"))
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(Duration::from_millis(300))
    }
}

/// Without a payment, the message only makes the actor save its state.
impl Handler<Option<u64>> for Payer {
    const NAME: &'static str = "pay";
    type Answer = ();

    async fn handle(
        &self,
        cx: &mut ActorCx<Self>,
        sent: &mut Vec<u64>,
        payment: Option<u64>,
    ) -> Result<()> {
        let Some(payment) = payment else { return cx.emit(&()) };
        cx.send(&cx.node().actor::<Payee>(payee(cx.id(), sent.len())), payment)?;
        sent.push(payment);
        if sent.len().is_multiple_of(3) {
            cx.set_alarm(cx.now());
        }
        Ok(())
    }
}

/// The state is the payments that it has accepted.
pub struct Payee;

impl Actor for Payee {
    const KIND: &'static str = "payee";
    type State = Vec<u64>;
    type Event = ();
    type Messages = (u64,);
}

impl Handler<u64> for Payee {
    const NAME: &'static str = "payment";
    type Answer = ();

    async fn handle(
        &self,
        cx: &mut ActorCx<Self>,
        accepted: &mut Vec<u64>,
        payment: u64,
    ) -> Result<()> {
        accepted.push(payment);
        if accepted.len() == ACCEPTED {
            cx.close();
        }
        if payment.is_multiple_of(7) { Err(Error::fatal("as planned")) } else { Ok(()) }
    }
}

fn payee(payer: &str, position: usize) -> String {
    format!("{payer}-{}", position / SENT)
}

pub async fn pay(node: &Node, id: &str, payment: Option<u64>) -> Answer {
    let paid = node.actor::<Payer>(id).ask(payment).timeout(TIMEOUT).await;
    paid.map_or_else(|error| failure(&error), |()| Answer::Accepted)
}

pub async fn audit(node: &Node, id: &str) -> Result<Answer> {
    let (payer, mut handled) = (node.actor::<Payer>(id), Vec::new());
    let sent = payer.state().await?;
    for position in (0..sent.len()).step_by(SENT) {
        handled.extend(node.actor::<Payee>(payee(id, position)).state().await?);
    }
    let why = node.task(payer.name()).why().await?.text;
    let count = why.split_once(" dead letter").and_then(|(before, _)| before.rsplit(' ').next());
    let dead_letters = count.map_or(Ok(0), |count| count.replace(',', "").parse())?;
    Ok(Answer::Audited { sent, handled, dead_letters })
}
