//! A run keeps its time limit and its idempotency keys through queues, moves and restarts.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::time::SystemTime;

use super::inspecting::until_reason;
use super::*;
use crate::clock::Clock;
use crate::error::{Error, Result};
use crate::rules::time::Time;
use crate::store::{Enqueue, MemoryStore};
use crate::task::Retry;

const HOUR: Duration = Duration::from_secs(3600);

/// A wall clock that the test sets forward, in hours.
#[derive(Debug, Default)]
struct Shifted(AtomicU64);

impl Clock for Shifted {
    fn boot(&self) -> Time {
        TokioClock.boot()
    }

    fn wall_ms(&self) -> u64 {
        TokioClock.wall_ms() + self.0.load(Ordering::Relaxed) * 3_600_000
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Does {
    Steps,
    /// Its first step never succeeds.
    Postpones,
    FailsAtOnce,
    WaitsForChild,
}

/// A kind with a `run_timeout` of an hour, and all that outlasts its nodes.
#[derive(Clone)]
struct Site {
    clock: Arc<Shifted>,
    store: Option<MemoryStore>,
    /// The task and the key of each attempt.
    attempts: Arc<Mutex<Vec<(String, String)>>>,
}

impl Task for Site {
    const KIND: &'static str = "export";
    type Args = Does;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, does: &Does, (): &mut ()) -> Result<Step<()>> {
        self.attempts.lock().unwrap().push((cx.name().into(), cx.effect_key("charge", 7)));
        match does {
            Does::Steps => Ok(Step::Wait(Duration::from_millis(20))),
            Does::Postpones => Err(Error::retry_after_because(Duration::ZERO, "429")),
            Does::FailsAtOnce => Err(Error::retry("no")),
            Does::WaitsForChild => {
                cx.wait(&cx.child::<Self>("child", Does::Steps).await?).await.map(Step::Done)
            }
        }
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(u32::MAX).delays(Duration::ZERO, Duration::ZERO)
    }

    fn run_timeout(&self) -> Option<Duration> {
        Some(HOUR)
    }
}

impl Site {
    fn new(has_store: bool) -> Self {
        log();
        let clock = Arc::new(Shifted::default());
        let store = has_store.then(|| MemoryStore::with_clock(clock.clone()));
        Self { clock, store, attempts: Arc::default() }
    }

    async fn node(&self, id: &str, seed: Option<&Node>) -> Node {
        let seeds = seed.map_or(Seeds::None, |seed| seed.address().into());
        let node = builder(id, seeds, Arc::default()).clock(self.clock.clone()).task(self.clone());
        let node = match &self.store {
            Some(store) => node.store(store.clone()),
            None => node.queue(),
        };
        let node = node.start().await.unwrap();
        for node in seed.into_iter().chain([&node]) {
            timeout(SOON, node.wait_for(1 + usize::from(seed.is_some()))).await.unwrap().unwrap();
        }
        node
    }

    fn two_hours_pass(&self) {
        self.clock.0.fetch_add(2, Ordering::Relaxed);
    }

    /// The keys of the attempts of all tasks whose names end with `name`.
    fn keys(&self, name: &str) -> Vec<String> {
        let attempts = self.attempts.lock().unwrap();
        attempts.iter().filter(|(of, _)| of.ends_with(name)).map(|(_, key)| key.clone()).collect()
    }

    async fn makes_attempts(&self, name: &str, more: usize) {
        let before = self.keys(name).len();
        until(&format!("{name} runs"), || self.keys(name).len() >= before + more).await;
    }

    fn distinct_keys(&self, name: &str) -> usize {
        BTreeSet::from_iter(self.keys(name)).len()
    }
}

#[tokio::test(start_paused = true)]
async fn run_that_times_out_while_stopped_fails_once_and_frees_its_slot() {
    for does in [Does::Steps, Does::Postpones] {
        let site = Site::new(true);
        let node = site.node("a", None).await;
        for name in ["export", "next"] {
            let how = Enqueue::default().limit("customer", 1).unwrap();
            node.enqueue::<Site>(name, does, how).await.unwrap();
        }
        site.makes_attempts("export", 2).await;
        node.leave().await.unwrap();
        site.two_hours_pass();
        let node = site.node("b", None).await;
        until_reason(&node, "export", "run_timed_out").await;
        // It has waited for longer than its own limit.
        site.makes_attempts("next", 2).await;
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn run_timeout_of_a_delayed_task_counts_from_its_start_through_a_handover() {
    for has_store in [true, false] {
        let site = Site::new(has_store);
        let a = site.node("a", None).await;
        let how = Enqueue::default().at(SystemTime::now() + HOUR * 3 / 2);
        a.enqueue::<Site>("export", Does::Postpones, how).await.unwrap();
        site.two_hours_pass();
        let why = until_reason(&a, "export", "retry_after").await.why;
        assert!(why.text.contains("429; next try in") && !why.needs_you, "{why:?}");
        site.two_hours_pass();
        let b = site.node("b", Some(&a)).await;
        a.leave().await.unwrap();
        until_reason(&b, "export", "run_timed_out").await;
        b.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn retried_run_keeps_its_key_and_no_limit_through_a_restart_and_rerun_has_a_new_key() {
    let site = Site::new(true);
    let a = site.node("a", None).await;
    a.enqueue::<Site>("export", Does::Postpones, Enqueue::default()).await.unwrap();
    site.makes_attempts("export", 2).await;
    a.leave().await.unwrap();
    site.two_hours_pass();
    let b = site.node("b", None).await;
    until_reason(&b, "export", "run_timed_out").await;
    b.task("export").retry().await.unwrap();
    site.makes_attempts("export", 2).await;
    b.leave().await.unwrap();
    let c = site.node("c", None).await;
    site.makes_attempts("export", 2).await;
    assert_eq!(site.distinct_keys("export"), 1);

    c.task("export").cancel().await.unwrap();
    until_reason(&c, "export", "cancelled").await;
    c.enqueue::<Site>("export", Does::Steps, Enqueue::default().again()).await.unwrap();
    until("the next run has another key", || site.distinct_keys("export") == 2).await;
    c.close().await;
}

#[tokio::test(start_paused = true)]
async fn retry_right_after_run_resumes_a_failed_run_that_only_the_store_knows() {
    let site = Site::new(true);
    let a = site.node("a", None).await;
    a.run::<Site>("export", Does::Steps).await.unwrap();
    site.makes_attempts("export", 2).await;
    a.leave().await.unwrap();
    site.two_hours_pass();
    let b = site.node("b", None).await;
    until_reason(&b, "export", "run_timed_out").await;
    b.leave().await.unwrap();
    let c = site.node("c", None).await;
    c.run::<Site>("export", Does::Steps).await.unwrap().retry().await.unwrap();
    site.makes_attempts("export", 2).await;
    c.close().await;
}

#[tokio::test(start_paused = true)]
async fn parent_and_child_keep_their_keys_through_a_handover_a_crash_and_a_restart() {
    for has_store in [true, false] {
        let site = Site::new(has_store);
        let a = site.node("a", None).await;
        a.enqueue::<Site>("parent", Does::WaitsForChild, Enqueue::default()).await.unwrap();
        site.makes_attempts("child", 2).await;
        let replays = async |before: usize| {
            until("the parent replays", || site.keys("parent").len() > before).await;
            site.makes_attempts("child", 5).await;
        };
        let (b, before) = (site.node("b", Some(&a)).await, site.keys("parent").len());
        a.leave().await.unwrap();
        replays(before).await;

        let mut c = site.node("c", Some(&b)).await;
        let is_copied = |task: &Entry| task.replicas.contains(&c.session().node);
        until("c has copies", || c.list("parent").iter().filter(|it| is_copied(it)).count() == 2)
            .await;
        let before = site.keys("parent").len();
        b.close().await;
        replays(before).await;
        if has_store {
            let before = site.keys("parent").len();
            c.leave().await.unwrap();
            c = site.node("d", None).await;
            replays(before).await;
        }
        let keys = ["parent", "child", ""].map(|name| site.distinct_keys(name));
        assert_eq!(keys, [1, 1, 2]);
        c.close().await;
    }
}

/// The invariant of `store::pace` would end the node's writes, and the second task would not start.
#[tokio::test(start_paused = true)]
async fn retry_without_delay_does_not_flood_the_store() {
    let site = Site::new(true);
    let a = site.node("a", None).await;
    a.run::<Site>("failing", Does::FailsAtOnce).await.unwrap();
    site.makes_attempts("failing", 120).await;
    a.run::<Site>("next", Does::Steps).await.unwrap();
    site.makes_attempts("next", 1).await;
    a.close().await;
}

#[tokio::test(start_paused = true)]
async fn retry_restarts_the_time_limit_after_a_failover_has_lost_the_timeout() {
    let site = Site::new(true);
    let store = site.store.clone().unwrap();
    let a = site.node("a", None).await;
    a.enqueue::<Site>("export", Does::Steps, Enqueue::default()).await.unwrap();
    site.makes_attempts("export", 2).await;
    a.leave().await.unwrap();
    site.two_hours_pass();
    let standby = store.standby();
    let b = site.node("b", None).await;
    until_reason(&b, "export", "run_timed_out").await;
    store.fail_over(&standby);
    sleep(Duration::from_secs(20)).await;
    b.close().await;

    let c = site.node("c", None).await;
    until_reason(&c, "export", "run_timed_out").await;
    c.task("export").retry().await.unwrap();
    site.makes_attempts("export", 2).await;
    c.close().await;
}
