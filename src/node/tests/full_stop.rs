//! All nodes stop on purpose, and return on their data directories.

use std::path::Path;

use super::*;
use crate::errors::MailError;
use crate::nodes::NodeOrder;

const ROOMS: usize = 12;

async fn on_disk(root: &Path, id: &str, seed: Option<&Node>) -> Node {
    ready(builder(id, seeds_of(seed), Arc::default()).data_dir(root.join(id)).queue()).await
}

/// Returns how many calls the room has had.
async fn call(node: &Node, room: usize) -> Result<u64, MailError> {
    node.get::<Asked>(&format!("room/{room}")).ask("hello".to_owned()).or_start(()).await
}

async fn call_all(node: &Node) -> Vec<u64> {
    futures_util::future::try_join_all((0..ROOMS).map(|room| call(node, room))).await.unwrap()
}

async fn stop(node: Node) {
    assert!(node.drain().await.is_clean());
    node.leave().await.unwrap();
}

async fn three_nodes(root: &Path) -> [Node; 3] {
    let a = on_disk(root, "a", None).await;
    let (b, c) = (on_disk(root, "b", Some(&a)).await, on_disk(root, "c", Some(&a)).await);
    assert_eq!(call_all(&c).await, [1; ROOMS]);
    [a, b, c]
}

/// Each room has had two calls, and only "c" knows of the second. The other two nodes are back.
async fn without_last_node(root: &Path) -> [Node; 2] {
    let [a, b, c] = three_nodes(root).await;
    stop(a).await;
    stop(b).await;
    assert_eq!(call_all(&c).await, [2; ROOMS]);
    assert_eq!(call(&c, ROOMS).await.unwrap(), 1);
    stop(c).await;
    let a = on_disk(root, "a", None).await;
    let b = on_disk(root, "b", Some(&a)).await;
    sleep(Duration::from_secs(2)).await;
    [a, b]
}

#[tokio::test(start_paused = true)]
async fn calls_wait_for_the_last_node_and_its_tasks_are_spread() {
    let root = tempfile::tempdir().unwrap();
    let [a, b] = without_last_node(root.path()).await;
    let late = async {
        sleep(Duration::from_secs(3)).await;
        on_disk(root.path(), "c", Some(&a)).await
    };
    let (known, unknown, c) = tokio::join!(call_all(&a), call(&b, ROOMS), late);
    assert_eq!((known, unknown.unwrap()), (vec![3; ROOMS], 2));
    sleep(Duration::from_secs(3)).await;
    let overview = c.overview().await.unwrap();
    assert_eq!(overview.troubles, []);
    assert!(overview.nodes.iter().all(|node| node.tasks >= 3), "{:?}", overview.nodes);
}

#[tokio::test(start_paused = true)]
async fn operator_sees_the_missing_node_and_continues_without_it() {
    let root = tempfile::tempdir().unwrap();
    let [a, b] = without_last_node(root.path()).await;
    let why = b.task("room/0").why().await.unwrap();
    assert!(why.text.starts_with("waits for c,"), "{why:?}");
    assert_eq!(why.command.as_deref(), Some("handover stop-waiting b"));
    let troubles = b.overview().await.unwrap().troubles;
    assert_eq!(Vec::from_iter(troubles.iter().map(|it| &it.why.text)), [&why.text]);
    let room = b.get::<Asked>("room/0");
    let asked = room.ask::<_, u64>(String::new()).or_start(()).timeout(Duration::from_secs(1));
    for error in [
        asked.await.unwrap_err().to_string(),
        room.pause().await.unwrap_err().to_string(),
        b.task(format!("room/{ROOMS}")).why().await.unwrap_err().to_string(),
    ] {
        assert!(error.contains("waits for c,"), "{error}");
    }

    b.order("a", NodeOrder::StopWaiting).await.unwrap();
    assert_eq!(call(&a, 0).await.unwrap(), 2);
    sleep(Duration::from_secs(2)).await;
    let c = on_disk(root.path(), "c", Some(&a)).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(call_all(&c).await, [3; ROOMS]);
}

#[tokio::test(start_paused = true)]
async fn one_node_of_a_joint_drain_has_all_final_states() {
    let root = tempfile::tempdir().unwrap();
    let nodes = three_nodes(root.path()).await;
    assert_eq!(call_all(&nodes[0]).await, [2; ROOMS]);
    futures_util::future::join_all(nodes.map(stop)).await;
    let b = on_disk(root.path(), "b", None).await;
    assert_eq!(call_all(&b).await, [3; ROOMS]);
}
