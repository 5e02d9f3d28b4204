//! The waits of a step yield to a drain.

use std::sync::Mutex;
use std::sync::atomic::AtomicU64;

use super::*;
use crate::error::Result;
use crate::{Enqueue, Retry};

/// The actions of a test's tasks, in order.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn push(&self, line: impl Into<String>) {
        self.0.lock().unwrap().push(line.into());
    }

    fn count(&self, prefix: &str) -> usize {
        self.0.lock().unwrap().iter().filter(|line| line.starts_with(prefix)).count()
    }
}

/// Ends at once, or with `false` never.
struct Leaf(Log);

impl Task for Leaf {
    const KIND: &'static str = "leaf";
    type Args = bool;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, ends: &bool, (): &mut ()) -> Result<Step<()>> {
        self.0.push(format!("leaf {}", cx.name()));
        Ok(if *ends { Step::Done(()) } else { Step::Wait(Duration::from_secs(3600)) })
    }
}

/// On node `a` it waits as its args say. On another node it ends.
struct Waiter(Log);

impl Task for Waiter {
    const KIND: &'static str = "waiter";
    type Args = String;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, wait: &String, (): &mut ()) -> Result<Step<()>> {
        let node = cx.node()?;
        if node.session().node.as_str() != "a" {
            return Ok(Step::Done(()));
        }
        let endless = node.run::<Leaf>("endless", false).await?;
        self.0.push(format!("began {wait}"));
        match wait.as_str() {
            "output" => endless.output().await?,
            "enqueued" => {
                let how = Enqueue::default().after(Duration::from_secs(3600));
                node.enqueue::<Leaf>("later", true, how).await?.output().await?;
            }
            "lock" => drop(node.names().lock("taken").await?),
            "call" => endless.call::<(), ()>(Duration::from_secs(3600), ()).await?,
            "visible" => node.names().visible_to(9).await?,
            "nodes" => node.wait_for(9).await?,
            "ended children" => {
                let child = cx.child::<Leaf>("only", true).await?;
                loop {
                    cx.wait(&child).await?;
                    // Lets the paused clock advance. A plain sleep does not yield to a drain.
                    sleep(Duration::from_millis(5)).await;
                }
            }
            "own way" => {
                tokio::select! {
                    biased;
                    output = endless.output() => output?,
                    () = cx.leaving() => {}
                }
                sleep(Duration::from_millis(20)).await;
            }
            _ => {
                cx.leaving().await;
                node.run::<Leaf>("endless", false).await?;
            }
        }
        self.0.push(format!("ended {wait}"));
        Ok(Step::Done(()))
    }

    fn retry(&self) -> Retry {
        Retry::never()
    }
}

/// Starts and awaits its children in one step. On node `a` the drain begins in that loop.
struct Parent(Arc<AtomicU64>);

const CHILDREN: usize = 20;

impl Task for Parent {
    const KIND: &'static str = "parent";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        let (mut children, is_first) = (Vec::new(), cx.node()?.session().node.as_str() == "a");
        for key in 0..CHILDREN {
            if is_first && key == 5 {
                cx.leaving().await;
            }
            children.push(cx.child::<Leaf>(key.to_string(), true).await?);
            self.0.fetch_add(is_first.into(), Ordering::Relaxed);
        }
        for child in &children {
            cx.wait(child).await?;
        }
        Ok(Step::Done(()))
    }

    fn retry(&self) -> Retry {
        Retry::never()
    }
}

#[tokio::test(start_paused = true)]
async fn waits_through_the_node_yield_to_a_drain_and_cost_no_attempt() {
    let done = Log::default();
    let node = |id, seeds| {
        let node = builder(id, seeds, Arc::default()).queue();
        ready(node.task(Waiter(done.clone())).task(Leaf(done.clone())))
    };
    let a = node("a", Seeds::None).await;
    let _taken = a.names().lock("taken").await.unwrap();
    let waits = [
        "output",
        "enqueued",
        "lock",
        "call",
        "visible",
        "nodes",
        "ended children",
        "own way",
        "short",
    ];
    for wait in waits {
        a.run::<Waiter>(wait, wait.to_owned()).await.unwrap();
    }
    until("all wait", || done.count("began") == waits.len()).await;
    let b = node("b", a.address().into()).await;
    a.wait_for(2).await.unwrap();
    // From then on the waits yield at once, which "own way" has to forestall.
    sleep(Duration::from_secs(1)).await;

    let report = a.drain().await;
    assert!(report.cut.is_empty(), "{report:?}");
    for wait in waits {
        timeout(SOON, b.get::<Waiter>(wait).output()).await.unwrap().unwrap();
    }
    assert_eq!(["ended own way", "ended short", "ended"].map(|it| done.count(it)), [1, 1, 2]);
    tokio::join!(a.close(), b.close());
}

#[tokio::test(start_paused = true)]
async fn parent_in_a_drain_starts_no_more_children_and_loses_or_doubles_none() {
    for store in [None, Some(crate::store::MemoryStore::with_clock(Arc::new(TokioClock)))] {
        let (done, started) = (Log::default(), Arc::<AtomicU64>::default());
        let node = |id, seeds| {
            let node = builder(id, seeds, Arc::default());
            let node = store.iter().fold(node, |node, store| node.store(store.clone()));
            ready(node.task(Parent(started.clone())).task(Leaf(done.clone())))
        };
        let a = node("a", Seeds::None).await;
        a.run::<Parent>("parent", ()).await.unwrap();
        until("five children have run", || done.count("leaf") == 5).await;
        let b = node("b", a.address().into()).await;
        a.wait_for(2).await.unwrap();

        a.leave().await.unwrap();
        timeout(SOON, b.get::<Parent>("parent").output()).await.unwrap().unwrap();
        assert_eq!((started.load(Ordering::Relaxed), done.count("leaf")), (5, CHILDREN));
        b.close().await;
    }
}
