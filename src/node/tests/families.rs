//! Cancels and retries of families, long after their children have started.

use std::sync::Mutex;

use super::inspecting::until_reason;
use super::stopping::cluster;
use super::*;
use crate::Retry;
use crate::controls::Target;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::inspect::{BulkCommand, TaskQuery};
use crate::store::MemoryStore;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Backlog {
    Store,
    Queue,
    Neither,
}

const ALL: [Backlog; 3] = [Backlog::Store, Backlog::Queue, Backlog::Neither];

#[derive(Default)]
struct Seen {
    effects: Vec<String>,
    is_fixed: bool,
    working: usize,
    most_working: usize,
}

#[derive(Clone, Default)]
struct World(Arc<Mutex<Seen>>);

impl World {
    async fn note(&self, effect: impl ToString) -> Result<()> {
        self.0.lock().unwrap().effects.push(effect.to_string());
        Ok(())
    }

    fn effects(&self) -> Vec<String> {
        self.0.lock().unwrap().effects.clone()
    }

    fn fix(&self) {
        self.0.lock().unwrap().is_fixed = true;
    }

    fn check(&self) -> Result<()> {
        if self.0.lock().unwrap().is_fixed { Ok(()) } else { Err(Error::fatal("broken")) }
    }

    async fn work(&self, time: Duration) -> Result<()> {
        {
            let seen = &mut *self.0.lock().unwrap();
            seen.working += 1;
            seen.most_working = seen.most_working.max(seen.working);
        }
        sleep(time).await;
        self.0.lock().unwrap().working -= 1;
        self.note("work").await
    }

    /// The last node registers no kind.
    async fn cluster(&self, backlog: Backlog) -> [Node; 3] {
        eprintln!("with {backlog:?}");
        let (store, count) = (MemoryStore::with_clock(Arc::new(TokioClock)), Mutex::new(0));
        cluster(|mut node| {
            *count.lock().unwrap() += 1;
            if *count.lock().unwrap() < 3 {
                node = node.task(Trip(self.clone())).task(Leg(self.clone()));
                node = node.task(Batch(self.clone()));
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

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Does {
    Finish,
    /// Books with an undo, and sleeps.
    Book,
    /// Fails until the world is fixed, and then works.
    Fail,
    Work,
}

struct Leg(World);

impl Flow for Leg {
    const KIND: &'static str = "leg";
    type Args = Does;
    type Output = u32;

    async fn run(&self, f: &mut FlowCx, does: &Does) -> Result<u32> {
        match does {
            Does::Finish => {}
            Does::Book => {
                f.step("book", async |_| Ok(())).undo(|_, _| self.0.note("release")).await?;
                f.sleep("hold", HOUR).await?;
            }
            Does::Fail => {
                self.0.check()?;
                f.step("work", |_| self.0.work(SECOND * 2)).await?;
            }
            Does::Work => f.step("work", |_| self.0.work(SECOND * 5)).await?,
        }
        Ok(7)
    }

    fn retention(&self) -> Option<Duration> {
        Some(SECOND * 2)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Plan {
    /// Two children finish before this one. Each has an undo in the parent.
    Undoes(Does),
    /// Fails without an undo of its own, beside two children that have booked.
    Bare,
    /// Fails through a task that has started two such children.
    Above,
    /// Starts such a task, and sleeps.
    Outlives,
    /// Returns the number of children that have finished.
    Collects(Vec<Does>),
}

struct Trip(World);

impl Flow for Trip {
    const KIND: &'static str = "trip";
    type Args = Plan;
    type Output = usize;

    async fn run(&self, f: &mut FlowCx, plan: &Plan) -> Result<usize> {
        match plan {
            Plan::Undoes(last) => {
                let legs = f.children::<Leg>("leg", 1, [Does::Finish, Does::Finish, *last]);
                legs.undo_each(|_, at, output| self.0.note(format!("{at} {output:?}"))).await?;
            }
            Plan::Bare => {
                f.children::<Leg>("leg", 3, [Does::Book, Does::Book, Does::Fail]).await?;
            }
            Plan::Above => f.child::<Batch>("middle", (0, Does::Book)).await?,
            Plan::Outlives => {
                let _ = f.child::<Batch>("middle", (0, Does::Book)).await;
                f.sleep("wait", HOUR).await?;
            }
            Plan::Collects(legs) => {
                let results = f.children_results::<Leg>("leg", 2, legs.clone()).await?;
                return Ok(results.iter().flatten().count());
            }
        }
        Ok(0)
    }
}

/// Handles some failures, one in each step. Then starts two children, and fails until it is fixed.
struct Batch(World);

impl Task for Batch {
    const KIND: &'static str = "batch";
    type Args = (u32, Does);
    type State = u32;
    type Output = ();

    async fn step(&self, cx: &mut Cx, args: &Self::Args, handled: &mut u32) -> Result<Step<()>> {
        if *handled < args.0 {
            *handled += 1;
            let key = format!("handled-{handled}");
            match *handled % 2 {
                0 => drop(cx.wait(&cx.child::<Leg>(key, Does::Fail).await?).await),
                _ => drop(cx.fan_out_results::<Leg>(key, 1, [Does::Fail]).await?),
            }
            return Ok(Step::More);
        }
        let legs = [cx.child::<Leg>("out", args.1).await?, cx.child::<Leg>("back", args.1).await?];
        self.0.check()?;
        for leg in &legs {
            cx.wait(leg).await?;
        }
        Ok(Step::Done(()))
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(1)
    }
}

async fn close(nodes: impl IntoIterator<Item = Node>) {
    for node in nodes {
        node.close().await;
    }
}

fn of_kind(kind: &str) -> TaskQuery {
    TaskQuery { kind: Some(Kind::new(kind).unwrap()), ..TaskQuery::default() }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn undos_get_the_outputs_of_children_whose_retention_has_passed() {
    for backlog in ALL {
        for (last, deploys) in [(Does::Book, false), (Does::Fail, false), (Does::Book, true)] {
            let world = World::default();
            let [a, b, admin] = world.cluster(backlog).await;
            a.run::<Trip>("t", Plan::Undoes(last)).await.unwrap();
            sleep(SECOND * 10).await;
            admin.task("t").cancel().await.unwrap();
            if deploys {
                a.clone().leave().await.unwrap();
            }
            until_reason(&b, "t", "cancelled").await;
            let effects = world.effects().join(", ");
            assert!(effects.ends_with("2 None, 1 Some(7), 0 Some(7)"), "{last:?}: {effects}");
            close([a, b, admin]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn cancel_of_a_failed_parent_reaches_its_descendants() {
    for backlog in ALL {
        for route in ["worker", "admin", "filter"] {
            let world = World::default();
            let [a, b, admin] = world.cluster(backlog).await;
            a.run::<Trip>("bare", Plan::Bare).await.unwrap();
            a.run::<Trip>("above", Plan::Above).await.unwrap();
            a.run::<Batch>("task", (0, Does::Book)).await.unwrap();
            a.run::<Batch>("done", (0, Does::Finish)).await.unwrap();
            sleep(SECOND * 4).await;
            if route == "filter" {
                let preview = admin.bulk_preview(BulkCommand::Cancel, &of_kind("trip")).await;
                assert_eq!(preview.unwrap().total, 2);
                let done = admin.bulk(BulkCommand::Cancel, &of_kind("trip")).await.unwrap();
                assert_eq!((done.changed, done.failed), (2, 0), "{done:?}");
                admin.bulk(BulkCommand::Cancel, &of_kind("batch")).await.unwrap();
            }
            let node = if route == "worker" { &b } else { &admin };
            for name in ["bare", "above", "task"] {
                if route != "filter" {
                    node.task(name).cancel().await.unwrap();
                }
                until_reason(&a, name, "cancelled").await;
                until("gossip agrees", || a.whereis(name).is_none_or(|it| !it.is_active())).await;
                assert_eq!(a.task(name).retry().await, Err(HandleError::Cancelled));
            }
            until("all are released", || world.effects() == ["release"; 6]).await;
            assert_eq!(node.get::<Trip>("bare").output().await, Err(OutputError::Cancelled));
            assert_eq!(node.task("done").cancel().await, Err(HandleError::Ended));
            close([a, b, admin]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn cancel_reaches_the_children_of_a_failure_that_has_retired_or_expired() {
    for has_expired in [false, true] {
        let world = World::default();
        let [a, b, admin] = world.cluster(Backlog::Neither).await;
        a.run::<Trip>("t", Plan::Bare).await.unwrap().output().await.unwrap_err();
        if has_expired {
            sleep(SECOND * 70).await;
            admin.task("t").cancel().await.unwrap();
        } else {
            for number in 0..640 {
                a.run::<Trip>(format!("other/{number}"), Plan::Collects(vec![])).await.unwrap();
            }
            until("it retires", || admin.whereis("t").unwrap().retired.is_some()).await;
            let query = TaskQuery { prefix: "t".to_owned(), ..of_kind("trip") };
            assert_eq!(admin.bulk(BulkCommand::Cancel, &query).await.unwrap().changed, 1);
            until_reason(&a, "t", "cancelled").await;
        }
        until("both are released", || world.effects() == ["release"; 2]).await;
        close([a, b, admin]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cancel_of_a_failed_parent_reaches_children_that_have_not_begun() {
    for backlog in ALL {
        let world = World::default();
        let [a, b, admin] = world.cluster(backlog).await;
        a.pause_all(Target::kind("leg").unwrap(), "").await.unwrap();
        sleep(SECOND).await;
        let batch = a.run::<Batch>("t", (0, Does::Work)).await.unwrap();
        batch.output().await.unwrap_err();
        batch.cancel().await.unwrap();
        assert_eq!(batch.output().await, Err(OutputError::Cancelled));
        sleep(SECOND).await;
        a.resume_all(Target::kind("leg").unwrap()).await.unwrap();
        sleep(SECOND * 2).await;
        assert_eq!(world.0.lock().unwrap().most_working, 0);
        close([a, b, admin]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cancel_passes_through_a_child_that_has_ended() {
    for backlog in ALL {
        let world = World::default();
        let [a, b, admin] = world.cluster(backlog).await;
        let trip = a.run::<Trip>("t", Plan::Outlives).await.unwrap();
        sleep(SECOND * 3).await;
        trip.cancel().await.unwrap();
        until("both are released", || world.effects() == ["release"; 2]).await;
        close([a, b, admin]).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retried_children_stay_within_the_bound_and_their_parent_gets_their_outputs() {
    for backlog in ALL {
        for others in [1, 6] {
            let world = World::default();
            let [a, b, admin] = world.cluster(backlog).await;
            let legs = [vec![Does::Fail; 5], vec![Does::Work; others]].concat();
            let trip = a.run::<Trip>("t", Plan::Collects(legs)).await.unwrap();
            until("a child works", || world.0.lock().unwrap().working > 0).await;
            sleep(SECOND).await;
            world.fix();
            assert_eq!(admin.bulk(BulkCommand::Retry, &of_kind("leg")).await.unwrap().changed, 5);
            let finished = timeout(SECOND * 60, trip.output()).await.unwrap();
            assert_eq!((finished, world.0.lock().unwrap().most_working), (Ok(5 + others), 2));
            close([a, b, admin]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retry_reaches_the_unhandled_children_after_many_handled_failures() {
    for (backlog, handled) in ALL.into_iter().zip([40, 16, 20]) {
        let world = World::default();
        let [a, b, admin] = world.cluster(backlog).await;
        let batch = a.run::<Batch>("t", (handled, Does::Fail)).await.unwrap();
        batch.output().await.unwrap_err();
        sleep(SECOND * 2).await;
        world.fix();
        admin.task("t").retry().await.unwrap();
        assert_eq!(admin.get::<Batch>("t").output().await, Ok(()));
        sleep(SECOND * 3).await;
        assert_eq!(world.effects(), ["work"; 2]);
        close([a, b, admin]).await;
    }
}
