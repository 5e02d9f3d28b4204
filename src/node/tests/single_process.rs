//! `NodeBuilder::single_process`, with the default timing.

use super::*;
use crate::Timing;
use crate::errors::StartError;
use crate::store::MemoryStore;

fn single(id: &str) -> NodeBuilder {
    builder(id, Seeds::None, Arc::default()).timing(Timing::default()).single_process()
}

async fn count(node: &Node) {
    let task = node.run::<Count>("sheep", CountTo { end: u64::MAX, pause_ms: 20 }).await.unwrap();
    counted(&task, 30).await;
}

fn runs_here(node: &Node) -> bool {
    let entry = node.whereis("sheep");
    entry.is_some_and(|it| it.session == *node.session() && it.state == TaskState::Running)
}

/// The clock is virtual, so this measures the node's waits.
async fn resumes_within_a_second(builder: impl Fn() -> NodeBuilder) {
    let node = ready(builder()).await;
    count(&node).await;
    node.close().await;
    // It dies before it can tell the store of its predecessor.
    // With a seed, the start does not wait until the node is ready.
    builder().seeds(node.address()).start().await.unwrap().close().await;
    let began = Instant::now();
    let node = builder().start().await.unwrap();
    until("it resumes", || runs_here(&node)).await;
    counted(&node.get("sheep"), 35).await;
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    node.close().await;
}

#[tokio::test(start_paused = true)]
async fn resumes_the_tasks_of_a_store_at_once() {
    let store = MemoryStore::with_clock(Arc::new(TokioClock));
    resumes_within_a_second(|| single("a").store(store.clone())).await;
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn resumes_the_tasks_of_a_data_directory_at_once() {
    let directory = tempfile::tempdir().unwrap();
    resumes_within_a_second(|| single("a").data_dir(directory.path())).await;
}

#[tokio::test(start_paused = true)]
async fn a_second_process_is_refused_or_takes_no_task() {
    let store = MemoryStore::with_clock(Arc::new(TokioClock));
    let first = ready(single("a").store(store.clone())).await;
    count(&first).await;
    let refused = single("a").store(store.clone()).start().await.unwrap_err();
    assert!(matches!(refused, StartError::AlreadyRunning(_)), "{refused}");
    let other = ready(single("b").store(store.clone())).await;
    sleep(Duration::from_secs(15)).await;
    assert!(runs_here(&first) && !runs_here(&other));
    tokio::join!(first.close(), other.close());
}

/// Returns the minutes that pass on the node's clock during a sleep.
struct Nap;

impl crate::flow::Flow for Nap {
    const KIND: &'static str = "nap";
    type Args = ();
    type Output = u64;

    async fn run(&self, f: &mut crate::flow::FlowCx, (): &()) -> crate::Result<u64> {
        let began = f.step("before", |s| async move { Ok(s.now()) }).await?;
        f.sleep("nap", Duration::from_secs(120)).await?;
        f.step("after", |s| async move { Ok(s.now().duration_since(began)?.as_secs() / 60) }).await
    }
}

fn as_in_a_users_test() -> NodeBuilder {
    Node::builder(cluster_name()).node_id("a").revision("r1").single_process().task(Nap)
}

#[tokio::test]
async fn node_is_ready_when_it_has_started() {
    let node = as_in_a_users_test().start().await.unwrap();
    assert!(node.is_ready());
    node.run::<Nap>("nap", ()).await.unwrap();
    node.close().await;
}

#[tokio::test(start_paused = true)]
async fn lone_node_follows_a_paused_clock() {
    let node = as_in_a_users_test().start().await.unwrap();
    let nap = node.run::<Nap>("nap", ()).await.unwrap();
    assert_eq!(timeout(SOON * 5, nap.output()).await.unwrap(), Ok(2));
    node.leave().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn node_that_cannot_follow_a_paused_clock_says_so() {
    let refused = as_in_a_users_test().store(MemoryStore::default()).start().await.unwrap_err();
    assert!(refused.to_string().contains("start_paused"), "{refused}");
}
