//! The queue moves its tasks into a store (Rule 43).

use std::pin::pin;

use futures_util::future::{join_all, try_join_all};
use tokio::time::timeout_at;

use super::task::QueueState;
use crate::node::backend::Inner;
use crate::node::backend::store::StoreAccess;
use crate::node::shared::records::ended;
use crate::registry::{Entry, TaskState};
use crate::rules::claim::Spec;
use crate::rules::ids::{Name, RunId};
use crate::rules::import::ImportStage;
use crate::rules::queue::QueuedTask;
use crate::store::client::Client;
use crate::store::client::import_rows::RowFor;
use crate::store::{Answer, Change, End, Enqueue, Limit, StoreError, Work, Write};
use crate::task::yielding::yielding;
use crate::task::{Cx, Step};

/// The number of tasks that one step imports.
const PORTION: usize = 4096;
/// The pause while the remaining tasks wait for the rows of other runs.
const MISSING_ROW_DELAY: std::time::Duration = std::time::Duration::from_millis(50);

/// Whether the queue's tasks belong in this store now.
fn is_due(store: &StoreAccess) -> bool {
    match store.client.import.stage() {
        ImportStage::Done => !store.client.import.state().has_peer_without_store,
        stage => stage >= ImportStage::Copying,
    }
}

impl QueueState {
    /// Returns `None` if the queue continues as usual.
    pub(super) async fn step_of_import(&mut self, cx: &Cx) -> crate::Result<Option<Step<()>>> {
        let (node, complete_at) = (Inner::of(cx)?, self.retries.complete_at());
        let Some(store) = node.importing().map(|it| &it.store.0).filter(|it| is_due(it)) else {
            return Ok(None);
        };
        let before = self.queue.queued();
        if !self.import(store).await? {
            cx.progress(0, self.queue.queued() as u64);
            if self.queue.queued() == before {
                tokio::time::sleep(MISSING_ROW_DELAY).await;
            }
            return Ok(Some(Step::More));
        }
        if before == 0 && self.retries.is_empty() {
            // A retried run may wait behind a counted one, and has yet to ask this node.
            if self.queue.counted_runs().next().is_some()
                && let Ok(request) = timeout_at(complete_at, cx.receive()).await
            {
                if let Some(request) = request {
                    self.serve(&node.local, request).await?;
                }
                return Ok(Some(Step::More));
            }
            return Ok(Some(Step::Done(())));
        }
        // The remaining kinds have another mode than `store`, or retried runs wait for their turns.
        store.client.import.leave_on_nodes(&cx.shared().spec.name);
        self.release_ended_sleepers(store).await?;
        Ok(None)
    }

    /// Gossip does not report the end of a run that sleeps in the store.
    async fn release_ended_sleepers(&mut self, store: &StoreAccess) -> Result<(), StoreError> {
        let sleeps =
            |name| store.node.registry().get(name).is_some_and(|it| it.state == TaskState::Waiting);
        let sleepers = self.queue.counted_runs().filter(|(name, _)| sleeps(name));
        let sleepers = Vec::from_iter(sleepers.map(|(name, run)| (name.clone(), run)));
        for (name, run) in sleepers {
            let row = yielding(pin!(store.client.describe(&name))).await?;
            if row.is_none_or(|it| it.run != run || it.status.is_ended()) {
                self.queue.observe(&name, None);
            }
        }
        Ok(())
    }

    /// Moves the next tasks to the store. Returns whether the store has all that it takes.
    async fn import(&mut self, store: &StoreAccess) -> Result<bool, StoreError> {
        let StoreAccess { node, client } = store;
        self.catch_up(node);
        let mut waiting = self.queue.in_order_of_arrival();
        waiting.retain(|waiter| store.takes(&waiter.spec.kind));
        if waiting.is_empty() {
            let cancelled = self.queue.cancelled_runs().filter(|it| store.takes(it.2));
            let specs = Vec::from_iter(cancelled.map(|(name, uuid, kind)| {
                let (name, kind, run) = (name.clone(), kind.clone(), RunId { number: 0, uuid });
                Spec { name, run, kind, args: Default::default(), nodes: None, context: None }
            }));
            // A cancelled follow-up leaves no row.
            let specs = specs.into_iter().filter(|spec| node.registry().get(&spec.name).is_none());
            let writes = Vec::from_iter(specs.map(|spec| import_cancelled(store, spec)));
            yielding(pin!(try_join_all(writes))).await?;
            self.queue.forget_cancellations(|kind| store.takes(kind));
            return Ok(true);
        }
        // A follow-up needs the row of the run before it.
        let lacks_row = |it: Entry| match it.is_active() || it.has_pending_undos() {
            true => !it.in_store || matches!(it.state, TaskState::Starting | TaskState::Moving),
            false => false,
        };
        waiting.retain(|waiter| !node.registry().get(&waiter.spec.name).is_some_and(lacks_row));
        let waiting = Vec::from_iter(waiting.into_iter().take(PORTION).cloned());
        let requests = Vec::from_iter(waiting.iter().map(|waiter| request(store, waiter)));
        let requests = yielding(pin!(try_join_all(requests))).await?;
        let mut writes = Vec::new();
        for (waiter, request) in waiting.iter().zip(requests) {
            match request {
                Request::Later => {}
                Request::None => self.queue.forget(&waiter.spec.name),
                // All at once, so that the tasks keep their order.
                Request::Write(write) => writes.push(enqueue(client, *write)),
            }
        }
        let names = yielding(pin!(join_all(writes))).await;
        names.iter().flatten().for_each(|name| self.queue.forget(name));
        Ok(false)
    }
}

/// Sends a task's request at once. The future has the task's name if the store has taken it.
fn enqueue(client: &Client, write: Write) -> impl Future<Output = Option<Name>> {
    let (name, run) = (write.name.clone(), write.run);
    let is_own_run =
        matches!(&write.change, Change::Enqueue(_, how) if how.again && !how.follow_up);
    let answer = client.ask(write);
    async move {
        match answer.await {
            // The name's ended run has got its placeholder meanwhile, and the request has joined that.
            Answer::Run(joined, _) if is_own_run && joined != run => None,
            _ => Some(name),
        }
    }
}

enum Request {
    Write(Box<Write>),
    /// The store has the task, or another run in its place.
    None,
    /// The run before the task has no row yet.
    Later,
}

async fn request(store: &StoreAccess, waiter: &QueuedTask) -> Result<Request, StoreError> {
    let QueuedTask { spec, priority, not_before_ms, limit } = waiter.clone();
    let before = store.node.registry().get(&spec.name);
    let before = before.filter(|it| it.is_active() || it.has_pending_undos());
    if before.is_some() {
        let row = store.client.describe(&spec.name).await?;
        if row.as_ref().is_none_or(crate::store::client::import_rows::is_placeholder) {
            return Ok(Request::Later);
        }
    } else if !matches!(store.client.row_for(&spec, false).await?, RowFor::Missing) {
        return Ok(Request::None);
    }
    let how = Enqueue {
        priority,
        not_before_ms: (not_before_ms > 0).then_some(not_before_ms),
        limit: limit.map(|(key, max)| Limit { key, max }),
        again: !waiter.joins_any_run(),
        follow_up: before.is_some(),
    };
    let change = Change::Enqueue(Work::of(&spec), how);
    Ok(Request::Write(Box::new(Write { name: spec.name, run: spec.run.uuid, change })))
}

async fn import_cancelled(store: &StoreAccess, spec: Spec) -> Result<(), StoreError> {
    if !matches!(store.client.reserve_row(&spec, true).await?, RowFor::Taken) {
        let change = ended(End::Cancelled, store.node.retention_of(&spec.kind));
        store.client.ask(Write { name: spec.name, run: spec.run.uuid, change }).await;
    }
    Ok(())
}
