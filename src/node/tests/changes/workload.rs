//! Runs in every stage, and the check that each of them continues.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Mutex;

use futures_util::future::join_all;

use super::*;
use crate::clock::{Clock, ms};
use crate::controls::Target;
use crate::error::{Error, Result};
use crate::flow::{Flow, FlowCx, StepCx};
use crate::rules::rates::Rate;
use crate::store::Enqueue;
use crate::tasks::Signal;

const GO: Signal<u32> = Signal::new("go");
const EARLY: Signal<u32> = Signal::new("early");
/// How long a sleeper sleeps, and a delayed task stays queued. A change should take less.
const DELAY: Duration = Duration::from_secs(150);
const RATE: Rate = Rate::per_second(7);
const RUNS_PER_STAGE: usize = 3;
const OUTPUT: u32 = 42;

/// Where a run is during the change. Its name is the stage and a number, such as `Paused/0`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Stage {
    Running,
    Waiting,
    Paused,
    /// Has an unread signal with a signal key.
    Signalled,
    Failed,
    Finished,
    Cancelled,
    ParentOfFinished,
    /// Waits for one finished and two running children.
    ParentOfRunning,
    Sleeping,
    /// Has completed the first of two undos.
    Undoing,
    /// Is queued behind a paused key.
    Held,
    /// Is queued for later.
    Delayed,
}

impl Stage {
    pub(super) const STARTED: [Self; 11] = [
        Self::Running,
        Self::Waiting,
        Self::Paused,
        Self::Signalled,
        Self::Failed,
        Self::Finished,
        Self::Cancelled,
        Self::ParentOfFinished,
        Self::ParentOfRunning,
        Self::Sleeping,
        Self::Undoing,
    ];

    pub(super) fn names(self) -> impl Iterator<Item = String> {
        (0..RUNS_PER_STAGE).map(move |number| format!("{self:?}/{number}"))
    }
}

/// The world outside the cluster.
#[derive(Default)]
pub(super) struct Effects {
    /// When each step of each task has run.
    steps: Mutex<BTreeMap<(String, String), Vec<Instant>>>,
    /// Lets running tasks end, and failing steps and undos succeed.
    may_end: AtomicBool,
}

impl Effects {
    async fn make(&self, step: impl Into<String>, s: StepCx) -> Result<()> {
        let key = (s.name().to_string(), step.into());
        self.steps.lock().unwrap().entry(key).or_default().push(Instant::now());
        sleep(SECOND / 10).await;
        Ok(())
    }

    async fn make_or(&self, step: &str, s: StepCx, error: Error) -> Result<()> {
        if self.may_end.load(Ordering::Relaxed) { self.make(step, s).await } else { Err(error) }
    }

    fn time_of(&self, task: &str, step: &str) -> Option<Instant> {
        self.steps.lock().unwrap().get(&(task.to_owned(), step.to_owned())).map(|times| times[0])
    }
}

pub(super) struct Order(pub(super) Arc<Effects>);

impl Flow for Order {
    const KIND: &'static str = "order";
    type Args = Stage;
    type Output = u32;

    async fn run(&self, f: &mut FlowCx, stage: &Stage) -> Result<u32> {
        let effects = &*self.0;
        let mut output = OUTPUT;
        f.step("first", |s| effects.make("first", s)).await?;
        match stage {
            Stage::Finished | Stage::Held | Stage::Delayed => {}
            Stage::Running => {
                let pages = f.repeat("pages", 0u32).run(async |mut f, number| {
                    let read = |s| async move {
                        effects.make(format!("page {number}"), s).await?;
                        sleep(2 * SECOND).await;
                        Ok(effects.may_end.load(Ordering::Relaxed))
                    };
                    Ok(if f.step("page", read).await? { Break(()) } else { Continue(number + 1) })
                });
                pages.await?;
            }
            Stage::Waiting | Stage::Paused | Stage::Cancelled => {
                output += f.signal("go", GO).await?;
            }
            Stage::Signalled => {
                f.signal("go", GO).await?;
                output = f.signal("early", EARLY).await?;
                output += f.signal("repeated", EARLY).within(SECOND).or_none().await?.unwrap_or(0);
            }
            Stage::Failed => {
                f.step("pay", |s| effects.make_or("pay", s, Error::fatal("a bug"))).await?;
            }
            Stage::ParentOfFinished => {
                output = f.children::<Self>("part", 2, [Stage::Finished; 2]).await?[1];
                f.signal("go", GO).await?;
            }
            Stage::ParentOfRunning => {
                let parts = [Stage::Finished, Stage::Running, Stage::Running];
                output = f.children::<Self>("part", 3, parts).await?[0];
            }
            Stage::Sleeping => f.sleep("nap", DELAY).await?,
            Stage::Undoing => {
                f.step("book", |s| effects.make("book", s))
                    .undo(|s, _| effects.make_or("release", s, Error::retry_after(10 * SECOND)))
                    .await?;
                f.step("charge", |s| effects.make("charge", s))
                    .undo(|s, _| effects.make("refund", s))
                    .await?;
                f.signal("go", GO).await?;
            }
        }
        f.step("last", |s| effects.make("last", s)).await?;
        Ok(output)
    }
}

struct Run {
    name: String,
    stage: Stage,
    accepted: Instant,
}

#[derive(Default)]
pub(super) struct Workload {
    pub(super) effects: Arc<Effects>,
    runs: Vec<Run>,
}

/// As `Enqueue::after`, which reads the system's clock.
pub(super) fn after(delay: Duration) -> Enqueue {
    Enqueue { not_before_ms: Some(TokioClock.wall_ms() + ms(delay)), ..Enqueue::default() }
}

fn held_key() -> Target {
    Target::key("held").unwrap()
}

impl Workload {
    /// Brings runs into each stage that needs no queue, pauses a key, and sets a rate.
    pub(super) async fn start(&mut self, nodes: &[Node]) {
        nodes[0].pause_all(held_key(), "maintenance").await.unwrap();
        nodes[0].set_rate("provider", Some(RATE)).await.unwrap();
        for stage in Stage::STARTED {
            for (name, node) in stage.names().zip(nodes.iter().cycle()) {
                let accepted = Instant::now();
                node.run::<Order>(&name, stage).await.unwrap();
                self.runs.push(Run { name, stage, accepted });
            }
        }
        // In a new cluster with a quorum, the first steps begin only after about 3 s.
        let has_begun = |run: &Run| self.effects.time_of(&run.name, "first").is_some();
        until("all runs have begun", || self.runs.iter().all(has_begun)).await;
        sleep(3 * SECOND).await;
        for (run, node) in self.runs.iter().zip(nodes.iter().cycle()) {
            let task = node.get::<Order>(&run.name);
            match run.stage {
                Stage::Paused => task.pause().await.unwrap(),
                Stage::Cancelled | Stage::Undoing => task.cancel().await.unwrap(),
                Stage::Signalled => task.signal(EARLY, OUTPUT).key("event").await.unwrap(),
                _ => {}
            }
        }
        sleep(2 * SECOND).await;
        assert!(Stage::Undoing.names().all(|name| self.effects.time_of(&name, "refund").is_some()));
    }

    /// Adds the queued stages, after [`Self::start`].
    pub(super) async fn enqueue(&mut self, nodes: &[Node]) {
        let held = Enqueue::default().key("held").unwrap();
        for (stage, how) in [(Stage::Held, held), (Stage::Delayed, after(DELAY))] {
            for (name, node) in stage.names().zip(nodes.iter().cycle()) {
                let accepted = Instant::now();
                node.enqueue::<Order>(&name, stage, how.clone()).await.unwrap();
                self.runs.push(Run { name, stage, accepted });
            }
        }
    }

    /// Takes every run to its end, and returns what went wrong.
    pub(super) async fn finish(&self, nodes: &[Node]) -> Vec<String> {
        // A run that has lost its pause or its failure gets the time to show it.
        self.effects.may_end.store(true, Ordering::Relaxed);
        sleep(15 * SECOND).await;
        let mut faults = Vec::new();
        for node in nodes {
            let controls = node.controls();
            if controls.paused_keys.len() != 1 || !controls.rates.values().eq([&RATE]) {
                faults.push(format!("{} has lost a pause or a rate: {controls:?}", node.session()));
            }
        }
        let started = Stage::Held.names().filter(|it| self.effects.time_of(it, "first").is_some());
        faults.extend(started.map(|name| format!("{name} has started while its key was paused")));
        nodes[0].resume_all(held_key()).await.unwrap();

        let ends = self.runs.iter().zip(nodes.iter().rev().cycle()).map(async |(run, node)| {
            let end = timeout(DELAY + SOON, self.finish_run(run, node)).await;
            let fault = end.unwrap_or_else(|_| Err("does not end".into())).err()?;
            let why = node.task(&run.name).why().await.map(|why| why.text);
            Some(format!("{}: {fault}; why: {why:?}", run.name))
        });
        faults.extend(join_all(ends).await.into_iter().flatten());
        let steps = self.effects.steps.lock().unwrap();
        let repeated = steps.iter().filter(|(_, times)| times.len() > 1);
        faults.extend(repeated.map(|((task, step), _)| format!("{task}: {step} has run twice")));
        faults
    }

    async fn finish_run(&self, run: &Run, node: &Node) -> Result<(), Box<dyn std::error::Error>> {
        let task = node.get::<Order>(&run.name);
        let time_of = |step| self.effects.time_of(&run.name, step);
        let mut earliest_end = run.accepted;
        match run.stage {
            Stage::Running | Stage::ParentOfRunning | Stage::Undoing | Stage::Held => {}
            Stage::Sleeping | Stage::Delayed => earliest_end += DELAY - SECOND,
            Stage::Waiting | Stage::ParentOfFinished => task.signal(GO, 0).await?,
            Stage::Paused => {
                task.signal(GO, 0).await?;
                sleep(3 * SECOND).await;
                earliest_end = Instant::now();
                task.resume().await?;
            }
            Stage::Signalled => {
                task.signal(EARLY, 1).key("event").await?;
                task.signal(GO, 0).await?;
            }
            Stage::Failed => {
                earliest_end = Instant::now();
                task.retry().await?;
            }
            // The name must join its ended run.
            Stage::Finished | Stage::Cancelled => {
                node.run::<Order>(&run.name, run.stage).await?;
            }
        }
        match (run.stage, task.output().await, time_of("last")) {
            (Stage::Undoing, ..) if time_of("release").is_none() => Err("was not undone".into()),
            (Stage::Cancelled | Stage::Undoing, Err(OutputError::Cancelled), None) => Ok(()),
            (Stage::Cancelled | Stage::Undoing, ..) => Err("has lost its cancel".into()),
            (_, Ok(OUTPUT), Some(end)) if end >= earliest_end => Ok(()),
            (_, Ok(OUTPUT), _) => Err("has ended too early".into()),
            (_, output, _) => Err(format!("has ended with {output:?}").into()),
        }
    }
}
