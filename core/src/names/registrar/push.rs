//! Replication of tables: pushes this node's changes to its peers, and asks the peers for theirs.

use std::collections::BTreeMap;

use super::{AwaitedPeers, BATCH_DELAY, Peer, Registrar, delta_message, position_message};
use crate::ids::SessionId;
use crate::names::io::Action;
use crate::names::message::Message;

/// The most unacknowledged deltas per peer. Together they must fit into a link's buffer.
const MAX_IN_FLIGHT: u32 = 32;
/// A peer that lacks this many changes gets them at once, without the delay for batching.
const BATCH_LIMIT: u64 = 256;
/// The number of peers that each call of `Registrar::report_positions` reports to.
const PEERS_PER_ROUND: usize = 3;

impl Registrar {
    /// Sends each peer the entries of this node's table that it lacks, unless too many deltas are unacknowledged.
    pub(super) fn push_changes(&mut self, is_urgent: bool) {
        let head = self.own_table.head;
        // Skip the delay for batching while a caller waits for peers to receive the table.
        let is_batching = self.now.since(self.last_push_at) < BATCH_DELAY
            && self.awaiting_peers.is_empty()
            && !is_urgent;
        let is_delayed = |peer: &Peer| {
            is_batching
                && !peer.wants_reply
                && head.saturating_sub(peer.send_cursor.0) < BATCH_LIMIT
        };
        self.is_batching = false;
        loop {
            // Group the peers by position. Nearly always they share one, so one message serves them all.
            let mut behind: BTreeMap<(u64, u64), Vec<SessionId>> = BTreeMap::new();
            for (session, peer) in &self.peers {
                let ready =
                    peer.is_linked && peer.acked_upto.is_some() && peer.in_flight < MAX_IN_FLIGHT;
                if !ready || (peer.send_cursor.0 >= head && !peer.wants_reply) {
                    continue;
                }
                if is_delayed(peer) {
                    self.is_batching = true;
                } else {
                    behind.entry(peer.send_cursor).or_default().push(session.clone());
                }
            }
            let Some(((position, start_head), to)) = behind.pop_first() else {
                return;
            };
            if !is_batching {
                self.last_push_at = self.now;
            }
            let next = self.own_table.delta_after(position, start_head);
            let ack = next.upto < head || !self.awaiting_peers.is_empty();
            for session in &to {
                if let Some(peer) = self.peers.get_mut(session) {
                    peer.send_cursor = (next.upto, next.start_head);
                    peer.wants_reply &= next.upto < head;
                    peer.in_flight += u32::from(ack);
                }
            }
            let message = delta_message(&self.me.session, next, head, ack);
            self.send_all(to, message);
        }
    }

    /// Begins a wait, and requests an acknowledgement from each peer that was sent the whole table and has not confirmed it.
    pub(super) fn await_readers(&mut self, call: u64, readers: AwaitedPeers) {
        let head = self.own_table.head;
        self.awaiting_peers.push((call, head, readers));
        let open = |peer: &&mut Peer| {
            peer.is_linked
                && peer.send_cursor.0 == head
                && peer.acked_upto.is_some_and(|has| has < head)
        };
        let open = self.peers.iter_mut().filter(|(_, peer)| open(peer));
        let to: Vec<SessionId> = open
            .map(|(session, peer)| {
                peer.in_flight += 1;
                session.clone()
            })
            .collect();
        if !to.is_empty() {
            let message =
                delta_message(&self.me.session, self.own_table.delta_after(head, head), head, true);
            self.send_all(to, message);
        }
    }

    /// Drops the calls that `Action::WaitEnded` would end, if their callers no longer wait.
    pub fn retain_waiting(&mut self, waits: impl Fn(u64) -> bool) {
        self.awaiting_peers.retain(|(call, ..)| waits(*call));
        self.awaiting_names.retain(|call| waits(*call));
        self.requests.retain_confirmations(waits);
    }

    /// Runs one anti-entropy round: tells the next few linked peers how much of their tables this node has, and asks
    /// one linked peer to relay the tables of the unlinked peers.
    pub(super) fn report_positions(&mut self) {
        let linked = self.peers.iter().filter(|(_, peer)| peer.is_linked);
        let linked: Vec<SessionId> = linked.map(|(session, _)| session.clone()).collect();
        let after = |last: &Option<SessionId>| {
            linked.partition_point(|session| last.as_ref().is_some_and(|last| session <= last))
        };
        let first = after(&self.last_asked_peer);
        let turn: Vec<SessionId> = linked
            .iter()
            .cycle()
            .skip(first)
            .take(PEERS_PER_ROUND.min(linked.len()))
            .cloned()
            .collect();
        for to in &turn {
            if let Some(peer) = self.peers.get(to) {
                let have = position_message(to, peer);
                self.send(to, have);
            }
        }
        let unlinked = self.peers.iter().filter(|(_, peer)| !peer.is_linked);
        let unlinked: Vec<Message> =
            unlinked.map(|(session, peer)| position_message(session, peer)).collect();
        // Rotate the relay, because any one peer may also lack a link to those sessions.
        self.last_relay = linked.get(after(&self.last_relay)).or(linked.first()).cloned();
        if let Some(relay) = self.last_relay.clone() {
            for have in unlinked {
                self.send(&relay, have);
            }
        }
        self.last_asked_peer = turn.last().cloned();
    }

    pub(super) fn end_waits(&mut self) {
        for (call, position, readers) in std::mem::take(&mut self.awaiting_peers) {
            let has_read = |peer: &Peer| peer.acked_upto.is_some_and(|upto| upto >= position);
            let is_over = match readers {
                AwaitedPeers::AtLeast(count) => {
                    self.peers.values().filter(|peer| has_read(peer)).count() >= count
                }
                AwaitedPeers::LockWitnesses => {
                    let readers = self.peers.iter().filter(|(_, peer)| has_read(peer));
                    self.may_lock(&readers.map(|(session, _)| session.clone()).collect())
                }
                AwaitedPeers::Linked { deadline } => {
                    for peer in self.peers.values_mut().filter(|peer| !has_read(peer)) {
                        peer.is_silent |= self.now >= deadline;
                    }
                    let mut behind =
                        self.peers.iter().filter(|(_, it)| it.is_linked && !has_read(it));
                    !behind.any(|(session, _)| self.is_awaited(session))
                }
            };
            match is_over {
                true => self.emit(Action::WaitEnded { call }),
                false => self.awaiting_peers.push((call, position, readers)),
            }
        }
        if !self.awaiting_names.is_empty() && self.has_all_tables() {
            for call in std::mem::take(&mut self.awaiting_names) {
                self.emit(Action::WaitEnded { call });
            }
        }
    }

    /// Whether this node has the table of every peer. A peer without a link is awaited until the timeout, and beyond it if
    /// the peer is alive and no other peer has relayed its table.
    fn has_all_tables(&self) -> bool {
        let has_relay = self.peers.values().any(|peer| peer.holder.behind_since().is_none());
        self.peers.iter().all(|(session, peer)| {
            let is_relayed = has_relay && peer.table.head >= peer.table.start_head;
            peer.holder.behind_since().is_none_or(|since| {
                !peer.is_linked
                    && self.now.since(since) >= self.timing.timeout
                    && (is_relayed || !self.is_alive(session))
            })
        })
    }
}
