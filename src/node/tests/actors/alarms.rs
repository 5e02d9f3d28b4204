//! The alarm.

use super::*;

#[tokio::test(start_paused = true)]
async fn messages_are_served_until_the_alarm_rings_once_through_a_deploy_and_a_crash() {
    in_both_modes(async |mut stage| {
        stage.ask('a', [Op::Alarm(25)]).await;
        let due = Instant::now() + 25 * SECOND;
        for crashes in [false, true] {
            stage.replace_host('a', crashes).await;
            stage.ask('a', []).await;
        }
        while Instant::now() + SECOND / 5 < due {
            assert_eq!(timeout(SECOND / 10, stage.ask('a', [])).await, Ok(0));
            sleep(SECOND / 10).await;
        }
        sleep(SECOND / 2).await;
        assert_eq!(stage.world.rings.lock().unwrap().len(), 1);
        stage.replace_host('a', true).await;
        assert_eq!(
            (stage.read('a').await, stage.world.rings.lock().unwrap().len()),
            (vec![RANG], 1)
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_alarm_wakes_a_sleeper_unless_it_was_moved_or_cleared() {
    in_both_modes(async |stage| {
        for id in ['a', 'b', 'c'] {
            stage.ask(id, [Op::Alarm(20)]).await;
        }
        let began = Instant::now();
        sleep(17 * SECOND).await;
        let sleeps = stage.web.whereis("list/a").is_none_or(|it| it.state == TaskState::Waiting);
        assert_eq!(sleeps, stage.store.is_some());
        stage.ask('b', [Op::Alarm(8)]).await;
        stage.ask('c', [Op::NoAlarm]).await;
        sleep(12 * SECOND).await;
        let rings = Vec::from_iter(
            stage.world.rings.lock().unwrap().iter().map(|at| (*at - began).as_secs()),
        );
        assert!(matches!(rings[..], [19..=21, 25..=26]), "{rings:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_failing_alarm_is_reported_and_repeated_and_delays_no_message() {
    in_both_modes(async |stage| {
        stage.world.is_broken.store(true, Ordering::Relaxed);
        stage.ask('a', [Op::Alarm(0)]).await;
        sleep(5 * SECOND).await;
        assert_eq!(timeout(SECOND / 10, stage.ask('a', [Op::Push(1)])).await, Ok(1));
        let why = stage.why('a').await;
        assert!(why.reason == "work_failing" && why.text.contains("it is broken"), "{why:?}");
        stage.world.is_broken.store(false, Ordering::Relaxed);
        sleep(8 * SECOND).await;
        assert_eq!(stage.read('a').await, [1, RANG]);
        let calm = if stage.store.is_some() { "sleeping" } else { "waits_for_message" };
        assert_eq!(stage.why('a').await.reason, calm);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_holds_the_alarm_and_is_not_taken_for_a_close() {
    in_both_modes(async |stage| {
        stage.ask('a', [Op::Alarm(2)]).await;
        stage.web.task("list/a").pause().await.unwrap();
        sleep(4 * SECOND).await;
        let refused = stage.list('a').or_reopen().ask(vec![]).await;
        assert!(matches!(refused, Err(MailError::NotFound { .. })), "{refused:?}");
        assert!(stage.world.rings.lock().unwrap().is_empty());
        stage.web.task("list/a").resume().await.unwrap();
        assert_eq!(stage.ask('a', []).await, 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_alarm_that_is_always_due_takes_turns_with_the_messages() {
    in_both_modes(async |mut stage| {
        stage.world.is_polling.store(true, Ordering::Relaxed);
        stage.ask('a', [Op::Alarm(0)]).await;
        for _ in 0..2 {
            let asks = futures_util::future::join_all((0..100).map(|_| stage.ask('a', [])));
            let rings = timeout(2 * SECOND, asks).await.unwrap()[99];
            stage.replace_host('a', false).await;
            assert!(stage.read('a').await.len() > rings);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_alarm_that_gives_up_is_reported_until_a_retry_and_the_actor_serves_on() {
    in_both_modes(async |mut stage| {
        stage.set_broken(true);
        *stage.world.alarm.lock().unwrap() = Some(Op::Brittle);
        for id in ['a', 'b', 'c', 'd'] {
            stage.ask(id, [Op::Push(1), Op::Alarm(0)]).await;
        }
        sleep(SECOND).await;
        stage.replace_host('a', true).await;
        stage.set_broken(false);
        assert_eq!(stage.ask('a', [Op::Push(2)]).await, 2);
        // With a store, they sleep by then.
        sleep(8 * SECOND).await;
        let why = stage.why('a').await;
        assert!(why.reason == "alarm_failed" && why.text.contains("it is broken"), "{why:?}");
        assert_eq!(stage.troubles().await, ["alarm_failed"]);

        stage.task('a').retry().await.unwrap();
        stage.ask('b', [Op::NoAlarm]).await;
        let (retry, all) = (crate::inspect::BulkCommand::Retry, Default::default());
        assert_eq!(stage.web.bulk_preview(retry, &all).await.unwrap().total, 2);
        assert_eq!(stage.web.bulk(retry, &all).await.unwrap().changed, 2);
        sleep(SECOND).await;
        assert_eq!((stage.read('a').await, stage.read('b').await), (vec![1, 2, RANG], vec![1]));
        assert_eq!((stage.read('d').await, stage.troubles().await), (vec![1, RANG], vec![]));
    })
    .await;
}

#[test]
fn an_alarm_without_attempts_left_does_not_end_its_actor() {
    let world = Arc::new(World { is_broken: true.into(), ..World::default() });
    let mut actor = crate::testing::ActorTrial::new(move |_| List(world.clone()), 'a').start();
    assert_eq!(actor.ask(vec![Op::Push(1), Op::Alarm(0)]), Ok(1));
    actor.advance(3600 * SECOND);
    assert_eq!(actor.ask(vec![Op::Push(2)]), Ok(2));
}
