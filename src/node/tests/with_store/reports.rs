//! A node without links sees the tasks that need an operator, and reaches them by filter.

use super::*;
use crate::flow::{Flow, FlowCx};
use crate::inspect::{BulkCommand, TaskQuery};

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Fault {
    UndoGivesUp,
    Parks,
    Hangs,
}

/// Has its fault until the flag is set.
struct Order(Arc<AtomicBool>);

impl Flow for Order {
    const KIND: &'static str = "order";
    type Args = Fault;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, fault: &Fault) -> Result<()> {
        let is_mended = self.0.load(Ordering::Relaxed);
        let refund =
            move || is_mended.then_some(()).ok_or_else(|| Error::fatal("the bank is down"));
        f.step("charge", async |_| Ok(())).undo(|_, _| std::future::ready(refund())).await?;
        match fault {
            Fault::UndoGivesUp => Err(Error::fatal("declined")),
            _ if is_mended => Ok(()),
            Fault::Parks => Err(Error::stuck(std::io::Error::other("too large"))),
            Fault::Hangs => f.step("ship", |_| std::future::pending()).await,
        }
    }

    fn is_final(&self, error: &Error) -> bool {
        error.to_string().contains("declined")
    }
}

struct Orders {
    shop: Shop,
    web: Node,
    is_mended: Arc<AtomicBool>,
}

impl Orders {
    /// Three orders with a fault, beside one healthy task. Also returns their worker.
    async fn with(fault: Fault) -> (Self, Node) {
        let shop = Shop::new();
        let orders = Self { web: shop.web().await, shop, is_mended: Arc::default() };
        let worker = orders.worker("old").await;
        for at in 0..3 {
            orders.web.run::<Order>(format!("order/{at}"), fault).await.unwrap();
        }
        orders.web.run::<Count>("well", CountTo { end: 999, pause_ms: 1000 }).await.unwrap();
        (orders, worker)
    }

    async fn worker(&self, id: &str) -> Node {
        let node = builder(id, Seeds::None, Arc::default()).store(self.shop.store.clone());
        ready(node.task(Order(self.is_mended.clone()))).await
    }

    async fn expect(&self, reason: &str, state: TaskState) {
        sleep(Duration::from_secs(5)).await;
        let info = until_reason(&self.web, "order/1", reason).await;
        assert_eq!((info.state, info.why.needs_you), (state, true));
        let screen = self.web.overview().await.unwrap();
        let troubles = Vec::from_iter(screen.troubles.iter().map(|it| (&*it.why.reason, it.alike)));
        assert_eq!((screen.needs_you, troubles), (3, vec![(reason, 2)]));
        assert_eq!(screen.tasks.values().sum::<usize>(), 4);
        assert_eq!(screen.tasks["running"], if state == TaskState::Running { 4 } else { 1 });
        let page = self.web.tasks(&failing()).await.unwrap();
        assert_eq!((page.total, page.tasks.len()), (3, 3));
        assert_eq!(self.web.tasks(&TaskQuery::default()).await.unwrap().total, 4);
    }

    async fn command(&self, command: BulkCommand, query: TaskQuery, changed: usize) {
        let progress = self.web.bulk(command, &query).await.unwrap();
        assert_eq!((progress.changed, progress.errors), (changed, vec![]));
    }
}

fn failing() -> TaskQuery {
    TaskQuery { failing: true, ..TaskQuery::default() }
}

fn in_state(state: TaskState) -> TaskQuery {
    TaskQuery { state: Some(state), ..TaskQuery::default() }
}

async fn parked_orders_are_shown_and_resumed(fault: Fault, reason: &str) {
    let (orders, old) = Orders::with(fault).await;
    orders.expect(reason, TaskState::Parked).await;
    orders.command(BulkCommand::Resume, TaskQuery::default(), 0).await;
    orders.command(BulkCommand::Resume, in_state(TaskState::Parked), 3).await;
    orders.expect(reason, TaskState::Parked).await;

    old.leave().await.unwrap();
    let _new = orders.worker("new").await;
    orders.expect(reason, TaskState::Parked).await;
    orders.is_mended.store(true, Ordering::Relaxed);
    orders.command(BulkCommand::Resume, in_state(TaskState::Parked), 3).await;
    orders.shop.until("order/2", Status::is_ended).await;
    assert_eq!(orders.web.tasks(&in_state(TaskState::Parked)).await.unwrap().total, 0);
}

#[tokio::test(start_paused = true)]
async fn undos_that_gave_up_are_shown_and_resumed_also_after_a_deploy() {
    parked_orders_are_shown_and_resumed(Fault::UndoGivesUp, "undo_failed").await;
}

#[tokio::test(start_paused = true)]
async fn parked_tasks_are_shown_and_resumed_also_after_a_deploy() {
    parked_orders_are_shown_and_resumed(Fault::Parks, "parked").await;
}

#[tokio::test(start_paused = true)]
async fn hanging_steps_are_shown_and_paused() {
    let (orders, _worker) = Orders::with(Fault::Hangs).await;
    orders.expect("step_hangs", TaskState::Running).await;
    orders.command(BulkCommand::Pause, failing(), 3).await;
    assert_eq!(orders.web.overview().await.unwrap().needs_you, 0);
    assert_eq!(orders.shop.status("well").await, Some(Status::Active));
}

#[tokio::test(start_paused = true)]
async fn report_is_withdrawn_when_its_task_recovers() {
    let shop = Shop::new();
    let (web, _worker) = (shop.web().await, shop.worker("worker").await);
    web.run::<Count>("slow", CountTo { end: 9, pause_ms: 32_000 }).await.unwrap();
    until_reason(&web, "slow", "step_hangs").await;
    until_reason(&web, "slow", "in_store").await;
}

#[tokio::test(start_paused = true)]
async fn quarantined_task_is_shown_once_on_each_node() {
    let shop = Shop::new();
    let worker = crashes::with_quarantined_task(&shop).await;
    let web = shop.web().await;
    sleep(Duration::from_secs(5)).await;
    for node in [&web, &worker] {
        let screen = node.overview().await.unwrap();
        assert_eq!((screen.needs_you, &*screen.troubles[0].why.reason), (1, "quarantined"));
    }
}
