//! The start of a child, which waits in the store or the queue where its kind can.

use std::time::Duration;

use tokio::time::timeout;

use super::Backlog;
use crate::node::shared::error::RunError;
use crate::node::{Handle, Node};
use crate::registry::TaskState;
use crate::rules::claim::Spec;
use crate::rules::family::{self, Bond};
use crate::rules::ids::Name;
use crate::rules::nodes::Nodes;
use crate::store::{Enqueue, Record, Stage};
use crate::task::{ChildWait, Cx, Job, Wait};

/// The time for which a parent keeps its slot while the queue has not replied. A long queue delays
/// its reply so that the child can start first, and the child may need that very slot.
const KEEP_SLOT: Duration = Duration::from_millis(20);

impl Node {
    /// Starts, enqueues or joins a child of the task that `cx` belongs to. Returns
    /// [`RunError::Full`] only if the child has no place to wait in.
    pub(in crate::node) async fn start_child<T: Job>(
        &self,
        cx: &Cx,
        name: &Name,
        args: &T::Args,
    ) -> Result<Handle<T>, RunError> {
        let is_attached = family::parent_of(name).is_some_and(|(_, bond)| bond == Bond::Attached);
        cx.shared().account.lock().has_children |= is_attached;
        let start = || Box::pin(self.start::<T>(name.as_str(), args, false, Nodes::all()));
        if self.registry().get(name).is_some() {
            return start().await;
        }
        let spec = self.spec::<T>(name.as_str(), args)?;
        // A store cancels a waiting child only if it has a record of the parent.
        match (self.backlog_of(&spec.kind), self.backlog_of(&cx.shared().spec.kind)) {
            (Backlog::Ledger(client), Backlog::Ledger(_)) => match client.describe(name).await? {
                Some(summary) => self.join(client, spec, summary).await,
                None => {
                    let run = self.submit(spec, Enqueue::default()).await?;
                    Ok(Handle::joined(self.clone(), name.clone(), run, None))
                }
            },
            (Backlog::Queue, _) => {
                if let Some(child) = self.offer_child(cx, spec.clone(), false).await? {
                    return Ok(child);
                }
                match start().await {
                    Err(RunError::Full) => {
                        self.offer_child(cx, spec, true).await?.ok_or(RunError::Full)
                    }
                    started => started,
                }
            }
            _ => start().await,
        }
    }

    /// See [`Node::enqueue_child_in_queue`].
    async fn offer_child<T: Job>(
        &self,
        cx: &Cx,
        spec: Spec,
        is_refused: bool,
    ) -> Result<Option<Handle<T>>, RunError> {
        let (name, asked) = (spec.name.clone(), spec.kind.clone());
        let mut offer = Box::pin(self.enqueue_child_in_queue(spec, is_refused));
        let record = match timeout(KEEP_SLOT, &mut offer).await {
            Ok(record) => record,
            Err(_) => {
                let _waiting =
                    cx.waiting(Wait::Child(ChildWait { name: name.clone(), for_room: true }));
                offer.await
            }
        };
        let Some(Record { run, work, stage }) = record? else { return Ok(None) };
        if work.kind != asked {
            return Err(RunError::OtherKind { name, running: work.kind, asked });
        }
        let end = matches!(stage, Stage::Ended(_)).then_some(TaskState::Cancelled);
        Ok(Some(Handle::joined(self.clone(), name, run, end)))
    }
}
