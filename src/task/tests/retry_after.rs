//! `Error::retry_after`: the same step again, later, without spending an attempt.

use super::*;
use crate::error::Error;

/// A task with one attempt, whose first step asks `times` times for `delay`. Logs each try.
fn postponing(delay: Duration, times: usize) -> (Script, Log<(Instant, u32, u64, u64)>) {
    let tries = Log::new();
    let log = tries.clone();
    let script = Script::new(move |cx, _, at| {
        log.push((Instant::now(), cx.attempt(), at.n, cx.turn().seq));
        at.n += 1;
        let is_over = log.len() > times;
        let result = if is_over { Ok(Step::Done(at.n)) } else { Err(Error::retry_after(delay)) };
        Box::pin(async move { result })
    });
    (Script { retry: Retry::never(), ..script }, tries)
}

#[tokio::test(start_paused = true)]
async fn retry_after_keeps_the_step_and_spends_no_attempt() {
    for (delay, waited) in [(ms(7000), ms(7000)), (Duration::ZERO, ms(100))] {
        let (script, tries) = postponing(delay, 50);
        let mut world = World::new(script);
        world.start("x");
        assert!(matches!(world.outcome().await, Outcome::Done(_)));
        let tries = tries.all();
        assert_eq!(tries.len(), 51);
        for pair in tries.windows(2) {
            let (at, attempt, state, step) = &pair[1];
            assert_eq!((*at - pair[0].0, *attempt, *state, *step), (waited, 1, 0, 0));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn endless_retry_after_yields_to_a_stop_and_to_a_drain() {
    for how in [Stop::WhenSlotFree, Stop::AtStepEnd { grace: ms(60_000) }] {
        let (script, tries) = postponing(Duration::MAX, 1);
        let mut world = World::new(script);
        world.start("x");
        tokio::time::sleep(ms(600_000)).await;
        let told = Instant::now();
        world.runner.stop(&name("x"), how);
        assert!(!world.sealed().await.1, "no step was interrupted");
        assert_eq!((told.elapsed(), tries.len()), (Duration::ZERO, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn run_timeout_ends_retry_after() {
    for delay in [ms(700), Duration::MAX] {
        let (script, _) = postponing(delay, usize::MAX);
        let mut world = World::new(Script { run_timeout: Some(ms(5000)), ..script });
        let started = Instant::now();
        world.start("x");
        let outcome = world.outcome().await;
        assert!(matches!(&outcome, Outcome::Failed(why) if why.contains("the run timed out")));
        assert_eq!(started.elapsed(), ms(5000));
    }
}

/// A lazily encoded state is not kept after every step, so the first `retry_after` repeats earlier steps.
#[tokio::test(start_paused = true)]
async fn retry_after_with_a_lazy_state_repeats_earlier_steps_only_once() {
    let steps = Log::new();
    let log = steps.clone();
    let mut world = World::new(
        Script::new(move |_, _, at| {
            log.push(at.n);
            (at.n, at.ballast) = (at.n + 1, "x".repeat(8 << 10));
            let result = match (at.n, log.len()) {
                (..5, _) => Ok(Step::More),
                (_, ..12) => Err(Error::retry_after(ms(5000))),
                _ => Ok(Step::Done(0)),
            };
            Box::pin(async move { result })
        })
        .lazy(),
    );
    world.start("x");
    world.outcome().await;
    assert_eq!(steps.all(), [0, 1, 2, 3, 4, 1, 2, 3, 4, 4, 4, 4]);
}
