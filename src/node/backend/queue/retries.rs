//! A retried run waits for the limit and the rate of its key, ahead of the queued tasks. So does a
//! run that is about to undo its work, but behind tasks of a higher priority, and whatever is paused.
//!
//! The run has a claim again, which makes the retry durable. Its task loop asks the queue for a turn,
//! and begins no step before the reply. So the queue need not save the requests: the loops repeat them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::is_stopped;
use super::messages::{Action, Found, QueueCall};
use super::task::QueueState;
use crate::messaging::{Body, Request, Terms};
use crate::node::shared::QUEUE;
use crate::node::shared::local::LocalNode;
use crate::node::shared::shared_state::SharedState;
use crate::registry::TaskState;
use crate::rules::backoff::Backoff;
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::task::RetryQueue;

/// The time after which a task loop renews its request.
const RENEW_INTERVAL: Duration = Duration::from_secs(30);
const MAX_RESEND_DELAY: Duration = Duration::from_millis(500);
/// The delay before a request that has failed is sent again.
const RESEND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), MAX_RESEND_DELAY);
/// How long an undo waits to learn of a task that is ahead of it.
const AHEAD_TIMEOUT: Duration = Duration::from_millis(500);

#[async_trait]
impl RetryQueue for SharedState {
    async fn turn(&self, of: &Spec, undoes: bool) {
        let (Ok(queue), Some(limit)) = (Name::new(QUEUE), of.limit()) else { return };
        let undo = undoes.then(|| of.priority());
        let ask = QueueCall::new(&of.name, Some(of.run.uuid), Action::Retry { limit, undo });
        let (mut changes, mut backoff) = (self.registry.changes_of(&queue), RESEND_BACKOFF);
        // The queue may still be only on a peer's disk.
        let _ = self.views().wait_for(|view| !view.resuming).await;
        while let Some(entry) = self.registry.get(&queue).filter(|it| !is_stopped(Some(it.state))) {
            if entry.state == TaskState::Running && self.tasks.reaches(&entry.session) {
                let call = self.tasks.call(
                    &entry.session,
                    &queue,
                    Body::new(ask.clone()),
                    Terms::default(),
                );
                let moved = async {
                    while changes.next().await.is_ok()
                        && self.registry.get(&queue).is_some_and(|it| it.epoch == entry.epoch)
                    {
                    }
                };
                tokio::select! {
                    biased;
                    reply = timeout(RENEW_INTERVAL, call) => if matches!(reply, Ok(Ok(_))) { return },
                    () = moved => {}
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn run_ahead_of(&self, of: &Spec) -> Option<Uuid> {
        let queue = self.registry.get(&Name::new(QUEUE).ok()?);
        let queue =
            queue.filter(|it| it.state == TaskState::Running && self.tasks.reaches(&it.session))?;
        let ask = QueueCall::new(&of.name, Some(of.run.uuid), Action::NextAbove(of.priority()));
        let call = self.tasks.call(&queue.session, &queue.name, Body::new(ask), Terms::default());
        let found: Option<Found> = timeout(AHEAD_TIMEOUT, call).await.ok()?.ok()?.open().ok()?;
        // An older queue describes the run that asks.
        found.map(|it| it.run).filter(|run| *run != of.run.uuid)
    }
}

/// The condition that the runs of one line wait for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PendingRetries {
    key: Name,
    max: u32,
    undoes: bool,
}

/// By priority, and then by arrival. A retry has the highest priority.
type Place = (Reverse<i32>, u64);

/// The requests of the runs that wait.
#[derive(Default)]
pub(super) struct Retries {
    requests: BTreeMap<Name, (PendingRetries, Place, Request<QueueCall>)>,
    lines: BTreeMap<PendingRetries, BTreeMap<Place, Name>>,
    arrivals: u64,
    /// By this time the runs that waited on the queue's last node have asked again.
    complete_at: Option<Instant>,
}

impl Retries {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// When all waiting runs will have asked, counted from the first call on this node.
    pub(super) fn complete_at(&mut self) -> Instant {
        *self.complete_at.get_or_insert_with(|| Instant::now() + MAX_RESEND_DELAY * 4)
    }

    /// A renewed request keeps its position.
    pub(super) fn add(
        &mut self,
        request: Request<QueueCall>,
        (key, max): (Name, u32),
        undo: Option<i32>,
    ) {
        let (name, line) =
            (request.message.name.clone(), PendingRetries { key, max, undoes: undo.is_some() });
        self.arrivals += 1;
        let arrival = self.remove(&name).map_or(self.arrivals, |((_, arrival), _)| arrival);
        let place = (Reverse(undo.unwrap_or(i32::MAX)), arrival);
        self.lines.entry(line.clone()).or_default().insert(place, name.clone());
        self.requests.insert(name, (line, place, request));
    }

    pub(super) fn forget_ended(&mut self, node: &LocalNode) {
        self.requests.retain(|_, (.., request)| is_live(node, &request.message));
        self.lines.retain(|_, names| {
            names.retain(|_, name| self.requests.contains_key(name));
            !names.is_empty()
        });
    }

    fn remove(&mut self, name: &Name) -> Option<(Place, Request<QueueCall>)> {
        let (line, place, request) = self.requests.remove(name)?;
        self.lines.get_mut(&line)?.remove(&place);
        Some((place, request))
    }

    fn first_of(&self, line: &PendingRetries) -> Option<(Place, (PendingRetries, Name))> {
        let (place, name) = self.lines.get(line)?.first_key_value()?;
        Some((*place, (line.clone(), name.clone())))
    }
}

impl QueueState {
    /// Gives the runs from the priority `lowest` on their turns. Returns the time until a rate allows
    /// the next one.
    pub(super) fn readmit_retries(&mut self, node: &LocalNode, lowest: i32) -> Duration {
        let (controls, now, mut next) =
            (node.shared_state.controls.get(), node.clock.boot(), Duration::MAX);
        let mut firsts: BTreeMap<_, _> =
            self.retries.lines.keys().filter_map(|line| self.retries.first_of(line)).collect();
        while let Some(((Reverse(priority), _), (line, name))) = firsts.pop_first()
            && priority >= lowest
        {
            let delay = match line.undoes {
                _ if self.queue.is_at_limit(&line.key, line.max) => continue,
                true => self.gates.until_turn(&line.key, &controls, now),
                false => self.gates.delay(&line.key, &controls, now),
            };
            if !delay.is_zero() {
                next = next.min(delay);
                continue;
            }
            let Some((_, request)) = self.retries.remove(&name) else { continue };
            if let Some(run) = request.message.run.filter(|_| is_live(node, &request.message)) {
                if !self.queue.is_counted(&name, run) {
                    self.queue.count_retry(name, run, line.key.clone());
                }
                self.gates.started(&line.key, &controls, now);
                self.unsaved.push(request, Duration::ZERO);
            }
            firsts.extend(self.retries.first_of(&line));
        }
        next
    }

    /// The task that starts next, if its priority is above this one.
    pub(super) fn next_above(&self, node: &LocalNode, priority: i32) -> Option<Found> {
        let paused = node.shared_state.controls.get().paused_kinds.keys().cloned().collect();
        let next = self.queue.next(&paused).filter(|next| next.priority > priority)?;
        Some(Found::ready(next.spec.run.uuid, next.spec.kind.clone()))
    }
}

fn is_live(node: &LocalNode, call: &QueueCall) -> bool {
    let entry = node.registry().get(&call.name);
    entry.is_some_and(|it| Some(it.run.uuid) == call.run && !it.state.is_ended())
}
