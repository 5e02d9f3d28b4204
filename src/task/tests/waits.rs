//! A task with a crash against it reports its waits, and runs no code before a replica knows that it woke.

use super::*;

/// Starts the task "a" as after a crash.
fn blamed(script: Script) -> World {
    let mut world = World::new(script);
    let past = Past { proof: ms(100), ..Past::default() };
    world.runner.start(Launch { past, ..fresh(spec(Script::KIND, "a")) });
    world
}

/// Whether the next report says that the task waits; none if no report comes within 5 s.
async fn report(world: &mut World) -> Option<bool> {
    loop {
        match timeout(ms(5_000), world.events.recv()).await.ok()?? {
            Event::BlamedWait { is_waiting: resting, .. } => return Some(resting),
            Event::Committed { .. } | Event::RetryDelay { .. } => {}
            other => panic!("expected a report: {other:?}"),
        }
    }
}

/// Waits for a message or for 3 s, then logs.
fn listening(log: &Log<()>) -> Script {
    let log = log.clone();
    Script::new(move |cx, _, _| {
        let log = log.clone();
        Box::pin(async move {
            let _ = timeout(ms(3_000), cx.receive::<u64>()).await;
            log.push(());
            Ok(Step::More)
        })
    })
}

/// Waits for 3 s as `Handle::output` and `Names::lock` do, then logs.
fn calling(log: &Log<()>) -> Script {
    let log = log.clone();
    Script::new(move |_, _, _| {
        let log = log.clone();
        Box::pin(async move {
            crate::task::yielding::yielding(std::pin::pin!(tokio::time::sleep(ms(3_000)))).await;
            log.push(());
            Ok(Step::More)
        })
    })
}

/// Waits for input that takes 3 s, then logs.
fn idling(log: &Log<()>) -> Script {
    let log = log.clone();
    Script::new(move |cx, _, _| {
        let log = log.clone();
        Box::pin(async move {
            cx.idle(tokio::time::sleep(ms(3_000))).await;
            log.push(());
            Ok(Step::More)
        })
    })
}

fn sleeping(log: &Log<()>, result: fn() -> Result<Step<u64>>) -> Script {
    let (log, first) = (log.clone(), std::sync::Once::new());
    let mut script = Script::new(move |_, _, _| {
        match first.is_completed() {
            true => log.push(()),
            false => first.call_once(|| ()),
        }
        Box::pin(async move { result() })
    });
    script.retry = Retry::default().delays(ms(4_000), ms(4_000));
    script
}

#[tokio::test(start_paused = true)]
async fn no_code_runs_after_a_wait_before_the_wake_is_confirmed() {
    let scripts: [fn(&Log<()>) -> Script; 4] = [
        listening,
        idling,
        |log| sleeping(log, || Ok(Step::Wait(ms(3_000)))),
        |log| sleeping(log, || Err(crate::Error::retry("away"))),
    ];
    for script in scripts {
        let log = Log::new();
        let mut world = blamed(script(&log));
        assert_eq!(report(&mut world).await, Some(true));
        assert_eq!(report(&mut world).await, Some(false));
        tokio::time::sleep(ms(100)).await;
        assert_eq!(log.all().len(), 0);
        world.runner.wake(&name("a"), true);
        tokio::time::sleep(ms(5)).await;
        assert_eq!(log.all().len(), 1);
        assert_eq!(report(&mut world).await, Some(true));
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_an_output_or_a_lock_is_reported() {
    let log = Log::new();
    let mut world = blamed(calling(&log));
    // The first wake is the call's own timer, after which the call yields to a drain.
    for resting in [true, false, true, false] {
        assert_eq!(report(&mut world).await, Some(resting));
    }
    assert_eq!(log.all().len(), 0);
    world.runner.wake(&name("a"), true);
    tokio::time::sleep(ms(5)).await;
    assert_eq!(log.all().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_silent_replica_delays_a_wake_by_200_ms_at_most() {
    let log = Log::new();
    let mut world = blamed(listening(&log));
    while report(&mut world).await != Some(false) {}
    tokio::time::sleep(ms(205)).await;
    assert_eq!(log.all().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn reports_end_when_the_task_has_no_crash_against_it() {
    let log = Log::new();
    let mut world = blamed(listening(&log));
    while report(&mut world).await != Some(false) {}
    world.runner.wake(&name("a"), false);
    let reports = timeout(ms(20_000), report(&mut world)).await;
    assert!(reports.is_err() && log.all().len() > 5, "{reports:?}");
}

#[tokio::test(start_paused = true)]
async fn a_step_that_listens_while_its_own_work_runs_does_not_wait() {
    let mut world = blamed(Script::new(|cx, _, _| {
        Box::pin(async move {
            let _work = cx.spawn(tokio::time::sleep(ms(8_000)));
            cx.receive::<u64>().await;
            Ok(Step::More)
        })
    }));
    assert_eq!(report(&mut world).await, None);
    assert_eq!(report(&mut world).await, Some(true));
}
