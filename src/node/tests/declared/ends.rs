//! Declared tasks that have finished or were cancelled.

use super::*;

/// Outlasts the kind's retention and its tombstones, on new nodes.
#[cfg(feature = "redb")]
async fn replace_nodes_and_wait(cluster: &mut Cluster) {
    match cluster.keeps {
        Keeps::Memory => drop(cluster.deploy(&declaring("r2", 1)).await),
        _ => drop(cluster.restart(&declaring("r2", 1)).await),
    }
    cluster.assert_stopped("feed/0", MINUTE * 4).await;
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_finished_task_stays_finished_until_a_retry() {
    for keeps in [Keeps::Memory, Keeps::Disk, Keeps::Store] {
        let mut cluster = Cluster::new(keeps, &declaring("r1", 1), 1).await;
        cluster.world().last_offset = Some(3);
        until("it finishes", || cluster.reads("feed/0").len() == 3).await;
        sleep(Duration::from_secs(1)).await;
        replace_nodes_and_wait(&mut cluster).await;
        assert_eq!(cluster.node().get::<Feed>("feed/0").output().await.unwrap(), 3);
        assert_eq!(cluster.reads("feed/0").len(), 3);
        cluster.world().reads.clear();
        cluster.node().task("feed/0").retry().await.unwrap();
        assert_eq!(cluster.continues("feed/0").await, "r2");
        cluster.assert_each_offset_once();
    }
}

async fn cancel(cluster: &Cluster) {
    let task = cluster.node().get::<Feed>("feed/0");
    task.cancel().await.unwrap();
    let end = timeout(SOON, task.output()).await.unwrap();
    assert!(matches!(end, Err(OutputError::Cancelled)), "{end:?}");
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_cancelled_task_stays_stopped_and_a_retry_continues_it() {
    for keeps in [Keeps::Memory, Keeps::Disk, Keeps::Store] {
        let mut cluster = Cluster::new(keeps, &declaring("r1", 1), 1).await;
        cluster.continues("feed/0").await;
        cancel(&cluster).await;
        replace_nodes_and_wait(&mut cluster).await;
        cluster.node().task("feed/0").retry().await.unwrap();
        assert_eq!(cluster.continues("feed/0").await, "r2");

        // A paused task has no loop that could leave its state, and a console has no arguments.
        cluster.node().task("feed/0").pause().await.unwrap();
        cluster.assert_stopped("feed/0", Duration::ZERO).await;
        cancel(&cluster).await;
        let console = cluster.add(&plain("console")).await;
        sleep(Duration::from_secs(1)).await;
        console.task("feed/0").retry().await.unwrap();
        assert_eq!(cluster.continues("feed/0").await, "r2");
        cluster.assert_each_offset_once();
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_that_the_store_has_dropped_is_not_replaced_unasked() {
    let cluster = Cluster::new(Keeps::Store, &declaring("large", 1), 1).await;
    cluster.continues("feed/0").await;
    cancel(&cluster).await;
    let task = cluster.node().task("feed/0");
    let refusal = task.retry().await.unwrap_err().to_string();
    assert!(refusal.contains("retry from the step `start`"), "{refusal}");
    cluster.world().reads.clear();
    task.retry_from("start").await.unwrap();
    cluster.continues("feed/0").await;
    cluster.assert_each_offset_once();
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_task_of_a_declared_kind_fails_and_ends_as_usual() {
    let cluster = Cluster::new(Keeps::Memory, &declaring("r1", 1), 1).await;
    let task = cluster.node().run::<Feed>("other", "once".into()).await.unwrap();
    cluster.world().is_away = true;
    assert!(matches!(task.output().await, Err(OutputError::Failed(_))));
    cluster.world().is_away = false;
    task.retry().await.unwrap();
    task.cancel().await.unwrap();
    task.output().await.unwrap_err();
    assert_eq!(task.retry().await, Err(HandleError::Cancelled));
}

/// Deploys a store, and stops all nodes for longer than the store keeps the ordinary runs of the kind.
async fn import_and_wait(cluster: &mut Cluster) {
    cluster.keeps = Keeps::Store;
    cluster.deploy(&declaring("r2", 1)).await;
    sleep(MINUTE).await;
    cluster.stop_oldest().await;
    sleep(MINUTE * 120).await;
    let before = cluster.reads("feed/0");
    cluster.add(&declaring("r2", 1)).await;
    sleep(MINUTE * 2).await;
    assert_eq!(cluster.reads("feed/0"), before);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_task_keeps_its_state_through_an_import() {
    let mut cluster = Cluster::new(Keeps::Memory, &declaring("r1", 1), 1).await;
    cluster.continues("feed/0").await;
    cancel(&cluster).await;
    import_and_wait(&mut cluster).await;
    cluster.node().task("feed/0").retry().await.unwrap();
    cluster.continues("feed/0").await;
    cluster.assert_each_offset_once();
}

#[tokio::test(start_paused = true)]
async fn a_finished_task_stays_finished_through_an_import() {
    let mut cluster = Cluster::new(Keeps::Memory, &declaring("r1", 1), 1).await;
    cluster.world().last_offset = Some(3);
    until("it finishes", || cluster.reads("feed/0").len() == 3).await;
    import_and_wait(&mut cluster).await;
    assert_eq!(cluster.node().get::<Feed>("feed/0").output().await.unwrap(), 3);
}
