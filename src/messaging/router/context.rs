//! The context that a node's routers and serving states share.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use crate::messaging::losses::Losses;
use crate::mutex::Mutex;
use crate::rules::ids::SessionId;

#[derive(Default)]
pub(crate) struct Context {
    pub(crate) losses: Arc<Losses>,
    numbers: AtomicU64,
    peers_with_record: RwLock<BTreeSet<SessionId>>,
    peers_without_newer_build: Mutex<BTreeSet<SessionId>>,
    /// Held while an actor handles a message that may have crashed a process, so that a further crash blames no other.
    pub(crate) suspects_turn: Arc<tokio::sync::Mutex<()>>,
}

impl Context {
    /// A number that is higher than all earlier ones on this node.
    pub(in crate::messaging) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn set_peers_with_record(&self, peers: BTreeSet<SessionId>) {
        *self.peers_with_record.write().unwrap_or_else(PoisonError::into_inner) = peers;
    }

    pub(crate) fn set_peers_without_newer_build(&self, peers: BTreeSet<SessionId>) {
        *self.peers_without_newer_build.lock() = peers;
    }

    pub(in crate::messaging) fn may_have_newer_build(&self, peer: &SessionId) -> bool {
        !self.peers_without_newer_build.lock().contains(peer)
    }

    pub(super) fn has_record(&self, peer: &SessionId) -> bool {
        self.peers_with_record.read().unwrap_or_else(PoisonError::into_inner).contains(peer)
    }
}
