//! Tasks and flows that meet their inputs in another order in each attempt, as with a `HashSet`.

use std::collections::HashSet;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;

use super::logging::log_of_this_thread;
use super::stopping::cluster;
use super::*;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx, StepCx};
use crate::store::MemoryStore;

const MEMBERS: u64 = 12;
const WORK: Duration = Duration::from_millis(300);

/// The ids for which work was done, and not undone.
#[derive(Clone, Default)]
struct Paid(Arc<Mutex<Vec<u64>>>, Arc<AtomicBool>);

impl Paid {
    async fn pay(&self, id: u64) -> Result<u64> {
        sleep(WORK).await;
        self.0.lock().unwrap().push(id);
        Ok(id)
    }

    /// Fails once, halfway.
    async fn pay_unreliably(&self, id: u64) -> Result<u64> {
        if self.ids().len() == 6 && !self.1.swap(true, Ordering::Relaxed) {
            return Err(Error::retry("busy"));
        }
        self.pay(id).await
    }

    async fn refund(&self, id: u64) -> Result<()> {
        self.0.lock().unwrap().retain(|it| *it != id);
        Ok(())
    }

    fn ids(&self) -> Vec<u64> {
        let mut ids = self.0.lock().unwrap().clone();
        ids.sort_unstable();
        ids
    }

    async fn cluster(&self, mode: &str) -> [Node; 2] {
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        cluster(|node| {
            let node = node
                .task(Pay(self.clone()))
                .task(Payroll(self.clone()))
                .task(PlainPayroll)
                .task(Careless(self.clone()));
            match mode {
                "store" => node.store(store.clone()),
                "queue" => node.queue(),
                _ => node,
            }
        })
        .await
    }

    /// Drains the node of the task "p" halfway, and returns the other node.
    async fn deploy_halfway(&self, [a, b]: [Node; 2]) -> Node {
        until("half are paid", || self.ids().len() >= 6).await;
        let is_on_a = a.whereis("p").unwrap().session == *a.session();
        let (owner, other) = if is_on_a { (a, b) } else { (b, a) };
        assert!(owner.drain().await.is_clean());
        owner.leave().await.unwrap();
        other
    }
}

struct Pay(Paid);

impl Task for Pay {
    const KIND: &'static str = "pay";
    type Args = u64;
    type State = ();
    type Output = u64;

    async fn step(&self, _: &mut Cx, id: &u64, (): &mut ()) -> Result<Step<u64>> {
        self.0.pay(*id).await.map(Step::Done)
    }
}

/// Returns whether each output is that of its own input.
struct PlainPayroll;

impl Task for PlainPayroll {
    const KIND: &'static str = "plain";
    type Args = HashSet<u64>;
    type State = ();
    type Output = bool;

    async fn step(&self, cx: &mut Cx, ids: &HashSet<u64>, (): &mut ()) -> Result<Step<bool>> {
        let outputs = cx.fan_out::<Pay>("pay", 2, ids.iter().copied()).await?;
        Ok(Step::Done(outputs.iter().eq(ids)))
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum With {
    Children,
    Steps,
    AddedSteps,
}

struct Payroll(Paid);

impl Flow for Payroll {
    const KIND: &'static str = "payroll";
    type Args = (With, HashSet<u64>);
    type Output = bool;

    async fn run(&self, f: &mut FlowCx, (with, ids): &Self::Args) -> Result<bool> {
        if let With::Children = with {
            return Ok(f.children::<Pay>("pay", 2, ids.clone()).await?.iter().eq(ids));
        }
        for &id in ids {
            let step = f.step(format!("pay-{id}"), |_| self.0.pay_unreliably(id));
            match with {
                With::AddedSteps => _ = step.added().await?,
                _ => _ = step.undo(|_: StepCx, _| self.0.refund(id)).await?,
            }
        }
        Ok(true)
    }
}

fn members<C: FromIterator<u64>>() -> C {
    (0..MEMBERS).collect()
}

#[tokio::test(start_paused = true)]
async fn children_of_a_flow_are_paid_once_through_a_deploy() {
    let paid = Paid::default();
    let nodes = paid.cluster("store").await;
    nodes[0].run::<Payroll>("p", (With::Children, members())).await.unwrap();
    let node = paid.deploy_halfway(nodes).await;
    let is_in_order = timeout(SOON, node.get::<Payroll>("p").output()).await.unwrap().unwrap();
    assert_eq!((paid.ids(), is_in_order), (members(), true));
}

#[tokio::test(start_paused = true)]
async fn children_of_a_plain_task_are_paid_once_through_a_deploy() {
    for mode in ["store", "queue", "neither"] {
        let paid = Paid::default();
        let nodes = paid.cluster(mode).await;
        nodes[0].run::<PlainPayroll>("p", members()).await.unwrap();
        let task = paid.deploy_halfway(nodes).await.get::<PlainPayroll>("p");
        let is_in_order = timeout(SOON, task.output()).await.unwrap().unwrap();
        assert_eq!((paid.ids(), is_in_order), (members(), true), "{mode}");
    }
}

#[tokio::test(start_paused = true)]
async fn steps_continue_in_another_order_under_the_same_executable() {
    for with in [With::Steps, With::AddedSteps] {
        let paid = Paid::default();
        let nodes = paid.cluster("neither").await;
        nodes[0].run::<Payroll>("p", (with, members())).await.unwrap();
        let node = paid.deploy_halfway(nodes).await;
        timeout(SOON, node.get::<Payroll>("p").output()).await.unwrap().unwrap();
        assert_eq!(paid.ids(), members::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancel_reaches_each_undo_in_any_order() {
    let paid = Paid::default();
    let nodes = paid.cluster("store").await;
    let flow = nodes[0].run::<Payroll>("p", (With::Steps, members())).await.unwrap();
    until("some are paid", || paid.ids().len() >= 4).await;
    flow.cancel().await.unwrap();
    assert!(matches!(timeout(SOON, flow.output()).await, Ok(Err(OutputError::Cancelled))));
    assert!(paid.ids().is_empty(), "{:?}", paid.ids());
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Mistake {
    None,
    NumberedSteps,
    NumberedItems,
    Cursor,
    CounterOutsideValue,
    NameTwice,
}

struct Careless(Paid);

impl Flow for Careless {
    const KIND: &'static str = "careless";
    type Args = Mistake;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, mistake: &Mistake) -> Result<()> {
        let ids = f.step("load", async |_| Ok(HashSet::<u64>::from_iter(50..50 + MEMBERS))).await?;
        let (ids, paid) = (Vec::from_iter(ids), &self.0);
        match mistake {
            Mistake::None => _ = f.all("pay", 1, ids, |_, id| paid.pay(id)).await?,
            Mistake::NumberedSteps => {
                for (at, id) in ids.into_iter().enumerate() {
                    f.step(format!("pay-{at}"), |_| paid.pay(id)).await?;
                }
            }
            Mistake::NumberedItems => {
                f.all("pay", 1, 0..ids.len(), |_, at| paid.pay(ids[at])).await?;
            }
            Mistake::Cursor => {
                let rounds = f.repeat("pay", 0).run(async |mut f, at: usize| {
                    let Some(id) = ids.get(at) else { return Ok(Break(())) };
                    let step = f.step("one", |_| paid.pay(*id)).undo(|_, _| paid.refund(*id));
                    step.await.map(|_| Continue(at + 1))
                });
                rounds.await?;
            }
            Mistake::CounterOutsideValue => {
                let next = AtomicU64::new(0);
                let rounds = f.repeat("pay", ()).run(async |mut f, ()| {
                    let id = next.fetch_add(1, Ordering::Relaxed);
                    f.step("one", |_| paid.pay(id)).await?;
                    Ok(if id < 5 { Continue(()) } else { Break(()) })
                });
                rounds.await?;
                f.step("last", |_| paid.pay_unreliably(6)).await?;
            }
            Mistake::NameTwice => {
                for id in 0..2 {
                    f.step("pay", |_| paid.pay(id)).undo(|_, _| paid.refund(id)).await?;
                }
            }
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn numbered_members_of_a_hash_set_are_reported_after_a_deploy() {
    for it in [Mistake::None, Mistake::NumberedSteps, Mistake::NumberedItems, Mistake::Cursor] {
        let ((log, _listening), paid) = (log_of_this_thread(), Paid::default());
        let nodes = paid.cluster("neither").await;
        nodes[0].run::<Careless>("p", it).await.unwrap();
        let node = paid.deploy_halfway(nodes).await;
        timeout(SOON, node.get::<Careless>("p").output()).await.unwrap().unwrap();
        let log = std::fs::read_to_string(log.path()).unwrap();
        let count = log.matches("in the value of \"load\" in another order").count();
        assert_eq!(count, usize::from(it != Mistake::None), "{it:?}: {log}");
    }
}

#[tokio::test(start_paused = true)]
async fn numbered_members_of_a_hash_set_are_reported_after_a_cancel() {
    let ((log, _listening), paid) = (log_of_this_thread(), Paid::default());
    let nodes = paid.cluster("neither").await;
    let flow = nodes[0].run::<Careless>("p", Mistake::Cursor).await.unwrap();
    until("some are paid", || paid.ids().len() >= 4).await;
    flow.cancel().await.unwrap();
    timeout(SOON, flow.output()).await.unwrap().unwrap_err();
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert_eq!(log.matches("the flow numbers its work \"pay\"").count(), 1, "{log}");
}

async fn parked(node: &Node, mistake: Mistake) -> Handle<Careless> {
    let flow = node.run::<Careless>("p", mistake).await.unwrap();
    until("it is parked", || flow.entry().is_some_and(|it| it.state == TaskState::Parked)).await;
    flow
}

#[tokio::test(start_paused = true)]
async fn loop_that_has_ended_does_not_run_again_after_a_failed_attempt() {
    let paid = Paid::default();
    let nodes = paid.cluster("neither").await;
    parked(&nodes[0], Mistake::CounterOutsideValue).await;
    assert_eq!(paid.ids(), [0, 1, 2, 3, 4, 5]);
    let why = nodes[0].task("p").why().await.unwrap().text;
    assert!(why.contains("has left its loop \"pay\""), "{why}");
}

#[tokio::test(start_paused = true)]
async fn cancel_undoes_a_flow_that_is_parked_for_its_calls() {
    for (mode, is_moved) in [("store", false), ("store", true), ("queue", true), ("neither", false)]
    {
        let paid = Paid::default();
        let mut nodes = paid.cluster(mode).await;
        let owner = parked(&nodes[0], Mistake::NameTwice).await.entry().unwrap().session;
        nodes.sort_by_key(|it| *it.session() == owner);
        let [other, owner] = nodes;
        if is_moved {
            owner.leave().await.unwrap();
        }
        assert_eq!(paid.ids(), [0]);
        let flow = other.get::<Careless>("p");
        flow.cancel().await.unwrap();
        until("it is undone", || paid.ids().is_empty()).await;
        assert!(matches!(timeout(SOON, flow.output()).await, Ok(Err(OutputError::Cancelled))));
    }
}
