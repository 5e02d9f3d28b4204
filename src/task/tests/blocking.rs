//! Code that does not return to its runtime is seen from outside of it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;

use tokio::runtime::{Builder, Runtime};

use super::*;

/// As often as a test looks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One task computes until it is released, the other waits.
fn computing(released: &Arc<AtomicBool>) -> Script {
    let released = Arc::clone(released);
    Script::new(move |_, args, _| {
        let released = Arc::clone(&released);
        Box::pin(async move {
            while args == "computes" && !released.load(Ordering::Relaxed) {
                sleep(ms(1));
            }
            tokio::time::sleep(ms(1)).await;
            Ok(Step::More)
        })
    })
}

fn runtime(threads: usize) -> Runtime {
    Builder::new_multi_thread().worker_threads(threads).enable_all().build().unwrap()
}

/// What is seen after so many looks: the names of those that block, and for how many looks nothing has run.
fn looked(world: &mut World, looks: u32) -> (Vec<(String, bool)>, u32) {
    let mut seen = (vec![], 0);
    for _ in 0..looks {
        sleep(POLL_INTERVAL);
        let (blocking, still) = world.runner.look();
        let names = blocking.into_iter().map(|it| (it.name.as_str().to_owned(), it.overdue));
        seen = (names.collect(), still);
    }
    seen
}

/// Looks `looks` times, and then until `holds` accepts the names that block and the number of looks
/// without progress. A busy machine may run the runtime's threads late.
fn until_seen(world: &mut World, looks: u32, holds: impl Fn(&[(String, bool)], u32) -> bool) {
    let mut seen = looked(world, looks);
    for _ in 0..1_000 {
        if holds(&seen.0, seen.1) {
            return;
        }
        seen = looked(world, 1);
    }
    panic!("last seen: {seen:?}");
}

#[test]
fn a_step_that_never_awaits_is_seen_and_is_overdue_after_its_grace() {
    let (runtime, released) = (runtime(2), Arc::default());
    let _inside = runtime.enter();
    let mut world = World::new(computing(&released));
    world.start("computes");
    world.start("waits");
    // One thread is left, so the runtime makes progress.
    until_seen(&mut world, 10, |blocking, still| {
        blocking == [("computes".to_owned(), false)] && still < 5
    });
    world.stop("computes", POLL_INTERVAL);
    world.stop("waits", POLL_INTERVAL);
    until_seen(&mut world, 5, |blocking, _| blocking == [("computes".to_owned(), true)]);
    released.store(true, Ordering::Relaxed);
    runtime.block_on(async {
        while world.runner.running() > 0 {
            tokio::task::yield_now().await;
        }
    });
    assert_eq!(looked(&mut world, 2).0, []);
}

#[test]
fn a_runtime_without_a_free_thread_stands_still_until_one_is_free() {
    let (runtime, released) = (runtime(1), Arc::default());
    let _inside = runtime.enter();
    let mut world = World::new(computing(&released));
    world.start("waits");
    until_seen(&mut world, 10, |_, still| still < 5);
    world.start("computes");
    until_seen(&mut world, 20, |_, still| still >= 10);
    released.store(true, Ordering::Relaxed);
    until_seen(&mut world, 10, |_, still| still < 5);
}

/// Many short tasks are as long in the way of a new one as one that blocks.
#[test]
fn a_runtime_that_works_through_a_long_queue_does_not_stand_still() {
    let runtime = runtime(1);
    let _inside = runtime.enter();
    let mut world = World::new(computing(&Arc::default()));
    looked(&mut world, 2);
    for _ in 0..6_000 {
        runtime.spawn(async { sleep(ms(1)) });
    }
    // The last answer may be from before they came.
    looked(&mut world, 3);
    let works = (0..100).any(|_| looked(&mut world, 1).1 == 0);
    assert!(works && runtime.metrics().global_queue_depth() > 0, "it is still at it");
    runtime.shutdown_background();
}

#[tokio::test(start_paused = true)]
async fn the_work_that_is_lost_with_an_interrupted_step_is_how_long_it_had_run() {
    let mut world = World::new(Script::new(|_, _, at| {
        Box::pin(async move {
            at.n += 1;
            let hangs = at.n == 4;
            tokio::time::sleep(if hangs { ms(60_000) } else { ms(100) }).await;
            Ok(Step::More)
        })
    }));
    world.start("a");
    tokio::time::sleep(ms(1_000)).await;
    world.stop("a", ms(500));
    let Event::Stopped { lost_work: lost, .. } = world.last().await else { panic!("it stops") };
    let lost = lost.expect("a step was cut off");
    assert!((ms(1_190)..ms(1_210)).contains(&lost), "{lost:?}");
}
