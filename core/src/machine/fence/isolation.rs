//! Reports, in every mode, when no peer acknowledges this node's datagrams, and when one does again (Rule 7).

use std::collections::BTreeSet;

use crate::ids::SessionId;
use crate::interface::Notice;
use crate::machine::Env;
use crate::members::Peer;
use crate::record::NodeState;
use crate::time::Time;

#[derive(Clone, Debug, Default)]
pub(crate) struct Isolation {
    /// The timeout for isolation starts no earlier than this. Before, this node had no peers, was not up, or stalled.
    counts_from: Time,
    /// While this node is cut off from all peers, the peers that it has lost. Empty at other times.
    silent_peers: BTreeSet<SessionId>,
}

impl Isolation {
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.silent_peers.len()
    }
}

impl Env {
    /// Reports `Isolated` if no datagram is acknowledged for `fence_after`, and later its end. `last` is the last tick.
    pub(crate) fn tick_isolation(&mut self, last: Time) {
        let timing = &self.config.timing;
        // Acknowledgements arrive with gossip, so allow at least four gossip intervals.
        let (now, window) = (self.now.at, timing.fence_after.max(timing.gossip_interval * 4));
        let echoed_at = self.members.last_echoed_at();
        if !self.evidence.isolation.silent_peers.is_empty() {
            let members = &self.members;
            // A forgotten peer may still be alive.
            let may_live = |session: &SessionId| {
                members.get(session).is_none_or(|peer| !peer.is_surely_gone())
            };
            self.evidence.isolation.silent_peers.retain(may_live);
            if now.since(echoed_at) < window / 2 || self.evidence.isolation.silent_peers.is_empty()
            {
                self.evidence.isolation =
                    Isolation { counts_from: now, silent_peers: BTreeSet::new() };
                self.notify(Notice::IsolationEnded);
            }
            return;
        }
        let could_echo = |peer: &Peer| peer.may_echo() && !peer.is_known_dead();
        let mut peers = self.members.iter().filter(|(_, peer)| could_echo(peer)).peekable();
        let idle = matches!(self.status.state, NodeState::Joining | NodeState::Leaving);
        let has_stalled = now.since(last) >= window / 2;
        if idle || has_stalled || peers.peek().is_none() {
            self.evidence.isolation.counts_from = now;
        } else if now.since(echoed_at.max(self.evidence.isolation.counts_from))
            >= window + self.members.lag() * 2
        {
            self.evidence.isolation.silent_peers =
                peers.map(|(session, _)| session.clone()).collect();
            let missed =
                self.evidence.isolation.silent_peers.iter().map(|session| session.node.clone());
            self.notify(Notice::Isolated { silent_peers: missed.collect() });
        }
    }
}
