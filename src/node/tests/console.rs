//! Operating a queue, with a store and with the nodes' own queue.

mod bad_args;
mod bulk;
mod dismiss;
mod late_gossip;
mod names;
mod pauses;
mod rates;
mod views;

use std::sync::Mutex;

use super::inspecting::{eventually, until_reason};
use super::*;
use crate::controls::{Rate, Target};
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::inspect::{KindCounts, Rest, TaskQuery};
use crate::store::{Enqueue, MemoryStore};

const SECOND: Duration = Duration::from_secs(1);
const RATE: Rate = Rate::per_second(10);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Order {
    steps: u32,
    work_ms: u64,
    rest_s: u64,
    is_throttled: bool,
    fails: bool,
    children: u32,
    /// The number of endless children. The task waits for the last, and reports its error.
    endless_children: u32,
}

fn endless() -> Order {
    Order { steps: u32::MAX, work_ms: 200, ..Order::default() }
}

/// The kind `import`, and the record of its calls.
#[derive(Clone, Default)]
struct Import {
    calls: Arc<Mutex<Vec<(String, Instant)>>>,
    is_fixed: Arc<AtomicBool>,
}

impl Import {
    fn call(&self, name: &str) {
        self.calls.lock().unwrap().push((name.to_owned(), Instant::now()));
    }
}

impl Task for Import {
    const KIND: &'static str = "import";
    type Args = Order;
    type State = u32;
    type Output = String;

    fn timeout(&self) -> Option<Duration> {
        Some(SECOND * 60)
    }

    async fn step(&self, cx: &mut Cx, order: &Order, step: &mut u32) -> Result<Step<String>> {
        if order.is_throttled {
            cx.throttle("provider", RATE).await?;
        }
        self.call(cx.name());
        for key in 0..order.children {
            let child = Order { children: order.children - 1, ..Order::default() };
            cx.wait(&cx.child::<Self>(key.to_string(), child).await?).await?;
        }
        for key in 1..=order.endless_children {
            let child = cx.child::<Self>(key.to_string(), endless()).await?;
            if key == order.endless_children {
                let output = cx.wait(&child).await;
                if output.as_ref().is_err_and(|error| !error.is_moved()) {
                    self.call("handled");
                }
                output?;
            }
        }
        sleep(Duration::from_millis(order.work_ms)).await;
        *step += 1;
        match order.fails && !self.is_fixed.load(Ordering::Relaxed) {
            _ if *step < order.steps => Ok(Step::Wait(Duration::from_secs(order.rest_s))),
            true => Err(Error::fatal("a bug")),
            false => Ok(Step::Done(format!("{step} steps"))),
        }
    }
}

/// A flow that makes one throttled call for each item, and then sleeps.
struct Invite(Import);

impl Flow for Invite {
    const KIND: &'static str = "invite";
    type Args = u32;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, items: &u32) -> Result<()> {
        f.step("login", |_| async { Ok(serde_json::json!({ "apiKey": "secret", "user": 7 })) })
            .await?;
        let invite = |s: crate::flow::StepCx, _| async move {
            s.throttle("provider", RATE).await?;
            self.0.call(s.name());
            Ok(())
        };
        f.all("invite", 4, 0..*items, invite)
            .timeout(SECOND)
            .retry(crate::Retry::default().attempts(1))
            .await?;
        f.sleep("later", SECOND * 3600).await
    }
}

/// A flow with an item that hangs and one that is throttled, and then a step that runs at most once.
struct Pay(Import);

impl Flow for Pay {
    const KIND: &'static str = "pay";
    type Args = ();
    type Output = bool;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<bool> {
        let work = async |s: crate::flow::StepCx, is_throttled| match is_throttled {
            true => s.throttle("closed", RATE).await,
            false => std::future::pending().await,
        };
        let items = f.all_results("prepare", 2, [false, true], work).timeout(SECOND * 3);
        let prepared = items.retry(crate::Retry::never()).await?;
        let wire = async |s: crate::flow::StepCx| {
            self.0.call(s.name());
            Ok(())
        };
        f.step("wire", wire).at_most_once().await?;
        Ok(prepared[0].is_err() && prepared[1].is_ok())
    }
}

/// A flow whose items each take so many seconds, two at a time, and then make a call.
struct Uneven(Import);

impl Flow for Uneven {
    const KIND: &'static str = "uneven";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        let work = |s: crate::flow::StepCx, seconds: u32| async move {
            sleep(SECOND * seconds).await;
            self.0.call(s.name());
            Ok(())
        };
        f.all("work", 2, [3600_u32, 5, 1], work).await?;
        Ok(())
    }
}

/// Three nodes with four slots each.
struct Cluster {
    nodes: Vec<Node>,
    store: Option<MemoryStore>,
    import: Import,
    started: usize,
}

/// Runs a test with a store, and again with the queue.
async fn with_both(test: impl AsyncFn(&mut Cluster)) {
    for store in [Some(MemoryStore::with_clock(Arc::new(TokioClock))), None] {
        println!("with a store: {}", store.is_some());
        let mut cluster =
            Cluster { nodes: Vec::new(), store, import: Import::default(), started: 0 };
        for _ in 0..3 {
            cluster.add().await;
        }
        Box::pin(test(&mut cluster)).await;
        cluster.crash().await;
    }
}

impl Cluster {
    async fn add(&mut self) {
        self.started += 1;
        let node = builder(
            &format!("n{}", self.started),
            seeds_of(self.nodes.last()),
            Arc::new(true.into()),
        );
        let node = node.task(self.import.clone()).task(Invite(self.import.clone())).max_running(4);
        let node = node.task(Pay(self.import.clone())).task(Uneven(self.import.clone()));
        // Gossip takes most of these tests' processor time.
        let mut timing = timing();
        timing.gossip_interval *= 3;
        let node = node.timing(timing).max_names(200);
        let node = match &self.store {
            Some(store) => node.store(store.clone()),
            None => node.queue(),
        };
        self.nodes.push(ready(node).await);
        sleep(SECOND).await;
    }

    async fn deploy(&mut self) {
        for _ in 0..3 {
            self.add().await;
            let old = self.nodes.remove(0);
            let report = old.drain().await;
            assert!(report.is_clean() && report.elapsed < SECOND * 5, "{report:?}");
            old.leave().await.unwrap();
            sleep(SECOND * 5).await;
        }
    }

    async fn crash(&mut self) {
        for node in self.nodes.drain(..) {
            node.close().await;
        }
    }

    fn node(&self) -> &Node {
        self.nodes.last().unwrap()
    }

    async fn enqueue(&self, prefix: &str, tasks: usize, order: Order, how: Enqueue) {
        let enqueue = |n| {
            self.nodes[0].enqueue::<Import>(format!("{prefix}/{n}"), order.clone(), how.clone())
        };
        futures_util::future::try_join_all((0..tasks).map(enqueue)).await.unwrap();
    }

    /// The times of the calls that tasks with this prefix have made since `begun`.
    fn calls_since(&self, prefix: &str, begun: Instant) -> Vec<Instant> {
        let calls = self.import.calls.lock().unwrap();
        calls
            .iter()
            .filter(|(name, at)| name.starts_with(prefix) && *at >= begun)
            .map(|it| it.1)
            .collect()
    }

    /// Waits until a change has reached all steps, and then counts the calls of ten seconds.
    async fn next_calls(&self, prefix: &str) -> usize {
        sleep(SECOND * 2).await;
        let begun = Instant::now();
        sleep(SECOND * 10).await;
        self.calls_since(prefix, begun).len()
    }

    async fn until_counts(&self, holds: impl Fn(&KindCounts) -> bool) -> KindCounts {
        eventually(async || self.node().overview().await.unwrap().kinds[&import()], holds).await
    }

    async fn names(&self, query: TaskQuery) -> Vec<String> {
        self.node()
            .tasks(&query)
            .await
            .unwrap()
            .tasks
            .iter()
            .map(|task| task.name.to_string())
            .collect()
    }
}

fn import() -> Kind {
    Kind::new("import").unwrap()
}

fn imports() -> TaskQuery {
    TaskQuery { kind: Some(import()), ..TaskQuery::default() }
}

fn keyed(key: &str) -> Enqueue {
    Enqueue::default().key(key).unwrap()
}
