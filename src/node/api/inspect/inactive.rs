//! Counts and groups the tasks that no node has: they wait in the store or the queue, or have ended.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tokio::time::{Instant, timeout_at};

use crate::inspect::{Overview, TaskInfo, Trouble, Why};
use crate::node::shared::inquiry::ANSWER_TIMEOUT;
use crate::node::shared::records::task_state;
use crate::node::wire::question::keyed;
use crate::node::{Node, NodeClosed};
use crate::registry::{Entry, TaskState};
use crate::store::{Count, Filter, Listing, Order, State, Status, Summary};

/// A store may have any number of kinds, and the control thread must not wait for all of them.
const KINDS_AT_ONCE: usize = 256;
/// The most kinds without a node that the first screen shows, so that failures still fit.
const MAX_STRANDED: usize = 5;

/// The summary of a run that has ended and left gossip, unless its retention has expired.
pub(super) fn archived(entry: Entry) -> Option<Summary> {
    let status = match entry.state {
        TaskState::Finished => Status::Finished,
        TaskState::Failed => Status::Failed,
        TaskState::Cancelled => Status::Cancelled,
        _ => return None,
    };
    let kind = entry.retired.filter(|_| !entry.expired)?;
    Some(Summary::new(entry.name, entry.run.uuid, kind, status, entry.note))
}

impl Node {
    /// Counts the ended runs that only this node's archive has.
    pub(in crate::node) fn count_archived(&self) -> Vec<Count> {
        let count = |(kind, state, runs)| {
            let mut ends = [State::Finished, State::Failed, State::Cancelled].into_iter();
            Some(Count::new(kind, ends.find(|end| task_state(*end) == state)?, runs))
        };
        self.registry().archived_counts().into_iter().filter_map(count).collect()
    }

    /// Describes tasks from their summaries alone. This node stands in for their owners.
    pub(crate) async fn describe_inactive(
        &self,
        runs: Vec<Summary>,
    ) -> Result<Vec<TaskInfo>, NodeClosed> {
        let is_open = |it: &Summary| it.status.state().is_none_or(|it| it == State::Waiting);
        let unlinked =
            if runs.iter().any(is_open) { self.backend().unlinked().await } else { Vec::new() };
        self.local().read(move |control| control.describe_inactive(runs, &unlinked)).await
    }

    /// The kinds with waiting tasks that no node can take.
    pub(super) async fn stranded_kinds(&self, counts: &[Count]) -> Result<Vec<Count>, NodeClosed> {
        let unlinked = self.backend().unlinked().await;
        let (mut stranded, waiting) = (Vec::new(), |it: &&Count| it.state == State::Waiting);
        for counts in counts.chunks(KINDS_AT_ONCE) {
            let mut some: Vec<_> = counts.iter().filter(waiting).cloned().collect();
            let unlinked = unlinked.clone();
            let asking = self.local().read(move |control| {
                some.retain(|it| control.admission(&it.kind, &unlinked).needs_you);
                some
            });
            stranded.extend(asking.await?);
        }
        Ok(stranded)
    }

    /// One trouble for each kind with failed tasks, or with tasks that no node can take. `counts`
    /// are those of the store or the queue. Waits for their examples for a second at most.
    pub(super) async fn inactive_troubles(
        &self,
        counts: &[Count],
    ) -> Result<Vec<(String, Trouble)>, NodeClosed> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let list = async |filter: Filter| {
            let filter = (Instant::now() < deadline).then_some(filter)?;
            timeout_at(deadline, self.backend().list(&filter)).await.ok()?.ok()
        };
        let open = |count: &Count| count.runs.saturating_sub(count.dismissed);
        let mut groups = self.stranded_kinds(counts).await?;
        groups.sort_by_key(|count| Reverse(count.runs));
        let mut hidden = groups.split_off(groups.len().min(MAX_STRANDED));
        let failed = counts.iter().filter(|it| it.state == State::Failed && open(it) > 0);
        groups.extend(failed.cloned());
        hidden.extend(groups.split_off(groups.len().min(Overview::MAX_TROUBLES)));
        let mut troubles = Vec::new();
        for count in groups {
            let (kinds, states) = (vec![count.kind.clone()], vec![count.state]);
            let mut filter =
                Filter { kinds, states, limit: 1, ignores_total: true, ..Filter::default() };
            if count.dismissed > 0 {
                // A failure among many dismissed ones is most likely the newest.
                (filter.without_dismissed, filter.order, filter.descending) =
                    (true, Order::Time, true);
            }
            match list(filter).await {
                Some(first) => troubles.extend(self.group(first.runs, open(&count)).await?),
                None => hidden.push(count),
            }
        }
        for (first, runs) in self.archived_failures() {
            troubles.extend(self.group(vec![first], runs).await?);
        }
        if counts.iter().any(|count| count.state == State::Waiting) {
            let states = vec![State::Waiting];
            let filter = Filter { states, with_note: true, limit: 1, ..Filter::default() };
            let Listing { runs, total, .. } = list(filter).await.unwrap_or_default();
            troubles.extend(self.group(runs, total).await?);
        }
        // Tasks without an example are still counted, or the alert would miss them.
        let runs: usize = hidden.iter().map(open).sum();
        if runs > 0 {
            let text = "a task of a further kind has failed, or has no node";
            let why = Why::urgent("more_kinds", text, "list them with `handover tasks --failing`");
            troubles.push((
                why.reason.clone(),
                Trouble { task: None, node: None, why, alike: runs - 1 },
            ));
        }
        Ok(troubles)
    }

    /// The archive's failures that are not dismissed: for each kind, one of them and their number.
    fn archived_failures(&self) -> Vec<(Summary, usize)> {
        let (registry, mut kinds) = (self.registry(), BTreeMap::new());
        if registry.archived_counts().iter().any(|(_, state, _)| *state == TaskState::Failed) {
            registry.scan_archived(|it, state, _| {
                if state == TaskState::Failed && !registry.is_archived_dismissed(it) {
                    kinds.entry(it.kind.clone()).or_insert_with(|| (it.name.clone(), 0)).1 += 1;
                }
            });
        }
        let summary = |(name, runs)| Some((archived(registry.get(&name)?)?, runs));
        kinds.into_values().filter_map(summary).collect()
    }

    /// The trouble of `all` tasks, told by the first of them.
    async fn group(
        &self,
        first: Vec<Summary>,
        all: usize,
    ) -> Result<Option<(String, Trouble)>, NodeClosed> {
        let task = self.describe_inactive(first).await?.pop();
        Ok(task.map(keyed).map(|(key, trouble)| {
            (key, Trouble { node: None, alike: all.saturating_sub(1), ..trouble })
        }))
    }
}
