//! A cluster whose nodes stop, and start again with other settings.

use futures_util::future::join_all;
use tempfile::TempDir;

use super::workload::{Order, Workload};
use super::*;
use crate::inspect::Verdict;

/// The settings of a deploy.
#[derive(Clone)]
pub(super) struct Setup {
    /// Each node id has its own data directory, which outlives the node.
    pub(super) has_disk: bool,
    pub(super) has_queue: bool,
    /// Whether the nodes register the workload's kind.
    pub(super) has_kind: bool,
    pub(super) adjust: Arc<dyn Fn(NodeBuilder) -> NodeBuilder>,
}

impl Setup {
    pub(super) fn memory() -> Self {
        Self { has_disk: false, has_queue: true, has_kind: true, adjust: Arc::new(|node| node) }
    }

    pub(super) fn disk() -> Self {
        Self { has_disk: true, ..Self::memory() }
    }

    pub(super) fn without_queue(self) -> Self {
        Self { has_queue: false, ..self }
    }

    /// Adds any other setting, such as a store.
    pub(super) fn with(self, more: impl Fn(NodeBuilder) -> NodeBuilder + 'static) -> Self {
        let before = self.adjust;
        Self { adjust: Arc::new(move |node| more(before(node))), ..self }
    }
}

pub(super) struct Cluster {
    /// The live nodes, the oldest first.
    pub(super) nodes: Vec<Node>,
    pub(super) workload: Workload,
    disks: TempDir,
}

impl Cluster {
    pub(super) async fn new(ids: &[&str], setup: &Setup) -> Self {
        log();
        let disks = tempfile::tempdir().unwrap();
        let mut cluster = Self { nodes: Vec::new(), workload: Workload::default(), disks };
        cluster.start(ids, setup).await;
        cluster
    }

    /// Starts the nodes a, b and c, and brings runs into every stage.
    pub(super) async fn with_workload(setup: &Setup) -> Self {
        Self::with_workload_on(&["a", "b", "c"], setup).await
    }

    pub(super) async fn with_workload_on(ids: &[&str], setup: &Setup) -> Self {
        let mut cluster = Self::new(ids, setup).await;
        cluster.workload.start(&cluster.nodes).await;
        cluster.workload.enqueue(&cluster.nodes).await;
        cluster
    }

    pub(super) fn ids(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.session().node.to_string()).collect()
    }

    /// Starts a node, which need not become ready.
    pub(super) async fn launch(&mut self, id: &str, setup: &Setup) {
        let node = simulated(Node::builder(cluster_name())).node_id(id).revision("r1");
        let mut node = node.seeds(seeds_of(self.nodes.last())).in_memory().task(Asked);
        if setup.has_kind {
            node = node.task(Order(self.workload.effects.clone()));
        }
        if setup.has_queue {
            node = node.queue();
        }
        if setup.has_disk {
            node = node.data_dir(self.disks.path().join(id));
        }
        self.nodes.push((setup.adjust)(node).start().await.unwrap());
    }

    /// Starts these nodes together, and waits until they are ready.
    pub(super) async fn start(&mut self, ids: &[&str], setup: &Setup) {
        for id in ids {
            self.launch(id, setup).await;
        }
        for node in &self.nodes {
            timeout(3 * SOON, node.wait_ready()).await.expect("the node becomes ready").unwrap();
        }
    }

    /// Stops these nodes together, and returns the reports of their drains.
    pub(super) async fn drain(&mut self, ids: &[&str]) -> Vec<DrainReport> {
        let is_named = |node: &mut Node| ids.contains(&node.session().node.as_str());
        let leaving: Vec<Node> = self.nodes.extract_if(.., is_named).collect();
        assert_eq!(leaving.len(), ids.len(), "not all of {ids:?} are live");
        let stop = |node: Node| async move {
            let report = node.drain().await;
            // A peer that leaves at the same time may miss the goodbye.
            let left = node.leave().await;
            match node.drain().await.abandoned {
                lost if !lost.is_empty() => assert_eq!(left, Err(LeaveError::Lost(lost))),
                _ => assert!(matches!(left, Ok(()) | Err(LeaveError::Unheard { .. })), "{left:?}"),
            }
            report
        };
        join_all(leaving.into_iter().map(stop)).await
    }

    /// Stops these nodes together. Each must exit with the code 0.
    pub(super) async fn stop(&mut self, ids: &[&str]) {
        for report in self.drain(ids).await {
            assert_eq!(report.code(), 0, "{ids:?}: {report:?}");
        }
    }

    /// Renames a stopped node's data directory.
    pub(super) fn move_disk(&self, from: &str, to: &str) {
        std::fs::rename(self.disks.path().join(from), self.disks.path().join(to)).unwrap();
    }

    /// Starts each new node, and then stops the oldest node, as a Deployment does.
    pub(super) async fn replace(&mut self, new: &[&str], setup: &Setup) {
        for (old, new) in self.ids().iter().zip(new) {
            self.start(&[new], setup).await;
            self.stop(&[old]).await;
        }
    }

    /// Stops each node, and then starts it under the same id, as a StatefulSet does.
    pub(super) async fn roll(&mut self, setup: &Setup) {
        for id in self.ids() {
            self.stop(&[&id]).await;
            self.start(&[&id], setup).await;
        }
    }

    /// Stops all nodes together, and starts them again.
    pub(super) async fn restart(&mut self, setup: &Setup) {
        let ids = self.ids();
        let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
        self.stop(&ids).await;
        self.start(&ids, setup).await;
    }

    /// The first screen's texts with this reason.
    pub(super) async fn reported(&self, reason: &str) -> Option<String> {
        let troubles = self.nodes[0].overview().await.unwrap().troubles;
        let texts = troubles.into_iter().filter(|it| it.why.reason == reason).map(|it| it.why.text);
        texts.reduce(|all, text| all + "; " + &text)
    }

    pub(super) async fn assert_may_not_stop(&self, id: &str, text: &str, advice: &str) {
        sleep(3 * SECOND).await;
        let obstacles = self.nodes[0].rehearse_stop(id).await.unwrap().obstacles;
        let mut refusals = obstacles.iter().filter(|it| it.verdict == Verdict::No);
        assert!(
            refusals.any(|it| it.text.contains(text) && it.advice.contains(advice)),
            "{obstacles:?}"
        );
    }

    pub(super) async fn assert_first_screen_says(&self, text: &str, advice: &str) {
        sleep(15 * SECOND).await;
        for node in &self.nodes {
            let troubles = node.overview().await.unwrap().troubles;
            let matching = troubles.iter().filter(|it| it.why.text.contains(text));
            let mut remedies = matching.filter_map(|it| it.why.advice.as_ref());
            assert!(remedies.any(|it| it.contains(advice)), "{troubles:?}");
        }
    }

    /// Checks that each run continues where it was, and that no step has run twice.
    pub(super) async fn assert_all_continue(self) {
        let faults = self.workload.finish(&self.nodes).await;
        assert!(faults.is_empty(), "{}", faults.join("\n"));
        join_all(self.nodes.iter().map(Node::close)).await;
    }
}
