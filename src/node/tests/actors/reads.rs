//! Snapshots beside a busy actor, and keys behind many others.

use futures_util::StreamExt;

use super::*;

#[tokio::test(start_paused = true)]
async fn reads_wait_for_no_handler_and_see_only_what_is_saved() {
    in_both_modes(async |mut stage| {
        for (id, saved) in [('a', vec![]), ('b', vec![1])] {
            for number in &saved {
                stage.ask(id, [Op::Push(*number)]).await;
                stage.replace_host(id, true).await;
            }
            let slow =
                tokio::spawn(stage.list(id).ask(vec![Op::Push(2), Op::Work(8000)]).into_future());
            sleep(3 * SECOND).await;
            assert_eq!(timeout(SECOND / 10, stage.read(id)).await, Ok(saved.clone()));
            let mut follower = stage.list(id).follow(None);
            let first = timeout(SECOND / 10, follower.next()).await.unwrap();
            assert!(
                matches!(&first, Some(Change::Snapshot { state, .. }) if *state == saved),
                "{first:?}"
            );
            slow.await.unwrap().unwrap();
            assert!(matches!(follower.next().await, Some(Change::Event { event: 2, .. })));
            assert_eq!(stage.read(id).await.last(), Some(&2));
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn reads_take_no_step_and_wake_no_sleeper() {
    in_both_modes(async |stage| {
        stage.ask('a', [Op::Push(1)]).await;
        for wait in [SECOND / 2, 6 * SECOND] {
            sleep(wait).await;
            let doing = async || {
                stage.task('a').info().await.map(|it| (it.state, it.activity.map(|it| it.step)))
            };
            let before = doing().await;
            for _ in 0..5 {
                assert_eq!(stage.read('a').await, [1]);
            }
            assert_eq!(doing().await, before);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_key_outlasts_thousands_of_others_and_a_crash() {
    in_both_modes(async |mut stage| {
        let list = stage.list('a');
        let deposit = async || list.ask(vec![Op::Push(1)]).key("first").await;
        assert_eq!(deposit().await, Ok(1));
        for batch in 0..6 {
            let others = (0..500).map(|key| list.ask(vec![]).key(batch * 500 + key).into_future());
            futures_util::future::try_join_all(others).await.unwrap();
        }
        assert_eq!(deposit().await, Ok(1));
        stage.replace_host('a', true).await;
        assert_eq!((deposit().await, stage.read('a').await), (Ok(1), vec![1]));
    })
    .await;
}
