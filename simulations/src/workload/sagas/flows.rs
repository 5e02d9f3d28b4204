//! The code of a saga and of its child. Each step and each undo reports to the model.

use std::sync::Arc;
use std::time::Duration;

use handover::flow::StepCx;
use handover::prelude::*;
use handover::{Error, Retry};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use super::bookings::Item;
use super::plan::{Args, Obstacle, Wait};
use crate::planted::Planted;
use crate::workload::Workload;

pub(super) const APPROVED: Signal<()> = Signal::new("approved");
pub(super) const RUN_TIMEOUT: Duration = Duration::from_secs(50);
/// The seat that no attempt can book, and its number of attempts.
pub(super) const BAD_SEAT: Item = Item::Seat(1);
pub(super) const SEAT_ATTEMPTS: u32 = 3;
/// A part of each final error, and of the error that a retry can get past.
pub(super) const REFUSED: &str = "is refused";
pub(super) const OUTAGE: &str = "the bank is down";
/// The duration of a step or an undo.
const CALL: Duration = Duration::from_millis(300);

/// A saga's output.
#[derive(Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::workload) struct Ticket {
    /// Whether each seat is booked.
    seats: Vec<bool>,
    itinerary_hash: u64,
}

impl Ticket {
    pub(super) const DECLINED: Self = Self { seats: Vec::new(), itinerary_hash: 0 };

    pub(super) fn expected(args: Args) -> Self {
        Self { seats: vec![true, false, true], itinerary_hash: xxh3_64(itinerary(args).as_bytes()) }
    }
}

/// A large one has 6 KiB, and no part of it repeats.
fn itinerary(args: Args) -> String {
    let stops = 0..if args.is_large { 384_u32 } else { 1 };
    stops.map(|stop| format!("{:016x}", xxh3_64(&stop.to_le_bytes()))).collect()
}

pub(in crate::workload) struct Trip(pub(in crate::workload) Arc<Workload>);

impl Flow for Trip {
    const KIND: &'static str = "trip";
    type Args = Args;
    type Output = Ticket;

    async fn run(&self, f: &mut FlowCx, &args: &Args) -> Result<Ticket> {
        let world = &*self.0;
        let itinerary = f.step("itinerary", async |_| Ok(itinerary(args))).await?;
        f.join(|f| {
            let step = |name: &str, item| {
                f.step(name, move |s| book(world, s, item))
                    .undo(move |s, key| undo(world, s, item, key))
            };
            let (flight, hotel) = (step("flight", Item::Flight), step("hotel", Item::Hotel));
            if world.plants(Planted::UndosSwapped) { (hotel, flight) } else { (flight, hotel) }
        })
        .await?;
        let seats = f
            .all_results("seats", 2, 0..3, |s, seat| book(world, s, Item::Seat(seat)))
            .retry(retry(SEAT_ATTEMPTS))
            .undo_each(|s, seat, result| async move {
                undo(world, s, Item::Seat(seat.parse()?), result.and_then(Result::ok)).await
            })
            .await?;
        f.join(|f| {
            let transfer = f.child::<Transfer>("transfer", ());
            let visa = f.step("visa", |s| book(world, s, Item::Visa));
            (
                transfer.undo(|s, keys| undo_transfer(world, s, keys)),
                visa.undo(|s, key| undo(world, s, Item::Visa, key)),
            )
        })
        .await?;
        match args.wait {
            Wait::Sleep { seconds } => f.sleep("wait", Duration::from_secs(seconds)).await?,
            Wait::Approval { .. } | Wait::Endless => f.signal("wait", APPROVED).await?,
        }
        let charge = f.step("charge", |s| book(world, s, Item::Charge));
        if let Err(error) = charge.undo(|s, key| undo(world, s, Item::Charge, key)).await {
            // After this step, a plain retry would find the error stored.
            f.step("alert", async |_| Ok(())).await?;
            if error.to_string().contains(REFUSED) && !args.is_large {
                return f.undo_and_finish(Ticket::DECLINED).await;
            }
            return Err(error);
        }
        let seats = seats.iter().map(Result::is_ok).collect();
        Ok(Ticket { seats, itinerary_hash: xxh3_64(itinerary.as_bytes()) })
    }

    fn is_final(&self, error: &Error) -> bool {
        error.to_string().contains(REFUSED)
    }

    fn retry(&self) -> Retry {
        retry(u32::MAX)
    }

    fn run_timeout(&self) -> Option<Duration> {
        Some(RUN_TIMEOUT)
    }
}

/// The child. Its output has the keys of its bookings, which its parent undoes once it has finished.
pub(in crate::workload) struct Transfer(pub(in crate::workload) Arc<Workload>);

impl Flow for Transfer {
    const KIND: &'static str = "transfer";
    type Args = ();
    type Output = [String; 2];

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<[String; 2]> {
        let world = &*self.0;
        let car = f.step("car", |s| book(world, s, Item::Car));
        let car = car.undo(|s, key| undo(world, s, Item::Car, key)).await?;
        f.sleep("search", Duration::from_secs(2)).await?;
        let driver = f.step("driver", |s| book(world, s, Item::Driver));
        Ok([car, driver.undo(|s, key| undo(world, s, Item::Driver, key)).await?])
    }

    fn retry(&self) -> Retry {
        retry(u32::MAX)
    }
}

fn retry(attempts: u32) -> Retry {
    Retry::default().attempts(attempts).delays(CALL / 3, CALL * 3)
}

/// Has its effect at once, so a step that fails or is interrupted needs its undo too. Returns its key.
async fn book(world: &Workload, s: StepCx, item: Item) -> Result<String> {
    let obstacle = world.model().saga_books(&s, item);
    sleep(CALL).await;
    match (item, obstacle) {
        (BAD_SEAT, _) => Err(Error::retry("the seat is taken")),
        (Item::Visa, Some(Obstacle::VisaRefused)) | (Item::Charge, Some(Obstacle::CardRefused)) => {
            Err(Error::fatal(format!("{item:?} {REFUSED}")))
        }
        (Item::Charge, Some(Obstacle::Outage | Obstacle::LastingOutage)) => {
            Err(Error::fatal(OUTAGE))
        }
        _ => Ok(s.key()),
    }
}

/// Has its effect last, so an undo that is interrupted must be repeated.
async fn undo(world: &Workload, s: StepCx, item: Item, result: Option<String>) -> Result<()> {
    world.model().saga_undoes(&s, item, result);
    sleep(CALL).await;
    if item == Item::Hotel && s.attempt() == 1 {
        return Err(Error::retry("the hotel is busy"));
    }
    world.model().saga_releases(s.name(), [s.step_key()]);
    Ok(())
}

/// A child that has not finished has undone its own bookings.
async fn undo_transfer(world: &Workload, s: StepCx, keys: Option<[String; 2]>) -> Result<()> {
    world.model().saga_undoes(&s, Item::Transfer, None);
    sleep(CALL).await;
    world.model().saga_releases(s.name(), keys.into_iter().flatten());
    Ok(())
}
