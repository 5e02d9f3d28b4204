//! A failed run stays until it is resolved, and `max_ended_bytes` evicts it last.

use std::sync::atomic::AtomicU64;

use super::*;
use crate::error::{Error, Result};
use crate::errors::{HandleError, OutputError};
use crate::store::MemoryStore;

/// With so few names, a node keeps no end whole.
const RETIRES: usize = 19;
const KEEPS_WHOLE: usize = 1000;
const MAX_OUTPUT: usize = 60_000;
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Fills its state with the given number of bytes, and returns them once it is mended.
#[derive(Clone, Default)]
struct Import {
    is_mended: Arc<AtomicBool>,
    starts: Arc<AtomicU64>,
    retention: Option<Duration>,
}

impl Task for Import {
    const KIND: &'static str = "import";
    type Args = usize;
    type State = String;
    type Output = String;

    async fn step(&self, _: &mut Cx, len: &usize, rows: &mut String) -> Result<Step<String>> {
        if rows.is_empty() {
            self.starts.fetch_add(1, Ordering::Relaxed);
            *rows = "x".repeat(*len);
            return Ok(Step::More);
        }
        match self.is_mended.load(Ordering::Relaxed) {
            true => Ok(Step::Done(rows[..rows.len().min(MAX_OUTPUT)].to_owned())),
            false => Err(Error::fatal("a bad row")),
        }
    }

    fn retention(&self) -> Option<Duration> {
        self.retention
    }
}

impl Import {
    fn node(&self, id: &str, seed: Option<&Node>, max_names: usize) -> NodeBuilder {
        builder(id, seeds_of(seed), Arc::default()).task(self.clone()).max_names(max_names)
    }

    fn mend(&self) {
        self.is_mended.store(true, Ordering::Relaxed);
    }

    fn starts(&self) -> u64 {
        self.starts.load(Ordering::Relaxed)
    }
}

async fn fail(node: &Node, name: &str, len: usize) {
    node.run::<Import>(name, len).await.unwrap().output().await.unwrap_err();
    sleep(Duration::from_millis(200)).await;
}

async fn reasons(node: &Node) -> Vec<String> {
    node.overview().await.unwrap().troubles.into_iter().map(|it| it.why.reason).collect()
}

async fn outlast_tombstones() {
    sleep(timing().retention + timing().tombstone_retention + SOON).await;
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn a_failure_outlasts_a_long_stop_and_does_not_return_after_its_retry() {
    for (max_names, len) in [(RETIRES, 9), (KEEPS_WHOLE, 9), (RETIRES, 70_000)] {
        let (import, directory) = (Import::default(), tempfile::tempdir().unwrap());
        let start = |max_names| ready(import.node("a", None, max_names).data_dir(directory.path()));
        let a = start(max_names).await;
        fail(&a, "import", len).await;
        sleep(Duration::from_secs(2)).await;
        a.close().await;
        sleep(DAY * 30).await;

        let a = start(KEEPS_WHOLE).await;
        sleep(SOON).await;
        assert_eq!(reasons(&a).await, ["failed"]);
        let task = a.run::<Import>("import", len).await.unwrap();
        import.mend();
        task.retry().await.unwrap();
        let output = timeout(SOON, task.output()).await.unwrap().unwrap();
        assert_eq!((output.len(), import.starts()), (len.min(MAX_OUTPUT), 1));
        if len == 9 {
            outlast_tombstones().await;
            assert_eq!(reasons(&a).await, [""; 0]);
        }
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_retention_of_a_failure_begins_at_its_dismissal() {
    for max_names in [RETIRES, KEEPS_WHOLE] {
        let import = Import::default();
        let a = ready(import.node("a", None, max_names)).await;
        fail(&a, "import", 9).await;
        outlast_tombstones().await;
        let b = ready(import.node("b", Some(&a), max_names)).await;
        a.leave().await.unwrap();
        assert_eq!(reasons(&b).await, ["failed"]);
        b.task("import").dismiss().await.unwrap();
        sleep(timing().retention - Duration::from_secs(5)).await;
        assert_eq!(b.task("import").why().await.unwrap().reason, "dismissed");
        outlast_tombstones().await;
        assert_eq!((b.whereis("import"), reasons(&b).await), (None, vec![]));
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_expires_if_its_kind_sets_a_retention() {
    for max_names in [RETIRES, KEEPS_WHOLE] {
        let import = Import { retention: Some(Duration::from_secs(10)), ..Import::default() };
        let a = ready(import.node("a", None, max_names)).await;
        fail(&a, "import", 9).await;
        assert_eq!(reasons(&a).await, ["failed"]);
        sleep(Duration::from_secs(15)).await;
        assert_eq!(reasons(&a).await, [""; 0]);
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn large_outputs_evict_neither_a_failure_nor_the_record_of_a_finished_run() {
    let import = Import::default();
    let a = ready(import.node("a", None, RETIRES).max_ended_bytes(50_000)).await;
    fail(&a, "import", 5_000).await;
    import.mend();
    for index in 0..30 {
        a.run::<Import>(format!("t/{index}"), 5_000).await.unwrap().output().await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    let bytes = a.local().read(|it| it.machine().archives().read().replicated.bytes());
    assert!(bytes.await.unwrap() <= 50_000);
    assert_eq!(reasons(&a).await, ["failed"]);
    let oldest = a.run::<Import>("t/0", 5_000).await.unwrap();
    assert!(matches!(oldest.output().await, Err(OutputError::Gone)));
    a.get::<Import>("t/29").output().await.unwrap();
    a.task("import").retry().await.unwrap();
    a.get::<Import>("import").output().await.unwrap();
    assert_eq!(import.starts(), 31);
    a.close().await;
}

#[tokio::test(start_paused = true)]
async fn the_first_screen_reports_evicted_failures() {
    // The states fit into tombstones, or do not.
    for len in [50_000, 70_000] {
        let import = Import::default();
        let a = ready(import.node("a", None, RETIRES).max_ended_bytes(250_000)).await;
        fail(&a, "t/0", len).await;
        assert_eq!(reasons(&a).await, ["failed"]);
        for index in 1..4 {
            fail(&a, &format!("t/{index}"), len).await;
        }
        sleep(Duration::from_secs(1)).await;
        let first = a.overview().await.unwrap().troubles.remove(0).why;
        assert_eq!(first.reason, "too_many_failures");
        assert!(first.text.contains("evicted 1 failed run") && first.text.contains("t/0"));
        let retried = a.get::<Import>("t/0").retry().await;
        assert!(matches!(retried, Err(HandleError::Gone | HandleError::Unknown)), "{retried:?}");
        a.get::<Import>("t/1").retry().await.unwrap();
        assert_eq!(import.starts(), 4);
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_keeps_a_failure_until_a_week_after_its_dismissal() {
    for retention in [None, Some(DAY * 7)] {
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        let import = Import { retention, ..Import::default() };
        let start_after = async |days| {
            sleep(DAY * days).await;
            let node = ready(import.node("a", None, KEEPS_WHOLE).store(store.clone())).await;
            sleep(SOON).await;
            node
        };
        let a = start_after(0).await;
        fail(&a, "import", 9).await;
        a.close().await;
        let a = start_after(30).await;
        assert_eq!(reasons(&a).await.len(), usize::from(retention.is_none()));
        if retention.is_none() {
            a.task("import").dismiss().await.unwrap();
        }
        a.close().await;
        for (days, is_kept) in [(6, retention.is_none()), (2, false)] {
            let a = start_after(days).await;
            assert_eq!(a.task("import").info().await.is_ok(), is_kept);
            a.close().await;
        }
    }
}
