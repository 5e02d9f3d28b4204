//! `max_running` bounds the steps that run. A task that waits holds no slot.

use std::pin::pin;

use tokio::time::sleep;

use super::*;
use crate::error::Error;
use crate::task::yielding::{answered, yielding};
use crate::task::{ChildWait, Held, SlotLimit, Wait};

/// When each task began or resumed its work, in milliseconds since the test began.
type Works = Log<(String, u64)>;

/// A task named `HOW-MILLIS-…` waits for MILLIS as HOW says, then works for 100 ms and ends.
fn script(works: &Works) -> Script {
    let (works, began) = (works.clone(), Instant::now());
    let script = Script::new(move |cx, name, at| {
        let works = works.clone();
        Box::pin(async move {
            let parts: Vec<_> = name.split('-').collect();
            let length = ms(parts[1].parse().unwrap());
            at.n += 1;
            match parts[0] {
                "sleeps" if at.n == 1 => return Ok(Step::Wait(length)),
                "fails" if cx.attempt() == 1 => return Err(Error::retry("away")),
                "postpones" if began.elapsed() < length => return Err(Error::retry_after(length)),
                "receives" => {
                    if let Ok(None) = timeout(length, cx.receive::<u64>()).await {
                        return Ok(Step::More);
                    }
                }
                "spawns" => {
                    let _work = cx.spawn(sleep(length / 2));
                    let _ = timeout(length, cx.receive::<u64>()).await;
                }
                "parent" => {
                    let child = ChildWait { name: super::name("child"), awaits_capacity: false };
                    let _waiting = cx.waiting(Wait::Child(child));
                    sleep(length).await;
                }
                "calls" => answered(pin!(sleep(length))).await,
                "locks" => yielding(pin!(sleep(length))).await,
                "computes" => {
                    sleep(length).await;
                    return Ok(Step::More);
                }
                "works" => sleep(length).await,
                _ => {}
            }
            works.push((name.clone(), began.elapsed().as_millis() as u64));
            sleep(ms(100)).await;
            Ok(Step::Done(0))
        })
    });
    Script { retry: Retry::default().delays(ms(5_000), ms(5_000)), ..script }
}

fn world(slots: usize) -> (World, Works) {
    let works = Works::new();
    (World::with(script(&works), |config| config.max_running = slots), works)
}

impl World {
    /// Starts the tasks one millisecond apart.
    async fn start_each(&mut self, names: &[&str]) {
        for name in names {
            self.start(name);
            sleep(ms(1)).await;
        }
    }

    async fn finish(&mut self, tasks: usize) {
        for _ in 0..tasks {
            assert!(matches!(self.outcome().await, Outcome::Done(_)));
        }
    }

    fn held(&self, task: &str) -> Option<Held> {
        self.runner.account(&name(task)).unwrap().0.held
    }
}

fn when(works: &Works, task: &str) -> u64 {
    works.all().iter().find(|(name, _)| name == task).unwrap().1
}

#[tokio::test(start_paused = true)]
async fn waiting_task_gives_up_its_slot_and_takes_one_again_before_it_continues() {
    let waits = [
        ("sleeps-5000", 1),
        ("fails-5000", 1),
        ("postpones-5000", 1),
        ("receives-5000", 1),
        ("parent-5000", 1),
        ("calls-5000", 20),
        ("locks-5000", 1_000),
        ("spawns-5000", 2_500),
    ];
    for (task, released) in waits {
        let (mut world, works) = world(1);
        world.start_each(&[task, "works-8000"]).await;
        world.finish(2).await;
        assert_eq!(when(&works, "works-8000"), released + 8_000, "{task}");
        assert_eq!(when(&works, task), released + 8_100, "{task}");
    }
}

#[tokio::test(start_paused = true)]
async fn tasks_that_wake_together_keep_the_limit_of_the_node_and_of_their_kind() {
    for (of_node, of_kind, limit) in
        [(3, None, SlotLimit::Node(3)), (9, Some(3), SlotLimit::Kind(3))]
    {
        let works = Works::new();
        let script = Script { max_running: of_kind, ..script(&works) };
        let mut world = World::with(script, |config| config.max_running = of_node);
        let names: Vec<_> = (0..15)
            .flat_map(|n| [format!("sleeps-1000-{n}"), format!("receives-1000-{n}")])
            .collect();
        names.iter().for_each(|task| world.start(task));
        sleep(ms(500)).await;
        assert_eq!(world.runner.take_idle().unwrap().into_values().sum::<usize>(), 30);
        sleep(ms(550)).await;
        let queued = names.iter().filter(|task| world.held(task) == Some(Held::Slot(limit)));
        assert_eq!(queued.count(), 27);
        assert!(world.runner.take_idle().unwrap().is_empty());
        world.finish(30).await;
        let times: Vec<_> = works.all().into_iter().map(|(_, at)| at).collect();
        assert_eq!(times, (0..30).map(|n| 1_000 + n / 3 * 100).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn woken_task_goes_ahead_of_tasks_that_have_not_begun() {
    let (mut world, works) = world(1);
    world.start_each(&["sleeps-500", "receives-600", "works-1000", "new-0"]).await;
    world.finish(4).await;
    let order: Vec<_> = works.all().into_iter().map(|(name, _)| name).collect();
    assert_eq!(order, ["works-1000", "sleeps-500", "receives-600", "new-0"]);
}

#[tokio::test(start_paused = true)]
async fn computing_task_takes_turns_with_a_woken_task_at_a_step_boundary() {
    let (mut world, works) = world(1);
    world.start_each(&["sleeps-500", "computes-300"]).await;
    world.finish(1).await;
    assert_eq!(when(&works, "sleeps-500"), 601);
    sleep(ms(1_000)).await;
    assert!(world.runner.account(&name("computes-300")).unwrap().0.step > 4);
}

#[tokio::test(start_paused = true)]
async fn caller_gives_up_its_slot_at_once_if_a_task_is_queued() {
    let (mut world, works) = world(1);
    world.start_each(&["works-100", "calls-5000", "new-0"]).await;
    world.finish(3).await;
    assert_eq!(when(&works, "new-0"), 200);
}

#[tokio::test(start_paused = true)]
async fn task_that_must_stop_or_move_waits_for_no_slot() {
    for how in [Stop::WhenSlotFree, Stop::AtStepEnd { grace: ms(60_000) }] {
        let (mut world, _) = world(1);
        let tasks = ["sleeps-100", "sleeps-900000", "receives-900000"];
        world.start_each(&tasks).await;
        world.start_each(&["works-900000", "new-0"]).await;
        sleep(ms(1_000)).await;
        for task in tasks.into_iter().chain(["new-0"]) {
            let asked = Instant::now();
            world.runner.stop(&name(task), how);
            assert!(!world.sealed().await.1, "{task}");
            assert!(asked.elapsed() < ms(5), "{task}");
        }
        world.start_each(&["later-0"]).await;
        assert_eq!(world.held("later-0"), Some(Held::Slot(SlotLimit::Node(1))));
    }
}

#[tokio::test(start_paused = true)]
async fn time_without_a_slot_counts_against_the_run_timeout_and_no_step_timeout() {
    let works = Works::new();
    let timed = Script { timeout: Some(ms(1_000)), retry: Retry::never(), ..script(&works) };
    let mut world = World::with(timed, |config| config.max_running = 1);
    world.start("calls-100");
    // Each of these is queued ahead of the caller.
    (0..20).for_each(|n| world.start(&format!("sleeps-50-{n}")));
    world.finish(21).await;
    assert!(when(&works, "calls-100") > 2_000);

    let limited = Script { run_timeout: Some(ms(1_000)), ..script(&works) };
    let mut world = World::with(limited, |config| config.max_running = 1);
    let began = Instant::now();
    world.start_each(&["sleeps-800", "receives-800"]).await;
    sleep(ms(500)).await;
    world.start("works-900000");
    for _ in 0..2 {
        assert!(matches!(world.outcome().await, Outcome::Failed(_)));
        assert!(began.elapsed() < ms(1_005));
    }
}

#[tokio::test(start_paused = true)]
async fn task_is_marked_as_waiting_until_it_has_worked_for_five_samples() {
    let mut world = World::new(Script::new(|_, _, at| {
        at.n += 1;
        let n = at.n;
        Box::pin(async move {
            sleep(ms(if n < 4 { 1_000 } else { 60_000 })).await;
            Ok(Step::Wait(ms(1_000)))
        })
    }));
    world.start("a");
    sleep(ms(500)).await;
    let mut marks = Vec::new();
    for second in 0..20 {
        marks.extend(world.runner.sample_waits(9).into_iter().map(|(.., waits)| (second, waits)));
        sleep(ms(1_000)).await;
    }
    assert_eq!(marks, [(1, true), (10, false)]);
}
