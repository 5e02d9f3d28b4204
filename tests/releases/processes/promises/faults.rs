//! Deploys, kills and outages, one at a time. Each comes with requests that are aimed at it.

use std::rc::Rc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::clients::Client;
use super::cluster::{Cluster, Node};
use super::dice::Dice;
use super::history::What;
use crate::postgres::Server;
use crate::support::Build;

/// The number of tasks that get requests at each moment of a fault.
const TARGETS: usize = 4;

pub struct Faults<'a> {
    pub cluster: Rc<Cluster>,
    pub dice: Dice,
    pub database: Option<&'a mut Server>,
    pub requests: JoinSet<()>,
}

impl Faults<'_> {
    /// Causes each fault in turn until the given time. New nodes run one of `builds`.
    pub async fn until(&mut self, end: Instant, builds: &[Build]) {
        let mut turn = self.dice.below(3);
        while Instant::now() < end {
            sleep(Duration::from_secs(1) + self.dice.millis(2000)).await;
            let (node, build) =
                (self.cluster.any_node(&mut self.dice).await, self.dice.pick(builds));
            match turn % 3 {
                0 => self.kill(&node, &build).await,
                1 if self.cluster.has_database() => self.outage(&node).await,
                _ => self.deploy(&node, &build).await,
            }
            turn += 1;
        }
    }

    pub async fn deploy(&mut self, old: &Node, build: &Build) {
        let new =
            self.cluster.start(&format!("n{}", self.cluster.unique()), build, old.is_web).await;
        self.greet(&new, old).await;
        self.aim(old, None, 100);
        self.cluster.stop(old, Signal::TERM).await;
    }

    /// Kills a node that has just accepted commands, or whose tasks have just got some.
    async fn kill(&mut self, node: &Node, build: &Build) {
        let other = self.cluster.any_node(&mut self.dice).await;
        self.aim(&other, Some(node), 50);
        self.aim(node, None, 400);
        sleep(self.dice.millis(150)).await;
        self.cluster.stop(node, Signal::KILL).await;
        let new = self.cluster.start(&node.id, build, node.is_web).await;
        self.greet(&new, &other).await;
    }

    async fn outage(&mut self, node: &Node) {
        self.aim(node, None, 100);
        sleep(self.dice.millis(100)).await;
        self.cluster.log(What::DatabaseDown);
        self.database.as_mut().unwrap().kill();
        self.aim(node, None, 1000);
        sleep(Duration::from_millis(500) + self.dice.millis(1500)).await;
        self.database.as_mut().unwrap().start().await;
        self.cluster.log(What::DatabaseUp);
        self.aim(node, None, 1000);
    }

    /// Sends a new node requests for the tasks of another, before it is ready and just after.
    pub async fn greet(&mut self, new: &Node, other: &Node) {
        self.aim(other, Some(new), 50);
        new.ready().await;
        self.aim(other, Some(new), 10);
    }

    /// Sends requests to a few tasks of `owner` within the next milliseconds.
    pub fn aim(&mut self, owner: &Node, through: Option<&Node>, within_ms: u64) {
        let tasks = self.cluster.tasks_on(owner);
        for _ in 0..TARGETS.min(tasks.len()) {
            let (target, mut dice) = (self.dice.pick(&tasks), self.dice.fork());
            let (delay, through) = (dice.millis(within_ms), through.cloned());
            let mut client = Client { cluster: self.cluster.clone(), dice, target };
            self.requests.spawn_local(async move {
                sleep(delay).await;
                client.burst(through).await;
            });
        }
    }
}
