//! Nodes that share only the store: none of them has a seed.

use super::connection::Connection;
use super::*;
use crate::inspect::{TaskQuery, Unanswered};
use crate::store::client::session_text;
use crate::store::{Action, Command, Poll, StoredSignal};
use crate::task::signals::Signal;

const ENDLESS: CountTo = CountTo { end: u64::MAX, pause_ms: 100 };
const GO: Signal<u64> = Signal::new("go");

/// Reports progress, and sleeps until its signal. Its state is too large for `Store::checkpoint`.
struct Export;

impl Task for Export {
    const KIND: &'static str = "export";
    type Args = ();
    type State = String;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, (): &(), state: &mut String) -> Result<Step<u64>> {
        *state = "x".repeat(2 << 20);
        let go = cx.try_signal(GO).await?;
        cx.progress(1 + u64::from(go.is_some()), 2);
        Ok(go.map_or(Step::Wait(HOUR), Step::Done))
    }
}

/// Waits for its signal inside a step, and so stays on its node.
struct Listen;

impl Task for Listen {
    const KIND: &'static str = "listen";
    type Args = ();
    type State = ();
    type Output = Option<u64>;

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<Option<u64>>> {
        Ok(Step::Done(cx.signal(GO, cx.now() + HOUR).await?))
    }
}

impl Shop {
    pub(super) async fn worker(&self, id: &str) -> Node {
        let task = Planned { steps: self.steps.clone(), is_fixed: self.is_fixed };
        let node = builder(id, Seeds::None, Arc::new(AtomicBool::new(true)));
        let node = node.max_running(self.max_running).store(self.store.clone());
        let node = ready(node.task(task).task(Export)).await;
        sleep(Duration::from_secs(2)).await;
        node
    }

    /// A node that runs no kind.
    pub(super) async fn web(&self) -> Node {
        let node = simulated(Node::builder(cluster_name())).node_id("web").timing(timing());
        ready(node.revision("r1").store(self.store.clone())).await
    }
}

#[tokio::test(start_paused = true)]
async fn web_node_starts_signals_and_awaits_a_task() {
    let shop = Shop::new();
    let web = shop.web().await;
    assert!(matches!(web.run::<Export>("export", ()).await, Err(RunError::UnknownKind(_))));
    let _worker = shop.worker("worker").await;
    let export = web.run::<Export>("export", ()).await.unwrap();
    let progress = tokio::spawn(export.progress_stream().map(|it| it.done).collect::<Vec<_>>());
    until_reason(&web, "export", "waits_for_signal").await;
    sleep(Duration::from_secs(2)).await;
    export.signal(GO, 7).await.unwrap();
    assert_eq!(timeout(SOON, export.output()).await.unwrap(), Ok(7));
    assert!(timeout(SOON, progress).await.unwrap().unwrap().ends_with(&[1, 2]));
    assert_eq!(web.task("export").info().await.unwrap().node.as_str(), "worker");
}

#[tokio::test(start_paused = true)]
async fn signal_arrives_although_a_delayed_poll_has_taken_its_notice() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let node = builder("a", Seeds::None, Arc::new(AtomicBool::new(true)));
    let a = ready(node.store(connection.clone()).task(Listen)).await;
    let task = a.run::<Listen>("listen", ()).await.unwrap();
    until_reason(&a, "listen", "waits_for_signal").await;
    connection.set_broken(true);
    sleep(Duration::from_millis(1100)).await;
    connection.set_broken(false);
    sleep(Duration::from_secs(2)).await;
    let run = shop.store.describe(&task.name().unwrap()).await.unwrap().unwrap().run;
    let signal = StoredSignal::new(1, Name::new("go").unwrap(), vec![7].into());
    let command = Command::new(task.name().unwrap(), run, Action::Signal(signal));
    shop.store.apply("", &[command]).await.unwrap();
    let delayed =
        shop.store.poll(&session_text(a.session()), "", &Poll::default(), &[]).await.unwrap();
    assert_eq!(delayed.signalled.len(), 1);
    assert_eq!(timeout(Duration::from_secs(5), task.output()).await.unwrap(), Ok(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn simultaneous_starts_make_one_run() {
    let shop = Shop::new();
    let (a, b) = (shop.worker("a").await, shop.worker("b").await);
    let plan = Plan { steps: 1, children: 3, ..Plan::default() };
    let (first, second) =
        tokio::join!(a.run::<Planned>("once", plan.clone()), b.run::<Planned>("once", plan));
    let (first, second) = (first.unwrap(), second.unwrap());
    assert_eq!(first.run().map(|it| it.uuid), second.run().map(|it| it.uuid));
    for task in [first, second] {
        timeout(SOON, task.output()).await.unwrap().unwrap();
    }
    assert_eq!(shop.begun("once"), [0]);
}

#[tokio::test(start_paused = true)]
async fn committed_progress_outlives_a_deploy() {
    let shop = Shop::new();
    let (web, old) = (shop.web().await, shop.worker("old").await);
    let count = web.run::<Count>("count", ENDLESS).await.unwrap();
    web.run::<Count>("done", CountTo { end: 3, pause_ms: 1 }).await.unwrap();
    web.run::<Export>("export", ()).await.unwrap();
    shop.until_asleep("export").await;
    counted(&count, 10).await;
    old.leave().await.unwrap();
    let stopped = count.progress().await.unwrap().done;
    assert!(stopped >= 10, "{stopped}");

    let new = shop.worker("new").await;
    for node in [&web, &new] {
        assert_eq!(node.get::<Count>("done").progress().await.unwrap().done, 3);
        assert_eq!(node.get::<Export>("export").progress().await.unwrap().done, 1);
        let activity = node.task("export").info().await.unwrap().activity.unwrap();
        assert_eq!(activity.progress.unwrap().done, 1);
        assert!(node.get::<Count>("count").progress().await.unwrap().done >= stopped);
    }
    counted(&count, stopped + 10).await;
}

#[tokio::test(start_paused = true)]
async fn stopped_task_does_not_wait_for_the_rest_of_the_drain() {
    let shop = Shop::new();
    let old = shop.worker("old").await;
    old.run::<Count>("quick", ENDLESS).await.unwrap();
    old.run::<Count>("slow", CountTo { end: 9, pause_ms: 20_000 }).await.unwrap();
    let new = shop.worker("new").await;
    let (began, draining) = (Instant::now(), tokio::spawn(async move { old.drain().await }));
    until("it continues", || new.whereis("quick").is_some()).await;
    assert!(!draining.is_finished(), "{:?}", began.elapsed());
    assert!(draining.await.unwrap().is_clean());
}

#[tokio::test(start_paused = true)]
async fn why_and_the_first_screen_show_the_other_nodes_and_their_tasks() {
    let shop = Shop { max_running: 1, ..Shop::new() };
    let (web, worker) = (shop.web().await, shop.worker("worker").await);
    counted(&web.run::<Count>("runs", ENDLESS).await.unwrap(), 1).await;
    web.enqueue::<Count>("waits", ENDLESS, Enqueue::default()).await.unwrap();
    until_reason(&web, "waits", "waits_for_room").await;
    assert_eq!(web.task("waits").info().await.unwrap().node.as_str(), "-");
    let runs = web.task("runs").info().await.unwrap();
    assert_eq!((runs.state, runs.node.as_str()), (TaskState::Running, "worker"));
    assert_eq!(runs.why.text, "runs on worker, which has no link to this node");

    let screen = web.overview().await.unwrap();
    assert_eq!(screen.summary, "2 tasks: 1 running, 1 waiting; nothing needs you");
    assert_eq!(
        screen.view,
        "as web sees it; it has no link to worker, and sees only what is in the store"
    );
    let nodes = screen.nodes.iter().map(|it| (it.node.as_str(), it.tasks, it.unanswered));
    assert_eq!(Vec::from_iter(nodes), [("web", 0, None), ("worker", 1, Some(Unanswered::NoLink))]);
    assert_eq!(screen.kinds[&Kind::new("count").unwrap()].running, 1);
    let page = web.tasks(&TaskQuery::default()).await.unwrap();
    let tasks = Vec::from_iter(page.tasks.iter().map(|it| (it.name.as_str(), it.state)));
    assert_eq!(tasks, [("runs", TaskState::Running), ("waits", TaskState::Waiting)]);
    assert_eq!(page.total, 2);
    assert!(screen.last_hour.text.ends_with("not counted: nodes without a link to web"));

    worker.close().await;
    sleep(Duration::from_millis(3100)).await;
    let why = web.task("runs").why().await.unwrap();
    assert!(why.text.contains("has not polled the store for"), "{why:?}");
    until_reason(&web, "runs", "no_kind").await;
}

#[tokio::test(start_paused = true)]
async fn calls_that_need_a_link_are_refused_by_name() {
    let shop = Shop::new();
    let (web, _worker) = (shop.web().await, shop.worker("worker").await);
    let asked = web.run::<Asked>("asked", ()).await.unwrap();
    let called = asked.call::<String, u64>(SOON, "hello".into()).await;
    for error in [called.unwrap_err(), asked.ask::<_, u64>("hello".to_owned()).await.unwrap_err()] {
        assert!(
            matches!(&error, MailError::NoLink { by, .. } if by.as_str() == "worker"),
            "{error}"
        );
    }
    let moved = asked.move_to("web").await.unwrap_err().to_string();
    assert!(moved.contains("no link to worker"), "{moved}");
    let ordered = web.order("worker", NodeOrder::Cordon).await.unwrap_err().to_string();
    assert!(ordered.starts_with("worker has no link"), "{ordered}");
}

#[tokio::test(start_paused = true)]
async fn node_that_remembers_a_failure_does_not_undo_its_retry_on_another_node() {
    let shop = Shop::new();
    let a = shop.worker("a").await;
    let plan = Plan { steps: 1, work_s: 3, fails: Some(Failure::Fatal), ..Plan::default() };
    let task = a.run::<Planned>("fails", plan).await.unwrap();
    task.output().await.unwrap_err();
    a.cordon().await.unwrap();
    let b = shop.worker("b").await;
    b.task("fails").retry().await.unwrap();
    until("it runs again", || shop.begun("fails").len() == 2).await;
    b.close().await;
    a.uncordon().await.unwrap();
    until("the first node continues it", || shop.begun("fails").len() == 3).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn paused_copy_learns_that_its_task_was_resumed_on_another_node() {
    for has_odd_version in [false, true] {
        let shop = Shop::new();
        let a = shop.worker("a").await;
        let task = a.run::<Count>("count", CountTo { end: 200, pause_ms: 100 }).await.unwrap();
        counted(&task, 1).await;
        task.pause().await.unwrap();
        // At its next review, the node returns the row to the store, and does not take it again.
        a.cordon().await.unwrap();
        let b = shop.worker("b").await;
        sleep(Duration::from_secs(60)).await;
        until("the other node has it", || b.whereis("count").is_some()).await;
        a.uncordon().await.unwrap();
        if has_odd_version {
            // Gossip gives such a version to a resume during an outage.
            let name = task.name().unwrap();
            let row = shop.store.describe(&name).await.unwrap().unwrap();
            let resume = Command::new(name, row.run, Action::Resume);
            let resume = Command { version: Some((row.version | 1) + 2), ..resume };
            shop.store.apply("", &[resume]).await.unwrap();
        } else {
            b.task("count").resume().await.unwrap();
        }
        sleep(Duration::from_secs(10)).await;
        assert_ne!(task.state(), Some(TaskState::Paused), "{has_odd_version}");
        assert_eq!(timeout(SOON, task.output()).await.unwrap().unwrap().at, 200);
        until_reason(&a, "count", "finished").await;
        a.close().await;
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn review_of_a_paused_copy_outlasts_failed_reads() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let a = shop.node_with("a", None, connection.clone()).await;
    let task = a.run::<Count>("count", CountTo { end: 20, pause_ms: 100 }).await.unwrap();
    counted(&task, 1).await;
    task.pause().await.unwrap();
    a.cordon().await.unwrap();
    let b = shop.worker("b").await;
    sleep(Duration::from_secs(60)).await;
    until("the other node has it", || b.whereis("count").is_some()).await;
    a.uncordon().await.unwrap();

    // Once the other node has left, nothing begins another review.
    connection.fails_describes.store(true, Ordering::Relaxed);
    b.task("count").resume().await.unwrap();
    b.get::<Count>("count").output().await.unwrap();
    b.leave().await.unwrap();
    sleep(Duration::from_secs(20)).await;
    let is_paused = || a.whereis("count").is_some_and(|it| it.state == TaskState::Paused);
    assert!(is_paused());
    connection.fails_describes.store(false, Ordering::Relaxed);
    until("the copy has learnt of the end", || !is_paused()).await;
}

#[tokio::test(start_paused = true)]
async fn broken_connection_does_not_bring_back_a_failure_that_was_retried_on_another_node() {
    let mut shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let a = shop.node_with("a", None, connection.clone()).await;
    let plan = Plan { steps: 1, fails: Some(Failure::Fatal), ..Plan::default() };
    a.run::<Planned>("fails", plan).await.unwrap().output().await.unwrap_err();
    a.cordon().await.unwrap();
    shop.is_fixed = true;
    let b = shop.worker("b").await;
    b.task("fails").retry().await.unwrap();
    b.get::<Planned>("fails").output().await.unwrap();
    connection.set_broken(true);
    sleep(Duration::from_secs(2)).await;
    let output = tokio::spawn(async move { a.get::<Planned>("fails").output().await });
    sleep(Duration::from_secs(1)).await;
    connection.set_broken(false);
    output.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn copy_on_standby_reports_the_progress_of_the_owner() {
    let shop = Shop::new();
    let connection = Connection::to(&shop.store);
    let a = shop.node_with("a", None, connection.clone()).await;
    let task = a.run::<Count>("count", ENDLESS).await.unwrap();
    counted(&task, 1).await;
    connection.set_broken(true);
    let b = shop.worker("b").await;
    sleep(Duration::from_secs(15)).await;
    connection.set_broken(false);
    until_reason(&a, "count", "stands_by").await;
    let own = task.progress().await.unwrap().done;
    counted(&b.get::<Count>("count"), own + 50).await;
    assert!(task.progress().await.unwrap().done > own + 20);
}

#[tokio::test(start_paused = true)]
async fn run_finds_a_worker_that_has_just_become_ready() {
    let shop = Shop::new();
    let web = shop.web().await;
    let _worker = shop.node("worker", None).await;
    web.run::<Count>("count", ENDLESS).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn why_shows_a_cancel_whose_owner_has_died() {
    let shop = Shop::new();
    let (web, worker) = (shop.web().await, shop.worker("worker").await);
    let task = web.run::<Count>("count", ENDLESS).await.unwrap();
    counted(&task, 1).await;
    worker.close().await;
    task.cancel().await.unwrap();
    assert_eq!(web.task("count").why().await.unwrap().reason, "cancelling");
}
