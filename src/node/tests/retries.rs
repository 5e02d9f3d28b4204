//! Retries from a step, retries that are refused, and retries of families.

use std::sync::Mutex;

use super::serving::plug::Plug;
use super::stopping::cluster;
use super::*;
use crate::Retry;
use crate::controls::Target;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx, StepCx};
use crate::inspect::{BulkCommand, TaskQuery};
use crate::store::MemoryStore;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Backlog {
    Store,
    Queue,
    Neither,
}

const ALL: [Backlog; 3] = [Backlog::Store, Backlog::Queue, Backlog::Neither];

/// The task, the step's name, and its key.
type Attempt = (String, &'static str, String);

#[derive(Clone, Default)]
struct World {
    attempts: Arc<Mutex<Vec<Attempt>>>,
    is_fixed: Arc<AtomicBool>,
}

impl World {
    fn fix(&self) {
        self.is_fixed.store(true, Ordering::Relaxed);
    }

    fn check(&self) -> Result<()> {
        if self.is_fixed.load(Ordering::Relaxed) { Ok(()) } else { Err(Error::fatal("broken")) }
    }

    /// The step "ship" fails until the world is fixed.
    async fn work(&self, s: StepCx, step: &'static str) -> Result<()> {
        self.attempts.lock().unwrap().push((s.name().to_owned(), step, s.key()));
        sleep(Duration::from_millis(50)).await;
        if step == "ship" { self.check() } else { Ok(()) }
    }

    /// The keys of a step's attempts, in the tasks whose names end like that.
    fn keys(&self, task: &str, step: &str) -> Vec<String> {
        let attempts = self.attempts.lock().unwrap();
        let of_step = attempts.iter().filter(|it| it.0.ends_with(task) && it.1 == step);
        of_step.map(|it| it.2.clone()).collect()
    }

    /// The last node registers no kind, as that of an admin page need not.
    async fn cluster<const N: usize>(&self, backlog: Backlog) -> [Node; N] {
        let (store, count) = (MemoryStore::with_clock(Arc::new(TokioClock)), Mutex::new(0));
        cluster(|mut node| {
            *count.lock().unwrap() += 1;
            if *count.lock().unwrap() < N {
                node = node.task(Order(self.clone())).task(Batch(self.clone()));
            }
            match backlog {
                Backlog::Store => node.store(store.clone()),
                Backlog::Queue => node.queue(),
                Backlog::Neither => node,
            }
        })
        .await
    }
}

#[derive(Clone, Serialize, Deserialize)]
enum Plan {
    Plain,
    Alert,
    OwnError,
    Once,
    Bug,
    Child(Box<Plan>),
    Children,
    /// Handles the failures of children, and then fails through another child.
    Handles,
}

struct Order(World);

impl Flow for Order {
    const KIND: &'static str = "order";
    type Args = Plan;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, plan: &Plan) -> Result<()> {
        let world = &self.0;
        f.step("charge", |s| world.work(s, "charge")).await?;
        match plan {
            Plan::Plain => f.step("ship", |s| world.work(s, "ship")).await,
            Plan::Once => f.step("ship", |s| world.work(s, "ship")).at_most_once().await,
            Plan::Alert | Plan::OwnError => {
                let shipped = f.step("ship", |s| world.work(s, "ship")).await;
                let Err(error) = shipped else { return Ok(()) };
                f.step("alert", |s| world.work(s, "alert")).await?;
                Err(if matches!(plan, Plan::Alert) { error } else { Error::fatal("not shipped") })
            }
            Plan::Bug => world.check(),
            Plan::Child(plan) => f.child::<Self>("part", (**plan).clone()).await,
            Plan::Children => f.children::<Self>("parts", 3, vec![Plan::Plain; 5]).await.map(drop),
            Plan::Handles => {
                let _ = f.child::<Self>("handled", Plan::Plain).await;
                f.children_results::<Self>("collected", 2, vec![Plan::Plain; 2]).await?;
                f.child::<Self>("part", Plan::Plain).await
            }
        }
    }
}

/// A task that handles the failures of some children, and then waits for four more.
struct Batch(World);

impl Task for Batch {
    const KIND: &'static str = "batch";
    type Args = ();
    type State = bool;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), has_begun: &mut bool) -> Result<Step<()>> {
        if !std::mem::replace(has_begun, true) {
            let _ = cx.wait(&cx.child::<Order>("handled", Plan::Plain).await?).await;
            return Ok(Step::More);
        }
        cx.fan_out_results::<Order>("collected", 2, vec![Plan::Plain; 2]).await?;
        let late = cx.child::<Order>("late", Plan::Plain).await?;
        cx.fan_out::<Order>("parts", 3, vec![Plan::Plain; 3]).await?;
        cx.wait(&late).await?;
        self.0.check().map(Step::Done)
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(1)
    }
}

/// Starts an order, and waits until it has failed and every node knows that.
async fn failed(node: &Node, name: &str, plan: Plan) {
    let order = node.run::<Order>(name, plan).await.unwrap();
    timeout(SOON, order.output()).await.unwrap().unwrap_err();
    sleep(Duration::from_secs(1)).await;
}

async fn finishes(node: &Node, name: &str) {
    assert_eq!(
        timeout(SOON * 4, node.get::<Order>(name).output()).await.unwrap(),
        Ok(()),
        "{name}"
    );
}

fn advised(result: Result<(), HandleError>) -> (String, String) {
    match result {
        Err(HandleError::NothingToRetry { task, step: Some(step), .. }) => (task.to_string(), step),
        other => panic!("{other:?}"),
    }
}

async fn close(nodes: impl IntoIterator<Item = Node>) {
    for node in nodes {
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn retry_that_would_run_nothing_is_refused_and_its_advice_works() {
    for backlog in ALL {
        let world = World::default();
        let [a, admin] = world.cluster(backlog).await;
        let stuck = [("alert", Plan::Alert), ("once", Plan::Once), ("own", Plan::OwnError)];
        for (name, plan) in stuck.clone().into_iter().chain([("bug", Plan::Bug)]) {
            failed(&a, name, plan).await;
        }
        world.fix();
        let bulk = admin.bulk(BulkCommand::Retry, &TaskQuery::default()).await.unwrap();
        assert_eq!((bulk.changed, bulk.failed), (1, 3), "{backlog:?}: {bulk:?}");
        assert!(bulk.errors[0].contains("handover retry alert --from ship"), "{bulk:?}");
        finishes(&a, "bug").await;

        for (name, _) in stuck {
            let task = admin.task(name);
            assert_eq!(advised(task.retry().await), (name.into(), "ship".into()), "{backlog:?}");
            let command = a.task(name).why().await.unwrap().command.unwrap();
            assert_eq!(command, format!("handover retry {name} --from ship"), "{backlog:?}");
            let unknown = task.retry_from("shipp").await.unwrap_err().to_string();
            assert!(unknown.contains(r#"it has "charge", "ship""#), "{unknown}");

            task.retry_from("ship").await.unwrap();
            finishes(&admin, name).await;
            let keys = world.keys(name, "ship");
            assert!(keys.len() == 2 && keys[0] == keys[1], "{backlog:?}: {keys:?}");
            assert_eq!(world.keys(name, "charge").len(), 1, "{backlog:?}");
        }
        close([a, admin]).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn rewind_outlasts_the_crash_of_the_node_that_has_accepted_it() {
    for backlog in ALL {
        let world = World::default();
        let [a, b, c, admin] = world.cluster(backlog).await;
        failed(&a, "order", Plan::Alert).await;
        // Long enough for the failure to leave gossip.
        sleep(Duration::from_secs(8)).await;
        world.fix();
        a.pause_all(Target::kind("order").unwrap(), "test").await.unwrap();
        sleep(Duration::from_secs(2)).await;
        let (task, again) = (b.task("order"), b.task("order"));
        let (first, second) = tokio::join!(task.retry_from("charge"), again.retry_from("charge"));
        assert!(first.is_ok() != second.is_ok(), "{backlog:?}: {first:?}, {second:?}");
        b.close().await;
        a.resume_all(Target::kind("order").unwrap()).await.unwrap();
        until("the order ships", || world.keys("order", "ship").len() == 2).await;
        finishes(&c, "order").await;
        assert_eq!(world.keys("order", "charge").len(), 2, "{backlog:?}");
        close([a, c, admin]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn own_error_after_a_stored_one_can_be_retried_after_a_deploy() {
    let world = World::default();
    let [a, b, admin] = world.cluster(Backlog::Store).await;
    failed(&a, "order", Plan::OwnError).await;
    advised(admin.task("order").retry().await);
    let ran_on_a = a.whereis("order").unwrap().session == *a.session();
    let (old, new) = if ran_on_a { (a, b) } else { (b, a) };
    old.leave().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    admin.task("order").retry().await.unwrap();
    close([new, admin]).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retry_of_a_flow_retries_the_failed_descendants_that_it_has_not_handled() {
    for backlog in ALL {
        let world = World::default();
        let [a, b, admin] = world.cluster(backlog).await;
        failed(&a, "tree", Plan::Child(Box::new(Plan::Children))).await;
        failed(&a, "handles", Plan::Handles).await;
        assert_eq!(a.task("tree").why().await.unwrap().command.unwrap(), "handover retry tree");
        world.fix();
        for name in ["tree", "handles"] {
            admin.task(name).retry().await.unwrap();
            finishes(&admin, name).await;
        }
        for child in ["/handled", "/collected/0", "/collected/1"] {
            assert_eq!(world.keys(child, "ship").len(), 1, "{backlog:?}: {child}");
        }
        close([a, b, admin]).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retry_of_a_task_retries_the_failed_children_that_it_has_not_handled() {
    for backlog in ALL {
        let world = World::default();
        let [a, b, admin] = world.cluster(backlog).await;
        let batch = a.run::<Batch>("batch", ()).await.unwrap();
        timeout(SOON, batch.output()).await.unwrap().unwrap_err();
        sleep(Duration::from_secs(8)).await;
        world.fix();
        admin.task("batch").retry().await.unwrap();
        let output = timeout(SOON, admin.get::<Batch>("batch").output()).await.unwrap();
        assert_eq!(output, Ok(()), "{backlog:?}");
        for child in ["/handled", "/collected/0", "/collected/1"] {
            assert_eq!(world.keys(child, "ship").len(), 1, "{backlog:?}: {child}");
        }
        close([a, b, admin]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn parent_names_the_child_that_needs_a_retry_from_a_step() {
    for backlog in ALL {
        let world = World::default();
        let [a, admin] = world.cluster(backlog).await;
        failed(&a, "order", Plan::Child(Box::new(Plan::Alert))).await;
        world.fix();
        let (child, step) = advised(admin.task("order").retry().await);
        assert!(child.ends_with("/part"), "{child}");
        let command = admin.task("order").why().await.unwrap().command.unwrap();
        assert_eq!(command, format!("handover retry {child} --from ship"));

        admin.task(&child).retry_from(step).await.unwrap();
        finishes(&admin, &child).await;
        let why = admin.task("order").why().await.unwrap();
        assert!(why.advice.unwrap().contains("retry this task too"), "{backlog:?}");
        admin.task("order").retry().await.unwrap();
        finishes(&admin, "order").await;
        close([a, admin]).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retry_by_filter_finishes_all_families() {
    for backlog in ALL {
        let world = World::default();
        let [a, b, admin] = world.cluster(backlog).await;
        let names = Vec::from_iter((0..8).map(|number| format!("order/{number}")));
        for name in &names {
            failed(&a, name, Plan::Child(Box::new(Plan::Children))).await;
        }
        world.fix();
        let bulk = b.bulk(BulkCommand::Retry, &TaskQuery::default()).await.unwrap();
        assert_eq!(bulk.failed, 0, "{backlog:?}: {bulk:?}");
        for name in &names {
            finishes(&b, name).await;
        }
        close([a, b, admin]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn retry_is_not_accepted_by_a_node_that_has_missed_the_failure_and_cannot_ask_the_owner() {
    let (world, plug) = (World::default(), Plug::default());
    let a = ready(builder("a", Seeds::None, Arc::default()).task(Order(world.clone()))).await;
    let admin = builder("admin", seeds_of(Some(&a)), Arc::default());
    let admin = ready(admin.network(Arc::new(plug.clone())).require_majority(false)).await;
    let order = admin.run::<Order>("order", Plan::Plain).await.unwrap();
    until("it runs", || order.state() == Some(TaskState::Running)).await;
    plug.set_cut(true);
    a.get::<Order>("order").output().await.unwrap_err();
    world.fix();
    assert_eq!(order.state(), Some(TaskState::Running));
    assert_eq!(order.retry().await, Err(HandleError::TimedOut));

    plug.set_cut(false);
    until("the failure is known", || order.state() == Some(TaskState::Failed)).await;
    order.retry().await.unwrap();
    finishes(&admin, "order").await;
}
