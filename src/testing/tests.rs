//! Mistakes that users make, each beside the correct code.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::*;
use crate::prelude::*;
use crate::tasks::{Job, Run, RunCx, Running};

mod fields;
mod ids;
mod serving;
mod undo;
mod values;

const HOUR: Duration = Duration::from_secs(3600);
const GO: Signal<u64> = Signal::new("go");

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Mistake {
    None,
    StateOutsideState,
    SkippedField,
    UnkeyedCharge,
    KeyFromCounter,
    KeyFromClock,
    KeyFromAttempt,
    ConstantKey,
    AppendAfterCheck,
    Increment,
    UnfencedWrite,
    FatalOnLostAnswer,
    LongStep,
    Random,
    Endless,
}

/// Pays three instalments.
struct Loan {
    world: Effects,
    counter: AtomicU64,
}

#[derive(Default, Serialize, Deserialize)]
struct Paid {
    instalments: u64,
    #[serde(skip)]
    sum: u64,
}

impl Task for Loan {
    const KIND: &'static str = "loan";
    type Args = Mistake;
    type State = Paid;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, mistake: &Mistake, paid: &mut Paid) -> Result<Step<u64>> {
        let (number, counted) =
            (paid.instalments + 1, self.counter.fetch_add(1, Ordering::Relaxed) + 1);
        let (world, charge) = (&self.world, format!("charge {number}"));
        let key = cx.effect_key("instalment", number);
        match mistake {
            Mistake::UnkeyedCharge => world.append(charge).await?,
            Mistake::KeyFromCounter => world.keyed(counted, charge).await?,
            Mistake::KeyFromClock => world.keyed(format!("{:?}", cx.now()), charge).await?,
            Mistake::KeyFromAttempt => {
                world.keyed(format!("{key}/{}", cx.attempt()), charge).await?;
            }
            Mistake::ConstantKey => world.keyed(cx.effect_key("instalment", 0), charge).await?,
            Mistake::FatalOnLostAnswer => world.keyed(key, charge).await.fatal()?,
            Mistake::Random => world.keyed(key, rand::random::<u64>()).await?,
            Mistake::LongStep => sleep(HOUR).await,
            Mistake::Endless => return Ok(Step::Wait(24 * HOUR)),
            Mistake::AppendAfterCheck if world.get(&key).await?.is_none() => {
                world.append(charge).await?;
                world.put(key, "done").await?;
            }
            Mistake::AppendAfterCheck => {}
            Mistake::Increment => {
                let total = world.get("total").await?.map_or(Ok(0), |it| it.parse::<u64>())?;
                world.put("total", total + 1).await?;
            }
            _ => world.keyed(key, charge).await?,
        }
        match mistake {
            Mistake::UnfencedWrite => world.put("paid", number).await?,
            _ => world.fenced("loan", cx.fence()).put("paid", number).await?,
        }
        (paid.instalments, paid.sum) = (number, paid.sum + 1);
        Ok(match mistake {
            _ if number < 3 => Step::More,
            Mistake::StateOutsideState => Step::Done(counted),
            Mistake::SkippedField => Step::Done(paid.sum),
            _ => Step::Done(number),
        })
    }
}

fn loan(mistake: Mistake) -> Trial<Loan> {
    Trial::new(|world| Loan { world, counter: 0.into() }, mistake)
}

/// `-- --nocapture` shows each story, and the time that it took to find.
#[track_caller]
fn assert_found<J: Job<Output: PartialEq + std::fmt::Debug>>(
    trial: Trial<J>,
    fault: Option<Fault>,
    problem: &str,
) {
    let began = std::time::Instant::now();
    let failure = trial.check().unwrap_err();
    println!("found in {:?}: {failure}\n", began.elapsed());
    assert!(failure.problem.contains(problem), "{failure}");
    assert_eq!(failure.case.map(|case| case.1), fault, "{failure}");
    if let Some((point, fault)) = failure.case {
        assert_eq!(trial.only(point, fault).check().unwrap_err().to_string(), failure.to_string());
    }
}

#[test]
fn correct_task_survives_every_case() {
    let report = loan(Mistake::None).assert_survives();
    assert_eq!(report.undisturbed.effects, ["charge 1", "charge 2", "charge 3"]);
    assert_eq!((report.points, report.cases, report.runs), (24, 114, 114));
}

#[test]
fn each_planted_mistake_is_found_and_can_be_repeated() {
    use Fault::*;
    for (mistake, fault, problem) in [
        (Mistake::StateOutsideState, Some(Handover), "the output is Ok(2) instead of Ok(3)"),
        (Mistake::SkippedField, Some(Handover), "the output is Ok(2) instead of Ok(3)"),
        (Mistake::UnkeyedCharge, Some(SecondCopy), "\"charge 1\" happened"),
        (
            Mistake::KeyFromCounter,
            Some(Handover),
            "one key was used for \"charge 1\" and for \"charge 2\"",
        ),
        (Mistake::KeyFromClock, Some(SecondCopy), "happened"),
        (Mistake::KeyFromAttempt, Some(SecondCopy), "happened"),
        (Mistake::ConstantKey, None, "one key was used"),
        (Mistake::AppendAfterCheck, Some(SecondCopy), "happened 2 times instead of 1"),
        (Mistake::Increment, Some(SecondCopy), "the value of \"total\""),
        (Mistake::UnfencedWrite, Some(StalledCopy), "\"paid\" is \"1\" instead of \"3\""),
        (Mistake::FatalOnLostAnswer, Some(LostAnswer), "the run fails"),
        (Mistake::LongStep, Some(Handover), "outlasts the drain budget"),
        (Mistake::Random, None, "two runs differ"),
        (Mistake::Endless, None, "has not ended"),
    ] {
        assert_found(loan(mistake), fault, problem);
    }
}

#[test]
fn judge_and_skip_accept_what_the_user_accepts() {
    loan(Mistake::UnfencedWrite).skip(|fault| fault == Fault::StalledCopy).assert_survives();
    loan(Mistake::UnkeyedCharge).judge(|run| run.effects.len() >= 3).assert_survives();
    assert!(loan(Mistake::UnkeyedCharge).judge(|run| run.effects.len() == 3).check().is_err());
}

#[test]
fn sample_is_bounded_and_still_finds_a_mistake() {
    let report = loan(Mistake::None).max_runs(30).assert_survives();
    assert!((20..=30).contains(&report.runs) && report.cases == 114, "{report:?}");
    assert!(loan(Mistake::UnkeyedCharge).max_runs(30).check().is_err());
}

/// Counts to three in a state of the type `S`.
struct Counter<S>(fn(&mut S) -> &mut u64);

impl<S: crate::flow::Storable + Default> Task for Counter<S> {
    const KIND: &'static str = "counter";
    type Args = ();
    type State = S;
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), state: &mut S) -> Result<Step<()>> {
        *self.0(state) += 1;
        Ok(if *self.0(state) < 3 { Step::Wait(24 * HOUR) } else { Step::Done(()) })
    }
}

#[test]
fn renamed_field_is_found_in_the_deploy_and_an_alias_in_the_rollback() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Old {
        n: u64,
    }
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Renamed {
        count: u64,
    }
    #[derive(Default, Serialize, Deserialize)]
    struct Aliased {
        #[serde(alias = "n")]
        count: u64,
    }
    let old = || Trial::new(|_| Counter(|it: &mut Old| &mut it.n), ());
    assert_found(
        old().then_deploy(|_| Counter(|it: &mut Renamed| &mut it.count)),
        Some(Fault::Deploy),
        "would drop `n`",
    );
    let aliased = || old().then_deploy(|_| Counter(|it: &mut Aliased| &mut it.count));
    assert_found(aliased(), Some(Fault::Rollback(1)), "would drop `count`");
    aliased().may_park_in_rollback().assert_survives();
}

#[test]
fn task_runs_step_by_step_and_keeps_its_sleep_through_moves() {
    let mut run = Trial::new(|_| Counter(|it: &mut u64| it), ()).start();
    assert_eq!(run.state::<u64>(), 0);
    run.step();
    run.advance(HOUR);
    run.hand_over();
    run.crash();
    assert_eq!(run.state::<u64>(), 1);
    run.step();
    assert_eq!((run.state::<u64>(), run.elapsed().as_secs()), (2, 24 * 3600));
    assert_eq!(run.finish(), Ok(()));
}

/// Draws a key in one stretch, and uses it in the next. Its args say whether it forces the checkpoint.
struct Upload(Effects);

impl Run for Upload {
    const KIND: &'static str = "upload";
    type Args = bool;
    type State = Option<(u64, SystemTime)>;
    type Output = Option<u64>;

    async fn run(&self, cx: &mut RunCx<Self::State>, is_forced: &bool) -> Result<Option<u64>> {
        let (key, deadline) = cx.state()?.unwrap_or((rand::random(), cx.now() + 2 * HOUR));
        match is_forced {
            true => cx.checkpoint_now(&Some((key, deadline))).await?,
            false => cx.checkpoint(&Some((key, deadline))).await?,
        }
        self.0.keyed(key, "upload").await?;
        cx.signal(GO, deadline).await
    }
}

#[test]
fn crash_goes_back_to_the_last_forced_checkpoint_and_no_further() {
    let upload = |is_forced| Trial::new(|it| Running(Upload(it)), is_forced).with_store();
    let failure = upload(false).skip(|it| !matches!(it, Fault::Crash(_))).check().unwrap_err();
    assert_eq!(failure.case.unwrap().1, Fault::Crash(1), "{failure}");
    assert_eq!(upload(true).assert_survives().undisturbed.output, Ok(None));
    let signalled = upload(true).signal_after(HOUR, GO, 7).assert_survives();
    assert_eq!(signalled.undisturbed.output, Ok(Some(7)));
}

/// Answers one call with the output of a child, which it signals.
struct Parent;

impl Task for Parent {
    const KIND: &'static str = "parent";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        let Some(request) = cx.receive::<u64>().await else { return Ok(Step::More) };
        let child = cx.child::<Running<Upload>>("a", true).await?;
        child.signal(GO, request.message).await?;
        let other =
            cx.node()?.enqueue::<Running<Upload>>("other", true, Enqueue::default()).await?;
        other.cancel().await?;
        request.answer((cx.wait(&child).await?, other.output().await.is_err()));
        Ok(Step::Done(()))
    }
}

#[test]
fn task_can_be_called_and_can_start_signal_and_cancel_others() {
    let mut run = Trial::new(|_| Parent, ()).with(|it| Running(Upload(it))).start();
    assert_eq!(run.call::<u64, (Option<u64>, bool)>(HOUR, 5).unwrap(), (Some(5), true));
}

#[test]
#[should_panic(expected = "the kind upload is not registered: add it with `Trial::with`")]
fn missing_kind_of_a_child_is_named() {
    let _ = Trial::new(|_| Parent, ()).start().call::<u64, ()>(HOUR, 5);
}

#[tokio::test]
#[should_panic(expected = "use `#[test]` instead of `#[tokio::test]`")]
async fn trial_inside_a_runtime_says_what_to_do() {
    loan(Mistake::None).assert_survives();
}

/// Takes two quick steps, and then waits in the third. The args are the state's size and the wait.
struct Quiet {
    is_lazy: bool,
}

impl Task for Quiet {
    const KIND: &'static str = "quiet";
    type Args = (usize, u64);
    type State = (u64, String);
    type Output = ();

    async fn step(
        &self,
        _: &mut Cx,
        &(bytes, ms): &Self::Args,
        state: &mut Self::State,
    ) -> Result<Step<()>> {
        *state = (state.0 + 1, "x".repeat(bytes));
        if state.0 < 3 {
            return Ok(Step::More);
        }
        sleep(Duration::from_millis(ms)).await;
        Ok(Step::Done(()))
    }

    fn lazy_encoding(&self) -> bool {
        self.is_lazy
    }
}

#[test]
#[ignore = "slow"]
fn crashes_lose_as_many_steps_as_the_size_and_the_encoding_of_a_state_allow() {
    let cases =
        |is_lazy, args| Trial::new(move |_| Quiet { is_lazy }, args).assert_survives().cases;
    let without_loss = cases(false, (0, 1500));
    for (is_lazy, args, lost_after_wait) in [
        (false, (4200, 1500), 0),
        (false, (1_048_000, 1500), 0),
        (false, (1_049_000, 1500), 2),
        (false, (1_049_000, 2500), 0),
        (true, (4000, 9000), 0),
        (true, (4200, 9000), 2),
    ] {
        assert_eq!(cases(is_lazy, args) - without_loss, lost_after_wait, "{is_lazy} {args:?}");
    }
}

/// Has one step of an hour, and says so.
struct Film;

impl Task for Film {
    const KIND: &'static str = "film";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        sleep(HOUR).await;
        Ok(Step::Done(()))
    }

    fn uninterrupted_for(&self) -> Option<Duration> {
        Some(HOUR * 2)
    }
}

#[test]
fn handover_waits_for_a_protected_step() {
    Trial::new(|_| Film, ()).assert_survives();
}
