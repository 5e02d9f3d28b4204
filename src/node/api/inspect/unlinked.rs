//! Adds the nodes to which this node has no link, and their tasks, to the first screen and to listings.

use std::collections::BTreeMap;

use tokio::time::timeout;

use super::selection::Selection;
use super::stopping::unknown;
use crate::inspect::{NodeInfo, Rest, TaskQuery, Trouble, Unanswered, Verdict};
use crate::node::shared::inquiry::ANSWER_TIMEOUT;
use crate::node::shared::unlinked::Unlinked;
use crate::node::wire::question::{OwnCount, keyed};
use crate::node::{Node, NodeClosed, RunError};
use crate::registry::TaskState;
use crate::rules::ids::Kind;
use crate::rules::record::NodeState;
use crate::store::client::node_of;
use crate::store::{ActiveRuns, Count, Filter, Listing, State, Summary};

/// Their part of the first screen.
#[derive(Default)]
pub(super) struct UnlinkedNodes {
    /// The nodes that poll the store.
    pub(super) nodes: Vec<NodeInfo>,
    /// The tasks of those nodes.
    pub(super) tasks: Vec<OwnCount>,
    /// The number of their parked tasks that the store counts as paused.
    pub(super) parked_as_paused: usize,
    /// Their tasks that need an operator: the first of each group, and the group's size.
    pub(super) troubled: Vec<(Summary, usize)>,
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
            Some((unlinked, active))
        };
        let (unlinked, ActiveRuns { counts, mut reported, .. }) =
            timeout(ANSWER_TIMEOUT, counting).await.ok()??;
        reported.retain(|(first, _)| first.report.as_ref().is_some_and(|it| it.needs_you));
        let mut all = UnlinkedNodes::default();
        for it in unlinked {
            let own = counts.iter().filter(|(session, ..)| *session == it.session.name);
            let tasks = own.clone().map(|(.., runs)| runs).sum();
            if !it.is_live() {
                all.ownerless += tasks;
                continue;
            }
            all.has_slot |= it.session.kinds.iter().any(|(_, has_slot)| *has_slot);
            let mut running: BTreeMap<_, _> = own.map(|(_, kind, runs)| (kind, *runs)).collect();
            let is_parked_here = |run: &Summary| {
                run.parked().is_some() && run.session.as_ref() == Some(&it.session.name)
            };
            for (first, runs) in reported.iter().filter(|(first, _)| is_parked_here(first)) {
                match (first.status.state(), running.get_mut(&first.kind)) {
                    (None, Some(running)) => *running = running.saturating_sub(*runs),
                    (Some(State::Paused), _) => all.parked_as_paused += runs,
                    _ => continue,
                }
                all.tasks.push(count(&first.kind, TaskState::Parked, *runs));
            }
            all.tasks.extend(
                running.into_iter().map(|(kind, runs)| count(kind, TaskState::Running, runs)),
            );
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
        Some(UnlinkedNodes { troubled: reported, ..all })
    }

    /// The troubles of the `groups` that nodes have reported, and of the quarantined tasks that no
    /// linked node has. `counts` are those of the store.
    pub(super) async fn troubles_in_rows(
        &self,
        mut groups: Vec<(Summary, usize)>,
        counts: &[Count],
    ) -> Result<Vec<(String, Trouble)>, NodeClosed> {
        if counts.iter().any(|count| count.state == State::Quarantined) {
            groups.extend(self.quarantined_elsewhere().await);
        }
        if groups.is_empty() {
            return Ok(Vec::new());
        }
        let (firsts, sizes): (Vec<_>, Vec<_>) = groups.into_iter().unzip();
        let firsts = self.describe_inactive(firsts).await?.into_iter().map(keyed);
        let trouble = |((key, first), size): (_, usize)| {
            (key, Trouble { alike: size.saturating_sub(1), ..first })
        };
        Ok(firsts.zip(sizes).map(trouble).collect())
    }

    async fn quarantined_elsewhere(&self) -> Option<(Summary, usize)> {
        let filter = Filter {
            states: vec![State::Quarantined],
            limit: TaskQuery::MAX_LIMIT,
            ..Filter::default()
        };
        let Listing { mut runs, total } =
            timeout(ANSWER_TIMEOUT, self.backend().list(&filter)).await.ok()?.ok()?;
        let is_here =
            |run: &mut Summary| self.registry().get(&run.name).is_some_and(|it| it.is_active());
        let here = runs.extract_if(.., is_here).count();
        Some((runs.into_iter().next()?, total.saturating_sub(here)))
    }

    /// The first `limit` selected tasks that those nodes have. The store does not know which of
    /// them sleep.
    pub(super) async fn unlinked_rows(
        &self,
        selection: &Selection,
        limit: usize,
    ) -> Result<Listing, RunError> {
        let query = &selection.query;
        let [running, parked] =
            [TaskState::Running, TaskState::Parked].map(|it| selection.has_state(it));
        if query.rest.is_some_and(|rest| rest != Rest::Awake) || !(running || parked) {
            return Ok(Listing::default());
        }
        let mut unlinked = self.unknown_to_gossip().await;
        unlinked.retain(|it| query.node.as_ref().is_none_or(|node| *node == it.node));
        let filter = Filter {
            reported: query.failing || !running,
            parked: (running != parked).then_some(parked),
            limit,
            ..active_rows(selection)
        };
        let active = self.backend().list_active(&unlinked, &filter).await?;
        Ok(Listing { runs: active.runs, total: active.counts.iter().map(|(.., runs)| runs).sum() })
    }

    /// The selected tasks that a peer had not announced when it stopped.
    pub(super) async fn lost_rows(&self, selection: &Selection) -> Vec<Summary> {
        let TaskQuery { rest, failing, node, .. } = &selection.query;
        let is_awake = rest.is_none_or(|rest| rest == Rest::Awake);
        if *failing || !is_awake || !selection.has_state(TaskState::Running) {
            return Vec::new();
        }
        let mut runs = self.backend().lost_quiet_runs(&active_rows(selection)).await;
        runs.retain(|run| node.is_none() || *node == run.session.as_deref().and_then(node_of));
        runs
    }
}

/// The selection as a filter for `Store::list_active`.
fn active_rows(selection: &Selection) -> Filter {
    let (states, sleeping) = (Vec::new(), None);
    Filter { states, sleeping, with_note: false, without_queued: false, ..selection.filter() }
}

fn count(kind: &Kind, state: TaskState, runs: usize) -> OwnCount {
    let tasks = u32::try_from(runs).unwrap_or(u32::MAX);
    OwnCount { kind: kind.clone(), state, rest: Rest::Awake, tasks }
}
