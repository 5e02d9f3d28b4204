//! Sends one command to all tasks that match a filter. A node keeps nothing between two batches.

use std::collections::BTreeSet;
use std::iter::successors;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::dead_letters::ActorPage;
use super::selection::{Row, Selection, Source};
use crate::inspect::bulk::Pass;
use crate::inspect::words::count;
use crate::inspect::{
    BulkCommand, BulkCursor, BulkPreview, BulkProgress, Happened, Sort, TaskQuery,
};
use crate::node::backend::bulk::AT_ONCE;
use crate::node::{Node, RunError};
use crate::registry::Entry;
use crate::rules::family;
use crate::rules::ids::Name;
use crate::rules::record::NodeState;
use crate::store::{Filter, Listing, Summary};

const SAMPLE: usize = 10;
/// A batch begins no further work after this time.
const MAX_BATCH_TIME: Duration = Duration::from_millis(500);

/// # Operators: commands by filter
impl Node {
    /// Retries, dismisses, cancels, pauses or resumes all tasks that match the query's filters. The
    /// query's order, offset and limit are ignored. Tasks that are created, or that fail, after the
    /// call has begun are left out. A retry also reaches [actors](crate::tasks::AnyTask::retry) with dead letters.
    ///
    /// # Errors
    /// The store or the queue did not answer, or the node is closed or has not joined its cluster
    /// within `call_timeout`. A retry, a dismissal or a cancel fails with
    /// [`RunError::Refused`] if the cluster has switched to a store since it began.
    /// After an error, or if you drop the future, some tasks may have changed. It is safe to repeat the call.
    ///
    /// ```
    /// # async fn example(node: handover::Node, midnight_unix_ms: u64) -> handover::Result<()> {
    /// use handover::inspect::{BulkCommand, TaskQuery};
    ///
    /// let mut tonight = TaskQuery::default();
    /// tonight.kind = Some(handover::tasks::Kind::new("import")?);
    /// tonight.since_unix_ms = Some(midnight_unix_ms);
    /// println!("{} retried", node.bulk(BulkCommand::Retry, &tonight).await?.changed);
    /// # Ok(()) }
    /// ```
    pub async fn bulk(
        &self,
        command: BulkCommand,
        query: &TaskQuery,
    ) -> Result<BulkProgress, RunError> {
        let next = Some(BulkCursor::start(self.local().clock.wall_ms()));
        let mut progress = BulkProgress { next, ..BulkProgress::default() };
        while let Some(cursor) = progress.next.take() {
            progress.add(self.bulk_batch(command, query, cursor).await?);
        }
        Ok(progress)
    }

    /// Counts the tasks that [`Node::bulk`] would change, and changes nothing. Cancel-safe.
    ///
    /// # Errors
    /// The store or the queue did not answer, or the node is closed.
    #[doc(hidden)]
    pub async fn bulk_preview(
        &self,
        command: BulkCommand,
        query: &TaskQuery,
    ) -> Result<BulkPreview, RunError> {
        let cursor = BulkCursor::start(self.local().clock.wall_ms());
        let selection = self.selection(command, query, &cursor).await?;
        let with_active = selection.has_active_rows();
        let filter = selection.backlog_filter(0, SAMPLE).map(|it| Filter { with_active, ..it });

        let is_elsewhere = |it: &Entry| {
            it.expired
                || (with_active && self.backend().has_row(it))
                || (self.backend().lists(it) && (filter.is_some() || !it.is_active()))
        };
        let selected = self.select(&selection, is_elsewhere, SAMPLE).await?;
        let unlinked = self.unlinked_tasks(&selection, SAMPLE).await?;
        let (mut rows, mut total) = (selected.rows, selected.total + unlinked.total);
        rows.extend(unlinked.runs.into_iter().map(Row::of));
        if let Some(filter) = filter {
            let mut runs = self.backend().list(&filter).await?.runs;
            let internal = runs.extract_if(.., |run| run.kind.is_internal()).count();
            total += self
                .backend()
                .list(&Filter { limit: 0, ..filter })
                .await?
                .total
                .saturating_sub(internal);
            rows.extend(runs.into_iter().map(|run| self.row_of(run)));
        }
        rows.sort_unstable_by(|a, b| selection.compare(a, b));
        rows.truncate(SAMPLE);
        let mut sample = self.describe_rows(rows).await?;
        let (actors, first) =
            Box::pin(self.count_actors_to_retry(&selection, SAMPLE - sample.len().min(SAMPLE)))
                .await?;
        sample.extend(first);
        Ok(BulkPreview { total: total + actors, sample, cursor })
    }

    /// Does about half a second's work of [`Node::bulk`]. Pass [`BulkPreview::cursor`] first, and
    /// then each batch's [`BulkProgress::next`], always with the same command and query.
    ///
    /// # Errors
    /// The same as for [`Node::bulk`]. Repeat the call with the same cursor, on any node. After a
    /// switch to a store, begin again with [`Node::bulk_preview`].
    #[doc(hidden)]
    pub async fn bulk_batch(
        &self,
        command: BulkCommand,
        query: &TaskQuery,
        cursor: BulkCursor,
    ) -> Result<BulkProgress, RunError> {
        self.local().until_majority(None, self.local().call_timeout).await?;
        self.backend().call(None, |it| it.check_bulk(command)).await?;
        let until_ms = cursor.until_ms;
        let (began, mut progress) =
            (Instant::now(), BulkProgress { next: Some(cursor), ..BulkProgress::default() });
        while let Some(cursor) = progress.next.take_if(|_| began.elapsed() < MAX_BATCH_TIME) {
            let selection = self.selection(command, query, &cursor).await?;
            let last = self.command_batch(command, &selection, cursor.pass, &mut progress).await?;
            progress.next = cursor.advance(last);
        }
        if progress.changed > 0 {
            let description = format!(
                "{} {} by filter",
                command.as_str(),
                count(progress.changed, "task", "tasks")
            );
            // The command stands, even if this node has closed since.
            let _ = self
                .local()
                .record(None, Happened::Ordered { order: description, node: None })
                .await;
        }
        // The row of an imported failure has the import's time, so the cursor leaves it out.
        let needs_failures = !matches!(command, BulkCommand::Pause | BulkCommand::Resume);
        if needs_failures && self.0.has_switched_since(until_ms) {
            let why = "the cluster has switched to its store since this command began";
            return Err(RunError::Refused(why.to_owned()));
        }
        Ok(progress)
    }

    /// Gives the command to the next tasks of a pass. Returns the last name if there may be more.
    pub(in crate::node) async fn command_batch(
        &self,
        command: BulkCommand,
        selection: &Selection,
        pass: Pass,
        progress: &mut BulkProgress,
    ) -> Result<Option<Name>, RunError> {
        if pass == Pass::Nodes {
            return self.command_on_nodes(command, selection, progress).await;
        }
        let Some(filter) = selection.backlog_filter(0, AT_ONCE) else { return Ok(None) };
        // A parent would take the cancel of its child for an error, and handle that.
        let parents_first = pass == Pass::Backlog && command == BulkCommand::Cancel;
        if parents_first && !selection.all_rows {
            self.cancel_parents(selection, &filter, progress).await?;
        }
        let with_parents = parents_first && selection.has_active_rows();
        let with_active = pass == Pass::BacklogAgain && selection.has_active_rows();
        let filter = Filter { with_active, with_parents, ..filter };
        self.backend().call(None, |it| it.command_all(command, filter, pass, progress)).await
    }

    pub(in crate::node) async fn selection(
        &self,
        command: BulkCommand,
        query: &TaskQuery,
        cursor: &BulkCursor,
    ) -> Result<Selection, RunError> {
        self.local().ensure_open()?;
        let until_unix_ms = Some(query.until_unix_ms.unwrap_or(u64::MAX).min(cursor.until_ms));
        let query =
            TaskQuery { until_unix_ms, sort: Sort::Name, descending: false, ..query.clone() };
        let all_rows = self.backend().commands_all_rows();
        if !all_rows {
            self.until_joined().await?;
        }
        let (command, after) = (Some(command), cursor.after.clone());
        let mut selection = Selection { query, command, after, all_rows, ..Selection::default() };
        // The search lists the queue, which is too much for each batch of that queue.
        if selection.has_pending_undos() && (cursor.after.is_none() || cursor.pass == Pass::Nodes) {
            selection.failed_parents =
                self.backend().failed_parents(&selection.query.prefix).await?;
        }
        Ok(selection)
    }

    /// A node that is joining or resuming knows only some tasks, and would report success without the others.
    async fn until_joined(&self) -> Result<(), RunError> {
        let mut views = self.local().shared_state.views();
        let joined = views.wait_for(|view| view.state != NodeState::Joining || view.closed);
        timeout(self.local().call_timeout, joined)
            .await
            .map(drop)
            .map_err(|_| RunError::NotReady)?;
        self.local().until_resumed().await.map_err(RunError::Refused)
    }

    /// The node that has a run describes it better than the store does.
    fn row_of(&self, run: Summary) -> Row {
        let entry =
            self.registry().get(&run.name).filter(|it| it.run.uuid == run.run && it.is_active());
        let mut row = Row::of(run);
        if let Some(entry) = entry {
            row.source = Source::Owner(entry.session);
        }
        row
    }

    /// The selected tasks of nodes that gossip does not know, as after a crash of all nodes. Empty if
    /// the store's own search finds them.
    async fn unlinked_tasks(
        &self,
        selection: &Selection,
        limit: usize,
    ) -> Result<Listing, RunError> {
        if !selection.all_rows || selection.has_active_rows() {
            return Ok(Listing::default());
        }
        let Listing { mut runs, total } = self.unlinked_rows(selection, limit).await?;
        let internal = runs.extract_if(.., |run| run.kind.is_internal()).count();
        Ok(Listing { runs, total: total.saturating_sub(internal) })
    }

    /// Cancels the selected tasks on nodes that have descendants in this batch of the backlog.
    async fn cancel_parents(
        &self,
        selection: &Selection,
        batch: &Filter,
        progress: &mut BulkProgress,
    ) -> Result<(), RunError> {
        let runs = self.backend().list(batch).await?.runs;
        let parent = |name: &Name| Some(family::parent_of(name)?.0.name);
        let ancestors: BTreeSet<_> =
            runs.iter().flat_map(|run| successors(parent(&run.name), parent)).collect();
        if ancestors.is_empty() {
            return Ok(());
        }
        let selection = Selection { after: None, ..selection.clone() };
        let skips = |it: &Entry| !ancestors.contains(&it.name) || self.backend().lists(it);
        let parents = self.select(&selection, skips, 0).await?.rows;
        let parents = parents.into_iter().map(|row| (row.name, None)).collect();
        self.backend().command_each(BulkCommand::Cancel, parents, Pass::Backlog, progress).await;
        Ok(())
    }

    async fn command_on_nodes(
        &self,
        command: BulkCommand,
        selection: &Selection,
        progress: &mut BulkProgress,
    ) -> Result<Option<Name>, RunError> {
        let has_listed_rows = selection.all_rows && selection.backlog_filter(0, 0).is_some();
        let is_elsewhere = |it: &Entry| {
            it.expired
                || (self.backend().has_row(it) && (!it.is_active() || selection.has_active_rows()))
                || (self.backend().lists(it) && has_listed_rows)
        };
        // These come first, because a task moves from them to gossip when a node resumes it.
        let unlinked = self.unlinked_tasks(selection, 2 * AT_ONCE).await?.runs;
        let mut rows = self.select(selection, is_elsewhere, AT_ONCE).await?.rows;
        rows.extend(unlinked.into_iter().map(Row::of));
        rows.sort_unstable_by(|a, b| selection.compare(a, b));
        rows.dedup_by(|a, b| a.name == b.name);
        rows.truncate(AT_ONCE);
        // Both pages must end at the same name.
        let ActorPage { mut actors, last } = Box::pin(self.actors_to_retry(selection)).await?;
        let is_covered = |name: &Name, last: &Option<Name>| {
            last.as_ref().is_none_or(|last| name.as_str() <= last.as_str())
        };
        let rows =
            rows.into_iter().filter(|row| is_covered(&row.name, &last)).map(|row| (row.name, None));
        let last = self
            .backend()
            .command_each(command, rows.collect(), Pass::Nodes, progress)
            .await
            .or(last);
        actors.retain(|it| is_covered(&it.name, &last));
        self.retry_actors(&actors, progress).await;
        Ok(last)
    }
}
