//! Flows that sleep while a deploy changes their wait. A changed wait needs no new revision.

use super::inspecting::until_reason;
use super::*;
use crate::error::Result;
use crate::flow::{Flow, FlowCx};
use crate::store::{MemoryStore, Store};
use crate::tasks::Signal;

const SECOND: Duration = Duration::from_secs(1);
const YES: Signal<u32> = Signal::new("yes");
const NO: Signal<u32> = Signal::new("no");

#[derive(Clone, Copy)]
enum Build {
    First,
    AddsSignal,
    RetiresWait,
    ForgetsMarker,
}

impl Flow for Build {
    const KIND: &'static str = "approval";
    /// Whether the flow sleeps instead of waiting for a signal.
    type Args = bool;
    type Output = u32;

    async fn run(&self, f: &mut FlowCx, sleeps: &bool) -> Result<u32> {
        f.step("ask", async |_| Ok(())).await?;
        match self {
            Self::RetiresWait => f.retired("answer"),
            Self::ForgetsMarker => {}
            _ if *sleeps => f.sleep("answer", 86_400 * SECOND).await?,
            Self::First => return f.signal("answer", YES).await,
            Self::AddsSignal => return f.signal("answer", YES.map(|it| it).or(NO)).await,
        }
        f.step("skip", async |_| Ok(0)).await
    }
}

struct Site(Option<MemoryStore>);

impl Site {
    fn both() -> [Self; 2] {
        [Self(None), Self(Some(MemoryStore::with_clock(Arc::new(TokioClock))))]
    }

    async fn node(&self, id: &str, seed: Option<&Node>, build: Build) -> Node {
        let node = builder(id, seeds_of(seed), Arc::default()).task(build);
        // A parked task waits for another revision.
        let node = if matches!(build, Build::ForgetsMarker) { node.revision("r2") } else { node };
        ready(self.0.iter().cloned().fold(node, NodeBuilder::store)).await
    }

    /// A node of the first build, with flows that have fallen asleep.
    async fn sleepers(&self, flows: usize) -> Node {
        let old = self.node("old", None, Build::First).await;
        for number in 0..flows {
            old.run::<Build>(format!("t{number}"), number % 2 == 1).await.unwrap();
        }
        sleep(10 * SECOND).await;
        old
    }

    /// Both builds run for a while.
    async fn deploy(&self, old: Node, build: Build) -> Node {
        let new = self.node(&format!("{}+", old.session().node), Some(&old), build).await;
        sleep(20 * SECOND).await;
        old.leave().await.unwrap();
        new
    }
}

async fn output(node: &Node, number: usize) -> u32 {
    timeout(SOON, node.get::<Build>(&format!("t{number}")).output()).await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn sleeper_reads_an_added_signal_that_came_before_or_after_the_deploy() {
    for site in Site::both() {
        let old = site.sleepers(5).await;
        old.get::<Build>("t0").signal(NO, 1).await.unwrap();
        let new = site.deploy(old, Build::AddsSignal).await;
        // With a store, the review has not begun yet.
        new.get::<Build>("t2").signal(NO, 2).await.unwrap();
        assert_eq!(timeout(SECOND, output(&new, 2)).await.unwrap(), 2);
        assert_eq!(output(&new, 0).await, 1);
        sleep(20 * SECOND).await;
        assert!(new.task("t4").why().await.unwrap().text.contains("\"no\""));
        new.close().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn sleepers_leave_a_retired_wait() {
    for site in Site::both() {
        let new = site.deploy(site.sleepers(120).await, Build::RetiresWait).await;
        for number in 0..120 {
            assert_eq!(output(&new, number).await, 0);
        }
        new.close().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn sleeper_that_no_build_can_continue_is_parked_after_the_deploy_until_the_rollback() {
    for site in Site::both() {
        let new = site.deploy(site.sleepers(2).await, Build::ForgetsMarker).await;
        for name in ["t0", "t1"] {
            assert!(until_reason(&new, name, "unreadable").await.why.text.contains("\"answer\""));
        }
        let back = site.deploy(new, Build::First).await;
        until_reason(&back, "t1", "sleeping").await;
        back.get::<Build>("t0").signal(YES, 7).await.unwrap();
        assert_eq!(output(&back, 0).await, 7);
        back.close().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn deploy_that_changes_no_wait_and_a_stray_signal_wake_no_sleeper() {
    let [_, site] = Site::both();
    let old = site.sleepers(2).await;
    let new = site.deploy(old, Build::First).await;
    new.get::<Build>("t0").signal(NO, 1).await.unwrap();
    sleep(60 * SECOND).await;
    for name in ["t0", "t1"] {
        let row = site.0.as_ref().unwrap().describe(&Name::new(name).unwrap()).await.unwrap();
        assert!(row.unwrap().session.unwrap().starts_with("old/"));
    }
}
