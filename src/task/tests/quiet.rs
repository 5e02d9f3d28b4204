//! A few quick steps are saved in time, whatever the next step does and however large the state is.

use std::future::pending;
use std::sync::Barrier;

use super::*;
use crate::error::Error;
use crate::flow::{Flow, FlowCx};
use crate::task::{Run, RunCx, Running};

/// Sizes on both sides of each threshold, with the commit interval in milliseconds.
const SIZES: [(usize, u64); 4] = [(3000, 1000), (4200, 1000), (1_040_000, 1000), (1_049_000, 2000)];

/// Takes three quick steps, and then does what its name says.
fn burst(bytes: usize) -> Script {
    Script::new(move |cx, then, at| {
        Box::pin(async move {
            (at.n, at.ballast) = (at.n + 1, "x".repeat(bytes));
            match then.as_str() {
                _ if at.n <= 3 && cx.attempt() == 1 => return Ok(Step::More),
                _ if cx.attempt() > 1 => {}
                "receives" => drop(cx.receive::<u64>().await),
                "panics" => std::panic::resume_unwind(Box::new("boom")),
                "fails" => return Err(Error::retry("away")),
                "postpones" => return Err(Error::retry_after(ms(60_000))),
                _ => {}
            }
            pending().await
        })
    })
}

struct BurstRun(usize);

impl Run for BurstRun {
    const KIND: &'static str = Script::KIND;
    type Args = String;
    type State = Count;
    type Output = ();

    async fn run(&self, cx: &mut RunCx<Count>, _: &String) -> Result<()> {
        for n in 1..=3 {
            cx.checkpoint(&Count { n, ballast: "x".repeat(self.0) }).await?;
        }
        pending().await
    }
}

struct BurstFlow(usize);

impl Flow for BurstFlow {
    const KIND: &'static str = Script::KIND;
    type Args = String;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, _: &String) -> Result<()> {
        let bytes = self.0;
        f.step("upload", move |mut s| async move {
            for letter in ["x", "y", "z"] {
                s.checkpoint(&letter.repeat(bytes)).await;
            }
            pending::<Result<()>>().await
        })
        .await
    }
}

/// Starts a task, and returns the last state that it commits within an interval.
async fn saved(job: impl Job, task: &str, interval_ms: u64) -> Bytes {
    let (mut world, mut last) = (World::new(job), Bytes::new());
    world.start(task);
    let end = Instant::now() + ms(interval_ms + 10);
    while let Ok((header, state, _)) = tokio::time::timeout_at(end, world.commit()).await {
        world.runner.replicated(&header.name, header.position, 1, 1, true);
        last = state;
    }
    last
}

#[tokio::test(start_paused = true)]
async fn steps_before_a_wait_a_long_step_or_a_failure_are_committed_in_time() {
    for (bytes, interval) in SIZES {
        for then in ["receives", "uploads", "panics", "fails", "postpones"] {
            assert_eq!(count(&saved(burst(bytes), then, interval).await).n, 3, "{bytes} {then}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn last_checkpoint_of_a_quiet_run_or_flow_is_committed_in_time() {
    for (bytes, interval) in SIZES {
        assert_eq!(count(&saved(Running(BurstRun(bytes)), "a", interval).await).n, 3, "{bytes}");
        let journal = saved(BurstFlow(bytes), "a", interval).await;
        assert!(journal.windows(4).any(|part| part == b"zzzz"), "{bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn lazy_encoding_leaves_only_a_large_state_unsaved() {
    assert_eq!(count(&saved(burst(4000).lazy(), "receives", 20_000).await).n, 3);
    assert_eq!(count(&saved(burst(4200).lazy(), "receives", 20_000).await).n, 1);
}

#[tokio::test]
async fn steps_before_a_blocking_step_are_committed_once_and_only_under_a_permit() {
    const HOUR: Duration = Duration::from_secs(3600);
    let tasks = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    // A failed assertion must not wait for the blocked thread.
    let tasks = std::mem::ManuallyDrop::new(tasks.unwrap());
    let barrier = Arc::new(Barrier::new(2));
    let in_step = Arc::clone(&barrier);
    let script = Script::new(move |_, _, at| {
        at.n += 1;
        if at.n == 4 {
            in_step.wait();
            in_step.wait();
        }
        Box::pin(async { Ok(Step::More) })
    });
    let mut world = World::with(script, |config| {
        (config.handle, config.throttle.interval) = (tasks.handle().clone(), HOUR);
    });
    world.start("a");
    barrier.wait();
    assert_eq!(world.commit().await.0.position.seq, 1);
    for (hours, permit, commits) in [(0, 9, 0), (2, 1, 0), (3, 9, 1), (4, 9, 1)] {
        world.permit(HOUR * permit);
        world.runner.commit_overdue(world.clock.boot() + HOUR * hours);
        assert_eq!(world.events.len(), commits, "after {hours} hours");
    }
    let (header, state, _) = world.commit().await;
    assert_eq!(count(&state).n, 3);

    world.runner.reepoch(&name("a"), lease(2));
    world.stop("a", HOUR);
    barrier.wait();
    assert!(world.sealed().await.0.unwrap().0.descends_from(&header));
    std::mem::ManuallyDrop::into_inner(tasks).shutdown_background();
}
