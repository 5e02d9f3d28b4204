//! How the queue task handles messages, and when it replies.

use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use super::cancellations::Cancelled;
use super::messages::{Action, Add, Child, Found, QueueCall};
use super::task::QueueState;
use super::{cancel_if_live, cancelled_run, listing};
use crate::messaging::Request;
use crate::node::shared::error::NodeClosed;
use crate::node::shared::local::LocalNode;
use crate::node::shared::throttled::MAX_ADMISSION_DELAY;
use crate::registry::Entry;
use crate::rules::ids::Name;
use crate::rules::machine::LastRun;

/// The time that a new child gets to start before a checkpoint is made for it, for each task in the
/// queue. A checkpoint copies the whole queue, and a child that has started needs none.
const CHILD_GRACE: Duration = Duration::from_micros(20);

/// The requests whose changes no replica has yet. They are dropped if the state is.
#[derive(Default)]
pub(super) struct Unsaved {
    requests: Vec<Request<QueueCall>>,
    /// The time of the checkpoint for `requests`.
    due: Option<Instant>,
    /// Answered in the next step, which begins once a replica has the checkpoint.
    saving: Vec<Request<QueueCall>>,
}

impl Unsaved {
    pub(super) fn push(&mut self, request: Request<QueueCall>, delay: Duration) {
        self.requests.push(request);
        self.due = Some(self.due_or(Instant::now() + delay));
    }

    /// The time of the next checkpoint, or `latest` if that is earlier.
    pub(super) fn due_or(&self, latest: Instant) -> Instant {
        self.due.map_or(latest, |due| due.min(latest))
    }

    pub(super) fn is_due(&self) -> bool {
        self.due.is_some_and(|due| due <= Instant::now())
    }

    /// Returns whether the step must end with a checkpoint.
    pub(super) fn begin_saving(&mut self, is_leaving: bool) -> bool {
        if self.is_due() || is_leaving {
            (self.saving, self.due) = (std::mem::take(&mut self.requests), None);
        }
        !self.saving.is_empty()
    }
}

impl QueueState {
    pub(super) async fn serve(
        &mut self,
        node: &LocalNode,
        request: Request<QueueCall>,
    ) -> Result<(), NodeClosed> {
        use Action::{CancelledAfter, HoldBack, NextAbove, Query};
        let call = &request.message;
        let QueueCall { name, run, action } = call;
        if !matches!(action, Query(_) | CancelledAfter(_) | HoldBack(..) | NextAbove(_)) {
            self.observe(node, name);
        }
        let save_within = match action {
            Query(query) => {
                let page = listing::answer(&self.queue, node, query);
                request.answer_unsaved(page);
                return Ok(());
            }
            &CancelledAfter(last) => {
                request.answer_unsaved(Cancelled::after(&self.queue, last));
                return Ok(());
            }
            HoldBack(kind, ms) => {
                let delay = Duration::from_millis(*ms).min(MAX_ADMISSION_DELAY);
                self.gates.hold_back(&mut self.queue, kind, name, node.clock.boot() + delay);
                self.pace.hurry(delay);
                request.answer_unsaved(None::<Found>);
                return Ok(());
            }
            &NextAbove(priority) => {
                request.answer_unsaved(self.next_above(node, priority));
                return Ok(());
            }
            Action::Retry { limit: (key, max), undo } => {
                let is_counted = run.is_none_or(|run| self.queue.is_counted(name, run));
                if !is_counted || undo.is_some() {
                    // A run that counts against its limit waits only for the rate.
                    let (limit, undo) =
                        ((key.clone(), if is_counted { u32::MAX } else { *max }), *undo);
                    self.retries.add(request, limit, undo);
                    self.pace.hurry(Duration::ZERO);
                    return Ok(());
                }
                None
            }
            Action::Add(add) => {
                self.add(node, call, add).await?;
                Some(Duration::ZERO)
            }
            Action::Child(child) => self.add_child(node, child),
            Action::Cancel => run.map(|run| {
                self.queue.cancel(name, run);
                Duration::ZERO
            }),
            Action::ReportCancelled(run) => self.note_cancellation(node, name, *run).await?,
            Action::Read => None,
        };
        match save_within {
            Some(delay) => {
                self.unsaved.push(request, delay);
                self.pace.hurry(Duration::ZERO);
            }
            None => self.answer(node, request).await,
        }
        Ok(())
    }

    async fn add(
        &mut self,
        node: &LocalNode,
        call: &QueueCall,
        add: &Add,
    ) -> Result<(), NodeClosed> {
        let (name, follow) = (&call.name, add.follow.unwrap_or_default());
        let (mut waiter, again) = (add.waiter.clone(), add.again);
        let known = node.registry().get(name);
        let is_repeated = known.as_ref().is_some_and(|it| Some(it.run.uuid) == call.run);
        let was_cancelled =
            self.queue.cancelled(name).is_some_and(|(run, _)| !again || Some(run) == call.run);
        let has_capacity = self.queue.has_capacity_for(&waiter) || self.queue.get(name).is_some();
        if is_repeated || was_cancelled || !has_capacity {
            return Ok(());
        }
        let live = known.as_ref().filter(|it| !it.state.is_ended()).map(|it| it.run.uuid);
        let is_cancelled = again
            && live.is_some()
            && (live == follow.cancelled || live == cancelled_run(node, name).await?);
        let missed = missed_run(known.as_ref(), call);
        if live.is_none() && self.queue.is_follow_up(name) {
            // No run is before the waiting task, so the call joins that task, as it does in a store.
        } else if let Some(last) = missed {
            // As a follow-up, the task stays if late gossip shows that run as live.
            if add.follow.is_some() {
                self.queue.add_follow_up(waiter, (!last.is_over).then_some(last.run.uuid));
            } else if last.is_expired {
                self.queue.add(waiter);
            }
        } else if follow.any_run || is_cancelled {
            self.queue.add_follow_up(waiter, live.filter(|_| !is_cancelled));
            self.observe(node, name);
        } else if !known.as_ref().is_some_and(|entry| joins(entry, call)) {
            if waiter.joins_any_run() {
                waiter.priority = self.queue.inherited_priority(name);
            } else if !again && known.is_none() {
                waiter.mark_as_first_run();
            }
            self.queue.add(waiter);
        }
        Ok(())
    }

    /// Drops the follow-up of a run that was cancelled. Returns the time within which a checkpoint
    /// must be made, or `None` if the reply needs none.
    async fn note_cancellation(
        &mut self,
        node: &LocalNode,
        name: &Name,
        run: Uuid,
    ) -> Result<Option<Duration>, NodeClosed> {
        // This node must know of it too, or the next `enqueue` could join the cancelled run.
        if cancelled_run(node, name).await? != Some(run) {
            cancel_if_live(node, name, run).await?;
        }
        let follow_up = self.queue.follow_up_of(name, run);
        follow_up.into_iter().for_each(|follow_up| self.queue.cancel(name, follow_up));
        Ok(follow_up.map(|_| Duration::ZERO))
    }

    /// Adds a child unless its parent can start it. Returns the time within which a checkpoint must
    /// be made, or `None` if the reply needs none.
    fn add_child(
        &mut self,
        node: &LocalNode,
        Child { spec, is_refused }: &Child,
    ) -> Option<Duration> {
        let grace = CHILD_GRACE * self.queue.queued() as u32;
        if self.queue.get(&spec.name).is_some() {
            return self.unsaved.due.map(|_| grace);
        }
        let has_run =
            node.registry().get(&spec.name).is_some() || self.queue.cancelled(&spec.name).is_some();
        let child = self.queue.child_task(spec.clone());
        let must_wait = *is_refused || !self.queue.would_be_next(&child);
        (!has_run && must_wait && self.queue.has_capacity_for(&child)).then(|| {
            self.queue.add(child);
            grace
        })
    }

    pub(super) async fn answer_saved(&mut self, node: &LocalNode) {
        for request in std::mem::take(&mut self.unsaved.saving) {
            self.answer(node, request).await;
        }
    }

    pub(super) async fn answer_started_children(&mut self, node: &LocalNode) {
        for request in std::mem::take(&mut self.unsaved.requests) {
            match request.message.is_child() && self.queue.get(&request.message.name).is_none() {
                true => self.answer(node, request).await,
                false => self.unsaved.requests.push(request),
            }
        }
        self.unsaved.due = self.unsaved.due.filter(|_| !self.unsaved.requests.is_empty());
    }

    async fn answer(&mut self, node: &LocalNode, request: Request<QueueCall>) {
        let (call, name) = (&request.message, &request.message.name);
        let known = node.registry().get(name);
        let joined = known.clone().filter(|entry| joins(entry, call));
        let is_own = |run| call.run == Some(run);
        let wants_next = call.as_add().is_some_and(|add| add.again);
        // A follow-up shares its name with the run before it.
        let waiting = self.queue.get(name).filter(|waiter| {
            let is_meant = is_own(waiter.spec.run.uuid) || wants_next;
            is_meant || joined.is_none() || !self.queue.is_follow_up(name)
        });
        let cancelled = self.queue.cancelled(name).filter(|(run, _)| match call.as_add() {
            _ if is_own(*run) => true,
            _ if joined.is_some() => false,
            Some(add) => !add.again,
            None => known.as_ref().is_none_or(|entry| entry.run.uuid < *run),
        });
        let has_started = |run| joined.as_ref().is_some_and(|it| it.run.uuid == run);
        let follow = call.as_add().and_then(|add| add.follow);
        let missed =
            missed_run(known.as_ref(), call).filter(|it| follow.is_none() && !it.is_expired);
        if let Some(last) = missed.filter(|_| waiting.is_none()) {
            let found = Found { started: true, ..Found::ready(last.run.uuid, last.kind.clone()) };
            return request.answer_unsaved(Some(found));
        }
        let found = match (waiting, cancelled.filter(|(run, _)| !has_started(*run)), joined) {
            (Some(waiter), ..) => {
                let is_read = call.as_add().is_none() && !call.is_child();
                let args = if is_read { waiter.spec.args.clone() } else { Default::default() };
                Some(Found { args, ..listing::found(&self.queue, waiter, node.clock.wall_ms()) })
            }
            (_, Some((run, kind)), _) => {
                Some(Found { cancelled: true, ..Found::ready(run, kind.clone()) })
            }
            // The follow-up did not fit into the queue.
            (.., Some(entry)) if follow.is_some_and(|it| it.any_run) && !is_own(entry.run.uuid) => {
                None
            }
            (.., Some(entry)) => {
                let Entry { name, run, .. } = entry;
                let kind = node.read(move |control| control.machine().kind_of(&name, run).cloned());
                // Without a reply the caller asks again, and gossip has brought the kind by then.
                let Ok(Some(kind)) = kind.await else { return };
                Some(Found { started: true, ..Found::ready(run.uuid, kind) })
            }
            (None, None, None) => None,
        };
        request.answer_unsaved(found);
    }
}

/// Whether a question is answered with the run that gossip knows.
fn joins(entry: &Entry, call: &QueueCall) -> bool {
    let joins_ended = call.is_child() || call.as_add().is_some_and(|add| !add.again);
    !entry.state.is_ended() || (joins_ended && !entry.expired) || call.run == Some(entry.run.uuid)
}

/// The run that the caller has found, if gossip has yet to bring it to this node.
fn missed_run<'a>(known: Option<&Entry>, call: &'a QueueCall) -> Option<&'a LastRun> {
    let is_earlier = |entry: &Entry, last: &LastRun| {
        entry.run.number < last.run.number && !last.is_expired && call.run != Some(entry.run.uuid)
    };
    call.as_add()?.last.as_ref().filter(|last| known.is_none_or(|entry| is_earlier(entry, last)))
}
