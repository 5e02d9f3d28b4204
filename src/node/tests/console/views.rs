use serde_json::json;

use super::*;
use crate::inspect::{Sort, Verdict, Window};
use crate::store::Stats;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn shows_the_times_and_the_data_of_tasks_in_every_stage() {
    with_both(async |it| {
        let begun_ms = it.node().local().clock.wall_ms();
        let two_steps = Order { steps: 2, work_ms: 1000, ..Order::default() };
        it.enqueue("done", 1, Order { steps: 4, ..two_steps.clone() }, keyed("k")).await;
        it.enqueue("failed", 1, Order { fails: true, ..two_steps.clone() }, keyed("k")).await;
        it.enqueue("sleeps", 1, Order { rest_s: 3600, ..two_steps.clone() }, keyed("k")).await;
        it.enqueue("later", 1, two_steps, keyed("k").after(SECOND * 100_000)).await;
        it.node().run::<Invite>("team", 1).await.unwrap();
        sleep(SECOND * 5).await;
        for is_deployed in [false, true] {
            if is_deployed {
                it.deploy().await;
            }
            let data = async |name| it.node().task(name).data().await.unwrap();
            assert_eq!(data("done/0").await.output, Some(json!("4 steps")));
            for (name, state) in
                [("failed/0", Some(json!(1))), ("sleeps/0", Some(json!(1))), ("later/0", None)]
            {
                let data = data(name).await;
                assert_eq!(
                    (&data.args.unwrap()["steps"], data.state),
                    (&json!(2), state),
                    "{name}"
                );
            }
            let mut flow = data("team").await;
            flow.redact(&["api_key"]);
            assert_eq!(flow.state.unwrap()["login"], json!({ "apiKey": "<redacted>", "user": 7 }));

            let done = it.node().task("done/0").info().await.unwrap();
            assert!((3900..4600).contains(&(done.ended_unix_ms.unwrap() - begun_ms)), "{done:?}");
            let ended = TaskQuery {
                since_unix_ms: Some(begun_ms + 1500),
                key: done.key,
                sort: Sort::Time,
                ..imports()
            };
            assert!(ended.key.is_some());
            assert_eq!(it.names(ended.clone()).await, ["failed/0", "done/0"]);
            assert_eq!(
                it.names(TaskQuery { until_unix_ms: Some(begun_ms + 3000), ..ended }).await,
                ["failed/0"]
            );
            assert_eq!(
                it.names(TaskQuery { rest: Some(Rest::Sleeping), ..imports() }).await,
                ["later/0", "sleeps/0"]
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn children_fold_under_their_parents_one_level_at_a_time() {
    with_both(async |it| {
        it.enqueue("parent", 1, Order { children: 2, ..Order::default() }, Enqueue::default())
            .await;
        it.until_counts(|counts| counts.finished == 5).await;
        let (mut prefix, mut levels) = (Some(String::new()), Vec::new());
        while let Some(of) = prefix {
            let page = it
                .node()
                .tasks(&TaskQuery { prefix: of, folded: true, ..imports() })
                .await
                .unwrap();
            levels.push(page.total);
            prefix = page.tasks[0].children_prefix.clone();
        }
        assert_eq!(levels, [1, 2, 1]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn trends_add_up_the_work_of_all_nodes() {
    with_both(async |it| {
        it.node().pause_all(Target::Kind(import()), "").await.unwrap();
        it.enqueue("fine", 20, Order::default(), Enqueue::default()).await;
        it.enqueue("fails", 3, Order { fails: true, ..Order::default() }, Enqueue::default()).await;
        sleep(SECOND * 30).await;
        let counts = it.until_counts(|counts| counts.waiting == 23).await;
        assert!((30_000..32_000).contains(&counts.oldest_wait_ms.unwrap()), "{counts:?}");
        it.node().resume_all(Target::Kind(import())).await.unwrap();
        it.until_counts(|counts| counts.finished + counts.failed == 23).await;
        sleep(SECOND * 2).await;
        if it.store.is_some() {
            it.deploy().await;
        }
        for (window, periods) in [(Window::Hour, 60), (Window::Day, 96)] {
            let series = &it.node().trends(window).await.unwrap().kinds[&import()];
            let mut sum = Stats::default();
            series[periods - 3..].iter().for_each(|stats| sum.add(stats));
            assert_eq!(
                (sum.started, sum.finished, sum.failed, sum.failed_attempts, sum.backlog),
                (23, 20, 3, 3, 23)
            );
            assert!((30_000..33_000).contains(&(sum.wait_sum_ms / 23)), "{sum:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_new_node_knows_that_a_fresh_step_of_a_slow_kind_outlasts_its_drain() {
    with_both(async |it| {
        let slow = Order { work_ms: 50_000, ..Order::default() };
        it.node().run::<Import>("first", slow.clone()).await.unwrap().output().await.unwrap();
        it.deploy().await;
        it.node().run::<Import>("second", slow).await.unwrap();
        sleep(SECOND).await;
        let owner = it.node().whereis("second").unwrap().node;
        for node in it.node().overview().await.unwrap().nodes.iter().filter(|it| it.gone.is_none())
        {
            assert_eq!(
                node.stop,
                if node.node == owner { Verdict::Wait } else { Verdict::Yes },
                "{node:?}"
            );
        }
        let check = it.node().can_stop(owner.as_str()).await.unwrap();
        assert_eq!(
            (check.obstacles[0].reason.as_str(), check.long_steps[0].step_ms / 1000),
            ("long_step", 50)
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_task_keeps_its_time_key_and_output_after_it_has_left_gossip() {
    with_both(async |it| {
        let begun_ms = it.node().local().clock.wall_ms();
        it.enqueue("old", 1, Order { work_ms: 2000, ..Order::default() }, keyed("k")).await;
        sleep(SECOND * 5).await;
        // Each node retires only its own ends, so these tasks must take long enough to reach all nodes.
        it.enqueue("new", 100, Order { work_ms: 500, ..Order::default() }, keyed("k")).await;
        sleep(SECOND * 5).await;
        until("the end is retired", || {
            it.node().whereis("old/0").is_none_or(|it| it.retired.is_some())
        })
        .await;
        let (since_unix_ms, until_unix_ms) = (Some(begun_ms + 1900), Some(begun_ms + 3000));
        assert_eq!(
            it.names(TaskQuery {
                since_unix_ms,
                until_unix_ms,
                key: Name::new("k").ok(),
                ..imports()
            })
            .await,
            ["old/0"]
        );
        assert!(
            (since_unix_ms..until_unix_ms)
                .contains(&it.node().task("old/0").info().await.unwrap().ended_unix_ms)
        );
        assert_eq!(it.node().task("old/0").data().await.unwrap().output, Some(json!("1 steps")));
    })
    .await;
}
