//! `Task::run_timeout` counts from the first step, on whichever nodes the run continues.

use tokio::time::sleep;

use super::*;
use crate::task::{Run, RunCx, Running};

const LIMIT: Duration = Duration::from_secs(600);

/// Makes `steps` steps, and hangs in the next.
fn hanging(steps: u64) -> Script {
    let script = Script::new(move |_, _, at| {
        Box::pin(async move {
            at.n += 1;
            if at.n > steps { std::future::pending().await } else { Ok(Step::More) }
        })
    });
    Script { run_timeout: Some(LIMIT), ..script }
}

/// Starts a run that was enqueued a day ago.
fn start_enqueued(world: &mut World, kind: &str) {
    let mut spec = spec(kind, "x");
    let enqueued = world.clock.wall_ms() - 86_400_000;
    spec.run.uuid = uuid::Builder::from_unix_timestamp_millis(enqueued, &[0; 10]).into_uuid();
    world.runner.start(fresh(spec));
}

async fn assert_times_out(world: &mut World) {
    let outcome = world.outcome().await;
    let is_timeout = matches!(&outcome, Outcome::Failed(why) if why.contains("the run timed out"));
    assert!(is_timeout, "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn run_timeout_ignores_the_queue_and_counts_through_a_crash() {
    for steps in [0, 1] {
        let (mut world, started) = (World::new(hanging(steps)), Instant::now());
        start_enqueued(&mut world, Script::KIND);
        let (header, state, _) = world.commit().await;
        assert_eq!(header.position.seq, steps);
        sleep(LIMIT / 4).await;
        world.runner.cancel_all().await;
        sleep(LIMIT / 4).await;
        world.resume(2, header, state);
        assert_times_out(&mut world).await;
        assert_eq!(started.elapsed(), LIMIT);
    }
}

#[tokio::test(start_paused = true)]
async fn checkpoint_of_an_older_release_counts_from_the_id_of_the_run() {
    let (mut world, started) = (World::new(hanging(1)), Instant::now());
    start_enqueued(&mut world, Script::KIND);
    let (header, state, _) = world.commit().await;
    world.runner.cancel_all().await;
    let copied = Header { start: None, ..header.clone() };
    assert_eq!(copied, header, "the same checkpoint");
    world.resume(2, copied, state);
    assert_times_out(&mut world).await;
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn restarted_clock_continues_after_gossip_has_forgotten_the_retry() {
    let mut world = World::new(hanging(1));
    world.start("x");
    let (header, state, _) = world.commit().await;
    assert_times_out(&mut world).await;
    let past = Past::after_retry();
    world.runner.start(Launch { past, ..resumed(2, header, state) });
    let (header, state, _) = world.commit().await;
    world.runner.cancel_all().await;
    sleep(LIMIT / 2).await;
    world.resume(3, header, state);
    let resumed = Instant::now();
    assert_times_out(&mut world).await;
    assert!(resumed.elapsed().abs_diff(LIMIT / 2) < Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn commit_of_the_start_does_not_delay_that_of_the_first_step() {
    let script = Script::new(|_, _, _| {
        Box::pin(async {
            sleep(ms(10)).await;
            Ok(Step::More)
        })
    });
    let mut world = World::new(Script { run_timeout: Some(LIMIT), ..script });
    world.start("x");
    assert_eq!(world.commit().await.0.position.seq, 0);
    assert_eq!(world.commit().await.0.position.seq, 1);
}

/// Older releases decode the state from before the first step like any other.
#[tokio::test(start_paused = true)]
async fn run_without_a_checkpoint_commits_its_start_with_a_readable_state() {
    struct Hangs;

    impl Run for Hangs {
        const KIND: &'static str = "hangs";
        type Args = String;
        type State = Count;
        type Output = ();

        async fn run(&self, _: &mut RunCx<Count>, _: &String) -> Result<()> {
            std::future::pending().await
        }

        fn run_timeout(&self) -> Option<Duration> {
            Some(LIMIT)
        }
    }

    let mut world = World::new(Running(Hangs));
    start_enqueued(&mut world, Hangs::KIND);
    let (header, state, _) = world.commit().await;
    assert_eq!(header.start.unwrap().unix_ms, world.clock.wall_ms());
    assert_eq!(count(&state), Count::default());
}
