//! Tasks that wait in a cluster without a store.

use futures_util::{StreamExt, stream};

use super::inspecting::{ENDLESS, until_reason};
use super::stopping::cluster;
use super::*;
use crate::store::Enqueue;

const ONCE: CountTo = CountTo { end: 1, pause_ms: 0 };

#[tokio::test(start_paused = true)]
async fn tasks_wait_on_full_nodes_through_a_drain_and_a_crash() {
    let [a, b, c] = cluster(|node| node.queue().max_running(1)).await;
    for node in [&a, &b, &c] {
        let name = node.session().node.to_string();
        node.run_on::<Count>(&name, ENDLESS, Nodes::all().only([&name]).unwrap()).await.unwrap();
    }
    let how = Enqueue::default;
    let hour = how().priority(9).after(Duration::from_secs(3600));
    for (name, how) in [
        ("low", how()),
        ("high", how().priority(1)),
        ("dropped", how().priority(2)),
        ("later", hour),
    ] {
        a.enqueue::<Count>(name, ENDLESS, how).await.unwrap();
    }
    let other = b.enqueue::<Asked>("low", (), how()).await;
    assert!(matches!(other, Err(RunError::OtherKind { .. })), "{other:?}");
    until_reason(&b, "dropped", "waits_for_room").await;
    b.task("dropped").cancel().await.unwrap();

    let mut nodes = vec![a, b, c];
    for is_drained in [true, false] {
        let mut keeps = None;
        until("the queue runs", || {
            let runs = |node: &Node| {
                node.whereis("handover.queue").is_some_and(|it| {
                    it.session == *node.session() && it.state == TaskState::Running
                })
            };
            keeps = nodes.iter().position(runs);
            keeps.is_some()
        })
        .await;
        let keeper = nodes.remove(keeps.unwrap());
        match is_drained {
            true => keeper.leave().await.unwrap(),
            false => keeper.close().await,
        }
    }
    let last = &nodes[0];
    until_reason(last, "later", "waits_for_time").await;
    let dropped = timeout(SOON, last.get::<Count>("dropped").output()).await.unwrap();
    assert_eq!(dropped.unwrap_err(), OutputError::Cancelled);
    last.task(last.session().node.as_str()).cancel().await.unwrap();
    until("the higher priority starts", || last.whereis("high").is_some()).await;
    until_reason(last, "low", "waits_for_room").await;
    last.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_limit_holds_in_the_whole_cluster() {
    let [a, b] = cluster(NodeBuilder::queue).await;
    for (name, node) in [("t/1", &a), ("t/2", &b), ("t/3", &a)] {
        node.enqueue::<Count>(name, ENDLESS, Enqueue::default().limit_kind::<Count>(2).unwrap())
            .await
            .unwrap();
    }
    let waits = until_reason(&b, "t/3", "waits_for_limit").await;
    assert_eq!(waits.why.text, "waits for one of the 2 slots of kind:count");
    until("b knows it", || b.whereis("t/1").is_some()).await;
    b.task("t/1").cancel().await.unwrap();
    until("its place is taken", || a.whereis("t/3").is_some()).await;
    tokio::join!(a.close(), b.close());
}

#[tokio::test(start_paused = true)]
async fn cancelled_task_that_the_other_side_of_a_partition_started_is_cancelled_again() {
    use crate::rules::{
        claim::Spec,
        ids::{Kind, Name},
    };

    let [a, b] = cluster(NodeBuilder::queue).await;
    let later = Enqueue::default().after(Duration::from_secs(3600));
    a.enqueue::<Count>("job", ENDLESS, later).await.unwrap();
    let run = until_reason(&a, "job", "waits_for_time").await.run;
    a.task("job").cancel().await.unwrap();
    // The other side's copy of the queue would start the run in this way.
    let (name, kind) = (Name::new("job").unwrap(), Kind::new(Count::KIND).unwrap());
    let args = b.local().kinds.encode_args(&ENDLESS).unwrap();
    b.local()
        .place(Spec { name, run, kind, args, nodes: None, context: None }, true)
        .await
        .unwrap();
    let is_cancelled =
        || b.get::<Count>("job").state().is_some_and(|it| it == TaskState::Cancelled);
    until("the run is cancelled", is_cancelled).await;
    tokio::join!(a.close(), b.close());
}

/// `WAITING=10000` times a long queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_many_runs_once_and_an_empty_queue_is_no_loss() {
    let many: u32 = std::env::var("WAITING").map_or(300, |many| many.parse().unwrap());
    let may_end = Arc::new(AtomicBool::new(true));
    let node =
        real_builder("a", Seeds::None, may_end).queue().max_running(50).start().await.unwrap();
    let begun = Instant::now();
    node.wait_ready().await.unwrap();
    let enqueue = |number: u32| node.enqueue::<Count>(number.to_string(), ONCE, Enqueue::default());
    let tasks: Vec<_> = stream::iter(0..many).map(enqueue).buffered(200).collect().await;
    println!("{many} enqueued in {:.1?}", begun.elapsed());
    for task in tasks {
        assert_eq!(timeout(SOON, task.unwrap().output()).await.unwrap().unwrap().at, 1);
    }
    println!("all have run after {:.1?}", begun.elapsed());
    let first = node.whereis("7").unwrap().run;
    timeout(SOON, enqueue(7).await.unwrap().output()).await.unwrap().unwrap();
    assert_eq!(node.whereis("7").unwrap().run, first, "it joins the run that has ended");
    let again = node.enqueue::<Count>("7", CountTo { end: 2, ..ONCE }, Enqueue::default().again());
    assert_eq!(timeout(SOON, again.await.unwrap().output()).await.unwrap().unwrap().at, 2);
    let report = node.drain().await;
    assert!(report.is_clean(), "{report:?}");
}

fn in_an_hour() -> Enqueue {
    Enqueue::default().after(Duration::from_secs(3600))
}

#[tokio::test(start_paused = true)]
async fn listing_of_long_names_spans_several_messages_in_order() {
    use crate::store::{self, Filter, State, Status};

    let [a, b] = cluster(NodeBuilder::queue).await;
    assert_eq!(a.backend().count().await.unwrap(), [], "the queue has not started");
    let names: Vec<_> = (0..400).map(|number| format!("{number:0250}")).collect();
    let enqueued = names.iter().map(|name| a.enqueue::<Count>(name, ONCE, in_an_hour()));
    futures_util::future::try_join_all(enqueued).await.unwrap();
    a.enqueue::<Asked>("dropped", (), in_an_hour()).await.unwrap().cancel().await.unwrap();
    until("b knows the queue", || b.whereis("handover.queue").is_some()).await;

    for node in [&a, &b] {
        let filter = Filter { prefix: "0".into(), offset: 10, limit: 380, ..Filter::default() };
        let listing = node.backend().list(&filter).await.unwrap();
        let listed: Vec<_> = listing.runs.iter().map(|run| run.name.to_string()).collect();
        assert_eq!((listing.total, listed.as_slice()), (400, &names[10..390]));
        assert!(matches!(listing.runs[0].status, Status::Scheduled(_)));

        let last = Filter { descending: true, limit: 1, ..Filter::default() };
        let last = node.backend().list(&last).await.unwrap();
        assert_eq!((last.total, &last.runs[0].status), (401, &Status::Cancelled));
        let count = |kind, state, runs| store::Count::new(Kind::new(kind).unwrap(), state, runs);
        let counts = node.backend().count().await.unwrap();
        assert!(counts.contains(&count("asked", State::Cancelled, 1)), "{counts:?}");
        assert!(
            counts.contains(&store::Count { sleeping: 400, ..count("count", State::Waiting, 400) }),
            "{counts:?}"
        );
    }
    tokio::join!(a.close(), b.close());
}

#[tokio::test(start_paused = true)]
async fn follow_up_runs_once_after_the_present_run_with_the_latest_args() {
    let may_end = Arc::new(AtomicBool::new(false));
    let a = ready(builder("a", Seeds::None, may_end.clone()).queue()).await;
    let enqueue = |end, how| a.enqueue::<Count>("t", CountTo { end, pause_ms: 10 }, how);
    let follow_up = || Enqueue::default().follow_up();
    enqueue(1, follow_up()).await.unwrap();
    until("it runs", || a.whereis("t").is_some()).await;
    let first = a.whereis("t").unwrap().run;
    let second = enqueue(5, follow_up()).await.unwrap();
    let third = enqueue(7, follow_up()).await.unwrap();
    assert!(enqueue(9, Enqueue::default()).await.unwrap().state().is_some(), "it joins the first");
    sleep(Duration::from_secs(3)).await;
    assert_eq!(a.whereis("t").unwrap().run, first);

    may_end.store(true, Ordering::Relaxed);
    for handle in [second, third] {
        assert_eq!(timeout(SOON, handle.output()).await.unwrap().unwrap().at, 7);
    }
    sleep(Duration::from_secs(3)).await;
    assert_eq!(a.whereis("t").unwrap().run.number, first.number + 1);
    a.close().await;
}

#[tokio::test(start_paused = true)]
async fn cancel_drops_an_earlier_follow_up_but_not_a_later_start() {
    let a = ready(builder("a", Seeds::None, Arc::new(AtomicBool::new(true))).queue()).await;
    let slow = CountTo { end: u64::MAX, pause_ms: 900 };
    let first = a.run::<Count>("t", slow).await.unwrap();
    let dropped = a.enqueue::<Count>("t", ONCE, Enqueue::default().follow_up()).await.unwrap();
    first.cancel().await.unwrap();
    assert_eq!(timeout(SOON, dropped.output()).await.unwrap().unwrap_err(), OutputError::Cancelled);

    a.rerun::<Count>("t", slow).await.unwrap().cancel().await.unwrap();
    assert!(!a.whereis("t").unwrap().state.is_ended(), "its step has not returned");
    let next = a.enqueue::<Count>("t", ONCE, Enqueue::default().again()).await.unwrap();
    assert_eq!(timeout(SOON, next.output()).await.unwrap().unwrap().at, 1);
    a.close().await;
}

/// Nodes with a queue, on which `Count` ends.
async fn queue_nodes<const N: usize>() -> [Node; N] {
    let mut nodes = Vec::new();
    for number in 0..N {
        let node = builder(&format!("n{number}"), seeds_of(nodes.first()), Arc::new(true.into()));
        nodes.push(ready(node.queue()).await);
    }
    until("all are linked", || {
        nodes.iter().all(|node| node.peers().iter().filter(|peer| peer.linked).count() == N - 1)
    })
    .await;
    nodes.try_into().unwrap()
}

#[tokio::test(start_paused = true)]
async fn cancel_drops_the_follow_up_of_a_run_that_its_last_step_finishes() {
    let [a, b, c] = queue_nodes().await;
    for (name, node) in [("t/1", &a), ("t/2", &b), ("t/3", &c)] {
        let first = node.run::<Count>(name, CountTo { end: 1, pause_ms: 500 }).await.unwrap();
        let next = a.enqueue::<Count>(name, ONCE, Enqueue::default().follow_up()).await.unwrap();
        first.cancel().await.unwrap();
        assert_eq!(timeout(SOON, first.output()).await.unwrap().unwrap().at, 1);
        assert_eq!(
            timeout(SOON, next.output()).await.unwrap().unwrap_err(),
            OutputError::Cancelled
        );
    }
    tokio::join!(a.close(), b.close(), c.close());
}

#[tokio::test(start_paused = true)]
async fn a_follow_up_is_cancelled_by_its_own_handle() {
    let [a, b] = queue_nodes().await;
    let first = a.run::<Count>("t", CountTo { end: 10, pause_ms: 500 }).await.unwrap();
    let next = b.enqueue::<Count>("t", ONCE, Enqueue::default().follow_up()).await.unwrap();
    next.cancel().await.unwrap();
    assert_eq!(timeout(SOON, first.output()).await.unwrap().unwrap().at, 10);
    assert_eq!(timeout(SOON, next.output()).await.unwrap().unwrap_err(), OutputError::Cancelled);
    tokio::join!(a.close(), b.close());
}

#[tokio::test(start_paused = true)]
async fn cancel_succeeds_while_the_queue_admits_the_task() {
    let [a, b, c] = queue_nodes().await;
    let cancel = async |number: usize| {
        let node = [&a, &b, &c][number % 3];
        let task = node.enqueue::<Count>(number.to_string(), ENDLESS, Enqueue::default());
        let task = task.await.unwrap();
        for _ in 0..number {
            tokio::task::yield_now().await;
        }
        task.cancel().await.unwrap();
        assert_eq!(
            timeout(SOON, task.output()).await.unwrap().unwrap_err(),
            OutputError::Cancelled
        );
    };
    futures_util::future::join_all((0..60).map(cancel)).await;
    tokio::join!(a.close(), b.close(), c.close());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn cancel_by_filter_finds_tasks_that_have_just_started_in_a_large_cluster() {
    use crate::inspect::{BulkCommand, TaskQuery};

    let nodes: [Node; 9] = queue_nodes().await;
    nodes[0].enqueue::<Count>("first", ONCE, Enqueue::default()).await.unwrap();
    // Starts ask only their witnesses once the cluster has been stable for a while.
    sleep(Duration::from_secs(3)).await;
    let start = |number| nodes[0].run::<Count>(format!("t/{number}"), ENDLESS);
    let tasks = futures_util::future::try_join_all((0..20).map(start)).await.unwrap();
    let query = TaskQuery { prefix: "t/".into(), ..TaskQuery::default() };
    assert_eq!(nodes[8].bulk(BulkCommand::Cancel, &query).await.unwrap().changed, tasks.len());
    futures_util::future::join_all(nodes.map(async |node| node.close().await)).await;
}
