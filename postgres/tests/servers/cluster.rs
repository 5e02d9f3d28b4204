//! Nodes in this process, and a task that notes each of its steps.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use handover::tasks::Fence;
use handover::{Cx, Error, Node, NodeBuilder, Result, Retry, Step, Task, Timing};
use handover_postgres::Postgres;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::support::{SOON, Server, connect, until};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Order {
    pub(crate) steps: u64,
    pub(crate) step_ms: u64,
    /// Each step waits for its checkpoint.
    pub(crate) forced: bool,
    /// Each step writes a row of `payments` to this database, in a fenced transaction.
    pub(crate) pays_at: Option<String>,
    /// The step that fails for good, once.
    pub(crate) fails_at: Option<u64>,
}

impl Order {
    pub(crate) fn of(steps: u64) -> Self {
        Self { steps, step_ms: 20, ..Self::default() }
    }

    pub(crate) fn endless() -> Self {
        Self::of(u64::MAX)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Stepped {
    pub(crate) name: String,
    pub(crate) step: u64,
    pub(crate) fence: Fence,
    pub(crate) attempt: u32,
    pub(crate) key: String,
}

/// The kind, with the steps that have begun on all nodes.
#[derive(Clone, Default)]
pub(crate) struct Count(Arc<Mutex<Vec<Stepped>>>);

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = Order;
    type State = u64;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, order: &Order, done: &mut u64) -> Result<Step<u64>> {
        *done += 1;
        let is_first = self.steps(cx.name()).iter().all(|earlier| earlier.step != *done);
        let (name, key) = (cx.name().to_owned(), cx.effect_key("pay", *done));
        let stepped = Stepped { name, step: *done, fence: cx.fence(), attempt: cx.attempt(), key };
        self.0.lock().unwrap().push(stepped.clone());
        if order.fails_at == Some(*done) && is_first {
            return Err(Error::fatal("a \0 in the input"));
        }
        sleep(Duration::from_millis(order.step_ms)).await;
        if let Some(url) = &order.pays_at {
            let mut client = connect(url).await?;
            let tx = client.transaction().await?;
            handover_postgres::fence(&tx, cx).await?;
            let Stepped { name, step, fence, .. } = stepped;
            let row = format!(
                "insert into payments (name, step, epoch) values ('{name}', {step}, {})",
                fence.epoch.0
            );
            tx.batch_execute(&row).await?;
            tx.commit().await?;
        }
        if order.forced {
            cx.checkpoint_now();
        }
        Ok(if *done < order.steps { Step::More } else { Step::Done(*done) })
    }

    fn retry(&self) -> Retry {
        Retry::default()
            .attempts(1000)
            .delays(Duration::from_millis(50), Duration::from_millis(200))
    }
}

impl Count {
    pub(crate) fn all(&self) -> Vec<Stepped> {
        self.0.lock().unwrap().clone()
    }

    pub(crate) fn steps(&self, name: &str) -> Vec<Stepped> {
        self.0.lock().unwrap().iter().filter(|step| step.name == name).cloned().collect()
    }

    pub(crate) fn numbers(&self, name: &str) -> Vec<u64> {
        self.steps(name).iter().map(|stepped| stepped.step).collect()
    }

    /// Waits for so many further steps, and returns the last.
    pub(crate) async fn goes_on(&self, name: &str, steps: usize) -> Stepped {
        let before = self.steps(name).len();
        until(&format!("{name} goes on"), async || self.steps(name).len() >= before + steps).await;
        self.steps(name).pop().unwrap()
    }

    /// Waits for a step on this node, and returns the first.
    pub(crate) async fn runs_on(&self, name: &str, node: &Node) -> Stepped {
        let nonce = node.session().nonce.to_string();
        let first =
            || self.steps(name).into_iter().find(|step| step.fence.session.ends_with(&nonce));
        until(&format!("{name} runs on {}", node.session()), async || first().is_some()).await;
        first().unwrap()
    }

    pub(crate) async fn builder(&self, id: &str, url: &str) -> NodeBuilder {
        self.without_store(id).store(Postgres::connect(url).await.unwrap())
    }

    pub(crate) fn without_store(&self, id: &str) -> NodeBuilder {
        let (mut timing, ms) = (Timing::default(), Duration::from_millis);
        (timing.gossip_interval, timing.takeover_delay, timing.solo_after) =
            (ms(100), ms(100), ms(50));
        (timing.silence_floor, timing.fence_after, timing.boot_wait) = (ms(5000), ms(2000), ms(0));
        let node =
            Node::builder(observer::cluster_name()).node_id(id).revision("r1").timing(timing);
        node.checkpoint_every(ms(200), 1 << 20).in_memory().task(self.clone())
    }

    /// A node that joins the other one, or is a cluster of its own.
    pub(crate) async fn node(&self, id: &str, url: &str, beside: Option<&Node>) -> Node {
        ready(self.builder(id, url).await, beside).await
    }
}

pub(crate) async fn ready(node: NodeBuilder, beside: Option<&Node>) -> Node {
    let node = match beside {
        Some(seed) => node.seeds(seed.address()),
        None => node,
    };
    let node = node.start().await.unwrap();
    soon(node.wait_ready()).await.unwrap();
    if let Some(seed) = beside {
        let is_up = |peer: &handover::nodes::PeerStatus| {
            peer.session == *node.session()
                && peer.linked
                && !peer.kinds.is_empty()
                && peer.state == handover::nodes::NodeState::Up
        };
        until("the seed knows it", async || seed.peers().iter().any(is_up)).await;
    }
    node
}

pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(SOON, future).await.expect("in time")
}

pub(crate) async fn until_reason(node: &Node, name: &str, reason: &str) -> String {
    let why = async || node.task(name).why().await.ok().filter(|why| why.reason == reason);
    let mut found = None;
    until(&format!("{name}: {reason}"), async || {
        found = why().await;
        found.is_some()
    })
    .await;
    found.unwrap().text
}

#[needs::postgres]
#[tokio::test]
async fn overview_says_when_the_store_has_not_counted() {
    let server = Server::new().await;
    let node = Count::default().node("a", &server.url(), None).await;
    let locker = connect(&server.url()).await.unwrap();
    // Counts are cached for a moment, and a lock of 5 s would be reported as an outage.
    let is_reported = async || {
        locker.batch_execute("begin; lock handover.tasks").await.unwrap();
        let overview = node.overview().await.unwrap();
        locker.batch_execute("commit").await.unwrap();
        overview.needs_you == 1 && overview.troubles[0].why.reason == "uncounted"
    };
    until("the overview reports the missing counts", is_reported).await;
}
