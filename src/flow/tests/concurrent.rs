//! Joins, and the attempts of items.

use super::*;

const THREE: fn() -> Retry = || Retry::default().attempts(3).delays(SECOND, SECOND);

/// The item 5 always fails.
async fn send(s: StepCx, world: &Effects, item: u64) -> Result<u64> {
    sleep(SECOND / 10).await;
    if item == 5 {
        world.append(format!("attempt {}", s.attempt())).await?;
        return Err(Error::retry("bounced"));
    }
    Ok(item)
}

const ATTEMPTS: [&str; 3] = ["attempt 1", "attempt 2", "attempt 3"];

#[test]
fn bad_item_has_its_own_attempts_through_moves_and_again_after_a_retry() {
    let trial = |count: Build| trial(count).expect_failure();
    let few = flow!(|f, world| {
        f.all("send", 2, 3..8, |s, it| send(s, world, it)).retry(THREE()).await.map(|_| 0)
    });
    trial(few).skip(|fault| fault != Fault::Handover).assert_survives();
    let many = flow!(|f, world| {
        f.all("send", 8, 0..400, |s, it| send(s, world, it)).retry(THREE()).await.map(|_| 0)
    });
    let mut run = trial(many).start();
    let error = "step \"send\": item \"5\": gave up after attempt 3: bounced";
    assert_eq!(run.finish().unwrap_err(), error);
    assert_eq!((run.effects(), run.steps()[0].attempts), (ATTEMPTS.map(String::from).to_vec(), 3));
    run.retry();
    assert_eq!(run.finish().unwrap_err(), error);
    assert_eq!(run.effects()[3..], ATTEMPTS);
}

#[test]
fn failures_of_different_items_do_not_add_up() {
    let mut run = trial(flow!(|f, _| {
        let busy_twice = async |s: StepCx, item: u64| {
            if s.attempt() < 3 { Err(Error::retry("busy")) } else { Ok(item) }
        };
        Ok(f.all("items", 2, 0..10, busy_twice).retry(THREE()).await?.iter().sum())
    }))
    .start();
    assert_eq!(run.finish(), Ok(45));
}

#[test]
fn requested_delays_of_an_item_use_no_attempt() {
    let mut run = trial(flow!(|f, _| {
        let start = f.step("now", async |s| Ok(s.now())).await?;
        let later = async |s: StepCx, item: u64| match s.now() < start + 10 * SECOND {
            true => Err(Error::retry_after(SECOND)),
            false => Ok(item + u64::from(s.attempt())),
        };
        Ok(f.all("items", 2, [10], later).retry(Retry::never()).await?[0])
    }))
    .start();
    assert_eq!(run.finish(), Ok(11));
}

#[test]
#[ignore = "slow"]
fn all_results_continues_past_failures_and_timeouts() {
    let trial = trial(flow!(|f, _| {
        let work = async |_, item: u64| match item {
            1 => Err(Error::fatal("no")),
            2 => std::future::pending().await,
            _ => Ok(item),
        };
        let results = f.all_results("items", 2, 1..5, work).timeout(SECOND).retry(THREE()).await?;
        f.sleep("rest", DAY).await?;
        let errors = results[..2].iter().map(|it| it.clone().map_err(|it| (it.step, it.kind)));
        let failed = [("items/1", StepErrorKind::Failed), ("items/2", StepErrorKind::TimedOut)];
        assert!(errors.eq(failed.map(|(step, kind)| Err((step.to_owned(), kind)))));
        Ok(results.into_iter().flatten().sum())
    }));
    assert_eq!(trial.assert_survives().undisturbed.output, Ok(7));
}

#[test]
fn children_results_continues_past_a_failed_child() {
    let trial = trial(flow!(|f, _| {
        let results = f.children_results::<Square>("squares", 1, [2, 1 << 32, 3]).await?;
        assert_eq!(results[1].as_ref().unwrap_err().step, "squares/1");
        Ok(results.into_iter().flatten().sum())
    }));
    assert_eq!(trial.with(Square).start().finish(), Ok(13));
}

#[test]
#[ignore = "slow"]
fn join_runs_its_calls_at_once_and_retries_one_while_another_runs() {
    let trial = || {
        trial(flow!(|f, world| {
            let calls = f.join(|f| {
                let slow = f.step("slow", async |s| {
                    sleep(10 * SECOND).await;
                    world.keyed(s.key(), "slow").await.map(|()| "four".to_owned())
                });
                let flaky = f.step("flaky", async |s| match s.attempt() {
                    ..3 => Err(Error::retry("busy")),
                    _ => world.keyed(s.key(), "flaky").await.map(|()| 10),
                });
                (slow, flaky.retry(THREE().attempts(4)), f.child::<Square>("child", 3))
            });
            let (text, number, square) = calls.await?;
            acts(f, world, &["end"]).await?;
            Ok(text.len() as u64 + number + square)
        }))
        .with(Square)
    };
    let mut run = trial().start();
    assert_eq!((run.finish(), run.elapsed().as_secs()), (Ok(23), 10));
    assert_eq!(run.effects(), ["3", "flaky", "slow", "end"]);
    trial().judge(|run| run.output == Ok(23) && run.effects.len() == 4).assert_survives();
}

#[test]
fn handled_error_of_a_join_stays_and_ends_the_other_attempts() {
    let trial = trial(flow!(|f, world| {
        let both = f.join(|f| {
            let busy = f.step("busy", async |_| Err::<(), _>(Error::retry("busy")));
            (busy, f.step("fails", async |_| Err::<(), _>(Error::fatal("no"))))
        });
        assert_eq!(both.await.unwrap_err().to_string(), "step \"fails\": no");
        f.sleep("rest", DAY).await?;
        acts(f, world, &["end"]).await
    }));
    assert_eq!(trial.assert_survives().undisturbed.effects, ["end"]);
}

#[test]
fn deploy_can_put_consecutive_steps_into_a_join() {
    let joined = flow!(|f, world| {
        let both = f.join(|f| {
            let step = |name| f.step(name, move |s| world.keyed(s.key(), name));
            (step("a"), step("b"))
        });
        both.await?;
        acts(f, world, &["c"]).await
    });
    first_build().then_deploy(joined).may_park_in_rollback().assert_survives();
}

#[test]
fn added_step_of_a_join_continues_after_a_failed_attempt() {
    let mut run = trial(flow!(|f, _| {
        let both = f.join(|f| {
            let new = f.step("new", async |s| match s.attempt() {
                ..2 => Err(Error::retry("busy")),
                _ => Ok(10_u64),
            });
            (new.added(), f.step("old", async |_| Ok(1_u64)))
        });
        let (new, old) = both.await?;
        Ok(new.unwrap_or(0) + old)
    }))
    .start();
    assert_eq!(run.finish(), Ok(11));
}

#[test]
fn step_of_a_join_runs_at_most_once_and_a_handover_does_not_skip_it() {
    let trial = || {
        trial(flow!(|f, world| {
            let both = f.join(|f| {
                let once = f.step("once", |_| world.append("once")).at_most_once();
                (once, f.step("other", async |_| Ok(())))
            });
            Ok(both.await.is_ok().into())
        }))
    };
    trial().skip(|fault| fault != Fault::Handover).assert_survives();
    let is_right = |run: &crate::testing::Outcome<u64>| {
        matches!((run.effects.len(), &run.output), (1, Ok(_)) | (0, Ok(0)))
    };
    trial().with_store().judge(is_right).assert_survives();
}

#[test]
fn join_with_one_name_twice_is_parked() {
    let mut run = trial(flow!(|f, _| {
        f.join(|f| (f.step("a", async |_| Ok(1)), f.step("a", async |_| Ok(2))))
            .await
            .map(|it| it.0)
    }))
    .start();
    assert!(run.finish().unwrap_err().contains("uses the name \"a\" twice"));
}

#[test]
fn a_siblings_checkpoint_saves_no_event_of_a_step_that_is_repeated() {
    async fn talk(s: StepCx, item: u32) -> Result<u64> {
        s.emit(&(item * 10))?;
        sleep(SECOND * 2 * item).await;
        s.emit(&(item * 10 + 1))?;
        if item == 2 && s.attempt() == 1 { Err(Error::retry("busy")) } else { Ok(0) }
    }
    let items: Build = flow!(|f, _| f.all("talk", 3, [3, 1, 2], talk).await.map(|_| 0));
    let joined: Build = flow!(|f, _| {
        let all = f.join(|f| {
            (f.step("c", |s| talk(s, 3)), f.step("a", |s| talk(s, 1)), f.step("b", |s| talk(s, 2)))
        });
        all.await.map(|_| 0)
    });
    for build in [items, joined] {
        assert_eq!(trial(build).assert_survives().undisturbed.events.len(), 6);
        let mut run = trial(build).start();
        let (mut saved, mut updates) = (run.subscribe_saved::<u32>(), Vec::new());
        for second in 0..30 {
            run.advance(SECOND);
            updates.extend(run.updates(&mut saved));
            if second == 2 || second == 7 {
                run.crash();
            }
        }
        let event = |update| match update {
            crate::events::Update::Event { event, .. } => event,
            other => panic!("{other:?}"),
        };
        let mut events = Vec::from_iter(updates.into_iter().map(event));
        events.sort_unstable();
        assert_eq!(events, [10, 11, 20, 21, 30, 31]);
    }
}
