//! The backend of a node with a ledger, until the node knows that nothing is left to import (Rule 43).
//! It sends each call to the nodes' records or to the ledger, whichever answers for the tasks.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use uuid::Uuid;

use super::ledger::LedgerBackend;
use super::messages::Wake;
use super::queue::QueueBackend;
use super::retry::{Failure, Found};
use super::starts::NewRun;
use super::task::TaskRef;
use super::{AsBackend, Backend, Committed, Sampled, output};
use crate::inspect::bulk::Pass;
use crate::inspect::{BulkCommand, BulkProgress, TaskInfo, Trouble};
use crate::node::shared::error::{
    ControlError, HandleError, NodeClosed, OutputError, RunError, SignalError,
};
use crate::node::shared::local::LocalNode;
use crate::node::shared::unlinked::Unlinked;
use crate::registry::Entry;
use crate::rules::branch::Header;
use crate::rules::claim::{Spec, Want};
use crate::rules::controls::ControlChange;
use crate::rules::ids::{Kind, Name, SessionId};
use crate::rules::import::ImportStage;
use crate::rules::inbox::StoredSignal;
use crate::rules::rates::{Permits, Rate};
use crate::rules::timeline::{CommandLog, FlowRecord};
use crate::store::{ActiveRuns, Count, Enqueue, Filter, Listing, Record, Summary};
use crate::task::Cx;
use crate::task::codec::Limits;

use crate::store::StoreError;
use crate::store::client::import::{Import, NodesCall};
use crate::task::signals::Inboxes;
use crate::task::yielding::yielding;

/// The interval at which a call checks whether its task has been imported.
const LOOK: Duration = Duration::from_millis(25);

pub(super) struct ImportingBackend {
    pub(super) nodes: QueueBackend,
    pub(super) ledger: LedgerBackend,
    /// Until this time, calls wait for a joining node to learn whether its peers have the store.
    pub(super) undecided_until: Instant,
}

impl ImportingBackend {
    pub(super) fn import(&self) -> &Import {
        &self.ledger.0.client.import
    }

    pub(super) fn current(&self) -> &dyn Backend {
        if self.import().stage().is_before_switch() { &self.nodes } else { &self.ledger }
    }

    async fn until_decided(&self) {
        if Instant::now() < self.undecided_until {
            let decided = self.import().until(|stage| stage != ImportStage::Undecided);
            let _ = timeout_at(self.undecided_until, decided).await;
        }
    }

    /// Waits until one of the two backends has the whole record of a name, and returns that backend.
    async fn begin(
        &self,
        name: Option<&Name>,
    ) -> Result<(&dyn Backend, Option<NodesCall<'_>>), StoreError> {
        let waiting = async {
            self.until_decided().await;
            if let Some(call) = self.import().begin_call().await {
                return (self.nodes.as_dyn(), Some(call));
            }
            if let Some(name) = name {
                self.until_row(name).await;
            }
            (self.ledger.as_dyn(), None)
        };
        yielding(pin!(timeout(self.node().call_timeout, waiting))).await.map_err(|_| {
            StoreError::new("the cluster is importing its tasks into the store: see `handover status`, and try again")
        })
    }

    /// Waits until the name's ended run has its row.
    pub(super) async fn until_row(&self, name: &Name) {
        while self.import().stage().is_importing() && self.lacks_row(name).await {
            self.import().hurry(name);
            sleep(LOOK).await;
        }
    }

    async fn lacks_row(&self, name: &Name) -> bool {
        let is_due = |it: &Entry| it.state.is_ended() && !it.in_store && !it.expired;
        let Some(Entry { name, run, .. }) = self.node().registry().get(name).filter(is_due) else {
            return false;
        };
        let row = self.ledger.0.client.describe(&name).await.ok().flatten();
        let kind = self.node().read(move |it| it.machine().kind_of(&name, run).cloned()).await;
        let is_imported = |row: Summary| row.status.is_ended() || row.run > run.uuid;
        !row.is_some_and(is_imported)
            && kind.ok().flatten().is_some_and(|it| self.ledger.0.takes(&it))
    }

    /// As [`Self::begin`], and also waits until the row has the earlier signals and their keys.
    async fn begin_signal(
        &self,
        name: &Name,
    ) -> Result<(&dyn Backend, Option<NodesCall<'_>>), SignalError> {
        let (backend, call) = self.begin(Some(name)).await.map_err(|_| SignalError::TimedOut)?;
        if call.is_none() && self.import().stage().is_importing() {
            let run = self.ledger.0.client.describe(name).await.map_err(refused)?.map(|it| it.run);
            while self.import().stage().is_importing()
                && self.node().board.has_signals_of(name, run)
            {
                sleep(LOOK).await;
            }
        }
        Ok((backend, call))
    }
}

fn refused(error: StoreError) -> HandleError {
    HandleError::Refused(error.to_string())
}

#[async_trait]
impl Backend for ImportingBackend {
    fn node(&self) -> &Arc<LocalNode> {
        self.ledger.node()
    }

    async fn ended_record(&self, task: &TaskRef) -> Result<Option<Record>, OutputError> {
        self.until_decided().await;
        let mut views = self.node().board.views();
        // The wait may last for days, and the run can leave gossip after the switch.
        while let stage = self.import().stage()
            && stage.is_before_switch()
        {
            let on_nodes = async {
                match self.nodes.ended_record(task).await? {
                    None => output::ended(task).await.map(|_| None),
                    record => Ok(record),
                }
            };
            tokio::select! {
                biased;
                () = self.import().until(|now| now != stage) => {}
                record = on_nodes, if stage < ImportStage::Closing => return record,
                _ = views.wait_for(|view| view.closed) => return Err(NodeClosed.into()),
            }
        }
        self.ledger.ended_record(task).await
    }

    async fn try_signal(&self, task: &TaskRef, signal: &StoredSignal) -> Result<bool, SignalError> {
        let (backend, _call) = self.begin_signal(&task.name).await?;
        backend.try_signal(task, signal).await
    }

    async fn forward(
        &self,
        next: (Spec, &'static str),
        signal: &StoredSignal,
    ) -> Result<(), SignalError> {
        let (backend, _call) = self.begin_signal(&next.0.name).await?;
        backend.forward(next, signal).await
    }

    async fn wake(&self, task: &TaskRef) -> Option<Wake> {
        let Ok((backend, _call)) = self.begin(None).await else { return Some(Wake::Coming) };
        backend.wake(task).await
    }

    fn check_sleepers(&self) -> BoxFuture<'static, ()> {
        self.ledger.check_sleepers()
    }

    async fn samples(&self, first: u32, minutes: u32) -> Result<Sampled, RunError> {
        self.current().samples(first, minutes).await
    }

    fn save_samples(&self) -> BoxFuture<'static, ()> {
        self.current().save_samples()
    }

    fn limits(&self, kind: &Kind) -> Limits {
        self.current().limits(kind)
    }

    async fn start(&self, spec: Spec, again: bool) -> Result<TaskRef, RunError> {
        let (backend, _call) = self.begin(Some(&spec.name)).await?;
        backend.start(spec, again).await
    }

    async fn enqueue(&self, spec: Spec, how: Enqueue) -> Result<(Uuid, Kind), RunError> {
        let (backend, _call) = self.begin(Some(&spec.name)).await?;
        backend.enqueue(spec, how).await
    }

    async fn start_child(
        &self,
        parent: &Cx,
        new: NewRun<'_>,
        spec: Spec,
    ) -> Result<TaskRef, RunError> {
        let (backend, _call) = self.begin(Some(&spec.name)).await?;
        backend.start_child(parent, new, spec).await
    }

    async fn record(&self, name: &Name, run: Option<Uuid>) -> Result<Option<Record>, RunError> {
        let (backend, _call) = self.begin(Some(name)).await?;
        backend.record(name, run).await
    }

    async fn describe(
        &self,
        name: &Name,
        known: Option<Uuid>,
    ) -> Result<Option<Summary>, RunError> {
        let (backend, _call) = self.begin(Some(name)).await?;
        backend.describe(name, known).await
    }

    async fn command(&self, task: &TaskRef, want: Want) -> Result<(), HandleError> {
        let (backend, _call) = self.begin(Some(&task.name)).await.map_err(refused)?;
        backend.command(task, want).await
    }

    async fn cancel_inactive(&self, summary: Summary) -> Result<(), HandleError> {
        let (backend, _call) = self.begin(Some(&summary.name)).await.map_err(refused)?;
        backend.cancel_inactive(summary).await
    }

    async fn failure(&self, task: &TaskRef) -> Result<Found, HandleError> {
        let (backend, _call) = self.begin(Some(&task.name)).await.map_err(refused)?;
        backend.failure(task).await
    }

    async fn continue_run(
        &self,
        task: &TaskRef,
        failure: Failure,
        rewound: Option<(Header, Bytes)>,
    ) -> Result<(), HandleError> {
        let (backend, _call) = self.begin(Some(&task.name)).await.map_err(refused)?;
        backend.continue_run(task, failure, rewound).await
    }

    async fn failed_under(&self, prefix: &str) -> Result<Option<Vec<Name>>, HandleError> {
        let (backend, _call) = self.begin(None).await.map_err(refused)?;
        backend.failed_under(prefix).await
    }

    async fn dismiss(&self, task: &TaskRef) -> Result<(), HandleError> {
        let (backend, _call) = self.begin(Some(&task.name)).await.map_err(refused)?;
        backend.dismiss(task).await
    }

    async fn check_move(&self, task: &TaskRef) -> Result<(), HandleError> {
        let (backend, _call) = self.begin(Some(&task.name)).await.map_err(refused)?;
        backend.check_move(task).await
    }

    async fn unread_signals(&self, info: &TaskInfo) -> Option<(usize, bool)> {
        self.current().unread_signals(info).await
    }

    async fn stored_checkpoint(
        &self,
        name: &Name,
        run: Uuid,
    ) -> Result<Option<(Header, Bytes)>, RunError> {
        self.current().stored_checkpoint(name, run).await
    }

    async fn committed_progress(&self, task: &TaskRef) -> Option<Committed> {
        self.current().committed_progress(task).await
    }

    fn is_unavailable(&self) -> bool {
        self.current().is_unavailable()
    }

    async fn unlinked(&self) -> Vec<Unlinked> {
        self.current().unlinked().await
    }

    fn may_have_unlinked(&self) -> bool {
        self.current().may_have_unlinked()
    }

    async fn list_active(&self, on: &[Unlinked], filter: &Filter) -> Result<ActiveRuns, RunError> {
        self.current().list_active(on, filter).await
    }

    async fn check_bulk(&self, command: BulkCommand) -> Result<(), RunError> {
        let (backend, _call) = self.begin(None).await?;
        backend.check_bulk(command).await
    }

    async fn commands_all_rows(&self) -> Result<bool, NodeClosed> {
        self.current().commands_all_rows().await
    }

    async fn command_all(
        &self,
        command: BulkCommand,
        filter: Filter,
        pass: Pass,
        progress: &mut BulkProgress,
    ) -> Result<Option<Name>, RunError> {
        let (backend, _call) = self.begin(None).await?;
        backend.command_all(command, filter, pass, progress).await
    }

    async fn change_controls(&self, change: ControlChange) -> Result<(), ControlError> {
        let (backend, _call) = self.begin(None).await?;
        backend.change_controls(change).await
    }

    async fn reserve(&self, key: &Name, rate: Rate, wanted: u32) -> Option<(Permits, Instant)> {
        self.current().reserve(key, rate, wanted).await
    }

    async fn hold_back(&self, kind: &Kind, key: &Name, delay: Duration) {
        self.current().hold_back(kind, key, delay).await;
    }

    async fn list(&self, filter: &Filter) -> Result<Listing, RunError> {
        self.current().list(filter).await
    }

    async fn count(&self) -> Result<Vec<Count>, RunError> {
        self.current().count().await
    }

    fn trouble_without_counts(&self) -> Option<Trouble> {
        self.current().trouble_without_counts()
    }

    fn has_row(&self, entry: &Entry) -> bool {
        self.current().has_row(entry)
    }

    async fn row(&self, name: &Name) -> Option<Summary> {
        self.current().row(name).await
    }

    async fn fetch_quiet_runs(&self, only: Option<(SessionId, Name)>) {
        self.current().fetch_quiet_runs(only).await;
    }

    async fn row_of_active(&self, name: &Name) -> Option<Summary> {
        self.current().row_of_active(name).await
    }

    async fn state(
        &self,
        task: &TaskRef,
        info: &TaskInfo,
        has_record: bool,
    ) -> Result<Option<Bytes>, HandleError> {
        self.current().state(task, info, has_record).await
    }

    async fn last_header(&self, task: &TaskRef, info: &TaskInfo) -> Option<Header> {
        self.current().last_header(task, info).await
    }

    async fn flow_record(&self, info: &TaskInfo) -> Option<FlowRecord> {
        self.current().flow_record(info).await
    }

    async fn commands(&self, info: &TaskInfo) -> Option<CommandLog> {
        self.current().commands(info).await
    }
}
