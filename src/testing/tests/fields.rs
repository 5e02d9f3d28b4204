//! A deploy adds a field, and is rolled back.

use std::marker::PhantomData;
use std::ops::ControlFlow::{Break, Continue};

use super::*;
use crate::flow::Storable;

trait Shape: Storable + Default + Sync {
    /// Counts a step, and returns the number of steps and the sum of the added fields.
    fn count(&mut self) -> (u64, u64);
}

#[derive(Default, Serialize, Deserialize)]
struct Old {
    n: u64,
    ballast: String,
}

#[derive(Default, Serialize, Deserialize)]
struct New {
    n: u64,
    ballast: String,
    #[serde(default)]
    added: u64,
}

impl Shape for Old {
    fn count(&mut self) -> (u64, u64) {
        self.n += 1;
        (self.n, 0)
    }
}

impl Shape for New {
    fn count(&mut self) -> (u64, u64) {
        // Too long for the close look that any short state gets.
        (self.n, self.added, self.ballast) = (self.n + 1, self.added + 1, "x".repeat(20_000));
        (self.n, self.added)
    }
}

impl<S: Shape> Shape for Vec<S> {
    fn count(&mut self) -> (u64, u64) {
        self.resize_with(1, S::default);
        self[0].count()
    }
}

const DAYS: u64 = 10;
const DAY: Duration = Duration::from_secs(86_400);

/// Each of these counts once a day, and returns the added field.
#[derive(Default)]
struct Stepping<S>(PhantomData<S>);
#[derive(Default)]
struct Long<S>(PhantomData<S>);
#[derive(Default)]
struct Looping<S>(PhantomData<S>);
#[derive(Default)]
struct Partial<S>(PhantomData<S>);

impl<S: Shape> Task for Stepping<S> {
    const KIND: &'static str = "days";
    type Args = ();
    type State = S;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, (): &(), state: &mut S) -> Result<Step<u64>> {
        let (n, added) = state.count();
        if n == 3 && cx.attempt() == 1 {
            return Err(crate::Error::retry("the state is read again"));
        }
        Ok(if n < DAYS { Step::Wait(DAY) } else { Step::Done(added) })
    }
}

impl<S: Shape> Run for Long<S> {
    const KIND: &'static str = "days";
    type Args = ();
    type State = S;
    type Output = u64;

    async fn run(&self, cx: &mut RunCx<S>, (): &()) -> Result<u64> {
        let mut state = cx.state()?;
        loop {
            let (n, added) = state.count();
            if n == DAYS {
                return Ok(added);
            }
            cx.checkpoint_now(&state).await?;
            cx.idle(sleep(DAY)).await.ok_or_else(crate::Error::moved)?;
        }
    }
}

impl<S: Shape> Flow for Looping<S> {
    const KIND: &'static str = "days";
    type Args = ();
    type Output = u64;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<u64> {
        let days = f.repeat("days", S::default()).run(async |mut f, mut value: S| {
            f.sleep("rest", DAY).await?;
            let (n, added) = value.count();
            Ok(if n < DAYS { Continue(value) } else { Break(added) })
        });
        days.await
    }
}

impl<S: Shape> Flow for Partial<S> {
    const KIND: &'static str = "days";
    type Args = ();
    type Output = u64;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<u64> {
        let days = f.step("days", |mut s| async move {
            let mut value: S = s.resumed().await.unwrap_or_default();
            loop {
                s.idle(sleep(DAY)).await.ok_or_else(crate::Error::moved)?;
                let (n, added) = value.count();
                if n == DAYS {
                    return Ok(added);
                }
                s.checkpoint(&value).await;
            }
        });
        days.await
    }
}

/// The new build has counted twice when it is rolled back.
fn rolled_back<O: Job<Args = (), Output = u64>, N: Job>(
    old: fn() -> O,
    new: fn() -> N,
) -> TestRun<O> {
    let mut run = Trial::new(move |_| old(), ()).then_deploy(move |_| new()).start();
    run.deploy();
    let has_counted = |run: &TestRun<O>| {
        run.checkpoint().is_some_and(|it| it.windows(7).any(|it| it == b"\xa5added\x02"))
    };
    while !has_counted(&run) {
        run.advance(HOUR);
    }
    run.roll_back();
    run
}

fn assert_carried<O: Job<Args = (), Output = u64>, N: Job>(old: fn() -> O, new: fn() -> N) {
    let mut run = rolled_back(old, new);
    for fault in [TestRun::hand_over, TestRun::crash] {
        run.advance(DAY + HOUR);
        fault(&mut run);
    }
    let state = run.checkpoint().unwrap();
    assert!(state.windows(11).any(|it| it == b"\xdb\0\0\0\x05added\x02"));
    run.deploy();
    assert!(run.finish().unwrap() > 2);
}

#[test]
fn an_added_field_outlasts_a_rollback_with_a_failure_a_handover_and_a_crash() {
    assert_carried(Stepping::<Old>::default, Stepping::<New>::default);
    assert_carried(|| Running(Long::<Old>::default()), || Running(Long::<New>::default()));
    assert_carried(Looping::<Old>::default, Looping::<New>::default);
    assert_carried(Partial::<Old>::default, Partial::<New>::default);
}

#[test]
fn an_added_field_in_a_list_parks_the_task_until_somebody_accepts_the_loss() {
    fn check<O: Job<Args = (), Output = u64>>(mut run: TestRun<O>) {
        let why = run.finish().unwrap_err();
        assert!(why.contains("would drop `added`"), "{why}");
        run.resume();
        assert_eq!(run.finish(), Ok(0));
    }
    check(rolled_back(Stepping::<Vec<Old>>::default, Stepping::<Vec<New>>::default));
    check(rolled_back(Looping::<Vec<Old>>::default, Looping::<Vec<New>>::default));
    check(rolled_back(Partial::<Vec<Old>>::default, Partial::<Vec<New>>::default));
}

/// Returns the sum of its items' added fields.
#[derive(Default)]
struct Items<S>(PhantomData<S>);

impl<S: Shape> Flow for Items<S> {
    const KIND: &'static str = "items";
    type Args = ();
    type Output = u64;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<u64> {
        let items = f.all("items", 1, 0..2, async |s, _| {
            s.idle(sleep(DAY)).await.ok_or_else(crate::Error::moved)?;
            let mut value = S::default();
            value.count();
            Ok(value)
        });
        let items = items.await?;
        f.sleep("rest", 10 * DAY).await?;
        Ok(items.into_iter().map(|mut it| it.count().1).sum())
    }
}

#[test]
fn the_results_of_items_keep_their_fields_when_an_older_build_collects_them() {
    let trial = Trial::new(|_| Items::<Old>::default(), ());
    let mut run = trial.then_deploy(|_| Items::<New>::default()).start();
    run.deploy();
    run.advance(DAY + HOUR);
    run.roll_back();
    run.advance(3 * DAY);
    run.deploy();
    assert_eq!(run.finish(), Ok(2 + 1));
}
