//! Which features a node's release has. Only this file reads the flags of a [`NodeRecord`].
//!
//! A new feature on the wire gets a variant of `Feature`, and a flag of its own in the record.
//! Never map it to a released flag: the last release sets that flag without having the feature.

use std::net::SocketAddr;

use crate::ids::{NodeId, SessionId};
use crate::members::{Members, Peer};
use crate::record::NodeRecord;

/// A capability that the last release, 0.5.0, lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Feature {
    /// Tells peers which members it counts (Rule 51).
    Rosters,
}

impl NodeRecord {
    /// A record with this release's features and no kinds. Real nodes and test nodes both start from it.
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            revision: String::new(),
            since_ms: 0,
            rollout: None,
            kinds: Default::default(),
            max_running: 0,
            predecessor: None,
            durable: None,
            voters_digest: None,
            labels: Vec::new(),
            location: Default::default(),
            retention: Default::default(),
            declared: Default::default(),
            inspects: true,
            retires: true,
            reads_commands: true,
            tells_runs: true,
            applies_deltas: true,
            dismisses: true,
            reports_lost: true,
            orders_restarts: true,
            serves: true,
            orders_holders: true,
            shares_roster: true,
        }
    }

    pub(crate) const fn supports(&self, feature: Feature) -> bool {
        match feature {
            Feature::Rosters => self.shares_roster,
        }
    }
}

impl Peer {
    /// Whether the peer's record has arrived. Until then, nothing is known of its kinds.
    pub const fn has_record(&self) -> bool {
        self.record.is_some()
    }
}

impl Members {
    /// A peer that is not gone, and whose release is older than 0.5.0 (Rule 44).
    pub fn outdated_node(&self) -> Option<&NodeId> {
        let is_outdated = |peer: &Peer| peer.record.as_ref().is_some_and(|it| !it.orders_holders);
        let found = self.iter().find(|(_, peer)| peer.gone.is_none() && is_outdated(peer));
        found.map(|(session, _)| &session.node)
    }

    /// Whether the session is a known peer, and its record has arrived.
    pub fn has_record(&self, session: &SessionId) -> bool {
        self.get(session).is_some_and(Peer::has_record)
    }

    /// Whether the record of every peer that is not gone has arrived.
    pub fn has_all_records(&self) -> bool {
        self.iter()
            .all(|(_, peer)| peer.gone.is_some() || peer.is_second_hand() || peer.has_record())
    }

    /// Whether a peer's release has a feature. False until its record has arrived.
    pub(crate) fn supports(&self, session: &SessionId, feature: Feature) -> bool {
        let record = self.get(session).and_then(|peer| peer.record.as_ref());
        record.is_some_and(|record| record.supports(feature))
    }
}
