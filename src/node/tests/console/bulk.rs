use super::*;
use crate::inspect::BulkCommand::{self, Cancel, Pause, Resume, Retry};

/// Checks that the dry run and the command agree on the number of tasks.
async fn command(it: &Cluster, command: BulkCommand, query: &TaskQuery, expected: usize) {
    let preview = it.node().bulk_preview(command, query).await.unwrap();
    assert_eq!((preview.total, preview.sample.len()), (expected, expected.min(10)), "{command:?}");
    let done = it.node().bulk(command, query).await.unwrap();
    assert_eq!((done.changed, done.errors), (expected, Vec::new()), "{command:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retries_once_each_task_that_failed_since_a_time() {
    with_both(async |it| {
        let failing = Order { fails: true, work_ms: 100, ..Order::default() };
        it.enqueue("old", 3, failing.clone(), Enqueue::default()).await;
        it.enqueue("slow", 1, Order { work_ms: 8000, ..failing.clone() }, Enqueue::default()).await;
        sleep(SECOND * 5).await;
        let tonight =
            TaskQuery { since_unix_ms: Some(it.node().local().clock.wall_ms()), ..imports() };
        // More tasks than the cluster has slots.
        it.enqueue("new", 40, failing, Enqueue::default()).await;
        it.enqueue("fine", 2, Order::default(), Enqueue::default()).await;
        for is_fixed in [false, true] {
            sleep(SECOND * 10).await;
            it.until_counts(|counts| counts.failed == 44).await;
            it.import.is_fixed.store(is_fixed, Ordering::Relaxed);
            command(it, Retry, &tonight, 41).await;
        }
        it.until_counts(|counts| (counts.failed, counts.finished) == (3, 43)).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn pauses_and_resumes_tasks_wherever_they_are() {
    with_both(async |it| {
        it.enqueue("runs", 3, endless(), Enqueue::default()).await;
        it.enqueue("sleeps", 2, Order { rest_s: 3600, ..endless() }, Enqueue::default()).await;
        it.enqueue("later", 4, endless(), Enqueue::default().after(SECOND * 100_000)).await;
        sleep(SECOND * 3).await;
        // Only a store can pause a queued task.
        let paused = if it.store.is_some() { 9 } else { 5 };
        command(it, Pause, &TaskQuery::default(), paused).await;
        it.until_counts(|counts| (counts.paused, counts.running) == (paused, 0)).await;
        sleep(SECOND).await;
        command(it, Resume, &TaskQuery::default(), paused).await;
        it.until_counts(|counts| (counts.paused, counts.running, counts.sleeping) == (0, 3, 6))
            .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn cancelling_everything_starts_no_queued_task_and_spares_later_ones() {
    with_both(async |it| {
        it.enqueue("runs", 12, endless(), Enqueue::default()).await;
        it.until_counts(|counts| counts.running == 12).await;
        it.enqueue("queued", 600, endless(), Enqueue::default()).await;
        let (begun, all) = (Instant::now(), TaskQuery::default());
        let preview = it.node().bulk_preview(Cancel, &all).await.unwrap();
        sleep(SECOND).await;
        it.enqueue("later", 1, Order::default(), Enqueue::default()).await;
        let (mut next, mut changed, mut nodes) = (Some(preview.cursor), 0, it.nodes.iter().cycle());
        while let Some(cursor) = next {
            let batch = nodes.next().unwrap().bulk_batch(Cancel, &all, cursor).await.unwrap();
            (next, changed) = (batch.next, changed + batch.changed);
        }
        assert_eq!((preview.total, changed), (612, 612));
        it.until_counts(|counts| (counts.cancelled, counts.finished) == (612, 1)).await;
        assert_eq!(it.calls_since("queued", begun), []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn cancels_parents_before_their_queued_children() {
    with_both(async |it| {
        let (begun, parent) = (Instant::now(), Order { endless_children: 20, ..Order::default() });
        it.enqueue("family", 2, parent, Enqueue::default()).await;
        // Both parents have started all their children.
        it.until_counts(|it| (it.waiting, it.running + it.sleeping) == (28, 14)).await;
        let first = it.node().bulk_preview(Cancel, &imports()).await.unwrap().cursor;
        // Only the backlog's pass, as if that took long.
        let selection = it.node().selection(Cancel, &imports(), &first).await.unwrap();
        it.node()
            .command_batch(Cancel, &selection, first.pass, &mut Default::default())
            .await
            .unwrap();
        sleep(SECOND * 5).await;
        it.node().bulk(Cancel, &imports()).await.unwrap();
        it.until_counts(|counts| counts.cancelled == 42).await;
        assert_eq!(it.calls_since("handled", begun), []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn counts_a_cancelled_task_once_although_its_step_has_not_ended() {
    with_both(async |it| {
        it.enqueue("slow", 3, Order { work_ms: 8000, ..endless() }, Enqueue::default()).await;
        it.until_counts(|counts| counts.running == 3).await;
        for expected in [3, 0] {
            let done = it.node().bulk(Cancel, &imports()).await.unwrap();
            assert_eq!((done.changed, done.errors), (expected, Vec::new()));
        }
        it.until_counts(|counts| counts.cancelled == 3).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_waiting_parent_obeys_a_cancel_that_no_poll_reports() {
    with_both(async |it| {
        let Some(store) = &it.store else { return };
        let (begun, parent) = (Instant::now(), Order { endless_children: 20, ..Order::default() });
        it.enqueue("family", 1, parent, Enqueue::default()).await;
        it.until_counts(|counts| counts.waiting >= 8).await;
        sleep(SECOND * 3).await;
        // A command without a version leaves no notice for the keeper.
        let parent = it.node().whereis("family/0").unwrap();
        let cancel = crate::store::Action::Cancel { retention: SECOND * 3600 };
        let command = crate::store::Command::new(parent.name, parent.run.uuid, cancel);
        crate::store::Store::apply(store, "other", &[command]).await.unwrap();
        it.until_counts(|counts| counts.cancelled == 21).await;
        assert_eq!(it.calls_since("handled", begun), []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn resumes_a_task_that_has_not_finished_the_step_before_its_pause() {
    with_both(async |it| {
        it.enqueue("t", 1, Order { work_ms: 5000, ..endless() }, Enqueue::default()).await;
        sleep(SECOND).await;
        command(it, Pause, &imports(), 1).await;
        until_reason(it.node(), "t/0", "pausing").await;
        command(it, Resume, &imports(), 1).await;
        assert!(it.next_calls("t/").await > 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn pauses_tasks_that_were_resumed_a_moment_ago() {
    with_both(async |it| {
        it.enqueue("t", 6, endless(), Enqueue::default()).await;
        sleep(SECOND).await;
        command(it, Pause, &imports(), 6).await;
        it.until_counts(|counts| counts.paused == 6).await;
        for command in [Resume, Pause] {
            assert_eq!(
                it.node().bulk(command, &imports()).await.unwrap().changed,
                6,
                "{command:?}"
            );
        }
        sleep(SECOND * 2).await;
        assert_eq!(it.next_calls("t/").await, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn undoes_a_command_that_another_node_has_given_a_moment_ago() {
    with_both(async |it| {
        it.add().await;
        it.enqueue("t", 8, Order { work_ms: 5000, ..endless() }, Enqueue::default()).await;
        sleep(SECOND * 3).await;
        for (node, command) in it.nodes.iter().zip([Pause, Resume].into_iter().cycle()) {
            assert_eq!(node.bulk(command, &imports()).await.unwrap().changed, 8, "{command:?}");
        }
        it.until_counts(|counts| counts.running == 8).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_command_on_a_node_that_is_still_joining_finds_all_tasks() {
    with_both(async |it| {
        it.enqueue("runs", 2, endless(), Enqueue::default()).await;
        it.enqueue("later", 3, endless(), Enqueue::default().after(SECOND * 3600)).await;
        sleep(SECOND).await;
        let new = builder("new", seeds_of(Some(it.node())), Arc::default()).task(it.import.clone());
        let new = match &it.store {
            Some(store) => new.store(store.clone()),
            None => new.queue(),
        };
        let new = new.start().await.unwrap();
        assert_eq!(new.bulk(Cancel, &imports()).await.unwrap().changed, 5);
        new.close().await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn waiters_learn_within_a_second_that_their_queued_tasks_were_cancelled() {
    with_both(async |it| {
        it.enqueue("t", 3, Order::default(), Enqueue::default().after(SECOND * 3600)).await;
        let wait = |name: &'static str| {
            let task = it.nodes[1].get::<Import>(name);
            (name, tokio::spawn(async move { task.output().await }))
        };
        let waiters = ["t/0", "t/1", "t/2"].map(wait);
        sleep(SECOND * 17).await;
        for (name, waiter) in waiters {
            it.node().task(name).cancel().await.unwrap();
            let output = timeout(SECOND * 3 / 2, waiter).await.unwrap().unwrap();
            assert_eq!(output, Err(OutputError::Cancelled));
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retried_tasks_keep_their_limit_through_a_deploy() {
    with_both(async |it| {
        let failing = Order { fails: true, work_ms: 3000, ..Order::default() };
        it.enqueue("t", 6, failing, Enqueue::default().limit("tenant", 1).unwrap()).await;
        sleep(SECOND * 20).await;
        it.until_counts(|counts| counts.failed == 6).await;
        it.import.is_fixed.store(true, Ordering::Relaxed);
        let begun = Instant::now();
        command(it, Retry, &imports(), 6).await;
        it.deploy().await;
        it.until_counts(|counts| counts.finished == 6).await;
        let calls = it.calls_since("t/", begun);
        assert!(calls.windows(2).all(|pair| pair[1] - pair[0] >= SECOND * 3), "{calls:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retried_tasks_start_at_the_rate_of_their_key() {
    with_both(async |it| {
        it.enqueue("t", 8, Order { fails: true, ..Order::default() }, keyed("tenant")).await;
        it.until_counts(|counts| counts.failed == 8).await;
        it.import.is_fixed.store(true, Ordering::Relaxed);
        it.node().set_rate("tenant", Some(Rate::per_second(1))).await.unwrap();
        sleep(SECOND * 2).await;
        let begun = Instant::now();
        command(it, Retry, &imports(), 8).await;
        it.until_counts(|counts| counts.finished == 8).await;
        let calls = it.calls_since("t/", begun);
        assert!(calls[7] - calls[0] >= SECOND * 6, "{calls:?}");
    })
    .await;
}
