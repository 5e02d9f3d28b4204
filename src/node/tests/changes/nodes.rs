//! Changes to the number of nodes, and to their disks.

use super::*;

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn disks_are_added_in_a_rolling_deploy_and_then_keep_everything() {
    let mut cluster = Cluster::with_workload(&Setup::memory()).await;
    cluster.roll(&Setup::disk()).await;
    cluster.restart(&Setup::disk()).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn disks_are_dropped_in_a_rolling_deploy() {
    let mut cluster = Cluster::with_workload(&Setup::disk()).await;
    cluster.roll(&Setup::memory()).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_queue_is_added_in_a_rolling_deploy() {
    let mut cluster = Cluster::new(&["a", "b", "c"], &Setup::memory().without_queue()).await;
    cluster.workload.start(&cluster.nodes).await;
    cluster.replace(&["d"], &Setup::memory()).await;
    cluster.workload.enqueue(&cluster.nodes[2..]).await;
    cluster.replace(&["e", "f"], &Setup::memory()).await;
    cluster.assert_all_continue().await;
}
