//! The loop under a control side that the tests play themselves.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod blocking;
mod capacity;
mod commits;
mod fencing;
mod idle;
mod keys;
mod ledger;
mod limits;
mod processes;
mod quiet;
mod reconcile;
mod release;
mod retry_after;
mod run_timeout;
mod running;
mod sleep;
mod spans;
mod steps;
mod stopping;
mod tokens;
mod transfers;
mod versions;
mod waits;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::checkpoint_chain::Throttle;
use super::codec::{Limits, Value};
use super::commands::Permit;
use super::erased::Job;
use super::kinds::Kinds;
use super::runner::{Launch, Runner, RunnerConfig};
use super::task_loop::Past;
use super::{Cx, Retry, Step, Task, codec};
use crate::clock::Clock;
use crate::error::Result;
use crate::messaging::{Body, Router, Routers};
use crate::rules::branch::{Ancestor, Header};
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::rules::interface::{Event, FenceDeadlines, Origin, Outcome, Stop, Stuck};
use crate::rules::lease::{Epoch, Lease};
use crate::rules::mode::Mode;
use crate::rules::names::Scope;
use crate::rules::time::Time;

/// Boot time that goes with tokio's, so that a paused test moves both.
#[derive(Debug)]
struct TestClock(Instant);

impl Clock for TestClock {
    fn boot(&self) -> Time {
        Time::from_micros(1_000_000) + self.0.elapsed()
    }

    fn wall_ms(&self) -> u64 {
        1_700_000_000_000 + self.0.elapsed().as_millis() as u64
    }
}

/// State of [`Script`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Count {
    n: u64,
    ballast: String,
}

type StepFn = dyn for<'a> Fn(&'a mut Cx, &'a String, &'a mut Count) -> BoxFuture<'a, Result<Step<u64>>>
    + Send
    + Sync;

/// A task whose step is a closure; its args tell the tasks of one test apart.
struct Script {
    step: Box<StepFn>,
    retry: Retry,
    max_running: Option<usize>,
    timeout: Option<Duration>,
    run_timeout: Option<Duration>,
    lazy_encoding: bool,
}

impl Script {
    fn new<F>(step: F) -> Self
    where
        F: for<'a> Fn(&'a mut Cx, &'a String, &'a mut Count) -> BoxFuture<'a, Result<Step<u64>>>
            + Send
            + Sync
            + 'static,
    {
        Self {
            step: Box::new(step),
            retry: Retry::default(),
            max_running: None,
            timeout: None,
            run_timeout: None,
            lazy_encoding: false,
        }
    }

    fn lazy(self) -> Self {
        Self { lazy_encoding: true, ..self }
    }
}

impl Task for Script {
    const KIND: &'static str = "script";
    type Args = String;
    type State = Count;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, args: &String, state: &mut Count) -> Result<Step<u64>> {
        (self.step)(cx, args, state).await
    }

    fn lazy_encoding(&self) -> bool {
        self.lazy_encoding
    }

    fn retry(&self) -> Retry {
        self.retry.clone()
    }

    fn max_running(&self) -> Option<usize> {
        self.max_running
    }

    fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    fn run_timeout(&self) -> Option<Duration> {
        self.run_timeout
    }
}

/// What happened, in order, as steps report it.
#[derive(Clone, Debug)]
struct Log<T>(Arc<Mutex<Vec<T>>>);

impl<T: Clone> Log<T> {
    fn new() -> Self {
        Self(Arc::default())
    }

    fn push(&self, entry: T) {
        self.0.lock().unwrap().push(entry);
    }

    fn all(&self) -> Vec<T> {
        self.0.lock().unwrap().clone()
    }

    fn len(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}

struct World {
    runner: Runner,
    events: mpsc::Receiver<Event>,
    clock: Arc<TestClock>,
    router: Arc<Router>,
}

impl World {
    fn new(job: impl Job) -> Self {
        Self::with(job, |_| {})
    }

    fn with(job: impl Job, change: impl FnOnce(&mut RunnerConfig)) -> Self {
        let mut kinds = Kinds::new(Limits::default());
        kinds.register(job).unwrap();
        let clock = Arc::new(TestClock(Instant::now()));
        let mut config = RunnerConfig {
            controls: tokio::sync::watch::channel(Arc::default()).1,
            handle: Handle::current(),
            inline: false,
            clock: clock.clone(),
            revision: "r1".into(),
            kinds: Arc::new(kinds),
            mode: Mode::Available,
            throttle: Throttle::default(),
            slots: 8,
            max_running: 10_000,
            drain_budget: Duration::from_secs(25),
            closure_grace: Duration::from_secs(1),
            router: Routers::default().open(&Scope::Tasks, Arc::default()),
            host: Arc::default(),
            inboxes: Arc::new(crate::testing::MemoryInboxes::default()),
            queue: None,
            jitter: rand::random,
            wrap: None,
        };
        change(&mut config);
        let (sender, events) = mpsc::channel(64);
        let router = Arc::clone(&config.router);
        let world = Self { runner: Runner::new(config, sender), events, clock, router };
        world.permit(Duration::from_secs(1_000_000));
        world
    }

    fn permit(&self, lasts: Duration) {
        let until = self.clock.boot() + lasts;
        let fences = FenceDeadlines { lonely: until, quorum: until };
        self.runner.permit(Permit { until, fences });
    }

    /// Starts a script of this name under epoch 1.
    fn start(&mut self, name: &str) {
        self.runner.start(fresh(spec(Script::KIND, name)));
    }

    /// Continues a script of this name under a later epoch.
    fn resume(&mut self, epoch: u64, header: Header, state: Bytes) {
        self.runner.start(resumed(epoch, header, state));
    }

    fn stop(&mut self, name: &str, grace: Duration) {
        self.runner.stop(&self::name(name), Stop::AtStepEnd { grace });
    }

    /// Sends a call or a cast to a task whose mailbox is open.
    fn post(&self, task: &str, message: u64, is_call: bool) {
        self.router.put(&name(task), Body::new(message), is_call).expect("an open mailbox");
    }

    async fn next(&mut self) -> Event {
        timeout(Duration::from_secs(3600), self.events.recv())
            .await
            .expect("an event in time")
            .expect("the runner lives")
    }

    /// The next event, which must be a commit.
    async fn commit(&mut self) -> (Header, Bytes, bool) {
        loop {
            match self.next().await {
                Event::Committed { header, state, is_forced: forced } => {
                    return (header, state, forced);
                }
                Event::RetryDelay { .. } => {}
                other => panic!("expected a commit: {other:?}"),
            }
        }
    }

    /// The next event but commits.
    async fn last(&mut self) -> Event {
        loop {
            match self.next().await {
                Event::Committed { .. }
                | Event::BlamedWait { .. }
                | Event::RetryDelay { .. }
                | Event::Failing { .. }
                | Event::Warning { .. } => {}
                other => return other,
            }
        }
    }

    /// How the next task to end has ended, commits aside.
    async fn outcome(&mut self) -> Outcome {
        match self.last().await {
            Event::Ended { outcome, .. } => outcome,
            other => panic!("expected an end: {other:?}"),
        }
    }

    /// What a task that cannot be kept any more has left, and why it cannot.
    async fn unkeepable(&mut self) -> (Option<(Header, Bytes)>, String) {
        match self.last().await {
            Event::Stuck { final_checkpoint: sealed, why: Stuck::Unsavable(why), .. } => {
                (sealed, why)
            }
            other => panic!("expected it to be stuck: {other:?}"),
        }
    }

    /// What the next task to stop has left, commits aside.
    async fn sealed(&mut self) -> (Option<(Header, Bytes)>, bool) {
        match self.last().await {
            Event::Stopped { final_checkpoint: sealed, lost_work: lost, .. } => {
                (sealed, lost.is_some())
            }
            other => panic!("expected a stop: {other:?}"),
        }
    }

    /// Nothing is reported for so long.
    async fn quiet(&mut self, time: Duration) {
        if let Ok(event) = timeout(time, self.events.recv()).await {
            panic!("expected nothing: {event:?}");
        }
    }
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

pub(crate) fn spec(kind: &str, text: &str) -> Spec {
    Spec {
        name: name(text),
        run: RunId { number: 1, uuid: Uuid::from_u128(7) },
        kind: Kind::new(kind).unwrap(),
        args: codec::encode(&text, Value::Args, &Limits::default()).unwrap(),
        nodes: None,
        context: None,
    }
}

/// The first start of a run, under epoch 1.
fn fresh(spec: Spec) -> Launch {
    let (from, past) = (Origin::Initial, Past::default());
    Launch { spec, lease: lease(1), from, lineage: vec![], seq: 0, past, arrival: None }
}

fn resumed(epoch: u64, header: Header, state: Bytes) -> Launch {
    let (lineage, seq) = (header.next_lineage(), header.position.seq);
    let spec = spec(header.kind.as_str(), header.name.as_str());
    let from = Origin::Checkpoint { header, state };
    Launch { lease: lease(epoch), from, lineage, seq, ..fresh(spec) }
}

fn session(number: u128) -> SessionId {
    SessionId::new(NodeId::new("here").unwrap(), Uuid::from_u128(number))
}

pub(crate) fn lease(epoch: u64) -> Lease {
    Lease { epoch: Epoch(epoch), session: session(1) }
}

fn count(state: &[u8]) -> Count {
    codec::decode(state, Value::State, &Limits::default()).unwrap()
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
