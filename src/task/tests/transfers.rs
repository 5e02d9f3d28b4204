//! Many tasks leave at once: who gets a transfer slot, and what the others do meanwhile (Rule 18).

use super::*;
use crate::error::Error;
use crate::rules::overload::Admission;
use crate::rules::window;

/// When each step ended, by task.
type Ends = Log<(String, Instant)>;

/// A task named `HOW-MILLIS-WINDOW_BYTES-…` has steps of MILLIS and a state of BYTES.
fn world(slots: usize) -> (World, Ends) {
    let ends = Ends::new();
    let log = ends.clone();
    let script = Script::new(move |cx, name, at| {
        let log = log.clone();
        Box::pin(async move {
            let parts: Vec<_> = name.split('-').collect();
            let length = ms(parts[1].parse().unwrap());
            let (mut step, work) = (Ok(Step::More), tokio::time::sleep(length));
            match parts[0] {
                "sleeps" => step = Ok(Step::Wait(length)),
                "fails" => step = Err(Error::retry("refused")),
                "receives" => drop(timeout(length, cx.receive::<u64>()).await),
                "lingers" => {
                    cx.leaving().await;
                    tokio::time::sleep(length).await;
                }
                "yields" if cx.stopping().is_cancelled() => step = Err(Error::moved()),
                "varies" if at.n % 5 != 0 => tokio::time::sleep(ms(10)).await,
                _ => work.await,
            }
            at.n += 1;
            at.ballast = "x".repeat(parts[2].parse().unwrap());
            log.push((name.clone(), Instant::now()));
            step
        })
    });
    (World::with(script, |config| config.slots = slots), ends)
}

impl World {
    /// Lets time pass, and takes the commits.
    async fn pass(&mut self, time: Duration) {
        if let Ok(event) = timeout(time, self.last()).await {
            panic!("expected no task to stop: {event:?}");
        }
    }

    /// Runs the tasks for a while; then they all get a target, in a drain of 25 s.
    async fn drain_after(&mut self, time: Duration, names: &[impl AsRef<str>]) {
        names.iter().for_each(|task| self.start(task.as_ref()));
        self.pass(time).await;
        self.runner.draining(Some(self.clock.boot() + ms(25_000)));
        names.iter().for_each(|task| self.runner.stop(&name(task.as_ref()), Stop::WhenSlotFree));
    }

    /// Has a task take the only slot, and keep it.
    async fn block(&mut self) -> Name {
        self.start("works-1-0");
        self.runner.stop(&name("works-1-0"), Stop::WhenSlotFree);
        self.stopped().await
    }

    async fn stopped(&mut self) -> Name {
        match self.last().await {
            Event::Stopped { name, lost_work: None, .. } => name,
            other => panic!("expected a stop at a boundary: {other:?}"),
        }
    }

    /// Transfers one task in each millisecond. Returns the longest gap.
    async fn transfer(&mut self, tasks: usize, ends: &Ends) -> Duration {
        let mut left = std::collections::BTreeMap::new();
        for _ in 0..tasks {
            let task = self.stopped().await;
            tokio::time::sleep(ms(1)).await;
            self.runner.free_slot(&task);
            left.insert(task.to_string(), Instant::now());
        }
        let last: std::collections::BTreeMap<_, _> = ends.all().into_iter().collect();
        left.iter().map(|(task, left)| *left - last[task]).max().unwrap()
    }
}

fn many(count: usize, prefix: &str) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}-{number}")).collect()
}

fn steps(ends: &Ends, task: &str) -> usize {
    ends.all().iter().filter(|(name, _)| name == task).count()
}

#[tokio::test(start_paused = true)]
async fn tasks_whose_steps_end_together_step_on_instead_of_queueing() {
    for (step, tasks) in [(100, 500), (1_000, 150), (3_000, 60)] {
        let (mut world, ends) = world(window::DEFAULT_TRANSFERS);
        world.drain_after(ms(step + 50), &many(tasks, &format!("works-{step}-0"))).await;
        let gap = world.transfer(tasks, &ends).await;
        assert!(gap <= ms(20), "{gap:?} with steps of {step} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn tasks_that_wait_for_messages_keep_waiting_until_their_turn() {
    let (mut world, ends) = world(window::DEFAULT_TRANSFERS);
    world.drain_after(ms(50), &many(1_000, "receives-3600000-0")).await;
    let began = Instant::now();
    let gap = world.transfer(1_000, &ends).await;
    assert!(gap <= ms(20), "{gap:?}");
    assert!(began.elapsed() <= ms(1_100), "{:?}", began.elapsed());
    assert_eq!(ends.len(), 1_000, "each step ended once");
}

#[tokio::test(start_paused = true)]
async fn step_that_may_outlast_half_the_budget_is_not_begun() {
    let (mut world, ends) = world(1);
    let blocker = world.block().await;
    // The last step of the second is short, and its first one was long.
    let tasks = ["works-3000-0", "varies-13000-0", "works-10-0"];
    world.drain_after(ms(13_015), &tasks).await;
    let (began, before) = (Instant::now(), steps(&ends, tasks[1]));
    world.pass(ms(24_000)).await;
    let last = |task| ends.all().iter().rfind(|(name, _)| name == task).unwrap().1 - began;
    assert!((ms(9_500)..=ms(12_500)).contains(&last(tasks[0])), "{:?}", last(tasks[0]));
    assert_eq!(steps(&ends, tasks[1]), before + 1);
    assert!(last(tasks[2]) > ms(23_900), "short steps go on");
    world.runner.free_slot(&blocker);
    assert_eq!(world.stopped().await.as_str(), tasks[1], "it has stalled for longest");
}

#[tokio::test(start_paused = true)]
async fn task_that_sleeps_wakes_on_time_while_it_waits_for_a_slot() {
    let (mut world, ends) = world(1);
    let blocker = world.block().await;
    world.drain_after(ms(20), &["sleeps-500-0"]).await;
    world.pass(ms(2_100)).await;
    assert_eq!(steps(&ends, "sleeps-500-0"), 5);
    world.runner.free_slot(&blocker);
    timeout(ms(1), world.stopped()).await.expect("it leaves in its sleep");
}

#[tokio::test(start_paused = true)]
async fn step_that_failed_or_gave_up_for_the_drain_is_not_repeated_without_a_slot() {
    for task in ["fails-0-0", "yields-10-0"] {
        let (mut world, ends) = world(1);
        world.block().await;
        world.drain_after(ms(15), &[task]).await;
        let before = steps(&ends, task);
        world.pass(ms(5_000)).await;
        assert!(steps(&ends, task) <= before + 2, "{task}");
    }
}

#[tokio::test(start_paused = true)]
async fn steps_that_are_slow_to_end_after_leaving_keep_no_slot() {
    let (mut world, ends) = world(1);
    world.drain_after(ms(5), &many(20, "lingers-20000-0")).await;
    let began = Instant::now();
    world.transfer(20, &ends).await;
    assert!(began.elapsed() <= ms(20_300), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn leaving_returns_without_a_slot_after_half_the_budget_or_on_a_hurry() {
    for is_hurried in [false, true] {
        let (mut world, ends) = world(1);
        world.block().await;
        let task = "receives-3600000-0";
        world.drain_after(ms(5), &[task]).await;
        world.pass(ms(12_400)).await;
        assert_eq!(steps(&ends, task), 0);
        if is_hurried {
            world.stop(task, ms(10));
            world.stopped().await;
        } else {
            world.pass(ms(200)).await;
        }
        assert_eq!(steps(&ends, task), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn large_states_among_small_ones_are_bounded_by_bytes_and_do_not_starve() {
    const LARGE: usize = 6 << 20;
    for how in ["works-900", "receives-900"] {
        let (mut world, _) = world(window::DEFAULT_TRANSFERS);
        let mut tasks = many(6, &format!("{how}-{LARGE}"));
        tasks.extend(many(100, "works-100-0"));
        world.drain_after(ms(950), &tasks).await;
        let began = Instant::now();
        while world.runner.running() > 0 {
            let mut stopped = vec![world.stopped().await];
            while let Ok(next) = timeout(ms(20), world.stopped()).await {
                stopped.push(next);
            }
            let large = stopped.iter().filter(|task| task.as_str().starts_with(how)).count();
            assert!(large * LARGE < window::WINDOW_BYTES + LARGE, "{large} at once");
            stopped.iter().for_each(|task| world.runner.free_slot(task));
        }
        assert!(began.elapsed() < ms(3_000), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn delayed_steps_wait_and_their_tasks_still_commit_and_move() {
    let (mut world, ends) = world(window::DEFAULT_TRANSFERS);
    let tasks = ["works-100-0", "works-100-8000"];
    tasks.iter().for_each(|task| world.start(task));
    world.pass(ms(450)).await;
    world.runner.step_gate().admit(Admission::None);
    for _ in tasks {
        let event = timeout(ms(1_000), world.events.recv()).await.unwrap().unwrap();
        assert!(matches!(event, Event::Committed { header, .. } if header.position.seq == 5));
    }
    world.runner.stop(&name(tasks[0]), Stop::WhenSlotFree);
    assert_eq!(world.stopped().await.as_str(), tasks[0]);
    assert_eq!(tasks.map(|task| steps(&ends, task)), [5, 5]);
    for (admission, done) in [(Admission::Steps(2), 7), (Admission::All, 11)] {
        world.runner.step_gate().admit(admission);
        world.pass(ms(450)).await;
        assert_eq!(steps(&ends, tasks[1]), done);
    }
}

#[tokio::test(start_paused = true)]
async fn step_that_only_ends_its_wait_for_a_move_makes_no_checkpoint() {
    for (how, seq) in [("waits", 1), ("writes", 2), ("reports", 2), ("forces", 2)] {
        let script = Script::new(move |cx, _, at| {
            Box::pin(async move {
                if std::mem::replace(&mut at.n, 1) == 1 {
                    cx.leaving().await;
                    match how {
                        "writes" => at.n = 2,
                        "reports" => cx.progress(1, 2),
                        "forces" => cx.checkpoint_now(),
                        _ => {}
                    }
                }
                Ok(Step::More)
            })
        });
        let mut world = World::with(script, |_| {});
        world.drain_after(ms(5_000), &[how]).await;
        let Event::Stopped { final_checkpoint: Some((header, _)), .. } = world.last().await else {
            panic!("{how}")
        };
        assert_eq!(header.position.seq, seq, "{how}");
    }
}
