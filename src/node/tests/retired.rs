//! Ended runs that have left gossip answer as they did before.

use std::sync::atomic::AtomicU64;

use super::*;
use crate::Retry;
use crate::error::{Error, Result};
use crate::errors::{HandleError, OutputError};
use crate::registry::TaskEvent;
use crate::rules::archive::BUCKETS;

#[derive(Clone, Default)]
struct Shared {
    is_open: Arc<AtomicBool>,
    ends: Arc<AtomicU64>,
}

/// Ends with its argument, after a step that leaves a state. An odd argument fails until the gate
/// is open, and zero waits for the gate.
struct Short(Shared);

impl Task for Short {
    const KIND: &'static str = "short";
    type Args = u64;
    type State = u64;
    type Output = (u64, u64);

    async fn step(&self, cx: &mut Cx, value: &u64, steps: &mut u64) -> Result<Step<(u64, u64)>> {
        let is_open = self.0.is_open.load(Ordering::Relaxed);
        match value {
            0 if !is_open => return Ok(Step::Wait(Duration::from_millis(100))),
            _ if *steps == 0 => {
                *steps = self.0.ends.fetch_add(1, Ordering::Relaxed) + 1;
                return Ok(Step::More);
            }
            _ if value % 2 == 1 && !is_open => return Err(Error::fatal("odd")),
            _ => cx.progress(3, 3),
        }
        Ok(Step::Done((*value, *steps)))
    }
}

/// Runs two children in one step, which a move repeats.
struct Parent;

impl Task for Parent {
    const KIND: &'static str = "parent";
    type Args = ();
    type State = ();
    type Output = u64;

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<u64>> {
        let mut sum = 0;
        for value in [2, 0] {
            let child = cx.child::<Short>(value.to_string(), value).await?;
            sum += cx.wait(&child).await?.0;
        }
        Ok(Step::Done(sum))
    }

    fn retry(&self) -> Retry {
        Retry::never()
    }
}

/// With fewer than 20 names, a node keeps no end whole.
fn node(id: &str, seed: Option<&Node>, shared: &Shared) -> NodeBuilder {
    builder(id, seeds_of(seed), Arc::default())
        .task(Short(shared.clone()))
        .task(Parent)
        .max_names(19)
}

async fn retired(nodes: &[&Node], name: &str) {
    let is_retired = |node: &&Node| node.whereis(name).is_some_and(|it| it.retired.is_some());
    until("the run has left gossip", || nodes.iter().all(is_retired)).await;
}

async fn churn(node: &Node, count: u64) {
    for index in 1..=count {
        let task = node.run::<Short>(format!("t/{index}"), index * 2).await.unwrap();
        assert_eq!(task.output().await.unwrap(), (index * 2, index));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retired_run_answers_like_a_whole_one_until_it_is_forgotten() {
    let shared = Shared::default();
    let a = ready(node("a", None, &shared)).await;
    let b = ready(node("b", Some(&a), &shared)).await;
    let mut events = b.watch("t/50");
    churn(&a, 50).await;
    retired(&[&a, &b], "t/50").await;
    churn(&b, 50).await;
    let task = b.get::<Short>("t/7");
    assert_eq!((task.state(), task.output().await.unwrap()), (Some(TaskState::Finished), (14, 7)));
    assert_eq!(task.progress().await.unwrap().done, 3);
    assert!(matches!(task.cancel().await, Err(HandleError::Ended)));
    assert!(matches!(b.get::<Asked>("t/7").output().await, Err(OutputError::OtherKind { .. })));
    assert_eq!(b.task("t/7").info().await.unwrap().state, TaskState::Finished);
    assert_eq!((b.list("t/").len(), b.status().await.unwrap().tasks["finished"]), (50, 50));
    let mut scanned = 0;
    b.registry().scan_archived(|_, _, _| scanned += 1);
    assert_eq!(scanned, 50);
    assert_eq!(b.rerun::<Short>("t/8", 4).await.unwrap().output().await.unwrap(), (4, 51));

    sleep(timing().retention).await;
    assert!(matches!(task.output().await, Err(OutputError::Gone)));
    sleep(timing().tombstone_retention + SOON).await;
    assert_eq!((a.list(""), b.list("")), (vec![], vec![]));
    b.close().await;
    let events: Vec<_> = events.by_ref().collect().await;
    let ends = events.iter().filter(|it| matches!(it, TaskEvent::Finished { .. }));
    let forgotten = events.iter().position(|it| matches!(it, TaskEvent::Forgotten { .. }));
    assert_eq!((ends.count(), forgotten), (1, Some(events.len() - 1)), "{events:?}");
    a.close().await;
}

#[tokio::test(start_paused = true)]
async fn retired_failure_is_retried_from_its_state_after_all_nodes_were_replaced() {
    let shared = Shared::default();
    let mut old = ready(node("a", None, &shared)).await;
    churn(&old, 20).await;
    let failed = old.run::<Short>("odd", 1).await.unwrap();
    retired(&[&old], "odd").await;
    for id in ["b", "c"] {
        let new = ready(node(id, Some(&old), &shared)).await;
        let began = Instant::now();
        std::mem::replace(&mut old, new).leave().await.unwrap();
        assert!(began.elapsed() < Duration::from_secs(1));
    }
    churn(&old, 20).await;
    let task = old.get::<Short>("odd");
    assert!(matches!(task.output().await, Err(OutputError::Failed(why)) if why.contains("odd")));
    task.retry().await.unwrap();
    sleep(SOON).await;
    retired(&[&old], "odd").await;
    shared.is_open.store(true, Ordering::Relaxed);
    task.retry().await.unwrap();
    assert_eq!(task.output().await.unwrap(), (1, 21));
    retired(&[&old], "odd").await;
    assert_eq!(
        task.entry().map(|it| (Some(it.run), it.state)),
        Some((failed.run(), TaskState::Finished))
    );
    old.close().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retired_childs_result_lasts_as_long_as_its_parent() {
    let shared = Shared::default();
    let a = ready(node("a", None, &shared)).await;
    a.run::<Parent>("parent", ()).await.unwrap();
    sleep(timing().retention + timing().tombstone_retention + SOON).await;
    let child = a.list("parent~").pop().unwrap();
    assert!(child.retired.is_some() && !child.expired, "{child:?}");
    let b = ready(node("b", Some(&a), &shared)).await;
    a.leave().await.unwrap();
    shared.is_open.store(true, Ordering::Relaxed);
    assert_eq!(b.get::<Parent>("parent").output().await.unwrap(), 2);
    assert_eq!(shared.ends.load(Ordering::Relaxed), 2);
    until("the child is forgotten", || b.whereis(child.name.as_str()).is_none()).await;
    b.close().await;
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn retired_runs_survive_a_restart_on_a_data_directory() {
    let (shared, directory) = (Shared::default(), tempfile::tempdir().unwrap());
    let start = || ready(node("a", None, &shared).data_dir(directory.path()));
    for _ in 0..2 {
        let a = start().await;
        churn(&a, 25).await;
        retired(&[&a], "t/25").await;
        sleep(Duration::from_secs(1)).await;
        a.close().await;
    }
    assert_eq!(shared.ends.load(Ordering::Relaxed), 25);
    sleep(timing().retention).await;
    let a = start().await;
    assert!(a.whereis("t/1").unwrap().expired, "the time without a process counts");
    a.close().await;
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn a_dismissal_is_on_disk_when_the_call_returns() {
    // The failure leaves gossip, or stays in it.
    for max_names in [19, 1000] {
        let (shared, directory) = (Shared::default(), tempfile::tempdir().unwrap());
        let node = || node("a", None, &shared).max_names(max_names).data_dir(directory.path());
        let a = ready(node()).await;
        for name in ["dismissed", "open"] {
            a.run::<Short>(name, 1).await.unwrap().output().await.unwrap_err();
        }
        sleep(Duration::from_secs(2)).await;
        a.task("dismissed").dismiss().await.unwrap();
        a.close().await;
        let a = ready(node()).await;
        sleep(Duration::from_secs(2)).await;
        let overview = a.overview().await.unwrap();
        assert_eq!(
            (overview.summary.as_str(), overview.needs_you),
            ("2 tasks: 2 failed; 1 NEEDS YOU", 1)
        );
        a.close().await;
    }
}

/// Starts a child that fails, and then lives on.
struct Careless;

impl Task for Careless {
    const KIND: &'static str = "careless";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        cx.child::<Short>("1", 1).await?;
        Ok(Step::Wait(Duration::from_secs(3600)))
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_childs_dismissal_lasts_as_long_as_its_failure() {
    let a = ready(node("a", None, &Shared::default()).task(Careless)).await;
    let parent = a.run::<Careless>("parent", ()).await.unwrap();
    let beyond_retention = (timing().retention + timing().tombstone_retention) * 2;
    sleep(Duration::from_secs(2)).await;
    let child = a.overview().await.unwrap().troubles.remove(0).task.unwrap();
    a.task(child.as_str()).dismiss().await.unwrap();
    sleep(beyond_retention).await;
    assert_eq!(a.task(child.as_str()).why().await.unwrap().reason, "dismissed");
    parent.cancel().await.unwrap();
    sleep(beyond_retention).await;
    let left = a.local().read(|it| {
        let archive = &it.machine().archives().read().replicated;
        Vec::from_iter(archive.read_buckets(0..BUCKETS).map(|it| (it.kind.to_string(), it.pinned)))
    });
    assert_eq!(left.await.unwrap(), [("handover.dismissed".to_owned(), false)]);
    a.close().await;
}
