//! Sends one command to all tasks that match a filter. A node keeps nothing between two batches.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::selection::{Row, Selection, Source};
use crate::inspect::bulk::Pass;
use crate::inspect::words::count;
use crate::inspect::{
    BulkCommand, BulkCursor, BulkPreview, BulkProgress, Happened, Sort, TaskQuery,
};
use crate::node::shared::records::is_in_ledger;
use crate::node::{Handle, HandleError, Node, RunError};
use crate::registry::Entry;
use crate::rules::compat::Feature;
use crate::rules::ids::Name;
use crate::store::client::retention;
use crate::store::{Action, Applied, Filter};

const SAMPLE: usize = 10;
/// The number of runs that one statement changes in a ledger.
const LEDGER_BATCH: usize = 2000;
/// The number of other tasks that get the command at once.
const AT_ONCE: usize = 256;
/// A batch begins no further work after this time.
const BATCH_TIME: Duration = Duration::from_millis(500);

fn selection(command: BulkCommand, query: &TaskQuery, cursor: &BulkCursor) -> Selection {
    let until_unix_ms = Some(query.until_unix_ms.unwrap_or(u64::MAX).min(cursor.until_ms));
    let query = TaskQuery { until_unix_ms, sort: Sort::Name, descending: false, ..query.clone() };
    Selection { query, command: Some(command), after: cursor.after.clone() }
}

impl Node {
    /// Retries, cancels, pauses or resumes all tasks that match the query's filters. The query's
    /// order, offset and limit are ignored. Tasks that are created, or that fail, after the call has
    /// begun are left out.
    ///
    /// For a dry run, use [`Node::bulk_preview`]. To show progress, use [`Node::bulk_batch`].
    ///
    /// # Errors
    /// The store or the queue did not answer, or the node is closed. With a store, a retry fails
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
        let next = Some(BulkCursor::start(self.0.clock.wall_ms()));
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
        let cursor = BulkCursor::start(self.0.clock.wall_ms());
        let selection = selection(command, query, &cursor);
        let filter = selection.backlog_filter(0, SAMPLE);
        let has_ledger = self.ledger().is_some();
        let is_elsewhere = |it: &Entry| {
            it.expired || (has_ledger && is_in_ledger(it) && (filter.is_some() || !it.is_active()))
        };
        let selected = self.select(&selection, is_elsewhere, SAMPLE).await?;
        let (mut rows, mut total) = (selected.rows, selected.total);
        if let Some(filter) = filter {
            let mut runs = self.list_inactive(&filter).await?.runs;
            let internal = runs.extract_if(.., |run| run.kind.is_internal()).count();
            total += self
                .list_inactive(&Filter { limit: 0, ..filter })
                .await?
                .total
                .saturating_sub(internal);
            rows.extend(runs.into_iter().map(Row::of));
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
        // An older node would take the failure in its memory for the newer fact, and store it again.
        if command == BulkCommand::Retry
            && self.ledger().is_some()
            && let Some(node) = self.older_node(Feature::StoreRetries).await?
        {
            return Err(RunError::OlderNode { feature: "a retry by filter", node });
        }
        let (began, mut progress) =
            (Instant::now(), BulkProgress { next: Some(cursor), ..BulkProgress::default() });
        while let Some(cursor) = progress.next.take_if(|_| began.elapsed() < BATCH_TIME) {
            let selection = selection(command, query, &cursor);
            let last = match (cursor.pass, selection.backlog_filter(0, AT_ONCE)) {
                (Pass::Nodes, _) => {
                    self.command_on_nodes(command, &selection, &mut progress).await?
                }
                (pass, Some(filter)) => {
                    self.command_backlog(command, filter, pass, &mut progress).await?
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
            let _ = self.record(None, Happened::Ordered { order, node: None }).await;
        }
        Ok(progress)
    }

    /// Returns the last name that got the command, or `None` at the end of the pass.
    async fn command_backlog(
        &self,
        command: BulkCommand,
        filter: Filter,
        pass: Pass,
        progress: &mut BulkProgress,
    ) -> Result<Option<Name>, RunError> {
        let Some(client) = self.ledger() else {
            let rows = self.list_inactive(&filter).await?.runs.into_iter().map(Row::of).collect();
            return Ok(self.command_each(command, rows, pass, progress).await);
        };
        let action = match command {
            BulkCommand::Retry => Action::Retry,
            BulkCommand::Pause => Action::Pause,
            BulkCommand::Resume => Action::Resume,
            BulkCommand::Cancel => Action::Cancel {
                retention: filter
                    .kinds
                    .first()
                    .map_or(retention(None), |kind| self.retention_of(kind)),
            },
        };
        let Applied { changed, locked, last } =
            client.apply_all(&Filter { limit: LEDGER_BATCH, ..filter }, &action).await?;
        progress.changed += changed;
        if locked > 0 && pass == Pass::BacklogAgain {
            progress.fail(
                locked,
                [format!("a transaction has locked {}", count(locked, "task", "tasks"))],
            );
        }
        Ok(last)
    }

    async fn command_on_nodes(
        &self,
        command: BulkCommand,
        selection: &Selection,
        progress: &mut BulkProgress,
    ) -> Result<Option<Name>, RunError> {
        let is_elsewhere =
            |it: &Entry| it.expired || (self.ledger().is_some() && it.in_store && !it.is_active());
        let mut rows = self.select(selection, is_elsewhere, AT_ONCE).await?.rows;
        rows.sort_unstable_by(|a, b| selection.compare(a, b));
        rows.truncate(AT_ONCE);
        Ok(self.command_each(command, rows, Pass::Nodes, progress).await)
    }

    async fn command_each(
        &self,
        command: BulkCommand,
        rows: Vec<Row>,
        pass: Pass,
        progress: &mut BulkProgress,
    ) -> Option<Name> {
        let last = rows.get(AT_ONCE - 1).map(|row| row.name.clone());
        let commands: Vec<_> =
            rows.into_iter().map(|row| Box::pin(self.command_one(command, row))).collect();
        let mut results = stream::iter(commands).buffered(AT_ONCE);
        while let Some((name, result)) = results.next().await {
            match result {
                Ok(()) => progress.changed += 1,
                Err(HandleError::Ended | HandleError::Cancelled | HandleError::Superseded) => {}
                // A later pass finds the task again.
                Err(_) if pass == Pass::Backlog => {}
                Err(error) => progress.fail(1, [format!("{name}: {error}")]),
            }
        }
        last
    }

    async fn command_one(&self, command: BulkCommand, row: Row) -> (Name, Result<(), HandleError>) {
        let task = Handle::of_any_kind(self.clone(), Ok(row.name.clone()));
        let result = match (command, row.source) {
            (BulkCommand::Cancel, Source::Backlog(summary)) => self.cancel_inactive(*summary).await,
            (BulkCommand::Cancel, _) => task.cancel().await,
            (BulkCommand::Retry, _) => task.retry().await,
            (BulkCommand::Pause, _) => task.pause().await,
            (BulkCommand::Resume, _) => task.resume().await,
        };
        (row.name, result)
    }
}
