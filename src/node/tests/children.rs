//! Children, timeouts and the retention of a kind.

use std::sync::atomic::AtomicU64;

use super::*;
use crate::Retry;
use crate::error::{Error, Result};
use crate::errors::ChildError;

#[derive(Clone, Default)]
struct Gate {
    open: Arc<AtomicBool>,
    /// How often a leaf has come to its end.
    ends: Arc<AtomicU64>,
}

/// Yields its argument once the gate is open; fails for 0. Its output is kept for a moment only.
struct Leaf(Gate);

impl Task for Leaf {
    const KIND: &'static str = "leaf";
    type Args = u64;
    type State = ();
    type Output = u64;

    async fn step(&self, _: &mut Cx, value: &u64, (): &mut ()) -> Result<Step<u64>> {
        match value {
            0 => Err(Error::fatal("zero")),
            1 => Ok(Step::Done(self.0.ends.fetch_add(1, Ordering::Relaxed) + 1)),
            _ if self.0.open.load(Ordering::Relaxed) => Ok(Step::Done(*value)),
            _ => Ok(Step::Wait(Duration::from_millis(20))),
        }
    }

    fn retention(&self) -> Option<Duration> {
        Some(Duration::from_millis(500))
    }
}

/// Starts a leaf for each value, and adds their outputs up, all in one step that must not take long by itself.
struct Tree;

impl Task for Tree {
    const KIND: &'static str = "tree";
    type Args = Vec<u64>;
    type State = ();
    type Output = (u64, u32);

    async fn step(&self, cx: &mut Cx, values: &Vec<u64>, (): &mut ()) -> Result<Step<(u64, u32)>> {
        let mut sum = 0;
        for (key, value) in values.iter().enumerate() {
            let leaf = cx.child::<Leaf>(key.to_string(), *value).await?;
            sum += match cx.wait(&leaf).await {
                Err(error) if error.downcast_ref::<ChildError>().is_some() => 1000,
                output => output?,
            };
        }
        Ok(Step::Done((sum, cx.attempt())))
    }

    fn timeout(&self) -> Option<Duration> {
        Some(Duration::from_secs(2))
    }

    fn retry(&self) -> Retry {
        Retry::never()
    }
}

async fn family(id: &str, seed: Option<&Node>, gate: &Gate, places: u32) -> Node {
    log();
    let seeds = seed.map_or(Seeds::None, |seed| seed.address().into());
    let node = builder(id, seeds, Arc::default()).task(Tree).task(Leaf(gate.clone()));
    let node = node.max_running(places).start().await.unwrap();
    timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    node
}

#[tokio::test(start_paused = true)]
async fn a_parent_on_a_node_with_one_slot_frees_it_for_its_children() {
    let gate = Gate::default();
    gate.open.store(true, Ordering::Relaxed);
    let a = family("a", None, &gate, 1).await;
    let tree = a.run::<Tree>("tree", vec![2, 3, 0]).await.unwrap();
    assert_eq!(timeout(SOON, tree.output()).await.unwrap().unwrap(), (1005, 1));
    a.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_waiting_parent_moves_at_once_and_its_repeated_step_starts_no_child_twice() {
    let gate = Gate::default();
    let a = family("a", None, &gate, 10).await;
    a.run::<Tree>("tree", vec![1, 5]).await.unwrap();
    until("the second child has started", || a.list("tree~").len() == 2).await;
    let b = family("b", Some(&a), &gate, 10).await;
    // Longer than the first child's retention, and than the parent's step may take.
    sleep(Duration::from_millis(2500)).await;
    let waiting = b.task("tree").info().await.unwrap();
    assert_eq!(waiting.why.reason, "waits_for_child", "{waiting:?}");
    let child = waiting.why.command.unwrap().replace("handover why ", "");
    assert_eq!(b.task(child).info().await.unwrap().parent, Some(waiting.name));

    let report = a.drain().await;
    assert_eq!((report.moved, report.cut.len()), (2, 0), "{report:?}");
    a.leave().await.unwrap();
    gate.open.store(true, Ordering::Relaxed);
    assert_eq!(timeout(SOON, b.get::<Tree>("tree").output()).await.unwrap().unwrap(), (6, 1));
    assert_eq!(gate.ends.load(Ordering::Relaxed), 1);
    until("the results go with their parent's end", || b.list("tree~").iter().all(|e| e.expired))
        .await;
    assert!(!b.whereis("tree").unwrap().expired, "its kind has the node's retention");
    b.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_child_whose_name_would_be_too_long_fails_its_parent_with_the_reason() {
    let a = family("a", None, &Gate::default(), 10).await;
    let tree = a.run::<Tree>("t".repeat(250), vec![1]).await.unwrap();
    let error = timeout(SOON, tree.output()).await.unwrap().unwrap_err().to_string();
    assert!(
        error.contains("does not form a valid name for a child") && error.contains("255"),
        "{error}"
    );
    a.close().await;
}

/// Makes three quick steps; the fourth hangs until the gate is open.
struct Slow {
    gate: Gate,
    step: Option<Duration>,
    run: Option<Duration>,
    /// It sleeps between steps instead of hanging in one.
    sleeps: bool,
}

impl Task for Slow {
    const KIND: &'static str = "slow";
    type Args = ();
    type State = u64;
    type Output = (u64, u32);

    async fn step(&self, cx: &mut Cx, (): &(), done: &mut u64) -> Result<Step<(u64, u32)>> {
        if *done < 3 {
            self.gate.ends.fetch_add(1, Ordering::Relaxed);
            *done += 1;
            return Ok(Step::More);
        }
        match (self.gate.open.load(Ordering::Relaxed), self.sleeps) {
            (true, _) => Ok(Step::Done((*done, cx.attempt()))),
            (false, true) => Err(Error::retry_after(Duration::from_secs(3600))),
            (false, false) => std::future::pending().await,
        }
    }

    fn timeout(&self) -> Option<Duration> {
        self.step
    }

    fn run_timeout(&self) -> Option<Duration> {
        self.run
    }
}

async fn running(slow: Slow) -> (Node, Handle<Slow>) {
    log();
    let node = builder("a", Seeds::None, Arc::default()).task(slow).start().await.unwrap();
    timeout(SOON, node.wait_ready()).await.unwrap().unwrap();
    let task = node.run::<Slow>("slow", ()).await.unwrap();
    (node, task)
}

#[tokio::test(start_paused = true)]
async fn a_step_that_times_out_is_an_attempt_that_failed_and_says_so() {
    let (gate, step) = (Gate::default(), Some(Duration::from_millis(200)));
    let (a, task) = running(Slow { gate: gate.clone(), step, run: None, sleeps: false }).await;
    let why = inspecting::until_reason(&a, "slow", "step_timed_out").await.why;
    assert!(why.text.contains("the step timed out after 200ms"), "{why:?}");
    gate.open.store(true, Ordering::Relaxed);
    let (done, attempt) = timeout(SOON, task.output()).await.unwrap().unwrap();
    assert!(done == 3 && attempt > 1, "{done} {attempt}");
    a.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_that_times_out_in_a_step_or_between_two_keeps_its_state_for_a_retry() {
    for sleeps in [false, true] {
        let (gate, run) = (Gate::default(), Some(Duration::from_millis(1500)));
        let (a, task) = running(Slow { gate: gate.clone(), step: None, run, sleeps }).await;
        let error = timeout(SOON, task.output()).await.unwrap().unwrap_err().to_string();
        assert!(error.contains("the run timed out after 1.5s"), "{error}");
        assert_eq!(a.task("slow").why().await.unwrap().reason, "run_timed_out");
        gate.open.store(true, Ordering::Relaxed);
        a.task("slow").retry().await.unwrap();
        assert_eq!(timeout(SOON, task.output()).await.unwrap().unwrap(), (3, 1));
        assert_eq!(gate.ends.load(Ordering::Relaxed), 3, "no step was repeated");
        a.close().await;
    }
}
