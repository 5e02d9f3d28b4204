//! The queue that the nodes keep in a cluster without a store: the calls that reach its task.

mod answers;
mod gates;
mod keeper;
mod listing;
mod messages;
#[cfg(test)]
mod released;

use std::pin::pin;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use uuid::Uuid;

pub(in crate::node) use self::keeper::Keeper;
use self::messages::{Ask, Child, Follow, Found};
use crate::node::Node;
use crate::node::shared::QUEUE;
use crate::node::shared::error::{HandleError, NodeClosed, RunError};
use crate::node::shared::mail::PATIENCE;
use crate::registry::TaskState;
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, Name, RunId};
use crate::rules::queue::Waiter;
use crate::store::{Enqueue, Record, Stage, Summary};
use crate::task::yielding::yielding;

/// The delay before a message to the queue is sent again.
const RESEND: Duration = Duration::from_millis(20);

impl Node {
    /// Whether tasks wait in the queue that the nodes keep.
    pub(super) fn has_queue(&self) -> bool {
        self.0.store.is_none()
            && Kind::new(QUEUE).is_ok_and(|kind| self.0.kinds.get(&kind).is_some())
    }

    /// Adds a task to the queue, or joins its name's run. Returns that run and its kind.
    pub(super) async fn enqueue_in_queue(
        &self,
        spec: Spec,
        how: Enqueue,
    ) -> Result<(Uuid, Kind), RunError> {
        let (name, run) = (spec.name.clone(), spec.run.uuid);
        // The queue's node may not have received the cancellation yet.
        let cancelled = if how.again { self.cancelled_run(&name).await? } else { None };
        let follow = (how.follow_up || cancelled.is_some())
            .then_some(Follow { any_run: how.follow_up, cancelled });
        let (not_before_ms, limit) =
            (how.not_before_ms.unwrap_or(0), how.limit.map(|it| (it.key, it.max)));
        let waiter = Waiter { spec, priority: how.priority, not_before_ms, limit };
        let ask = Ask { add: Some((waiter, how.again)), follow, ..Ask::read(name, Some(run)) };
        let found = self.ask_queue(ask).await?.ok_or(RunError::QueueFull)?;
        Ok((found.run, found.kind))
    }

    /// Offers a child to the queue. Returns the child's record if the queue has or knows it.
    ///
    /// `None` means that the caller should start the child itself: no task is ahead of the child,
    /// or the queue cannot take it. Set `is_refused` once such a start has found all nodes full.
    pub(super) async fn enqueue_child_in_queue(
        &self,
        spec: Spec,
        is_refused: bool,
    ) -> Result<Option<Record>, RunError> {
        let state = self.get::<Keeper>(QUEUE).state();
        if matches!(state, Some(TaskState::Paused | TaskState::Parked | TaskState::Quarantined)) {
            return Ok(None);
        }
        let read = Ask::read(spec.name.clone(), None);
        match self.ask_queue(Ask { child: Some(Child { spec, is_refused }), ..read }).await {
            Err(RunError::TimedOut) => Ok(None),
            found => Ok(found?.map(Found::into_record)),
        }
    }

    /// Returns the queue's record of a name. `run` is the run that the caller means, if any.
    pub(super) async fn queued_record(
        &self,
        name: &Name,
        run: Option<Uuid>,
    ) -> Result<Option<Record>, RunError> {
        Ok(self.ask_queue(Ask::read(name.clone(), run)).await?.map(Found::into_record))
    }

    pub(super) async fn queued_summary(&self, name: &Name) -> Result<Option<Summary>, RunError> {
        Ok(self
            .ask_queue(Ask::read(name.clone(), None))
            .await?
            .map(|it| it.into_summary(name.clone())))
    }

    /// Cancels a run that waits in the queue.
    pub(super) async fn cancel_queued(&self, name: Name, run: Uuid) -> Result<(), HandleError> {
        let found = self.ask_queue(Ask { cancel: true, ..Ask::read(name, Some(run)) }).await;
        match found.map(|found| found.map(|it| it.into_record().stage)) {
            Ok(Some(Stage::Ended(_))) => Ok(()),
            Ok(_) => {
                Err(HandleError::Refused("the task has just started: cancel it again".to_owned()))
            }
            Err(RunError::Closed(closed)) => Err(closed.into()),
            Err(_) => Err(HandleError::TimedOut),
        }
    }

    /// The live run of a name, if this node knows that it is being cancelled.
    async fn cancelled_run(&self, name: &Name) -> Result<Option<Uuid>, NodeClosed> {
        let Some(live) = self.registry().get(name).filter(|it| !it.state.is_ended()) else {
            return Ok(None);
        };
        let cancelled =
            self.read(move |control| control.machine().cancelled_run(&live.name)).await?;
        Ok(cancelled.map(|run| run.uuid).filter(|run| *run == live.run.uuid))
    }

    /// Asks the queue, wherever it is, and starts it for the first task.
    async fn ask_queue(&self, ask: Ask) -> Result<Option<Found>, RunError> {
        let queue = self.get::<Keeper>(QUEUE);
        let asking = async {
            loop {
                if queue.state().is_none_or(TaskState::is_ended) {
                    if !ask.needs_queue() {
                        return Ok::<_, RunError>(None);
                    }
                    // It fails while this node joins; the call below fails then too.
                    let _ = self.start_queue().await;
                }
                if let Ok(found) = queue.call(PATIENCE, ask.clone()).await {
                    return Ok(found);
                }
                self.ping().await?;
                sleep(RESEND).await;
            }
        };
        if self.0.board.view().closed {
            return Err(NodeClosed.into());
        }
        let asking = pin!(timeout(self.0.call_timeout, asking));
        yielding(asking).await.map_err(|_| RunError::TimedOut)?
    }

    async fn start_queue(&self) -> Result<RunId, RunError> {
        // The same id everywhere: copies that begin on both sides of a partition are then one run,
        // and are merged.
        let run = RunId { number: 0, uuid: Uuid::nil() };
        let (name, kind, args) =
            (Name::new(QUEUE)?, Kind::new(QUEUE)?, self.0.kinds.encode_args(&())?);
        self.place(Spec { name, run, kind, args, nodes: None, context: None }, true).await
    }
}
