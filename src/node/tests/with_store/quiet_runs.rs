//! Jobs that stay out of gossip, seen from a node that does not run them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures_util::{FutureExt, StreamExt};

use super::connection::Connection;
use super::*;
use crate::inspect::TaskQuery;
use crate::registry::TaskEvent;
use crate::rules::machine::QUIET_PERIOD;

const MS: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Does {
    Work { ms: u32 },
    Answer,
    Emit,
    Save,
    Fail,
}

/// Each step's task and node.
type Starts = Arc<Mutex<Vec<(String, String)>>>;

struct Job {
    node: String,
    starts: Starts,
}

impl Task for Job {
    const KIND: &'static str = "job";
    type Args = Does;
    type State = bool;
    type Output = u32;

    async fn step(&self, cx: &mut Cx, does: &Does, is_saved: &mut bool) -> Result<Step<u32>> {
        self.starts.lock().unwrap().push((cx.name().to_owned(), self.node.clone()));
        match does {
            Does::Work { ms } => {
                cx.progress(1, 2);
                sleep(MS * *ms).await;
                return Ok(Step::Done(*ms));
            }
            Does::Answer => drop(cx.receive::<()>().await),
            Does::Emit => _ = cx.emit(&1)?,
            Does::Save if !*is_saved => {
                *is_saved = true;
                cx.checkpoint_now();
                return Ok(Step::More);
            }
            Does::Save => {}
            Does::Fail => return Err(Error::fatal("a bug")),
        }
        std::future::pending().await
    }
}

fn keyed(max: u32) -> Enqueue {
    Enqueue::default().limit("key", max).unwrap()
}

struct Plant {
    web: Node,
    workers: Vec<Node>,
    connection: Connection,
    /// The connection of each worker, by its id.
    connections: BTreeMap<String, Connection>,
    starts: Starts,
}

impl Plant {
    /// Returns between two regular beats, when every worker is busy.
    async fn new(workers: usize) -> Self {
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        let web = ready(builder("web", Seeds::None, Arc::default()).store(store.clone())).await;
        let mut connection = Connection::to(&store);
        connection.poll_delay = MS;
        let (connections, starts) = Default::default();
        let mut plant = Self { web, workers: Vec::new(), connection, connections, starts };
        for number in 0..workers {
            let job = Job { node: format!("w{number}"), starts: plant.starts.clone() };
            let node = builder(&job.node, seeds_of(Some(&plant.web)), Arc::default());
            let connection = plant.connection.another();
            plant.connections.insert(job.node.clone(), connection.clone());
            plant.workers.push(ready(node.max_running(100).store(connection).task(job)).await);
        }
        sleep(MS * 2200).await;
        plant.show_short_jobs("warm").await;
        plant
    }

    async fn show_short_jobs(&self, prefix: &str) {
        self.finish(prefix, self.workers.len() * 50).await;
    }

    async fn enqueue(&self, name: &str, does: Does) -> Handle<Job> {
        self.web.enqueue::<Job>(name, does, Enqueue::default()).await.unwrap()
    }

    async fn finish(&self, prefix: &str, count: usize) {
        let job = async |n| {
            self.enqueue(&format!("{prefix}/{n}"), Does::Work { ms: 1 }).await.output().await
        };
        futures_util::future::try_join_all((0..count).map(job)).await.unwrap();
    }

    /// Returns shortly after the first step has begun.
    async fn start(&self, name: &str, does: Does) -> Handle<Job> {
        let handle = self.enqueue(name, does).await;
        sleep(MS * 30).await;
        assert!(!self.nodes_of(name).is_empty(), "{name} has not started");
        handle
    }

    async fn start_quietly(&self, name: &str, ms: u32) -> Handle<Job> {
        let handle = self.start(name, Does::Work { ms }).await;
        assert_eq!(self.web.whereis(name), None);
        handle
    }

    fn nodes_of(&self, name: &str) -> Vec<String> {
        self.starts
            .lock()
            .unwrap()
            .iter()
            .filter(|it| it.0 == name)
            .map(|it| it.1.clone())
            .collect()
    }

    async fn enqueue_all(
        &self,
        prefix: &str,
        count: usize,
        ms: u32,
        how: &Enqueue,
    ) -> Vec<Handle<Job>> {
        let job =
            |n| self.web.enqueue::<Job>(format!("{prefix}/{n}"), Does::Work { ms }, how.clone());
        futures_util::future::try_join_all((0..count).map(job)).await.unwrap()
    }

    /// The steps that have begun, by node.
    fn steps_of(&self, prefix: &str) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for (_, node) in self.starts.lock().unwrap().iter().filter(|it| it.0.starts_with(prefix)) {
            *counts.entry(node.clone()).or_default() += 1;
        }
        counts
    }

    /// The tasks on the first screen that have not finished.
    async fn count_open(&self) -> usize {
        let tasks = self.web.overview().await.unwrap().tasks.into_iter();
        tasks.filter(|(state, _)| state != "finished").map(|(_, count)| count).sum()
    }

    fn worker(&self, id: &str) -> &Node {
        self.workers.iter().find(|it| it.session().node.as_str() == id).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn peer_gets_the_output_and_both_events_of_a_run_that_was_never_in_gossip() {
    let plant = Plant::new(2).await;
    let watches: Vec<_> =
        plant.workers.iter().chain([&plant.web]).map(|it| it.watch("t")).collect();
    let handle = plant.start_quietly("t", 50).await;
    assert_eq!(timeout(MS * 60, handle.output()).await.unwrap().unwrap(), 50);
    assert_eq!(plant.web.list("t")[0].state, TaskState::Finished);
    sleep(MS * 3000).await;
    for mut watch in watches {
        let events = Vec::from_iter(std::iter::from_fn(|| watch.next().now_or_never()?));
        let [
            TaskEvent::Started { node, .. },
            TaskEvent::Finished { state: TaskState::Finished, .. },
        ] = &events[..]
        else {
            panic!("{events:?}")
        };
        assert_eq!(plant.nodes_of("t"), [node.as_str()]);
    }
}

#[tokio::test(start_paused = true)]
async fn run_enters_gossip_after_5_s_or_when_it_does_more_than_work() {
    let plant = Plant::new(1).await;
    plant.start_quietly("long", 60_000).await;
    for does in [Does::Answer, Does::Emit, Does::Save, Does::Fail] {
        for how in [Enqueue::default(), keyed(9)] {
            let name = format!("{does:?}/{}", how.limit.is_some());
            plant.web.enqueue::<Job>(&name, does, how).await.unwrap();
            sleep(MS * 50).await;
            assert!(plant.web.whereis(&name).is_some(), "{name}");
        }
    }
    sleep(MS * 4400).await;
    assert_eq!(plant.web.whereis("long"), None);
    sleep(MS * 200).await;
    assert_eq!(plant.web.whereis("long").unwrap().state, TaskState::Running);
}

#[tokio::test(start_paused = true)]
async fn console_shows_quiet_runs() {
    let plant = Plant::new(1).await;
    plant.start_quietly("t/1", 60_000).await;
    assert_eq!(plant.web.task("t/1").info().await.unwrap().state, TaskState::Running);
    plant.start_quietly("t/2", 60_000).await;
    assert_eq!(plant.web.overview().await.unwrap().tasks["running"], 2);
    plant.start_quietly("t/3", 60_000).await;
    let query = TaskQuery { prefix: "t/".into(), ..TaskQuery::default() };
    assert_eq!(plant.web.tasks(&query).await.unwrap().total, 3);
}

#[tokio::test(start_paused = true)]
async fn cancel_and_drain_reach_a_quiet_run() {
    let plant = Plant::new(2).await;
    let cancelled = plant.start_quietly("cancelled", 600_000).await;
    cancelled.cancel().await.unwrap();
    assert!(matches!(cancelled.output().await, Err(OutputError::Cancelled)));
    let drained = plant.start_quietly("drained", 80).await;
    plant.worker(&plant.nodes_of("drained")[0]).drain().await;
    assert_eq!((drained.output().await.unwrap(), plant.nodes_of("drained").len()), (80, 1));
}

#[tokio::test(start_paused = true)]
async fn workers_keep_the_short_jobs_of_a_backlog_and_share_them() {
    let plant = Plant::new(3).await;
    plant.connection.claims.store(0, Ordering::Relaxed);
    plant.starts.lock().unwrap().clear();
    plant.finish("t", 900).await;
    let written = plant.connection.claims.load(Ordering::Relaxed);
    assert!(written < 45, "{written}");
    for worker in ["w0", "w1", "w2"] {
        let count = plant.starts.lock().unwrap().iter().filter(|it| it.1 == worker).count();
        assert!((200..400).contains(&count), "{worker}: {count}");
    }
}

#[tokio::test(start_paused = true)]
async fn poison_job_is_contained_although_no_peer_saw_its_first_crash() {
    // Only a poll's claim shows that crash, and a poll claims no run with a limit key.
    for (how, crashes) in [(Enqueue::default(), 3), (keyed(9), 4)] {
        let plant = Plant::new(5).await;
        plant.web.enqueue::<Job>("t", Does::Work { ms: 3_600_000 }, how).await.unwrap();
        sleep(MS * 30).await;
        assert_eq!(plant.web.whereis("t"), None);
        for crash in 0..crashes {
            let began = async {
                while plant.nodes_of("t").len() <= crash {
                    sleep(MS * 5).await;
                }
            };
            timeout(MS * 30_000, began).await.unwrap();
            plant.worker(&plant.nodes_of("t")[crash]).close().await;
        }
        until_reason(&plant.web, "t", "quarantined").await;
        assert_eq!(plant.nodes_of("t").len(), crashes);
    }
}

#[tokio::test(start_paused = true)]
async fn console_shows_the_quiet_runs_of_a_worker_that_has_crashed() {
    let plant = Plant::new(2).await;
    plant.enqueue_all("known", 10, 60_000, &Enqueue::default()).await;
    sleep(MS * 500 + QUIET_PERIOD).await;
    plant.show_short_jobs("again").await;
    plant.enqueue_all("t", 40, 60_000, &Enqueue::default()).await;
    sleep(MS * 300).await;
    assert_eq!(plant.web.list("t/"), []);
    plant.worker("w0").close().await;
    let query = TaskQuery { prefix: "t/".into(), ..TaskQuery::default() };
    for _ in 0..12 {
        sleep(MS * 210).await;
        assert_eq!(plant.count_open().await, 50);
        let page = plant.web.tasks(&query).await.unwrap();
        assert_eq!((page.total, page.tasks.len()), (40, 40));
    }
}

#[tokio::test(start_paused = true)]
async fn pausing_job_counts_once() {
    let plant = Plant::new(1).await;
    plant.start_quietly("t", 60_000).await.pause().await.unwrap();
    for _ in 0..3 {
        sleep(MS * 300).await;
        assert_eq!(plant.count_open().await, 1);
    }
    sleep(MS * 60_000).await;
    assert_eq!(plant.web.overview().await.unwrap().tasks["paused"], 1);
}

#[tokio::test(start_paused = true)]
async fn rerun_does_not_join_a_run_whose_end_only_the_store_knows() {
    let plant = Plant::new(1).await;
    plant.connection.answers_late.store(true, Ordering::Relaxed);
    assert_eq!(plant.start_quietly("t", 1).await.output().await.unwrap(), 1);
    let next = plant.web.rerun::<Job>("t", Does::Work { ms: 2 }).await.unwrap();
    assert_eq!(next.output().await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn long_jobs_among_short_ones_of_their_kind_are_spread() {
    let plant = Plant::new(3).await;
    let job = async |n| match n % 4 {
        0 => plant.enqueue(&format!("long/{n}"), Does::Work { ms: 60_000 }).await,
        _ => plant.enqueue(&format!("short/{n}"), Does::Work { ms: 1 }).await,
    };
    futures_util::future::join_all((0..480).map(job)).await;
    sleep(MS * 1000 + QUIET_PERIOD).await;
    for worker in ["w0", "w1", "w2"] {
        let count = plant.web.list("long/").iter().filter(|it| it.node.as_str() == worker).count();
        assert!((30..=50).contains(&count), "{worker}: {count}");
    }
}

#[tokio::test(start_paused = true)]
async fn few_long_jobs_are_spread_although_their_kind_was_short() {
    let plant = Plant::new(3).await;
    sleep(MS * 1000).await;
    let job = async |n| plant.enqueue(&format!("long/{n}"), Does::Work { ms: 60_000 }).await;
    futures_util::future::join_all((0..9).map(job)).await;
    sleep(MS * 1000 + QUIET_PERIOD).await;
    for worker in ["w0", "w1", "w2"] {
        let count = plant.web.list("long/").iter().filter(|it| it.node.as_str() == worker).count();
        assert!((2..=4).contains(&count), "{worker}: {count}");
    }
}

#[tokio::test(start_paused = true)]
async fn run_that_is_revealed_after_its_end_is_no_rival_of_the_next_run() {
    let plant = Plant::new(2).await;
    let mut watch = plant.web.watch("t");
    plant.connection.answers_late.store(true, Ordering::Relaxed);
    plant.start_quietly("t", 60).await;
    sleep(MS * 40).await;
    // The store has the end, and the other worker fetches the next run.
    let first = &plant.connections[&plant.nodes_of("t")[0]];
    first.set_broken(true);
    let again = Enqueue { again: true, ..Enqueue::default() };
    let next = plant.web.enqueue::<Job>("t", Does::Work { ms: 500 }, again).await.unwrap();
    sleep(MS * 10).await;
    first.set_broken(false);
    assert_eq!(timeout(MS * 1500, next.output()).await.unwrap().unwrap(), 500);
    sleep(MS * 2000).await;
    let nodes = plant.nodes_of("t");
    assert_eq!(nodes.len(), 2);
    assert_eq!(plant.web.whereis("t").unwrap().node.as_str(), nodes[1]);
    let events = Vec::from_iter(std::iter::from_fn(|| watch.next().now_or_never()?));
    assert!(!events.iter().any(|it| matches!(it, TaskEvent::Conflict { .. })), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn run_that_is_revealed_after_its_end_is_no_rival_of_a_rerun_in_a_large_cluster() {
    let plant = Plant::new(9).await;
    let mut watch = plant.web.watch("t");
    // Only in a stable cluster does a start ask just its witnesses. Some names have the quiet run's node among them.
    sleep(MS * 10_000).await;
    for name in ["t0", "t1", "t2", "t3", "t4", "t5"] {
        plant.show_short_jobs(&format!("before/{name}")).await;
        plant.connection.answers_late.store(true, Ordering::Relaxed);
        plant.start_quietly(name, 60).await;
        sleep(MS * 40).await;
        let next = plant.web.rerun::<Job>(name, Does::Work { ms: 500 }).await.unwrap();
        plant.connection.answers_late.store(false, Ordering::Relaxed);
        assert_eq!(timeout(MS * 1500, next.output()).await.unwrap().unwrap(), 500, "{name}");
        sleep(MS * 2000).await;
        assert_eq!(plant.nodes_of(name).len(), 2, "{name}");
    }
    let events = Vec::from_iter(std::iter::from_fn(|| watch.next().now_or_never()?));
    assert!(!events.iter().any(|it| matches!(it, TaskEvent::Conflict { .. })), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn watcher_gets_both_events_of_a_run_whose_node_crashed_just_after_its_end() {
    let plant = Plant::new(1).await;
    sleep(MS * 50).await;
    let mut watch = plant.web.watch("");
    plant.connection.answers_late.store(true, Ordering::Relaxed);
    plant.start_quietly("t", 1).await;
    plant.worker("w0").close().await;
    sleep(MS * 5000).await;
    let events = Vec::from_iter(std::iter::from_fn(|| watch.next().now_or_never()?));
    let starts = events.iter().filter(|it| matches!(it, TaskEvent::Started { .. }));
    assert_eq!(starts.count(), 1, "the tombstones of the other runs had arrived: {events:?}");
    let is_end = |it: &TaskEvent| matches!(it, TaskEvent::Finished { name, state: TaskState::Finished } if name.as_str() == "t");
    assert_eq!(events.iter().filter(|it| is_end(it)).count(), 1, "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn backlog_of_real_jobs_stays_out_of_gossip_and_within_its_limit() {
    for (ms, how, at_once) in [(200, Enqueue::default(), 200), (2000, keyed(60), 60)] {
        let plant = Plant::new(2).await;
        let jobs = plant.enqueue_all("t", at_once * 2, ms, &how).await;
        sleep(MS * (ms * 9 / 10)).await;
        assert!(plant.steps_of("t/").values().sum::<usize>() <= at_once);
        assert!(plant.steps_of("t/").values().all(|it| *it > at_once / 5));
        assert_eq!(plant.web.list("t/"), []);
        for job in jobs {
            assert_eq!(job.output().await.unwrap(), ms);
        }
        assert_eq!(plant.steps_of("t/").values().sum::<usize>(), at_once * 2);
    }
}

#[tokio::test(start_paused = true)]
async fn calm_cluster_announces_every_run_at_once() {
    let plant = Plant::new(2).await;
    sleep(MS * 9000).await;
    plant.enqueue_all("burst", 16, 60_000, &Enqueue::default()).await;
    sleep(MS * 1000).await;
    assert_eq!(plant.web.list("burst/").len(), 16);
    for n in 0..30 {
        let name = format!("steady/{n}");
        plant.start(&name, Does::Work { ms: 400 }).await;
        sleep(MS * 200).await;
        assert_eq!(plant.web.whereis(&name).unwrap().state, TaskState::Running);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_of_a_handle_find_a_quiet_run() {
    let plant = Plant::new(2).await;
    let handle = plant.start_quietly("progress", 60_000).await;
    assert_eq!(handle.progress().await.unwrap().done, 1);

    plant.start_quietly("joined", 60_000).await;
    let joining = plant.web.run::<Job>("joined", Does::Work { ms: 60_000 });
    timeout(MS * 50, joining).await.unwrap().unwrap();
    assert_eq!(plant.web.whereis("joined").unwrap().state, TaskState::Running);

    let handle = plant.start_quietly("paused", 60_000).await;
    handle.pause().await.unwrap();
    sleep(MS * 300).await;
    assert!(plant.web.whereis("paused").is_some());

    let handle = plant.start_quietly("states", 4000).await;
    let states = handle.state_changes().collect::<Vec<_>>().await;
    assert_eq!(states, [TaskState::Running, TaskState::Finished]);
}

#[tokio::test(start_paused = true)]
async fn listing_has_hundreds_of_quiet_runs() {
    let plant = Plant::new(2).await;
    plant.enqueue_all("t", 200, 60_000, &Enqueue::default()).await;
    sleep(MS * 600).await;
    assert_eq!(plant.web.list("t/"), []);
    let query = TaskQuery { prefix: "t/".into(), ..TaskQuery::default() };
    assert_eq!(plant.web.tasks(&query).await.unwrap().total, 200);
}

#[tokio::test(start_paused = true)]
async fn outage_of_the_store_reveals_quiet_runs() {
    let plant = Plant::new(1).await;
    plant.start_quietly("t", 60_000).await;
    plant.connections["w0"].set_broken(true);
    sleep(MS * 400).await;
    assert_eq!(plant.web.whereis("t").unwrap().state, TaskState::Running);
}

#[tokio::test(start_paused = true)]
async fn drain_repeats_no_quiet_job_and_a_crash_delays_them_by_seconds() {
    for (how, crashes) in [
        (Enqueue::default(), false),
        (keyed(99), false),
        (Enqueue::default(), true),
        (keyed(99), true),
    ] {
        let plant = Plant::new(2).await;
        let jobs = plant.enqueue_all("t", 40, 4000, &how).await;
        sleep(MS * 300).await;
        let on_first = plant.steps_of("t/")["w0"];
        assert_eq!(plant.web.list("t/"), []);
        if crashes {
            plant.worker("w0").close().await;
            sleep(MS * 2100).await;
            assert_eq!(plant.steps_of("t/")["w1"], 40);
        } else {
            assert_eq!(plant.worker("w0").drain().await.code(), 0);
        }
        for job in jobs {
            assert_eq!(job.output().await.unwrap(), 4000);
        }
        let repeated = plant.steps_of("t/").values().sum::<usize>() - 40;
        assert_eq!(repeated, if crashes { on_first } else { 0 });
    }
}
