//! Steps with `uninterrupted_for`, in drains, pauses and moves.

mod flows;
mod partitions;

use std::fs;
use std::sync::Mutex;

use super::inspecting::until_reason;
use super::logging::log_of_this_thread;
use super::*;
use crate::error::Result;
use crate::inspect::Verdict;
use crate::node::shared::grace::GracePeriod;
use crate::rules::controls::Target;
use crate::rules::placement::Rebalancing;
use crate::store::MemoryStore;
use crate::task::{Run, RunCx, Running};

const BUDGET: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(60);
/// The usual length of a step here, in seconds: far over the budget and `stop_grace`.
const LONG: u64 = 8;

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Lines such as "a begins 1" and "a ends 1", of all nodes.
#[derive(Clone, Default)]
struct Diary(Arc<Mutex<Vec<String>>>);

impl Diary {
    /// Works for some seconds, and notes whether it was told to stop meanwhile.
    async fn work(&self, cx: &Cx, what: impl fmt::Display, seconds: u64) {
        let session = cx.fence().session;
        let node = session.split('/').next().unwrap();
        self.0.lock().unwrap().push(format!("{node} begins {what}"));
        for second in 1..=seconds {
            sleep(secs(1)).await;
            cx.progress(second, seconds);
        }
        let end = if cx.stopping().is_cancelled() { "is told, and ends" } else { "ends" };
        self.0.lock().unwrap().push(format!("{node} {end} {what}"));
    }

    fn lines(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    async fn until(&self, line: &str) {
        until(line, || self.lines().iter().any(|it| it == line)).await;
    }
}

/// Has one step for each number, which takes so many seconds. Zero waits for input instead.
struct Transcode(Diary, Duration);

impl Task for Transcode {
    const KIND: &'static str = "transcode";
    type Args = Vec<u64>;
    type State = usize;
    type Output = ();

    async fn step(&self, cx: &mut Cx, steps: &Vec<u64>, done: &mut usize) -> Result<Step<()>> {
        if steps[*done] == 0 {
            match *done {
                1 => drop(cx.receive::<String>().await),
                _ => _ = cx.idle(std::future::pending::<()>()).await,
            }
            return Ok(Step::More);
        }
        self.0.work(cx, *done + 1, steps[*done]).await;
        *done += 1;
        Ok(if *done < steps.len() { Step::More } else { Step::Done(()) })
    }

    fn uninterrupted_for(&self) -> Option<Duration> {
        Some(self.1)
    }
}

struct Render(Diary);

impl Run for Render {
    const KIND: &'static str = "render";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn run(&self, cx: &mut RunCx<u64>, (): &()) -> Result<()> {
        for part in cx.state()? + 1..=2 {
            self.0.work(cx, part, LONG).await;
            cx.checkpoint(&part).await?;
        }
        Ok(())
    }

    fn uninterrupted_for(&self) -> Option<Duration> {
        Some(Duration::MAX)
    }
}

#[derive(Clone)]
struct Studio {
    diary: Diary,
    limit: Duration,
    store: Option<MemoryStore>,
}

impl Studio {
    fn new() -> Self {
        Self { diary: Diary::default(), limit: LIMIT, store: None }
    }

    fn with_store() -> Self {
        Self { store: Some(MemoryStore::default()), ..Self::new() }
    }

    fn builder(&self, id: &str, seed: Option<&Node>) -> NodeBuilder {
        let node = builder(id, seeds_of(seed), Arc::default()).drain_budget(BUDGET);
        let node = node.task(Transcode(self.diary.clone(), self.limit));
        let node = node.task(Running(Render(self.diary.clone())));
        let node = node.task(flows::Upload(self.diary.clone()));
        match &self.store {
            Some(store) => node.store(store.clone()),
            None => node,
        }
    }

    async fn node(&self, id: &str, seed: Option<&Node>) -> Node {
        ready(self.builder(id, seed)).await
    }

    /// A node whose only peer has left, and that waits for a successor when it drains.
    async fn last(&self, budget: Duration) -> Node {
        let seed = self.node("seed", None).await;
        let a = self.builder("a", Some(&seed)).drain_budget(budget);
        let a = ready(a).await;
        seed.leave().await.unwrap();
        a
    }

    /// Two nodes, of which the first is in the first step of the task "t".
    async fn busy(&self, steps: &[u64]) -> (Node, Node) {
        let a = self.node("a", None).await;
        a.run::<Transcode>("t", steps.to_vec()).await.unwrap();
        self.diary.until("a begins 1").await;
        let b = self.node("b", Some(&a)).await;
        until("b knows the task", || b.whereis("t").is_some()).await;
        (a, b)
    }
}

fn drain(node: &Node) -> tokio::task::JoinHandle<DrainReport> {
    let node = node.clone();
    tokio::spawn(async move {
        node.drain().await;
        let left = node.leave().await;
        let report = node.drain().await;
        match left {
            Ok(()) => assert!(report.is_clean(), "{report:?}"),
            left => assert!(matches!(left, Err(LeaveError::Lost(_))) && !report.is_clean()),
        }
        report
    })
}

fn runs_on(via: &Node, name: &str, node: &str) -> bool {
    via.whereis(name).is_some_and(|it| it.state == TaskState::Running && it.node.as_str() == node)
}

const MOVED_BETWEEN_STEPS: [&str; 4] = ["a begins 1", "a ends 1", "b begins 2", "b ends 2"];

#[tokio::test(start_paused = true)]
async fn drain_hands_all_else_over_and_stays_for_the_step() {
    for studio in [Studio::new(), Studio::with_store()] {
        let a = studio.node("a", None).await;
        a.run::<Transcode>("t", vec![LONG, 1]).await.unwrap();
        a.run::<Count>("quick", CountTo { end: 1, pause_ms: 100 }).await.unwrap();
        a.run::<Count>("slow", CountTo { end: 1, pause_ms: 600_000 }).await.unwrap();
        studio.diary.until("a begins 1").await;
        let b = studio.node("b", Some(&a)).await;
        let drained = drain(&a);
        sleep(secs(1)).await;
        assert!(runs_on(&b, "quick", "b"));
        sleep(BUDGET + secs(1)).await;
        assert!(runs_on(&b, "slow", "b"), "an ordinary step has only the budget");
        assert!(runs_on(&b, "t", "a"));
        assert!(b.get::<Transcode>("t").progress().await.unwrap().done >= 3);
        let progress = a.drain_progress().unwrap();
        assert_eq!((progress.protected_steps, progress.over), (1, false));
        assert!(progress.budget_ms > 50_000, "{progress:?}");

        let report = drained.await.unwrap();
        assert_eq!((report.code(), report.cut.len()), (0, 1), "{report:?}");
        assert!(report.elapsed < secs(LONG + 1), "{report:?}");
        b.get::<Transcode>("t").output().await.unwrap();
        assert_eq!(studio.diary.lines(), MOVED_BETWEEN_STEPS);
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn drain_without_a_budget_waits_for_a_run_until_its_checkpoint() {
    let studio = Studio::new();
    let a = ready(studio.builder("a", None).drain_budget(Duration::ZERO)).await;
    let b = studio.node("b", Some(&a)).await;
    b.cordon().await.unwrap();
    sleep(secs(1)).await;
    a.run::<Running<Render>>("r", ()).await.unwrap();
    studio.diary.until("a begins 1").await;
    b.uncordon().await.unwrap();
    assert_eq!(drain(&a).await.unwrap().code(), 0);
    b.get::<Running<Render>>("r").output().await.unwrap();
    assert_eq!(studio.diary.lines(), MOVED_BETWEEN_STEPS);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn draining_node_outlives_two_further_deploys() {
    for studio in [Studio::new(), Studio::with_store()] {
        let (a, mut other) = studio.busy(&[55, 1]).await;
        let drained = drain(&a);
        for id in ["c", "d"] {
            let next = studio.node(id, Some(&other)).await;
            sleep(secs(8)).await;
            let check = next.rehearse_stop(other.session().node.as_str()).await.unwrap();
            assert_eq!(check.verdict, Verdict::Yes, "{check:?}");
            let report = drain(&other).await.unwrap();
            assert!(report.is_clean() && report.elapsed < BUDGET, "{report:?}");
            other = next;
            until_reason(&other, "t", "moving").await;
            assert!(other.get::<Transcode>("t").progress().await.unwrap().done >= 8);
        }
        assert_eq!(drained.await.unwrap().code(), 0);
        other.get::<Transcode>("t").output().await.unwrap();
        assert_eq!(studio.diary.lines(), ["a begins 1", "a ends 1", "d begins 2", "d ends 2"]);
        other.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn last_node_finishes_its_step_begins_no_other_and_waits_for_a_successor() {
    let studio = Studio::new();
    let a = studio.last(BUDGET).await;
    a.run::<Transcode>("t", vec![LONG, 1]).await.unwrap();
    a.run::<Count>("other", CountTo { end: 1, pause_ms: 100 }).await.unwrap();
    studio.diary.until("a begins 1").await;
    let drained = drain(&a);
    studio.diary.until("a ends 1").await;
    sleep(Duration::from_millis(300)).await;
    let b = studio.node("b", Some(&a)).await;
    let report = drained.await.unwrap();
    assert_eq!((report.code(), report.moved), (0, 2), "{report:?}");
    b.get::<Transcode>("t").output().await.unwrap();
    assert_eq!(studio.diary.lines(), MOVED_BETWEEN_STEPS);
}

#[tokio::test(start_paused = true)]
async fn last_node_with_a_store_saves_the_result_of_its_step() {
    let studio = Studio::with_store();
    let a = studio.node("a", None).await;
    a.run::<Transcode>("t", vec![LONG, 1]).await.unwrap();
    studio.diary.until("a begins 1").await;
    assert_eq!(drain(&a).await.unwrap().code(), 0);
    let b = studio.node("b", None).await;
    b.get::<Transcode>("t").output().await.unwrap();
    assert_eq!(studio.diary.lines(), MOVED_BETWEEN_STEPS);
}

#[tokio::test(start_paused = true)]
async fn step_that_outlasts_its_time_makes_the_drain_unclean() {
    let (log, _listening) = log_of_this_thread();
    let studio = Studio { limit: secs(5), ..Studio::new() };
    let (a, _b) = studio.busy(&[600]).await;
    let report = drain(&a).await.unwrap();
    assert_eq!((report.code(), report.outcome()), (75, "incomplete"), "{report:?}");
    assert_eq!(report.cut_protected, [Name::new("t").unwrap()]);
    assert!((secs(5)..secs(9)).contains(&report.cut[0].lost), "{report:?}");
    let log = fs::read_to_string(log.path()).unwrap();
    let line = log.lines().find(|it| it.contains("in spite of")).unwrap();
    assert!(line.contains("WARN") && line.contains("lost=7."), "{line}");
}

#[tokio::test(start_paused = true)]
async fn second_signal_interrupts_the_step() {
    let studio = Studio::new();
    let (a, _b) = studio.busy(&[50]).await;
    let signals = vec![(Duration::ZERO, Signal::Terminate), (secs(5), Signal::Terminate)];
    let report = a.drain_on(Script(signals)).await;
    assert!(report.elapsed < secs(6) && !report.is_clean(), "{report:?}");
    assert_eq!((report.code(), report.cut_protected.len()), (143, 1));
    studio.diary.until("b begins 1").await;
}

#[tokio::test(start_paused = true)]
async fn cancel_waits_for_no_step_and_leaves_the_drain_clean() {
    for (studio, is_linked) in
        [(Studio::new(), true), (Studio::with_store(), true), (Studio::with_store(), false)]
    {
        let a = studio.node("a", None).await;
        a.run::<Transcode>("t", vec![50]).await.unwrap();
        studio.diary.until("a begins 1").await;
        let b = studio.node("b", is_linked.then_some(&a)).await;
        let drained = drain(&a);
        sleep(BUDGET * 2).await;
        b.get::<Transcode>("t").cancel().await.unwrap();
        let report = drained.await.unwrap();
        assert!(report.is_clean() && report.elapsed < secs(12), "{report:?}");
        until_reason(&b, "t", "cancelled").await;
        assert_eq!(studio.diary.lines(), ["a begins 1"]);
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn pause_waits_for_the_step() {
    for studio in [Studio::new(), Studio::with_store()] {
        let (a, b) = studio.busy(&[LONG, 1]).await;
        let task = b.get::<Transcode>("t");
        task.pause().await.unwrap();
        let why = until_reason(&b, "t", "pausing").await.why;
        assert!(why.text.contains("the step is protected for another"), "{why:?}");
        until_reason(&b, "t", "paused").await;
        assert_eq!(studio.diary.lines(), ["a begins 1", "a ends 1"]);
        task.resume().await.unwrap();
        task.output().await.unwrap();
        assert_eq!(studio.diary.lines().len(), 4);
        tokio::join!(a.close(), b.close());
    }
}

#[tokio::test(start_paused = true)]
async fn cancel_overtakes_a_pause_that_waits() {
    let studio = Studio::new();
    let (_a, b) = studio.busy(&[50]).await;
    b.task("t").pause().await.unwrap();
    until_reason(&b, "t", "pausing").await;
    b.task("t").cancel().await.unwrap();
    timeout(secs(3), until_reason(&b, "t", "cancelled")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn pause_of_the_kind_holds_only_the_next_step() {
    let studio = Studio::new();
    let (_a, b) = studio.busy(&[LONG, 1]).await;
    b.pause_all(Target::Kind(Kind::new("transcode").unwrap()), "").await.unwrap();
    sleep(secs(LONG + 2)).await;
    assert_eq!(studio.diary.lines(), ["a begins 1", "a ends 1"]);
}

#[tokio::test(start_paused = true)]
async fn pause_of_the_key_holds_only_the_next_step() {
    let studio = Studio::new();
    let a = ready(studio.builder("a", None).queue()).await;
    let how = crate::Enqueue::default().key("customer").unwrap();
    a.enqueue::<Transcode>("t", vec![LONG, 1], how).await.unwrap();
    studio.diary.until("a begins 1").await;
    a.pause_all(Target::Key(Name::new("customer").unwrap()), "").await.unwrap();
    sleep(secs(LONG + 2)).await;
    assert_eq!(studio.diary.lines(), ["a begins 1", "a ends 1"]);
}

#[tokio::test(start_paused = true)]
async fn draining_node_tells_of_a_pause_and_advises_no_further_drain() {
    let studio = Studio::new();
    let (a, b) = studio.busy(&[LONG, 1]).await;
    let drained = drain(&a);
    until_reason(&b, "t", "moving").await;
    let obstacles = b.rehearse_stop("a").await.unwrap().obstacles;
    assert!(obstacles.iter().all(|it| !it.advice.contains("or drain")), "{obstacles:?}");
    b.task("t").pause().await.unwrap();
    until_reason(&b, "t", "pausing").await;
    assert!(drained.await.unwrap().is_clean());
    until_reason(&b, "t", "paused").await;
    assert_eq!(studio.diary.lines(), ["a begins 1", "a ends 1"]);
}

#[tokio::test(start_paused = true)]
async fn move_waits_for_the_step_and_reserves_nothing_meanwhile() {
    let studio = Studio::new();
    let (a, b) = studio.busy(&[LONG, 3]).await;
    let _c = studio.node("c", Some(&a)).await;
    let task = b.task("t");
    let moved = tokio::spawn(async move { task.move_to("b").await });
    sleep(secs(3)).await;
    assert!(b.task("t").why().await.unwrap().text.starts_with("moves to b"));
    assert_eq!(b.rehearse_stop("b").await.unwrap().tasks, 0);
    moved.await.unwrap().unwrap();
    b.get::<Transcode>("t").output().await.unwrap();
    assert_eq!(studio.diary.lines(), MOVED_BETWEEN_STEPS);
}

#[tokio::test(start_paused = true)]
async fn task_continues_if_the_target_of_its_move_has_left() {
    let studio = Studio::new();
    let (a, b) = studio.busy(&[LONG, 1]).await;
    until("a knows that b is up", || a.peers()[0].state == NodeState::Up).await;
    timeout(secs(1), a.task("t").move_to("b")).await.unwrap_err();
    b.leave().await.unwrap();
    a.get::<Transcode>("t").output().await.unwrap();
    assert_eq!(studio.diary.lines(), ["a begins 1", "a ends 1", "a begins 2", "a ends 2"]);
}

#[tokio::test(start_paused = true)]
async fn rebalancing_interrupts_no_step_and_moves_no_more_than_needed() {
    let studio = Studio::new();
    let a = studio.node("a", None).await;
    let names = ["t1", "t2", "t3", "t4", "t5", "t6"];
    for name in names {
        a.run::<Transcode>(name, vec![LONG, 50]).await.unwrap();
    }
    let b = studio.node("b", Some(&a)).await;
    a.rebalance(Rebalancing { at_once: 2, min_stay: Duration::ZERO }).await.unwrap();
    sleep(secs(LONG + 3)).await;
    let count = |line: &str| studio.diary.lines().iter().filter(|it| *it == line).count();
    assert_eq!((count("a begins 1"), count("a ends 1"), count("b begins 1")), (6, 6, 0));
    assert_eq!(names.iter().filter(|name| runs_on(&b, name, "b")).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn waits_for_input_are_not_protected() {
    let studio = Studio::new();
    let a = studio.node("a", None).await;
    a.run::<Transcode>("receives", vec![1, 0]).await.unwrap();
    a.run::<Transcode>("idles", vec![0]).await.unwrap();
    let b = studio.node("b", Some(&a)).await;
    sleep(secs(2)).await;
    assert_eq!(b.rehearse_stop("a").await.unwrap().verdict, Verdict::Yes);
    let report = drain(&a).await.unwrap();
    assert!(report.is_clean() && report.moved == 2 && report.elapsed < secs(1), "{report:?}");
}

#[tokio::test(start_paused = true)]
async fn can_stop_waits_for_a_protected_step_and_for_one_of_unknown_length() {
    let studio = Studio::new();
    let (a, b) = studio.busy(&[2]).await;
    let check = b.rehearse_stop("a").await.unwrap();
    assert_eq!((check.verdict, &*check.obstacles[0].reason), (Verdict::Wait, "protected_step"));
    a.get::<Transcode>("t").output().await.unwrap();
    assert_eq!(b.rehearse_stop("a").await.unwrap().verdict, Verdict::Yes);

    let c = ready(studio.builder("c", None).drain_budget(secs(25))).await;
    c.run::<Count>("slow", CountTo { end: 1, pause_ms: 100_000 }).await.unwrap();
    let d = studio.node("d", Some(&c)).await;
    assert_eq!(d.rehearse_stop("c").await.unwrap().verdict, Verdict::Yes);
    sleep(secs(6)).await;
    let check = d.rehearse_stop("c").await.unwrap();
    assert_eq!(check.verdict, Verdict::Wait);
    assert!(check.text.contains("a step of slow has run for 6"), "{check:?}");
}

#[tokio::test(start_paused = true)]
async fn pause_of_an_ordinary_step_says_and_logs_what_it_costs() {
    let (log, _listening) = log_of_this_thread();
    let a = Studio::new().node("a", None).await;
    a.run::<Count>("slow", CountTo { end: 1, pause_ms: 100_000 }).await.unwrap();
    sleep(secs(3)).await;
    a.task("slow").pause().await.unwrap();
    let why = until_reason(&a, "slow", "pausing").await.why;
    assert!(why.text.contains("the step is interrupted, and its work is lost"), "{why:?}");
    until_reason(&a, "slow", "paused").await;
    let log = fs::read_to_string(log.path()).unwrap();
    let lines = Vec::from_iter(log.lines().filter(|it| it.contains("a step was interrupted")));
    assert!(matches!(lines[..], [it] if it.contains("slow") && it.contains("lost=4")), "{lines:?}");
}

/// Shows no progress.
struct Silent;

impl Task for Silent {
    const KIND: &'static str = "silent";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        std::future::pending().await
    }

    fn uninterrupted_for(&self) -> Option<Duration> {
        Some(secs(20))
    }
}

#[tokio::test(start_paused = true)]
async fn step_hangs_only_after_its_time_and_a_pause_then_interrupts_it() {
    let (log, _listening) = log_of_this_thread();
    let a = ready(Studio::new().builder("a", None).task(Silent)).await;
    a.run::<Silent>("t", ()).await.unwrap();
    sleep(secs(18)).await;
    assert!(!a.task("t").why().await.unwrap().needs_you);
    assert!(!fs::read_to_string(log.path()).unwrap().contains("make steps shorter"));
    sleep(secs(3)).await;
    assert_eq!(a.task("t").why().await.unwrap().reason, "step_hangs");
    a.task("t").pause().await.unwrap();
    timeout(secs(2), until_reason(&a, "t", "paused")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn node_warns_at_startup_of_a_short_grace_period() {
    for (seconds, warns) in [(Some(30), true), (Some(59), false), (None, false)] {
        let (log, _listening) = log_of_this_thread();
        let mut node = builder("a", Seeds::None, Arc::default()).task(Silent);
        node.0.grace_period = seconds.map(|it| GracePeriod { length: secs(it), source: "here" });
        node.start().await.unwrap().close().await;
        let log = fs::read_to_string(log.path()).unwrap();
        assert_eq!(log.contains("the grace period is too short"), warns, "{log}");
    }
}
