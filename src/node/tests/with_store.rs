//! A cluster whose store is the one record of tasks that sleep or have ended.

mod closed_nodes;
mod commands;
pub(super) mod connection;
mod crashes;
mod drains;
mod listings;
mod payloads;
mod poll_claims;
mod quiet_runs;
mod reports;
mod sharing;
mod sleepers;
mod split_locks;
mod suspects;
mod versions;
mod waiters;
mod without_links;

use std::sync::Mutex;

use super::inspecting::until_reason;
use super::*;
use crate::error::{Error, Result};
use crate::store::{Enqueue, MemoryStore, Status, Store};
use crate::task::Retry;

const HOUR: Duration = Duration::from_secs(3600);

/// The steps that have begun: the task, the step's number, and when.
type Steps = Arc<Mutex<Vec<(String, u32, Instant)>>>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Plan {
    steps: u32,
    work_s: u64,
    rest_s: u64,
    listens: bool,
    /// The last step fails, unless the node has the fix.
    fails: Option<Failure>,
    children: u32,
    /// Becomes the output, so many times.
    text: String,
    copies: usize,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Failure {
    Fatal,
    Retryable,
}

struct Planned {
    steps: Steps,
    is_fixed: bool,
}

impl Task for Planned {
    const KIND: &'static str = "planned";
    type Args = Plan;
    type State = u32;
    type Output = String;

    fn retry(&self) -> Retry {
        Retry::default().attempts(3).delays(Duration::from_secs(60), Duration::from_secs(60))
    }

    async fn step(&self, cx: &mut Cx, plan: &Plan, step: &mut u32) -> Result<Step<String>> {
        self.steps.lock().unwrap().push((cx.name().to_owned(), *step, Instant::now()));
        while let Some(request) = plan.listens.then(|| cx.try_receive::<()>()).flatten() {
            request.answer_unsaved(*step);
        }
        let mut children = Vec::new();
        for key in 0..plan.children {
            let child = Plan { children: 0, ..plan.clone() };
            children.push(cx.child::<Self>(key.to_string(), child).await?);
        }
        for child in &children {
            cx.wait(child).await?;
        }
        sleep(Duration::from_secs(plan.work_s)).await;
        *step += 1;
        match plan.fails.filter(|_| !self.is_fixed) {
            _ if plan.steps == u32::MAX => Ok(Step::More),
            _ if *step < plan.steps && plan.children == 0 => {
                Ok(Step::Wait(Duration::from_secs(plan.rest_s)))
            }
            Some(Failure::Fatal) => Err(Error::fatal("a bug")),
            Some(Failure::Retryable) => Err(Error::retry("the supplier is down")),
            None => Ok(Step::Done(plan.text.repeat(plan.copies))),
        }
    }
}

struct Shop {
    store: MemoryStore,
    steps: Steps,
    is_fixed: bool,
    max_running: u32,
    revision: &'static str,
    stop_grace: Duration,
}

impl Shop {
    fn new() -> Self {
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        let (steps, stop_grace) = (Steps::default(), timing().stop_grace);
        Self { store, steps, is_fixed: false, max_running: 100, revision: "r1", stop_grace }
    }

    async fn node(&self, id: &str, seed: Option<&Node>) -> Node {
        self.node_with(id, seed, self.store.clone()).await
    }

    async fn node_with(&self, id: &str, seed: Option<&Node>, store: impl Store) -> Node {
        let task = Planned { steps: self.steps.clone(), is_fixed: self.is_fixed };
        let node = builder(id, seeds_of(seed), Arc::default()).max_running(self.max_running);
        let mut timing = timing();
        timing.stop_grace = self.stop_grace;
        ready(node.timing(timing).revision(self.revision).store(store).task(task)).await
    }

    async fn pair(&self) -> (Node, Node) {
        let a = self.node("a", None).await;
        let b = self.node("b", Some(&a)).await;
        a.wait_for(2).await.unwrap();
        (a, b)
    }

    /// The numbers of a task's steps that have begun, in order.
    fn begun(&self, name: &str) -> Vec<u32> {
        self.steps.lock().unwrap().iter().filter(|it| it.0 == name).map(|it| it.1).collect()
    }

    /// The time between the beginnings of a task's last two steps.
    fn gap(&self, name: &str) -> Duration {
        let steps = self.steps.lock().unwrap();
        let mut times = steps.iter().rev().filter(|it| it.0 == name).map(|it| it.2);
        times.next().unwrap() - times.next().unwrap()
    }

    async fn status(&self, name: &str) -> Option<Status> {
        Some(self.store.describe(&Name::new(name).unwrap()).await.unwrap()?.status)
    }

    async fn until(&self, name: &str, holds: impl Fn(&Status) -> bool) {
        let until = Instant::now() + SOON;
        while !self.status(name).await.is_some_and(|status| holds(&status)) {
            assert!(Instant::now() < until, "{name} is {:?}", self.status(name).await);
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn until_asleep(&self, name: &str) {
        self.until(name, |status| matches!(status, Status::Sleeping(_))).await;
    }
}

fn sleeper(rest_s: u64) -> Plan {
    Plan { steps: 2, rest_s, ..Plan::default() }
}

/// The number of tasks that a node's state machine knows.
async fn known(node: &Node) -> usize {
    node.local().read(|control| control.machine().name_count()).await.unwrap()
}
