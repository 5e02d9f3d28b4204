//! A retried run waits for the limit and the rate of its key, ahead of the queued tasks.
//!
//! The run has a claim again, which makes the retry durable. Its task loop asks the queue for a turn,
//! and begins no step before the reply. So the queue need not save the requests: the loops repeat them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::{Instant, sleep, timeout};

use super::is_stopped;
use super::keeper::Kept;
use super::messages::Ask;
use crate::node::shared::QUEUE;
use crate::node::shared::board::Board;
use crate::node::shared::local::LocalNode;
use crate::post::{Body, Request};
use crate::registry::TaskState;
use crate::rules::claim::Spec;
use crate::rules::ids::Name;
use crate::task::RetryQueue;

/// The time after which a task loop renews its request.
const RENEW: Duration = Duration::from_secs(30);
/// The first and the longest delay before a request that has failed is sent again.
const RESEND: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(500)];

#[async_trait]
impl RetryQueue for Board {
    async fn turn(&self, of: &Spec) {
        let Ok(queue) = Name::new(QUEUE) else { return };
        let ask = Ask { retry: of.limit(), ..Ask::read(of.name.clone(), Some(of.run.uuid)) };
        let (mut changes, mut pause) = (self.registry.changes_of(&queue), RESEND[0]);
        // The queue may still be only on a peer's disk.
        let _ = self.views().wait_for(|view| !view.resuming).await;
        while let Some(entry) = self.registry.get(&queue).filter(|it| !is_stopped(Some(it.state))) {
            if entry.state == TaskState::Running && self.tasks.reaches(&entry.session) {
                let call = self.tasks.call(&entry.session, &queue, Body::new(ask.clone()), None);
                let moved = async {
                    while changes.next().await.is_ok()
                        && self.registry.get(&queue).is_some_and(|it| it.epoch == entry.epoch)
                    {
                    }
                };
                tokio::select! {
                    biased;
                    reply = timeout(RENEW, call) => if matches!(reply, Ok(Ok(_))) { return },
                    () = moved => {}
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(RESEND[1]);
        }
    }
}

/// The requests of the retried runs that wait.
#[derive(Default)]
pub(super) struct Retries {
    requests: BTreeMap<Name, Request<Ask>>,
    /// The names for each key and limit, in order of arrival.
    lines: BTreeMap<(Name, u32), VecDeque<Name>>,
    /// By this time the runs that waited on the queue's last node have asked again.
    complete_at: Option<Instant>,
}

impl Retries {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// When all waiting runs will have asked, counted from the first call on this node.
    pub(super) fn complete_at(&mut self) -> Instant {
        *self.complete_at.get_or_insert_with(|| Instant::now() + RESEND[1] * 4)
    }

    /// A renewed request keeps its place.
    pub(super) fn add(&mut self, request: Request<Ask>) {
        let Ask { name, retry: Some(limit), .. } = request.message.clone() else { return };
        if self.requests.insert(name.clone(), request).is_none() {
            self.lines.entry(limit).or_default().push_back(name);
        }
    }

    pub(super) fn forget_ended(&mut self, node: &LocalNode) {
        self.requests.retain(|_, request| is_live(node, &request.message));
        self.lines.retain(|_, line| {
            line.retain(|name| self.requests.contains_key(name));
            !line.is_empty()
        });
    }
}

impl Kept {
    /// Gives retried runs their turns. Returns the time until a rate allows the next one.
    pub(super) fn readmit_retries(&mut self, node: &LocalNode) -> Duration {
        let (controls, now, mut next) =
            (node.board.controls.get(), node.clock.boot(), Duration::MAX);
        let Retries { requests, lines, .. } = &mut self.retries;
        lines.retain(|(key, max), line| {
            while !line.is_empty() && !self.queue.is_full(key, *max) {
                let delay = self.gates.delay(key, &controls, now);
                if !delay.is_zero() {
                    next = next.min(delay);
                    break;
                }
                let request = line.pop_front().and_then(|name| requests.remove(&name));
                if let Some(request) = request.filter(|it| is_live(node, &it.message))
                    && let Some(run) = request.message.run
                {
                    self.queue.readmit(request.message.name.clone(), run, key.clone());
                    self.gates.started(key, &controls, now);
                    self.unsaved.push(request, Duration::ZERO);
                }
            }
            !line.is_empty()
        });
        next
    }
}

fn is_live(node: &LocalNode, ask: &Ask) -> bool {
    let entry = node.registry().get(&ask.name);
    entry.is_some_and(|it| Some(it.run.uuid) == ask.run && !it.state.is_ended())
}
