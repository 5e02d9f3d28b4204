//! Counts and groups the tasks that no node has: they wait in the store or the queue, or have ended.

use std::collections::BTreeMap;

use crate::inspect::{Overview, TaskInfo, Trouble, Why};
use crate::node::shared::records::task_state;
use crate::node::wire::question::keyed;
use crate::node::{Node, NodeClosed};
use crate::registry::{Entry, TaskState};
use crate::rules::ids::Kind;
use crate::store::{Count, Filter, Listing, State, Status, Summary};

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
        let (mut waiting, unlinked) = (counts.to_vec(), self.backend().unlinked().await);
        self.local()
            .read(move |control| {
                waiting.retain(|it| {
                    it.state == State::Waiting && control.admission(&it.kind, &unlinked).needs_you
                });
                waiting
            })
            .await
    }

    /// One trouble for each kind with failed tasks, or with tasks that no node can take.
    pub(super) async fn inactive_troubles(
        &self,
        counts: &[Count],
    ) -> Result<Vec<(String, Trouble)>, NodeClosed> {
        let mut groups = self.stranded_kinds(counts).await?;
        groups.extend(counts.iter().filter(|count| count.state == State::Failed).cloned());
        // The tasks of groups that the screen has no room for are still counted, with the last one.
        let hidden = groups.split_off(groups.len().min(Overview::MAX_TROUBLES));
        let (mut troubles, mut failures) = (Vec::new(), None);
        for Count { kind, state, runs, .. } in groups {
            let (kinds, states) = (vec![kind.clone()], vec![state]);
            let filter =
                Filter { kinds, states, limit: 1, ignores_total: true, ..Filter::default() };
            let mut first =
                self.backend().list(&filter).await.map(|it| it.runs).unwrap_or_default();
            if first.is_empty() && state == State::Failed {
                let failures = failures.get_or_insert_with(|| self.archived_failures());
                first.extend(failures.remove(&kind));
            }
            troubles.extend(self.group(first, runs).await?);
        }
        if counts.iter().any(|count| count.state == State::Waiting) {
            let states = vec![State::Waiting];
            let filter = Filter { states, with_note: true, limit: 1, ..Filter::default() };
            let Listing { runs, total, .. } =
                self.backend().list(&filter).await.unwrap_or_default();
            troubles.extend(self.group(runs, total).await?);
        }
        let runs: usize = hidden.iter().map(|count| count.runs).sum();
        if runs > 0 {
            let text = format!("{runs} tasks of other kinds have failed, or have no node");
            let why = Why::urgent("more_kinds", text, "list them with `handover tasks --failing`");
            troubles.push((
                why.reason.clone(),
                Trouble { task: None, node: None, why, alike: runs - 1 },
            ));
        }
        Ok(troubles)
    }

    /// One failed run of each kind from the archive.
    fn archived_failures(&self) -> BTreeMap<Kind, Summary> {
        let mut names = BTreeMap::new();
        self.registry().scan_archived(|it, state, _| {
            if state == TaskState::Failed && !names.contains_key(&it.kind) {
                names.insert(it.kind.clone(), it.name.as_str().to_owned());
            }
        });
        let summary = |(kind, name): (Kind, String)| Some((kind, archived(self.whereis(&name)?)?));
        names.into_iter().filter_map(summary).collect()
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
