//! The backend of a node with a store. The task's row decides, in every stage of a run.
//! Kinds in another mode than `store` have no row, and use the cluster's code.

mod access;
mod commands;
mod dismiss;
mod ends;
mod quiet;
mod retry;
mod sleepers;
mod starts;
mod unlinked;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

pub(super) use self::access::StoreAccess;
pub(super) use self::sleepers::Sleepers;
use super::Wake;
use super::retry::{Failure, FailureRecord, Found, continue_in_gossip};
use super::signals::signal_in_gossip;
use super::starts::NewRun;
use super::task::TaskRef;
use super::{Backend, Committed, Inspection, Operations, Sampled, inbox, nodes};
use crate::checkpoint::envelope;
use crate::inspect::bulk::Pass;
use crate::inspect::summary::uncounted;
use crate::inspect::words::count;
use crate::inspect::{BulkCommand, BulkProgress, TaskInfo, Trouble};
use crate::node::shared::error::{ControlError, HandleError, OutputError, RunError, SignalError};
use crate::node::shared::inquiry::ANSWER_TIMEOUT;
use crate::node::shared::local::LocalNode;
use crate::node::shared::unlinked::Unlinked;
use crate::registry::Entry;
use crate::rules::branch::Header;
use crate::rules::claim::{RunCommand, Spec};
use crate::rules::controls::ControlChange;
use crate::rules::family::split_position;
use crate::rules::ids::{Kind, Name};
use crate::rules::inbox::StoredSignal;
use crate::rules::nodes::Nodes;
use crate::rules::rates::{Permits, Rate};
use crate::rules::timeline::{CommandLog, FlowRecord};
use crate::store::client::retention;
use crate::store::{
    Action, ActiveRuns, Answer, Applied, Command, Count, Enqueue, Filter, Listing, MAX_PAYLOAD,
    Record, State, Status, Summary, Work,
};
use crate::task::Cx;
use crate::task::codec::Limits;
use crate::task::last::Ending;
use crate::task::signals::is_full;

/// The number of runs that one statement changes.
const STATEMENT_BATCH: usize = 2000;

pub(super) struct StoreBackend(pub(super) StoreAccess);

#[async_trait]
impl Operations for StoreBackend {
    // Starts.

    async fn start(&self, spec: Spec, again: bool) -> Result<TaskRef, RunError> {
        self.start_or_join(spec, again).await
    }

    async fn enqueue(&self, spec: Spec, how: Enqueue) -> Result<(Uuid, Kind), RunError> {
        self.0.enqueue(spec, how).await
    }

    async fn start_child(&self, cx: &Cx, new: NewRun<'_>, spec: Spec) -> Result<TaskRef, RunError> {
        cx.shared().reveal();
        // A store cancels a waiting child only if it has a record of the parent.
        let kinds = [&spec.kind, &cx.shared().spec.kind];
        if let Some(kind) = kinds.into_iter().find(|kind| !self.0.takes(kind)) {
            return match spec.key() {
                Some(_) => Err(RunError::NoQueue(kind.clone())),
                None => self.as_dyn().run(new, false, Nodes::all()).await,
            };
        }
        let name = spec.name.clone();
        if let Some(summary) = self.0.client.describe(&name).await? {
            return self.join(spec, summary).await;
        }
        // A retry goes through the store's queue, which then keeps the bound. A row has only one key.
        let how = match (spec.limit(), spec.fan_out_limit().zip(split_position(name.as_str()))) {
            (Some((key, max)), _) => Enqueue::default().limit(key.as_str(), max)?,
            (None, Some((bound, (fan_out, _)))) => Enqueue::default().limit(fan_out, bound)?,
            (None, None) => Enqueue::default(),
        };
        let run = self.as_dyn().submit(spec, how).await?;
        Ok(TaskRef::joined(&self.0.node, name, run, None))
    }

    // One task.

    async fn record(&self, name: &Name, _: Option<Uuid>) -> Result<Option<Record>, RunError> {
        self.0.record(name).await
    }

    async fn describe(&self, name: &Name, _: Option<Uuid>) -> Result<Option<Summary>, RunError> {
        Ok(self.0.client.describe(name).await?)
    }

    async fn ended_record(&self, task: &TaskRef) -> Result<Option<Record>, OutputError> {
        self.wait_for_end(task).await
    }

    async fn command(&self, task: &TaskRef, command: RunCommand) -> Result<(), HandleError> {
        self.versioned_command(task, command).await
    }

    async fn failure(&self, task: &TaskRef) -> Result<Found, HandleError> {
        match self.failure_in_store(task).await? {
            Some(found) => Ok(found),
            None => nodes::retry::failure(self, task).await,
        }
    }

    async fn continue_run(
        &self,
        task: &TaskRef,
        failure: Failure,
        rewound: Option<(Header, Bytes)>,
    ) -> Result<(), HandleError> {
        match &failure.record {
            FailureRecord::Row(summary) => self.retry_row(summary, rewound).await,
            FailureRecord::Gossip(_) => continue_in_gossip(task, failure, rewound).await,
        }
    }

    async fn failed_under(&self, prefix: &str) -> Result<Option<Vec<Name>>, HandleError> {
        self.failed_rows(prefix).await.map(Some)
    }

    async fn dismiss(&self, task: &TaskRef) -> Result<(), HandleError> {
        self.dismiss_one(task).await
    }

    async fn check_move(&self, task: &TaskRef) -> Result<(), HandleError> {
        let inactive = self.as_dyn().inactive(&task.name).await?;
        let Some(summary) = inactive.filter(|it| !it.status.is_ended()) else { return Ok(()) };
        let why = match self.unlinked_assignee(&summary).await {
            Some(Unlinked { node, .. }) => format!("this node has no link to {node}, which has it"),
            None if summary.status.state().is_none() => "it is starting: try again".to_owned(),
            None => "it waits in the store and is on no node".to_owned(),
        };
        Err(HandleError::Refused(format!("the task was not moved, because {why}")))
    }

    async fn try_signal(&self, task: &TaskRef, signal: &StoredSignal) -> Result<bool, SignalError> {
        let run = match (self.summary(task).await?, task.entry()) {
            (Some(summary), _) => summary.run,
            (None, None) if task.node.kinds.are_all_external(task.node.mode) => {
                return Err(HandleError::Unknown.into());
            }
            (None, entry) => {
                return signal_in_gossip(self, task, entry.filter(|it| !it.in_store), signal).await;
            }
        };
        let command = Command::new(task.name.clone(), run, Action::Signal(signal.clone()));
        match self.0.ask(command).await {
            Ok(Answer::Run(..)) => Ok(true),
            Ok(Answer::Ended(..)) => {
                let is_known =
                    inbox::is_repetition(&task.node, (&task.name, Some(run)), signal).await;
                is_known.then_some(true).ok_or(SignalError::Ended)
            }
            Ok(Answer::InboxFull) => Err(SignalError::Full),
            Ok(_) => Err(HandleError::Superseded.into()),
            Err(RunError::Closed(closed)) => Err(closed.into()),
            Err(_) => Err(SignalError::TimedOut),
        }
    }

    async fn forward(
        &self,
        (next, kind): (Spec, &'static str),
        signal: &StoredSignal,
    ) -> Result<(), SignalError> {
        if !self.0.takes(&next.kind) {
            return inbox::forward(self, (next, kind), signal).await;
        }
        if inbox::is_repetition(&self.0.node, (&next.name, None), signal).await {
            return Ok(());
        }
        let action = Action::Forward { signal: signal.clone(), next: Work::of(&next) };
        let Spec { name, run, kind: asked, .. } = next;
        match self.0.ask(Command::new(name.clone(), run.uuid, action)).await {
            Ok(Answer::Run(_, running)) if running == asked => Ok(()),
            Ok(Answer::Run(_, running)) => {
                Err(HandleError::OtherKind { name, running, asked }.into())
            }
            Ok(Answer::InboxFull) => Err(SignalError::Full),
            Err(RunError::Closed(closed)) => Err(closed.into()),
            _ => Err(SignalError::TimedOut),
        }
    }

    async fn wake(&self, task: &TaskRef) -> Option<Wake> {
        let summary = match self.summary(task).await {
            Ok(Some(summary)) => summary,
            Ok(None) => return Some(Wake::Unknown),
            Err(HandleError::Refused(_)) => return Some(Wake::Coming),
            Err(_) => return Some(Wake::Never),
        };
        if let Some(assignee) = self.unlinked_assignee(&summary).await {
            return Some(Wake::Unlinked(assignee));
        }
        if matches!(summary.status, Status::Sleeping(_)) {
            self.0.client.send(Command::new(summary.name, summary.run, Action::Wake), drop);
        }
        let comes = summary.status.state().is_none_or(|state| state == State::Waiting);
        Some(if comes { Wake::Coming } else { Wake::Never })
    }

    // Many tasks.

    /// The rows show the tasks of absent nodes too.
    async fn check_bulk(&self, _: BulkCommand) -> Result<(), RunError> {
        Ok(())
    }

    async fn command_all(
        &self,
        command: BulkCommand,
        filter: Filter,
        pass: Pass,
        progress: &mut BulkProgress,
    ) -> Result<Option<Name>, RunError> {
        if command == BulkCommand::Retry
            && let Some(rows) = self.rows_to_retry_singly(&filter).await?
        {
            return Ok(self.as_dyn().command_each(command, rows, pass, progress).await);
        }
        let action = match command {
            BulkCommand::Dismiss => return self.dismiss_all(filter, pass, progress).await,
            BulkCommand::Retry => Action::Retry,
            BulkCommand::Pause => Action::Pause,
            BulkCommand::Resume => Action::Resume,
            BulkCommand::Cancel => Action::Cancel {
                retention: filter
                    .kinds
                    .first()
                    .map_or(retention(None), |kind| self.0.node.retention_of(kind)),
            },
        };
        let filter = Filter { limit: STATEMENT_BATCH, ..filter };
        let Applied { changed, locked, still_paused, last } =
            self.command_rows(&filter, &action, pass).await?;
        progress.changed += changed;
        if locked > 0 && pass == Pass::BacklogAgain {
            progress.fail(
                locked,
                [format!("a transaction has locked {}", count(locked, "task", "tasks"))],
            );
        }
        if pass == Pass::BacklogAgain {
            let error = |name| {
                format!(
                    "{name}: not resumed, because its node has not said whether it is paused or parked: ask `why` on that node, and resume the task by name if it is paused"
                )
            };
            progress.fail(still_paused.len(), still_paused.iter().map(error));
        }
        Ok(last)
    }

    /// Writes the change to the store. The other nodes see a new version of the
    /// controls in their next poll.
    async fn change_controls(&self, change: ControlChange) -> Result<(), ControlError> {
        self.0.client.control(&change).await?;
        Ok(self.0.node.shared_state.controls.refresh(&self.0.client).await?)
    }

    async fn reserve(&self, key: &Name, rate: Rate, wanted: u32) -> Option<(Permits, Instant)> {
        self.0.client.reserve(key, rate, wanted).await.ok()
    }

    async fn hold_back(&self, kind: &Kind, key: &Name, delay: Duration) {
        let _ = self.0.client.hold_back(kind, key, delay).await;
    }

    fn save_samples(&self) -> BoxFuture<'static, ()> {
        let (shared_state, client) = (self.0.node.shared_state.clone(), self.0.client.clone());
        Box::pin(async move { shared_state.samples.flush(&client).await })
    }
}

#[async_trait]
impl Inspection for StoreBackend {
    fn node(&self) -> &Arc<LocalNode> {
        &self.0.node
    }

    fn limits(&self, kind: &Kind) -> Limits {
        match self.0.takes(kind) {
            true => Limits { args: MAX_PAYLOAD, ..Limits::default() },
            false => self.0.node.kinds.limits(),
        }
    }

    fn commands_all_rows(&self) -> bool {
        true
    }

    async fn list(&self, filter: &Filter) -> Result<Listing, RunError> {
        self.0.client.trouble().map_or(Ok(()), Err)?;
        Ok(self.0.client.list(filter).await?)
    }

    async fn count(&self) -> Result<Vec<Count>, RunError> {
        self.0.client.trouble().map_or(Ok(()), Err)?;
        Ok(self.0.client.counts().await?)
    }

    fn trouble_without_counts(&self) -> Option<Trouble> {
        Some(uncounted())
    }

    fn has_row(&self, entry: &Entry) -> bool {
        entry.in_store
    }

    async fn row(&self, name: &Name) -> Option<Summary> {
        timeout(ANSWER_TIMEOUT, self.0.client.describe(name)).await.ok()?.ok()?
    }

    async fn kept_checkpoint(&self, name: &Name, run: Uuid) -> Result<Option<Bytes>, RunError> {
        Ok(self.0.client.checkpoint_prefix(name, run, usize::MAX).await?)
    }

    async fn fetch_quiet_runs(&self, only: Option<&Summary>) {
        self.ask_for_quiet_runs(only).await;
    }

    async fn row_of_active(&self, name: &Name) -> Option<Summary> {
        self.0.node.registry().get(name).filter(|it| it.in_store && it.is_active())?;
        if self.0.client.trouble().is_some() { None } else { self.row(name).await }
    }

    async fn state(
        &self,
        task: &TaskRef,
        info: &TaskInfo,
        has_record: bool,
    ) -> Result<Option<Bytes>, HandleError> {
        if !has_record {
            return nodes::inspect::state(task, info).await;
        }
        let checkpoint = self.0.client.checkpoint(&info.name, info.run.uuid).await;
        let checkpoint = checkpoint.map_err(|error| HandleError::Refused(error.to_string()))?;
        Ok(checkpoint.and_then(|it| nodes::inspect::state_in(&it.bytes)))
    }

    async fn last_header(&self, task: &TaskRef, info: &TaskInfo) -> Option<Header> {
        if task.node.registry().get(&info.name).is_some_and(|it| !it.in_store || it.is_active()) {
            return nodes::inspect::last_header(task, info).await;
        }
        envelope::peek(&self.checkpoint_prefix(&info.name, info.run.uuid).await?)
    }

    async fn flow_record(&self, info: &TaskInfo) -> Option<FlowRecord> {
        if let Some(record) = nodes::inspect::flow_record(&self.0.node, info).await {
            return Some(record);
        }
        let prefix = self.checkpoint_prefix(&info.name, info.run.uuid).await?;
        Ending::read(&prefix)?.record.map(|record| *record)
    }

    async fn commands(&self, info: &TaskInfo) -> Option<CommandLog> {
        self.0.client.trouble().is_none().then_some(())?;
        self.0.client.commands(&info.name, info.run.uuid).await.ok().filter(|it| !it.is_empty())
    }

    async fn samples(&self, first: u32, minutes: u32) -> Result<Sampled, RunError> {
        Ok(Sampled { samples: self.0.client.samples(first, minutes).await?, from_store: true })
    }

    async fn unread_signals(&self, info: &TaskInfo) -> Option<(usize, bool)> {
        let client = &self.0.client;
        if info.kind.as_ref().is_some_and(|kind| !self.0.takes(kind)) {
            return inbox::unread_signals(self, info).await;
        }
        if client.trouble().is_some() {
            return None;
        }
        let unread = client.signals(&info.name, info.run.uuid, Vec::new()).await.ok()?;
        Some((unread.len(), is_full(&unread)))
    }

    async fn stored_checkpoint(
        &self,
        name: &Name,
        run: Uuid,
    ) -> Result<Option<(Header, Bytes)>, RunError> {
        let checkpoint = self.0.client.checkpoint(name, run).await?;
        Ok(checkpoint.and_then(|it| envelope::decode(&it.bytes).ok()))
    }

    async fn committed_progress(&self, task: &TaskRef) -> Option<Committed> {
        self.read_progress(task).await
    }

    fn is_unavailable(&self) -> bool {
        self.0.client.trouble().is_some() && !self.0.node.shared_state.view().closed
    }

    // Nodes without a link.

    async fn unlinked(&self) -> Vec<Unlinked> {
        self.read_unlinked().await.unwrap_or_default()
    }

    fn may_have_unlinked(&self) -> bool {
        self.0.client.may_have_unlinked()
    }

    async fn list_active(&self, on: &[Unlinked], filter: &Filter) -> Result<ActiveRuns, RunError> {
        if on.is_empty() {
            return Ok(ActiveRuns::default());
        }
        let sessions: Vec<_> = on.iter().map(|it| it.session.name.clone()).collect();
        Ok(self.0.client.list_active(&sessions, filter).await?)
    }

    async fn lost_quiet_runs(&self, filter: &Filter) -> Vec<Summary> {
        let runs = timeout(ANSWER_TIMEOUT, self.read_lost_quiet_runs(filter)).await;
        runs.ok().flatten().unwrap_or_default()
    }
}

impl StoreBackend {
    /// The store's summary of the caller's run.
    async fn summary(&self, task: &TaskRef) -> Result<Option<Summary>, HandleError> {
        let (client, name) = (&self.0.client, &task.name);
        if task.node.registry().get(name).is_some_and(|it| !it.in_store && it.is_active()) {
            return Ok(None);
        }
        let described = client.describe(name).await;
        let summary = described.map_err(|error| HandleError::Refused(error.to_string()))?;
        summary.map(|summary| of_task(task, summary)).transpose()
    }
}

/// Fails unless a summary describes the run that the caller means.
fn of_task(task: &TaskRef, summary: Summary) -> Result<Summary, HandleError> {
    match task.uuid() {
        Some(run) if task.stored.is_some() && run > summary.run => Err(HandleError::queued()),
        Some(run) if run != summary.run => Err(HandleError::Superseded),
        _ => task.check_kind_of(&summary).map(|()| summary),
    }
}
