//! The queue task: follows the registry, and starts the tasks whose turn has come.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep, sleep_until};

use super::answers::Unsaved;
use super::retries::Retries;
use super::{cancel_if_live, cancelled_run};
use crate::error::Result;
use crate::node::backend::Inner;
use crate::node::shared::QUEUE;
use crate::node::shared::error::{NodeClosed, RunError};
use crate::node::shared::local::LocalNode;
use crate::registry::{Change, Entry, TaskEvent, TaskState};
use crate::rules::aside;
use crate::rules::backoff::Backoff;
use crate::rules::family::{self, Bond};
use crate::rules::ids::Name;
use crate::rules::machine::Intent;
use crate::rules::queue::admission::{Next, Pass, REFUSED_BACKOFF};
use crate::rules::queue::gates::Gates;
use crate::rules::queue::{ObservedRun, Queue};
use crate::task::{Branch, Cx, Reconciled, Retry, Step, Task};

const MAX_REQUESTS_PER_BATCH: usize = 256;
/// The interval at which the whole queue is compared with the registry.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a start that is under way delays the queue's move. Otherwise the next node
/// would take a task that has started for one that waits.
const LAST_START_TIMEOUT: Duration = Duration::from_millis(200);
/// The duration of a step in which nothing happens.
const IDLE_STEP_TIME: Duration = Duration::from_secs(20);

pub(in crate::node) struct QueueTask;

/// The state of the queue task. Only `queue` is stored.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::node) struct QueueState {
    pub(super) queue: Queue,
    #[serde(skip)]
    pub(super) unsaved: Unsaved,
    #[serde(skip)]
    pub(super) pace: Pace,
    #[serde(skip)]
    pub(super) gates: Gates,
    #[serde(skip)]
    pub(super) retries: Retries,
    #[serde(skip)]
    changes: Option<Receiver<Change>>,
}

/// The times of the passes that start tasks.
pub(super) struct Pace {
    next_pass: Instant,
    next_audit: Instant,
    /// The delay after the next pass that starts nothing.
    backoff: Backoff,
}

impl Default for Pace {
    fn default() -> Self {
        Self { next_pass: Instant::now(), next_audit: Instant::now(), backoff: REFUSED_BACKOFF }
    }
}

impl Pace {
    /// Asks for a pass within `delay`.
    pub(super) fn hurry(&mut self, delay: Duration) {
        self.next_pass = self.next_pass.min(Instant::now() + delay);
        self.backoff.reset();
    }
}

impl Task for QueueTask {
    const KIND: &'static str = QUEUE;
    type Args = ();
    type State = QueueState;
    type Output = ();

    /// A long queue takes milliseconds to encode. It forces a checkpoint before it confirms a
    /// request, and an audit finds all other changes again.
    fn lazy_encoding(&self) -> bool {
        true
    }

    async fn step(&self, cx: &mut Cx, (): &(), state: &mut QueueState) -> Result<Step<()>> {
        state.answer_saved(&Inner::of(cx)?.local).await;
        // A run that the registry lacks would count as ended, and free its place under a limit.
        let mut views = Inner::of(cx)?.local.shared_state.views();
        tokio::select! {
            biased;
            _ = views.wait_for(|view| !view.resuming) => {}
            () = cx.leaving() => return Ok(Step::More),
        }
        let mut next_stage = std::pin::pin!(Inner::of(cx)?.next_import_stage());
        if let Some(step) = state.step_of_import(cx).await? {
            return Ok(step);
        }
        // The node ends with its last handle, so none is held while the step waits.
        let mut changes = match state.changes.take() {
            Some(changes) => changes,
            None => Inner::of(cx)?.local.registry().subscribe(),
        };
        let (idle, mut has_changed) = (Instant::now() + IDLE_STEP_TIME, false);
        while !has_changed && !state.unsaved.is_due() && Instant::now() < idle {
            let wake = state.unsaved.due_or(state.pace.next_pass);
            let (change, first) = tokio::select! {
                biased;
                () = cx.leaving() => break,
                () = &mut next_stage => break,
                change = changes.recv() => (Some(change), None),
                request = cx.receive() => (None, request),
                () = sleep_until(wake) => (None, None),
            };
            let inner = Inner::of(cx)?;
            let node = &*inner.local;
            let more = std::iter::from_fn(|| changes.try_recv().ok().map(Ok));
            for change in change.into_iter().chain(more) {
                match change {
                    Ok(change) => has_changed |= state.follow(node, &change),
                    // The next audit finds the changes that were missed.
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return Err(NodeClosed.into()),
                }
            }
            if Instant::now() >= state.pace.next_pass {
                has_changed |= state.audit(node).await?;
                has_changed |= state.start_due(cx, node).await?;
                state.answer_started_children(node).await;
            }
            let requests = first.into_iter().chain(std::iter::from_fn(|| cx.try_receive()));
            for request in requests.take(MAX_REQUESTS_PER_BATCH) {
                state.serve(node, request).await?;
            }
        }
        state.changes = Some(changes);
        if state.unsaved.begin_saving(cx.is_leaving()) {
            cx.checkpoint_now();
        }
        cx.progress(0, state.queue.queued() as u64);
        Ok(Step::More)
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(u32::MAX)
    }

    fn reconcile(
        &self,
        (): &(),
        mut mine: Branch<QueueState>,
        theirs: Branch<QueueState>,
    ) -> Result<Reconciled<QueueState>> {
        mine.state.queue.merge(theirs.state.queue);
        Ok(Reconciled::Merged(mine.state))
    }
}

impl QueueState {
    /// Updates the queue with the registry's run of a name. Returns whether the queue has changed.
    pub(super) fn observe(&mut self, node: &LocalNode, name: &Name) -> bool {
        self.queue.observe(name, seen(node, name))
    }

    /// Handles a change in the registry. Returns whether the queue has changed.
    fn follow(&mut self, node: &LocalNode, Change { name, event }: &Change) -> bool {
        if let Some(TaskEvent::Finished { state: TaskState::Cancelled, .. }) = event
            && let Some(now) = node.registry().get(name)
            && now.state != TaskState::Cancelled
        {
            // A new run has already replaced the cancelled one.
            self.queue.cancel_children(name, |run| run != family::tag(now.run));
        }
        let has_changed = self.observe(node, name);
        if self.queue.next(&BTreeSet::new()).is_some() || !self.retries.is_empty() {
            self.pace.hurry(REFUSED_BACKOFF.peek());
        }
        has_changed
    }

    /// Compares the whole queue with the registry, if that is due. Returns whether it has changed.
    async fn audit(&mut self, node: &LocalNode) -> Result<bool, NodeClosed> {
        if Instant::now() < self.pace.next_audit {
            return Ok(false);
        }
        self.pace.next_audit = Instant::now() + AUDIT_INTERVAL;
        // The other side of a partition may have started the runs that this side cancelled.
        for (name, run, _) in self.queue.cancelled_runs() {
            cancel_if_live(node, name, run).await?;
        }
        self.retries.forget_ended(node);
        Ok(self.catch_up(node))
    }

    pub(super) fn catch_up(&mut self, node: &LocalNode) -> bool {
        self.queue.catch_up(|name| seen(node, name))
    }

    /// Starts tasks in the order of their turns, and plans the next pass. Returns whether the
    /// stored state has changed.
    async fn start_due(&mut self, cx: &Cx, node: &LocalNode) -> Result<bool, NodeClosed> {
        let (controls, now) = (|| node.shared_state.controls.get(), || node.clock.boot());
        let now_ms = node.clock.wall_ms();
        let mut pass = Pass::begin(&mut self.queue, now_ms);
        self.gates.reopen(&mut self.queue, &controls(), now());
        let (began, mut until_retry) = (Instant::now(), Duration::MAX);
        while !pass.is_overdue(&self.queue, began.elapsed()) && !cx.is_leaving() {
            let has_retries = !self.retries.is_empty();
            let next = pass.next(&mut self.queue, &mut self.gates, &controls(), now(), has_retries);
            let (spec, again, key, due_ms) = match next {
                Some(Next::Start { spec, again, key, due_ms }) => (spec, again, key, due_ms),
                Some(Next::Readmit(lowest)) => {
                    until_retry = self.readmit_retries(node, lowest);
                    continue;
                }
                None => break,
            };
            let (name, kind) = (spec.name.clone(), spec.kind.clone());
            if has_cancelled_ancestor(node, &name).await?
                || follows_cancelled_run(&self.queue, node, &name).await?
            {
                self.queue.cancel(&name, spec.run.uuid);
                continue;
            }
            // The queue may have moved to a node that lacks the name's tombstone.
            let last = tokio::select! {
                biased;
                last = node.last_run(&name, Intent::Claim) => last,
                () = cx.leaving() => break,
            };
            if last.is_err() {
                pass.refuse(kind);
                continue;
            }
            if self.observe(node, &name) {
                continue;
            }
            if again
                && let Some(last) = node.registry().get(&name).filter(|it| it.has_pending_undos())
            {
                pass.follow_undo(&mut self.queue, &name, last.run.uuid);
            }
            let placed = tokio::select! {
                biased;
                placed = node.place(spec, again) => placed,
                () = async {
                    cx.leaving().await;
                    sleep(LAST_START_TIMEOUT).await;
                } => break,
            };
            match placed {
                Ok(run) => {
                    pass.started(&mut self.queue, &name, run.uuid);
                    key.iter().for_each(|key| self.gates.started(key, &controls(), now()));
                    let waited = Duration::from_millis(now_ms.saturating_sub(due_ms));
                    node.shared_state.samples.started(&kind, now_ms, waited);
                }
                Err(RunError::Full) => pass.found_full(kind),
                Err(_) => pass.refuse(kind),
            }
        }
        let until_open = self.gates.reopen(&mut self.queue, &controls(), now());
        let delay = pass.finish(&self.queue, &mut self.pace.backoff).min(AUDIT_INTERVAL);
        self.pace.next_pass = Instant::now() + delay.min(until_open).min(until_retry);
        Ok(pass.has_changed(&self.queue))
    }
}

fn seen(node: &LocalNode, name: &Name) -> Option<ObservedRun> {
    let Entry { run, state, expired, .. } = node.registry().get(name)?;
    Some(match state {
        TaskState::Cancelled => ObservedRun::Cancelled(run.uuid),
        state if state.is_ended() && expired => ObservedRun::Expired(run.uuid),
        state if state.is_ended() => ObservedRun::Ended(run.uuid),
        _ => ObservedRun::Live(run.uuid),
    })
}

/// Whether a task is the follow-up of a run that was cancelled, and that its last step has finished.
async fn follows_cancelled_run(
    queue: &Queue,
    node: &LocalNode,
    name: &Name,
) -> Result<bool, NodeClosed> {
    if !queue.is_follow_up(name) {
        return Ok(false);
    }
    let of = name.clone();
    // A run also undoes its work after a failure, and keeps its follow-up then.
    let cancelled = node.read(move |control| {
        let run = control.machine().cancelled_run(&of)?;
        control
            .machine()
            .command_of(&of, run.uuid)
            .filter(|(command, _)| !command.is_undo())
            .and(Some(run))
    });
    Ok(cancelled.await?.is_some_and(|run| queue.follow_up_of(name, run.uuid).is_some()))
}

/// Whether a task is an attached descendant of a run that was cancelled. That run may still be in
/// its last step, while its cancelled children already free their slots.
async fn has_cancelled_ancestor(node: &LocalNode, name: &Name) -> Result<bool, NodeClosed> {
    let attached = family::ancestors(name).take_while(|(_, bond)| *bond == Bond::Attached);
    for (parent, _) in attached {
        let find = |name: &Name| {
            node.registry().get(name).filter(|it| family::tag(it.run) == parent.run_tag)
        };
        let known =
            find(&parent.name).or_else(|| find(&aside::new_name(&parent.name, parent.run_tag)));
        let is_cancelled = match known {
            Some(known) if known.state.is_ended() => known.state == TaskState::Cancelled,
            Some(known) => cancelled_run(node, &known.name).await? == Some(known.run.uuid),
            None => false,
        };
        if is_cancelled {
            return Ok(true);
        }
    }
    Ok(false)
}
