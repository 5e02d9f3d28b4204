//! A start has the right result although gossip has yet to bring the name's last run.

use std::sync::atomic::AtomicU64;

use super::serving::plug::Plug;
use super::*;
use crate::clock::Clock;
use crate::error::{Error, Result};
use crate::store::Enqueue;

/// Returns how many runs there have been, or fails if its argument says so.
#[derive(Clone, Default)]
struct Runs(Arc<AtomicU64>);

impl Task for Runs {
    const KIND: &'static str = "runs";
    type Args = bool;
    type State = ();
    type Output = u64;

    async fn step(&self, _: &mut Cx, fails: &bool, (): &mut ()) -> Result<Step<u64>> {
        let count = self.0.fetch_add(1, Ordering::Relaxed) + 1;
        if *fails { Err(Error::fatal("as asked")) } else { Ok(Step::Done(count)) }
    }
}

/// Answers one call with its argument, and ends.
struct Closes;

impl Task for Closes {
    const KIND: &'static str = "closes";
    type Args = u64;
    type State = ();
    type Output = u64;

    async fn step(&self, cx: &mut Cx, value: &u64, (): &mut ()) -> Result<Step<u64>> {
        let Some(request) = cx.receive::<()>().await else { return Ok(Step::More) };
        request.answer(*value);
        Ok(Step::Done(*value))
    }
}

fn only(node: &Node) -> Nodes {
    Nodes::all().only([node.session().node.as_str()]).unwrap()
}

/// A stable cluster whose first node has the queue, and is behind the plug.
async fn cluster(size: usize, max_names: usize) -> (Vec<Node>, Plug, Runs) {
    cluster_with(size, |node| node.max_names(max_names)).await
}

/// Two nodes, of which the younger starts and ends runs without the older too.
async fn independent_pair() -> (Vec<Node>, Plug, Runs) {
    cluster_with(2, |node| node.max_names(RETIRING).require_majority(false)).await
}

async fn cluster_with(
    size: usize,
    change: impl Fn(NodeBuilder) -> NodeBuilder,
) -> (Vec<Node>, Plug, Runs) {
    let (mut nodes, plug, runs) = (Vec::new(), Plug::default(), Runs::default());
    for index in 0..size {
        let node = builder(&format!("n{index}"), seeds_of(nodes.first()), Arc::default());
        let node = change(node.task(runs.clone()).task(Closes).queue());
        if index == 0 {
            nodes.push(ready(node.network(Arc::new(plug.clone()))).await);
            let later = Enqueue::default().after(Duration::from_secs(3600));
            nodes[0].enqueue::<Closes>("later", 0, later).await.unwrap();
        } else {
            nodes.push(ready(node).await);
        }
    }
    sleep(timing().convergence() * 4).await;
    (nodes, plug, runs)
}

/// With so few names, a node retires each end at once.
const RETIRING: usize = 19;

#[tokio::test(start_paused = true)]
async fn a_start_again_right_after_the_last_answer_gets_a_new_run() {
    let (nodes, ..) = cluster(3, 1000).await;
    for round in 0..12 {
        let (name, caller) = (format!("room/{round}"), &nodes[round % 3]);
        let old = nodes[2].run_on::<Closes>(&name, 1, only(&nodes[1])).await.unwrap();
        sleep(Duration::from_millis(20)).await;
        assert_eq!(old.call::<(), u64>(SOON, ()).await.unwrap(), 1);
        let new = match round < 6 {
            true => caller.rerun::<Runs>(&name, false).await,
            false => caller.enqueue::<Runs>(&name, false, Enqueue::default().again()).await,
        };
        assert_eq!(new.unwrap().output().await, Ok(round as u64 + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn output_by_name_waits_for_a_run_that_is_queued_after_an_end() {
    let (nodes, ..) = cluster(3, 1000).await;
    nodes[0].run::<Runs>("job", false).await.unwrap().output().await.unwrap();
    let again = || Enqueue::default().again();
    let later = |ms| Enqueue { not_before_ms: Some(TokioClock.wall_ms() + ms), ..again() };
    for round in 0..9 {
        let how = [again(), Enqueue::default().follow_up(), later(3000)];
        nodes[round % 3].enqueue::<Runs>("job", false, how[round / 3].clone()).await.unwrap();
        for node in nodes.iter().cycle().skip(round * 2).take(3) {
            assert_eq!(node.get::<Runs>("job").output().await, Ok(round as u64 + 2), "{round}");
        }
    }

    let queued = nodes[1].enqueue::<Runs>("job", false, later(30_000)).await.unwrap();
    let by_name = nodes[2].get::<Runs>("job");
    let cancel = async {
        sleep(SOON / 10).await;
        queued.cancel().await.unwrap();
    };
    assert_eq!(tokio::join!(by_name.output(), cancel).0, Err(OutputError::Cancelled));
}

#[tokio::test(start_paused = true)]
async fn output_by_name_of_an_ended_run_does_not_depend_on_the_queue() {
    let (nodes, plug, _) = cluster(3, 1000).await;
    nodes[1].run_on::<Runs>("job", false, only(&nodes[1])).await.unwrap().output().await.unwrap();
    plug.has_no_streams.send_replace(true);
    let output = timeout(Duration::from_millis(1500), nodes[1].get::<Runs>("job").output()).await;
    assert_eq!(output, Ok(Ok(1)));
}

#[tokio::test(start_paused = true)]
async fn a_start_that_its_node_does_not_answer_is_not_reported_as_refused() {
    let (nodes, plug, _) = cluster(2, 1000).await;
    // Otherwise the question to the queue would outlast the stall.
    nodes[1].task("handover.queue").pause().await.unwrap();
    sleep(timing().convergence() * 4).await;
    let start = nodes[1].run_on::<Runs>("job", false, only(&nodes[0]));
    plug.stall_streams();
    let result = start.await.map(drop);
    assert!(matches!(result, Err(RunError::TimedOut)), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn rerun_follows_a_cancelled_run_and_joins_a_live_one() {
    let (nodes, ..) = cluster(3, 1000).await;
    let slow = CountTo { end: 1, pause_ms: 500 };
    for caller in &nodes {
        let name = caller.session().node.as_str();
        let old = nodes[2].run_on::<Count>(name, slow, only(&nodes[1])).await.unwrap();
        assert_eq!(caller.rerun::<Count>(name, slow).await.unwrap().run(), old.run());
        old.cancel().await.unwrap();
        assert_ne!(caller.rerun::<Count>(name, slow).await.unwrap().run(), old.run());
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn enqueue_joins_a_run_that_only_its_witnesses_know() {
    let (nodes, ..) = cluster(8, 1000).await;
    let mut unaware = 0;
    for round in 0..32 {
        let name = format!("job/{round}");
        let first = nodes[7].run_on::<Closes>(&name, 1, only(&nodes[7])).await.unwrap();
        unaware += usize::from(nodes[0].whereis(&name).is_none());
        let how = if round < 16 { Enqueue::default() } else { Enqueue::default().again() };
        let second = nodes[round % 8].enqueue::<Closes>(&name, 2, how).await.unwrap();
        first.call::<(), u64>(SOON, ()).await.unwrap();
        assert_eq!(second.output().await, Ok(1), "{name}");
    }
    assert!(unaware > 0, "the queue's node always knew the run");
}

/// Cuts the first node off, and retires a run of "job" on the second.
async fn end_behind_a_partition(fails: bool) -> (Vec<Node>, Plug, Runs) {
    let (nodes, plug, runs) = independent_pair().await;
    plug.set_cut(true);
    nodes[1].run_on::<Runs>("job", fails, only(&nodes[1])).await.ok();
    let is_retired = || nodes[1].whereis("job").is_some_and(|it| it.retired.is_some());
    until("the run has left gossip", is_retired).await;
    until("the peer is gone", || nodes[0].peers().iter().all(|it| it.gone.is_some())).await;
    (nodes, plug, runs)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_node_that_has_just_been_reconnected_finds_a_retired_run() {
    let mut wrong = Vec::new();
    for case in 0..8 {
        let [fails, again, enqueues] = [1, 2, 4].map(|bit| case & bit != 0);
        let (nodes, plug, runs) = end_behind_a_partition(fails).await;
        plug.set_cut(false);
        let (node, mut views) = (&nodes[0], nodes[0].local().shared_state.views());
        views.wait_for(|view| view.peers.iter().any(|it| it.gone.is_none())).await.unwrap();
        assert_eq!(node.whereis("job"), None);
        let task = match (enqueues, again) {
            (true, _) => node.enqueue("job", false, Enqueue { again, ..Enqueue::default() }).await,
            (false, true) => node.rerun_on("job", false, only(node)).await,
            (false, false) => node.run_on::<Runs>("job", false, only(node)).await,
        };
        let (output, count) = (task.unwrap().output().await, 1 + u64::from(again));
        let is_right = match &output {
            Err(OutputError::Failed(_)) => fails && !again,
            output => *output == Ok(count),
        };
        sleep(Duration::from_secs(2)).await;
        if !is_right || runs.0.load(Ordering::Relaxed) != count {
            wrong.push((case, output));
        }
    }
    assert_eq!(wrong, []);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_was_queued_in_a_partition_does_not_repeat_the_other_sides_run() {
    let (nodes, plug, runs) = end_behind_a_partition(false).await;
    let due_ms = nodes[0].local().clock.wall_ms() + 10_000;
    let how = Enqueue { not_before_ms: Some(due_ms), ..Enqueue::default() };
    nodes[0].enqueue::<Runs>("job", false, how).await.unwrap();
    plug.set_cut(false);
    sleep(Duration::from_secs(12)).await;
    assert_eq!(runs.0.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn enqueue_waits_for_a_tombstone_that_the_retraction_has_overtaken() {
    let (nodes, plug, runs) = independent_pair().await;
    let first = nodes[1].run_on::<Closes>("job", 1, only(&nodes[1])).await.unwrap();
    plug.has_no_streams.send_replace(true);
    first.call::<(), u64>(SOON, ()).await.unwrap();
    until("gossip retracts the end", || nodes[0].whereis("job").is_none()).await;
    let (second, _) =
        tokio::join!(nodes[0].enqueue::<Runs>("job", false, Enqueue::default()), async {
            sleep(timing().convergence() * 2).await;
            plug.set_cut(false);
        });
    assert!(matches!(second, Err(RunError::OtherKind { .. })), "{second:?}");
    assert_eq!(runs.0.load(Ordering::Relaxed), 0);
}
