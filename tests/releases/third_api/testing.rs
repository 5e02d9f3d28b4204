//! The module `handover::testing`.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt::Debug;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use handover::inspect::FlowStep;
use handover::prelude::*;
use handover::testing::{Effects, Failure, Fault, Outcome, Report, TestRun, Trial};
use handover::{Fence, MailError};

use crate::{Double, SOON, yields};

implement! {
    Effects: Clone, Debug, RefUnwindSafe, UnwindSafe;
    Outcome<u64>: Clone, Debug;
    Report<u64>: Clone, Debug;
    Fault: Copy, Debug, Eq;
    Failure: Clone, StdError;
}

structs_with! {
    Failure { problem: String, case: Option<(usize, Fault)> }
}

enums_with! {
    Fault {
        Handover {}, DroppedStep {}, Crash { 0: usize }, LostAnswer {}, SecondCopy {},
        StalledCopy {}, Deploy {}, DeployInStep {}, Rollback { 0: usize }
    }
}

const GO: Signal<()> = Signal::new("go");

/// Has the items that 5d8bce0 asks of a flow, and no others.
struct Mail(Effects);

impl Flow for Mail {
    const KIND: &'static str = "mail";
    /// Whether the mail has an idempotency key.
    type Args = bool;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, has_key: &bool) -> Result<()> {
        f.signal("go", GO).await?;
        match has_key {
            true => f.step("mail", |s| self.0.keyed(s.key(), "mail")).await,
            false => f.step("mail", |_| self.0.append("mail")).await,
        }
    }
}

#[test]
fn only_an_effect_with_a_key_survives_every_fault() {
    let trial = |has_key| Trial::new(Mail, has_key).signal_after(SOON, GO, ());
    let Report { undisturbed, points, cases, runs, .. } = trial(true).assert_survives();
    assert!(![points, cases, runs].contains(&0_usize));
    let Outcome { output, effects, values, .. } = undisturbed;
    assert_eq!((output, effects, values), (Ok(()), vec!["mail".to_owned()], BTreeMap::new()));
    assert!(trial(false).check().unwrap_err().case.is_some());
}

fn _options(trial: Trial<Mail>) -> TestRun<Mail> {
    trial
        .named("mail")
        .with(|_| Double)
        .signal_child_after(SOON, "child", GO, ())
        .then_deploy(Mail)
        .may_park_in_rollback()
        .with_store()
        .drain_budget(SOON)
        .time_limit(SOON)
        .expect_failure()
        .judge(|outcome| outcome.output.is_ok())
        .skip(|fault| fault == Fault::SecondCopy)
        .only(1, Fault::Handover)
        .max_runs(1)
        .start()
}

fn _step_by_step(mut run: TestRun<Mail>) -> Result<(), String> {
    run.step();
    run.run_to("mail");
    run.advance(SOON);
    run.signal(GO, ());
    run.hand_over();
    run.deploy();
    run.roll_back();
    run.crash();
    run.retry();
    run.resume();
    let _: Result<u64, MailError> = run.call(SOON, 1_u64);
    let _: (u64, Option<&[u8]>, Vec<FlowStep>) = (run.state(), run.checkpoint(), run.steps());
    let _: (Vec<String>, Option<String>, Duration) = (run.effects(), run.value("k"), run.elapsed());
    run.finish()
}

fn _effects(effects: &Effects, fence: Fence) {
    yields::<Result<()>>(effects.fenced("resource", fence).put("key", 1));
    yields::<Result<Option<String>>>(effects.get("key"));
}
