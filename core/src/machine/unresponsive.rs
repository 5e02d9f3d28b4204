//! Finds the peers that have stopped answering, long before they are declared dead (Rule 36).
//!
//! New tasks and new replicas are not placed on such a peer, but its tasks are not taken over.

use std::collections::BTreeMap;

use super::activity::Activity;
use super::local::Local;
use super::{Env, Machine};
use crate::ids::SessionId;
use crate::interface::Action;
use crate::time::Time;

/// After this many unanswered probes a peer is unresponsive. One is sent per tick, so a local stall cannot cause that.
const MAX_PROBES: u8 = 3;

/// The peers from which this node expects a sign of life.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerWatches {
    watches: BTreeMap<SessionId, PeerWatch>,
    /// When each peer resumed answering. An entry lasts as long as gossip takes to reach every node.
    recovered_at: BTreeMap<SessionId, Time>,
}

#[derive(Clone, Debug)]
struct PeerWatch {
    since: Time,
    probes_sent: u8,
    is_unresponsive: bool,
}

impl PeerWatches {
    pub(crate) fn is_unresponsive(&self, peer: &SessionId) -> bool {
        self.watches.get(peer).is_some_and(|watch| watch.is_unresponsive)
    }

    /// Whether the peer has just resumed answering. It may stall again, yet its low load would attract all new tasks.
    pub(crate) fn has_just_recovered(&self, peer: &SessionId) -> bool {
        self.recovered_at.contains_key(peer)
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.watches.len() + self.recovered_at.len()
    }

    /// Expects a sign of life, for example because the peer was sent a request.
    pub(crate) fn watch(&mut self, peer: &SessionId, now: Time) {
        if !self.watches.contains_key(peer) {
            self.watches.insert(
                peer.clone(),
                PeerWatch { since: now, probes_sent: 0, is_unresponsive: false },
            );
        }
    }
}

impl Env {
    pub(crate) fn note_response(&mut self, from: &SessionId) {
        if self.unresponsive.watches.remove(from).is_some_and(|watch| watch.is_unresponsive) {
            self.unresponsive.recovered_at.insert(from.clone(), self.now.at);
            self.schedule_review();
        }
    }

    /// Probes the watched peers. Returns whether one of them has just become unresponsive.
    fn probe_watched(&mut self) -> bool {
        let (now, round) =
            (self.now.at, self.config.timing.gossip_interval + self.members.lag() * 2);
        for unreachable in self.members.live().filter(|peer| !self.members.is_reachable(now, peer))
        {
            self.unresponsive.watch(unreachable, now);
        }
        let mut has_found = false;
        self.unresponsive
            .recovered_at
            .retain(|_, at| now.since(*at) < self.config.timing.convergence());
        self.unresponsive.watches.retain(|session, watch| {
            let Some(peer) = self.members.get(session).filter(|peer| peer.gone.is_none()) else {
                return false;
            };
            let is_overdue = now.since(watch.since) >= round / 2;
            // Gossip repeats a dead peer's last heartbeats for a while, so at first count only its own datagrams.
            let may_be_stale = is_overdue && now.since(peer.datagram_at) < round * 3;
            let quiet_for = now.since(if may_be_stale { peer.datagram_at } else { peer.last_seen });
            let is_unresponsive = watch.probes_sent == MAX_PROBES
                && is_overdue
                && now.since(peer.datagram_at) >= round * 3 / 2
                && quiet_for >= round;
            has_found |= is_unresponsive && !watch.is_unresponsive;
            watch.is_unresponsive = is_unresponsive;
            if watch.probes_sent < MAX_PROBES && quiet_for >= round / 2 {
                watch.probes_sent += 1;
                self.out.actions.push_back(Action::Probe(session.clone()));
            }
            true
        });
        has_found
    }
}

impl Machine {
    /// Expects a sign of life from a peer for which a caller waits. Returns whether the peer is unresponsive.
    pub fn watch_peer(&mut self, peer: &SessionId) -> bool {
        self.env.unresponsive.watch(peer, self.env.now.at);
        self.env.unresponsive.is_unresponsive(peer)
    }

    pub(crate) fn tick_unresponsive(&mut self) {
        if self.env.probe_watched() {
            let waits = |local: &Local| {
                matches!(local.activity, Activity::Settling(_) | Activity::Ending { .. })
                    || local.replicas.delays_forced_commit()
            };
            self.env.scheduler.dirty.extend(self.tasks.local_names(waits));
        }
    }
}
