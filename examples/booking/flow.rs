//! The booking itself.

use std::time::Duration;

use handover::Error;
use handover::flow::StepCx;
use handover::prelude::*;

use super::agency::Agency;

pub(crate) const APPROVED: Signal<bool> = Signal::new("approved");
pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

pub(crate) struct Booking<A>(pub(crate) A);

impl<A: Agency> Flow for Booking<A> {
    const KIND: &'static str = "booking";
    type Args = String;
    type Output = Option<(u64, u64)>;

    async fn run(&self, f: &mut FlowCx, trip: &String) -> Result<Self::Output> {
        let api = &self.0;
        let release = |s: StepCx, _| api.release(s.step_key(), s.key());
        let both = f.join(|f| {
            let flight = f.step("flight", |s| api.book("flight", trip, s.key())).undo(release);
            let hotel = f.step("hotel", |s| api.book("hotel", trip, s.key())).undo(release);
            (flight, hotel)
        });
        let tickets = both.await?;
        f.step("charge", |s| api.charge(trip, s.key()))
            .undo(|s, _| api.refund(s.step_key(), s.key()))
            .await?;
        match f.signal("approval", APPROVED).within(3 * DAY).await? {
            true => Ok(Some(tickets)),
            false => f.undo_and_finish(None).await,
        }
    }

    fn is_final(&self, _: &Error) -> bool {
        true // every failure undoes the booking
    }
}
