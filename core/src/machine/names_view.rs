//! Describes membership to the registrars of names (Rule 27).

use super::Machine;
use crate::mode::Mode;
use crate::names::{ClusterView, LockConsent, PeerView};
use crate::record::NodeState;

impl Machine {
    /// Whether this node may hold no locks: it does not know its cluster yet, or it has fenced itself.
    pub fn bars_locks(&self) -> bool {
        self.state() == NodeState::Joining || self.is_fenced()
    }

    pub fn cluster_view(&self) -> ClusterView {
        let (members, config) = (&self.env.members, &self.env.config);
        let peers =
            members.iter().filter(|(_, peer)| peer.gone.is_none()).map(|(session, peer)| {
                let view = PeerView {
                    echoed_at: peer.last_echoed_at.filter(|_| peer.state != NodeState::Leaving),
                    has_node_record: peer.has_record(),
                    is_one_way: members.receives_nothing(self.env.now.at, peer)
                        && self.relay_to(session).is_none(),
                };
                (session.clone(), view)
            });
        ClusterView {
            peers: peers.collect(),
            lock_consent: match config.mode {
                Mode::Lonely => LockConsent::OnePeer,
                Mode::Quorum => LockConsent::Majority(config.voters.clone()),
                _ => LockConsent::Anybody,
            },
            bars_locks: self.bars_locks(),
        }
    }
}
