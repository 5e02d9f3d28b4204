//! Sends one command to all tasks that match a filter. A node keeps nothing between two batches.

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::selection::{Row, Selection, Source};
use crate::inspect::bulk::Pass;
use crate::inspect::scope::Scope;
use crate::inspect::words::count;
use crate::inspect::{
    BulkCommand, BulkCursor, BulkPreview, BulkProgress, Happened, Sort, TaskQuery,
};
use crate::node::backend::bulk::AT_ONCE;
use crate::node::{Node, RunError};
use crate::registry::Entry;
use crate::rules::claim::Want;
use crate::rules::ids::Name;
use crate::rules::record::NodeState;
use crate::store::{Filter, Listing, Summary};

const SAMPLE: usize = 10;
/// A batch begins no further work after this time.
const BATCH_TIME: Duration = Duration::from_millis(500);

impl Node {
    /// Retries, dismisses, cancels, pauses or resumes all tasks that match the query's filters. The
    /// query's order, offset and limit are ignored. Tasks that are created, or that fail, after the
    /// call has begun are left out.
    ///
    /// For a dry run, use [`Node::bulk_preview`]. To show progress, use [`Node::bulk_batch`].
    ///
    /// # Errors
    /// The store or the queue did not answer, or the node is closed or has not joined its cluster
    /// within `call_timeout`. With a store, a retry fails
    /// with [`RunError::OlderNode`] during a deploy from an older release. After an error, or if you
    /// drop the future, some tasks may have changed. It is safe to repeat the call.
    ///
    /// ```
    /// # async fn example(node: handover::Node, midnight_unix_ms: u64) -> handover::Result<()> {
    /// use handover::inspect::{BulkCommand, TaskQuery};
    ///
    /// let mut tonight = TaskQuery::default();
    /// tonight.kind = Some(handover::Kind::new("import")?);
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
        Ok(BulkPreview { total, sample: self.describe_rows(rows).await?, cursor })
    }

    /// Does about half a second's work of [`Node::bulk`]. Pass [`BulkPreview::cursor`] first, and
    /// then each batch's [`BulkProgress::next`], always with the same command and query.
    ///
    /// # Errors
    /// The same as for [`Node::bulk`]. Repeat the call with the same cursor, on any node.
    pub async fn bulk_batch(
        &self,
        command: BulkCommand,
        query: &TaskQuery,
        cursor: BulkCursor,
    ) -> Result<BulkProgress, RunError> {
        self.backend().check_bulk(command).await?;
        let (began, mut progress) =
            (Instant::now(), BulkProgress { next: Some(cursor), ..BulkProgress::default() });
        while let Some(cursor) = progress.next.take_if(|_| began.elapsed() < BATCH_TIME) {
            let selection = self.selection(command, query, &cursor).await?;
            let last = match (cursor.pass, selection.backlog_filter(0, AT_ONCE)) {
                (Pass::Nodes, _) => {
                    self.command_on_nodes(command, &selection, &mut progress).await?
                }
                (pass, Some(filter)) => {
                    let with_active = pass == Pass::BacklogAgain && selection.has_active_rows();
                    let filter = Filter { with_active, ..filter };
                    self.backend().command_all(command, filter, pass, &mut progress).await?
                }
                (_, None) => None,
            };
            progress.next = cursor.advance(last);
        }
        if progress.changed > 0 {
            let order = format!(
                "{} {} by filter",
                command.as_str(),
                count(progress.changed, "task", "tasks")
            );
            // The command stands, even if this node has closed since.
            let _ = self.local().record(None, Happened::Ordered { order, node: None }).await;
        }
        Ok(progress)
    }

    async fn selection(
        &self,
        command: BulkCommand,
        query: &TaskQuery,
        cursor: &BulkCursor,
    ) -> Result<Selection, RunError> {
        let until_unix_ms = Some(query.until_unix_ms.unwrap_or(u64::MAX).min(cursor.until_ms));
        let query =
            TaskQuery { until_unix_ms, sort: Sort::Name, descending: false, ..query.clone() };
        let all_rows = self.backend().commands_all_rows().await?;
        if !all_rows {
            self.until_joined().await?;
        }
        Ok(Selection { query, command: Some(command), after: cursor.after.clone(), all_rows })
    }

    /// A node that is joining knows only some tasks, and would report success without the others.
    async fn until_joined(&self) -> Result<(), RunError> {
        let mut views = self.local().board.views();
        let joined = views.wait_for(|view| view.state != NodeState::Joining || view.closed);
        timeout(self.local().call_timeout, joined).await.map(drop).map_err(|_| RunError::NotReady)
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

    /// The tasks that got the opposite command during an outage, and whose rows still lack it. The
    /// store's own search would take them for tasks that need no change.
    async fn ahead_of_rows(&self, selection: &Selection) -> Result<BTreeSet<Name>, RunError> {
        let opposite = match selection.command.filter(|_| selection.all_rows) {
            Some(BulkCommand::Pause) => Want::Run,
            Some(BulkCommand::Resume) => Want::Pause,
            _ => return Ok(BTreeSet::new()),
        };
        let (scope, mut runs) = (Scope::of(&selection.filter()), Vec::new());
        self.registry().scan(|it| {
            if self.backend().has_row(it) && it.is_active() && scope.has_name(&it.name) {
                runs.push((it.name.clone(), it.run.uuid));
            }
        });
        let versions = self.local().read(move |control| {
            let version_of = |(name, run): (Name, Uuid)| {
                let (want, version) = control.machine().command_of(&name, run)?;
                (want == opposite).then_some((name, version))
            };
            Vec::from_iter(runs.into_iter().filter_map(version_of))
        });
        let check = async |(name, version): (Name, u64)| {
            self.backend().row(&name).await.is_none_or(|row| row.version < version).then_some(name)
        };
        let checks = Vec::from_iter(versions.await?.into_iter().map(check));
        Ok(stream::iter(checks).buffered(AT_ONCE).filter_map(ready).collect().await)
    }

    async fn command_on_nodes(
        &self,
        command: BulkCommand,
        selection: &Selection,
        progress: &mut BulkProgress,
    ) -> Result<Option<Name>, RunError> {
        let has_listed_rows = selection.all_rows && selection.backlog_filter(0, 0).is_some();
        let ahead = self.ahead_of_rows(selection).await?;
        let is_elsewhere = |it: &Entry| {
            let is_in_store = (self.backend().has_row(it)
                && (!it.is_active() || selection.has_active_rows()))
                || (self.backend().lists(it) && has_listed_rows);
            it.expired || (is_in_store && !ahead.contains(&it.name))
        };
        // These come first, because a task moves from them to gossip when a node resumes it.
        let unlinked = self.unlinked_tasks(selection, 2 * AT_ONCE).await?.runs;
        let mut rows = self.select(selection, is_elsewhere, AT_ONCE).await?.rows;
        rows.extend(unlinked.into_iter().map(Row::of));
        rows.sort_unstable_by(|a, b| selection.compare(a, b));
        rows.dedup_by(|a, b| a.name == b.name);
        rows.truncate(AT_ONCE);
        let rows = rows.into_iter().map(|row| (row.name, None)).collect();
        Ok(self.backend().command_each(command, rows, Pass::Nodes, progress).await)
    }
}
