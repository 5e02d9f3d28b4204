//! Deploys that drop the queue or a kind.

use super::workload::{Order, Stage, after};
use super::*;
use crate::inspect::{BulkCommand, TaskQuery, Verdict};
use crate::node::shared::QUEUE;
use crate::store::Enqueue;

fn without_kind(setup: &Setup) -> Setup {
    Setup { has_kind: false, ..setup.clone() }
}

/// Ignores the warnings, keeps the reduced build through a further deploy, and then rolls back.
async fn drop_and_restore(full: Setup, reduced: Setup, text: &str, advice: &str) {
    let mut cluster = Cluster::with_workload(&full).await;
    cluster.replace(&["d", "e"], &reduced).await;
    cluster.assert_may_not_stop("c", text, advice).await;
    cluster.replace(&["f"], &reduced).await;
    cluster.assert_first_screen_says(text, advice).await;
    match full.has_disk {
        true => {
            cluster.restart(&reduced).await;
            // The nodes first wait for a peer that can run what their disks have.
            sleep(Timing::default().boot_wait).await;
        }
        false => cluster.roll(&reduced).await,
    }
    cluster.assert_first_screen_says(text, advice).await;
    cluster.roll(&full).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_dropped_queue_is_reported_and_keeps_its_tasks() {
    for setup in [Setup::memory(), Setup::disk()] {
        drop_and_restore(
            setup.clone(),
            setup.without_queue(),
            "queued tasks",
            "NodeBuilder::queue",
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_removed_kind_is_reported_and_keeps_its_runs() {
    for setup in [Setup::memory(), Setup::disk()] {
        drop_and_restore(setup.clone(), without_kind(&setup), "the kind order", "registers order")
            .await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_empty_queue_is_cancelled_before_or_after_the_deploy_and_can_be_added_again() {
    for is_cancelled_first in [true, false] {
        let reduced = Setup::memory().without_queue();
        let mut cluster = Cluster::new(&["a", "b", "c"], &Setup::memory()).await;
        cluster.workload.start(&cluster.nodes).await;
        let queued = cluster.nodes[0].enqueue::<Order>("t", Stage::Finished, Enqueue::default());
        queued.await.unwrap().output().await.unwrap();
        if is_cancelled_first {
            cluster.nodes[0].task(QUEUE).cancel().await.unwrap();
        }
        cluster.replace(&["d", "e"], &reduced).await;
        sleep(3 * SECOND).await;
        let check = cluster.nodes[0].rehearse_stop("c").await.unwrap();
        assert_eq!(check.verdict == Verdict::Yes, is_cancelled_first, "{check:?}");
        cluster.replace(&["f"], &reduced).await;
        if !is_cancelled_first {
            cluster.assert_first_screen_says("queue", "cancel handover.queue").await;
            cluster.nodes[0].task(QUEUE).cancel().await.unwrap();
        }
        sleep(3 * SECOND).await;
        let troubles = cluster.nodes[0].overview().await.unwrap().troubles;
        assert!(troubles.iter().all(|it| it.why.reason != "no_kind"), "{troubles:?}");
        cluster.roll(&Setup::memory()).await;
        cluster.workload.enqueue(&cluster.nodes).await;
        cluster.assert_all_continue().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_removed_kind_with_only_a_queued_task_is_reported() {
    let mut cluster = Cluster::new(&["a"], &Setup::memory()).await;
    let later = after(20 * SECOND);
    cluster.nodes[0].enqueue::<Order>("t", Stage::Delayed, later).await.unwrap();
    cluster.replace(&["b"], &without_kind(&Setup::memory())).await;
    sleep(90 * SECOND).await;
    cluster.assert_first_screen_says("order", "registers order").await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_runs_of_a_removed_kind_can_be_given_up() {
    let mut cluster = Cluster::with_workload(&Setup::memory()).await;
    cluster.roll(&without_kind(&Setup::memory())).await;
    sleep(5 * SECOND).await;
    let node = &cluster.nodes[0];
    let query = TaskQuery { kind: Some(Kind::new("order").unwrap()), ..TaskQuery::default() };
    for command in [BulkCommand::Cancel, BulkCommand::Dismiss] {
        let progress = node.bulk(command, &query).await.unwrap();
        assert_eq!(progress.failed, 0, "{progress:?}");
    }
    for name in Stage::Undoing.names() {
        node.task(name).cancel_without_undo().await.unwrap();
    }
    sleep(SOON).await;
    assert_eq!(node.overview().await.unwrap().troubles, []);
    cluster.stop(&["a", "b", "c"]).await;
}
