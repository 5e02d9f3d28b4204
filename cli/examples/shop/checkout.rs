//! The shop's flow.

use std::time::Duration;

use handover::Error;
use handover::prelude::*;

const APPROVED: Signal<bool> = Signal::new("approved");

/// Charges at its third attempt, waits for an approval, and ships.
pub(crate) struct Checkout;

impl Flow for Checkout {
    const KIND: &'static str = "checkout";
    /// If set, the reservation has an undo, which fails with this error.
    type Args = Option<String>;
    type Output = bool;

    async fn run(&self, f: &mut FlowCx, undo_error: &Option<String>) -> Result<bool> {
        let reserve = f.step("reserve <stock>", async |_| Ok(()));
        match undo_error {
            Some(error) => reserve.undo(async |_, _| Err(Error::fatal(error.clone()))).await?,
            None => reserve.await?,
        }
        let charge = f.step("charge", async |s| match s.attempt() {
            1 | 2 => Err(Error::retry("the bank is busy")),
            _ => Ok(()),
        });
        charge.await?;
        let approval = f.signal("approval", APPROVED).within(Duration::from_secs(3 * 24 * 3600));
        let is_approved = approval.await?;
        let ship = f.step("ship", async |_| match is_approved {
            true => Ok(true),
            false => Err(Error::fatal("the order was rejected")),
        });
        ship.at_most_once().await
    }
}
