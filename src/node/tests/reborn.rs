//! The first node, which has no seeds, dies and is started again by the same command.

use super::*;

/// Its peers look for it at its address for ever (Rule 3), and find who is there now.
#[tokio::test(start_paused = true)]
async fn a_first_node_that_comes_back_from_a_crash_is_found_by_its_peers() {
    let a = start("a", None).await;
    let address = a.address();
    let b = start("b", Some(&a)).await;
    until("it knows its peer", || !a.peers().is_empty()).await;
    a.close().await;

    let a = builder("a", Seeds::None, Arc::new(AtomicBool::new(true))).listen(address);
    let a = a.start().await.unwrap();
    until("they find each other", || a.peers().iter().any(|peer| peer.gone.is_none())).await;
    a.close().await;
    b.close().await;
}

/// Rule 14: a service calls for its task whenever it starts, here before the worker has settled what is on its disk.
#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn a_call_of_a_restarted_front_end_joins_what_the_restarted_worker_finds() {
    log();
    let directory = tempfile::tempdir().unwrap();
    let boot_wait = Duration::from_secs(4);
    let timing = || {
        let mut timing = timing();
        timing.boot_wait = boot_wait;
        timing
    };
    let may_end = Arc::new(AtomicBool::new(false));
    let args = CountTo { end: 20, pause_ms: 10 };
    let mut runs = Vec::new();
    for restarted in [false, true] {
        let worker = builder("worker", Seeds::None, may_end.clone()).timing(timing());
        let worker = worker.data_dir(directory.path()).start().await.unwrap();
        let front =
            simulated(Node::builder(cluster_name())).node_id("front").seeds(worker.address());
        let front = front.revision("r1").timing(timing()).start().await.unwrap();
        timeout(SOON, front.wait_ready()).await.unwrap().unwrap();
        let handle = loop {
            match timeout(SOON, front.run::<Count>("count/x", args)).await.unwrap() {
                Ok(handle) => break handle,
                // The worker is not ready yet.
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        };
        runs.push(handle.run());
        if restarted {
            may_end.store(true, Ordering::Relaxed);
            let output = timeout(SOON, handle.output()).await.expect("it ends").unwrap();
            assert!(output.at > 100, "{output:?}");
        } else {
            counted(&handle, 300).await;
        }
        worker.close().await;
        front.close().await;
    }
    assert_eq!(runs[0], runs[1]);
}
