//! Tasks that always run (Rule 49), in clusters without a store, with data directories, and with a store.

mod builds;
mod ends;
mod quiet;
mod spread;

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::*;
use crate::error::{Error, Result};
use crate::store::MemoryStore;
use crate::task::{RegisterError, Retry};

const MINUTE: Duration = Duration::from_secs(60);

/// The consumers' reads, and the behaviour of their feed.
#[derive(Default)]
struct World {
    /// For each consumer: the offset, the arguments and the node of each read.
    reads: BTreeMap<String, Vec<(u64, String, String)>>,
    is_away: bool,
    is_error_fatal: bool,
    broken_node: Option<String>,
    last_offset: Option<u64>,
}

struct Feed(Arc<Mutex<World>>);

#[derive(Default, Serialize, Deserialize)]
struct Position {
    offset: u64,
    #[serde(default)]
    padding: String,
}

impl Task for Feed {
    const KIND: &'static str = "feed";
    type Args = String;
    type State = Position;
    type Output = u64;

    fn retry(&self) -> Retry {
        Retry::default().attempts(4).delays(Duration::from_millis(100), Duration::from_secs(12))
    }

    fn retention(&self) -> Option<Duration> {
        Some(MINUTE)
    }

    async fn step(&self, cx: &mut Cx, args: &String, at: &mut Position) -> Result<Step<u64>> {
        sleep(Duration::from_millis(500)).await;
        let node = cx.fence().session.split('/').next().unwrap_or_default().to_owned();
        let mut world = self.0.lock().unwrap();
        if world.is_away || world.broken_node.as_ref() == Some(&node) {
            let error = if world.is_error_fatal { Error::fatal } else { Error::retry };
            return Err(error("the feed is away"));
        }
        world.reads.entry(cx.name().to_owned()).or_default().push((at.offset, args.clone(), node));
        at.offset += 1;
        if args == "large" {
            at.padding = "x".repeat(20 << 10);
        }
        Ok(if world.last_offset == Some(at.offset) { Step::Done(at.offset) } else { Step::More })
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Keeps {
    Memory,
    #[cfg(feature = "redb")]
    Disk,
    Store,
}

/// A build: the names that it declares with these arguments, or none if it only registers the kind.
#[derive(Clone)]
struct Build {
    revision: &'static str,
    names: Option<Vec<String>>,
}

fn declaring(revision: &'static str, count: usize) -> Build {
    Build { revision, names: Some((0..count).map(feed).collect()) }
}

const fn plain(revision: &'static str) -> Build {
    Build { revision, names: None }
}

fn feed(number: usize) -> String {
    format!("feed/{number}")
}

struct Cluster {
    keeps: Keeps,
    world: Arc<Mutex<World>>,
    store: MemoryStore,
    #[cfg_attr(not(feature = "redb"), expect(dead_code))]
    disks: tempfile::TempDir,
    nodes: Vec<Node>,
    started: usize,
}

impl Cluster {
    async fn new(keeps: Keeps, build: &Build, size: usize) -> Self {
        println!("a cluster that keeps its states in: {keeps:?}");
        let mut cluster = Self {
            keeps,
            world: Arc::default(),
            store: MemoryStore::with_clock(Arc::new(TokioClock)),
            disks: tempfile::tempdir().unwrap(),
            nodes: Vec::new(),
            started: 0,
        };
        for _ in 0..size {
            cluster.add(build).await;
        }
        cluster
    }

    async fn add(&mut self, build: &Build) -> Node {
        self.started += 1;
        self.start_as(&format!("n{}", self.started), build).await
    }

    async fn start_as(&mut self, id: &str, build: &Build) -> Node {
        let node = builder(id, seeds_of(self.nodes.first()), Arc::default());
        let (node, task) = (node.revision(build.revision), Feed(Arc::clone(&self.world)));
        let node = match &build.names {
            Some(names) => node.declare(task, names.iter().map(|it| (it, build.revision.into()))),
            None => node.task(task),
        };
        let node = ready(match self.keeps {
            Keeps::Memory => node,
            #[cfg(feature = "redb")]
            Keeps::Disk => node.data_dir(self.disks.path().join(id)),
            Keeps::Store => node.store(self.store.clone()),
        })
        .await;
        self.nodes.push(node.clone());
        node
    }

    /// Stops the oldest node. Returns the number of tasks that it has moved.
    async fn stop_oldest(&mut self) -> usize {
        let node = self.nodes.remove(0);
        let report = node.drain().await;
        assert!(report.is_clean(), "{report:?}");
        node.leave().await.unwrap();
        report.moved
    }

    /// A rolling deploy that starts each new node first. Returns the number of tasks that the drains have moved.
    async fn deploy(&mut self, build: &Build) -> usize {
        let mut moved = 0;
        for _ in 0..self.nodes.len() {
            self.add(build).await;
            sleep(Duration::from_secs(8)).await;
            moved += self.stop_oldest().await;
        }
        moved
    }

    /// Replaces the only node, which has a disk or a store.
    #[cfg(feature = "redb")]
    async fn restart(&mut self, build: &Build) -> Node {
        self.stop_oldest().await;
        self.start_as("n1", build).await
    }

    fn node(&self) -> &Node {
        self.nodes.last().unwrap()
    }

    fn world(&self) -> std::sync::MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }

    fn reads(&self, name: &str) -> Vec<(u64, String, String)> {
        self.world().reads.get(name).cloned().unwrap_or_default()
    }

    /// Waits for two more reads, and returns the arguments of the last.
    async fn continues(&self, name: &str) -> String {
        let before = self.reads(name).len();
        until(&format!("{name} reads"), || self.reads(name).len() >= before + 2).await;
        self.reads(name).pop().unwrap().1
    }

    async fn assert_stopped(&self, name: &str, time: Duration) {
        sleep(Duration::from_secs(2)).await;
        let before = self.reads(name).len();
        sleep(time).await;
        assert_eq!(self.reads(name).len(), before, "{name} still runs");
    }

    fn assert_each_offset_once(&self) {
        for (name, reads) in &self.world().reads {
            let is_next = |(at, (offset, ..)): (usize, &(u64, _, _))| *offset == at as u64;
            assert!(reads.iter().enumerate().all(is_next), "{name}: {reads:?}");
        }
    }

    /// The numbers of running consumers on the nodes, in ascending order.
    fn counts(&self) -> Vec<usize> {
        let running = (0..64).filter_map(|number| self.node().whereis(&feed(number)));
        let running: Vec<Entry> = running.filter(|it| it.state == TaskState::Running).collect();
        let count = |node: &Node| running.iter().filter(|it| it.session == *node.session()).count();
        let mut counts: Vec<usize> = self.nodes.iter().map(count).collect();
        counts.sort_unstable();
        counts
    }

    async fn until_counts(&self, expected: &[usize]) {
        let is_even = async {
            while self.counts() != expected {
                sleep(Duration::from_millis(100)).await;
            }
        };
        let _ = timeout(MINUTE, is_even).await;
        assert_eq!(self.counts(), expected);
    }

    async fn reasons_for_operator(&self) -> Vec<String> {
        let troubles = self.node().overview().await.unwrap().troubles;
        troubles.into_iter().map(|trouble| trouble.why.reason).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_any_length_costs_no_offset() {
    for keeps in [Keeps::Memory, Keeps::Store] {
        let cluster = Cluster::new(keeps, &declaring("r1", 1), 1).await;
        for is_error_fatal in [false, true] {
            cluster.continues("feed/0").await;
            cluster.world().is_error_fatal = is_error_fatal;
            cluster.world().is_away = true;
            sleep(Duration::from_secs(4)).await;
            assert_eq!(cluster.reasons_for_operator().await, ["failing"]);
            sleep(MINUTE).await;
            assert_eq!(cluster.reasons_for_operator().await, ["failing"]);
            cluster.world().is_away = false;
            cluster.continues("feed/0").await;
            assert_eq!(cluster.reasons_for_operator().await, [""; 0]);
        }
        cluster.assert_each_offset_once();
    }
}

#[tokio::test(start_paused = true)]
async fn a_declaration_that_cannot_work_fails_the_start_and_names_the_task() {
    let long = "x".repeat(5000);
    let many = (0..2049).map(|number| (feed(number), String::new())).collect();
    let task = |name: &str, args: &str| (name.to_owned(), args.to_owned());
    for (names, expected) in [
        (
            vec![task("a", ""), task("a", "")],
            "\"a\" cannot be declared: the name is declared twice",
        ),
        (vec![task("", "")], "\"\" cannot be declared"),
        (vec![task("b", &long)], "\"b\" cannot be declared"),
        (many, "at most 2048"),
    ] {
        let node = builder("a", Seeds::None, Arc::default()).declare(Feed(Arc::default()), names);
        let error = node.start().await.unwrap_err();
        assert!(matches!(error, StartError::Task(RegisterError::Declaration { .. })), "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_most_declared_tasks_start_and_are_spread() {
    let build = declaring("r1", 2048);
    let cluster = Cluster::new(Keeps::Memory, &build, 2).await;
    let own = |node: &Node| {
        let entries = (0..2048).filter_map(|number| node.whereis(&feed(number)));
        entries.filter(|it| it.state == TaskState::Running && it.session == *node.session()).count()
    };
    for _ in 0..120 {
        if cluster.nodes.iter().all(|node| own(node) == 1024) {
            return cluster.assert_each_offset_once();
        }
        sleep(Duration::from_secs(1)).await;
    }
    panic!("{:?}", Vec::from_iter(cluster.nodes.iter().map(own)));
}
