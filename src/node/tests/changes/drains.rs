//! A drain never reports as safe a state that only its own memory has.

use super::workload::{Order, Stage, after};
use super::*;
use crate::inspect::Verdict;
use crate::node::shared::QUEUE;

fn abandoned(reports: &[DrainReport]) -> Vec<&str> {
    reports.iter().flat_map(|report| &report.abandoned).map(Name::as_str).collect()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_last_nodes_without_disks_name_every_run_that_could_have_continued() {
    let reduced = Setup { has_kind: false, ..Setup::memory().without_queue() };
    for setup in [Setup::memory(), reduced] {
        for last in [&["c"][..], &["a", "b", "c"]] {
            let mut cluster = Cluster::with_workload(&Setup::memory()).await;
            cluster.roll(&setup).await;
            cluster.stop(&["a", "b"][..3 - last.len()]).await;
            let reports = cluster.drain(last).await;
            let (mut lost, case) = (abandoned(&reports), (last, setup.has_kind));
            lost.sort_unstable();
            lost.dedup();
            for stage in Stage::STARTED {
                let is_over = matches!(stage, Stage::Finished | Stage::Cancelled);
                for name in stage.names() {
                    assert_eq!(lost.contains(&&*name), !is_over, "{case:?}: {name} in {lost:?}");
                }
            }
            let inboxes = lost.iter().filter(|name| name.starts_with("handover.inbox/"));
            assert_eq!(inboxes.count(), Stage::Signalled.names().count(), "{case:?}: {lost:?}");
            assert!(lost.contains(&QUEUE), "{case:?}: {lost:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_was_enqueued_just_before_the_last_drain_is_reported() {
    let mut cluster = Cluster::new(&["a"], &Setup::memory()).await;
    for (name, delay) in [("now", Duration::ZERO), ("later", SOON)] {
        sleep(5 * SECOND).await;
        let how = after(delay);
        cluster.nodes[0].enqueue::<Order>(name, Stage::Finished, how).await.unwrap();
    }
    assert_eq!(abandoned(&cluster.drain(&["a"]).await), [QUEUE]);
}

async fn fail(node: &Node, name: &str) {
    node.run::<Order>(name, Stage::Failed).await.unwrap().output().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_failed_run_is_reported_unless_it_is_dismissed() {
    // The failures leave gossip, or stay in it.
    for max_names in [19, 1000] {
        let setup = Setup::memory().with(move |node| node.max_names(max_names));
        let mut cluster = Cluster::new(&["a"], &setup).await;
        fail(&cluster.nodes[0], "open").await;
        fail(&cluster.nodes[0], "dismissed").await;
        cluster.nodes[0].task("dismissed").dismiss().await.unwrap();
        sleep(SOON).await;
        assert_eq!(cluster.nodes[0].rehearse_stop("a").await.unwrap().verdict, Verdict::No);
        assert_eq!(abandoned(&cluster.drain(&["a"]).await), ["open"], "{max_names}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_run_is_not_reported_if_the_disk_of_a_stopped_peer_has_it() {
    let mut cluster = Cluster::new(&["a"], &Setup::disk()).await;
    cluster.start(&["b"], &Setup::memory()).await;
    fail(&cluster.nodes[1], "before").await;
    sleep(5 * SECOND).await;
    cluster.stop(&["a"]).await;
    fail(&cluster.nodes[0], "after").await;
    assert_eq!(abandoned(&cluster.drain(&["b"]).await), ["after"]);
    cluster.start(&["a"], &Setup::disk()).await;
    assert_eq!(cluster.nodes[0].get::<Order>("before").state(), Some(TaskState::Failed));
}
