//! The place of tasks that no node has: the store, or the queue that the nodes keep without one.
//! [`Node::backlog`] alone decides which of the two a node has.

mod children;
pub(super) mod inbox;
pub(super) mod queue;
mod store;

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;
use uuid::Uuid;

use crate::node::shared::error::{HandleError, NodeClosed, RunError};
use crate::node::shared::records::ended;
use crate::node::{Handle, Node};
use crate::registry::TaskState;
use crate::rules::claim::{RunContext, Spec};
use crate::rules::compat::Feature;
use crate::rules::ids::{Kind, Name, NodeId, RunId};
use crate::rules::limits;
use crate::rules::mode::Mode;
use crate::store::client::{Client, Request, retention};
use crate::store::{
    Answer, Change, Count, End, Enqueue, Filter, Listing, Record, Stage, Status, Summary, Waits,
    Work, Write,
};
use crate::task::Job;
use crate::task::yielding::{is_internal_step, yielding};

/// The first and the longest pause between two looks at the record of a task that waits.
pub(super) const LOOK: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(10)];

/// Where tasks wait that no node has.
#[derive(Clone, Copy)]
enum Backlog<'a> {
    /// A store that also answers for sleeping and ended tasks.
    Ledger(&'a Client),
    /// A store without a ledger.
    Store(&'a Client),
    Queue,
    None,
}

impl Node {
    /// Adds a task to a queue, where it waits until its conditions are met and a node has capacity.
    ///
    /// The call returns once the task is saved in the [store](crate::NodeBuilder::store). Without a
    /// store, it returns once the task is in the nodes' [queue](crate::NodeBuilder::queue), with a
    /// copy on a second node if there is one. If the name already has a run, the call joins that
    /// run without changing it, as [`Node::run`] does.
    ///
    /// This node does not need to register the task's kind. With a store, the nodes that run the
    /// kind must use [`Mode::External`] for it.
    ///
    /// While the task is queued, [`Handle::output`] waits and [`Handle::state`] returns `None`.
    /// [`Handle::cancel`] removes the task from the queue, and
    /// [`AnyTask::why`](crate::AnyTask::why) explains what the task is waiting for.
    ///
    /// # Errors
    /// Returns [`RunError::NoQueue`], [`RunError::QueueFull`] or [`RunError::OlderNode`], or an
    /// error for an invalid name, invalid arguments, or an existing run of another kind. After
    /// `TimedOut` or `Store`, or if you drop the future, the task may still have been enqueued;
    /// calling again joins it.
    pub async fn enqueue<T: Job>(
        &self,
        name: impl AsRef<str>,
        args: T::Args,
        how: Enqueue,
    ) -> Result<Handle<T>, RunError> {
        let spec = self.spec::<T>(name.as_ref(), &args)?;
        let name = spec.name.clone();
        Ok(Handle::stored(self.clone(), name, self.submit(spec, how).await?))
    }

    /// The spec of a new run that may be placed on any node.
    pub(super) fn spec<T: Job>(&self, name: &str, args: &T::Args) -> Result<Spec, RunError> {
        let (name, kind) = (Name::new(name)?, Kind::new(T::kind())?);
        let args = match self.backlog_of(&kind) {
            Backlog::Ledger(_) => Work::encode_args::<T>(args)?,
            _ => self.0.kinds.encode_args(args)?,
        };
        let run = RunId { number: 0, uuid: self.fresh_uuid() };
        // A schedule lives for years, and all its runs would share one trace.
        let trace = crate::trace::current().filter(|_| !kind.is_internal() && !is_internal_step());
        Ok(Spec { name, run, kind, args, nodes: None, context: RunContext::boxed(None, trace) })
    }

    /// Enqueues a run. Returns the id of the run that the name has then.
    pub(super) async fn submit(&self, spec: Spec, how: Enqueue) -> Result<Uuid, RunError> {
        #[cfg(any(test, feature = "testing"))]
        if self.0.detached.is_some() {
            return Ok(self.place(spec, how.again).await?.uuid);
        }
        let (name, asked) = (spec.name.clone(), spec.kind.clone());
        let large = (spec.args.len() > limits::ARGS)
            .then_some((Feature::LargePayloads, "a task with args over 4 KiB"));
        if let Some((needed, feature)) =
            how.follow_up.then_some((Feature::FollowUps, "a follow-up")).or(large)
            && let Some(node) = self.older_node(needed).await?
        {
            return Err(RunError::OlderNode { feature, node });
        }
        let (run, running) = match self.backlog_of(&asked) {
            Backlog::Store(_) if how.follow_up => return Err(RunError::NoLedger("a follow-up")),
            Backlog::Ledger(client) | Backlog::Store(client) => {
                let change = Change::Enqueue(Work::of(&spec), how);
                self.make_record(client, Write { name: spec.name, run: spec.run.uuid, change })
                    .await?
            }
            Backlog::Queue => self.enqueue_in_queue(spec, how).await?,
            Backlog::None => return Err(RunError::NoQueue(asked)),
        };
        if running == asked { Ok(run) } else { Err(RunError::OtherKind { name, running, asked }) }
    }

    fn backlog(&self) -> Backlog<'_> {
        match self.0.store.as_deref() {
            Some(client) if client.has_ledger() => Backlog::Ledger(client),
            Some(client) => Backlog::Store(client),
            None if self.has_queue() => Backlog::Queue,
            None => Backlog::None,
        }
    }

    /// The backlog for new tasks of a kind. A store takes only kinds in the mode `external`, which
    /// this node assumes for a kind that it does not register.
    fn backlog_of(&self, kind: &Kind) -> Backlog<'_> {
        let mode = self.0.kinds.get(kind).map(|kind| kind.mode.unwrap_or(self.0.mode));
        match self.backlog() {
            Backlog::Ledger(_) | Backlog::Store(_)
                if mode.is_some_and(|it| it != Mode::External) =>
            {
                Backlog::None
            }
            backlog => backlog,
        }
    }

    /// The store, if it answers for sleeping and ended tasks.
    pub(super) fn ledger(&self) -> Option<&Client> {
        if let Backlog::Ledger(client) = self.backlog() { Some(client) } else { None }
    }

    /// The store, if `run` has to ask it about a kind.
    pub(super) fn store_of(&self, kind: &Kind) -> Option<&Client> {
        let is_known = self.0.kinds.get(kind).is_some() || self.0.mode == Mode::External;
        match self.backlog_of(kind) {
            Backlog::Ledger(client) | Backlog::Store(client) if is_known => Some(client),
            _ => None,
        }
    }

    /// The record of a name, with its output if it has one.
    pub(super) async fn record_of(
        &self,
        name: &Name,
        run: Option<Uuid>,
    ) -> Result<Option<Record>, RunError> {
        match self.backlog() {
            Backlog::Ledger(client) | Backlog::Store(client) => {
                Ok(yielding(pin!(client.read(name))).await?)
            }
            Backlog::Queue => self.queued_record(name, run).await,
            Backlog::None => Ok(None),
        }
    }

    /// The run of a name that no node has, unless gossip knows at least as much.
    pub(super) async fn inactive(&self, name: &Name) -> Result<Option<Summary>, HandleError> {
        let known = self.registry().get(name);
        if known.as_ref().is_some_and(|entry| entry.is_active()) {
            return Ok(None);
        }
        let is_news = |it: &Summary| known.as_ref().is_none_or(|own| own.run.uuid != it.run);
        let found = match self.backlog() {
            Backlog::Ledger(client) => client.describe(name).await.map_err(RunError::from),
            Backlog::Queue => self.queued_summary(name).await.map(|it| it.filter(is_news)),
            _ => self
                .record_of(name, None)
                .await
                .map(|it| it.map(|it| summary(name.clone(), it)).filter(is_news)),
        };
        // Only the store knows what a sleeper waits for, and whether a retired failure was retried.
        let is_final = known.is_some_and(|it| match it.state {
            TaskState::Failed => !it.in_store || it.retired.is_none(),
            state => state.is_ended(),
        });
        match found {
            Err(error) if !is_final => Err(HandleError::Refused(error.to_string())),
            found => Ok(found.ok().flatten()),
        }
    }

    /// Lists the tasks that no node has. A store without a ledger lists none.
    pub(super) async fn list_inactive(&self, filter: &Filter) -> Result<Listing, RunError> {
        match self.backlog() {
            Backlog::Ledger(client) => {
                client.trouble().map_or(Ok(()), Err)?;
                Ok(client.list(filter).await?)
            }
            Backlog::Queue => self.list_queue(filter).await,
            Backlog::Store(_) | Backlog::None => Ok(Listing::default()),
        }
    }

    /// Counts the tasks that [`Node::list_inactive`] lists.
    pub(super) async fn count_inactive(&self) -> Result<Vec<Count>, RunError> {
        match self.backlog() {
            Backlog::Ledger(client) => {
                client.trouble().map_or(Ok(()), Err)?;
                Ok(client.counts().await?)
            }
            Backlog::Queue => self.count_queue().await,
            Backlog::Store(_) | Backlog::None => Ok(Vec::new()),
        }
    }

    /// Cancels a run that gossip does not know.
    pub(super) async fn cancel_inactive(&self, summary: Summary) -> Result<(), HandleError> {
        let Summary { name, run, kind, .. } = summary;
        let (Backlog::Ledger(client) | Backlog::Store(client)) = self.backlog() else {
            return self.cancel_queued(name, run).await;
        };
        let change = ended(End::Cancelled, self.retention_of(&kind));
        match self.ask_store(client, Write { name, run, change }).await {
            Ok(Answer::Ended(End::Cancelled, _)) => Ok(()),
            Ok(Answer::Ended(..)) => Err(HandleError::Ended),
            Ok(_) => Err(HandleError::Superseded),
            Err(RunError::Closed(closed)) => Err(closed.into()),
            Err(_) => Err(HandleError::TimedOut),
        }
    }

    /// Waits until gossip knows a run, or the backlog has nothing of it. Returns the record instead
    /// if that has ended, or is of another run.
    pub(super) async fn until_known(
        &self,
        name: &Name,
        run: Option<Uuid>,
    ) -> Result<Option<Record>, NodeClosed> {
        let (mut changes, mut pause) = (self.registry().changes_of(name), LOOK[0]);
        let is_known =
            || self.registry().get(name).is_some_and(|it| run.is_none_or(|run| it.run.uuid == run));
        while !is_known() {
            match self.record_of(name, run).await {
                Ok(Some(record)) if run.is_some_and(|run| run != record.run) => {
                    return Ok(Some(record));
                }
                Ok(Some(record @ Record { stage: Stage::Ended(_), .. })) => {
                    return Ok(Some(record));
                }
                Ok(None) => break,
                _ => {}
            }
            let known = async {
                while !is_known() {
                    changes.next().await?;
                }
                Ok::<_, tokio::sync::watch::error::RecvError>(())
            };
            timeout(pause, known).await.unwrap_or(Ok(())).map_err(|_| NodeClosed)?;
            pause = (pause * 2).min(LOOK[1]);
        }
        Ok(None)
    }

    /// Whether the store has this run as failed. False without the store's answer.
    pub(super) async fn has_failed_in_store(&self, name: &Name, run: Uuid) -> bool {
        let is_failed =
            |it: Record| it.run == run && matches!(it.stage, Stage::Ended(End::Failed(_)));
        self.record_of(name, Some(run)).await.is_ok_and(|it| it.is_some_and(is_failed))
    }

    /// How long the store keeps an ended run of a kind.
    pub(super) fn retention_of(&self, kind: &Kind) -> Duration {
        retention(self.0.kinds.get(kind).and_then(|kind| kind.times.retention))
    }

    /// A live node whose release lacks a feature.
    pub(super) async fn older_node(&self, feature: Feature) -> Result<Option<NodeId>, NodeClosed> {
        #[cfg(any(test, feature = "testing"))]
        if self.0.detached.is_some() {
            return Ok(None);
        }
        self.read(move |control| control.machine().older_node(feature)).await
    }

    async fn make_record(&self, client: &Client, write: Write) -> Result<(Uuid, Kind), RunError> {
        match self.ask_store(client, write).await? {
            Answer::Run(run, kind) => Ok((run, kind)),
            _ => Err(RunError::TimedOut),
        }
    }

    /// Sends a user's request to the store, and waits for `call_timeout` at most.
    pub(super) async fn ask_store(
        &self,
        client: &Client,
        request: impl Into<Request>,
    ) -> Result<Answer, RunError> {
        let mut views = self.0.board.views();
        let asking = pin!(timeout(self.0.call_timeout, client.ask_for_user(request.into())));
        tokio::select! {
            biased;
            _ = views.wait_for(|view| view.closed) => Err(NodeClosed.into()),
            answer = yielding(asking) => {
                answer.map_err(|_| client.trouble().map_or(RunError::TimedOut, RunError::Store))
            }
        }
    }
}

/// The summary of a record from the queue, or from a store without a ledger.
fn summary(name: Name, Record { run, work, stage }: Record) -> Summary {
    let (status, note) = match stage {
        Stage::Waiting(Waits::Time(at)) => (Status::Scheduled(at), None),
        Stage::Waiting(Waits::Limit(limit)) => (Status::Blocked(limit), None),
        Stage::Waiting(Waits::Room) => (Status::Ready, None),
        Stage::Started => (Status::Active, None),
        Stage::Ended(End::Finished(_)) => (Status::Finished, None),
        Stage::Ended(End::Failed(error)) => (Status::Failed, Some(error)),
        Stage::Ended(End::Cancelled) => (Status::Cancelled, None),
    };
    Summary {
        nodes: work.nodes,
        ..Summary::new(name, run, work.kind, status, note.unwrap_or_default())
    }
}
