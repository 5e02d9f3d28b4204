//! Nodes that share only the store each have their own locks.

use super::*;
use crate::node::tests::logging::log_of_this_thread;

const WARNING: &str = "can hold the same lock";

async fn troubles(node: &Node) -> Vec<String> {
    let all = node.overview().await.unwrap().troubles.into_iter().map(|it| it.why);
    all.filter(|why| why.reason == "locks_not_shared").map(|why| why.text).collect()
}

fn warnings(log: &tempfile::NamedTempFile) -> usize {
    std::fs::read_to_string(log.path()).unwrap().matches(WARNING).count()
}

#[tokio::test(start_paused = true)]
async fn a_lock_beside_nodes_that_share_only_the_store_is_warned_of_once_and_shown() {
    let (log, _listening) = log_of_this_thread();
    let shop = Shop::new();
    let (a, b) = (shop.worker("a").await, shop.worker("b").await);
    sleep(SOON).await;
    assert_eq!((troubles(&a).await, warnings(&log)), (vec![], 0), "no lock was taken");

    a.names().with_lock("report", async |_| ()).await.unwrap();
    let [text] = &troubles(&a).await[..] else { panic!("the first screen is silent") };
    assert!(text.contains("only the store with b,"), "{text}");
    b.close().await;
    sleep(Duration::from_secs(6)).await;
    assert_eq!(troubles(&a).await, [""; 0]);

    let _web = shop.web().await;
    sleep(Duration::from_secs(8)).await;
    let [text] = &troubles(&a).await[..] else { panic!("a later node is not shown") };
    assert!(text.contains("only the store with web,"), "{text}");
    assert_eq!(warnings(&log), 1);
}

#[tokio::test(start_paused = true)]
async fn linked_nodes_that_start_leave_and_crash_raise_no_alarm_about_locks() {
    let (log, _listening) = log_of_this_thread();
    let shop = Shop::new();
    let a = shop.node("a", None).await;
    let _lock = a.names().lock("report").await.unwrap();
    sleep(Duration::from_secs(10)).await;
    let (b, c) = (shop.node("b", Some(&a)).await, shop.node("c", Some(&a)).await);
    sleep(Duration::from_secs(10)).await;
    b.leave().await.unwrap();
    c.close().await;
    // This process has crashed before it met a peer, and its session stays in the store.
    shop.worker("d").await.close().await;
    sleep(SOON).await;
    assert_eq!((troubles(&a).await, warnings(&log)), (vec![], 0));
}
