//! What a flow has done, with a store, with the nodes' queue and with neither.

use futures_util::FutureExt;
use serde_json::json;

use super::inspecting::eventually;
use super::*;
use crate::Retry;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx};
use crate::inspect::{Timeline, TimelineEntry, TimelineKind};
use crate::store::{Enqueue, MemoryStore};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const APPROVED: crate::task::signals::Signal<String> =
    crate::task::signals::Signal::new("approved");

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Plot {
    Approval,
    FailsOnce,
    Long,
    Declined,
    Undone,
    SlowFirst,
    SlowSecond,
}

#[derive(Clone, Default)]
struct Order {
    is_fixed: Arc<AtomicBool>,
}

impl Flow for Order {
    const KIND: &'static str = "order";
    type Args = Plot;
    type Output = ();

    fn retention(&self) -> Option<Duration> {
        Some(SECOND * 200)
    }

    fn is_final(&self, error: &Error) -> bool {
        error.to_string() == "sold out"
    }

    async fn run(&self, f: &mut FlowCx, plot: &Plot) -> Result<()> {
        if matches!(plot, Plot::SlowFirst) {
            f.step("pack", |_| sleep(HOUR).map(Ok)).await?;
        }
        let login = f.step("login", async |s| match s.attempt() {
            1 => Err(Error::retry("busy")),
            _ => Ok("secret token".to_owned()),
        });
        login.await?;
        match plot {
            Plot::Approval => {
                f.signal("early", APPROVED).within(SECOND).or_none().await?;
                f.signal("approval", APPROVED).within(HOUR).await?;
            }
            Plot::FailsOnce => {
                let charge =
                    f.step("charge", async |_| match self.is_fixed.load(Ordering::Relaxed) {
                        true => Ok(()),
                        false => Err(Error::retry("no funds")),
                    });
                charge.retry(Retry::default().attempts(2)).await?;
            }
            Plot::Long => {
                for n in 1..100 {
                    let page = f.step(n.to_string(), async |_| match n {
                        50 => Err(Error::fatal("torn")),
                        _ => Ok("x".repeat(1000)),
                    });
                    page.cheap().await.ok();
                }
            }
            Plot::SlowFirst => {}
            Plot::SlowSecond => f.step("pack", |_| sleep(HOUR).map(Ok)).await?,
            Plot::Declined => return Err(Error::fatal("declined")),
            Plot::Undone => {
                f.join(|f| {
                    let slow =
                        f.step("flight", |_| sleep(SECOND).map(Ok)).undo(async |_, _| Ok(()));
                    (slow, f.step("hotel", async |_| Ok(())).undo(async |_, _| Ok(())))
                })
                .await?;
                return Err(Error::fatal("sold out"));
            }
        }
        Ok(())
    }
}

enum Keeps {
    Store(MemoryStore),
    Queue,
    Nothing,
}

struct Cluster {
    keeps: Keeps,
    order: Order,
    nodes: Vec<Node>,
    started: usize,
    /// With fewer than 20, each end is retired at once.
    max_names: usize,
}

impl Cluster {
    async fn each(test: impl AsyncFn(&mut Self)) {
        let store = Keeps::Store(MemoryStore::with_clock(Arc::new(TokioClock)));
        for (keeps, max_names) in [(store, 1000), (Keeps::Queue, 1000), (Keeps::Nothing, 19)] {
            println!("with a store: {}, max_names: {max_names}", matches!(keeps, Keeps::Store(_)));
            let (order, nodes) = Default::default();
            let mut cluster = Self { keeps, order, nodes, started: 0, max_names };
            cluster.add().await;
            cluster.add().await;
            Box::pin(test(&mut cluster)).await;
            for node in cluster.nodes {
                node.close().await;
            }
        }
    }

    async fn add(&mut self) {
        self.started += 1;
        let node =
            builder(&format!("n{}", self.started), seeds_of(self.nodes.last()), Arc::default());
        let mut timing = timing();
        timing.gossip_interval *= 3;
        let node = node.task(self.order.clone()).timing(timing).max_names(self.max_names);
        let node = match &self.keeps {
            Keeps::Store(store) => node.store(store.clone()),
            Keeps::Queue => node.queue(),
            Keeps::Nothing => node,
        };
        self.nodes.push(ready(node).await);
        sleep(SECOND).await;
    }

    /// Replaces all nodes: one leaves, and one crashes.
    async fn replace(&mut self) {
        for crashes in [false, true] {
            self.add().await;
            let old = self.nodes.remove(0);
            if crashes {
                old.close().await;
            } else {
                old.drain().await;
                old.leave().await.unwrap();
            }
            sleep(SECOND * 10).await;
        }
    }

    async fn start(&self, name: &str, plot: Plot) {
        let node = &self.nodes[0];
        match self.keeps {
            Keeps::Nothing => drop(node.run::<Order>(name, plot).await.unwrap()),
            _ => drop(node.enqueue::<Order>(name, plot, Enqueue::default()).await.unwrap()),
        }
    }

    fn task(&self, name: &str) -> AnyTask {
        self.nodes[0].task(name)
    }

    /// Waits until every node shows these lines.
    async fn shows(&self, name: &str, expected: &[&str]) {
        for node in &self.nodes {
            let read = async || lines(&timeline(node, name).await.unwrap_or_default());
            eventually(read, |lines| lines == expected).await;
        }
    }
}

async fn timeline(node: &Node, name: &str) -> Option<Timeline> {
    node.task(name).info().await.ok()?.timeline.map(|it| *it)
}

fn lines(timeline: &Timeline) -> Vec<String> {
    let line = |it: &TimelineEntry| match it.kind {
        TimelineKind::Command => it.name.clone(),
        kind => {
            let detail = it.error.iter().chain(&it.signal).map(|it| format!(" ({it})"));
            let detail = String::from_iter(detail);
            format!("{kind:?} {}: {:?} x{}{detail}", it.name, it.outcome, it.attempts)
        }
    };
    timeline.entries.iter().map(line).collect()
}

const LOGIN: &str = "Step login: Done x2 (busy)";
const EARLY: &str = "Signal early: Expired x1";

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn ended_flows_keep_their_steps_commands_and_results_for_the_retention() {
    Cluster::each(async |it| {
        for name in ["finished", "cancelled", "paused"] {
            it.start(name, Plot::Approval).await;
            it.shows(name, &[LOGIN, EARLY, "Signal approval: Open x1"]).await;
        }
        // With a store, they leave their nodes meanwhile.
        sleep(SECOND * 5).await;
        for name in ["finished", "paused"] {
            it.task(name).pause().await.unwrap();
            it.shows(name, &[LOGIN, EARLY, "Signal approval: Open x1", "pause"]).await;
        }
        sleep(SECOND * 2).await;
        it.task("finished").resume().await.unwrap();
        it.task("finished").signal("approved", "secret value", None).await.unwrap();
        it.task("cancelled").cancel().await.unwrap();
        it.task("paused").cancel().await.unwrap();

        for is_replaced in [false, true] {
            if is_replaced {
                it.replace().await;
            }
            let read = "Signal approval: Done x1 (approved)";
            let cut = "Signal approval: Interrupted x1";
            it.shows("finished", &[LOGIN, EARLY, read, "pause", "resume"]).await;
            it.shows("cancelled", &[LOGIN, EARLY, cut, "cancel"]).await;
            it.shows("paused", &[LOGIN, EARLY, cut, "pause", "cancel"]).await;
            for (node, name) in it
                .nodes
                .iter()
                .flat_map(|node| ["finished", "cancelled", "paused"].map(|name| (node, name)))
            {
                let info = node.task(name).info().await.unwrap();
                assert!(!format!("{info:?}").contains("secret"), "{info:?}");
                let steps = info.activity.unwrap().steps;
                assert!(steps.len() == 3 && steps.iter().all(|step| !step.failed), "{steps:?}");
                let results = node.task(name).data().await.unwrap().state.unwrap();
                assert_eq!(results["login"], json!("secret token"), "{name}");
                assert_eq!(results["approval"] == json!("secret value"), name == "finished");
            }
        }
        if !matches!(it.keeps, Keeps::Store(_)) {
            sleep(SECOND * 200).await;
            assert_eq!(timeline(&it.nodes[0], "finished").await, None);
            assert_eq!(it.task("finished").data().await.ok().and_then(|it| it.state), None);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_cancel_shows_the_step_that_it_interrupts() {
    Cluster::each(async |it| {
        for (name, plot, before) in
            [("first", Plot::SlowFirst, vec![]), ("second", Plot::SlowSecond, vec![LOGIN])]
        {
            let (mut open, mut cut) = (before.clone(), before);
            open.push("Step pack: Open x1");
            cut.extend(["Step pack: Interrupted x1", "cancel"]);
            it.start(name, plot).await;
            it.shows(name, &open).await;
            it.task(name).cancel().await.unwrap();
            it.shows(name, &cut).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_keeps_the_failure_before_it() {
    Cluster::each(async |it| {
        let failed = "Step charge: Failed x2 (gave up after attempt 2: no funds)";
        it.start("t", Plot::FailsOnce).await;
        let mut expected = vec![LOGIN, failed];
        for next in [failed, "Step charge: Done x1"] {
            it.shows("t", &expected).await;
            sleep(SECOND * 5).await;
            it.order.is_fixed.store(next != failed, Ordering::Relaxed);
            it.task("t").retry().await.unwrap();
            expected.extend(["retry", next]);
        }
        it.shows("t", &expected).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_error_of_the_function_comes_before_the_undos_that_it_causes() {
    Cluster::each(async |it| {
        it.start("declined", Plot::Declined).await;
        it.start("undone", Plot::Undone).await;
        sleep(SECOND * 5).await;
        it.replace().await;
        it.shows("declined", &[LOGIN, "Error run: Failed x0 (declined)"]).await;
        let done = ["Step flight: Done x1", "Step hotel: Done x1"];
        let undone = ["Undo hotel: Done x1", "Undo flight: Done x1"];
        let expected = [&[LOGIN][..], &done, &["Error run: Failed x0 (sold out)"], &undone];
        it.shows("undone", &expected.concat()).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_long_record_says_what_it_leaves_out() {
    Cluster::each(async |it| {
        it.start("t", Plot::Long).await;
        sleep(SECOND * 10).await;
        let timeline = timeline(&it.nodes[1], "t").await.unwrap();
        let gaps = timeline.entries.iter().filter(|entry| entry.left_out_before > 0);
        let gaps = Vec::from_iter(gaps.map(|entry| (entry.name.as_str(), entry.left_out_before)));
        assert_eq!((gaps, timeline.steps_left_out), (vec![("50", 42), ("68", 17)], 59));
        assert_eq!(timeline.entries[8].error.as_deref(), Some("torn"));

        let results = it.task("t").data().await.unwrap().state.unwrap();
        let results = results.as_object().unwrap();
        assert!(["login", "1", "99"].iter().all(|name| results.contains_key(*name)));
        assert_eq!(
            results["~omitted"],
            format!("results that were not kept: {}", 100 - results.len())
        );
    })
    .await;
}

#[cfg(feature = "redb")]
#[tokio::test(start_paused = true)]
async fn a_record_survives_a_restart_from_the_data_directory() {
    for max_names in [1000, 19] {
        let directory = tempfile::tempdir().unwrap();
        let start = || {
            let node = builder("a", Seeds::None, Arc::default()).max_names(max_names);
            ready(node.task(Order { is_fixed: Arc::new(true.into()) }).data_dir(directory.path()))
        };
        let node = start().await;
        node.run::<Order>("t", Plot::FailsOnce).await.unwrap().output().await.unwrap();
        sleep(SECOND * 5).await;
        node.close().await;
        let node = start().await;
        let read = async || lines(&timeline(&node, "t").await.unwrap_or_default());
        eventually(read, |lines| lines == &[LOGIN, "Step charge: Done x1"]).await;
        node.close().await;
    }
}
