//! What a node leaves in its user's log.

use std::fs;
use std::sync::Mutex;

use super::*;

/// The file fills for as long as the second value lives.
pub(super) fn log_of_this_thread() -> (tempfile::NamedTempFile, impl Sized) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::INFO)
        .with_ansi(false)
        .with_writer(Mutex::new(file.reopen().unwrap()))
        .finish();
    (file, (crate::test_log::keep_callsites_enabled(), tracing::subscriber::set_default(log)))
}

#[tokio::test(start_paused = true)]
async fn a_drain_leaves_one_summary_in_the_log_of_what_became_of_its_tasks() {
    let (file, _listening) = log_of_this_thread();
    let node = builder("a", Seeds::None, Arc::default()).start().await.unwrap();
    timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    for name in ["job/1", "job/2"] {
        node.run::<Count>(name, CountTo { end: 5, pause_ms: 5 }).await.unwrap();
        until("it runs", || node.whereis(name).is_some_and(|e| e.state == TaskState::Running))
            .await;
    }
    let report = timeout(SOON, node.drain()).await.unwrap();
    assert_eq!(timeout(SOON, node.drain()).await.unwrap(), report);
    timeout(SOON, node.leave()).await.unwrap().unwrap_err();

    let text = fs::read_to_string(file.path()).unwrap();
    let summary = |line: &&str| line.contains(" INFO handover::drain: drained ");
    let lines: Vec<&str> = text.lines().filter(summary).collect();
    assert_eq!(lines.len(), 1, "{text}");
    let elapsed = format!("elapsed={:?}", report.elapsed);
    for what in ["moved=0", "released=0", "abandoned=2", "outcome=\"incomplete\"", &elapsed] {
        assert!(lines[0].contains(what), "no {what}: {}", lines[0]);
    }
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn a_node_says_at_its_start_that_the_last_process_was_not_told_to_stop() {
    use crate::checkpoint::directory::DataDirectory;

    let (file, _listening) = log_of_this_thread();
    let (data, me) = (tempfile::tempdir().unwrap(), crate::checkpoint::testing::session("a"));
    for killed in [false, true] {
        let (last, _) =
            DataDirectory::open(data.path(), &me.node, &cluster_name(), me.nonce).unwrap();
        last.is_of(me.nonce).unwrap();
        if !killed {
            last.has_ended(Default::default()).unwrap();
        }
        drop(last);
        let node = builder("a", Seeds::None, Arc::default()).data_dir(data.path());
        let node = node.start().await.unwrap();
        node.leave().await.unwrap();
        let text = fs::read_to_string(file.path()).unwrap();
        for words in ["ended without a stop signal", "terminationGracePeriodSeconds"] {
            assert_eq!(text.contains(words), killed, "{text}");
        }
    }
}
