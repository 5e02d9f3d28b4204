//! Listing tasks: this node chooses the page from its memory and from the store or the queue, and
//! asks the owners about that page alone.

use std::collections::{BTreeMap, BTreeSet};

use super::inactive::archived;
use super::selection::{Row, Selected, Selection, Source};
use crate::inspect::scope::children_prefix;
use crate::inspect::{TaskInfo, TaskPage, TaskQuery, Unanswered};
use crate::node::wire::question::{Question, Reply};
use crate::node::{Node, NodeClosed, RunError};
use crate::registry::{Entry, TaskState};
use crate::rules::family::{self, Parent};
use crate::rules::ids::{Kind, Name, SessionId};
use crate::store::{Filter, Listing, State};

/// # Operators: listings
impl Node {
    /// Returns one page of the cluster's tasks, with details from their owners. The list includes
    /// the tasks that wait or have ended in the store or the queue, if those answer. The method
    /// waits at most one second for the owners, or two seconds with [`TaskQuery::failing`], and
    /// half a second more with a store.
    /// [`TaskInfo::unanswered`] marks a task whose owner did not answer. Each call computes its
    /// page separately, so tasks that start or expire between calls shift the pages.
    ///
    /// # Errors
    /// Fails if the node was closed.
    pub async fn tasks(&self, query: &TaskQuery) -> Result<TaskPage, NodeClosed> {
        self.backend().fetch_quiet_runs(None).await;
        let selection = Selection { query: query.clone(), ..Selection::default() };
        let limit = query.limit.min(TaskQuery::MAX_LIMIT);
        let end = query.offset.saturating_add(limit);
        let (unlinked, lost) =
            tokio::join!(self.unlinked_rows(&selection, end), self.lost_rows(&selection));
        let mut unlinked = unlinked.unwrap_or_default();
        unlinked.total += lost.len();
        unlinked.runs.extend(lost);
        // No more rows can come from the nodes, so the backlog's rows before these are not on the page.
        let skipped = match query.failing {
            true => 0,
            false => query.offset.saturating_sub(self.registry().len() + unlinked.total),
        };
        let (backlog, backlog_error) =
            match self.backlog_rows(&selection, skipped, end - skipped).await {
                Ok(backlog) => (backlog, None),
                Err(RunError::Closed(closed)) => return Err(closed),
                // The texts of these two errors are about starting a task.
                Err(RunError::Store(error)) => (None, Some(error.to_string())),
                Err(RunError::TimedOut) => (None, Some("the request timed out".to_owned())),
                Err(error) => (None, Some(error.to_string())),
            };
        let is_listed = |entry: &Entry| backlog.is_some() && self.backend().lists(entry);
        let Selected { mut rows, mut total, parents, mut not_asked } =
            self.select(&selection, is_listed, end).await?;
        let Listing { mut runs, total: in_backlog, .. } = backlog.unwrap_or_default();
        // A task may have left its node between the two requests.
        let running: BTreeSet<&Name> = unlinked.runs.iter().map(|run| &run.name).collect();
        let moved = runs.extract_if(.., |run| running.contains(&run.name)).count();
        let in_backlog = (in_backlog + unlinked.total).saturating_sub(moved);
        runs.extend(unlinked.runs);
        let in_memory: BTreeSet<Name> = rows.iter().map(|row| row.name.clone()).collect();
        // A name whose last run has ended and whose next run is queued is listed as waiting.
        let queued: BTreeSet<&Name> =
            runs.iter().filter(|run| !run.status.is_ended()).map(|run| &run.name).collect();
        let replaced =
            rows.extract_if(.., |row| row.state.is_ended() && queued.contains(&row.name));
        let replaced: BTreeSet<Name> = replaced.map(|row| row.name).collect();
        total -= replaced.len();
        let (twice, runs): (Vec<_>, Vec<_>) = runs
            .into_iter()
            .partition(|run| in_memory.contains(&run.name) && !replaced.contains(&run.name));
        total += in_backlog.saturating_sub(twice.len());
        rows.extend(runs.into_iter().map(Row::of));
        rows.sort_unstable_by(|a, b| selection.compare(a, b));
        let page = rows.into_iter().skip(query.offset - skipped).take(limit);
        let mut tasks = self.describe_rows(page.collect()).await?;
        for task in &mut tasks {
            if parents.contains(&Parent::of(&task.name, family::tag(task.run))) {
                task.children_prefix = children_prefix(&task.name, task.run);
            }
        }
        if query.failing {
            not_asked.extend(
                self.unlinked_nodes().await.into_iter().flat_map(|it| it.nodes).map(|it| it.node),
            );
        }
        let seen_by = self.session().node.clone();
        Ok(TaskPage { seen_by, total, offset: query.offset, tasks, not_asked, backlog_error })
    }

    /// The matching tasks of the store or the queue. None if the query excludes them.
    async fn backlog_rows(
        &self,
        selection: &Selection,
        offset: usize,
        limit: usize,
    ) -> Result<Option<Listing>, RunError> {
        let Some(filter) = selection.backlog_filter(offset, limit) else { return Ok(None) };
        let query = &selection.query;
        let mut listing = self.backend().list(&filter).await?;
        if query.failing && filter.states.contains(&State::Waiting) {
            let counts = self.backend().count().await.unwrap_or_default();
            let stranded = self.stranded_kinds(&counts).await?.into_iter().map(|count| count.kind);
            let kinds: Vec<Kind> =
                stranded.filter(|kind| query.kind.as_ref().is_none_or(|it| it == kind)).collect();
            let filter = Filter { kinds, states: vec![State::Waiting], with_note: false, ..filter };
            if !filter.kinds.is_empty()
                && let Ok(Listing { mut runs, total }) = self.backend().list(&filter).await
            {
                let found = runs.len();
                runs.retain(|run| run.note.is_empty());
                listing.total += total.saturating_sub(found - runs.len());
                listing.runs.extend(runs);
            }
        }
        Ok(Some(listing))
    }

    /// Describes a page. Leaves out tasks that were forgotten meanwhile.
    pub(super) async fn describe_rows(&self, rows: Vec<Row>) -> Result<Vec<TaskInfo>, NodeClosed> {
        let (mut owned, mut inactive, mut names) = (Vec::new(), Vec::new(), Vec::new());
        for Row { name, source, .. } in rows {
            names.push(name.clone());
            match source {
                Source::Owner(owner) => owned.push((name, owner)),
                Source::Archive => inactive.extend(self.registry().get(&name).and_then(archived)),
                Source::Backlog(summary) => match self.registry().get(&name) {
                    // The owner of a paused or quarantined task knows more than the store.
                    Some(entry) if entry.is_active() && entry.run.uuid == summary.run => {
                        owned.push((name, entry.session));
                    }
                    _ => inactive.push(*summary),
                },
            }
        }
        let all =
            self.describe(owned).await?.into_iter().chain(self.describe_inactive(inactive).await?);
        let mut by_name: BTreeMap<_, _> = all.map(|task| (task.name.clone(), task)).collect();
        Ok(names.iter().filter_map(|name| by_name.remove(name)).collect())
    }

    /// Asks each task's owner about it, and speaks for those that do not answer. Leaves out tasks that were forgotten.
    pub(crate) async fn describe(
        &self,
        tasks: Vec<(Name, SessionId)>,
    ) -> Result<Vec<TaskInfo>, NodeClosed> {
        let mut by_owner = BTreeMap::<SessionId, Vec<Name>>::new();
        for (name, owner) in &tasks {
            by_owner.entry(owner.clone()).or_default().push(name.clone());
        }
        let owners: Vec<SessionId> = by_owner.keys().cloned().collect();
        let questions: Vec<_> =
            by_owner.into_iter().map(|(to, names)| (to, Question::Tasks(names))).collect();
        let (mut said, mut silent) = (BTreeMap::new(), BTreeMap::new());
        for (owner, answer) in owners.into_iter().zip(self.local().inquire_all(questions).await?) {
            match answer {
                Ok(Reply::Tasks(theirs)) => {
                    said.extend(theirs.into_iter().map(|task| (task.name.clone(), task)));
                }
                other => drop(silent.insert(owner, other.err().unwrap_or(Unanswered::TimedOut))),
            }
        }
        self.local()
            .read(move |control| {
                let describe = |(name, owner): (Name, SessionId)| {
                    said.remove(&name)
                        .or_else(|| control.describe(&name, silent.get(&owner).copied()))
                };
                tasks.into_iter().filter_map(describe).collect()
            })
            .await
    }

    /// The tasks that need a person, as far as gossip tells, among those whose owners have not answered.
    pub(super) async fn troubled_without(
        &self,
        answered: &BTreeSet<SessionId>,
    ) -> Result<Vec<TaskInfo>, NodeClosed> {
        let mut tasks = Vec::new();
        let is_over = |entry: &Entry| {
            let is_listed = entry.expired || self.backend().has_row(entry);
            !entry.is_active() && (entry.state != TaskState::Failed || is_listed)
        };
        self.registry().scan(|entry| {
            if !answered.contains(&entry.session) && !is_over(entry) {
                tasks.push((entry.name.clone(), entry.session.clone(), entry.state));
            }
        });
        tasks.sort_unstable_by(|a, b| a.0.as_str().cmp(b.0.as_str()));
        self.local()
            .read(move |control| {
                let describe = |(name, owner, state): (Name, SessionId, TaskState)| {
                    let why = control.reaches(&owner).err().unwrap_or(Unanswered::TimedOut);
                    let seems_well =
                        state == TaskState::Running && control.machine().blocker(&name).is_none();
                    if seems_well { None } else { control.describe(&name, Some(why)) }
                };
                tasks.into_iter().filter_map(describe).filter(|task| task.why.needs_you).collect()
            })
            .await
    }
}
