//! Tracks replication: which peers should get a copy, and which have acknowledged one.
//!
//! `Copies` is used for commits, handovers' final checkpoints, branches that lost a conflict, a draining node's copies
//! and end records. These uses differ only in the choice of peers, and in how many acknowledgements they wait for.

use litemap::LiteMap;

use super::Env;
use crate::branch::Position;
use crate::ids::SessionId;
use crate::lease::Epoch;
use crate::members::Peer;
use crate::time::Time;

/// The position that stands for an end record. It sorts after every checkpoint.
pub(crate) const END_POSITION: Position = Position { epoch: Epoch(u64::MAX), seq: u64::MAX };

#[derive(Clone, Debug, Default)]
pub(crate) struct Copies {
    /// The peers that should get a copy.
    pub to: Vec<SessionId>,
    /// The checkpoint position that the peers in `to` must acknowledge.
    pub awaited: Position,
    pub sent_at: Time,
    /// The newest position that each peer has acknowledged, whether or not it is in `to`.
    acked: LiteMap<SessionId, Position>,
}

impl Copies {
    pub(crate) fn new(
        to: impl IntoIterator<Item = SessionId>,
        awaited: Position,
        sent_at: Time,
    ) -> Self {
        Self { to: to.into_iter().collect(), awaited, sent_at, acked: LiteMap::new() }
    }

    pub(crate) const fn await_position(&mut self, awaited: Position, now: Time) {
        (self.awaited, self.sent_at) = (awaited, now);
    }

    pub(crate) fn acknowledge(&mut self, by: &SessionId, position: Position) {
        if self.acked.is_empty() {
            // By default the map would allocate four entries, but most tasks have two replicas.
            self.acked = LiteMap::with_capacity(self.to.len());
        }
        let newest = self.acked.entry(by.clone()).or_default();
        *newest = (*newest).max(position);
    }

    /// Drops the acknowledgement of a peer that may have lost its copy. Returns whether there was one.
    pub(crate) fn forget_ack(&mut self, peer: &SessionId) -> bool {
        self.acked.remove(peer).is_some()
    }

    pub(crate) fn forget_acks(&mut self) {
        self.acked.clear();
    }

    /// Whether a peer has acknowledged a position, or one after it.
    pub(crate) fn has_acked(&self, peer: &SessionId, position: Position) -> bool {
        self.acked.get(peer).is_some_and(|held| *held >= position)
    }

    /// The peers that have acknowledged a position, or one after it.
    pub(crate) fn holders(&self, position: Position) -> impl Iterator<Item = &SessionId> {
        self.acked.iter().filter(move |(_, held)| **held >= position).map(|(peer, _)| peer)
    }

    pub(crate) fn peers_lacking(&self, position: Position) -> impl Iterator<Item = &SessionId> {
        self.to.iter().filter(move |to| !self.has_acked(to, position))
    }

    pub(crate) fn awaited_peers(&self) -> impl Iterator<Item = &SessionId> {
        self.peers_lacking(self.awaited)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.awaited_peers().next().is_none()
    }
}

impl Env {
    /// Whether a peer has a data directory. `None` if its record is unknown or does not say.
    pub(crate) fn has_disk(&self, session: &SessionId) -> Option<bool> {
        self.members.get(session)?.record.as_ref()?.durable
    }

    /// Whether a peer remains in the cluster. A copy on a draining peer would soon be lost.
    pub(crate) fn is_staying(&self, session: &SessionId) -> bool {
        self.members.get(session).is_some_and(Peer::can_be_replica)
    }
}
