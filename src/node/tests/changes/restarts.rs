//! The node that stops last has work that its peers know nothing of, and it returns last (Rule 14).

use super::traffic::{Does, NUMBER, Recorder};
use super::workload::{Order, Stage, after};
use super::*;
use crate::inspect::{BulkCommand, TaskQuery};
use crate::nodes::NodeOrder;
use crate::store::{Enqueue, MemoryStore};

impl Cluster {
    /// Stops "b", the last node, and starts "a" without it. Returns "a".
    async fn swap_nodes(&mut self, setup: &Setup) -> Node {
        sleep(SECOND).await;
        self.stop(&["b"]).await;
        self.start(&["a"], setup).await;
        sleep(2 * SECOND).await;
        self.nodes[0].clone()
    }

    /// "b" has started the task "late" on its own, under a limit of one. Only "a" is back.
    async fn without_late_task(setup: &Setup) -> (Self, Node) {
        let mut cluster = Self::new(&["a", "b"], setup).await;
        cluster.stop(&["a"]).await;
        cluster.nodes[0].enqueue::<Recorder>("late", Does::ReadAll, one_at_a_time()).await.unwrap();
        let node = cluster.swap_nodes(setup).await;
        (cluster, node)
    }
}

fn one_at_a_time() -> Enqueue {
    Enqueue::default().limit("one", 1).unwrap()
}

#[tokio::test(start_paused = true)]
async fn enqueues_and_signals_wait_for_the_runs_of_the_last_node() {
    let recorder = Recorder::default();
    let setup = Setup::disk().with_recorder(&recorder);
    let (mut cluster, a) = Cluster::without_late_task(&setup).await;
    let refused = a.enqueue::<Recorder>("next", Does::Record(1), one_at_a_time()).await;
    assert!(matches!(&refused, Err(error) if error.to_string().contains("waits for b,")));

    let (joined, next, signalled, ()) = tokio::join!(
        a.enqueue::<Recorder>("late", Does::Record(0), one_at_a_time()),
        a.enqueue::<Recorder>("next", Does::Record(2), one_at_a_time()),
        async { a.get::<Recorder>("late").signal(NUMBER, 7).await },
        cluster.start(&["b"], &setup),
    );
    signalled.unwrap();
    sleep(5 * SECOND).await;
    assert_eq!((recorder.of("late"), recorder.of("next")), (vec![7], vec![]));
    joined.unwrap().cancel().await.unwrap();
    assert_eq!(next.unwrap().output().await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn the_first_accepted_pause_by_filter_reaches_the_runs_of_the_last_node() {
    let setup = Setup::disk().with_recorder(&Recorder::default());
    let (mut cluster, a) = Cluster::without_late_task(&setup).await;
    cluster.launch("b", &setup).await;
    let (began, query) = (Instant::now(), TaskQuery::default());
    while a.bulk(BulkCommand::Pause, &query).await.is_err() {
        assert!(began.elapsed() < SOON);
        sleep(SECOND / 20).await;
    }
    until("the task is paused", || a.get::<Recorder>("late").state() == Some(TaskState::Paused))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_by_filter_reaches_a_task_that_waits_for_a_node() {
    let mut cluster = Cluster::new(&["a"], &Setup::memory()).await;
    cluster.nodes[0].run::<Order>("order", Stage::Running).await.unwrap();
    cluster.replace(&["b"], &Setup { has_kind: false, ..Setup::memory() }).await;
    let (node, query) = (cluster.nodes[0].clone(), TaskQuery::default());
    let state = || node.get::<Order>("order").state();
    until("the task is parked", || state() == Some(TaskState::Parked)).await;
    for command in [BulkCommand::Pause, BulkCommand::Resume, BulkCommand::Pause] {
        assert_eq!(node.bulk(command, &query).await.unwrap().changed, 1, "{command:?}");
    }
    cluster.start(&["c"], &Setup::memory()).await;
    until("the task is paused", || state() == Some(TaskState::Paused)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_failure_on_an_older_disk_does_not_undo_a_retry() {
    // The failure leaves gossip, or stays in it.
    for (max_names, has_finished) in [(1000, true), (1000, false), (19, true), (19, false)] {
        let recorder = Recorder::default();
        let setup = Setup::disk().with_recorder(&recorder).with(move |it| it.max_names(max_names));
        let mut cluster = Cluster::new(&["a", "b"], &setup).await;
        let task = cluster.nodes[1].run::<Recorder>("job", Does::FailThenRead).await.unwrap();
        task.output().await.unwrap_err();
        sleep(SOON).await;
        cluster.stop(&["a"]).await;
        task.retry().await.unwrap();
        if has_finished {
            task.signal(NUMBER, 7).await.unwrap();
        }
        let task = cluster.swap_nodes(&setup).await.get::<Recorder>("job");
        cluster.start(&["b"], &setup).await;
        sleep(5 * SECOND).await;
        if !has_finished {
            task.signal(NUMBER, 7).await.unwrap();
        }
        assert_eq!(timeout(SOON, task.output()).await, Ok(Ok(7)), "{max_names}, {has_finished}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_run_without_a_checkpoint_waits_for_its_limit_after_a_restart() {
    let recorder = Recorder::default();
    let setup = Setup::disk().with_recorder(&recorder);
    let mut cluster = Cluster::new(&["a"], &setup).await;
    let node = &cluster.nodes[0];
    let job = node.enqueue::<Recorder>("job", Does::FailThenRead, one_at_a_time()).await.unwrap();
    job.output().await.unwrap_err();
    node.enqueue::<Recorder>("blocker", Does::ReadAll, one_at_a_time()).await.unwrap();
    sleep(SECOND).await;
    job.retry().await.unwrap();
    job.signal(NUMBER, 7).await.unwrap();
    for _ in 0..2 {
        cluster.stop(&["a"]).await;
        cluster.start(&["a"], &setup).await;
        sleep(5 * SECOND).await;
        assert_eq!(recorder.of("job"), [0]);
    }
    let node = &cluster.nodes[0];
    node.get::<Recorder>("blocker").cancel().await.unwrap();
    assert_eq!(timeout(SOON, node.get::<Recorder>("job").output()).await, Ok(Ok(7)));
}

#[tokio::test(start_paused = true)]
async fn an_earlier_end_does_not_answer_for_the_run_on_the_last_node() {
    let setup = Setup::disk().with_recorder(&Recorder::default());
    let mut cluster = Cluster::new(&["a", "b"], &setup).await;
    cluster.nodes[0].run::<Recorder>("job", Does::Record(1)).await.unwrap().output().await.unwrap();
    cluster.stop(&["a"]).await;
    // The name has a record already, so this run only waits for its signal.
    cluster.nodes[0].rerun::<Recorder>("job", Does::FailThenRead).await.unwrap();
    let a = cluster.swap_nodes(&setup).await;
    let task = a.get::<Recorder>("job");
    let why = a.task("job").why().await.map(drop);
    for result in [why, task.retry().await, task.dismiss().await, task.cancel().await] {
        assert!(format!("{result:?}").contains("waits for b,"), "{result:?}");
    }
    let on_b = async {
        cluster.start(&["b"], &setup).await;
        cluster.nodes[1].get::<Recorder>("job").output().await
    };
    let signal = async { task.signal(NUMBER, 7).await.unwrap() };
    assert_eq!(tokio::join!(task.output(), on_b, signal), (Ok(7), Ok(7), ()));
}

#[tokio::test(start_paused = true)]
async fn the_last_node_ends_no_wait_without_its_directory() {
    let recorder = Recorder::default();
    let setup = Setup::disk().with_recorder(&recorder);
    let (mut cluster, a) = Cluster::without_late_task(&setup).await;
    cluster.move_disk("b", "aside");
    cluster.start(&["b"], &setup).await;
    cluster.assert_first_screen_says("without the data directory", "that directory").await;
    let refused = a.run::<Recorder>("late", Does::Record(1)).await;
    assert!(matches!(&refused, Err(error) if error.to_string().contains("waits for b,")));

    cluster.stop(&["b"]).await;
    cluster.move_disk("b", "empty");
    cluster.move_disk("aside", "b");
    cluster.start(&["b"], &setup).await;
    a.get::<Recorder>("late").signal(NUMBER, 7).await.unwrap();
    until("the saved run continues", || recorder.of("late") == [7]).await;
}

#[tokio::test(start_paused = true)]
async fn stop_waiting_takes_the_id_of_the_only_missing_node() {
    let (_cluster, a) =
        Cluster::without_late_task(&Setup::disk().with_recorder(&Recorder::default())).await;
    a.order("unknown", NodeOrder::StopWaiting).await.unwrap_err();
    a.order("b", NodeOrder::StopWaiting).await.unwrap();
    let task = a.run::<Recorder>("next", Does::Record(1)).await.unwrap();
    assert_eq!(task.output().await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn a_late_queue_is_reported_if_the_cluster_has_imported_an_older_one() {
    let with_store = Setup::disk().with_store(&MemoryStore::with_clock(Arc::new(TokioClock)));
    let mut cluster = Cluster::new(&["a", "b"], &Setup::disk()).await;
    let later = || after(100 * SOON);
    cluster.nodes[0].enqueue::<Order>("early", Stage::Finished, later()).await.unwrap();
    cluster.stop(&["a"]).await;
    cluster.nodes[0].enqueue::<Order>("late", Stage::Finished, later()).await.unwrap();
    let a = cluster.swap_nodes(&with_store).await;
    a.order("a", NodeOrder::StopWaiting).await.unwrap();
    sleep(10 * SECOND).await;
    assert_eq!(cluster.reported("state_not_merged").await, None);
    cluster.start(&["b"], &with_store).await;
    cluster.assert_first_screen_says("handover.queue", "repeat").await;
}
