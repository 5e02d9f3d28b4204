//! A node of today's build looks at a node of a release.

use std::time::Duration;

use handover::inspect::{HistoryQuery, Verdict};
use handover::nodes::{NodeOrder, NodeState};
use handover::tasks::TaskState;
use handover::{Key, Node};

use crate::release::Builds;
use crate::talk::{Place, Talker, What};

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    while !holds().await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// An old node that runs the task `t`, and a new one.
async fn cluster(place: &Place, builds: &Builds) -> (Talker, Node) {
    let mut old = Talker::start(place, "old", &builds.old, &[]).await;
    let new = Node::builder("talkers").node_id("new").revision("r2").seeds(old.address);
    let new = new.key(Key::from_secret(&place.secret()).unwrap()).start().await.unwrap();
    new.wait_for(2).await.unwrap();
    old.ask(What::Run("t".into())).await.unwrap();
    until(async || new.whereis("t").is_some_and(|t| t.state == TaskState::Running)).await;
    (old, new)
}

pub async fn answers(builds: Builds) {
    let place = Place::new();
    let (old, new) = cluster(&place, &builds).await;
    until(async || new.task("t").info().await.unwrap().activity.is_some()).await;
    let shown = async || new.overview().await.unwrap().nodes.pop().unwrap();
    until(async || shown().await.report.is_some_and(|report| report.ready)).await;
    // The new node does not run the kind.
    until(async || new.rehearse_stop("old").await.unwrap().verdict == Verdict::No).await;
    until(async || new.order("old", NodeOrder::Cordon).await.is_ok()).await;
    until(async || shown().await.state == NodeState::Cordoned).await;
    until(async || new.can_stop("new").await.unwrap().verdict == Verdict::Yes).await;
    pause_and_kill(&place, old, new).await;
}

async fn pause_and_kill(place: &Place, mut old: Talker, new: Node) {
    new.task("t").pause().await.unwrap();
    old.until(What::State("t".into()), "paused").await;
    old.kill().await;
    until(async || new.history(&HistoryQuery::default()).await.unwrap().totals.crashes == 1).await;
    crate::assert_understood(&place.logged("old"));
    new.close().await;
}
