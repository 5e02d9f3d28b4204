//! Waits in `Cx::idle`.

use std::future::pending;

use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use super::*;
use crate::error::Error;
use crate::rules::controls::{ControlChange, Controls, Target};
use crate::task::{Run, RunCx, Running};

const HOUR: Duration = Duration::from_secs(3600);
const GRACE: Duration = Duration::from_secs(10);

/// Reads one input for each permit. Its args say what it does after `None`.
#[derive(Clone)]
struct Consumer {
    feed: Arc<Semaphore>,
    log: Log<String>,
}

impl Consumer {
    fn new(inputs: usize) -> Self {
        Self { feed: Arc::new(Semaphore::new(inputs)), log: Log::new() }
    }
}

impl Run for Consumer {
    const KIND: &'static str = "consumer";
    type Args = String;
    type State = u64;
    type Output = ();

    async fn run(&self, cx: &mut RunCx<u64>, then: &String) -> Result<()> {
        let mut offset = cx.state()?;
        self.log.push(format!("from {offset}, attempt {}", cx.attempt()));
        loop {
            if let Some(input) = cx.idle(self.feed.acquire()).await {
                input?.forget();
                offset += 1;
            } else if then == "ignores" {
                continue;
            } else {
                sleep(ms(5)).await;
                self.log.push("goodbye".into());
                match then.as_str() {
                    "returns" => return Ok(()),
                    "fails" => return Err(Error::fatal("the feed has closed")),
                    _ => {}
                }
            }
            cx.checkpoint(&offset).await?;
        }
    }

    fn timeout(&self) -> Option<Duration> {
        Some(ms(5_000))
    }
}

fn consuming(consumer: &Consumer, then: &str) -> (World, watch::Sender<Arc<Controls>>) {
    let controls = watch::Sender::new(Arc::default());
    let mut world =
        World::with(Running(consumer.clone()), |config| config.controls = controls.subscribe());
    world.runner.start(fresh(spec(Consumer::KIND, then)));
    (world, controls)
}

#[tokio::test(start_paused = true)]
async fn a_quiet_run_commits_its_last_checkpoint_and_does_not_time_out() {
    let consumer = Consumer::new(3);
    let (mut world, _controls) = consuming(&consumer, "returns");
    assert_eq!(world.commit().await.1[..], [1]);
    assert_eq!(world.commit().await.1[..], [3]);
    assert!(world.clock.0.elapsed() < ms(1_200));
    world.quiet(HOUR).await;
    assert_eq!(consumer.log.all(), ["from 0, attempt 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_run_stops_at_once_and_never_ends_whatever_follows_its_goodbye() {
    for then in ["returns", "fails", "checkpoints"] {
        for how in [Stop::WhenSlotFree, Stop::AtStepEnd { grace: GRACE }] {
            let consumer = Consumer::new(3);
            let (mut world, _controls) = consuming(&consumer, then);
            sleep(HOUR).await;
            let began = Instant::now();
            world.runner.stop(&name(then), how);
            let (last, was_interrupted) = world.sealed().await;
            assert_eq!((&last.unwrap().1[..], was_interrupted), (&[3][..], false), "{then}");
            assert!(began.elapsed() < ms(50), "{then}");
            assert_eq!(consumer.log.all(), ["from 0, attempt 1", "goodbye"], "{then}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_ignores_none_is_dropped_after_a_second() {
    let (mut world, _controls) = consuming(&Consumer::new(3), "ignores");
    sleep(HOUR).await;
    let began = Instant::now();
    world.stop("ignores", GRACE);
    assert_eq!(world.sealed().await.0.unwrap().1[..], [3]);
    assert!(began.elapsed() < ms(1_100));
}

#[tokio::test(start_paused = true)]
async fn a_run_says_goodbye_at_a_pause_of_its_kind_and_starts_again_afterwards() {
    for then in ["returns", "fails", "checkpoints"] {
        let consumer = Consumer::new(3);
        let (_world, controls) = consuming(&consumer, then);
        sleep(HOUR).await;
        let mut paused = Controls::default();
        let kind = Target::Kind(Kind::new(Consumer::KIND).unwrap());
        paused.apply(ControlChange::Pause(kind, String::new()), 0);
        controls.send_replace(Arc::new(paused));
        sleep(ms(50)).await;
        consumer.feed.add_permits(1);
        sleep(HOUR).await;
        assert_eq!(consumer.log.all(), ["from 0, attempt 1", "goodbye"], "{then}");
        assert_eq!(consumer.feed.available_permits(), 1, "{then}");
        controls.send_replace(Arc::default());
        sleep(ms(50)).await;
        assert_eq!(consumer.log.all()[2..], ["from 3, attempt 1"], "{then}");
        assert_eq!(consumer.feed.available_permits(), 0, "{then}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_keeps_the_state_of_the_step_that_got_none_in_a_select() {
    let mut world = World::new(Script::new(|cx, _, state| {
        Box::pin(async move {
            loop {
                tokio::select! {
                    None = cx.idle(pending::<()>()) => break,
                    () = sleep(ms(1_000)) => state.ballast.push('.'),
                }
            }
            state.n += 1;
            Ok(Step::More)
        })
    }));
    world.start("a");
    sleep(ms(3_500)).await;
    world.runner.stop(&name("a"), Stop::WhenSlotFree);
    let (last, was_interrupted) = world.sealed().await;
    assert_eq!(count(&last.unwrap().1), Count { n: 1, ballast: "...".into() });
    assert!(!was_interrupted && world.clock.0.elapsed() < ms(3_550));
}

#[tokio::test(start_paused = true)]
async fn lazy_steps_before_a_quiet_hour_are_committed() {
    // The task first calls `idle` before or after the steps that it would not encode.
    for first_idle in [0, 5] {
        let script = Script::new(move |cx, _, state| {
            Box::pin(async move {
                state.ballast = "x".repeat(2 * crate::task::SMALL);
                let is_quiet = state.n == 5;
                let input = async {
                    if is_quiet {
                        pending::<()>().await;
                    }
                };
                if state.n < first_idle || cx.idle(input).await.is_some() {
                    state.n += 1;
                }
                Ok(Step::More)
            })
        });
        let mut world = World::new(script.lazy());
        world.start("a");
        assert_eq!(count(&world.commit().await.1).n, 1);
        assert_eq!(count(&world.commit().await.1).n, 5);
        world.quiet(HOUR).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_timeout_still_limits_the_work_after_the_input() {
    let mut script = Script::new(|cx, _, _| {
        Box::pin(async move {
            cx.idle(sleep(ms(60_000))).await;
            pending().await
        })
    });
    (script.timeout, script.retry) = (Some(ms(700)), Retry::default().attempts(1));
    let mut world = World::new(script);
    world.start("a");
    assert!(matches!(world.outcome().await, Outcome::Failed(text) if text.contains("timed out")));
    assert!((ms(60_700)..ms(60_750)).contains(&world.clock.0.elapsed()));
}
