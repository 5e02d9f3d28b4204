//! Offers a child to the queue, so that the child does not overtake the tasks that wait there.

use std::time::Duration;

use tokio::time::timeout;

use super::QueueBackend;
use super::messages::{Action, Child, Found};
use crate::node::backend::task::TaskRef;
use crate::node::backend::{Inspection, Operations};
use crate::node::shared::error::RunError;
use crate::registry::TaskState;
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::rules::queue::QueuedTask;
use crate::store::{Enqueue, Record, Stage};
use crate::task::{ChildWait, Cx, Wait};

/// The time for which a parent keeps its slot while the queue has not replied. A long queue delays
/// its reply so that the child can start first, and the child may need that very slot.
const KEEP_SLOT_TIMEOUT: Duration = Duration::from_millis(20);

impl QueueBackend {
    /// Enqueues a child like any other task, because an older queue would ignore the limit of an offer.
    pub(super) async fn enqueue_limited_child(
        &self,
        cx: &Cx,
        spec: Spec,
        (key, max): (Name, u32),
    ) -> Result<TaskRef, RunError> {
        let (name, asked) = (spec.name.clone(), spec.kind.clone());
        let how =
            Enqueue::default().priority(cx.shared().spec.priority()).limit(key.as_str(), max)?;
        match self.enqueue(QueuedTask::child_spec(spec), how).await {
            Ok((run, kind)) if kind == asked => Ok(TaskRef::joined(self.node(), name, run, None)),
            Ok((_, running)) => Err(RunError::OtherKind { name, running, asked }),
            Err(RunError::QueueFull) => Err(RunError::Full),
            Err(error) => Err(error),
        }
    }

    /// See [`Self::enqueue_child_in_queue`].
    pub(super) async fn offer_child(
        &self,
        cx: &Cx,
        spec: Spec,
        is_refused: bool,
    ) -> Result<Option<TaskRef>, RunError> {
        let (name, asked) = (spec.name.clone(), spec.kind.clone());
        let mut offer = Box::pin(self.enqueue_child_in_queue(spec, is_refused));
        let record = match timeout(KEEP_SLOT_TIMEOUT, &mut offer).await {
            Ok(record) => record,
            Err(_) => {
                let _waiting = cx
                    .waiting(Wait::Child(ChildWait { name: name.clone(), awaits_capacity: true }));
                offer.await
            }
        };
        let Some(Record { run, work, stage }) = record? else { return Ok(None) };
        if work.kind != asked {
            return Err(RunError::OtherKind { name, running: work.kind, asked });
        }
        let end = matches!(stage, Stage::Ended(_)).then_some(TaskState::Cancelled);
        Ok(Some(TaskRef::joined(self.node(), name, run, end)))
    }

    /// Offers a child to the queue. Returns the child's record if the queue has or knows it.
    ///
    /// `None` means that the caller should start the child itself: no task is ahead of the child,
    /// or the queue cannot take it. Set `is_refused` once such a start has found all nodes full.
    async fn enqueue_child_in_queue(
        &self,
        spec: Spec,
        is_refused: bool,
    ) -> Result<Option<Record>, RunError> {
        let state = self.queue.state();
        if matches!(state, Some(TaskState::Paused | TaskState::Parked | TaskState::Quarantined)) {
            return Ok(None);
        }
        let (name, action) = (spec.name.clone(), Action::Child(Child { spec, is_refused }));
        match self.ask_queue(&name, None, action).await {
            Err(RunError::TimedOut) => Ok(None),
            found => Ok(found?.map(Found::into_record)),
        }
    }
}
