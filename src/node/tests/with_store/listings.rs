//! Listings, counts and explanations of tasks that no node has.

use super::*;
use crate::inspect::{Sort, TaskQuery};

async fn names(node: &Node, query: TaskQuery) -> (Vec<String>, usize) {
    let page = node.tasks(&query).await.unwrap();
    (page.tasks.into_iter().map(|task| task.name.to_string()).collect(), page.total)
}

#[tokio::test(start_paused = true)]
async fn pages_have_each_task_once_whether_it_runs_waits_or_has_ended() {
    let shop = Shop::new();
    let (a, b) = shop.pair().await;
    let mut all = Vec::new();
    for number in 10..40 {
        let (name, later) = (format!("job/{number}"), Enqueue::default().after(HOUR));
        let (plan, how) = match number % 5 {
            0 => (Plan { work_s: 3600, ..Plan::default() }, Enqueue::default()),
            1 => (sleeper(3600), Enqueue::default()),
            2 => (Plan { fails: Some(Failure::Fatal), ..Plan::default() }, Enqueue::default()),
            3 => (Plan::default(), later),
            _ => (Plan::default(), Enqueue::default()),
        };
        a.enqueue::<Planned>(&name, plan, how).await.unwrap();
        all.push(name);
    }
    sleep(Duration::from_secs(10)).await;
    let summary = b.overview().await.unwrap().summary;
    assert_eq!(summary, "30 tasks: 6 running, 12 sleeping, 6 failed, 6 ended; 6 NEED YOU");
    for (sort, descending) in
        [(Sort::Name, false), (Sort::Name, true), (Sort::State, false), (Sort::Node, true)]
    {
        let mut listed = Vec::new();
        for offset in (0..30).step_by(7) {
            let query = TaskQuery { sort, descending, offset, limit: 7, ..TaskQuery::default() };
            let (page, total) = names(&b, query).await;
            assert_eq!(total, 30);
            listed.extend(page);
        }
        assert_eq!(listed == all, (sort, descending) == (Sort::Name, false));
        listed.sort();
        assert_eq!(listed, all, "{sort:?}");
    }
    let waiting = TaskQuery { state: Some(TaskState::Waiting), ..TaskQuery::default() };
    assert_eq!(names(&b, waiting).await.1, 12);
    assert_eq!(names(&b, TaskQuery { failing: true, ..TaskQuery::default() }).await.1, 6);
}

/// A kind that no node registers.
struct Misspelt;

impl Task for Misspelt {
    const KIND: &'static str = "misspelt";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        Ok(Step::Done(()))
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_no_node_can_take_needs_the_operator_with_a_store_and_with_the_queue() {
    let queue = ready(builder("q", Seeds::None, Arc::default()).queue()).await;
    for node in [Shop::new().node("a", None).await, queue] {
        for name in ["x", "y"] {
            node.enqueue::<Misspelt>(name, (), Enqueue::default()).await.unwrap();
        }
        let overview = node.overview().await.unwrap();
        assert_eq!((overview.needs_you, overview.tasks["waiting"]), (2, 2), "{overview:?}");
        assert_eq!(overview.troubles[0].why.reason, "no_kind");
        let failing = TaskQuery { failing: true, ..TaskQuery::default() };
        assert_eq!(names(&node, failing).await, (vec!["x".into(), "y".into()], 2));
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn why_advises_max_running_only_when_the_nodes_are_full() {
    let shop = Shop { max_running: 1, ..Shop::new() };
    let a = shop.node("a", None).await;
    a.cordon().await.unwrap();
    for name in ["first", "second"] {
        let plan = Plan { work_s: 3600, ..Plan::default() };
        a.enqueue::<Planned>(name, plan, Enqueue::default()).await.unwrap();
    }
    let why = a.task("second").why().await.unwrap();
    assert_eq!((why.reason.as_str(), why.advice.as_deref()), ("none_up", Some("uncordon a node")));
    a.uncordon().await.unwrap();
    until_reason(&a, "second", "waits_for_room").await;
}

#[tokio::test(start_paused = true)]
async fn listings_and_filters_find_running_tasks_right_after_all_nodes_have_crashed() {
    use crate::inspect::{BulkCommand, TaskQuery};

    let shop = Shop::new();
    let a = shop.node("a", None).await;
    for name in ["any", "running"] {
        let plan = Plan { steps: u32::MAX, work_s: 1, ..Plan::default() };
        a.run::<Planned>(name, plan).await.unwrap();
    }
    sleep(Duration::from_secs(3)).await;
    a.close().await;
    let b = shop.node("b", None).await;
    assert!(b.whereis("any").is_none(), "the store still reserves the tasks");
    for (name, state) in [("any", None), ("running", Some(TaskState::Running))] {
        let query = TaskQuery { prefix: name.into(), state, ..TaskQuery::default() };
        assert_eq!(b.tasks(&query).await.unwrap().total, 1, "{name}");
        assert_eq!(b.bulk_preview(BulkCommand::Cancel, &query).await.unwrap().total, 1, "{name}");
        assert_eq!(b.bulk(BulkCommand::Cancel, &query).await.unwrap().changed, 1, "{name}");
    }
    for name in ["any", "running"] {
        shop.until(name, |status| *status == Status::Cancelled).await;
    }
    b.close().await;
}
