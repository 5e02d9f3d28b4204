//! The task that stands in for a store's queue in a cluster without one, and the way to it.

#[cfg(test)]
mod released;

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use uuid::Uuid;

use crate::error::Result;
use crate::node::Node;
use crate::node::api::error::RunError;
use crate::node::control::command::Command;
use crate::node::names::mail::PATIENCE;
use crate::post::Request;
use crate::registry::Entry;
use crate::rules::claim::{Spec, Want};
use crate::rules::ids::{Kind, Name, RunId};
use crate::rules::queue::{Queue, Waiter};
use crate::store::{End, Limit, Record, Stage, Waits, Work};
use crate::task::yielding::yielding;
use crate::task::{Branch, Cx, Reconciled, Retry, Step, Task};

/// The name of the task, and of its kind.
pub(in crate::node) const QUEUE: &str = "handover.queue";
/// A step serves so many messages at most, and starts so many tasks.
const AT_ONCE: usize = 256;
/// Between two looks for tasks to start: at least, and at most.
const LOOK: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];
/// A step in which nothing happens ends after so long.
const IDLE: Duration = Duration::from_secs(20);

/// The kind.
pub(in crate::node) struct Keeper;

/// Its state.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::node) struct Kept {
    queue: Queue,
    /// Answered in the next step, which begins once a replica has the change. They are dropped with a state that is.
    #[serde(skip)]
    unanswered: Vec<Request<Ask>>,
    /// When the cancelled runs were last compared with the registry.
    #[serde(skip)]
    cancellations_checked: Option<Instant>,
}

/// A question about a name, after a change or without one. Repeating it is harmless.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Ask {
    pub(super) name: Name,
    /// The run that the asker means.
    pub(super) run: Option<Uuid>,
    /// A task to enqueue, and whether it follows a run that has ended.
    pub(super) add: Option<(Waiter, bool)>,
    pub(super) cancel: bool,
}

/// The answer, where the name has a run.
#[derive(Serialize, Deserialize)]
struct Found {
    run: Uuid,
    kind: Kind,
    started: bool,
    cancelled: bool,
    not_before_ms: Option<u64>,
    limit: Option<(Name, u32)>,
}

impl Task for Keeper {
    const KIND: &'static str = QUEUE;
    type Args = ();
    type State = Kept;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), kept: &mut Kept) -> Result<Step<()>> {
        for request in std::mem::take(&mut kept.unanswered) {
            kept.answer(&cx.node()?, request).await;
        }
        // The node ends with its last handle, so none is held while the step waits.
        let (mut changes, idle) = (cx.node()?.registry().subscribe(), Instant::now() + IDLE);
        let (mut looked, mut next_look) = (Instant::now(), Instant::now());
        while kept.unanswered.is_empty() && Instant::now() < idle {
            let first = tokio::select! {
                biased;
                () = cx.leaving() => break,
                () = sleep_until(next_look) => None,
                request = cx.receive() => request,
                _ = changes.recv(), if next_look > looked + LOOK[0] => {
                    next_look = looked + LOOK[0];
                    continue;
                }
            };
            let (node, is_look) = (cx.node()?, first.is_none());
            for request in
                first.into_iter().chain(std::iter::from_fn(|| cx.try_receive())).take(AT_ONCE)
            {
                kept.serve(&node, request).await;
            }
            if is_look {
                changes = changes.resubscribe();
                kept.repeat_cancellations(&node).await;
                let Some(pause) = kept.start_due(cx, &node).await else { break };
                (looked, next_look) = (Instant::now(), Instant::now() + pause);
            }
        }
        if !kept.unanswered.is_empty() {
            cx.checkpoint_now();
        }
        cx.progress(0, kept.queue.waiting() as u64);
        Ok(Step::More)
    }

    fn retry(&self) -> Retry {
        Retry::default().attempts(u32::MAX)
    }

    fn reconcile(
        &self,
        (): &(),
        mut mine: Branch<Kept>,
        theirs: Branch<Kept>,
    ) -> Result<Reconciled<Kept>> {
        mine.state.queue.merge(theirs.state.queue);
        Ok(Reconciled::Merged(mine.state))
    }
}

impl Kept {
    async fn serve(&mut self, node: &Node, request: Request<Ask>) {
        let Ask { name, run, add, cancel } = &request.message;
        match (add, run) {
            (Some((waiter, again)), _) => {
                let is_taken =
                    node.registry().get(name).is_some_and(|entry| joins(&entry, &request.message));
                let was_cancelled =
                    self.queue.cancelled(name).is_some_and(|(of, _)| !again || Some(of) == *run);
                if !is_taken && !was_cancelled && !self.queue.is_full() {
                    self.queue.add(waiter.clone());
                }
            }
            (None, Some(run)) if *cancel => self.queue.cancel(name, *run),
            _ => return self.answer(node, request).await,
        }
        self.unanswered.push(request);
    }

    async fn answer(&mut self, node: &Node, request: Request<Ask>) {
        let (ask, name, now_ms) = (&request.message, &request.message.name, node.0.clock.wall_ms());
        let found = |run, kind| Found {
            run,
            kind,
            started: false,
            cancelled: false,
            not_before_ms: None,
            limit: None,
        };
        let waiting = self.queue.get(name).map(|waiter| Found {
            not_before_ms: Some(waiter.not_before_ms).filter(|at| *at > now_ms),
            limit: waiter.limit.clone().filter(|_| self.queue.is_blocked(waiter)),
            ..found(waiter.spec.run.uuid, waiter.spec.kind.clone())
        });
        let known = node.registry().get(name);
        let started = match known.clone().filter(|entry| waiting.is_none() && joins(entry, ask)) {
            Some(Entry { name, run, .. }) => {
                let kind =
                    node.read(move |control| control.machine.kind_of(&name, run).cloned()).await;
                // Without an answer the asker asks again, and gossip has brought the kind by then.
                let Ok(Some(kind)) = kind else { return };
                Some(Found { started: true, ..found(run.uuid, kind) })
            }
            None => None,
        };
        let is_last = |run: &Uuid| match &ask.add {
            Some((_, again)) => !again || ask.run == Some(*run),
            None => known.as_ref().is_none_or(|entry| entry.run.uuid < *run),
        };
        let cancelled = || {
            let (run, kind) = self.queue.cancelled(name).filter(|(run, _)| is_last(run))?;
            Some(Found { cancelled: true, ..found(run, kind.clone()) })
        };
        let answer = waiting.or(started).or_else(cancelled);
        request.answer(answer);
    }

    /// Cancels the runs that the other side of a partition started while this side cancelled them.
    async fn repeat_cancellations(&mut self, node: &Node) {
        if self.cancellations_checked.is_some_and(|at| at.elapsed() < LOOK[1]) {
            return;
        }
        self.cancellations_checked = Some(Instant::now());
        let live = self.queue.cancelled_runs().filter_map(|(name, run)| {
            node.registry().get(name).filter(|it| it.run.uuid == run && !it.state.is_ended())
        });
        for Entry { name, run, .. } in live.take(AT_ONCE).collect::<Vec<_>>() {
            let cancel = |reply| Command::Want { name, run: Some(run), want: Want::Cancel, reply };
            // The queue does not wait for a slow owner: the next check finds the run again.
            let _ = timeout(LOOK[0], node.call(cancel)).await;
        }
    }

    /// Starts what may start. Returns the time until the next look; none if the queue has changed, or has to move.
    async fn start_due(&mut self, cx: &Cx, node: &Node) -> Option<Duration> {
        let run_of =
            |name: &Name| node.registry().get(name).map(|it| (it.run.uuid, it.state.is_ended()));
        let has_changed = self.queue.catch_up(run_of);
        let now_ms = node.0.clock.wall_ms();
        let (due, next_ms) = self.queue.due(now_ms);
        let (mut refused, mut started) = (BTreeSet::new(), 0);
        for name in &due {
            let may_start =
                |it: &&Waiter| !self.queue.is_blocked(it) && !refused.contains(&it.spec.kind);
            let Some(spec) = self.queue.get(name).filter(may_start).map(|it| it.spec.clone())
            else {
                continue;
            };
            let placed = tokio::select! {
                biased;
                () = cx.leaving() => return None,
                placed = node.place(spec.clone(), true) => placed,
            };
            match placed {
                Ok(run) => {
                    self.queue.started(name, run.uuid);
                    started += 1;
                }
                Err(_) => drop(refused.insert(spec.kind)),
            }
            if started == AT_ONCE {
                break;
            }
        }
        let pause = next_ms.map_or(LOOK[1], |at| Duration::from_millis(at - now_ms).min(LOOK[1]));
        (!has_changed && started == 0).then_some(pause)
    }
}

/// Whether a question is answered with the run that gossip knows.
fn joins(entry: &Entry, ask: &Ask) -> bool {
    let is_retained = ask.add.as_ref().is_some_and(|(_, again)| !again && !entry.expired);
    !entry.state.is_ended() || is_retained || ask.run == Some(entry.run.uuid)
}

impl Node {
    /// Whether tasks wait in the queue that the nodes keep.
    pub(super) fn has_queue(&self) -> bool {
        self.0.store.is_none()
            && Kind::new(QUEUE).is_ok_and(|kind| self.0.kinds.get(&kind).is_some())
    }

    /// Asks the queue, wherever it is, and starts it for the first task.
    pub(super) async fn ask_queue(&self, ask: Ask) -> Result<Option<Record>, RunError> {
        let queue = self.get::<Keeper>(QUEUE);
        let asking = async {
            loop {
                self.ping().await?;
                if queue.state().is_none_or(|state| state.is_ended()) {
                    if ask.add.is_none() {
                        return Ok::<_, RunError>(None);
                    }
                    // It fails while this node joins; the call below fails then too.
                    let _ = self.start_queue().await;
                }
                if let Ok(found) = queue.call::<_, Option<Found>>(PATIENCE, ask.clone()).await {
                    return Ok(found);
                }
                sleep(LOOK[0]).await;
            }
        };
        let asking = pin!(timeout(self.0.call_timeout, asking));
        let found = yielding(asking).await.map_err(|_| RunError::TimedOut)??;
        Ok(found.map(Found::into_record))
    }

    async fn start_queue(&self) -> Result<RunId, RunError> {
        // The same id everywhere: copies that begin on both sides of a cut are then one run, and are merged.
        let run = RunId { number: 0, uuid: Uuid::nil() };
        let (name, kind, args) =
            (Name::new(QUEUE)?, Kind::new(QUEUE)?, self.0.kinds.encode_args(&())?);
        self.place(Spec { name, run, kind, args, nodes: None }, true).await
    }
}

impl Found {
    fn into_record(self) -> Record {
        let stage = match (self.not_before_ms, self.limit) {
            _ if self.started => Stage::Started,
            _ if self.cancelled => Stage::Ended(End::Cancelled),
            (Some(at), _) => Stage::Waiting(Waits::Time(at)),
            (_, Some((key, max))) => Stage::Waiting(Waits::Limit(Limit { key, max })),
            _ => Stage::Waiting(Waits::Room),
        };
        let work = Work { kind: self.kind, args: Default::default(), nodes: Default::default() };
        Record { run: self.run, work, stage }
    }
}
