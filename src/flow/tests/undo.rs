//! The order, the keys and the results of undos, after a final failure.

use super::*;

async fn release(s: StepCx, world: &Effects, what: impl std::fmt::Debug) -> Result<()> {
    world.keyed(s.key(), format!("undo {what:?}")).await
}

fn book<'a>(f: &'a mut FlowCx, world: &'a Effects, name: &'a str) -> Call<'a, (), kind::Step> {
    act(f, world, name).undo(move |s, _| release(s, world, name))
}

fn give_up() -> Result<u64> {
    Err(Error::fatal("final"))
}

/// The effects of a flow that fails, which are the same after every fault.
fn effects_of(trial: Trial<Script>) -> Vec<String> {
    // Cancels and failed steps at every point of such long flows would take minutes.
    let trial = trial.expect_failure().max_runs(50);
    trial.assert_survives();
    let undoes = |it| matches!(it, Fault::Cancel | Fault::CancelInStep | Fault::FailedStep);
    let run = trial.max_runs(usize::MAX).skip(undoes).assert_survives().undisturbed;
    assert!(run.output.as_ref().unwrap_err().ends_with("final"), "{:?}", run.output);
    run.effects.iter().map(|it| it.replace('"', "")).collect()
}

#[test]
fn undos_run_in_reverse_order_with_the_results_that_are_known() {
    let trial = trial(flow!(|f, world| {
        f.step("a", async |_| Ok(7)).undo(|s, result| release(s, world, ("a", result))).await?;
        act(f, world, "no undo").await?;
        book(f, world, "cheap").cheap().await?;
        let fails = || async { Err::<u8, _>(Error::fatal("no")) };
        let handled = f.step("b", |_| fails()).undo(|s, result| release(s, world, ("b", result)));
        handled.await.unwrap_err();
        f.step("c", async |_| give_up()).undo(|s, result| release(s, world, ("c", result))).await?;
        book(f, world, "never").await.map(|()| 0)
    }));
    let undone = ["undo (c, None)", "undo (b, None)", "undo cheap", "undo (a, Some(7))"];
    assert_eq!(effects_of(trial)[2..], undone);
}

#[test]
fn undo_has_its_own_key_and_knows_that_of_its_step() {
    let mut run = trial(flow!(|f, world| {
        let undo = async |s: StepCx, _| {
            world.append(s.step_key()).await?;
            world.append(s.key()).await
        };
        f.step("a", |s| world.append(s.key())).undo(undo).await?;
        give_up()
    }))
    .start();
    run.finish().unwrap_err();
    let keys = run.effects();
    assert_eq!((&keys[0], keys[2].as_str()), (&keys[1], "5e19cbeef56f2da4d9f63e458dc87e32"));
}

#[test]
fn run_that_finishes_or_can_be_retried_undoes_nothing() {
    let mut finishes = trial(flow!(|f, world| book(f, world, "a").await.map(|()| 1))).start();
    assert_eq!((finishes.finish(), finishes.effects()), (Ok(1), vec!["a".to_owned()]));
    let mut fails = trial(flow!(|f, world| {
        book(f, world, "a").await?;
        Err(Error::fatal("an outage"))
    }))
    .start();
    fails.finish().unwrap_err();
    assert_eq!(fails.effects(), ["a"]);
}

#[test]
fn error_between_steps_is_final_only_after_the_last_attempt() {
    let mut run = trial(flow!(|f, world| {
        book(f, world, "a").await?;
        Err(Error::retry("final"))
    }))
    .start();
    run.advance(60 * SECOND);
    assert_eq!(run.effects(), ["a"]);
    run.finish().unwrap_err();
    assert_eq!(run.effects(), ["a", "undo \"a\""]);
}

#[test]
#[ignore = "slow"]
fn earlier_rounds_of_nested_loops_are_undone() {
    let trial = trial(flow!(|f, world| {
        book(f, world, "first").await?;
        let rows = f.repeat("rows", 0).run(async |mut f, row: u64| {
            if row == 2 {
                return Ok(Break(()));
            }
            let cells = f.repeat("cells", 0).run(async |mut f, cell: u64| {
                if cell == 3 {
                    return Ok(Break(()));
                }
                let id = f.step("id", async |_| Ok(row * 10 + cell)).await?;
                if cell != 1 {
                    let step = f.step("cell", |s| world.keyed(s.key(), id));
                    step.undo(|s, _| release(s, world, id)).await?;
                }
                Ok(Continue(cell + 1))
            });
            cells.await?;
            Ok(Continue(row + 1))
        });
        rows.await?;
        book(f, world, "last").await?;
        give_up()
    }));
    let undone = ["undo last", "undo 12", "undo 10", "undo 2", "undo 0", "undo first"];
    assert_eq!(effects_of(trial)[6..], undone);
}

#[test]
#[ignore = "slow"]
fn items_that_have_begun_are_undone() {
    let trial = trial(flow!(|f, world| {
        let each = |s, item, result| release(s, world, (item, result));
        f.all("done", 1, [10, 9], async |_, item| Ok(item)).undo_each(each).await?;
        let odd = async |_, item: u64| if item == 2 { give_up() } else { Ok(item) };
        f.all("handled", 1, 1..4, odd).undo_each(each).await.unwrap_err();
        let each_result = |s, item, result: Option<Result<u64, StepError>>| {
            release(s, world, (item, result.map(|it| it.is_ok())))
        };
        f.all_results("results", 1, 1..3, odd).undo_each(each_result).await?;
        f.all("fails", 1, 0..4, odd).undo_each(each).await.map(|_| 0)
    }));
    let undone = [
        ["undo (2, None)", "undo (1, Some(1))", "undo (0, Some(0))"].as_slice(),
        &["undo (2, Some(false))", "undo (1, Some(true))"],
        &["undo (2, None)", "undo (1, Some(1))"],
        &["undo (9, Some(9))", "undo (10, Some(10))"],
    ];
    assert_eq!(effects_of(trial), undone.concat());
}

#[test]
#[ignore = "slow"]
fn both_steps_of_a_join_are_undone_when_one_fails() {
    let trial = trial(flow!(|f, world| {
        let both = f.join(|f| {
            let slow = f.step("slow", async |s| {
                sleep(SECOND).await;
                world.keyed(s.key(), "slow").await
            });
            let fails = f.step("fails", async |_| give_up());
            (
                slow.undo(|s, _| release(s, world, "slow")),
                fails.undo(|s, _| release(s, world, "fails")),
            )
        });
        both.await.map(|((), number)| number)
    }));
    assert_eq!(effects_of(trial), ["slow", "undo fails", "undo slow"]);
}

#[test]
#[ignore = "slow"]
fn finished_children_are_undone_with_their_outputs() {
    let trial = trial(flow!(|f, world| {
        f.child::<Square>("one", 2).undo(|s, output| release(s, world, output)).await?;
        let each = |s, at, output| release(s, world, (at, output));
        f.children::<Square>("many", 1, [3, 1 << 32, 4]).undo_each(each).await.unwrap_err();
        give_up()
    }));
    let undone = ["undo (1, None)", "undo (0, Some(9))", "undo Some(4)"];
    assert_eq!(effects_of(trial.with(|it| Square(it.lasting())))[3..], undone);
}

#[test]
fn undo_is_retried_and_continues_from_its_partial_result() {
    let mut run = trial(flow!(|f, world| {
        let undo = async |mut s: StepCx, _| {
            let part = s.resumed().await.unwrap_or(0);
            world.append(part).await?;
            s.checkpoint(&(part + 1)).await;
            if part < 2 { Err(Error::retry("busy")) } else { Ok(()) }
        };
        act(f, world, "a").retry(Retry::never()).undo(undo).await?;
        give_up()
    }))
    .start();
    assert_eq!(run.finish().unwrap_err(), "final");
    assert_eq!(run.effects(), ["a", "0", "1", "2"]);
}

#[test]
fn deploy_can_add_an_undo_to_a_finished_step() {
    async fn rest(f: &mut FlowCx) -> Result<u64> {
        f.sleep("rest", DAY).await?;
        give_up()
    }
    let old = flow!(|f, world| act(f, world, "a").await.and(rest(f).await));
    let new = flow!(|f, world| book(f, world, "a").await.and(rest(f).await));
    let mut run = trial(old).then_deploy(new).start();
    run.run_to("rest");
    run.deploy();
    run.finish().unwrap_err();
    assert_eq!(run.effects(), ["a", "undo \"a\""]);
}

#[test]
fn build_without_the_undo_parks_the_flow_and_resume_skips_nothing() {
    let old = flow!(|f, world| {
        book(f, world, "a").await?;
        book(f, world, "b").await?;
        f.sleep("rest", DAY).await.and(give_up())
    });
    let new = flow!(|f, world| {
        book(f, world, "a").await?;
        act(f, world, "b").await?;
        f.sleep("rest", DAY).await.and(give_up())
    });
    let mut run = trial(old).then_deploy(new).start();
    run.run_to("rest");
    run.deploy();
    let error = run.finish().unwrap_err();
    assert!(error.contains("\"b\" must be undone"), "{error}");
    run.resume();
    assert_eq!(run.finish().unwrap_err(), error);
    run.roll_back();
    assert_eq!(run.finish().unwrap_err(), "final");
    assert_eq!(run.effects(), ["a", "b", "undo \"b\"", "undo \"a\""]);
}

#[test]
fn loop_that_collects_ids_grows_with_its_rounds_and_undoes_each_with_its_value() {
    let mut run = trial(flow!(|f, world| {
        let rounds = f.repeat("rows", Vec::new()).run(async |mut f, mut ids: Vec<String>| {
            let count = ids.len();
            if count == 120 {
                return f.sleep("rest", DAY).await.and(give_up()).map(Break);
            }
            if count % 7 != 3 {
                let undo = async |_, _| {
                    sleep(SECOND).await;
                    world.append(count).await
                };
                f.step("hold", async |_| Ok(())).undo(undo).await?;
            }
            let hash = |part: usize| xxhash_rust::xxh3::xxh3_128(&(count * 8 + part).to_le_bytes());
            ids.push(String::from_iter((0..8).map(|part| format!("{:032x}", hash(part)))));
            Ok(Continue(ids))
        });
        rounds.await
    }))
    .start();
    let [half, whole] = ["rows#61/hold", "rows#121/rest"].map(|step| {
        run.run_to(step);
        run.checkpoint().unwrap().len()
    });
    assert!(whole < half * 2, "{half} bytes, and then {whole}");
    run.advance(DAY + 30 * SECOND);
    run.hand_over();
    assert_eq!(run.finish().unwrap_err(), "final");
    let undone = (0..120).rev().filter(|count| count % 7 != 3).map(|count| count.to_string());
    assert_eq!(run.effects(), Vec::from_iter(undone));
}

#[test]
fn undo_and_finish_leaves_nothing_booked_and_keeps_its_output_through_every_fault() {
    fn declined(releases: Body) -> Trial<Script> {
        Trial::new(move |effects| Script(effects, releases), ())
    }
    async fn order(f: &mut FlowCx, world: &Effects, releases: bool) -> Result<u64> {
        let undo = async |s: StepCx, _| match releases {
            true => world.undoing(s.step_key()).keyed(s.key(), "release").await,
            false => Ok(()),
        };
        act(f, world, "book").undo(undo).await?;
        f.undo_and_finish(7).await
    }
    let report = declined(|f, world| Box::pin(order(f, world, true))).assert_survives();
    assert_eq!(report.undisturbed.output, Ok(7));
    let failure = declined(|f, world| Box::pin(order(f, world, false))).check().unwrap_err();
    assert!(failure.case.is_none() && failure.problem.contains("is left"), "{failure}");
}

#[test]
fn undo_and_finish_needs_no_undo_and_allows_no_further_call() {
    assert_eq!(trial(flow!(|f, _| f.undo_and_finish(7).await)).start().finish(), Ok(7));
    let mut run = trial(flow!(|f, world| {
        f.undo_and_finish(7).await?;
        acts(f, world, &["ship"]).await
    }))
    .start();
    assert!(run.finish().unwrap_err().contains("after `undo_and_finish`"));
    assert!(run.effects().is_empty());
}
