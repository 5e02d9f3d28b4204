//! Steps that do not return to their runtime: a node that is heard and does nothing.

use futures_util::{FutureExt, StreamExt};
use tokio::runtime::{Builder, Runtime};

use super::*;

/// Keeps its thread, as a long computation would, until it is released.
struct Computes(Arc<AtomicBool>);

impl Task for Computes {
    const KIND: &'static str = "computes";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> crate::error::Result<Step<()>> {
        while !self.0.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(Step::Done(()))
    }
}

/// Ends the step also where a test fails.
struct Release(Arc<AtomicBool>);

impl Drop for Release {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A node on a runtime of its own with so many threads, and what ends the steps that block it.
async fn start_on(
    threads: usize,
    change: impl FnOnce(NodeBuilder) -> NodeBuilder,
) -> (Runtime, Node, Release) {
    log();
    let release = Release(Arc::default());
    let runtime = Builder::new_multi_thread().worker_threads(threads).enable_all().build().unwrap();
    let node = real_builder("a", Seeds::None, Arc::default()).task(Computes(release.0.clone()));
    let node = runtime.spawn(change(node).start()).await.unwrap().unwrap();
    timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    (runtime, node, release)
}

/// Waits for an event.
async fn told(events: &mut Events, what: impl Fn(&NodeEvent) -> bool) -> NodeEvent {
    let mut matching = events.filter(|event| std::future::ready(what(event)));
    timeout(SOON, matching.next()).await.expect("it is told").expect("the node lives")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_that_never_awaits_is_warned_about_and_said_to_be_unstoppable_when_it_is_cancelled()
{
    let (runtime, node, release) = start_on(2, |node| node).await;
    let mut events = node.events();
    let task = node.run::<Computes>("computes", ()).await.unwrap();
    let blocking = told(&mut events, |event| matches!(event, NodeEvent::Blocking { .. })).await;
    assert!(matches!(blocking, NodeEvent::Blocking { name, .. } if name.as_str() == "computes"));
    assert!(node.is_ready(), "the other thread does its work");
    task.cancel().await.unwrap();
    let begun = Instant::now();
    told(&mut events, |event| matches!(event, NodeEvent::Unstoppable { .. })).await;
    assert!(begun.elapsed() >= timing().stop_grace - Duration::from_millis(100));
    drop(release);
    until("it has ended", || task.state().is_some_and(TaskState::is_ended)).await;
    node.close().await;
    runtime.shutdown_background();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_runtime_is_blocked_is_not_ready_and_ends_its_process_where_that_was_chosen() {
    let case = async |chosen: bool, others: usize| {
        let ended = Arc::<AtomicBool>::default();
        let end = Arc::clone(&ended);
        let (runtime, node, release) = start_on(1, |node| {
            let node = node.last_resort(move || end.store(true, Ordering::Relaxed));
            if chosen { node.end_if_blocked(true) } else { node }
        })
        .await;
        let mut events = node.events();
        let other = match others {
            0 => None,
            _ => Some(
                real_builder("b", node.address().into(), Arc::default()).start().await.unwrap(),
            ),
        };
        timeout(SOON, node.wait_for(1 + others)).await.unwrap().unwrap();
        node.run::<Computes>("computes", ()).await.unwrap();
        let blocked =
            told(&mut events, |event| matches!(event, NodeEvent::RuntimeBlocked { .. })).await;
        let by = vec![Name::new("computes").unwrap()];
        assert_eq!(blocked, NodeEvent::RuntimeBlocked { by, lasts: timing().silence_floor });
        assert!(!node.is_ready());
        assert!(node.status().await.unwrap().blocked);
        // The last node keeps what would be lost with it.
        let ends = chosen && others > 0;
        until("the process would have ended", || !ends || ended.load(Ordering::Relaxed)).await;
        sleep(Duration::from_secs(if ends { 0 } else { 2 })).await;
        assert_eq!(ended.load(Ordering::Relaxed), ends);
        let run = timeout(SOON, node.run::<Count>("other", CountTo { end: 1, pause_ms: 1 }));
        assert_eq!(run.await.unwrap().is_ok(), others > 0, "here it would stand still");
        drop(release);
        told(&mut events, |event| *event == NodeEvent::RuntimeUnblocked).await;
        assert!(node.wait_ready().now_or_never().is_some_and(|ready| ready.is_ok()));
        if let Some(other) = other {
            other.close().await;
        }
        node.close().await;
        runtime.shutdown_background();
    };
    tokio::join!(case(false, 1), case(true, 0), case(true, 1));
}

/// Takes three quick steps, and then does as [`Computes`].
struct ComputesLater(Computes);

impl Task for ComputesLater {
    const KIND: &'static str = "computes-later";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), steps: &mut u64) -> crate::error::Result<Step<()>> {
        *steps += 1;
        if *steps < 4 { Ok(Step::More) } else { self.0.step(cx, &(), &mut ()).await }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steps_before_a_step_that_blocks_the_runtime_are_committed() {
    let release = Release(Arc::default());
    let kind = ComputesLater(Computes(release.0.clone()));
    let (runtime, node, _) = start_on(1, |node| node.task(kind)).await;
    node.run::<ComputesLater>("t", ()).await.unwrap();
    let committed = async {
        while node.task("t").data().await.ok().and_then(|data| data.state) != Some(3.into()) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(SOON, committed).await.expect("the third step is committed");
    drop(release);
    node.close().await;
    runtime.shutdown_background();
}
