//! Which features a node's release has. Only this file reads the flags of a [`NodeRecord`].
//!
//! A new feature on the wire gets a variant of [`Feature`], and a flag of its own in the record.
//! Never map it to a released flag: older nodes set that flag without having the feature.

use std::net::SocketAddr;

use crate::ids::{NodeId, SessionId};
use crate::members::{Members, Peer};
use crate::record::NodeRecord;

/// A capability that some releases lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Answers the requests of `inspect`, and keeps a history of events.
    Inspection,
    /// Drops ended and sleeping runs from gossip, and exchanges tombstones (Rule 32).
    Retirement,
    /// Asks one designated peer (the witness) about a newly started name, and answers such requests (Rule 13).
    Witnesses,
    /// Delivers signals to its tasks (Rule 33).
    Signals,
    /// Reports which signals a run's last step has read, and forwards unread signals to the next run (Rule 33).
    Forwarding,
    /// Obeys and exchanges pauses and rates (Rule 34).
    Controls,
    /// Starts a follow-up: a run that is queued until the live run of its name has ended.
    FollowUps,
    /// Reads args and outputs that only the external store holds.
    LargePayloads,
    /// Accepts that the external store has retried a run which gossip shows as failed.
    StoreRetries,
    /// Reports samples for charts, sleeping tasks, end times and the state of a running task.
    Reports,
    /// Learns of a pause, resume or cancel from the task's row in the external store (Rule 23).
    StoreCommands,
    /// Remembers the failures that an operator has dismissed, and does not report them as problems.
    Dismissals,
    /// Reports the peers that it has lost without a goodbye, until an operator dismisses them (Rule 48).
    LostPeers,
    /// Tells peers in which order nodes stopped, and shares final states when all nodes drain together (Rule 14).
    Restarts,
    /// Reports the last run of a name to a node that is about to start that name (Rule 8).
    LastRuns,
    /// Derives the keys of a failed run that was renamed to `NAME.failed-TAG` from its original name (Rule 33).
    SetAside,
    /// Applies the deltas of checkpoints (Rule 38).
    Deltas,
    /// Reads large messages, keyed calls, and the attachments of checkpoints; serves events (Rules 40 to 42).
    Serving,
    /// Reports runs that were never in gossip to its watchers, and reveals such runs of its own to peers (Rule 30).
    QuietRuns,
    /// Orders the holders of a name by how they have registered it (Rule 27).
    HolderKinds,
    /// Reads the announcements of waiters and of the successors of dead holders (Rule 27).
    LockQueues,
    /// Tells a deleted actor from a closed one (Rule 50).
    ActorDeletion,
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

    pub const fn supports(&self, feature: Feature) -> bool {
        match feature {
            Feature::Inspection => self.inspects,
            // Both features were added in 0.3.0.
            Feature::StoreCommands | Feature::Forwarding => self.reads_commands,
            Feature::Dismissals => self.dismisses,
            Feature::LostPeers => self.reports_lost,
            Feature::Restarts => self.orders_restarts,
            // These features were added in 0.4.0.
            Feature::LastRuns | Feature::SetAside | Feature::QuietRuns => self.tells_runs,
            // These features were added in 0.5.0.
            Feature::HolderKinds | Feature::LockQueues | Feature::ActorDeletion => {
                self.orders_holders
            }
            Feature::Rosters => self.shares_roster,
            Feature::Serving => self.serves,
            Feature::Deltas => self.applies_deltas,
            // 0.2.0 announces all of these with one flag.
            Feature::Retirement
            | Feature::Witnesses
            | Feature::Signals
            | Feature::Controls
            | Feature::FollowUps
            | Feature::LargePayloads
            | Feature::StoreRetries
            | Feature::Reports => self.retires,
        }
    }
}

impl Peer {
    /// Whether the peer's record has arrived. Until then, nothing is known of its kinds.
    pub const fn has_record(&self) -> bool {
        self.record.is_some()
    }

    /// Whether the peer's release has a feature. False until its record has arrived.
    pub fn supports(&self, feature: Feature) -> bool {
        self.record.as_ref().is_some_and(|record| record.supports(feature))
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

    pub(crate) fn supports(&self, session: &SessionId, feature: Feature) -> bool {
        self.get(session).is_some_and(|peer| peer.supports(feature))
    }

    /// Whether every peer that is not gone is known to have a feature.
    pub fn all_support(&self, feature: Feature) -> bool {
        self.peers_without(feature).next().is_none()
    }

    /// For each peer whose record has arrived, whether it has a feature. Omits gone peers that lack the feature.
    pub fn support_by_peer(&self, feature: Feature) -> impl Iterator<Item = (&SessionId, bool)> {
        let known = self.iter().filter(move |(_, peer)| {
            peer.supports(feature) || (peer.gone.is_none() && peer.record.is_some())
        });
        known.map(move |(session, peer)| (session, peer.supports(feature)))
    }

    /// A peer that is not gone, and whose record shows that it lacks a feature.
    pub fn peer_lacking(&self, feature: Feature) -> Option<&SessionId> {
        self.peers_without(feature)
            .find(|(_, peer)| peer.record.is_some())
            .map(|(session, _)| session)
    }

    fn peers_without(&self, feature: Feature) -> impl Iterator<Item = (&SessionId, &Peer)> {
        let present = self.iter().filter(|(_, peer)| peer.gone.is_none() && !peer.is_second_hand());
        present.filter(move |(_, peer)| !peer.supports(feature))
    }
}
