use std::time::UNIX_EPOCH;

use super::*;
use crate::clock::Clock;
use crate::inspect::BulkCommand::{Dismiss, Retry};

fn failing() -> Order {
    Order { steps: 2, fails: true, ..Order::default() }
}

impl Cluster {
    /// Checks every node's count of problems, and its list of them.
    async fn needs_you(&self, expected: usize) {
        for node in &self.nodes {
            let overview = node.overview().await.unwrap();
            assert_eq!(overview.needs_you, expected, "{:#?}", overview.troubles);
            let listed = node.tasks(&TaskQuery { failing: true, ..imports() }).await.unwrap();
            assert_eq!(listed.total, expected);
        }
    }

    async fn until_failed(&self, tasks: usize) {
        sleep(SECOND * 5).await;
        self.until_counts(|counts| (counts.failed, counts.waiting) == (tasks, 0)).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_dismissed_failure_needs_nobody_until_a_retry_fails_again() {
    with_both(async |it| {
        it.enqueue("mail", 2, failing(), Enqueue::default()).await;
        it.until_failed(2).await;
        it.needs_you(2).await;
        for node in &it.nodes[..2] {
            node.task("mail/0").dismiss().await.unwrap();
            it.needs_you(1).await;
        }
        let info = it.node().task("mail/0").info().await.unwrap();
        assert_eq!((info.state, &*info.why.reason), (TaskState::Failed, "dismissed"));
        assert!(info.why.text.ends_with("a bug") && !info.why.needs_you, "{info:?}");

        it.node().task("mail/0").retry().await.unwrap();
        it.until_failed(2).await;
        it.needs_you(2).await;

        let handle = it.node().get::<Import>("mail/0");
        handle.dismiss().await.unwrap();
        it.import.is_fixed.store(true, Ordering::Relaxed);
        let begun = Instant::now();
        handle.retry().await.unwrap();
        assert_eq!(handle.output().await.unwrap(), "2 steps");
        assert_eq!(it.calls_since("mail/0", begun).len(), 1, "the state was kept");
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn dismissals_by_filter_outlast_a_crash_and_a_deploy() {
    with_both(async |it| {
        // Without a store, some of these stay in gossip, and the others leave it.
        it.enqueue("old", 50, failing(), Enqueue::default()).await;
        it.enqueue("new", 3, failing(), Enqueue::default()).await;
        it.enqueue("fine", 1, Order::default(), Enqueue::default()).await;
        it.until_failed(53).await;
        let old = TaskQuery { prefix: "old/".into(), ..TaskQuery::default() };
        for expected in [50, 0] {
            assert_eq!(it.node().bulk_preview(Dismiss, &old).await.unwrap().total, expected);
            let done = it.node().bulk(Dismiss, &old).await.unwrap();
            assert_eq!((done.changed, done.errors), (expected, Vec::new()));
        }
        it.nodes.pop().unwrap().close().await;
        sleep(SECOND * 12).await;
        it.needs_you(3).await;
        it.deploy().await;
        it.needs_you(3).await;
        let overview = it.node().overview().await.unwrap();
        assert_eq!(overview.tasks["failed"], 53);
        assert!(overview.troubles[0].task.as_ref().unwrap().as_str().starts_with("new/"));
        assert_eq!(it.node().bulk_preview(Retry, &old).await.unwrap().total, 50);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn only_a_failed_task_can_be_dismissed() {
    with_both(async |it| {
        it.enqueue("runs", 1, endless(), Enqueue::default()).await;
        // `Enqueue::after` reads the real clock, which the paused clock has left behind.
        let later = UNIX_EPOCH + Duration::from_millis(TokioClock.wall_ms()) + SECOND * 10;
        it.enqueue("later", 1, failing(), Enqueue::default().at(later)).await;
        it.enqueue("fine", 1, Order::default(), Enqueue::default()).await;
        sleep(SECOND * 3).await;
        let dismiss = async |name| it.node().task(name).dismiss().await.unwrap_err();
        for name in ["later/0", "runs/0"] {
            assert!(dismiss(name).await.to_string().contains("only a failed task"));
        }
        assert_eq!(dismiss("fine/0").await, HandleError::Ended);
        assert_eq!(dismiss("none").await, HandleError::Unknown);
        it.until_failed(1).await;
        it.needs_you(1).await;
    })
    .await;
}
