//! Commands for a failed task, at a node to which gossip has yet to bring the failure.

use futures_util::future::{join_all, try_join_all};

use super::*;
use crate::inspect::BulkCommand::Retry;

async fn at_a_late_node(command: impl AsyncFn(&Node, &str)) {
    with_both(async |it| {
        // Replicas learn of a failure at once.
        for _ in 0..3 {
            it.add().await;
        }
        // A node's first change is pushed at once, and the next ones wait.
        let name = |n: u64| format!("t/{n:02}");
        let enqueue = |n: u64| {
            let failing = Order { fails: true, work_ms: 3000 + n * 7, ..Order::default() };
            it.node().enqueue::<Import>(name(n), failing, Enqueue::default())
        };
        try_join_all((0..24).map(enqueue)).await.unwrap();
        let command_if_one_is_late = async |n| {
            let knows = |node: &Node| {
                node.whereis(&name(n)).is_some_and(|it| it.state == TaskState::Failed)
            };
            while !it.nodes.iter().any(knows) {
                sleep(Duration::from_millis(1)).await;
            }
            sleep(Duration::from_millis(2)).await;
            let Some(late) = it.nodes.iter().find(|node| !knows(node)) else { return false };
            command(late, &name(n)).await;
            true
        };
        let had_late_node = join_all((0..24).map(command_if_one_is_late)).await;
        assert!(had_late_node.contains(&true) || it.store.is_some());
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retries_a_failure_that_gossip_has_yet_to_bring() {
    at_a_late_node(async |node, name| {
        let query = TaskQuery { prefix: name.to_owned(), ..imports() };
        assert_eq!(node.bulk(Retry, &query).await.unwrap().changed, 1, "{name}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retries_by_name_a_failure_that_gossip_has_yet_to_bring() {
    at_a_late_node(async |node, name| node.task(name).retry().await.unwrap()).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn dismisses_a_failure_that_gossip_has_yet_to_bring() {
    at_a_late_node(async |node, name| {
        node.task(name).dismiss().await.unwrap();
        // With a store, `why` shows the dismissal only once gossip has brought the failure.
        sleep(SECOND * 3).await;
        assert_eq!(node.task(name).why().await.unwrap().reason, "dismissed", "{name}");
    })
    .await;
}
