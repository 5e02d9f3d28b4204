//! What the offices and the desks of a node share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use crate::mutex::Mutex;
use crate::post::losses::Losses;
use crate::rules::ids::{NodeId, SessionId};

#[derive(Default)]
pub(crate) struct Context {
    pub(crate) losses: Arc<Losses>,
    numbers: AtomicU64,
    /// For each peer, whether it has `Feature::Serving`. Without those that are gone and lack it.
    peers: RwLock<BTreeMap<SessionId, bool>>,
    peers_without_newer_build: Mutex<BTreeSet<SessionId>>,
    /// Held while an actor handles a message that may have crashed a process, so that a further crash blames no other.
    pub(crate) suspects_turn: Arc<tokio::sync::Mutex<()>>,
}

impl Context {
    /// A number that is higher than all earlier ones on this node.
    pub(in crate::post) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn set_peers(&self, peers: BTreeMap<SessionId, bool>) {
        *self.peers.write().unwrap_or_else(PoisonError::into_inner) = peers;
    }

    pub(crate) fn set_peers_without_newer_build(&self, peers: BTreeSet<SessionId>) {
        *self.peers_without_newer_build.lock() = peers;
    }

    pub(in crate::post) fn may_have_newer_build(&self, peer: &SessionId) -> bool {
        !self.peers_without_newer_build.lock().contains(peer)
    }

    /// Whether a peer has `Feature::Serving`. None if that is not known.
    pub(super) fn serves(&self, peer: &SessionId) -> Option<bool> {
        self.peers().get(peer).copied()
    }

    /// A present peer that lacks `Feature::Serving`.
    pub(crate) fn older_node(&self) -> Option<NodeId> {
        self.peers().iter().find(|(_, serves)| !**serves).map(|(peer, _)| peer.node.clone())
    }

    fn peers(&self) -> RwLockReadGuard<'_, BTreeMap<SessionId, bool>> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner)
    }
}
