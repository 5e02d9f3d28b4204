//! Adds the nodes to which this node has no link, and their tasks, to the first screen and to listings.

use tokio::time::timeout;

use super::selection::Selection;
use super::stopping::unknown;
use crate::inspect::{NodeInfo, Rest, Unanswered, Verdict};
use crate::node::shared::inquiry::PATIENCE;
use crate::node::shared::unlinked::Unlinked;
use crate::node::wire::question::OwnCount;
use crate::node::{Node, RunError};
use crate::registry::TaskState;
use crate::rules::record::NodeState;
use crate::store::{Filter, Listing};

/// Their part of the first screen.
#[derive(Default)]
pub(super) struct UnlinkedNodes {
    /// The nodes that poll the store.
    pub(super) nodes: Vec<NodeInfo>,
    /// The tasks of those nodes.
    pub(super) running: Vec<OwnCount>,
    /// The number of tasks whose nodes have stopped polling.
    pub(super) ownerless: usize,
    /// One of the nodes can start a task.
    pub(super) has_slot: bool,
}

impl Node {
    /// Gossip already shows the other unlinked nodes, with their last tasks.
    async fn unknown_to_gossip(&self) -> Vec<Unlinked> {
        let mut unlinked = self.backend().unlinked().await;
        unlinked.retain(|it| !it.is_in_gossip);
        unlinked
    }

    /// `None` if the store has not counted their tasks within a second.
    pub(super) async fn unlinked_nodes(&self) -> Option<UnlinkedNodes> {
        let counting = async {
            let unlinked = self.unknown_to_gossip().await;
            let active = self.backend().list_active(&unlinked, &Filter::default()).await.ok()?;
            Some((unlinked, active.counts))
        };
        let (unlinked, counts) = timeout(PATIENCE, counting).await.ok()??;
        let mut all = UnlinkedNodes::default();
        for it in unlinked {
            let own = counts.iter().filter(|(session, ..)| *session == it.session.name);
            let tasks = own.clone().map(|(.., runs)| runs).sum();
            if !it.is_live() {
                all.ownerless += tasks;
                continue;
            }
            all.has_slot |= it.session.kinds.iter().any(|(_, has_slot)| *has_slot);
            all.running.extend(own.map(|(_, kind, runs)| OwnCount {
                kind: kind.clone(),
                state: TaskState::Running,
                rest: Rest::Awake,
                tasks: u32::try_from(*runs).unwrap_or(u32::MAX),
            }));
            all.nodes.push(NodeInfo {
                stop: Verdict::Unknown,
                stop_text: unknown(it.node.clone(), Unanswered::NoLink).text,
                node: it.node,
                revision: None,
                state: NodeState::Up,
                gone: None,
                labels: Vec::new(),
                zone: None,
                host: None,
                tasks,
                max_running: None,
                report: None,
                unanswered: Some(Unanswered::NoLink),
            });
        }
        Some(all)
    }

    /// The first `limit` selected tasks that those nodes have. The store does not know which of
    /// them sleep or fail.
    pub(super) async fn unlinked_rows(
        &self,
        selection: &Selection,
        limit: usize,
    ) -> Result<Listing, RunError> {
        let query = &selection.query;
        if query.failing
            || query.rest.is_some_and(|rest| rest != Rest::Awake)
            || !selection.has_state(TaskState::Running)
        {
            return Ok(Listing::default());
        }
        let mut unlinked = self.unknown_to_gossip().await;
        unlinked.retain(|it| query.node.as_ref().is_none_or(|node| *node == it.node));
        let filter = Filter {
            states: Vec::new(),
            sleeping: None,
            without_queued: false,
            limit,
            ..selection.filter()
        };
        let active = self.backend().list_active(&unlinked, &filter).await?;
        Ok(Listing { runs: active.runs, total: active.counts.iter().map(|(.., runs)| runs).sum() })
    }
}
