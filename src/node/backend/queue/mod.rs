//! The queue that the nodes keep in a cluster without a store: the calls that reach its task.

mod answers;
mod cancellations;
mod children;
mod import;
mod listing;
mod messages;
#[cfg(test)]
mod released;
mod retries;
mod starts;
mod task;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use self::cancellations::Cancellations;
use self::messages::{Action, Add, Follow, Found, QueueCall};
pub(in crate::node) use self::task::QueueTask;
use super::starts::NewRun;
use super::task::{QUERY_TIMEOUT, TaskRef};
use super::{Backend, Inspection, Operations, nodes};
use crate::messaging::{Body, Message};
use crate::node::messaging::calls::SendKind;
use crate::node::shared::QUEUE;
use crate::node::shared::command::Command;
use crate::node::shared::error::{HandleError, NodeClosed, OutputError, RunError};
use crate::node::shared::local::LocalNode;
use crate::node::shared::send::{MAIL_TIMEOUT, MailError};
use crate::registry::{Entry, TaskState};
use crate::rules::claim::{RunCommand, Spec};
use crate::rules::ids::{Kind, Name, RunId};
use crate::rules::machine::Intent;
use crate::rules::queue::QueuedTask;
use crate::store::{Enqueue, Record, Stage, Summary};
use crate::task::Cx;
use crate::task::yielding::yielding;

/// The delay before a message to the queue is sent again.
const RESEND_DELAY: Duration = Duration::from_millis(20);

/// A cluster without a store whose nodes keep a queue. Only tasks that wait there are special.
pub(super) struct QueueBackend {
    queue: TaskRef,
    cancellations: Cancellations,
}

#[async_trait]
impl Operations for QueueBackend {
    async fn start(&self, spec: Spec, again: bool) -> Result<TaskRef, RunError> {
        match self.join_queued(&spec, again).await? {
            Some(queued) => Ok(queued),
            None => nodes::start(self.node(), spec, again).await,
        }
    }

    async fn enqueue(&self, spec: Spec, how: Enqueue) -> Result<(Uuid, Kind), RunError> {
        self.node().until_resumed().await.map_err(RunError::Refused)?;
        let (name, run) = (spec.name.clone(), spec.run.uuid);
        let intent = if how.again { Intent::RunAgain } else { Intent::Enqueue };
        // The queue's node may not have heard of that run yet, or of its end or cancellation.
        let last = self.node().last_run(&name, intent).await?;
        let cancelled = last.as_ref().filter(|it| how.again && it.is_over).map(|it| it.run.uuid);
        let follow = (how.follow_up || cancelled.is_some())
            .then_some(Follow { any_run: how.follow_up, cancelled });
        let (not_before_ms, limit) =
            (how.not_before_ms.unwrap_or(0), how.limit.map(|it| (it.key, it.max)));
        let waiter = QueuedTask { spec, priority: how.priority, not_before_ms, limit };
        let add = Action::Add(Box::new(Add { waiter, again: how.again, follow, last }));
        let found = self.ask_queue(&name, Some(run), add).await?.ok_or(RunError::QueueFull)?;
        Ok((found.run, found.kind))
    }

    async fn start_child(&self, cx: &Cx, _: NewRun<'_>, spec: Spec) -> Result<TaskRef, RunError> {
        if let Some(limit) = spec.limit() {
            return self.enqueue_limited_child(cx, spec, limit).await;
        }
        if self.node().last_run(&spec.name, Intent::Claim).await?.is_none()
            && let Some(child) = self.offer_child(cx, spec.clone(), false).await?
        {
            return Ok(child);
        }
        match nodes::start(self.node(), spec.clone(), false).await {
            Err(RunError::Full) => self.offer_child(cx, spec, true).await?.ok_or(RunError::Full),
            started => started,
        }
    }

    async fn record(&self, name: &Name, run: Option<Uuid>) -> Result<Option<Record>, RunError> {
        Ok(self.ask_queue(name, run, Action::Read).await?.map(Found::into_record))
    }

    async fn describe(
        &self,
        name: &Name,
        known: Option<Uuid>,
    ) -> Result<Option<Summary>, RunError> {
        let found = self.ask_queue(name, None, Action::Read).await?;
        Ok(found.filter(|it| Some(it.run) != known).map(|it| it.into_summary(name.clone())))
    }

    async fn ended_record(&self, task: &TaskRef) -> Result<Option<Record>, OutputError> {
        if let Some(next) = self.run_after_end(task).await {
            let record = self.until_started(&next).await?;
            return Ok(record.filter(|it| matches!(it.stage, Stage::Ended(_))));
        }
        match task.run.is_none() || task.stored.is_some() {
            true => Ok(self.until_started(task).await?),
            false => Ok(None),
        }
    }

    async fn command(&self, task: &TaskRef, command: RunCommand) -> Result<(), HandleError> {
        if let Some(follow_up) = self.waiting_follow_up(task).await? {
            match nodes::commands::command_inactive(self, task, follow_up, command).await {
                Err(HandleError::Unknown) => {}
                result => return result,
            }
        }
        let before = task.active();
        nodes::commands::command(self, task, command).await?;
        match before.or_else(|| task.active()).filter(|_| command == RunCommand::Cancel) {
            Some(entry) if !self.is_stopped() && entry.name != self.queue.name => {
                // The run's last step may still finish it, so its end does not show the cancellation.
                let report = Action::ReportCancelled(entry.run.uuid);
                self.ask_queue(&entry.name, None, report).await.map(drop).map_err(unanswered)
            }
            _ => Ok(()),
        }
    }

    async fn cancel_inactive(&self, summary: Summary) -> Result<(), HandleError> {
        let found = self.ask_queue(&summary.name, Some(summary.run), Action::Cancel).await;
        match found.map_err(unanswered)? {
            Some(Found { cancelled: true, .. }) => Ok(()),
            _ => Err(HandleError::Unknown),
        }
    }

    async fn hold_back(&self, kind: &Kind, key: &Name, delay: Duration) {
        let ask =
            QueueCall::new(key, None, Action::HoldBack(kind.clone(), crate::clock::ms(delay)));
        let _ = self.call::<Option<Found>>(MAIL_TIMEOUT, ask).await;
    }
}

impl QueueBackend {
    /// Whether the node has registered the queue task.
    pub(super) fn is_registered(&self) -> bool {
        Kind::new(QUEUE).is_ok_and(|kind| self.node().kinds.get(&kind).is_some())
    }

    pub(super) fn new(node: &Arc<LocalNode>) -> Option<Self> {
        Some(Self {
            queue: TaskRef::named(node, Name::new(QUEUE).ok()?),
            cancellations: Cancellations::default(),
        })
    }

    /// Whether the queue task answers nothing until an operator or an `enqueue` starts it.
    fn is_stopped(&self) -> bool {
        is_stopped(self.queue.state())
    }

    /// The run of a handle from `enqueue`, if that run waits behind the name's present run.
    async fn waiting_follow_up(&self, task: &TaskRef) -> Result<Option<Summary>, HandleError> {
        let present = self.node().registry().get(&task.name).filter(|it| it.is_active());
        let Some(run) = task.stored.filter(|run| present.is_some_and(|it| it.run.uuid != *run))
        else {
            return Ok(None);
        };
        let found = self.ask_queue(&task.name, Some(run), Action::Read).await;
        let found = found.map_err(unanswered)?.filter(|it| it.run == run && !it.started);
        Ok(found.map(|it| it.into_summary(task.name.clone())))
    }

    /// For a handle by name: the run that was enqueued after the end that this node knows.
    async fn run_after_end(&self, task: &TaskRef) -> Option<TaskRef> {
        let (node, is_by_name) = (self.node(), task.run.is_none() && task.stored.is_none());
        if !is_by_name || self.is_stopped() || task.asked().is_ok_and(|it| it.is_internal()) {
            return None;
        }
        let ended = node.registry().get(&task.name).filter(|it| it.state.is_ended())?.run.uuid;
        // A slow or unreachable queue must not keep results from their callers.
        let asking = timeout(QUERY_TIMEOUT, self.ask_queue(&task.name, None, Action::Read));
        let next = asking.await.ok()?.ok()?.filter(|it| it.run != ended && !it.cancelled)?;
        Some(TaskRef::stored(node, task.name.clone(), next.run))
    }

    /// Sends a message to the queue task once.
    async fn call<R: Message>(&self, time_limit: Duration, ask: QueueCall) -> Result<R, MailError> {
        self.as_dyn().send(&self.queue, SendKind::Call, time_limit, Body::new(ask)).await
    }

    /// Asks the queue, wherever it is, and starts it for the first task.
    async fn ask_queue(
        &self,
        name: &Name,
        run: Option<Uuid>,
        action: Action,
    ) -> Result<Option<Found>, RunError> {
        let (node, queue, ask) = (self.node(), &self.queue, QueueCall::new(name, run, action));
        let asking = async {
            loop {
                if queue.state().is_none_or(TaskState::is_ended) {
                    if !ask.needs_queue() {
                        return Ok::<_, RunError>(None);
                    }
                    // It fails while this node joins; the call below fails then too.
                    let _ = self.start_queue().await;
                }
                if let Ok(found) = self.call(MAIL_TIMEOUT, ask.clone()).await {
                    return Ok(found);
                }
                node.ping().await?;
                sleep(RESEND_DELAY).await;
            }
        };
        if node.shared_state.view().closed {
            return Err(NodeClosed.into());
        }
        let asking = pin!(timeout(node.call_timeout, asking));
        yielding(asking).await.map_err(|_| RunError::TimedOut)?
    }

    async fn start_queue(&self) -> Result<RunId, RunError> {
        // The same id everywhere: copies that begin on both sides of a partition are then one run,
        // and are merged.
        let run = RunId { number: 0, uuid: Uuid::nil() };
        let (name, kind, args) =
            (Name::new(QUEUE)?, Kind::new(QUEUE)?, self.node().kinds.encode_args(&())?);
        self.node().place(Spec { name, run, kind, args, nodes: None, context: None }, true).await
    }
}

fn is_stopped(state: Option<TaskState>) -> bool {
    state.is_none_or(|state| {
        state.is_ended()
            || matches!(state, TaskState::Paused | TaskState::Parked | TaskState::Quarantined)
    })
}

/// The error of a command that the queue has not answered.
pub(super) fn unanswered(error: RunError) -> HandleError {
    match error {
        RunError::Closed(closed) => closed.into(),
        _ => HandleError::TimedOut,
    }
}

/// The live run of a name, if this node knows that it is being cancelled.
pub(super) async fn cancelled_run(
    node: &LocalNode,
    name: &Name,
) -> Result<Option<Uuid>, NodeClosed> {
    let Some(live) = node.registry().get(name).filter(|it| !it.state.is_ended()) else {
        return Ok(None);
    };
    let cancelled = node.read(move |control| control.machine().cancelled_run(&live.name)).await?;
    Ok(cancelled.map(|run| run.uuid).filter(|run| *run == live.run.uuid))
}

/// Cancels a run that gossip shows as live, and does not wait for the confirmation.
async fn cancel_if_live(node: &LocalNode, name: &Name, run: Uuid) -> Result<(), NodeClosed> {
    let live = node.registry().get(name).filter(|it| it.run.uuid == run && !it.state.is_ended());
    let Some(Entry { name, run, .. }) = live else { return Ok(()) };
    let (reply, _) = oneshot::channel();
    node.send(Command::ControlRun { name, run: Some(run), command: RunCommand::Cancel, reply })
        .await
}
