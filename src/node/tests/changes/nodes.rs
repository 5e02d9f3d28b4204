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

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn disks_that_were_dropped_return_with_old_states_and_repeat_nothing() {
    let mut cluster = Cluster::with_workload(&Setup::disk()).await;
    cluster.roll(&Setup::memory()).await;
    sleep(20 * SECOND).await;
    cluster.roll(&Setup::disk()).await;
    cluster.restart(&Setup::disk()).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn runs_continue_when_forgotten_data_directories_return() {
    let mut cluster = Cluster::with_workload(&Setup::disk()).await;
    cluster.restart(&Setup::memory()).await;
    cluster.restart(&Setup::disk()).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_single_node_gets_a_disk_through_its_replacement() {
    let mut cluster = Cluster::with_workload_on(&["a"], &Setup::memory()).await;
    cluster.assert_may_not_stop("a", "would be lost", "start another node first").await;
    cluster.replace(&["b"], &Setup::disk()).await;
    cluster.restart(&Setup::disk()).await;
    cluster.assert_all_continue().await;
}

async fn grow_and_shrink(setup: Setup) {
    for stops in [&[&["c"][..], &["b"]][..], &[&["a"], &["b"]], &[&["a", "b"]]] {
        eprintln!("stopping {stops:?}");
        let mut cluster = Cluster::with_workload_on(&["a"], &setup).await;
        cluster.start(&["b", "c"], &setup).await;
        for ids in stops {
            cluster.stop(ids).await;
        }
        if setup.has_disk {
            // The remaining node must not wait for those that have left for good.
            cluster.restart(&setup).await;
        }
        cluster.assert_all_continue().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn one_node_becomes_three_and_one_again_in_memory() {
    grow_and_shrink(Setup::memory()).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn one_node_becomes_three_and_one_again_with_disks() {
    grow_and_shrink(Setup::disk()).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn three_nodes_become_one_and_return_with_their_old_disks() {
    let mut cluster = Cluster::with_workload(&Setup::disk()).await;
    cluster.stop(&["b", "c"]).await;
    sleep(20 * SECOND).await;
    cluster.start(&["b", "c"], &Setup::disk()).await;
    cluster.stop(&["a"]).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
async fn a_command_by_filter_is_refused_until_the_node_that_stopped_last_returns() {
    let mut cluster = Cluster::new(&["a", "b"], &Setup::disk()).await;
    cluster.stop(&["a"]).await;
    cluster.nodes[0].run::<Asked>("job", ()).await.unwrap();
    cluster.stop(&["b"]).await;
    cluster.start(&["a"], &Setup::disk()).await;
    let (all, cancel) = (crate::inspect::TaskQuery::default(), crate::inspect::BulkCommand::Cancel);
    let refused = cluster.nodes[0].bulk(cancel, &all).await.unwrap_err();
    assert!(refused.to_string().contains("waits for b"), "{refused}");
}
