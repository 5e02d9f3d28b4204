//! The one record of copies: which peers are to have something that this node holds, and which have said that they do.
//!
//! Commits, the sealed state of a handover, a loser's branch, what a drain gives away and the end of a run all use it. Their
//! rules differ only in which peers they choose, and in how many acknowledgements they wait for.

use litemap::LiteMap;

use super::Env;
use crate::branch::Position;
use crate::ids::SessionId;
use crate::lease::Epoch;
use crate::members::Peer;
use crate::time::Time;

/// The position of an end: it comes after every checkpoint of its run.
pub(crate) const END: Position = Position { epoch: Epoch(u64::MAX), seq: u64::MAX };

/// See the module.
#[derive(Clone, Debug, Default)]
pub(crate) struct Copies {
    /// The peers that are to have a copy.
    pub to: Vec<SessionId>,
    /// The position that their answers are awaited for.
    pub awaited: Position,
    /// When that was sent.
    pub sent: Time,
    /// The newest position that each peer has acknowledged, whether or not it is in `to`.
    acked: LiteMap<SessionId, Position>,
}

impl Copies {
    /// Copies that nobody has yet.
    pub(crate) fn new(
        to: impl IntoIterator<Item = SessionId>,
        awaited: Position,
        sent: Time,
    ) -> Self {
        Self { to: to.into_iter().collect(), awaited, sent, acked: LiteMap::new() }
    }

    /// Waits for a position from now on.
    pub(crate) const fn expect(&mut self, awaited: Position, now: Time) {
        (self.awaited, self.sent) = (awaited, now);
    }

    pub(crate) fn acknowledge(&mut self, by: &SessionId, position: Position) {
        if self.acked.is_empty() {
            // A map would make room for four, and most tasks have two replicas.
            self.acked = LiteMap::with_capacity(self.to.len());
        }
        let newest = self.acked.entry(by.clone()).or_default();
        *newest = (*newest).max(position);
    }

    /// A peer may have lost its copy. Returns whether it had one.
    pub(crate) fn forget(&mut self, peer: &SessionId) -> bool {
        self.acked.remove(peer).is_some()
    }

    pub(crate) fn forget_all(&mut self) {
        self.acked.clear();
    }

    /// Whether a peer has acknowledged a position, or one after it.
    pub(crate) fn has(&self, peer: &SessionId, position: Position) -> bool {
        self.acked.get(peer).is_some_and(|held| *held >= position)
    }

    /// The peers that have acknowledged a position, or one after it.
    pub(crate) fn holders(&self, position: Position) -> impl Iterator<Item = &SessionId> {
        self.acked.iter().filter(move |(_, held)| **held >= position).map(|(peer, _)| peer)
    }

    /// The peers in `to` that have not acknowledged a position.
    pub(crate) fn lacking(&self, position: Position) -> impl Iterator<Item = &SessionId> {
        self.to.iter().filter(move |to| !self.has(to, position))
    }

    /// The peers that [lack](Self::lacking) the awaited position.
    pub(crate) fn silent(&self) -> impl Iterator<Item = &SessionId> {
        self.lacking(self.awaited)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.silent().next().is_none()
    }
}

impl Env {
    /// Whether a peer has a data directory, if its record tells.
    pub(crate) fn has_disk(&self, session: &SessionId) -> Option<bool> {
        self.members.get(session)?.record.as_ref()?.durable
    }

    /// Whether a peer is there to stay: one that drains takes its copies with it.
    pub(crate) fn stays(&self, session: &SessionId) -> bool {
        self.members.get(session).is_some_and(Peer::keeps)
    }
}
