//! Declared tasks, whose states and ends are rows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use handover::errors::OutputError;
use handover::{Cx, Node, Result, Step, Task};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::cluster::{Count, ready, soon, until_reason};
use crate::support::{Server, until};

struct Read {
    offset: u64,
    revision: String,
    node: String,
}

#[derive(Default, Serialize, Deserialize)]
struct Position {
    offset: u64,
    padding: String,
}

/// The kind, with the reads of each consumer on all nodes.
#[derive(Clone, Default)]
struct Feed(Arc<Mutex<BTreeMap<String, Vec<Read>>>>);

impl Task for Feed {
    const KIND: &'static str = "feed";
    /// The revision, and the size of the state.
    type Args = (String, usize);
    type State = Position;
    type Output = ();

    async fn step(&self, cx: &mut Cx, args: &Self::Args, at: &mut Position) -> Result<Step<()>> {
        if cx.idle(sleep(Duration::from_millis(50))).await.is_some() {
            let node = cx.fence().session.split('/').next().unwrap().to_owned();
            let read = Read { offset: at.offset, revision: args.0.clone(), node };
            self.0.lock().unwrap().entry(cx.name().to_owned()).or_default().push(read);
            (at.offset, at.padding) = (at.offset + 1, "x".repeat(args.1));
        }
        Ok(Step::More)
    }
}

impl Feed {
    async fn node(
        &self,
        server: &Server,
        (id, revision): (&str, &str),
        tasks: &[(impl AsRef<str>, usize)],
        beside: Option<&Node>,
    ) -> Node {
        let tasks = tasks.iter().map(|(name, size)| (name, (revision.to_owned(), *size)));
        let node = Count::default().builder(id, &server.url()).await.revision(revision);
        ready(node.declare(self.clone(), tasks), beside).await
    }

    fn offsets(&self, name: &str) -> Vec<u64> {
        self.0.lock().unwrap().get(name).into_iter().flatten().map(|read| read.offset).collect()
    }

    /// Waits for ten more reads, and returns the revision of the last.
    async fn continues(&self, name: &str) -> String {
        let before = self.offsets(name).len();
        until(&format!("{name} reads"), async || self.offsets(name).len() >= before + 10).await;
        self.0.lock().unwrap()[name].last().unwrap().revision.clone()
    }

    async fn until_each_has(&self, nodes: &[&str], count: usize) {
        let has_count = |node: &&str| {
            let reads = self.0.lock().unwrap();
            let last = reads.values().filter_map(|reads| reads.last());
            last.filter(|read| read.node == *node).count() == count
        };
        until(&format!("{nodes:?} have {count}"), async || nodes.iter().all(has_count)).await;
    }

    fn assert_each_offset_once(&self, name: &str) {
        let offsets = self.offsets(name);
        assert!(offsets.iter().copied().eq(0..offsets.len() as u64), "{name}: {offsets:?}");
    }
}

async fn stop(node: Node) {
    let report = node.drain().await;
    assert!(report.is_clean(), "{report:?}");
    node.leave().await.unwrap();
}

async fn cancel(node: &Node, name: &str) {
    let task = node.get::<Feed>(name);
    task.cancel().await.unwrap();
    assert_eq!(soon(task.output()).await, Err(OutputError::Cancelled));
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn cancelled_consumers_stay_stopped_through_a_restart_and_a_retry_continues_them() {
    let (server, feed) = (Server::new().await, Feed::default());
    let tasks = [("small", 0), ("medium", 15_000), ("paused", 0), ("large", 20_000)];
    let old = feed.node(&server, ("a", "r1"), &tasks, None).await;
    for (name, _) in tasks {
        feed.continues(name).await;
    }
    old.task("paused").pause().await.unwrap();
    until_reason(&old, "paused", "paused").await;
    for (name, _) in tasks {
        cancel(&old, name).await;
    }
    stop(old).await;

    let before = tasks.map(|(name, _)| feed.offsets(name));
    let new = feed.node(&server, ("b", "r2"), &tasks, None).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(tasks.map(|(name, _)| feed.offsets(name)), before);
    for name in ["small", "medium", "paused"] {
        new.task(name).retry().await.unwrap();
        assert_eq!(feed.continues(name).await, "r2");
        feed.assert_each_offset_once(name);
    }
    // The new run's state is kept too.
    cancel(&new, "small").await;
    new.task("small").retry().await.unwrap();
    feed.continues("small").await;
    feed.assert_each_offset_once("small");

    let refusal = new.task("large").retry().await.unwrap_err().to_string();
    assert!(refusal.contains("retry from the step `start`"), "{refusal}");
    feed.0.lock().unwrap().remove("large");
    new.task("large").retry_from("start").await.unwrap();
    feed.continues("large").await;
    feed.assert_each_offset_once("large");
    new.close().await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn consumers_follow_a_deploy_and_its_rollback_and_spread_to_a_new_node() {
    let (server, feed) = (Server::new().await, Feed::default());
    let all = Vec::from_iter((0..12).map(|shard| (format!("feed/{shard}"), 0)));
    let a = feed.node(&server, ("a", "r1"), &all, None).await;
    feed.until_each_has(&["a"], 12).await;

    let b = feed.node(&server, ("b", "r2"), &all[1..], Some(&a)).await;
    stop(a).await;
    let removed = feed.offsets("feed/0");
    feed.until_each_has(&["b"], 11).await;
    assert_eq!(feed.continues("feed/1").await, "r2");
    until_reason(&b, "feed/0", "undeclared").await;
    assert_eq!(feed.offsets("feed/0"), removed);
    stop(b).await;

    let c = feed.node(&server, ("c", "r1"), &all, None).await;
    feed.until_each_has(&["c"], 12).await;
    let d = feed.node(&server, ("d", "r1"), &all, Some(&c)).await;
    feed.until_each_has(&["c", "d"], 6).await;
    assert_eq!(feed.continues("feed/1").await, "r1");
    all.iter().for_each(|(name, _)| feed.assert_each_offset_once(name));
    c.close().await;
    d.close().await;
}
