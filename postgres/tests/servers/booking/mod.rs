//! The example `booking` in virtual time, as its author would test it. `processes.rs` kills it for real.

#[path = "../../../../examples/booking/agency.rs"]
mod agency;
#[path = "../../../../examples/booking/flow.rs"]
mod flow;
mod processes;

use handover::Result;
use handover::testing::{Effects, Trial};

use self::agency::Agency;
use self::flow::{APPROVED, Booking, DAY};

// ANCHOR: trial
struct Fake(Effects);

impl Agency for Fake {
    async fn book(&self, what: &str, trip: &str, key: String) -> Result<u64> {
        self.0.keyed(key, format!("{what} for {trip}")).await.map(|()| 7)
    }

    async fn release(&self, booking: String, key: String) -> Result<()> {
        self.0.undoing(booking).keyed(key, "release").await
    }

    async fn charge(&self, trip: &str, key: String) -> Result<()> {
        self.0.keyed(key, format!("charge for {trip}")).await
    }

    async fn refund(&self, charge: String, key: String) -> Result<()> {
        self.0.undoing(charge).keyed(key, "refund").await
    }
}

fn trial() -> Trial<Booking<Fake>> {
    Trial::new(|effects| Booking(Fake(effects)), "Oslo".to_owned())
}

#[test]
fn booking_survives_every_fault_and_leaves_nothing_booked() {
    let report = trial().signal_after(DAY, APPROVED, true).assert_survives();
    assert_eq!(report.undisturbed.output, Ok(Some((7, 7))));
}
// ANCHOR_END: trial

#[test]
fn booking_that_is_declined_or_gets_no_answer_is_undone() {
    for trial in [trial().signal_after(DAY, APPROVED, false), trial().expect_failure()] {
        let report = trial.assert_survives();
        assert_eq!(report.undisturbed.effects[3..], ["refund", "release", "release"]);
        assert_eq!(report.runs, report.cases);
    }
}

#[test]
fn cancelled_booking_is_undone() {
    let mut run = trial().start();
    run.run_to("approval");
    run.cancel();
    assert_eq!(run.finish().unwrap_err(), "the task was cancelled");
    assert_eq!(run.effects()[3..], ["refund", "release", "release"]);
}
