//! The subject's flows.

use std::ops::ControlFlow::{Break, Continue};

use handover::flow::StepCx;
use handover::prelude::*;
use tokio::time::sleep;

use crate::protocol::{Effect, FINISH, Plan, QUIET, WORK};
use crate::task::{NOTE, report};

/// The kind of [`Plan::Books`].
pub struct Booking;

impl Flow for Booking {
    const KIND: &'static str = "booking";
    type Args = Plan;
    type Output = Vec<u64>;

    async fn run(&self, f: &mut FlowCx, _: &Plan) -> Result<Vec<u64>> {
        f.join(|f| {
            let flight = f.step("flight", |s| book(s, 0)).undo(|s, _| undo(s, 0));
            let hotel = f.step("hotel", |s| book(s, 1)).undo(|s, _| undo(s, 1));
            (flight, hotel)
        })
        .await?;
        f.step("charge", |s| book(s, 2)).undo(|s, _| undo(s, 2)).await?;
        let rounds = f.repeat("notes", Vec::new()).run(async |mut f, mut signals| {
            let value = f.signal("note", NOTE).await?;
            f.step("read", |s| read(s, value)).await?;
            if value == FINISH {
                return Ok(Break(signals));
            }
            signals.push(value);
            Ok(Continue(signals))
        });
        rounds.await
    }
}

async fn book(s: StepCx, number: u64) -> Result<()> {
    report(&s, Effect::Step(number));
    report(&s, Effect::Booked(number));
    sleep(WORK).await;
    Ok(())
}

async fn undo(s: StepCx, number: u64) -> Result<()> {
    sleep(WORK).await;
    report(&s, Effect::Undone(number));
    Ok(())
}

async fn read(s: StepCx, value: u64) -> Result<()> {
    report(&s, Effect::Step(3));
    if value != FINISH {
        report(&s, Effect::Read(value));
    }
    Ok(())
}

/// Collects signals until none has come for [`QUIET`], mails them, and ends.
pub struct Digest;

impl Flow for Digest {
    const KIND: &'static str = "digest";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        let first = f.signal("first", NOTE).await?;
        let rounds = f.repeat("more", vec![first]).run(async |mut f, mut values| {
            let next = f.signal("next", NOTE).within(QUIET).or_none().await?;
            values.extend(next);
            Ok(if next.is_some() { Continue(values) } else { Break(values) })
        });
        let values = rounds.await?;
        f.step("mail", |s| mail(s, values)).await
    }
}

async fn mail(s: StepCx, values: Vec<u64>) -> Result<()> {
    let (_, run) = s.run().uuid.as_u64_pair();
    for (place, value) in values.into_iter().enumerate() {
        report(&s, Effect::Mailed { value, run, place });
    }
    sleep(WORK).await;
    Ok(())
}
