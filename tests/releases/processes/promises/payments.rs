//! The clients of the actors that send payments, and a rollback with dead letters.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Topology;
use super::clients::Client;
use super::cluster::{Cluster, PATIENCE};
use super::dice::Dice;
use super::faults::Faults;
use super::history::Entry;
use super::protocol::{Answer, Call};
use crate::support::Build;

impl Client {
    pub async fn one_payer(mut self, end: Instant, pause_ms: u64) {
        while Instant::now() < end {
            self.ask(Call::Pay(Some(self.cluster.unique()))).await;
            sleep(self.dice.millis(pause_ms)).await;
        }
    }

    /// Repeats the audit while payments may be on their way. Returns the number of dead letters.
    pub async fn audit(&mut self) -> Option<usize> {
        let until = Instant::now() + PATIENCE;
        while Instant::now() < until {
            if let Answer::Audited { sent, handled, dead_letters } = self.ask(Call::Audit).await
                && handled.len() + dead_letters >= sent.len()
            {
                return Some(dead_letters);
            }
            sleep(Duration::from_secs(1)).await;
        }
        None
    }
}

/// An actor with dead letters and a failed alarm goes to the `old` build, saves its state there, and comes back.
pub async fn roll_back(old: &Build, today: &Build, folder: &Path) -> Vec<Entry> {
    let cluster = Cluster::new(Topology::Queue, folder, false);
    for id in ["a", "b"] {
        cluster.start(id, today, false).await.ready().await;
    }
    let mut client = Client { cluster: cluster.clone(), dice: Dice(1), target: "Payer".to_owned() };
    for payment in 1..=24 {
        client.ask(Call::Pay(Some(payment))).await;
    }
    let before = client.audit().await;
    let mut faults = Faults {
        cluster: cluster.clone(),
        dice: Dice(2),
        database: None,
        requests: JoinSet::new(),
    };
    for build in [old, today] {
        for node in cluster.nodes() {
            faults.deploy(&node, build).await;
        }
        assert_eq!(client.ask(Call::Pay(None)).await, Answer::Accepted);
    }
    let after = client.audit().await;
    for node in cluster.nodes() {
        cluster.stop(&node, Signal::KILL).await;
    }
    assert_eq!((before, after), (Some(9), Some(9)));
    cluster.history()
}
