//! The questions that a backend answers in every stage of an import, without waiting for the next.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use uuid::Uuid;

use super::task::TaskRef;
use super::{Backend, inbox, nodes};
use crate::inspect::{TaskInfo, Trouble};
use crate::node::shared::error::{HandleError, RunError};
use crate::node::shared::local::LocalNode;
use crate::node::shared::unlinked::Unlinked;
use crate::registry::{Entry, TaskState};
use crate::rules::branch::{Header, Progress};
use crate::rules::ids::{Kind, Name};
use crate::rules::timeline::{CommandLog, FlowRecord};
use crate::store::{ActiveRuns, Count, Filter, Listing, Sample, Summary};
use crate::task::codec::Limits;

/// The read-only half of a [`Backend`]. Each default is the answer with neither a store nor a queue.
#[async_trait]
pub(crate) trait Inspection: Backend {
    fn node(&self) -> &Arc<LocalNode>;

    /// The size limits for a new run of a kind.
    fn limits(&self, _kind: &Kind) -> Limits {
        self.node().kinds.limits()
    }

    /// Whether [`command_all`](super::Operations::command_all) reaches every task that
    /// [has a row](Self::has_row): also one that a node has, and for a pause one that is queued.
    fn commands_all_rows(&self) -> bool {
        false
    }

    /// Lists inactive tasks.
    async fn list(&self, _filter: &Filter) -> Result<Listing, RunError> {
        Ok(Listing::default())
    }

    /// Counts the tasks that [`Self::list`] lists.
    async fn count(&self) -> Result<Vec<Count>, RunError> {
        Ok(Vec::new())
    }

    /// The trouble to show when [`Self::count`] has failed, if failed tasks can be hidden by that.
    fn trouble_without_counts(&self) -> Option<Trouble> {
        None
    }

    /// Whether the backend has a row for this task that it keeps current in every stage.
    fn has_row(&self, _entry: &Entry) -> bool {
        false
    }

    /// The summary of that row, if it comes within a second.
    async fn row(&self, _name: &Name) -> Option<Summary> {
        None
    }

    /// A run's last checkpoint of any size, or the part that the store has kept of it after the run's end.
    async fn kept_checkpoint(&self, _name: &Name, _run: Uuid) -> Result<Option<Bytes>, RunError> {
        Ok(None)
    }

    /// Has the peers send their quiet runs (Rule 30): all of them, or only that of a row.
    async fn fetch_quiet_runs(&self, _only: Option<&Summary>) {}

    /// As [`Self::row`], for a task that a node has. Does not wait for a store that is unavailable.
    async fn row_of_active(&self, _name: &Name) -> Option<Summary> {
        None
    }

    /// The task's last saved state. `has_record` says whether `Operations::record` has found the run.
    async fn state(
        &self,
        task: &TaskRef,
        info: &TaskInfo,
        _has_record: bool,
    ) -> Result<Option<Bytes>, HandleError> {
        nodes::inspect::state(task, info).await
    }

    /// The header of the last checkpoint of a task that has no loop.
    async fn last_header(&self, task: &TaskRef, info: &TaskInfo) -> Option<Header> {
        nodes::inspect::last_header(task, info).await
    }

    /// The record of a flow that has ended, unless only its node has it.
    async fn flow_record(&self, info: &TaskInfo) -> Option<FlowRecord> {
        nodes::inspect::flow_record(self.node(), info).await
    }

    /// The commands of a run, if the nodes do not log them.
    async fn commands(&self, _: &TaskInfo) -> Option<CommandLog> {
        None
    }

    /// The whole cluster's numbers for the charts, in periods of `minutes` from the minute `first`.
    async fn samples(&self, first: u32, minutes: u32) -> Result<Sampled, RunError> {
        let samples = nodes::inspect::samples(self.node(), first, minutes).await?;
        Ok(Sampled { samples, from_store: false })
    }

    /// The number of a run's unread signals, and whether they fill its inbox. `None` without an answer.
    async fn unread_signals(&self, info: &TaskInfo) -> Option<(usize, bool)> {
        inbox::unread_signals(self.as_dyn(), info).await
    }

    /// The checkpoint in a run's row, up to 1 MiB.
    async fn stored_checkpoint(
        &self,
        _name: &Name,
        _run: Uuid,
    ) -> Result<Option<(Header, Bytes)>, RunError> {
        Ok(None)
    }

    /// The progress in the run's record. `None` if there is no such record, or no answer.
    async fn committed_progress(&self, _task: &TaskRef) -> Option<Committed> {
        None
    }

    /// Whether the store does not answer.
    fn is_unavailable(&self) -> bool {
        false
    }

    // Nodes without a link.

    /// The nodes that use the same store, and that gossip does not reach. Empty without an answer.
    async fn unlinked(&self) -> Vec<Unlinked> {
        Vec::new()
    }

    /// Whether there may be such nodes. The answer needs no request, and can be a second old.
    fn may_have_unlinked(&self) -> bool {
        false
    }

    /// Lists and counts the tasks that those nodes have.
    async fn list_active(&self, _on: &[Unlinked], _: &Filter) -> Result<ActiveRuns, RunError> {
        Ok(ActiveRuns::default())
    }

    /// The active runs that gossip lacks, because their node stopped before it announced them. The
    /// filter's order and limit do not apply. Empty without an answer.
    async fn lost_quiet_runs(&self, _: &Filter) -> Vec<Summary> {
        Vec::new()
    }
}

/// The answer to [`Inspection::committed_progress`].
pub(crate) struct Committed {
    /// `None` if the record has no checkpoint.
    pub(crate) progress: Option<Progress>,
    /// `None` while a node has the task.
    pub(crate) state: Option<TaskState>,
}

/// The answer to [`Inspection::samples`].
pub(crate) struct Sampled {
    pub(crate) samples: Vec<Sample>,
    /// Whether the numbers outlive the nodes.
    pub(crate) from_store: bool,
}
