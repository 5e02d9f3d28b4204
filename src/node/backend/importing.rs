//! Routes the calls of a node with a store, until the node knows that nothing is left to import
//! (Rule 43). Each call goes to the nodes' records or to the store, whichever answers for the tasks.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use uuid::Uuid;

use super::Wake;
use super::queue::QueueBackend;
use super::store::StoreAccess;
use super::store::StoreBackend;
use super::task::TaskRef;
use super::{Backend, Inspection, Operations, output};
use crate::node::shared::error::{HandleError, NodeClosed, OutputError, RunError, SignalError};
use crate::registry::Entry;
use crate::rules::claim::RunCommand;
use crate::rules::ids::Name;
use crate::rules::import::ImportStage;
use crate::store::client::import::{Import, NodesCall};
use crate::store::{Record, StoreError, Summary};
use crate::task::signals::Inboxes;
use crate::task::yielding::yielding;

/// The interval at which a call checks whether its task has been imported.
const IMPORTED_POLL_INTERVAL: Duration = Duration::from_millis(25);

type Reply<'a, T, E> = BoxFuture<'a, Result<T, E>>;

impl dyn Backend {
    /// Runs one operation on the backend that has the whole record of `name`. The call waits while an
    /// import copies the records, and the import waits for the calls that have gone to the nodes.
    pub(crate) fn call<'a, T, E: CallError>(
        &'a self,
        name: Option<&'a Name>,
        operation: impl FnOnce(&'a dyn Operations) -> Reply<'a, T, E> + Send + 'a,
    ) -> Reply<'a, T, E> {
        let Some(importing) = self.importing() else { return operation(self.without_waits()) };
        Box::pin(async move {
            let (backend, _call) = importing.begin(name).await.map_err(E::refused)?;
            operation(backend).await
        })
    }

    /// As `call`, for an operation that stores a signal.
    pub(super) fn call_with_signal<'a, T>(
        &'a self,
        name: &'a Name,
        operation: impl FnOnce(&'a dyn Operations) -> Reply<'a, T, SignalError> + Send + 'a,
    ) -> Reply<'a, T, SignalError> {
        let Some(importing) = self.importing() else { return operation(self.without_waits()) };
        Box::pin(async move {
            let (backend, _call) = importing.begin_signal(name).await?;
            operation(backend).await
        })
    }

    // Shorthands for the operations that have many callers.

    pub(crate) fn record<'a>(
        &'a self,
        name: &'a Name,
        run: Option<Uuid>,
    ) -> Reply<'a, Option<Record>, RunError> {
        self.call(Some(name), move |it| it.record(name, run))
    }

    pub(in crate::node) fn describe<'a>(
        &'a self,
        name: &'a Name,
        known: Option<Uuid>,
    ) -> Reply<'a, Option<Summary>, RunError> {
        self.call(Some(name), move |it| it.describe(name, known))
    }

    pub(crate) fn command<'a>(
        &'a self,
        task: &'a TaskRef,
        command: RunCommand,
    ) -> Reply<'a, (), HandleError> {
        let give = move || self.call(Some(&task.name), move |it| it.command(task, command));
        Box::pin(task.node.with_majority(task.kind, give))
    }

    /// [`Operations::wake`]. A task that an import delays is still coming.
    pub(in crate::node) async fn wake(&self, task: &TaskRef) -> Option<Wake> {
        let woken = self.call(None, |it| it.wake(task).map(Ok::<_, StoreError>).boxed());
        woken.await.unwrap_or(Some(Wake::Coming))
    }

    /// [`Operations::ended_record`]. An import does not wait for it: it continues in the store.
    pub(in crate::node) fn ended_record<'a>(
        &'a self,
        task: &'a TaskRef,
    ) -> Reply<'a, Option<Record>, OutputError> {
        match self.importing() {
            Some(importing) => Box::pin(importing.ended_record(task)),
            None => self.without_waits().ended_record(task),
        }
    }
}

/// The error of an operation, which can say that an import has delayed the call for too long.
pub(crate) trait CallError {
    fn refused(error: StoreError) -> Self;
}

impl<E: From<StoreError>> CallError for E {
    fn refused(error: StoreError) -> Self {
        error.into()
    }
}

impl CallError for HandleError {
    fn refused(error: StoreError) -> Self {
        Self::Refused(error.to_string())
    }
}

pub(crate) struct ImportingBackend {
    pub(super) nodes: QueueBackend,
    pub(super) store: StoreBackend,
    /// Until this time, calls wait for a joining node to learn whether its peers have the store.
    pub(super) undecided_until: Instant,
}

impl Backend for ImportingBackend {
    fn without_waits(&self) -> &dyn Operations {
        if self.import().stage().is_before_switch() { &self.nodes } else { &self.store }
    }

    fn as_dyn(&self) -> &dyn Backend {
        self
    }

    fn importing(&self) -> Option<&ImportingBackend> {
        Some(self)
    }
}

impl ImportingBackend {
    pub(super) fn import(&self) -> &Import {
        &self.store.0.client.import
    }

    async fn until_decided(&self) {
        if Instant::now() < self.undecided_until {
            let decided = self.import().until(|stage| stage != ImportStage::Undecided);
            let _ = timeout_at(self.undecided_until, decided).await;
        }
    }

    /// Waits until one of the two backends has the whole record of a name, and returns that backend.
    /// The import waits for a call to the nodes until its [`NodesCall`] is dropped.
    async fn begin(
        &self,
        name: Option<&Name>,
    ) -> Result<(&dyn Operations, Option<NodesCall<'_>>), StoreError> {
        let waiting = async {
            self.until_decided().await;
            if let Some(call) = self.import().begin_call().await {
                return (self.nodes.without_waits(), Some(call));
            }
            if let Some(name) = name {
                self.until_row(name).await;
            }
            (self.store.without_waits(), None)
        };
        yielding(pin!(timeout(self.store.node().call_timeout, waiting))).await.map_err(|_| {
            StoreError::new("the cluster is importing its tasks into the store: see `handover status`, and try again")
        })
    }

    /// Waits until the name's ended run has its row.
    pub(super) async fn until_row(&self, name: &Name) {
        while self.import().stage().is_importing() && self.lacks_row(name).await {
            self.import().hurry(name);
            sleep(IMPORTED_POLL_INTERVAL).await;
        }
    }

    async fn lacks_row(&self, name: &Name) -> bool {
        let is_due = |it: &Entry| it.state.is_ended() && !it.in_store && !it.expired;
        let StoreAccess { node, client } = &self.store.0;
        let Some(Entry { name, run, .. }) = node.registry().get(name).filter(is_due) else {
            return false;
        };
        let row = client.describe(&name).await.ok().flatten();
        let kind = node.read(move |it| it.machine().kind_of(&name, run).cloned()).await;
        let is_imported = |row: Summary| row.status.is_ended() || row.run > run.uuid;
        !row.is_some_and(is_imported)
            && kind.ok().flatten().is_some_and(|it| self.store.0.takes(&it))
    }

    /// As [`Self::begin`], and also waits until the row has the earlier signals and their keys.
    async fn begin_signal(
        &self,
        name: &Name,
    ) -> Result<(&dyn Operations, Option<NodesCall<'_>>), SignalError> {
        let (backend, call) = self.begin(Some(name)).await.map_err(|_| SignalError::TimedOut)?;
        if call.is_none() && self.import().stage().is_importing() {
            let row = self.store.0.client.describe(name).await.map_err(HandleError::refused)?;
            let run = row.map(|it| it.run);
            while self.import().stage().is_importing()
                && self.store.node().shared_state.has_signals_of(name, run)
            {
                sleep(IMPORTED_POLL_INTERVAL).await;
            }
        }
        Ok((backend, call))
    }

    async fn ended_record(&self, task: &TaskRef) -> Result<Option<Record>, OutputError> {
        self.until_decided().await;
        let mut views = self.store.node().shared_state.views();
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
        self.store.ended_record(task).await
    }
}
