//! The facts about the cluster that a registrar takes from membership, to tell a dead peer from one that is only silent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::registrar::{Peer, Registrar};
use crate::ids::SessionId;
use crate::interface::Gone;
use crate::mode::Voters;
use crate::time::Time;

/// A snapshot of membership. The default describes a node in `available` that has no evidence of any peer.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The peers that are not gone.
    pub(crate) peers: BTreeMap<SessionId, PeerView>,
    pub(crate) lock_consent: LockConsent,
    /// This node is joining or has fenced itself, so it holds no locks.
    pub bars_locks: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerView {
    /// When this node sent the newest datagram that the peer has echoed. `None` for a peer that is leaving.
    pub(crate) echoed_at: Option<Time>,
    /// The peer's node record has arrived.
    pub(crate) has_node_record: bool,
    /// The peer sends heartbeats, but receives nothing. It could never report a release, so its names count as free.
    pub(crate) is_one_way: bool,
}

/// The answers without which no lock is granted, by the node's mode.
#[derive(Clone, Debug, Default)]
pub(crate) enum LockConsent {
    /// None, if all peers are silent.
    #[default]
    Anybody,
    OnePeer,
    Majority(Voters),
}

impl ClusterView {
    pub fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }
}

impl Registrar {
    pub(super) fn on_view(&mut self, view: Arc<ClusterView>) {
        let old = std::mem::replace(&mut self.view, view);
        let view = self.view.clone();
        for (session, peer) in &view.peers {
            if peer.is_one_way {
                self.on_gone(session, Gone::Silent);
            } else if old.peers.get(session).is_some_and(|peer| peer.is_one_way) {
                self.peer(session);
            }
        }
        if view.bars_locks != old.bars_locks {
            self.release_barred_locks();
            self.waiters.wake_all();
        }
    }

    /// Whether the peer has echoed a datagram within the time that a request waits for answers.
    pub(super) fn is_alive(&self, session: &SessionId) -> bool {
        let echoed_at = self.view.peers.get(session).and_then(|peer| peer.echoed_at);
        echoed_at.is_some_and(|sent| self.now.since(sent) < self.timing.timeout)
    }

    /// Whether the peer can answer: it is alive, and has a link. Its silence is then never taken for consent.
    pub(super) fn is_responsive(&self, session: &SessionId) -> bool {
        self.peers.get(session).is_some_and(|peer| peer.is_linked) && self.is_alive(session)
    }

    /// Whether a request waits for this peer's answer. A silent peer is awaited only once.
    pub(super) fn is_awaited(&self, session: &SessionId) -> bool {
        self.peers.get(session).is_some_and(|peer| !peer.is_silent) || self.is_responsive(session)
    }

    pub(super) fn has_node_record(&self, session: &SessionId) -> bool {
        self.view.peers.get(session).is_some_and(|peer| peer.has_node_record)
    }

    /// Whether these answers suffice for a name: a node whose peers are alive must have the answer of one.
    pub(super) fn may_register(&self, answered: &BTreeSet<SessionId>) -> bool {
        !answered.is_empty() || !self.peers.keys().any(|peer| self.is_alive(peer))
    }

    pub(super) fn may_lock(&self, answered: &BTreeSet<SessionId>) -> bool {
        // In a named scope, no third node need know the locks of a peer whose table has never arrived.
        let is_unknown =
            |(session, peer): (_, &Peer)| peer.table.head == 0 && !answered.contains(session);
        match &self.view.lock_consent {
            LockConsent::Anybody => self.may_register(answered),
            _ if self.is_named_scope && self.peers.iter().any(is_unknown) => false,
            LockConsent::OnePeer => !answered.is_empty() || self.peers.is_empty(),
            LockConsent::Majority(voters) => {
                // A live voter that has not joined this scope holds nothing in it.
                let is_outside = |it: &&SessionId| !self.has_peer(it) && self.is_alive(it);
                let outside = self.view.peers.keys().filter(is_outside);
                let agreed = answered.iter().chain(outside).chain([&self.me.session]);
                let nodes = agreed.map(|it| &it.node).filter(|node| voters.contains(node));
                self.may_register(answered)
                    && nodes.collect::<BTreeSet<_>>().len() >= voters.quorum()
            }
        }
    }
}
