//! Where a run's record is: the one interface under handles, signals, pauses, rates and inspection.
//!
//! [`Inner::new`] chooses a node's [`Backend`] at startup, and `api` calls it without asking which
//! one it is.
//!
//! | the node has | backend | a pause of one task | a pause of a kind or a key |
//! |---|---|---|---|
//! | a store | `store/` | `store/commands.rs` | `change_controls` in `store/mod.rs` |
//! | `NodeBuilder::queue` | `queue/` | as in `nodes/` | as in `nodes/` |
//! | neither | `nodes/` | `nodes/commands.rs` | `nodes/pauses.rs` |
//!
//! Each backend implements [`Operations`] and [`Inspection`]. `importing.rs` routes the calls while a
//! cluster moves to a store. The other files hold the steps that all backends share, as methods of
//! `dyn Backend`.

pub(super) mod bulk;
mod family;
mod importing;
pub(super) mod inbox;
mod inspection;
pub(super) mod joins;
mod nodes;
mod output;
pub(super) mod queue;
pub(super) mod retry;
mod signals;
pub(super) mod starts;
mod store;
pub(super) mod task;
mod undo;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture};
use tokio::time::Instant;
use uuid::Uuid;

use self::importing::ImportingBackend;
pub(crate) use self::inspection::{Committed, Inspection, Sampled};
use self::nodes::NodesBackend;
use self::queue::QueueBackend;
use self::retry::{Failure, Found};
use self::starts::NewRun;
use self::store::StoreAccess;
use self::store::{Sleepers, StoreBackend};
use self::task::TaskRef;
use crate::inspect::bulk::Pass;
use crate::inspect::{BulkCommand, BulkProgress};
use crate::node::messaging::feed::Feeds;
use crate::node::shared::error::{
    ControlError, HandleError, NodeClosed, OutputError, RunError, SignalError,
};
use crate::node::shared::local::LocalNode;
use crate::node::shared::records::is_listed_by_store;
use crate::node::shared::unlinked::Unlinked;
use crate::registry::{Entry, TaskState};
use crate::rules::branch::Header;
use crate::rules::claim::{RunCommand, Spec};
use crate::rules::controls::ControlChange;
use crate::rules::ids::{Kind, Name};
use crate::rules::import::ImportStage;
use crate::rules::inbox::StoredSignal;
use crate::rules::nodes::Nodes;
use crate::rules::rates::{Permits, Rate};
use crate::store::client::Client;
use crate::store::{Enqueue, Filter, Record, Summary};
use crate::task::Cx;

/// The parts of a `Node`. The node ends when this value is dropped.
pub(crate) struct Inner {
    pub(crate) local: Arc<LocalNode>,
    backend: Box<dyn Backend>,
    pub(super) feeds: Feeds,
    joins: joins::Joins,
}

impl Inner {
    /// Chooses the backend. Calls wait for up to `joins_within`, until a node with a store has met its peers.
    pub(crate) fn new(
        local: LocalNode,
        store: Option<Arc<Client>>,
        joins_within: Duration,
    ) -> Self {
        let local = Arc::new(local);
        let store = store.map(|client| StoreAccess { node: local.clone(), client });
        let backend: Box<dyn Backend> = match (store, QueueBackend::new(&local)) {
            (Some(store), Some(nodes)) => {
                let (store, undecided_until) = (StoreBackend(store), local.started + joins_within);
                Box::new(ImportingBackend { nodes, store, undecided_until })
            }
            (Some(store), None) => Box::new(StoreBackend(store)),
            (None, Some(queue)) if queue.is_registered() => Box::new(queue),
            (None, _) => Box::new(NodesBackend(local.clone())),
        };
        Self { local, backend, feeds: Feeds::default(), joins: joins::Joins::default() }
    }

    pub(crate) fn backend(&self) -> &dyn Backend {
        match self.importing() {
            Some(it) if it.import().stage() == ImportStage::Done => &it.store,
            _ => &*self.backend,
        }
    }

    /// Whether a store answers for the kinds that have no mode of their own.
    pub(crate) fn has_runs_in_store(&self) -> bool {
        self.local.mode == crate::Mode::External
            && self.importing().is_none_or(|it| !it.import().stage().is_before_switch())
    }

    /// Whether an import has switched the calls to the store at this time or later.
    pub(crate) fn has_switched_since(&self, unix_ms: u64) -> bool {
        self.importing().is_some_and(|it| it.import().state().switched_ms >= Some(unix_ms))
    }

    fn importing(&self) -> Option<&ImportingBackend> {
        self.backend.importing()
    }

    /// Checks the sleepers in the store against this build, until the node ends. The future does not
    /// keep the node alive.
    pub(crate) fn check_sleepers(&self) -> impl Future<Output = Option<()>> + use<> {
        OptionFuture::from(self.importing().map(|it| Sleepers::new(&it.store).run()))
    }

    /// Completes when an import enters its next stage. The future does not keep the node alive.
    fn next_import_stage(&self) -> impl Future<Output = ()> + use<> {
        let before = self.importing().map(|it| (it.store.0.client.clone(), it.import().stage()));
        async move {
            let Some((client, before)) = before else { return std::future::pending().await };
            client.import.until(|stage| stage != before).await;
        }
    }

    /// The node that runs a step.
    pub(crate) fn of(cx: &Cx) -> Result<Arc<Self>, NodeClosed> {
        cx.host().and_then(|host| host.downcast().ok()).ok_or(NodeClosed)
    }
}

/// The answer to [`Operations::wake`].
pub(crate) enum Wake {
    /// A node will have the task without an operator's help.
    Coming,
    /// The task has ended, or waits for a command.
    Never,
    /// The store does not know the task.
    Unknown,
    /// A node has the task, and this node has no link to it.
    Unlinked(Unlinked),
}

/// Hides where runs are recorded. A task is *inactive* while no node has it: it is queued, sleeps in
/// the store, or has ended.
///
/// A `dyn Backend` dereferences to its [`Inspection`], and its method `call` runs one of the
/// [`Operations`]. During an import, both choose between the nodes and the store for each call.
pub(crate) trait Backend: Send + Sync + 'static {
    /// The backend that has the records at this moment. An import neither delays its operations nor
    /// waits for them. Inboxes and forwarders need that, because they serve the calls that it waits for.
    fn without_waits(&self) -> &dyn Operations;

    /// Gives access to the shared steps, which are compiled once for all backends.
    fn as_dyn(&self) -> &dyn Backend;

    /// Both backends of a node with a store.
    fn importing(&self) -> Option<&ImportingBackend> {
        None
    }
}

impl<B: Operations> Backend for B {
    fn without_waits(&self) -> &dyn Operations {
        self
    }

    fn as_dyn(&self) -> &dyn Backend {
        self
    }
}

impl Deref for dyn Backend {
    type Target = dyn Inspection;

    fn deref(&self) -> &Self::Target {
        self.without_waits()
    }
}

/// The calls that change a run's record, or that need all of it. An import delays them, so callers
/// reach them through `call`, a method of `dyn Backend`.
///
/// Each default is what the nodes do among themselves, with neither a store nor a queue.
#[async_trait]
pub(crate) trait Operations: Inspection {
    // Starts.

    /// Starts a run now, or joins the name's run. With `again`, an ended run is replaced.
    async fn start(&self, spec: Spec, again: bool) -> Result<TaskRef, RunError> {
        nodes::start(self.node(), spec, again).await
    }

    /// Adds a run to the queue, or joins the name's run. Returns that run and its kind.
    async fn enqueue(&self, spec: Spec, _how: Enqueue) -> Result<(Uuid, Kind), RunError> {
        Err(RunError::NoQueue(spec.kind))
    }

    /// Starts `new`, a child that gossip does not know, or enqueues it with the given spec. A child
    /// whose spec has a limit is enqueued or refused.
    async fn start_child(
        &self,
        _parent: &Cx,
        new: NewRun<'_>,
        spec: Spec,
    ) -> Result<TaskRef, RunError> {
        let needs_queue = spec.key().is_some();
        #[cfg(any(test, feature = "testing"))]
        let needs_queue = needs_queue && self.node().detached.is_none();
        if needs_queue {
            return Err(RunError::NoQueue(spec.kind));
        }
        self.as_dyn().run(new, false, Nodes::all()).await
    }

    // One task.

    /// The record of a name, with its arguments and output. `run` is the run that the caller means.
    async fn record(&self, _name: &Name, _run: Option<Uuid>) -> Result<Option<Record>, RunError> {
        Ok(None)
    }

    /// The summary of a name's run. `known` is the run in gossip, which only the store knows better.
    async fn describe(
        &self,
        _name: &Name,
        _known: Option<Uuid>,
    ) -> Result<Option<Summary>, RunError> {
        Ok(None)
    }

    /// Waits for the record of the run's end. Returns `None` as soon as gossip has to answer instead.
    async fn ended_record(&self, task: &TaskRef) -> Result<Option<Record>, OutputError> {
        match task.run.is_none() || task.stored.is_some() {
            true => Ok(output::until_known(self.as_dyn(), task).await?),
            false => Ok(None),
        }
    }

    /// Pauses, resumes or cancels one task.
    async fn command(&self, task: &TaskRef, command: RunCommand) -> Result<(), HandleError> {
        nodes::commands::command(self.as_dyn(), task, command).await
    }

    /// Cancels an inactive run, for the defaults of [`Self::command`] and [`Self::command_all`].
    /// Fails with [`HandleError::Unknown`] if the run has started meanwhile.
    async fn cancel_inactive(&self, _summary: Summary) -> Result<(), HandleError> {
        Err(HandleError::Unknown)
    }

    /// Finds the failure that a retry would continue from. Changes nothing.
    async fn failure(&self, task: &TaskRef) -> Result<Found, HandleError> {
        nodes::retry::failure(self.as_dyn(), task).await
    }

    /// Continues one failed run, from its last state or else from `rewound`.
    async fn continue_run(
        &self,
        task: &TaskRef,
        failure: Failure,
        rewound: Option<(Header, Bytes)>,
    ) -> Result<(), HandleError> {
        retry::continue_in_gossip(task, failure, rewound).await
    }

    /// Lists the failed tasks with a prefix. `None` if the nodes have to be searched instead.
    async fn failed_under(&self, _prefix: &str) -> Result<Option<Vec<Name>>, HandleError> {
        Ok(None)
    }

    /// Marks a run's failure as one that needs no operator.
    async fn dismiss(&self, task: &TaskRef) -> Result<(), HandleError> {
        nodes::dismiss::dismiss(self.as_dyn(), task).await
    }

    /// Fails if the task cannot be moved because of where it waits.
    async fn check_move(&self, _task: &TaskRef) -> Result<(), HandleError> {
        Ok(())
    }

    /// Stores a signal. Returns false if the run is not known yet.
    async fn try_signal(&self, task: &TaskRef, signal: &StoredSignal) -> Result<bool, SignalError> {
        signals::try_signal(self.as_dyn(), task, signal).await
    }

    /// Stores a signal that the name's run reads, or else the run `next`, which has the given kind.
    async fn forward(
        &self,
        next: (Spec, &'static str),
        signal: &StoredSignal,
    ) -> Result<(), SignalError> {
        inbox::forward(self.as_dyn(), next, signal).await
    }

    /// Brings a sleeping task back for a message. `None` if tasks sleep only on nodes.
    async fn wake(&self, _task: &TaskRef) -> Option<Wake> {
        None
    }

    // Many tasks.

    /// Fails if a command by filter cannot be given now.
    async fn check_bulk(&self, _command: BulkCommand) -> Result<(), RunError> {
        // An absent node may have tasks that match the filter.
        self.node().restart_wait().await.map_or(Ok(()), |why| Err(RunError::Refused(why)))
    }

    /// Gives a command to one batch of the inactive tasks that match a filter. Returns the last
    /// name that got the command, or `None` at the end of the pass.
    async fn command_all(
        &self,
        command: BulkCommand,
        filter: Filter,
        pass: Pass,
        progress: &mut BulkProgress,
    ) -> Result<Option<Name>, RunError> {
        let runs = self.list(&filter).await?.runs.into_iter();
        let rows = runs.map(|summary| (summary.name.clone(), Some(summary))).collect();
        let last = self.as_dyn().command_each(command, rows, pass, progress).await;
        // The next pass must find the tasks that have just left the queue.
        if last.is_none() && pass == Pass::Backlog && command != BulkCommand::Retry {
            self.node().await_recent_starts().await;
        }
        Ok(last)
    }

    /// Pauses or resumes a kind or a key, or sets a rate (Rule 34).
    async fn change_controls(&self, change: ControlChange) -> Result<(), ControlError> {
        nodes::pauses::change_controls(self.node(), change).await
    }

    // These need no record, so callers use `Backend::without_waits`.

    /// Reserves turns under a key's rate. Also returns when the request left this node. `None` if
    /// no answer came.
    async fn reserve(&self, key: &Name, rate: Rate, wanted: u32) -> Option<(Permits, Instant)> {
        let sent = Instant::now();
        Some((nodes::pauses::reserve(self.node(), key, rate, wanted).await?, sent))
    }

    /// Keeps the queued tasks of a kind with a key from starting for a while. Ignores a failure,
    /// because the caller repeats the request.
    async fn hold_back(&self, _kind: &Kind, _key: &Name, _delay: Duration) {}

    /// Saves this node's numbers for the charts. The future does not keep the node alive.
    fn save_samples(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

impl dyn Backend {
    /// The run of a name that no node has, unless gossip knows at least as much.
    pub(crate) async fn inactive(&self, name: &Name) -> Result<Option<Summary>, HandleError> {
        let known = self.node().registry().get(name);
        if known.as_ref().is_some_and(|entry| entry.is_active()) {
            return Ok(None);
        }
        let found = self.describe(name, known.as_ref().map(|it| it.run.uuid)).await;
        if let Ok(Some(row)) = &found
            && row.status.state().is_none()
            && row.session.is_some()
        {
            self.fetch_quiet_runs(Some(row)).await;
            if self.node().registry().get(name).is_some_and(|entry| entry.is_active()) {
                return Ok(None);
            }
        }
        // Only the store knows what a sleeper waits for, and whether a failure was retried or dismissed.
        let is_final = known.is_some_and(|it| match it.state {
            TaskState::Failed => !it.in_store,
            state => state.is_ended(),
        });
        match found {
            Err(error) if !is_final => Err(HandleError::Refused(error.to_string())),
            found => Ok(found.ok().flatten()),
        }
    }

    /// Whether [`Inspection::list`] has this task too, so that the entry would be a second mention.
    pub(crate) fn lists(&self, entry: &Entry) -> bool {
        self.has_row(entry) && is_listed_by_store(entry)
    }
}
