//! Replication of tables: pushes this node's changes to its peers, and asks the peers for theirs.

use std::collections::BTreeMap;

use super::{GATHERED, Registrant, Registrar, delta, have};
use crate::ids::SessionId;
use crate::names::io::Action;
use crate::names::message::Message;

/// The most unacknowledged deltas per peer. Together they must fit into a link's buffer.
const WINDOW: u32 = 32;
/// A peer that lacks this many changes gets them at once, without the delay for batching.
const FEW: u64 = 256;
/// The number of peers to which each round reports this node's position in their tables.
const ASKED: usize = 3;

impl Registrar {
    /// Sends each peer the entries of this node's table that it lacks, as far as its window allows.
    pub(super) fn push(&mut self) {
        let head = self.mine.head;
        // Skip the delay for batching while a caller waits for peers to receive the table.
        let gathers = self.now.since(self.pushed) < GATHERED && self.reaches.is_empty();
        let waits =
            |peer: &Registrant| gathers && !peer.asks && head.saturating_sub(peer.sent.0) < FEW;
        self.gathers = false;
        loop {
            // Group the peers by position. Nearly always they share one, so one message serves them all.
            let mut behind: BTreeMap<(u64, u64), Vec<SessionId>> = BTreeMap::new();
            for (session, peer) in &self.peers {
                let ready = peer.linked && peer.has.is_some() && peer.flying < WINDOW;
                if !ready || (peer.sent.0 >= head && !peer.asks) {
                    continue;
                }
                if waits(peer) {
                    self.gathers = true;
                } else {
                    behind.entry(peer.sent).or_default().push(session.clone());
                }
            }
            let Some(((point, begun), to)) = behind.pop_first() else {
                return;
            };
            if !gathers {
                self.pushed = self.now;
            }
            let next = self.mine.after(point, begun);
            let ack = next.upto < head || !self.reaches.is_empty();
            for session in &to {
                if let Some(peer) = self.peers.get_mut(session) {
                    peer.sent = (next.upto, next.begun);
                    peer.asks &= next.upto < head;
                    peer.flying += u32::from(ack);
                }
            }
            let message = delta(&self.me.session, next, head, ack);
            self.send_all(to, message);
        }
    }

    /// Requests an acknowledgement from each peer that was sent the whole table and has not confirmed it.
    pub(super) fn ask_how_far(&mut self) {
        let head = self.mine.head;
        let open = |peer: &&mut Registrant| {
            peer.linked && peer.sent.0 == head && peer.has.is_some_and(|has| has < head)
        };
        let open = self.peers.iter_mut().filter(|(_, peer)| open(peer));
        let to: Vec<SessionId> = open
            .map(|(session, peer)| {
                peer.flying += 1;
                session.clone()
            })
            .collect();
        if !to.is_empty() {
            let message = delta(&self.me.session, self.mine.after(head, head), head, true);
            self.send_all(to, message);
        }
    }

    /// Drops the calls of `Event::Reach` and `Event::Know` whose callers no longer wait.
    pub fn retain_reaches(&mut self, waits: impl Fn(u64) -> bool) {
        self.reaches.retain(|(call, ..)| waits(*call));
        self.knowing.retain(|call| waits(*call));
    }

    /// Runs one anti-entropy round: reports this node's position to the next few linked peers, and asks a relay for the
    /// tables of the unlinked ones.
    pub(super) fn say_how_far(&mut self) {
        let linked = self.peers.iter().filter(|(_, peer)| peer.linked);
        let linked: Vec<SessionId> = linked.map(|(session, _)| session.clone()).collect();
        let after = |last: &Option<SessionId>| {
            linked.partition_point(|session| last.as_ref().is_some_and(|last| session <= last))
        };
        let first = after(&self.last_asked);
        let turn: Vec<SessionId> =
            linked.iter().cycle().skip(first).take(ASKED.min(linked.len())).cloned().collect();
        for to in &turn {
            if let Some(peer) = self.peers.get(to) {
                let have = have(to, peer);
                self.send(to, have);
            }
        }
        let cut = self.peers.iter().filter(|(_, peer)| !peer.linked);
        let cut: Vec<Message> = cut.map(|(session, peer)| have(session, peer)).collect();
        // Rotate the relay, because any one peer may also lack a link to those sessions.
        self.relay = linked.get(after(&self.relay)).or(linked.first()).cloned();
        if let Some(relay) = self.relay.clone() {
            for have in cut {
                self.send(&relay, have);
            }
        }
        self.last_asked = turn.last().cloned();
    }

    pub(super) fn look_reached(&mut self) {
        let has = |point: u64| {
            let far = self.peers.values().filter(|peer| peer.has.is_some_and(|has| has >= point));
            far.count()
        };
        let (done, open): (Vec<_>, Vec<_>) =
            self.reaches.iter().partition(|(_, point, peers)| has(*point) >= *peers);
        self.reaches = open;
        for (call, ..) in done {
            self.act(Action::Reached { call });
        }
        let (now, patience) = (self.now, self.rounds.patience);
        // The table of an unlinked peer is awaited only until the timeout.
        let known = |peer: &Registrant| {
            let behind = peer.holder.behind_since();
            behind.is_none_or(|since| !peer.linked && now.since(since) >= patience)
        };
        if !self.knowing.is_empty() && self.peers.values().all(known) {
            for call in std::mem::take(&mut self.knowing) {
                self.act(Action::Reached { call });
            }
        }
    }
}
