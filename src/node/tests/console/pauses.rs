use super::*;
use crate::controls::Controls;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_paused_kind_runs_no_step_and_frees_its_slots_through_a_deploy() {
    with_both(async |it| {
        it.enqueue("t", 30, endless(), Enqueue::default()).await;
        it.until_counts(|counts| (counts.running, counts.startable) == (12, 18)).await;
        it.nodes[0].pause_all(Target::Kind(import()), " supplier\ndown ").await.unwrap();
        it.until_counts(|counts| (counts.held, counts.waiting, counts.startable) == (12, 18, 0))
            .await;
        let paused = Instant::now();
        sleep(SECOND).await;
        let other = it.node().enqueue::<Count>(
            "other",
            CountTo { end: 3, pause_ms: 1 },
            Enqueue::default(),
        );
        timeout(SOON, other.await.unwrap().output()).await.unwrap().unwrap();
        it.node().run::<Import>("t/direct", Order::default()).await.unwrap();
        it.deploy().await;
        it.nodes.remove(0).close().await;
        it.until_counts(|counts| (counts.held, counts.waiting) == (13, 18)).await;
        for task in it.node().tasks(&imports()).await.unwrap().tasks {
            assert_eq!(
                task.why.command.as_deref(),
                Some("handover resume-kind import"),
                "{task:?}"
            );
        }
        assert_eq!(it.names(TaskQuery { rest: Some(Rest::Held), ..imports() }).await.len(), 13);
        let overview = it.node().overview().await.unwrap();
        assert!(overview.summary.contains("13 held"), "{}", overview.summary);
        assert!(overview.controls.paused_kinds[&import()].reason.starts_with("supplier"));
        if it.store.is_some() {
            it.crash().await;
            it.add().await;
            it.until_counts(|counts| counts.held == 13).await;
        }
        assert_eq!(it.calls_since("t/", paused), []);
        it.node().resume_all(Target::Kind(import())).await.unwrap();
        assert!(it.next_calls("t/").await > 100);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_paused_key_holds_its_own_running_sleeping_and_queued_tasks() {
    with_both(async |it| {
        it.enqueue("a/runs", 2, endless(), keyed("a")).await;
        it.enqueue("a/sleeps", 1, Order { rest_s: 15, ..endless() }, keyed("a")).await;
        it.enqueue("b", 2, endless(), keyed("b")).await;
        sleep(SECOND).await;
        it.node().pause_all(Target::key("a").unwrap(), "").await.unwrap();
        sleep(SECOND).await;
        let paused = Instant::now();
        it.enqueue("a/queued", 3, Order::default(), keyed("a")).await;
        it.deploy().await;
        assert!(it.next_calls("b/").await > 50);
        assert_eq!(it.calls_since("a/", paused), []);
        until_reason(it.node(), "a/queued/0", "all_paused").await;
        assert_eq!(it.names(TaskQuery { key: Name::new("a").ok(), ..imports() }).await.len(), 6);
        it.node().resume_all(Target::key("a").unwrap()).await.unwrap();
        it.until_counts(|counts| (counts.finished, counts.held) == (3, 0)).await;
        assert_eq!(it.calls_since("a/sleeps", paused).len(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn pauses_cost_the_concurrent_steps_of_a_flow_no_attempt() {
    with_both(async |it| {
        let begun = Instant::now();
        it.node().run::<Invite>("team", 100).await.unwrap();
        for target in [Target::kind("invite").unwrap(), Target::key("provider").unwrap()] {
            sleep(SECOND * 2).await;
            it.node().pause_all(target.clone(), "").await.unwrap();
            assert_eq!(it.next_calls("team").await, 0);
            until_reason(it.node(), "team", "all_paused").await;
            it.node().resume_all(target).await.unwrap();
        }
        until_reason(it.node(), "team", "sleeping").await;
        assert_eq!(it.calls_since("team", begun).len(), 100);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn crash_during_a_pause_does_not_fail_a_step_that_runs_at_most_once() {
    with_both(async |it| {
        let (begun, pay) = (Instant::now(), Target::kind("pay").unwrap());
        it.node().run::<Pay>("pay", ()).await.unwrap();
        sleep(SECOND).await;
        it.node().pause_all(pay.clone(), "").await.unwrap();
        sleep(SECOND * 10).await;
        let owner = it.node().whereis("pay").unwrap().session;
        let owner = it.nodes.iter().position(|node| *node.session() == owner).unwrap();
        it.nodes.remove(owner).close().await;
        sleep(SECOND * 20).await;
        assert_eq!(it.calls_since("pay", begun), []);
        it.node().resume_all(pay).await.unwrap();
        assert!(timeout(SOON, it.node().get::<Pay>("pay").output()).await.unwrap().unwrap());
        assert_eq!(it.calls_since("pay", begun).len(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn items_begin_after_a_resume_while_a_long_one_runs() {
    with_both(async |it| {
        let (begun, uneven) = (Instant::now(), Target::kind("uneven").unwrap());
        it.node().run::<Uneven>("uneven", ()).await.unwrap();
        sleep(SECOND * 2).await;
        it.node().pause_all(uneven.clone(), "").await.unwrap();
        sleep(SECOND * 10).await;
        assert_eq!(it.calls_since("uneven", begun).len(), 1);
        it.node().resume_all(uneven).await.unwrap();
        sleep(SECOND * 10).await;
        assert_eq!(it.calls_since("uneven", begun).len(), 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn item_times_out_while_another_waits_for_a_rate() {
    with_both(async |it| {
        let closed = Target::key("closed").unwrap();
        it.node().pause_all(closed.clone(), "").await.unwrap();
        let pay = it.node().run::<Pay>("pay", ()).await.unwrap();
        sleep(SECOND * 20).await;
        it.node().resume_all(closed).await.unwrap();
        // The other item's timeout would only begin now, if the wait had suspended it.
        assert!(timeout(SECOND * 2, pay.output()).await.unwrap().unwrap());
    })
    .await;
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn a_data_directory_keeps_controls_but_does_not_undo_a_later_resume() {
    let directory = tempfile::tempdir().unwrap();
    let durable = async |seed| {
        ready(builder("a", seeds_of(seed), Arc::default()).data_dir(directory.path())).await
    };
    let a = durable(None).await;
    a.pause_all(Target::Kind(import()), "").await.unwrap();
    a.set_rate("provider", Some(RATE)).await.unwrap();
    let set = a.controls();
    a.close().await;
    let a = durable(None).await;
    let b = start("b", Some(&a)).await;
    until("both have the controls", || a.controls() == set && b.controls() == set).await;
    a.close().await;
    b.resume_all(Target::Kind(import())).await.unwrap();
    let a = durable(Some(&b)).await;
    sleep(SECOND).await;
    for node in [a, b] {
        assert_eq!((node.controls().paused_kinds.len(), node.controls().rates.len()), (0, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn refuses_the_queue_itself_and_controls_past_the_limit() {
    let node = ready(builder("a", Seeds::None, Arc::default()).store(MemoryStore::default())).await;
    let refused = node.pause_all(Target::kind("handover.queue").unwrap(), "").await;
    assert!(matches!(refused, Err(ControlError::InternalKind(_))));
    for key in 0..Controls::MAX {
        node.set_rate(key.to_string(), Some(RATE)).await.unwrap();
    }
    assert_eq!(node.set_rate("another", Some(RATE)).await, Err(ControlError::TooMany));
    node.set_rate("0", Some(Rate::per_minute(1))).await.unwrap();
    node.set_rate("1", None).await.unwrap();
    node.set_rate("another", Some(RATE)).await.unwrap();
}
