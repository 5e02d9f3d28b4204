//! Changes that an operator plans for the whole cluster. The clients continue meanwhile, and the
//! checker does not know of the changes, so they excuse nothing.

use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::Signal;
use tokio::time::sleep;

use super::cluster::Node;
use super::faults::Faults;
use super::history::What;

/// The longest delays before a node returns. The last exceeds all of the subject's timeouts.
const DELAYS_MS: [u64; 3] = [100, 3000, 15_000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// All nodes stop, and return on their data directories.
    FullRestart,
    /// A rolling deploy replaces the queue with Postgres.
    RollingSwitch,
    /// All nodes stop, and return on their data directories with Postgres instead of the queue.
    SwitchAfterStop,
}

impl Faults<'_> {
    pub async fn change(&mut self, change: Change) {
        self.cluster.log(What::Note(format!("{change:?} begins")));
        if let Some(database) = &self.database {
            self.cluster.use_database(database.url());
        }
        match change {
            Change::FullRestart | Change::SwitchAfterStop => self.restart_all().await,
            Change::RollingSwitch => {
                for old in self.dice.shuffled(self.cluster.nodes()) {
                    self.deploy(&old, &old.build).await;
                    sleep(self.dice.millis(2000)).await;
                }
            }
        }
        self.cluster.log(What::Note(format!("{change:?} is over")));
    }

    pub async fn restart_all(&mut self) {
        let nodes = self.dice.shuffled(self.cluster.nodes());
        self.stop_in_groups(&nodes).await;
        // A StatefulSet starts a node only when the node before it is ready.
        let is_ordered = self.dice.one_in(2);
        for (number, old) in self.dice.shuffled(nodes.clone()).iter().enumerate() {
            let longest = if number == 0 { DELAYS_MS[0] } else { self.dice.pick(&DELAYS_MS) };
            sleep(Duration::from_millis(longest / 2) + self.dice.millis(longest / 2)).await;
            let new = self.cluster.start(&old.id, &old.build, old.is_web).await;
            let last_owner = &nodes[nodes.len() - 1];
            self.aim(last_owner, Some(&new), 1000);
            if is_ordered {
                self.greet(&new, last_owner).await;
            }
        }
        join_all(self.cluster.nodes().iter().map(Node::ready)).await;
    }

    /// Stops the nodes in turn, all together, or some in turn and some together.
    async fn stop_in_groups(&mut self, mut nodes: &[Node]) {
        while !nodes.is_empty() {
            let size = self.dice.pick(&[1, 1, 1, 2, nodes.len()]).min(nodes.len());
            let (group, rest) = nodes.split_at(size);
            sleep(self.dice.millis(1500)).await;
            for node in group {
                self.aim(node, None, 100);
            }
            sleep(self.dice.millis(100)).await;
            join_all(group.iter().map(|node| self.cluster.stop(node, Signal::TERM))).await;
            nodes = rest;
        }
    }
}
