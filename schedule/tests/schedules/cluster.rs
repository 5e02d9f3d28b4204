//! A schedule of every second, on real nodes.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use handover::clock::{Clock, SystemClock, Time};
use handover::controls::Target;
use handover::errors::RunError;
use handover::flow::{Flow, FlowCx};
use handover::store::MemoryStore;
use handover::{Classify, Cx, Node, Result, Step, Task, Timing};
use handover_schedule::jiff::Timestamp;
use handover_schedule::{Missed, Schedules, Times};
use tokio::time::{sleep, timeout};

/// Notes the second that each run is for.
#[derive(Clone, Default)]
struct Tick(Arc<Mutex<Vec<i64>>>);

impl Task for Tick {
    const KIND: &'static str = "tick";
    type Args = i64;
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, second: &i64, (): &mut ()) -> Result<Step<()>> {
        self.0.lock().unwrap().push(*second);
        Ok(Step::Done(()))
    }
}

impl Tick {
    async fn node(
        &self,
        id: &str,
        times: &Times,
        store: Option<&MemoryStore>,
        seed: Option<&Node>,
    ) -> Node {
        let schedules = Schedules::default()
            .add::<Self>("tick", times.clone(), |time| time.timestamp().as_second());
        self.node_with(id, schedules.unwrap(), store, seed).await
    }

    async fn node_with(
        &self,
        id: &str,
        schedules: Schedules,
        store: Option<&MemoryStore>,
        seed: Option<&Node>,
    ) -> Node {
        let mut timing = Timing::default();
        (timing.gossip_interval, timing.boot_wait) = (Duration::from_millis(100), Duration::ZERO);
        timing.solo_after = Duration::from_millis(50);
        let node = Node::builder(observer::cluster_name()).node_id(id).in_memory();
        let mut node = node.revision("r1").timing(timing);
        if let Some(store) = store {
            node = node.store(store.clone());
        }
        if let Some(seed) = seed {
            node = node.seeds(seed.address());
        }
        let node = node.task(self.clone()).task(schedules.clone()).start().await.unwrap();
        schedules.start(&node).await.unwrap();
        node
    }

    /// Waits for the run of a time that is still to come, and returns all so far.
    async fn next(&self) -> Vec<i64> {
        let (now, begun) = (Timestamp::now().as_second(), Instant::now());
        loop {
            let mut seconds = self.0.lock().unwrap().clone();
            seconds.sort_unstable();
            if seconds.last() > Some(&(now + 1)) {
                return seconds;
            }
            assert!(begun.elapsed() < Duration::from_secs(60), "{seconds:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_time_gets_one_run_through_a_rolling_deploy() {
    for store in [None, Some(MemoryStore::default())] {
        let (tick, times) =
            (Tick::default(), Times::new("* * * * * *", "UTC", Missed::Skip).unwrap());
        let mut old = tick.node("a", &times, store.as_ref(), None).await;
        for id in ["b", "c"] {
            let new = tick.node(id, &times, store.as_ref(), Some(&old)).await;
            tick.next().await;
            std::mem::replace(&mut old, new).leave().await.unwrap();
        }
        let seconds = tick.next().await;
        assert!(seconds.windows(2).all(|two| two[1] == two[0] + 1), "{seconds:?}");
        old.close().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_was_down_runs_a_missed_time_once_or_not_at_all() {
    let runs = async |missed| {
        let (tick, store) = (Tick::default(), MemoryStore::default());
        // One time alone, soon after the first node has left.
        let time = Timestamp::now().checked_add(Duration::from_secs(6)).unwrap();
        let times =
            Times::new(&time.strftime("%-S %-M %-H * * *").to_string(), "UTC", missed).unwrap();
        let times = times.missed_after(Duration::from_secs(2));
        let serves = async |id| {
            let node = tick.node(id, &times, Some(&store), None).await;
            let schedule = node.get::<Schedules>("schedule/tick");
            while !schedule.progress().await.is_some_and(|it| it.note.contains("next run")) {
                sleep(Duration::from_millis(20)).await;
            }
            sleep(Duration::from_secs(2)).await;
            node.leave().await.unwrap();
        };
        serves("a").await;
        let was_down = Timestamp::now() < time;
        sleep(Duration::from_secs(8)).await;
        serves("b").await;
        let runs = tick.0.lock().unwrap().len();
        (runs, was_down)
    };
    let (once, (skipped, was_down)) = tokio::join!(runs(Missed::Once), runs(Missed::Skip));
    assert_eq!(once.0, 1);
    // A machine that is busy enough has the first node still there at that time.
    assert!(skipped == 0 || (skipped == 1 && !was_down));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_schedule_is_listed_and_runs_on_request() {
    for store in [None, Some(MemoryStore::default())] {
        let (tick, times) =
            (Tick::default(), Times::new("0 0 29 2 *", "Asia/Tokyo", Missed::Skip).unwrap());
        let node = tick.node("a", &times, store.as_ref(), None).await;
        let schedule = node.schedules().await.unwrap().remove(0);
        let next = Timestamp::from_millisecond(schedule.next_unix_ms.unwrap() as i64).unwrap();
        assert!(
            next > Timestamp::now() && next.to_string().ends_with("-02-28T15:00:00Z"),
            "{next}"
        );
        assert_eq!(
            (&*schedule.expression, &*schedule.zone, schedule.last_run),
            ("0 0 29 2 *", "Asia/Tokyo", None)
        );

        node.task(schedule.task_name.as_str()).pause().await.unwrap();
        assert_eq!(node.run_schedule("unknown").await.unwrap(), None);
        let run = node.run_schedule("tick").await.unwrap().unwrap();
        node.get::<Tick>(run.as_str()).output().await.unwrap();
        assert_eq!(node.schedules().await.unwrap().remove(0).last_run.unwrap().name, run);
        assert_eq!(tick.0.lock().unwrap().len(), 1);
        node.close().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_ends_without_a_failure_once_no_node_has_it() {
    let removes = async |store: Option<MemoryStore>| {
        let (tick, times) =
            (Tick::default(), Times::new("* * * * * *", "UTC", Missed::Skip).unwrap());
        let old = tick.node("old", &times, store.as_ref(), None).await;
        let new = tick.node_with("new", Schedules::default(), store.as_ref(), Some(&old)).await;
        let task = old.get::<Schedules>("schedule/tick");
        let move_to_new = async || {
            let moves = async {
                while task.move_to("new").await.is_err() {
                    sleep(Duration::from_millis(100)).await;
                }
            };
            timeout(Duration::from_secs(60), moves).await.unwrap();
        };
        // It returns to a node that has it.
        move_to_new().await;
        tick.next().await;

        old.cordon().await.unwrap();
        move_to_new().await;
        timeout(Duration::from_secs(60), task.output()).await.unwrap().unwrap();
        assert_eq!(new.overview().await.unwrap().needs_you, 0);

        // A node that has it, and was not available, starts it again.
        old.uncordon().await.unwrap();
        tick.next().await;
        tokio::join!(old.close(), new.close());
    };
    tokio::join!(removes(None), removes(Some(MemoryStore::default())));
}

fn every_second(name: &str) -> Schedules {
    let times = Times::new("* * * * * *", "UTC", Missed::Skip).unwrap();
    Schedules::default().add::<Tick>(name, times, |time| time.timestamp().as_second()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn start_returns_while_the_seeds_are_down_and_the_schedule_begins_later() {
    let (tick, schedules) = (Tick::default(), every_second("tick"));
    let silent_seed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut timing = Timing::default();
    timing.alone_after = Duration::from_secs(15);
    let node = Node::builder(observer::cluster_name()).revision("r1").timing(timing);
    let node = node.seeds(silent_seed.local_addr().unwrap()).wait_for_cluster(false);
    let node = node.in_memory().task(tick.clone());
    let node = node.task(schedules.clone()).start().await.unwrap();
    timeout(Duration::from_secs(6), schedules.start(&node)).await.unwrap().unwrap();
    assert!(!node.is_ready());
    tick.next().await;
    node.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_that_no_node_has_registered_is_refused() {
    let node = Tick::default().node_with("a", every_second("tick"), None, None).await;
    let web = Node::builder(observer::cluster_name()).node_id("web").revision("r1");
    let web = web.seeds(node.address()).start().await.unwrap();
    for node in [&node, &web] {
        every_second("tick").start(node).await.unwrap();
        let refused = every_second("late").start(node).await;
        assert!(
            matches!(&refused, Err(RunError::UnknownSchedule(it)) if it == "late"),
            "{refused:?}"
        );
    }
    let daily = Times::new("@daily", "UTC", Missed::Skip).unwrap();
    let changed = Schedules::default().add::<Tick>("tick", daily, |_| 0).unwrap();
    assert!(matches!(changed.start(&node).await, Err(RunError::UnknownSchedule(_))));
    assert_eq!(node.schedules().await.unwrap()[0].expression, "* * * * * *");
    tokio::join!(node.close(), web.close());
}

#[tokio::test(flavor = "multi_thread")]
async fn runs_do_not_pile_up_while_their_kind_is_paused() {
    let pauses = async |store: Option<MemoryStore>| {
        let (tick, kind) = (Tick::default(), Target::kind(Tick::KIND).unwrap());
        let times = Times::new("* * * * * *", "UTC", Missed::Skip).unwrap();
        let times = times.missed_after(Duration::from_secs(2));
        let node = tick.node("a", &times, store.as_ref(), None).await;
        tick.next().await;
        node.pause_all(kind.clone(), "").await.unwrap();
        let missed = Timestamp::now().as_second() + 2;
        sleep(Duration::from_secs(6)).await;
        node.resume_all(kind).await.unwrap();
        let seconds = tick.next().await;
        assert!(!seconds.contains(&missed), "{missed}: {seconds:?}");
        node.close().await;
    };
    tokio::join!(pauses(None), pauses(Some(MemoryStore::default())));
}

/// A wall clock that is this many milliseconds behind.
#[derive(Debug, Default)]
struct Behind(AtomicU64);

impl Clock for Behind {
    fn boot(&self) -> Time {
        SystemClock.boot()
    }

    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms() - self.0.load(Ordering::Relaxed)
    }
}

/// Returns the first three times of its expression, and sets the clock back after each.
struct Customer(Arc<Behind>);

impl Flow for Customer {
    const KIND: &'static str = "customer";
    type Args = String;
    type Output = Vec<i64>;

    async fn run(&self, f: &mut FlowCx, cron: &String) -> Result<Vec<i64>> {
        let times = Times::new(cron, "Asia/Tokyo", Missed::Once).fatal()?;
        let rounds =
            f.repeat("rounds", (None, Vec::new())).run(async |mut f, (mut last, mut seconds)| {
                let second = times.sleep(&mut f, "due", &mut last).await?.timestamp().as_second();
                let work = f.step("work", |s| async move {
                    assert!(Timestamp::try_from(s.now())?.as_second() >= second);
                    Ok(self.0.0.fetch_add(1500, Ordering::Relaxed))
                });
                work.await?;
                seconds.push(second);
                Ok(if seconds.len() == 3 { Break(seconds) } else { Continue((last, seconds)) })
            });
        rounds.await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_serves_no_time_twice_although_the_clock_goes_back() {
    let clock = Arc::<Behind>::default();
    let node = Node::builder(observer::cluster_name()).revision("r1").single_process();
    let node = node.clock(clock.clone()).task(Customer(clock)).start().await.unwrap();
    node.wait_ready().await.unwrap();
    let output = async |cron: &str| {
        let flow = node.run::<Customer>(cron, cron.to_owned()).await.unwrap();
        timeout(Duration::from_secs(60), flow.output()).await.unwrap()
    };
    let seconds = output("* * * * * *").await.unwrap();
    assert!(seconds.is_sorted_by(|a, b| a < b), "{seconds:?}");
    let error = output("0 0 30 2 *").await.unwrap_err().to_string();
    assert!(error.contains("matches no date"), "{error}");
    node.close().await;
}
