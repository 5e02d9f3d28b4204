//! Undos, concurrent calls, forwarded signals, and their trials.

use std::error::Error as StdError;
use std::time::SystemTime;

use handover::Error;
use handover::errors::{HandleError, SignalError};
use handover::flow::{Call, Calls, JoinCx, StepCx, StepError, kind};
use handover::prelude::*;
use handover::testing::{Effects, Fault, TestRun, Trial};
use handover_schedule::Times;

use crate::{Double, SOON, yields};

implement! {
    anyhow::Error: From<Error>;
    Box<dyn StdError + Send + Sync>: From<Error>;
}

enums_with! {
    Fault { Cancel {}, CancelInStep {}, FailedStep {} }
}

const _: fn(anyhow::Error) -> Error = Error::other;
const _: fn(Box<dyn StdError + Send + Sync>) -> Error = Error::other;
const _: fn(Error) -> Box<dyn StdError> = Box::from;
const _: fn(&StepCx) -> String = StepCx::step_key;
const _: fn(&mut TestRun<Booking>, &str) -> Result<(), HandleError> = TestRun::retry_from;

const GO: Signal<()> = Signal::new("go");

struct Booking(Effects);

impl Booking {
    async fn release(&self, s: StepCx, what: &str) -> Result<()> {
        self.0.undoing(s.step_key()).keyed(s.key(), format!("release {what}")).await
    }
}

impl Flow for Booking {
    const KIND: &'static str = "booking";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        for what in ["flight", "hotel"] {
            f.step(what, |s| self.0.keyed(s.key(), what))
                .undo(|s, _: Option<()>| self.release(s, what))
                .await?;
        }
        let mails = self.0.lasting();
        f.step("mail", |s| mails.keyed(s.key(), "mail")).await?;
        f.signal("go", GO).await
    }

    fn is_final(&self, _: &Error) -> bool {
        true
    }

    fn lazy_encoding(&self) -> bool {
        false
    }
}

#[test]
fn cancelled_flow_undoes_its_last_step_first() {
    let mut run = Trial::new(Booking, ()).start();
    run.advance(SOON);
    run.cancel();
    assert!(run.finish().is_err());
    assert_eq!(run.effects(), ["flight", "hotel", "mail", "release hotel", "release flight"]);
}

fn _both(f: JoinCx<'_>) -> impl Calls<'_, Output = (bool, u64)> {
    let step: Call<'_, bool, kind::Step> = f.step("step", async |_| Ok(true));
    let child: Call<'_, u64, kind::Wait> = f.child::<Double>("child", 1);
    (step, child.undo(async |_, _: Option<u64>| Ok(())))
}

async fn _calls(f: &mut FlowCx, times: &Times, last: &mut Option<SystemTime>) -> Result<i64> {
    type Results = Vec<Result<u64, StepError>>;
    yields::<Result<(bool, u64)>>(f.join(_both));
    let _: Call<'_, Results, kind::All> = f.all_results("all", 2, [1], async |_, item| Ok(item));
    let _: Call<'_, Results, kind::Wait> = f.children_results::<Double>("children", 2, [1]);
    let undo = async |_: StepCx, _: String, _: Option<u64>| Ok(());
    f.all("all", 2, [1], async |_, item| Ok(item)).undo_each(undo).await?;
    f.children::<Double>("children", 2, [1]).undo_each(undo).await?;
    Ok(times.sleep(f, "next", last).await?.timestamp().as_second())
}

async fn _follow_up(task: &Handle<Double>) -> Result<(), SignalError> {
    let _: Result<handover_postgres::Call, handover_postgres::Error> =
        handover_postgres::Call::signal_or_follow_up::<Double, ()>("t", GO, &(), Some("key"), &1);
    task.signal(GO, ()).key("key").or_follow_up(1).await
}
