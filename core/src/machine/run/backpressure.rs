//! Flow control for the checkpoints that go to replicas (Rule 37).
//!
//! A link delivers in order, so every checkpoint on it delays the handovers and questions behind
//! it. Checkpoints therefore wait here, where a task's newer checkpoint replaces its older one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::branch::{Header, Position};
use crate::ids::{Name, SessionId};
use crate::machine::begin::recover::transfer_timeout;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::time::Time;

/// The most unacknowledged checkpoints in one queue, by number and by bytes.
pub(crate) const MAX_WINDOW: usize = 128;
const MAX_WINDOW_BYTES: u64 = 8 << 20;
/// Each answer that takes longer than this narrows the window by one, and each other answer widens it.
const SLOW_ANSWER_THRESHOLD: Duration = Duration::from_millis(500);
const MIN_WINDOW: usize = 16;
/// States above this many bytes have their own queue, so that they do not delay the small ones.
const SMALL_STATE_BYTES: u64 = 16 << 10;

/// Two queues, for small and for large states, for each peer with unacknowledged checkpoints.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backpressure(BTreeMap<SessionId, [SendQueue; 2]>);

#[derive(Clone, Debug, Default)]
struct SendQueue {
    in_flight: VecDeque<SentCheckpoint>,
    in_flight_bytes: u64,
    window_reduction: usize,
    unsent: BTreeMap<Name, (Header, Bytes)>,
    unsent_order: VecDeque<Name>,
}

#[derive(Clone, Debug)]
struct SentCheckpoint {
    name: Name,
    position: Position,
    len: u64,
    sent_at: Time,
    /// At this time an unanswered checkpoint counts as lost, and leaves the window.
    expires_at: Time,
}

impl SendQueue {
    fn has_capacity(&self) -> bool {
        self.in_flight.len() + self.window_reduction < MAX_WINDOW
            && self.in_flight_bytes < MAX_WINDOW_BYTES
    }

    fn pop_sendable(&mut self) -> Option<(Header, Bytes)> {
        let name = self.has_capacity().then(|| self.unsent_order.pop_front())??;
        self.unsent.remove(&name)
    }

    /// Takes the first matching checkpoint out of the window, and adapts the window's size. False if none matches.
    fn remove_in_flight(&mut self, now: Time, matches: impl Fn(&SentCheckpoint) -> bool) -> bool {
        let sent = self.in_flight.iter().position(matches).and_then(|at| self.in_flight.remove(at));
        let Some(sent) = sent else { return false };
        self.in_flight_bytes -= sent.len;
        self.window_reduction = match now.since(sent.sent_at) > SLOW_ANSWER_THRESHOLD {
            true => (self.window_reduction + 1).min(MAX_WINDOW - MIN_WINDOW),
            false => self.window_reduction.saturating_sub(1),
        };
        true
    }
}

impl Backpressure {
    /// Returns true if the checkpoint may be sent now. Otherwise queues it.
    pub(super) fn admit_or_queue(
        &mut self,
        now: Time,
        to: &SessionId,
        header: &Header,
        state: &Bytes,
    ) -> bool {
        let queue =
            &mut self.0.entry(to.clone()).or_default()[usize::from(header.len > SMALL_STATE_BYTES)];
        let (name, is_open) = (header.name.clone(), queue.has_capacity());
        if is_open {
            queue.in_flight_bytes += header.len;
            let expires = now + transfer_timeout(queue.in_flight_bytes) * 2;
            queue.in_flight.push_back(SentCheckpoint {
                name,
                position: header.position,
                len: header.len,
                sent_at: now,
                expires_at: expires,
            });
        } else if queue.unsent.insert(name.clone(), (header.clone(), state.clone())).is_none() {
            queue.unsent_order.push_back(name);
        }
        debug_assert_eq!(queue.unsent_order.len(), queue.unsent.len());
        is_open
    }

    pub(crate) fn on_answer(&mut self, now: Time, by: &SessionId, name: &Name, position: Position) {
        let mut queues = self.0.get_mut(by).into_iter().flatten();
        _ = queues.any(|queue| {
            queue.remove_in_flight(now, |sent| sent.position == position && sent.name == *name)
        });
    }

    /// Whether a checkpoint of the task waits for the peer, or is on its way there.
    pub(crate) fn has_pending(&self, to: &SessionId, name: &Name) -> bool {
        self.0.get(to).into_iter().flatten().any(|queue| {
            queue.unsent.contains_key(name) || queue.in_flight.iter().any(|sent| sent.name == *name)
        })
    }

    fn is_in_flight(&self, to: &SessionId, header: &Header) -> bool {
        let mut sent = self.0.get(to).into_iter().flatten().flat_map(|queue| &queue.in_flight);
        sent.any(|sent| sent.position == header.position && sent.name == header.name)
    }

    pub(super) fn bytes_in_flight(&self, to: &SessionId) -> u64 {
        self.0.get(to).into_iter().flatten().map(|queue| queue.in_flight_bytes).sum()
    }

    pub(super) fn has_backlog(&self, to: &SessionId) -> bool {
        self.0.get(to).into_iter().flatten().any(|queue| !queue.unsent.is_empty())
    }

    pub(crate) fn peers_with_backlog(&self) -> impl Iterator<Item = &SessionId> {
        self.0.keys().filter(|peer| self.has_backlog(peer))
    }

    /// Drops the queues of a peer that is gone or has a new link. A new link resends all that the peer lacks.
    pub(crate) fn forget(&mut self, peer: &SessionId) {
        self.0.remove(peer);
    }

    fn pop_sendable(&mut self, to: &SessionId) -> Option<(Header, Bytes)> {
        self.0.get_mut(to)?.iter_mut().find_map(SendQueue::pop_sendable)
    }
}

impl Task {
    /// Whether a replica that protects the task as well as `peer` would (Rule 35) has the checkpoint, or soon will.
    fn has_other_copy(&self, env: &Env, header: &Header, peer: &SessionId) -> bool {
        let Some(local) = &self.local else { return false };
        let copies = &local.replicas.copies;
        let holders = copies.to.iter().filter(|to| {
            copies.has_acked(to, header.position)
                || (env.backpressure.is_in_flight(to, header)
                    && !env.unresponsive.is_unresponsive(to))
        });
        self.replica_picker(env).covers(holders, peer)
    }
}

impl Machine {
    pub(crate) fn send_waiting_checkpoints(&mut self, to: &SessionId) {
        while let Some((header, state)) = self.env.backpressure.pop_sendable(to) {
            self.update(&header.name, |task, env| {
                // A drain that is short of time skips redundant copies, so that every state gets at least one.
                if !(env.is_short_of_time() && task.has_other_copy(env, &header, to)) {
                    task.deliver_to(env, &header, &state, |it| it == to);
                }
            });
        }
    }

    pub(crate) fn tick_backpressure(&mut self) {
        let is_short_of_time = self.env.is_short_of_time();
        self.env.backpressure.0.retain(|peer, queues| {
            let now = self.env.now.at.back(self.env.members.extra_timeout(peer));
            for queue in queues.iter_mut() {
                while queue.remove_in_flight(now, |sent| sent.expires_at <= now) {}
                // A narrow window lets handover offers pass sooner, but a hurried drain puts checkpoints first.
                if is_short_of_time {
                    queue.window_reduction = 0;
                }
            }
            queues.iter().any(|queue| !queue.in_flight.is_empty() || !queue.unsent.is_empty())
        });
        for peer in self.env.backpressure.0.keys().cloned().collect::<Vec<_>>() {
            self.send_waiting_checkpoints(&peer);
        }
    }
}
