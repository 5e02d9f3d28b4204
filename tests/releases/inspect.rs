//! A node of today's build looks at one of the first release, which cannot answer.

use std::time::{Duration, Instant};

use handover::inspect::{HistoryQuery, TaskQuery, Unanswered, Verdict};
use handover::{Key, Node, NodeError, NodeOrder, TaskState};

use crate::first::Builds;
use crate::talk::{Place, Talker, What};

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    while !holds().await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn first_release(Builds { first, .. }: Builds) {
    let place = Place::new();
    let mut old = Talker::start(&place, "old", &first, &[]).await;
    let new = Node::builder("talkers").node_id("new").revision("r2").seeds(old.address);
    let new = new.key(Key::from_secret(&place.secret()).unwrap()).start().await.unwrap();
    new.wait_for(2).await.unwrap();
    old.ask(What::Run("t".into())).await.unwrap();
    until(async || new.whereis("t").is_some_and(|t| t.state == TaskState::Running)).await;

    // A node that was waited for would take a second each time.
    let begun = Instant::now();
    for _ in 0..5 {
        let shown = new.overview().await.unwrap().nodes.pop().unwrap();
        assert_eq!((shown.unanswered, shown.tasks), (Some(Unanswered::OldRelease), 1));
        let task = new.tasks(&TaskQuery::default()).await.unwrap().tasks.pop().unwrap();
        assert_eq!((task.unanswered, task.activity), (Some(Unanswered::OldRelease), None));
        assert_eq!(new.can_stop("old").await.unwrap().verdict, Verdict::Unknown);
        assert_eq!(new.can_stop("new").await.unwrap().verdict, Verdict::Yes);
    }
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    let refused = new.order("old", NodeOrder::Drain).await;
    assert!(matches!(refused, Err(NodeError::Unanswered { why: Unanswered::OldRelease, .. })));

    new.task("t").pause().await.unwrap();
    old.until(What::State("t".into()), "paused").await;
    old.kill().await;
    until(async || new.history(&HistoryQuery::default()).await.unwrap().totals.crashes == 1).await;
    crate::assert_understood(&place.logged("old"));
    new.close().await;
}
