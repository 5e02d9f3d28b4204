//! The state and args of a schedule's task, as 466079c wrote them.

use std::collections::BTreeMap;
use std::time::Duration;

use handover::store::MemoryStore;
use handover::tasks::{decode, encode};
use handover::{Cx, Node, NodeBuilder, Result, Step, Task, Timing};
use handover_schedule::jiff::Timestamp;
use handover_schedule::{Missed, Schedules, Served, Times};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::timeout;

const SOON: Duration = Duration::from_secs(60);
const DAY: i64 = 24 * 3600;
/// 2026-03-29T01:00:00Z, the time in the recorded states.
const RECORDED: i64 = 1_774_746_000;

fn recorded(name: &str) -> Vec<u8> {
    let mut lines = include_str!("../../../tests/fixtures/v1/schedules").lines();
    let hex = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap();
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

/// The state as 466079c declares it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ReleasedState {
    until: Option<i64>,
    due: Option<i64>,
}

#[test]
fn released_states_are_written_back_so_that_a_rollback_reads_them() {
    let at = Some(RECORDED);
    for (name, until, due) in [("new", None, None), ("served", at, None), ("due", at, at)] {
        let today: Served = decode(&recorded(name)).unwrap();
        let after_rollback: ReleasedState = decode(&encode(&today).unwrap()).unwrap();
        assert_eq!(after_rollback, ReleasedState { until, due }, "{name}");
    }
    let args: <Schedules as Task>::Args = decode(&recorded("args")).unwrap();
    assert_eq!(encode(&args).unwrap(), recorded("args"));
}

/// Leaves the recorded state in the store, as a schedule of 466079c does.
struct ReleasedSchedule(ReleasedState, UnboundedSender<()>);

impl Task for ReleasedSchedule {
    const KIND: &'static str = "handover.schedule";
    type Args = String;
    type State = ReleasedState;
    type Output = ();

    async fn step(&self, cx: &mut Cx, _: &String, state: &mut ReleasedState) -> Result<Step<()>> {
        *state = self.0;
        let _ = self.1.send(());
        cx.leaving().await;
        Ok(Step::More)
    }
}

/// Reports the name of each run, and the time that the run is for.
struct Report(UnboundedSender<(String, i64)>);

impl Task for Report {
    const KIND: &'static str = "report";
    type Args = i64;
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, time: &i64, (): &mut ()) -> Result<Step<()>> {
        let _ = self.0.send((cx.name().to_owned(), *time));
        Ok(Step::Done(()))
    }
}

fn node(id: &str, store: &MemoryStore) -> NodeBuilder {
    let mut timing = Timing::default();
    (timing.solo_after, timing.boot_wait) = (Duration::from_millis(50), Duration::ZERO);
    Node::builder(observer::cluster_name()).node_id(id).timing(timing).store(store.clone())
}

/// The first runs that today's build starts for a daily schedule with a recorded state.
async fn runs_after(state: &str, missed: Missed, count: usize) -> BTreeMap<String, i64> {
    let store = MemoryStore::default();
    let (stepped, mut steps) = unbounded_channel();
    let released = ReleasedSchedule(decode(&recorded(state)).unwrap(), stepped);
    let old = node("old", &store).task(released).start().await.unwrap();
    old.wait_ready().await.unwrap();
    let args = decode(&recorded("args")).unwrap();
    old.run::<ReleasedSchedule>("schedule/report", args).await.unwrap();
    timeout(SOON, steps.recv()).await.unwrap();
    old.leave().await.unwrap();

    let daily = Times::new("0 1 * * *", "UTC", missed).unwrap();
    let schedules =
        Schedules::default().add::<Report>("report", daily, |time| time.timestamp().as_second());
    let (schedules, (report, mut reports)) = (schedules.unwrap(), unbounded_channel());
    let new = node("new", &store).task(Report(report)).task(schedules.clone());
    let new = new.start().await.unwrap();
    schedules.start(&new).await.unwrap();
    let mut runs = BTreeMap::new();
    while runs.len() < count {
        runs.extend(timeout(SOON, reports.recv()).await.expect("a run should start"));
    }
    new.close().await;
    runs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_that_was_due_in_a_released_state_starts_under_the_same_name() {
    let runs = runs_after("due", Missed::Skip, 1).await;
    assert_eq!(runs, [("report/2026-03-29T01:00:00Z".to_owned(), RECORDED)].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_missed_since_a_released_state_gets_its_run() {
    let before = Timestamp::now().as_second();
    let time = runs_after("served", Missed::Once, 1).await.into_values().next().unwrap();
    assert!(time > before - DAY && (time - RECORDED) % DAY == 0, "{time}");
}
