//! `NodeBuilder::single_process`, with the default timing.

use super::*;
use crate::store::MemoryStore;
use crate::{StartError, Timing};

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
    builder().start().await.unwrap().close().await;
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
