//! The deploy that added the store is rolled back, and out again.

use super::*;

/// Starts a node, and then stops the last one.
async fn replace(old: Node, id: &str, change: impl FnOnce(NodeBuilder) -> NodeBuilder) -> Node {
    let new = ready(change(Stage::node(id, Some(&old), None).actor(List(Arc::default())))).await;
    sleep(3 * SECOND).await;
    old.leave().await.unwrap();
    sleep(10 * SECOND).await;
    new
}

/// A node that has never heard of the actor "a", which sleeps in the store.
async fn beside_a_sleeper(store: &MemoryStore) -> Node {
    let start = |id| ready(Stage::node(id, None, Some(store)).actor(List(Arc::default())));
    let first = start("first").await;
    first.actor::<List>('a').ask(vec![Op::Push(100)]).await.unwrap();
    sleep(10 * SECOND).await;
    first.leave().await.unwrap();
    start("second").await
}

#[tokio::test(start_paused = true)]
async fn a_node_that_lacks_the_store_neither_creates_nor_shows_an_empty_actor() {
    let store = MemoryStore::with_clock(Arc::new(TokioClock));
    let node = replace(beside_a_sleeper(&store).await, "without", |node| node).await;
    let list = node.actor::<List>('a');
    for error in [list.state().await.unwrap_err(), list.ask(vec![Op::Push(5)]).await.unwrap_err()] {
        assert!(error.to_string().contains("restore the node's `store` setting"), "{error}");
    }
    let node = replace(node, "again", |node| node.store(store.clone())).await;
    assert_eq!(node.actor::<List>('a').state().await, Ok(vec![100]));
}

#[tokio::test(start_paused = true)]
async fn an_actor_in_the_store_continues_after_it_has_displaced_another() {
    for is_paused in [false, true] {
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        let node =
            replace(beside_a_sleeper(&store).await, "without", NodeBuilder::without_store).await;
        assert_eq!(node.actor::<List>('a').ask(vec![Op::Push(5)]).await, Ok(1));
        if is_paused {
            node.task("list/a").pause().await.unwrap();
        }
        let node = replace(node, "again", |node| node.store(store.clone())).await;
        let list = node.actor::<List>('a');
        assert_eq!(list.state().await, Ok(vec![100]), "{is_paused}");
        assert_eq!(list.ask(vec![Op::Push(1)]).await, Ok(2), "{is_paused}");
        assert_eq!(list.state().await, Ok(vec![100, 1]), "{is_paused}");
    }
}
