//! Undos wait for limits, rates and priorities, and an operator can restart one.

use std::sync::Mutex;

use super::inspecting::until_reason;
use super::*;
use crate::controls::{Rate, Target};
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx, StepCx};
use crate::inspect::{BulkCommand, TaskQuery};
use crate::node::OutputError;
use crate::store::{Enqueue, MemoryStore};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// An order's action after its charge.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Then {
    Sell,
    Fail,
    Sleep,
    /// Stays in a step, and so on its node.
    Work,
    AwaitChild,
}

/// Notes when each refund and each sale begins. Both take a second.
#[derive(Clone, Default)]
struct Order {
    log: Arc<Mutex<Vec<(String, Instant)>>>,
    hangs: Arc<AtomicBool>,
}

impl Order {
    async fn call(&self, s: StepCx) -> Result<()> {
        self.log.lock().unwrap().push((s.name().to_owned(), Instant::now()));
        sleep(if self.hangs.load(Ordering::Relaxed) { HOUR } else { SECOND }).await;
        Ok(())
    }
}

impl Flow for Order {
    const KIND: &'static str = "order";
    type Args = Then;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, then: &Then) -> Result<()> {
        f.step("charge", async |_| Ok(())).undo(|s, _| self.call(s)).await?;
        match then {
            Then::Sell => f.step("sell", |s| self.call(s)).await,
            Then::Fail => Err(Error::fatal("a bug")),
            Then::Sleep => f.sleep("wait", HOUR).await,
            Then::Work => f.step("work", |_| std::future::pending()).await,
            Then::AwaitChild => f.child::<Self>("part", Then::Sleep).await,
        }
    }
}

struct Shop {
    order: Order,
    store: Option<MemoryStore>,
    node: Node,
}

impl Shop {
    async fn new(has_store: bool, slots: u32) -> Self {
        eprintln!("with a store: {has_store}");
        let store = has_store.then(|| MemoryStore::with_clock(Arc::new(TokioClock)));
        let order = Order::default();
        let node = builder("a", Seeds::None, Arc::default()).task(order.clone()).max_running(slots);
        let node = Self::start(node, store.clone()).await;
        Self { order, store, node }
    }

    async fn start(node: NodeBuilder, store: Option<MemoryStore>) -> Node {
        ready(match store {
            Some(store) => node.store(store),
            None => node.queue(),
        })
        .await
    }

    async fn deploy(&mut self) {
        let next = builder("b", seeds_of(Some(&self.node)), Arc::default());
        let next = Self::start(next.task(self.order.clone()), self.store.clone()).await;
        next.wait_for(2).await.unwrap();
        let old = std::mem::replace(&mut self.node, next);
        old.drain().await;
        old.leave().await.unwrap();
    }

    async fn enqueue(&self, name: &str, then: Then, how: Enqueue) {
        self.node.enqueue::<Order>(name, then, how).await.unwrap();
    }

    /// Enqueues `t0`, `t1` and so on, and waits until they rest.
    async fn fill(&self, count: usize, then: Then, how: Enqueue) {
        for number in 0..count {
            self.enqueue(&format!("t{number}"), then, how.clone()).await;
        }
        sleep(10 * SECOND).await;
    }

    async fn command(&self, command: BulkCommand) {
        let query = TaskQuery { prefix: "t".to_owned(), ..TaskQuery::default() };
        self.node.bulk(command, &query).await.unwrap();
    }

    fn begun(&self) -> usize {
        self.order.log.lock().unwrap().len()
    }

    async fn calls(&self, count: usize) -> (Vec<String>, Vec<Instant>) {
        let end = Instant::now() + 60 * SECOND;
        while self.begun() < count {
            assert!(Instant::now() < end, "only {} of {count} calls", self.begun());
            sleep(SECOND / 10).await;
        }
        self.order.log.lock().unwrap().iter().cloned().unzip()
    }
}

fn limit(max: u32) -> Enqueue {
    Enqueue::default().limit("bank", max).unwrap()
}

#[tokio::test(start_paused = true)]
async fn undos_of_failures_keep_their_limit_through_pauses_and_a_deploy() {
    for has_store in [true, false] {
        let mut shop = Shop::new(has_store, 20).await;
        shop.fill(10, Then::Fail, limit(2)).await;
        for target in [Target::kind("order"), Target::key("bank")] {
            shop.node.pause_all(target.unwrap(), "").await.unwrap();
        }
        // A retry that waits has no place under the limit either.
        shop.node.task("t9").retry().await.unwrap();
        sleep(SECOND).await;
        shop.command(BulkCommand::Cancel).await;
        shop.calls(2).await;
        shop.deploy().await;
        let (_, times) = shop.calls(10).await;
        assert!(times.windows(3).all(|it| it[2] - it[0] >= SECOND), "{times:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_that_waits_for_its_limit_is_cancelling() {
    for has_store in [true, false] {
        let shop = Shop::new(has_store, 20).await;
        shop.fill(2, Then::Fail, limit(1)).await;
        shop.enqueue("other", Then::Sleep, limit(1)).await;
        sleep(SECOND).await;
        let (task, began) = (shop.node.get::<Order>("t0"), Instant::now());
        task.cancel().await.unwrap();
        assert!(began.elapsed() < SECOND);
        let end = timeout(15 * SECOND, task.output()).await;
        assert!(end.is_err(), "{end:?}");
        let why = until_reason(&shop.node, "t0", "cancelling").await.why;
        assert!(why.text.contains("waits for") && !why.needs_you, "{why:?}");
        shop.node.task("t1").cancel().await.unwrap();
        shop.node.task("t1").cancel_without_undo().await.unwrap();
        shop.node.task("other").cancel().await.unwrap();
        assert!(matches!(timeout(SOON, task.output()).await, Ok(Err(OutputError::Cancelled))));
        assert_eq!(shop.calls(2).await.0, ["other", "t0"]);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn undos_begin_at_the_rate_of_their_key() {
    for has_store in [true, false] {
        for then in [Then::Fail, Then::Sleep, Then::Work] {
            let shop = Shop::new(has_store, 20).await;
            shop.fill(4, then, limit(4)).await;
            shop.node.set_rate("bank", Some(Rate::per_minute(30))).await.unwrap();
            shop.command(BulkCommand::Pause).await;
            sleep(15 * SECOND).await;
            shop.command(BulkCommand::Cancel).await;
            let (_, times) = shop.calls(4).await;
            assert!(times.windows(2).all(|it| it[1] - it[0] > SECOND * 3 / 2), "{then:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn undos_and_new_runs_go_by_priority() {
    for has_store in [true, false] {
        // They compete for the key's limit, or for the node's slots.
        for (then, how, slots) in [
            (Then::Fail, limit(1), 20),
            (Then::Fail, Enqueue::default(), 1),
            (Then::Sleep, Enqueue::default(), 1),
        ] {
            let shop = Shop::new(has_store, slots).await;
            shop.fill(16, then, how.clone()).await;
            shop.enqueue("tz", then, how.clone().priority(5)).await;
            sleep(5 * SECOND).await;
            shop.command(BulkCommand::Cancel).await;
            shop.calls(1).await;
            shop.enqueue("high", Then::Sell, how.clone().priority(9)).await;
            shop.enqueue("low", Then::Sell, how.priority(-9)).await;
            let (names, _) = shop.calls(19).await;
            let place = |name| names.iter().position(|it| it == name).unwrap();
            assert!(place("tz") < 8 && place("high") < 8 && place("low") > 16, "{names:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_family_is_undone_in_one_slot_beside_a_run_that_cannot_start() {
    for has_store in [true, false] {
        let shop = Shop::new(has_store, 1).await;
        shop.fill(2, Then::AwaitChild, limit(2)).await;
        shop.enqueue("blocked", Then::Sleep, limit(1).priority(9)).await;
        shop.command(BulkCommand::Cancel).await;
        assert!(shop.calls(4).await.0[0].contains("part"));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_resume_restarts_an_undo_that_hangs_and_a_cancel_does_not() {
    for (has_store, is_linked) in [(true, true), (true, false), (false, true)] {
        let shop = Shop::new(has_store, 1).await;
        let web = builder("web", seeds_of(is_linked.then_some(&shop.node)), Arc::default());
        let web = Shop::start(web, shop.store.clone()).await;
        shop.order.hangs.store(true, Ordering::Relaxed);
        shop.fill(1, Then::Fail, limit(1)).await;
        for attempts in 1..=2 {
            web.task("t0").cancel().await.unwrap();
            sleep(70 * SECOND).await;
            assert_eq!(shop.begun(), attempts);
            let why = until_reason(&shop.node, "t0", "step_hangs").await.why;
            shop.order.hangs.store(attempts < 2, Ordering::Relaxed);
            web.task("t0").resume().await.unwrap();
            shop.calls(attempts + 1).await;
            assert!(!why.advice.unwrap().contains("pause"));
        }
        until_reason(&shop.node, "t0", "cancelled").await;
    }
}
