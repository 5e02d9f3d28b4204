//! What the test suites of other registries hold them to, in clusters whose network does nothing wrong. The rest is
//! tested elsewhere: docs/internals/peers.md says where.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use handover::errors::MailError;
use handover::names::{Consent, Registration};
use handover::nodes::{NodeState, PeerStatus};
use handover::placement::{Rebalancing, Strategy};
use handover::tasks::TaskState;
use handover::{Cx, Node, NodeBuilder, Retry, Seeds, Step, Task, Timing};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// Far more than anything here takes on a busy machine.
const SOON: Duration = Duration::from_secs(30);

/// What a task does.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Way {
    /// One step.
    Ends,
    /// Short steps until the gate is open.
    Goes,
    /// Steps that wait for the gate.
    Waits,
    /// Steps that fail.
    Fails,
}

/// Remembers the nodes that it has run on, in order.
#[derive(Clone)]
struct Steps {
    /// Open once it is closed.
    gate: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
    failed: Arc<AtomicUsize>,
}

impl Default for Steps {
    fn default() -> Self {
        let (waiting, failed) = Default::default();
        Self { gate: Arc::new(Semaphore::new(0)), waiting, failed }
    }
}

impl Task for Steps {
    const KIND: &'static str = "steps";
    type Args = Way;
    type State = Vec<String>;
    type Output = Vec<String>;

    async fn step(
        &self,
        cx: &mut Cx,
        way: &Way,
        by: &mut Vec<String>,
    ) -> handover::Result<Step<Vec<String>>> {
        let here = cx.fence().session.split('/').next().unwrap().to_owned();
        if by.last() != Some(&here) {
            by.push(here);
        } else {
            // What the first step has left was kept.
            cx.progress(1, 1);
        }
        match way {
            Way::Ends => return Ok(Step::Done(by.clone())),
            Way::Goes if self.gate.is_closed() => return Ok(Step::Done(by.clone())),
            Way::Goes => {}
            Way::Waits => {
                self.waiting.fetch_add(1, Ordering::Relaxed);
                let _ = self.gate.acquire().await;
            }
            Way::Fails => {
                self.failed.fetch_add(1, Ordering::Relaxed);
                return Err(handover::Error::retry("as it was to"));
            }
        }
        sleep(Duration::from_millis(5)).await;
        Ok(Step::More)
    }

    fn retry(&self) -> Retry {
        let pause = Duration::from_millis(10);
        Retry::default().attempts(u32::MAX).delays(pause, pause)
    }
}

fn node(id: &str, seeds: impl Into<Seeds>, steps: &Steps) -> NodeBuilder {
    let mut timing = Timing::default();
    timing.gossip_interval = Duration::from_millis(100);
    timing.solo_after = Duration::from_millis(200);
    // Steps that wait end when their test says so.
    timing.stop_grace = SOON * 2;
    Node::builder(observer::cluster_name())
        .in_memory()
        .node_id(id)
        .seeds(seeds)
        .revision("r1")
        .timing(timing)
        .drain_budget(SOON * 2)
        .task(steps.clone())
}

async fn start(builder: NodeBuilder) -> Node {
    let node = builder.start().await.unwrap();
    timeout(SOON, node.wait_ready()).await.expect("it becomes ready").unwrap();
    node
}

async fn join(id: &str, seed: &Node) -> Node {
    start(node(id, seed.address(), &Steps::default())).await
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < SOON, "did not come to pass: {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Each has links to the others, knows that they take tasks, and knows of nobody else.
async fn all_up(nodes: &[&Node]) {
    let is_up =
        |peer: &PeerStatus| peer.linked && peer.state == NodeState::Up && peer.revision.is_some();
    until("all know that all are up", || {
        nodes.iter().all(|node| {
            let mut peers = node.peers();
            peers.retain(|peer| peer.gone.is_none());
            peers.len() + 1 == nodes.len() && peers.iter().all(is_up)
        })
    })
    .await;
}

/// Where a task runs, as this node sees it.
fn runs_on(node: &Node, task: &str) -> Option<String> {
    let entry = node.whereis(task).filter(|entry| entry.state == TaskState::Running);
    entry.map(|entry| entry.node.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_moves_each_task_as_soon_as_that_one_is_ready() {
    let steps = Steps::default();
    let a = start(node("a", Seeds::None, &steps)).await;
    a.run::<Steps>("quick", Way::Goes).await.unwrap();
    a.run::<Steps>("slow", Way::Waits).await.unwrap();
    until("the slow one is in its step", || steps.waiting.load(Ordering::Relaxed) == 1).await;
    let b = start(node("b", a.address(), &steps)).await;
    all_up(&[&a, &b]).await;

    let drained = tokio::spawn({
        let a = a.clone();
        async move { a.drain().await }
    });
    until("the quick one has moved", || runs_on(&b, "quick").as_deref() == Some("b")).await;
    assert_eq!(a.whereis("slow").unwrap().node.as_str(), "a", "it is not ready");
    assert!(!drained.is_finished());
    steps.gate.close();
    until("the slow one has moved", || runs_on(&b, "slow").as_deref() == Some("b")).await;
    let report = timeout(SOON, drained).await.unwrap().unwrap();
    assert!(report.is_clean() && report.moved == 2, "{report:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_that_fail_again_and_again_or_begin_slowly_hold_up_no_other_start() {
    let steps = Steps::default();
    let a = start(node("a", Seeds::None, &steps)).await;
    a.run::<Steps>("slow", Way::Waits).await.unwrap();
    a.run::<Steps>("wild", Way::Fails).await.unwrap();
    let failed = || steps.failed.load(Ordering::Relaxed);
    until("one fails", || failed() > 1).await;
    for i in 0..20 {
        let started = timeout(SOON, a.run::<Steps>(format!("calm/{i}"), Way::Ends)).await;
        let task = started.expect("it is answered").unwrap();
        assert_eq!(timeout(SOON, task.output()).await.unwrap().unwrap(), ["a"]);
    }
    assert_eq!(timeout(SOON, a.status()).await.unwrap().unwrap().running.len(), 2);
    let before = failed();
    until("it is tried again", || failed() > before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_joins_is_a_member_for_all_and_who_dies_is_none() {
    let a = start(node("a", Seeds::None, &Steps::default())).await;
    let b = join("b", &a).await;
    // It is told of one node, and so is one node of it.
    let c = join("c", &b).await;
    all_up(&[&a, &b, &c]).await;
    c.close().await;
    all_up(&[&a, &b]).await;
    let again = join("c", &a).await;
    all_up(&[&a, &b, &again]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_clusters_that_join_the_later_holder_of_a_name_is_told_that_it_is_lost() {
    let a = start(node("a", Seeds::None, &Steps::default())).await;
    let first = a.names().register("x", &()).await.unwrap();
    let b = start(node("b", Seeds::None, &Steps::default())).await;
    let here = |(): ()| std::future::ready("b".to_owned());
    let second = b.names().process("x", &(), here).await.unwrap();
    let both = node("c", vec![a.address(), b.address()], &Steps::default());
    let c = start(both).await;
    let to = timeout(SOON, second.lost()).await.expect("it is told").expect("by whom it is held");
    assert_eq!(to.node().as_str(), "a");
    until("its process has ended", || second.has_ended()).await;
    assert!(first.get().is_some());
    until("all agree", || {
        [&a, &b, &c]
            .iter()
            .all(|node| node.names().whereis("x").is_some_and(|at| at.as_str() == "a"))
    })
    .await;
}

/// Registers a name as soon as nobody else has it.
async fn take(node: &Node, name: &str, consent: Consent) -> Registration {
    let begun = Instant::now();
    loop {
        match node.names().register_as(name, &(), consent).await {
            Ok(held) => return held,
            Err(error) => assert!(begun.elapsed() < SOON, "{error}"),
        }
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_nodes_that_take_and_free_one_name_all_the_time_agree_in_the_end() {
    let a = start(node("a", Seeds::None, &Steps::default())).await;
    let (b, c, d) = tokio::join!(join("b", &a), join("c", &a), join("d", &a));
    let nodes = [&a, &b, &c, &d];
    all_up(&nodes).await;
    let takers = nodes.map(|node| {
        let node = node.clone();
        tokio::spawn(async move {
            for i in 0..50 {
                // Where nobody is asked, two can have it at once.
                let consent = if i % 5 == 0 { Consent::Local } else { Consent::Arbitrated };
                take(&node, "x", consent).await.release().await;
            }
        })
    });
    for taker in takers {
        timeout(SOON * 2, taker).await.unwrap().unwrap();
    }
    until("it is free for all", || nodes.iter().all(|node| node.names().count() == 0)).await;
    let held = take(&b, "x", Consent::Arbitrated).await;
    until("all see the same", || {
        let seen = |node: &&Node| {
            node.names().lookup("x").is_some_and(|it| {
                it.node().as_str() == "b" && Some(it.epoch()) == held.get().map(|it| it.epoch())
            })
        };
        nodes.iter().all(seen)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_stays_where_it_was_started_and_goes_with_its_node() {
    let a = start(node("a", Seeds::None, &Steps::default())).await;
    let b = join("b", &a).await;
    let mut asked = 0;
    let count = move |(): ()| {
        asked += 1;
        std::future::ready(asked)
    };
    let _process = a.names().process("counter", &(), count).await.unwrap();
    let c = join("c", &b).await;
    all_up(&[&a, &b, &c]).await;
    until("all know it", || [&b, &c].iter().all(|n| n.names().lookup("counter").is_some())).await;
    for (node, asked) in [(&b, 1), (&c, 2)] {
        assert_eq!(node.names().whereis("counter").unwrap().as_str(), "a");
        assert_eq!(node.names().call_within::<_, i32>(SOON, "counter", ()).await.unwrap(), asked);
    }
    a.close().await;
    for node in [&b, &c] {
        until("it is gone", || node.names().lookup("counter").is_none()).await;
        let nobody = node.names().call::<_, i32>("counter", ()).await;
        assert!(matches!(nobody, Err(MailError::NotFound { .. })), "{nobody:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strategy_of_the_users_own_says_where_tasks_start_and_where_they_go() {
    // The first node in the name that is there.
    let listed = || {
        Strategy::own(|name, nodes| {
            let place = |wanted| nodes.iter().position(|node| node.node().as_str() == wanted);
            name.as_str().split('/').find_map(place)
        })
    };
    let steps = Steps::default();
    let a = start(node("a", Seeds::None, &steps).strategy(listed())).await;
    let [b, c] = ["b", "c"].map(|id| start(node(id, a.address(), &steps).strategy(listed())));
    let (b, c) = tokio::join!(b, c);
    all_up(&[&a, &b, &c]).await;
    let names = ["c/a", "c/b"].map(|nodes| (0..5).map(move |i| format!("{nodes}/{i}")));
    let names: Vec<String> = names.into_iter().flatten().collect();
    for name in &names {
        a.run::<Steps>(name, Way::Goes).await.unwrap();
        until("it runs", || runs_on(&a, name).is_some()).await;
        assert_eq!(runs_on(&a, name).as_deref(), Some("c"), "{name}");
    }
    assert!(timeout(SOON, c.drain()).await.unwrap().is_clean());
    for name in &names {
        until("it runs elsewhere", || runs_on(&a, name).is_some_and(|node| node != "c")).await;
        assert_eq!(runs_on(&a, name).as_deref(), name.split('/').nth(1), "{name}");
    }
}

/// They have all taken a step when it returns.
async fn eight_tasks(on: &Node) {
    for i in 0..8 {
        let task = on.run::<Steps>(format!("t{i}"), Way::Goes).await.unwrap();
        let begun = async {
            while task.progress().await.is_none_or(|at| at.done == 0) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(SOON, begun).await.expect("it takes a step");
    }
}

/// How many of the eight each node runs.
fn shares(seen_by: &Node) -> BTreeMap<String, usize> {
    let mut shares = BTreeMap::new();
    for i in 0..8 {
        if let Some(node) = runs_on(seen_by, &format!("t{i}")) {
            *shares.entry(node).or_default() += 1;
        }
    }
    shares
}

/// Whether both have about as many, and none is on its way.
fn are_level(shares: &BTreeMap<String, usize>) -> bool {
    shares.values().sum::<usize>() == 8 && shares.get("b").is_some_and(|its| (3..=5).contains(its))
}

const PACED: Rebalancing = Rebalancing { at_once: 2, min_stay: Duration::ZERO };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_move_with_their_state_to_a_node_that_joined_when_that_is_asked_for() {
    let steps = Steps::default();
    let a = start(node("a", Seeds::None, &steps)).await;
    eight_tasks(&a).await;
    let b = start(node("b", a.address(), &steps)).await;
    all_up(&[&a, &b]).await;
    assert_eq!(shares(&a), BTreeMap::from([("a".to_owned(), 8)]), "nobody has asked for it");
    a.rebalance(PACED).await.unwrap();
    until("both have about as many", || are_level(&shares(&a)) && are_level(&shares(&b))).await;
    steps.gate.close();
    for i in 0..8 {
        let by = timeout(SOON, a.get::<Steps>(&format!("t{i}")).output()).await.unwrap().unwrap();
        assert!(by == ["a"] || by == ["a", "b"], "t{i}: {by:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_move_to_a_node_that_joins_where_they_always_are_to() {
    let steps = Steps::default();
    let a = start(node("a", Seeds::None, &steps).rebalance(PACED)).await;
    eight_tasks(&a).await;
    let b = start(node("b", a.address(), &steps).rebalance(PACED)).await;
    until("both have about as many", || are_level(&shares(&a)) && are_level(&shares(&b))).await;
}
