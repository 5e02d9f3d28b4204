#![allow(clippy::unwrap_used, clippy::expect_used)]

//! Whole nodes, several in one process.
//!
//! Most tests run on a paused clock and a network in memory: see [`builder`]. Tests of real
//! sockets, blocking code or the control thread use [`real_builder`] and run in real time.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use observer::cluster_name;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::*;
use crate::node::shared::command::Command;
use crate::registry::Entry;
use crate::registry::TaskState;
use crate::rules::ids::{Kind, Name, RunId, SessionId};
use crate::rules::nodes::Nodes;
use crate::rules::record::NodeState;
use crate::rules::timing::Timing;
use crate::signal::Signal;
use crate::task::{Cx, Step, Task};
use crate::test_support::{MemoryNetwork, TokioClock};

mod actors;
mod backoff;
mod blocking;
mod changed_waits;
#[cfg(feature = "redb")]
mod changes;
mod child_limits;
mod child_processes;
mod children;
mod console;
#[cfg(feature = "redb")]
mod damage;
mod declared;
mod deltas;
mod failed_families;
mod failing;
mod families;
mod fan_out;
mod fencing;
mod fifth_release;
mod forwarding;
mod fourth_release;
#[cfg(feature = "redb")]
mod full_stop;
mod hash_order;
mod holders;
mod hostile;
mod idle_waits;
mod inspecting;
mod interrupted_steps;
mod joins;
mod kept_failures;
mod killed;
mod large;
mod later;
mod locks;
mod logging;
mod manifests;
mod many;
mod minority;
mod names;
mod network_faults;
mod once;
mod outdated_peers;
mod overload;
mod own_address;
mod paused;
mod placing;
mod protected_steps;
mod queue;
mod reborn;
mod released;
mod releases;
mod retired;
mod retries;
mod retry_timeout;
mod rollouts;
mod run_lifetime;
mod seeds;
mod serving;
mod set_aside;
mod signals;
mod silent_receivers;
mod single_process;
mod sixth_release;
mod sleepers;
mod starting;
mod stopping;
mod task_messages;
mod third_release;
mod throttled;
mod timelines;
mod tokens;
mod tunnel;
mod undo;
mod undo_turns;
mod unlinked;
#[cfg(feature = "redb")]
mod unreplicated;
mod unstoppable;
mod using;
mod values;
mod watching;
mod with_store;
mod yielding;

const SOON: Duration = Duration::from_secs(30);

/// Counts to a number, one at a time, and on until it may end.
struct Count {
    may_end: Arc<AtomicBool>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct CountTo {
    end: u64,
    pause_ms: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Counted {
    at: u64,
    /// The nodes that counted, in order.
    by: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Sum {
    at: u64,
    by: Vec<String>,
}

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = CountTo;
    type State = Counted;
    type Output = Sum;

    async fn step(
        &self,
        cx: &mut Cx,
        args: &CountTo,
        state: &mut Counted,
    ) -> crate::error::Result<Step<Sum>> {
        sleep(Duration::from_millis(args.pause_ms)).await;
        let session = cx.fence().session;
        let node = session.split('/').next().unwrap_or_default().to_owned();
        if state.by.last() != Some(&node) {
            state.by.push(node);
        }
        state.at += 1;
        cx.progress(state.at, args.end);
        Ok(if state.at >= args.end && self.may_end.load(Ordering::Relaxed) {
            Step::Done(Sum { at: state.at, by: state.by.clone() })
        } else {
            Step::More
        })
    }
}

/// Does nothing but answer, until it is told to end.
struct Asked;

impl Task for Asked {
    const KIND: &'static str = "asked";
    type Args = ();
    type State = u64;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, (): &(), asked: &mut u64) -> crate::error::Result<Step<u64>> {
        let request = match cx.try_receive::<String>() {
            None => cx.receive().await,
            waiting => waiting,
        };
        let Some(request) = request else { return Ok(Step::More) };
        *asked += 1;
        let end = request.message == "end";
        request.answer_unsaved(*asked);
        Ok(if end { Step::Done(*asked) } else { Step::More })
    }
}

fn timing() -> Timing {
    let mut timing = Timing::default();
    timing.gossip_interval = Duration::from_millis(100);
    // Generous, for busy machines: tests that need a quick takeover bring the evidence.
    timing.silence_floor = Duration::from_secs(4);
    timing.takeover_delay = Duration::from_millis(100);
    timing.stop_grace = Duration::from_secs(1);
    timing.fence_after = Duration::from_secs(5);
    timing.alone_after = Duration::from_secs(5);
    timing.solo_after = Duration::from_millis(200);
    timing.boot_wait = Duration::from_secs(1);
    timing.state_wait = Duration::from_secs(1);
    timing.retention = Duration::from_secs(60);
    timing.tombstone_retention = Duration::from_secs(120);
    timing.dead_node_grace = Duration::from_secs(30);
    timing.address_book = Duration::from_secs(60);
    timing.finalize_after = Duration::from_secs(600);
    timing
}

/// Moves a node onto the test's own runtime and clock, and onto the network in memory.
fn simulated(node: NodeBuilder) -> NodeBuilder {
    node.network(Arc::new(MemoryNetwork))
        .clock(Arc::new(TokioClock))
        .executor(Executor::Simulated(|| Duration::ZERO))
}

/// A node for a test with a paused clock.
pub(super) fn builder(id: &str, seeds: Seeds, may_end: Arc<AtomicBool>) -> NodeBuilder {
    simulated(real_builder(id, seeds, may_end))
}

/// A node with the system's sockets and clock, and with its own control thread.
fn real_builder(id: &str, seeds: Seeds, may_end: Arc<AtomicBool>) -> NodeBuilder {
    Node::builder(cluster_name()).in_memory()
        .node_id(id)
        .seeds(seeds)
        .revision("r1")
        .timing(timing())
        // More frequent checkpoints would only cost processor time.
        .checkpoint_every(Duration::from_millis(250), 1 << 20)
        .task(Count { may_end })
        .task(Asked)
}

fn log() {
    observer::log::to_test();
}

async fn start(id: &str, seed: Option<&Node>) -> Node {
    start_with(id, seed, Arc::new(AtomicBool::new(true))).await
}

async fn start_with(id: &str, seed: Option<&Node>, may_end: Arc<AtomicBool>) -> Node {
    ready(builder(id, seeds_of(seed), may_end)).await
}

async fn start_real(id: &str, seed: Option<&Node>) -> Node {
    ready(real_builder(id, seeds_of(seed), Arc::new(AtomicBool::new(true)))).await
}

fn seeds_of(seed: Option<&Node>) -> Seeds {
    seed.map_or(Seeds::None, |seed| seed.address().into())
}

pub(super) async fn ready(builder: NodeBuilder) -> Node {
    log();
    let node = builder.start().await.unwrap();
    timeout(SOON, node.wait_ready()).await.expect("it becomes ready").unwrap();
    node
}

/// Returns when a task has counted so far.
async fn counted(task: &Handle<Count>, far: u64) {
    let counted = async {
        while task.progress().await.is_none_or(|progress| progress.done < far) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(SOON, counted).await.expect("it counts");
}

/// Signals at given times after the first.
struct Script(Vec<(Duration, Signal)>);

impl Trigger for Script {
    fn signals(self) -> BoxStream<'static, Option<Signal>> {
        let told = futures_util::stream::iter(self.0).then(|(after, signal)| async move {
            sleep(after).await;
            Some(signal)
        });
        Box::pin(told)
    }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while begun.elapsed() < SOON {
        if holds() {
            return;
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("did not come to pass: {what}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_runs_and_its_output_is_read_from_another_node() {
    let a = start_real("a", None).await;
    let b = start_real("b", Some(&a)).await;
    let args = CountTo { end: 20, pause_ms: 5 };
    let handle = timeout(SOON, a.run::<Count>("count/1", args)).await.unwrap().unwrap();
    let output = timeout(SOON, handle.output()).await.unwrap().unwrap();
    assert_eq!(output.at, 20);
    assert_eq!(output.by.len(), 1);

    until("the other node knows", || b.whereis("count/1").is_some()).await;
    let elsewhere = b.get::<Count>("count/1");
    let output = timeout(SOON, elsewhere.output()).await.unwrap().unwrap();
    assert_eq!(output.at, 20);
    assert_eq!(elsewhere.state(), Some(TaskState::Finished));

    // The name is joined, not started again.
    let again = b.run::<Count>("count/1", CountTo { end: 7, pause_ms: 0 }).await.unwrap();
    assert_eq!(again.run(), handle.run());
    let other = b.rerun::<Count>("count/1", CountTo { end: 7, pause_ms: 0 }).await.unwrap();
    assert_eq!(timeout(SOON, other.output()).await.unwrap().unwrap().at, 7);
    a.leave().await.unwrap();
    b.leave().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_drained_node_hands_its_task_over_with_its_state() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let args = CountTo { end: 200, pause_ms: 10 };
    let handle = a.run::<Count>("count/2", args).await.unwrap();
    until("it runs", || {
        a.whereis("count/2").is_some_and(|entry| entry.state == TaskState::Running)
            && b.whereis("count/2").is_some()
    })
    .await;
    let home = a.whereis("count/2").unwrap().node;
    let (home, other) = if home.as_str() == "a" { (a, b) } else { (b, a) };
    counted(&handle, 10).await;
    let report = timeout(SOON, home.drain()).await.unwrap();
    assert_eq!((report.moved, report.abandoned.len()), (1, 0), "{report:?}");
    let before = handle.progress().await.unwrap();
    assert!(before.done >= 10, "{before:?}");
    timeout(SOON, home.leave()).await.unwrap().unwrap();
    let output = timeout(SOON, other.get::<Count>("count/2").output()).await.unwrap().unwrap();
    assert_eq!(output.at, 200);
    assert_eq!(output.by.len(), 2, "{output:?}");
    other.leave().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_dead_nodes_task_is_taken_over_from_its_checkpoint() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let args = CountTo { end: 200, pause_ms: 10 };
    a.run::<Count>("count/3", args).await.unwrap();
    until("it runs and both know", || {
        [&a, &b].iter().all(|node| {
            node.whereis("count/3").is_some_and(|entry| entry.state == TaskState::Running)
        })
    })
    .await;
    let home = a.whereis("count/3").unwrap().node;
    let (home, other) = if home.as_str() == "a" { (a, b) } else { (b, a) };
    until("it has a checkpoint elsewhere", || {
        other.whereis("count/3").is_some_and(|entry| !entry.replicas.is_empty())
    })
    .await;
    home.close().await;
    let output = timeout(SOON, other.get::<Count>("count/3").output()).await.unwrap().unwrap();
    assert_eq!(output.at, 200);
    assert_eq!(output.by.len(), 2, "{output:?}");
    other.leave().await.unwrap();
}
