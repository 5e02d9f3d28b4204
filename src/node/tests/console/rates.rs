use super::*;
use crate::inspect::Window;

/// Asserts that no second has over 11 calls, and that the average is at least 9.
async fn assert_rate_through_deploy(it: &mut Cluster) {
    let begun = Instant::now();
    it.deploy().await;
    sleep(SECOND * 5).await;
    let calls = it.calls_since("t/", begun);
    assert!(calls.windows(12).all(|twelve| twelve[11] - twelve[0] >= SECOND));
    assert!(
        calls.len() as f64 >= 9.0 * begun.elapsed().as_secs_f64(),
        "{} in {:?}",
        calls.len(),
        begun.elapsed()
    );
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn calls_of_three_nodes_share_a_rate_that_the_operator_can_change() {
    with_both(async |it| {
        it.enqueue(
            "t",
            9,
            Order { is_throttled: true, work_ms: 0, ..endless() },
            Enqueue::default(),
        )
        .await;
        assert_rate_through_deploy(it).await;

        it.node().set_rate("provider", Some("1/h".parse().unwrap())).await.unwrap();
        assert_eq!(it.next_calls("t/").await, 0);
        until_reason(it.node(), "t/0", "waits_for_rate").await;
        // Longer than the step's timeout. Waiting calls must not delay a drain either.
        sleep(SECOND * 70).await;
        it.deploy().await;
        let overview = it.node().overview().await.unwrap();
        assert_eq!((overview.throttles[0].waiting, overview.needs_you), (9, 0), "{overview:#?}");

        it.node().set_rate("provider", Some(Rate::per_second(100))).await.unwrap();
        assert!((900..=1010).contains(&it.next_calls("t/").await));
        it.node().set_rate("provider", None).await.unwrap();
        assert!((90..=101).contains(&it.next_calls("t/").await));
        let trends = it.node().trends(Window::Hour).await.unwrap();
        assert!(trends.kinds.values().flatten().all(|stats| stats.failed_attempts == 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn tasks_with_a_key_start_at_its_rate_and_delay_no_others() {
    with_both(async |it| {
        it.node().set_rate("provider", Some(RATE)).await.unwrap();
        it.enqueue("t", 400, Order::default(), keyed("provider")).await;
        assert_rate_through_deploy(it).await;
        let begun = Instant::now();
        it.enqueue("other", 20, Order::default(), keyed("other")).await;
        sleep(SECOND).await;
        assert_eq!(it.calls_since("other", begun).len(), 20);
        let waiting = it.names(TaskQuery { state: Some(TaskState::Waiting), ..imports() }).await;
        until_reason(it.node(), &waiting[waiting.len() / 2], "waits_for_rate").await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn backlog_of_a_throttled_key_stays_queued_and_delays_no_other_key_or_kind() {
    for steps in [1, u32::MAX] {
        with_both(async |it| {
            let order = Order { steps, is_throttled: true, ..Order::default() };
            it.enqueue("t", 300, order, keyed("provider")).await;
            assert!((90..=101).contains(&it.next_calls("t/").await));
            let counts = it.until_counts(|_| true).await;
            assert!(counts.waiting > 120, "{counts:?}");

            let begun = Instant::now();
            it.enqueue("other", 20, Order::default(), keyed("other")).await;
            let same_key =
                it.node().enqueue::<Invite>("invite", 0, keyed("provider")).await.unwrap();
            sleep(SECOND).await;
            assert_eq!(it.calls_since("other", begun).len(), 20);
            assert!(same_key.state().is_some(), "the task has started");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn throttled_tasks_that_gave_up_their_slots_get_their_turns_on_full_nodes() {
    with_both(async |it| {
        let throttled = Order { is_throttled: true, ..Order::default() };
        it.enqueue("t", 40, throttled, keyed("provider")).await;
        it.enqueue("busy", 100, Order { work_ms: 3000, ..Order::default() }, Enqueue::default())
            .await;
        let begun = Instant::now();
        sleep(SECOND * 25).await;
        assert!(it.calls_since("busy", begun).len() > 12);
        assert_eq!(it.calls_since("t/", begun - SECOND).len(), 40);
    })
    .await;
}
