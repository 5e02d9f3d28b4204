//! `Step::Wait` lasts as long as it says, wherever the task continues. A call ends a long wait.

use super::*;
use crate::error::Error;
use crate::rules::branch::Wait;

const HOUR: Duration = Duration::from_secs(3600);

/// Waits once for `length`, then ends. Logs when each step begins.
fn sleeper(length: Duration, ballast: usize) -> (Script, Log<Instant>) {
    let steps = Log::new();
    let log = steps.clone();
    let script = Script::new(move |_, _, at| {
        log.push(Instant::now());
        (at.n, at.ballast) = (at.n + 1, "x".repeat(ballast));
        let step = match at.n {
            // The first commit of a run passes the throttle at once.
            1 => Step::More,
            2 => Step::Wait(length),
            n => Step::Done(n),
        };
        Box::pin(async move { Ok(step) })
    });
    (script, steps)
}

/// Runs the task "a" for `time`, and returns the state that it leaves.
async fn stopped_after(world: &mut World, time: Duration) -> (Header, Bytes) {
    tokio::time::sleep(time).await;
    world.stop("a", ms(1_000));
    world.sealed().await.0.unwrap()
}

fn assert_about(time: Duration, expected: Duration) {
    assert!(time >= expected && time <= expected + ms(5), "{time:?} instead of {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn wait_keeps_its_length_through_moves() {
    // A lazy state is encoded only when it is committed, or when the task stops.
    for (length, ballast) in [(ms(60_000), 0), (ms(60_000), 100_000), (ms(1_500), 100_000)] {
        let (script, steps) = sleeper(length, ballast);
        let mut world = World::new(script.lazy());
        world.start("a");
        for epoch in 2..5 {
            let (header, state) = stopped_after(&mut world, ms(300)).await;
            tokio::time::sleep(ms(100)).await;
            world.resume(epoch, header, state);
        }
        assert!(matches!(world.outcome().await, Outcome::Done(_)));
        let steps = steps.all();
        assert_eq!(steps.len(), 3);
        assert_about(steps[2] - steps[1], length);
    }
}

#[tokio::test(start_paused = true)]
async fn wait_keeps_its_length_from_a_commit() {
    let (script, steps) = sleeper(ms(60_000), 100_000);
    let mut world = World::new(script);
    world.start("a");
    world.commit().await;
    let (header, state, _) = world.commit().await;
    world.runner.cancel_all().await;
    world.resume(2, header, state);
    world.outcome().await;
    assert_about(steps.all()[2] - steps.all()[1], ms(60_000));
}

#[tokio::test(start_paused = true)]
async fn resumed_wait_is_at_most_its_length_whatever_the_clocks_say() {
    let day = 86_400_000;
    for (written, expected) in [(day, ms(60_000)), (-day, ms(0)), (-20_000, ms(39_000))] {
        let (script, steps) = sleeper(ms(60_000), 0);
        let mut world = World::new(script);
        world.start("a");
        let (mut header, state) = stopped_after(&mut world, ms(1_000)).await;
        header.wall_ms = header.wall_ms.saturating_add_signed(written);
        let resumed = Instant::now();
        world.resume(2, header, state);
        world.outcome().await;
        assert_about(steps.all()[2] - resumed, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn endless_wait_ends_at_the_run_timeout_and_leaves_no_wait_for_a_retry() {
    let (script, steps) = sleeper(Duration::MAX, 0);
    let mut world = World::new(Script { run_timeout: Some(HOUR / 2), ..script });
    world.start("a");
    let (header, state) = stopped_after(&mut world, ms(5_000)).await;
    assert_eq!(
        header.wait,
        Some(Wait { ms: u64::MAX, reads_messages: false, failures: 0, is_backoff: false })
    );
    let wait = header.wait;
    world.resume(2, header, state);
    let Event::Ended { last_state: Some(last), .. } = world.last().await else { panic!() };
    assert_about(steps.all()[0].elapsed(), HOUR / 2);
    let (last, _) = crate::task::unpack_last(&last).unwrap().unwrap();
    assert_eq!((last.wait, last.ended_wait), (None, wait));
}

#[tokio::test(start_paused = true)]
async fn state_after_a_wait_carries_no_wait() {
    let mut world = World::new(Script::new(|_, _, at| {
        at.n += 1;
        let n = at.n;
        Box::pin(async move {
            tokio::time::sleep(ms(10)).await;
            Ok(if n == 1 { Step::Wait(ms(100)) } else { Step::More })
        })
    }));
    world.start("a");
    assert_eq!(stopped_after(&mut world, ms(500)).await.0.wait, None);
}

#[tokio::test(start_paused = true)]
async fn resumed_backoff_keeps_its_count_of_failures() {
    let attempts = Log::new();
    let log = attempts.clone();
    let mut world = World::new(Script::new(move |cx, _, at| {
        log.push(cx.attempt());
        at.n += 1;
        let result = if at.n == 1 { Ok(Step::Wait(HOUR / 2)) } else { Err(Error::fatal("no")) };
        Box::pin(async move { result })
    }));
    world.start("a");
    let (mut header, state) = stopped_after(&mut world, ms(10)).await;
    header.wait = header.wait.map(|wait| Wait { failures: 3, ..wait });
    world.resume(2, header, state);
    world.outcome().await;
    assert_eq!(attempts.all(), [1, 4]);
}

#[tokio::test(start_paused = true)]
async fn sleeper_with_an_unreadable_state_is_reported_at_once() {
    let mut world = World::new(sleeper(HOUR, 0).0);
    world.start("a");
    let (header, state) = stopped_after(&mut world, ms(10)).await;
    let resumed = Instant::now();
    world.resume(2, Header { state_version: 9, ..header }, state);
    assert!(matches!(world.last().await, Event::Stuck { why: Stuck::UnreadableState(_), .. }));
    assert_about(resumed.elapsed(), ms(0));
}

/// Answers one message in each step if `reads`, then waits. Logs each step's message.
fn actor(length: Duration, reads: fn(u64) -> bool) -> (World, Log<Option<u64>>) {
    let steps = Log::new();
    let log = steps.clone();
    let script = Script::new(move |cx, _, at| {
        let request = reads(at.n).then(|| cx.try_receive::<u64>()).flatten();
        log.push(request.as_ref().map(|request| request.message));
        request.into_iter().for_each(|request| request.answer_unsaved(()));
        at.n += 1;
        Box::pin(async move { Ok(Step::Wait(length)) })
    });
    let mut world = World::new(script);
    world.start("a");
    (world, steps)
}

#[tokio::test(start_paused = true)]
async fn calls_and_casts_end_a_long_wait_also_after_a_move() {
    let (mut world, steps) = actor(Wait::LONG, |_| true);
    tokio::time::sleep(ms(10)).await;
    world.post("a", 1, true);
    let (header, state) = stopped_after(&mut world, ms(10)).await;
    assert_eq!(steps.all(), [None, Some(1)]);

    world.resume(2, header, state);
    tokio::time::sleep(ms(5_000)).await;
    world.post("a", 2, false);
    world.post("a", 3, false);
    tokio::time::sleep(ms(10)).await;
    assert_eq!(steps.all()[2..], [Some(2), Some(3)]);
    world.post("a", 4, true);
    tokio::time::sleep(ms(10)).await;
    assert_eq!(steps.all()[2..], [Some(2), Some(3), Some(4)]);
}

#[tokio::test(start_paused = true)]
async fn call_ends_neither_a_short_wait_nor_the_wait_of_a_step_that_did_not_listen() {
    let always: fn(u64) -> bool = |_| true;
    for (length, reads) in [(Wait::LONG - ms(1), always), (ms(20_000), |n| n == 0)] {
        let (world, steps) = actor(length, reads);
        tokio::time::sleep(length + ms(10)).await;
        world.post("a", 1, true);
        tokio::time::sleep(length / 2).await;
        assert_eq!(steps.len(), 2);
    }
}
