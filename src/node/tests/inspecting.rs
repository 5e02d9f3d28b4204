//! Listing and steering tasks without their type, and the history.

use super::*;
use crate::inspect::{Happened, History, HistoryQuery, Sort, TaskInfo, TaskQuery};
use crate::rules::ids::NodeId;

pub(super) const ENDLESS: CountTo = CountTo { end: u64::MAX, pause_ms: 20 };

/// Asks until the answer passes a test.
pub(super) async fn eventually<T: fmt::Debug>(
    ask: impl AsyncFn() -> T,
    test: impl Fn(&T) -> bool,
) -> T {
    let begun = Instant::now();
    loop {
        let answer = ask().await;
        if test(&answer) {
            return answer;
        }
        assert!(begun.elapsed() < SOON, "{answer:#?}");
        sleep(Duration::from_millis(20)).await;
    }
}

pub(super) async fn until_reason(node: &Node, name: &str, reason: &str) -> TaskInfo {
    let is_so =
        |info: &Result<TaskInfo, _>| info.as_ref().is_ok_and(|info| info.why.reason == reason);
    eventually(async || node.task(name).info().await, is_so).await.unwrap()
}

pub(super) fn only(node: &str) -> Nodes {
    Nodes::all().only([node]).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_node_without_any_kind_steers_the_tasks_of_others() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let bare =
        simulated(Node::builder(cluster_name())).node_id("bare").revision("r1").timing(timing());
    let bare = bare.seeds(a.address()).start().await.unwrap();
    bare.wait_for(3).await.unwrap();
    let task = bare.task("t");
    assert_eq!(task.why().await, Err(HandleError::Unknown));
    a.run::<Count>("t", ENDLESS).await.unwrap();
    let has_stepped = |info: &Result<TaskInfo, _>| {
        info.as_ref().is_ok_and(|info| info.activity.as_ref().is_some_and(|of| of.step > Some(2)))
    };
    let info = eventually(async || task.info().await, has_stepped).await.unwrap();
    let activity = info.activity.unwrap();
    assert_eq!((info.kind.unwrap().as_str(), info.unanswered), ("count", None));
    assert!(activity.progress.unwrap().done >= 2 && activity.usual_step_ms >= Some(20));
    assert!(activity.since_ms >= Some(40) && activity.progress_age_ms <= activity.since_ms);

    let other = if info.node.as_str() == "a" { "b" } else { "a" };
    task.move_to(other).await.unwrap();
    assert_eq!(until_reason(&bare, "t", "running").await.node.as_str(), other);
    assert!(matches!(task.retry().await, Err(HandleError::Refused(_))));
    task.pause().await.unwrap();
    until_reason(&bare, "t", "paused").await;
    task.resume().await.unwrap();
    until_reason(&bare, "t", "running").await;
    task.cancel().await.unwrap();
    until_reason(&bare, "t", "cancelled").await;

    let of_task = HistoryQuery { task: Some(info.name), ..HistoryQuery::default() };
    let orders = |history: &History| -> Vec<String> {
        let order = |what: &Happened| match what {
            Happened::Ordered { order, .. } => Some(order.clone()),
            _ => None,
        };
        history.entries.iter().filter_map(|entry| order(&entry.what)).collect()
    };
    let is_whole = |history: &History| orders(history) == ["cancel", "resume", "pause", "move to"];
    eventually(async || b.history(&of_task).await.unwrap(), is_whole).await;
    for node in [a, b, bare] {
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_listing_is_filtered_sorted_and_paged_and_marks_what_it_could_not_ask() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    a.wait_for(2).await.unwrap();
    for (name, node) in [("x/1", "b"), ("x/2", "a"), ("x/3", "b")] {
        a.run_on::<Count>(name, ENDLESS, only(node)).await.unwrap();
    }
    a.run_on::<Asked>("y/1", (), only("a")).await.unwrap();
    a.task("x/3").pause().await.unwrap();
    until("gossip has told", || a.whereis("x/3").unwrap().state == TaskState::Paused).await;
    let names = async |change: fn(&mut TaskQuery)| {
        let mut query = TaskQuery::default();
        change(&mut query);
        let page = a.tasks(&query).await.unwrap();
        let names: Vec<String> = page.tasks.iter().map(|task| task.name.to_string()).collect();
        format!("{} of {}", names.join(" "), page.total)
    };
    assert_eq!(names(|_| {}).await, "x/1 x/2 x/3 y/1 of 4");
    assert_eq!(names(|q| (q.offset, q.limit) = (1, 2)).await, "x/2 x/3 of 4");
    assert_eq!(names(|q| q.offset = usize::MAX).await, " of 4");
    assert_eq!(names(|q| (q.prefix, q.descending) = ("x/".into(), true)).await, "x/3 x/2 x/1 of 3");
    assert_eq!(names(|q| q.kind = Kind::new("asked").ok()).await, "y/1 of 1");
    assert_eq!(names(|q| q.state = Some(TaskState::Paused)).await, "x/3 of 1");
    assert_eq!(names(|q| q.node = NodeId::new("b").ok()).await, "x/1 x/3 of 2");
    assert_eq!(names(|q| q.sort = Sort::Node).await, "x/2 y/1 x/1 x/3 of 4");
    assert_eq!(names(|q| q.sort = Sort::Kind).await, "y/1 x/1 x/2 x/3 of 4");
    assert_eq!(names(|q| q.failing = true).await, " of 0");
    let waiting = until_reason(&b, "y/1", "waits_for_message").await;
    assert_eq!(waiting.activity.unwrap().waits_for.as_deref(), Some("a message"));

    b.close().await;
    let orphan =
        eventually(async || a.task("x/1").info().await.unwrap(), |x| x.unanswered.is_some()).await;
    assert!(orphan.activity.is_none());
    until_reason(&a, "x/1", "no_matching_node").await;
    assert!(names(|q| q.failing = true).await.starts_with("x/1 "));
    a.close().await;
}

#[tokio::test(start_paused = true)]
async fn the_history_outlives_every_process_that_saw_it() {
    let a = start("a", None).await;
    let task = a.run::<Count>("t", ENDLESS).await.unwrap();
    let b = start("b", Some(&a)).await;
    counted(&task, 3).await;
    until("it has a replica", || b.whereis("t").is_some_and(|t| !t.replicas.is_empty())).await;
    a.close().await;
    let mut last = b;
    for id in ["c", "d", "e"] {
        until_reason(&last, "t", "running").await;
        let next = start(id, Some(&last)).await;
        last.leave().await.unwrap();
        last = next;
    }
    let all = HistoryQuery::default();
    let history =
        eventually(async || last.history(&all).await.unwrap(), |h| h.totals.drains == 3).await;
    assert_eq!((history.totals.moves, history.totals.crashes, history.totals.twice), (4, 1, 0));
    assert!(history.complete_since_unix_ms <= task.run().unwrap().started_unix_ms().unwrap());

    let of_task = HistoryQuery { task: Name::new("t").ok(), ..all };
    let entries = last.history(&of_task).await.unwrap().entries;
    let way = entries.iter().rev().map(|entry| match &entry.what {
        Happened::Moved { from, to, cause, gap_ms: Some(_), step: Some(1..), .. } => {
            format!("{from}>{to} {cause:?}")
        }
        other => panic!("{other:?}"),
    });
    assert_eq!(way.collect::<Vec<_>>(), ["a>b Crash", "b>c Drain", "c>d Drain", "d>e Drain"]);
    last.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_is_not_counted_as_the_gap_of_a_move() {
    let a = start("a", None).await;
    counted(&a.run::<Count>("t", ENDLESS).await.unwrap(), 2).await;
    a.task("t").pause().await.unwrap();
    until_reason(&a, "t", "paused").await;
    let b = start("b", Some(&a)).await;
    a.wait_for(2).await.unwrap();
    a.drain().await;
    let totals = a.history(&HistoryQuery::default()).await.unwrap().totals;
    assert_eq!((totals.moves, totals.longest_gap_ms), (1, 0));
    a.close().await;
    b.close().await;
}
