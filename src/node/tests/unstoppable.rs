//! Closures that do not return: nobody else may run what still runs here (Rule 15).

use std::sync::mpsc;
use std::sync::{Mutex, PoisonError};

use futures_util::StreamExt;

use super::fencing::Cable;
use super::*;
use crate::rules::mode::Mode;

/// Blocks until it is told to go on, and reports when it has begun to.
struct Blocks(Arc<Mutex<mpsc::Receiver<()>>>);

const BLOCKED: u64 = 1;

impl Task for Blocks {
    const KIND: &'static str = "blocks";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), at: &mut u64) -> crate::error::Result<Step<()>> {
        *at += 1;
        let gate = Arc::clone(&self.0);
        let (begins, begun) = oneshot::channel();
        let waiting = cx.blocking(move || {
            let _ = begins.send(());
            gate.lock().unwrap_or_else(PoisonError::into_inner).recv()
        });
        // A stop skips a closure whose thread has not begun.
        let _ = begun.await;
        cx.progress(BLOCKED, BLOCKED);
        let _ = waiting.await?;
        Ok(Step::More)
    }
}

async fn start_blocking(id: &str, seed: Option<&Node>) -> (Node, mpsc::Sender<()>) {
    start_with(id, seed, Duration::from_millis(200)).await
}

async fn start_with(
    id: &str,
    seed: Option<&Node>,
    stop_grace: Duration,
) -> (Node, mpsc::Sender<()>) {
    let (sender, receiver) = mpsc::channel();
    let seeds = seed.map_or(Seeds::None, |seed| seed.address().into());
    let node = real_builder(id, seeds, Arc::default())
        .timing({
            let mut timing = timing();
            timing.stop_grace = stop_grace;
            timing
        })
        .drain_budget(Duration::from_millis(500))
        .task(Blocks(Arc::new(Mutex::new(receiver))))
        .start()
        .await
        .unwrap();
    timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    (node, sender)
}

/// A node, where a task blocks, and another.
async fn pair() -> ((Node, mpsc::Sender<()>), (Node, mpsc::Sender<()>)) {
    let a = start_blocking("a", None).await;
    a.0.run::<Blocks>("deaf", ()).await.unwrap();
    blocks(&a.0).await;
    let b = start_blocking("b", Some(&a.0)).await;
    until("b knows", || b.0.whereis("deaf").is_some_and(|entry| entry.state == TaskState::Running))
        .await;
    (a, b)
}

/// Waits until the task blocks: before that, it could be stopped.
async fn blocks(node: &Node) {
    let handle = node.get::<Blocks>("deaf");
    let blocked = async {
        while handle.progress().await.is_none_or(|progress| progress.done < BLOCKED) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(SOON, blocked).await.unwrap();
}

fn runs_on(node: &Node, other: &Node) -> bool {
    node.whereis("deaf")
        .is_some_and(|e| e.state == TaskState::Running && e.node == other.session().node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_cannot_leave_while_something_unstoppable_runs_on_it() {
    let ((a, gate), (b, _other)) = pair().await;
    let report = timeout(SOON, a.drain()).await.unwrap();
    assert_eq!(report.unstoppable, [Name::new("deaf").unwrap()], "{report:?}");
    assert!(matches!(&report.cut[..], [cut] if cut.times == 1), "{report:?}");
    assert_eq!(report.code(), 75);
    let error = timeout(SOON, a.leave()).await.unwrap().unwrap_err();
    assert_eq!(error, LeaveError::Unstoppable(report.unstoppable));
    assert!(error.to_string().starts_with("deaf is still running"), "{error}");
    // Longer than the silence floor: it is still heard, and nobody takes the task.
    sleep(timing().silence_floor + Duration::from_secs(2)).await;
    assert!(runs_on(&b, &a), "{:?}", b.whereis("deaf"));
    gate.send(()).unwrap();
    until("b runs it", || runs_on(&b, &b)).await;
    timeout(SOON, a.leave()).await.unwrap().unwrap();
    assert_eq!(timeout(SOON, a.drain()).await.unwrap().code(), 75, "the report is still to be had");
    b.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_node_reports_the_loss_of_a_task_that_stopped_after_the_drain() {
    let ((a, gate), (b, _other)) = pair().await;
    timeout(SOON, b.leave()).await.unwrap().unwrap();
    let deaf = vec![Name::new("deaf").unwrap()];
    let mut left = timeout(SOON, a.leave()).await.unwrap();
    assert_eq!(left, Err(LeaveError::Unstoppable(deaf.clone())));
    gate.send(()).unwrap();
    let begun = Instant::now();
    while matches!(left, Err(LeaveError::Unstoppable(_))) && begun.elapsed() < SOON {
        left = timeout(SOON, a.leave()).await.unwrap();
    }
    assert_eq!(left, Err(LeaveError::Lost(deaf)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_left_still_gives_the_report_of_its_drain() {
    let (node, _gate) = start_blocking("a", None).await;
    timeout(SOON, node.leave()).await.unwrap().unwrap();
    let report = timeout(SOON, node.drain()).await.unwrap();
    assert!(report.is_clean() && !report.unknown, "{report:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_last_handle_is_dropped_is_there_until_its_closures_return() {
    let ((a, gate), (b, _other)) = pair().await;
    let session = a.session().clone();
    drop(a);
    sleep(timing().silence_floor + Duration::from_secs(2)).await;
    assert_eq!(b.whereis("deaf").unwrap().session, session, "it still runs there");
    gate.send(()).unwrap();
    until("b runs it", || runs_on(&b, &b)).await;
    b.close().await;
}

/// The stop grace, 10 s by default, is longer than a drain may go on after its budget.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_has_not_returned_when_the_drain_ends_is_unstoppable_however_long_its_grace() {
    let (node, gate) = start_with("a", None, Duration::from_millis(3900)).await;
    node.run::<Blocks>("deaf", ()).await.unwrap();
    blocks(&node).await;
    let mut events = node.events();
    let report = timeout(SOON, node.drain()).await.unwrap();
    assert_eq!(report.unstoppable, [Name::new("deaf").unwrap()], "{report:?}");
    assert!(matches!(&report.cut[..], [cut] if cut.times == 1), "{report:?}");
    assert!(report.abandoned.is_empty(), "{report:?}");
    sleep(Duration::from_secs(2)).await;
    gate.send(()).unwrap();
    node.close().await;
    let mut told = 0;
    while let Some(event) = timeout(SOON, events.next()).await.unwrap() {
        told += usize::from(matches!(event, NodeEvent::Unstoppable { .. }));
    }
    assert_eq!(told, 1, "once, although its loop says so, too");
}

/// Others run it once this node has had its time to stop it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_quorum_the_process_ends_if_code_ignores_its_stop() {
    code_goes_on(|node, cable| {
        cable.cut.store(true, Ordering::Relaxed);
        Some(node)
    })
    .await;
}

/// Nobody controls it any more, and its voters hear nothing of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_quorum_the_process_ends_where_code_outlives_the_last_handle() {
    code_goes_on(|_, _| None).await;
}

async fn code_goes_on(breaks: impl FnOnce(Node, &Cable) -> Option<Node>) {
    log();
    let (cable, ended) = (Cable::real(), Arc::<AtomicBool>::default());
    let voter = |id: &str, seeds: Seeds| {
        let mut timing = timing();
        timing.silence_floor = Duration::from_secs(3);
        timing.fence_after = Duration::from_secs(1);
        timing.stop_grace = Duration::from_millis(500);
        let node = real_builder(id, seeds, Arc::default()).timing(timing);
        node.mode(Mode::Quorum).voters(["a", "b", "c"])
    };
    let (release, released) = mpsc::channel();
    let end = Arc::clone(&ended);
    let a = voter("a", Seeds::None)
        .task(Blocks(Arc::new(Mutex::new(released))))
        .network(Arc::new(cable.clone()))
        .last_resort(move || end.store(true, Ordering::Relaxed))
        .start()
        .await
        .unwrap();
    let b = voter("b", a.address().into()).start().await.unwrap();
    let c = voter("c", a.address().into()).start().await.unwrap();
    for node in [&a, &b, &c] {
        timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    }
    timeout(SOON, a.run::<Blocks>("deaf", ())).await.unwrap().unwrap();
    blocks(&a).await;
    assert!(!ended.load(Ordering::Relaxed));
    let left = breaks(a, &cable);
    until("the process would have ended", || ended.load(Ordering::Relaxed)).await;
    drop(release);
    for node in left.into_iter().chain([b, c]) {
        node.close().await;
    }
}
