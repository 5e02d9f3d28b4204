#![allow(clippy::unwrap_used)]

use std::ops::ControlFlow::{Break, Continue};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use proptest::prelude::*;
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use super::*;
use crate::tasks::Signal;
use crate::testing::{Effects, Fault, Trial};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);
const ADD: Signal<u64> = Signal::new("add");
const STOP: Signal<()> = Signal::new("stop");

type Build = fn(Effects) -> Script;
type Body = for<'a> fn(&'a mut FlowCx, &'a Effects) -> BoxFuture<'a, Result<u64>>;

struct Script(Effects, Body);

impl Flow for Script {
    const KIND: &'static str = "script";
    type Args = ();
    type Output = u64;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<u64> {
        self.1(f, &self.0).await
    }

    fn is_final(&self, error: &Error) -> bool {
        error.to_string().contains("final")
    }
}

/// The effects may stay, so the sweep of a flow with undos checks only that its undos end.
macro_rules! flow {
    (|$f:ident, $world:pat_param| $body:expr) => {
        |effects: Effects| Script(effects.lasting(), |$f, $world| Box::pin(async move { $body }))
    };
}

mod concurrent;
mod idle;
mod loops;
mod order;
mod retry;
mod undo;

fn trial(build: Build) -> Trial<Script> {
    Trial::new(build, ())
}

/// A step with one keyed effect.
fn act<'a>(f: &'a mut FlowCx, world: &'a Effects, name: &'a str) -> Call<'a, (), kind::Step> {
    f.step(name, move |s| world.keyed(s.key(), name))
}

async fn acts(f: &mut FlowCx, world: &Effects, names: &[&str]) -> Result<u64> {
    for name in names {
        act(f, world, name).await?;
    }
    Ok(0)
}

fn kind_of(error: &Error) -> StepErrorKind {
    error.downcast_ref::<StepError>().unwrap().kind
}

const fn is_copy(fault: Fault) -> bool {
    matches!(fault, Fault::SecondCopy | Fault::StalledCopy)
}

#[test]
fn handover_repeats_no_step_and_a_crash_at_most_one() {
    let unkeyed = || {
        trial(flow!(|f, world| {
            for name in ["a", "b", "c"] {
                f.step(name, |_| world.append(name)).await?;
                f.sleep(format!("after {name}"), SECOND / 10).await?;
            }
            Ok(0)
        }))
    };
    unkeyed().skip(|fault| fault != Fault::Handover).assert_survives();
    unkeyed().with_store().judge(|run| (3..=4).contains(&run.effects.len())).assert_survives();
}

#[test]
fn key_and_state_keep_their_format() {
    let mut run = trial(flow!(|f, world| {
        let pages = f.repeat("a/b", 7).run(async |mut f, _| {
            f.step("copy", |s| world.append(s.key())).await?;
            f.signal("wait", ADD).within(DAY).await.map(Break)
        });
        pages.await
    }))
    .start();
    run.run_to("a%2Fb#1/wait");
    assert_eq!(run.effects(), ["d3c570c1e297cda3d9f44524d5d492f3"]);
    assert_eq!(xxhash_rust::xxh3::xxh3_64(run.checkpoint().unwrap()), 12_511_040_021_249_458_334);
}

#[test]
fn signals_are_read_once_and_in_order_whether_early_or_late() {
    let trial = trial(flow!(|f, world| {
        f.sleep("busy", DAY).await?;
        let turns = f.repeat("turns", 0).run(async |mut f, digits: u64| {
            let next = f.signal("next", ADD.map(Some).or(STOP.map(|()| None))).await?;
            let Some(digit) = next else { return Ok(Break(digits)) };
            f.step("book", |s| world.keyed(s.key(), digit)).await?;
            Ok(Continue(digits * 10 + digit))
        });
        let digits = turns.await?;
        Ok(digits * 10 + f.signal("left over", ADD).within(Duration::ZERO).await?)
    }));
    let trial =
        trial.signal_after(SECOND, ADD, 1).signal_after(SECOND, Signal::new("add"), "no number");
    let trial = trial.signal_after(SECOND, ADD, 2).signal_after(2 * DAY, ADD, 3);
    let trial = trial.signal_after(3 * DAY, STOP, ()).signal_after(3 * DAY, ADD, 4);
    assert_eq!(trial.assert_survives().undisturbed.output, Ok(1234));
}

#[test]
fn missed_deadline_stays_missed_although_the_signal_comes_later() {
    let trial = trial(flow!(|f, _| {
        let first = f.signal("first", ADD).within(DAY).or_none().await?;
        f.sleep("pause", 2 * DAY).await?;
        Ok(first.unwrap_or(10) + f.signal("second", ADD).await?)
    }));
    assert_eq!(trial.signal_after(2 * DAY, ADD, 1).assert_survives().undisturbed.output, Ok(11));
}

#[test]
fn state_has_the_same_size_after_many_rounds() {
    let mut run = trial(flow!(|f, _| {
        let pages = f
            .repeat("pages", ())
            .run(async |mut f, ()| f.step("copy", async |_| Ok(())).cheap().await.map(Continue));
        pages.await
    }))
    .start();
    run.run_to("pages#1000/copy");
    let size = run.checkpoint().unwrap().len();
    run.crash();
    run.run_to("pages#3000/copy");
    assert_eq!((run.checkpoint().unwrap().len(), run.steps().len()), (size, 32));
}

#[test]
#[ignore = "slow"]
fn nested_loops_and_rounds_without_steps_survive() {
    let trial = trial(flow!(|f, world| {
        let rows = f.repeat("rows", 0).run(async |mut f, row: u64| {
            if row == 2 {
                return Ok(Break(()));
            }
            let cells = f.repeat("cells", 0).run(async |mut f, cell: u64| {
                if cell == 0 || cell == 2 {
                    f.step("cell", |s| world.keyed(s.key(), row * 10 + cell)).cheap().await?;
                }
                Ok(if cell < 3 { Continue(cell + 1) } else { Break(()) })
            });
            cells.await?;
            Ok(Continue(row + 1))
        });
        rows.await?;
        acts(f, world, &["end"]).await
    }));
    assert_eq!(trial.assert_survives().undisturbed.effects, ["0", "2", "10", "12", "end"]);
}

#[test]
fn step_has_its_own_retries_and_timeout() {
    let mut run = trial(flow!(|f, world| {
        let retry = Retry::default().attempts(40).delays(DAY, DAY);
        let hangs = f.step("hangs", |_| std::future::pending::<Result<()>>());
        let error = hangs.timeout(SECOND).retry(retry).await.unwrap_err();
        assert_eq!(kind_of(&error), StepErrorKind::TimedOut);
        f.step("panics", async |s| if s.attempt() < 3 { panic!("bug") } else { Ok(()) }).await?;
        acts(f, world, &["end"]).await
    }))
    .start();
    assert_eq!(run.finish(), Ok(0));
    let steps: Vec<_> =
        run.steps().into_iter().map(|it| (it.attempts, it.failed, it.took_ms)).collect();
    assert_eq!(steps[..2], [(40, true, Some(39 * 86_400_000 + 40_000)), (3, false, Some(300))]);
}

#[test]
fn retry_of_the_run_repeats_only_a_step_whose_error_was_passed_up() {
    static IS_FIXED: AtomicBool = AtomicBool::new(false);
    async fn flaky() -> Result<u64> {
        IS_FIXED.load(Ordering::Relaxed).then_some(1).ok_or_else(|| Error::fatal("a bug"))
    }
    let mut run = trial(flow!(|f, world| {
        let handled = f.step("handled", |_| flaky()).await.unwrap_or(10);
        f.step("once", |_| world.append("once")).await?;
        let passed_up = f.step("passed up", |_| flaky()).await?;
        f.step("last", |_| world.append("last")).await?;
        Err(Error::fatal((handled + passed_up).to_string()))
    }))
    .start();
    assert_eq!(run.finish().unwrap_err(), "step \"passed up\": a bug");
    IS_FIXED.store(true, Ordering::Relaxed);
    for _ in 0..2 {
        run.retry();
        assert_eq!(run.finish().unwrap_err(), "11");
    }
    assert_eq!(run.effects(), ["once", "last"]);
}

#[test]
fn step_at_most_once_is_never_repeated_and_a_handover_does_not_skip_it() {
    let trial = || {
        trial(flow!(|f, world| {
            act(f, world, "before").await?;
            let sent = f.step("send", |_| world.append("send")).at_most_once().await;
            act(f, world, "after").await?;
            Ok(sent.is_ok().into())
        }))
    };
    trial().skip(|fault| fault != Fault::Handover).assert_survives();
    let trial = trial()
        .with_store()
        .judge(|run| matches!((run.effects.len(), &run.output), (3, Ok(_)) | (2, Ok(0))));
    trial.assert_survives();
}

/// Takes 40 s, which is more than the drain budget.
async fn upload(mut s: StepCx, world: &Effects) -> Result<u64> {
    for part in s.resumed().await.unwrap_or(0)..4 {
        sleep(10 * SECOND).await;
        world.append(format!("{} {part}", s.key())).await?;
        s.checkpoint(&(part + 1)).await;
    }
    Ok(4)
}

#[test]
fn long_step_moves_with_its_partial_result() {
    let trial = trial(flow!(|f, world| {
        let many = f.all("many", 2, 0..3, |s, _| upload(s, world)).await?;
        Ok(f.step("one", |s| upload(s, world)).await? + many.iter().sum::<u64>())
    }));
    let report = trial.skip(|fault| fault != Fault::Handover).assert_survives();
    assert_eq!(report.undisturbed.output, Ok(16));
}

#[test]
fn all_keeps_its_bound_and_order_and_repeats_only_unfinished_items() {
    let trial = || {
        trial(flow!(|f, world| {
            let items = f.all("items", 2, [3, 1, 4, 2], |s, item| async move {
                sleep(SECOND * item).await;
                if item == 4 && s.attempt() == 1 {
                    return Err(Error::retry("busy"));
                }
                world.append(item).await.map(|()| u64::from(item))
            });
            Ok(items.await?.iter().fold(0, |all, digit| all * 10 + digit))
        }))
    };
    let mut run = trial().start();
    assert_eq!((run.finish(), run.elapsed().as_secs()), (Ok(3142), 9));
    assert_eq!(run.effects(), ["1", "3", "2", "4"]);
    trial().skip(|fault| fault != Fault::Handover).assert_survives();
    trial()
        .skip(is_copy)
        .judge(|run| run.output == Ok(3142) && run.effects.len() <= 6)
        .assert_survives();
}

#[test]
fn finished_all_matches_its_results_by_item() {
    async fn digits(f: &mut FlowCx, items: &[u64]) -> Result<u64> {
        let digits = f.all("items", 2, items.to_vec(), async |_, item| Ok(item)).await?;
        f.sleep("rest", DAY).await?;
        Ok(digits.iter().fold(0, |all, digit| all * 10 + digit))
    }
    let after = |build: Build| {
        let mut run = trial(flow!(|f, _| digits(f, &[1, 2]).await)).then_deploy(build).start();
        run.run_to("rest");
        run.deploy();
        run.finish()
    };
    assert_eq!(after(flow!(|f, _| digits(f, &[2, 1]).await)), Ok(21));
    let error = after(flow!(|f, _| digits(f, &[3, 2, 1]).await)).unwrap_err();
    assert!(error.contains("without the item \"3\""), "{error}");
}

#[test]
fn handover_keeps_the_fatal_error_of_an_item() {
    let trial = trial(flow!(|f, world| {
        let items = f.all("items", 2, [1, 2, 3], |s, item| async move {
            if item == 2 { Err(Error::fatal("no")) } else { world.keyed(s.key(), item).await }
        });
        assert_eq!(items.await.unwrap_err().to_string(), "step \"items\": item \"2\": no");
        acts(f, world, &["undo"]).await
    }));
    let report = trial.skip(|fault| fault != Fault::Handover).assert_survives();
    assert_eq!(report.undisturbed.effects, ["1", "undo"]);
}

#[test]
fn flow_that_ends_after_dropping_a_call_is_parked() {
    let trial = trial(flow!(|f, _| tokio::select! {
        biased;
        () = sleep(SECOND) => Ok(0),
        value = f.signal("wait", ADD).within(DAY) => value,
    }));
    let error = trial.start().finish().unwrap_err();
    assert!(error.contains("dropped its call \"wait\""), "{error}");
}

struct Square(Effects);

impl Flow for Square {
    const KIND: &'static str = "square";
    type Args = u64;
    type Output = u64;

    async fn run(&self, f: &mut FlowCx, n: &u64) -> Result<u64> {
        act(f, &self.0, &n.to_string()).await?;
        n.checked_mul(*n).ok_or_else(|| Error::fatal("too large"))
    }
}

#[test]
#[ignore = "slow"]
fn failed_child_is_compensated_once() {
    let trial = trial(flow!(|f, world| {
        assert_eq!(f.children::<Square>("squares", 2, 1..4).await?, [1, 4, 9]);
        let large = f.child::<Square>("large", 1 << 32).await;
        act(f, world, "refund").await?;
        large
    }));
    let run = trial.with(Square).expect_failure().assert_survives().undisturbed;
    assert_eq!(run.effects, ["1", "2", "3", "4294967296", "refund"]);
    assert!(run.output.unwrap_err().contains("too large"));
}

fn first_build() -> Trial<Script> {
    trial(flow!(|f, world| acts(f, world, &["a", "b", "c"]).await))
}

#[test]
fn careless_deploy_parks_the_flow_with_the_name_of_the_step() {
    let builds: [(Build, &str); 6] = [
        (
            flow!(|f, w| acts(f, w, &["renamed", "b", "c"]).await),
            "\"a\", but this build reaches \"renamed\"",
        ),
        (
            flow!(|f, w| acts(f, w, &["a", "new", "b", "c"]).await),
            "\"b\", but this build reaches \"new\"",
        ),
        (flow!(|f, w| acts(f, w, &["a", "c"]).await), "\"b\", but this build reaches \"c\""),
        (flow!(|f, w| acts(f, w, &["a", "b"]).await), "\"c\", but this build ends"),
        (flow!(|f, _| f.step("a", async |_| Ok(1)).await), "step \"a\" does not fit"),
        (flow!(|f, _| f.signal("a", ADD).await), "\"a\" is stored as Step"),
    ];
    for (build, reason) in builds {
        let mut run = first_build().then_deploy(build).start();
        run.run_to("c");
        run.deploy();
        let error = run.finish().unwrap_err();
        assert!(error.contains("is parked") && error.contains(reason), "{error}");
        run.roll_back();
        assert_eq!(run.finish(), Ok(0));
        assert_eq!(run.effects(), ["a", "b", "c"]);
    }
}

#[test]
fn resume_ignores_unknown_steps_and_keeps_the_others() {
    let next = flow!(|f, world| {
        act(f, world, "new").await?;
        f.step("b", |_| world.append("b again")).await?;
        acts(f, world, &["c", "d"]).await
    });
    let mut run = first_build().then_deploy(next).start();
    run.run_to("c");
    run.deploy();
    run.finish().unwrap_err();
    run.resume();
    run.run_to("d");
    run.hand_over();
    assert_eq!(run.finish(), Ok(0));
    assert_eq!(run.effects(), ["a", "b", "new", "c", "d"]);
}

#[test]
fn renaming_adding_and_removing_each_take_one_line() {
    let renamed_and_added = flow!(|f, world| {
        f.step("first", |s| world.keyed(s.key(), "a")).was("a").await?;
        act(f, world, "new").added().await?;
        f.sleep("new pause", DAY).added().await?;
        acts(f, world, &["b", "c"]).await
    });
    first_build().then_deploy(renamed_and_added).assert_survives();
    let removed = flow!(|f, world| {
        f.retired("a");
        acts(f, world, &["b", "c"]).await
    });
    first_build().then_deploy(removed).may_park_in_rollback().assert_survives();
}

#[test]
fn renamed_field_of_a_cursor_parks_the_flow() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Old {
        after: u64,
    }
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct New {
        last: u64,
    }
    async fn one_round(f: &mut FlowCx, world: &Effects, value: impl Storable) -> Result<u64> {
        let body = async |mut f: FlowCx, _| acts(&mut f, world, &["a"]).await.map(Break);
        f.repeat("pages", value).run(body).await
    }
    let old = trial(flow!(|f, w| one_round(f, w, Old { after: 5 }).await));
    let new = flow!(|f, w| one_round(f, w, New::default()).await);
    let failure = old.then_deploy(new).check().unwrap_err();
    assert!(failure.problem.contains("would drop `after`"), "{failure}");
}

#[test]
fn misuse_parks_the_flow_and_repeats_no_finished_step() {
    let twice = flow!(|f, world| loop {
        f.step("a", |_| world.append("a")).await?;
    });
    let dropped = flow!(|f, world| {
        f.step("a", |_| world.append("a")).await?;
        let _ = timeout(SECOND, f.step("slow", |_| std::future::pending::<Result<()>>())).await;
        acts(f, world, &["b"]).await
    });
    for (trial, reason) in
        [(trial(twice), "uses the name \"a\" twice"), (trial(dropped), "dropped its call \"slow\"")]
    {
        let mut run = trial.start();
        for _ in 0..2 {
            let error = run.finish().unwrap_err();
            assert!(error.contains(reason), "{error}");
            run.resume();
        }
        assert_eq!(run.effects(), ["a"]);
    }
}

#[test]
fn trial_finds_effects_and_counters_outside_the_flows_state() {
    let effect = trial(flow!(|f, world| {
        world.append("between steps").await?;
        acts(f, world, &["a"]).await
    }));
    let counter = trial(flow!(|f, world| {
        let count = AtomicU64::new(0);
        let pages = f.repeat("pages", ()).run(async |mut f, ()| {
            act(&mut f, world, "copy").await?;
            Ok(if count.fetch_add(1, Ordering::Relaxed) < 2 { Continue(()) } else { Break(0) })
        });
        pages.await
    }));
    for trial in [effect, counter] {
        assert_eq!(trial.check().unwrap_err().case.unwrap().1, Fault::Handover);
    }
}

proptest! {
    #[test]
    fn different_names_have_different_paths(a in "[a%2F3/#\n]{0,4}", b in "[a%2F3/#\n]{0,4}") {
        let paths = [&a, &b].map(|name| journal::join("", name));
        prop_assert_eq!(paths[0] == paths[1], a == b);
        prop_assert_eq!(journal::unescaped(&paths[0]), a);
        prop_assert!(!paths[0].contains(['/', '#', '\n']));
    }
}
