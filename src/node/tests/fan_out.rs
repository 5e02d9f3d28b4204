//! Fan-out, and children that wait in the store or the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use super::stopping::cluster;
use super::*;
use crate::controls::Target;
use crate::error::{Error, Result};
use crate::store::MemoryStore;
use crate::{Enqueue, Retry};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Backlog {
    Store,
    Queue,
    Neither,
}

const ALL: [Backlog; 3] = [Backlog::Store, Backlog::Queue, Backlog::Neither];

/// The reports of all tasks of a test.
#[derive(Default)]
struct Seen {
    /// The runs of each task that has begun.
    runs: BTreeMap<String, BTreeSet<Uuid>>,
    /// The tasks that have begun and not returned, and their highest number, by kind.
    open: BTreeMap<&'static str, (BTreeSet<String>, usize)>,
    is_fixed: bool,
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Seen>>);

impl Log {
    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap()
    }

    fn begin(&self, kind: &'static str, cx: &Cx) {
        let mut seen = self.lock();
        seen.runs.entry(cx.name().to_owned()).or_default().insert(cx.run().uuid);
        let (open, most) = seen.open.entry(kind).or_default();
        open.insert(cx.name().to_owned());
        *most = open.len().max(*most);
    }

    fn end(&self, kind: &'static str, cx: &Cx) {
        self.lock().open.entry(kind).or_default().0.remove(cx.name());
    }

    fn most_at_once(&self, kind: &str) -> usize {
        self.lock().open[kind].1
    }

    fn begun(&self, prefix: &str) -> usize {
        self.lock().runs.keys().filter(|name| name.starts_with(prefix)).count()
    }

    async fn cluster<const N: usize>(&self, backlog: Backlog, slots: u32) -> [Node; N] {
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        cluster(|node| {
            let node = node.task(Part(self.clone())).task(Whole(self.clone())).max_running(slots);
            match backlog {
                Backlog::Store => node.store(store.clone()),
                Backlog::Queue => node.queue(),
                Backlog::Neither => node,
            }
        })
        .await
    }
}

/// Works for this many milliseconds, and returns that number. Fails for 0 until it is fixed.
struct Part(Log);

impl Task for Part {
    const KIND: &'static str = "part";
    type Args = u64;
    type State = u64;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, ms: &u64, worked: &mut u64) -> Result<Step<u64>> {
        self.0.begin(Self::KIND, cx);
        let piece = (*ms - *worked).min(200);
        sleep(Duration::from_millis(piece)).await;
        *worked += piece;
        if *worked < *ms {
            return Ok(Step::More);
        }
        self.0.end(Self::KIND, cx);
        if *ms == 0 && !self.0.lock().is_fixed {
            return Err(Error::fatal("broken"));
        }
        Ok(Step::Done(*ms))
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Plan {
    parts: Vec<u64>,
    at_once: usize,
    collects: bool,
}

fn plan(parts: impl IntoIterator<Item = u64>, at_once: usize) -> Plan {
    Plan { parts: parts.into_iter().collect(), at_once, collects: false }
}

/// Returns the outputs of its parts.
struct Whole(Log);

impl Task for Whole {
    const KIND: &'static str = "whole";
    type Args = Plan;
    type State = ();
    type Output = Vec<Option<u64>>;

    async fn step(&self, cx: &mut Cx, plan: &Plan, (): &mut ()) -> Result<Step<Self::Output>> {
        self.0.begin(Self::KIND, cx);
        let (at_once, parts) = (plan.at_once, plan.parts.clone());
        let outputs = if plan.collects {
            let results = cx.fan_out_results::<Part>("part", at_once, parts).await?;
            results.into_iter().map(Result::ok).collect()
        } else {
            cx.fan_out::<Part>("part", at_once, parts).await?.into_iter().map(Some).collect()
        };
        self.0.end(Self::KIND, cx);
        Ok(Step::Done(outputs))
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(4).delays(Duration::from_millis(100), Duration::from_millis(100))
    }
}

async fn output(whole: &Handle<Whole>) -> Result<Vec<Option<u64>>, OutputError> {
    timeout(SOON * 4, whole.output()).await.expect("the parent ends")
}

async fn close(nodes: impl IntoIterator<Item = Node>) {
    for node in nodes {
        node.close().await;
    }
}

/// Removes the node that runs a task.
async fn owner_of(name: &str, nodes: &mut Vec<Node>) -> Node {
    let runs = |node: &Node| {
        let entry = node.whereis(name);
        entry.is_some_and(|it| it.session == *node.session() && it.state == TaskState::Running)
    };
    until("the task runs", || nodes.iter().any(runs)).await;
    nodes.remove(nodes.iter().position(runs).unwrap())
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn fan_out_keeps_its_bound_and_order_through_a_deploy_and_a_crash() {
    for backlog in ALL {
        let log = Log::default();
        let mut nodes = Vec::from(log.cluster::<4>(backlog, 3).await);
        let parts: Vec<u64> = (0..60).map(|number| 1000 - number * 137 % 700).collect();
        nodes[0].run::<Whole>("whole", plan(parts.clone(), 5)).await.unwrap();
        until("some have begun", || log.begun("whole~") >= 15).await;
        let drained = owner_of("whole", &mut nodes).await;
        let report = drained.drain().await;
        assert!(report.is_clean(), "{backlog:?}: {report:?}");
        drained.leave().await.unwrap();
        until("more have begun", || log.begun("whole~") >= 35).await;
        owner_of("whole", &mut nodes).await.close().await;

        let outputs = output(&nodes[0].get("whole")).await.unwrap();
        assert_eq!(outputs, parts.into_iter().map(Some).collect::<Vec<_>>(), "{backlog:?}");
        assert_eq!(log.most_at_once(Part::KIND), 5, "{backlog:?}");
        assert!(log.lock().runs.values().all(|runs| runs.len() == 1), "{backlog:?}");
        close(nodes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_child_does_not_delay_the_rest_of_a_fan_out() {
    let log = Log::default();
    let [a] = log.cluster(Backlog::Neither, 10).await;
    a.run::<Whole>("whole", plan([3_600_000].into_iter().chain([100; 20]), 2)).await.unwrap();
    until("all have begun", || log.begun("whole~") == 21).await;
    a.close().await;
}

#[tokio::test(start_paused = true)]
async fn failed_child_stops_a_fan_out_until_it_is_retried_unless_failures_are_collected() {
    for backlog in ALL {
        let log = Log::default();
        let [a] = log.cluster(backlog, 10).await;
        let stops = plan([500, 0].into_iter().chain([500; 8]), 2);
        let collects = a.run::<Whole>("all", Plan { collects: true, ..stops.clone() }).await;
        let outputs = output(&collects.unwrap()).await.unwrap();
        assert_eq!((outputs.len(), &outputs[..3]), (10, &[Some(500), None, Some(500)][..]));

        let whole = a.run::<Whole>("whole", stops).await.unwrap();
        let error = output(&whole).await.unwrap_err().to_string();
        assert!(error.contains("/part/1 has no output") && error.contains("broken"), "{error}");
        assert_eq!(log.begun("whole~"), 2, "{backlog:?}: no attempt starts further children");

        log.lock().is_fixed = true;
        let failed = log.lock().runs.keys().next_back().cloned().unwrap();
        a.task(failed).retry().await.unwrap();
        whole.retry().await.unwrap();
        until("the parent continues", || log.begun("whole~") == 10).await;
        assert_eq!(output(&whole).await.unwrap()[1], Some(0), "{backlog:?}");
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn fan_out_continues_beside_a_retried_child_that_gossip_still_shows_as_failed() {
    let log = Log::default();
    let [a] = log.cluster(Backlog::Store, 10).await;
    let whole = a.run::<Whole>("whole", plan([0, 100, 100], 2)).await.unwrap();
    output(&whole).await.unwrap_err();
    // No node takes the retried child, so only its row changes.
    a.pause_all(Target::kind(Part::KIND).unwrap(), "test").await.unwrap();
    let failed = log.lock().runs.keys().find(|name| name.ends_with("/0")).cloned().unwrap();
    a.task(&failed).retry().await.unwrap();
    whole.retry().await.unwrap();
    sleep(Duration::from_secs(3)).await;
    a.task(failed.replace("/part/0", "/part/2")).info().await.expect("the last child is queued");
    a.close().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn children_of_a_cancelled_parent_stop_and_the_queued_ones_never_run() {
    for backlog in ALL {
        let log = Log::default();
        let nodes = log.cluster::<2>(backlog, 2).await;
        let whole = nodes[0].run::<Whole>("whole", plan([3_600_000; 30], 10)).await.unwrap();
        until("the slots are taken", || log.begun("whole~") >= 3).await;
        sleep(Duration::from_secs(3)).await;
        let begun = log.begun("whole~");
        whole.cancel().await.unwrap();
        assert_eq!(output(&whole).await, Err(OutputError::Cancelled), "{backlog:?}");
        sleep(Duration::from_secs(10)).await;
        assert_eq!(log.begun("whole~"), begun, "{backlog:?}");
        let children = nodes[1].list("whole~");
        assert!(children.iter().all(|it| it.state.is_ended()), "{backlog:?}: {children:?}");
        close(nodes).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn children_start_before_a_backlog_of_parents() {
    for backlog in [Backlog::Store, Backlog::Queue] {
        let log = Log::default();
        let [a] = log.cluster(backlog, 4).await;
        let enqueue = |it: u32| a.enqueue(format!("{it}"), plan([100; 3], 3), Enqueue::default());
        for whole in futures_util::future::try_join_all((0..60).map(enqueue)).await.unwrap() {
            output(&whole).await.unwrap();
        }
        let open = log.most_at_once(Whole::KIND);
        assert!(open <= 12, "{backlog:?}: {open} parents were open at once");
        a.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn children_have_the_priority_of_their_parent() {
    for backlog in [Backlog::Store, Backlog::Queue] {
        let log = Log::default();
        let [a] = log.cluster(backlog, 2).await;
        let how = |priority| Enqueue::default().priority(priority);
        let bulk = (0..100).map(|it| a.enqueue::<Part>(format!("bulk/{it}"), 400, how(1)));
        futures_util::future::try_join_all(bulk).await.unwrap();
        let urgent = a.enqueue("urgent", plan([100; 6], 6), how(2)).await.unwrap();
        output(&urgent).await.unwrap();
        assert!(log.begun("bulk/") < 10, "{backlog:?}: {} went first", log.begun("bulk/"));
        a.close().await;
    }
}
