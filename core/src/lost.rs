//! Remembers the peers that fell silent without a goodbye, for longer than the member list does (Rule 48).
//!
//! Such a peer may run on the other side of a partition, or its host may be gone. This node cannot tell which.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use crate::ids::{NodeId, SessionId};
use crate::interface::Gone;
use crate::members::Members;
use crate::time::Time;

const MAX_LOST: usize = 1024;

#[derive(Debug)]
struct Lost {
    last_seen: Time,
    address: Option<SocketAddr>,
    /// The peer's absence is explained. The entry stays, because the member list may still show it as silent.
    is_explained: bool,
}

/// The sessions that fell silent and have not returned.
#[derive(Debug, Default)]
pub struct LostPeers(BTreeMap<SessionId, Lost>);

impl LostPeers {
    /// Follows the member list, about once a second. A peer is remembered for `retention` after its last sign of life.
    pub fn observe(&mut self, now: Time, members: &Members, retention: Duration) {
        let (mut nodes, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        for (session, peer) in members.iter() {
            let address = peer.record.as_ref().map(|record| record.address);
            match peer.gone {
                // A node that was draining ends by itself, also if its goodbye is lost.
                Some((Gone::Silent, _)) if peer.may_echo() && peer.draining_since.is_none() => {
                    if self.0.len() < MAX_LOST && !self.0.contains_key(session) {
                        let lost = Lost { last_seen: peer.last_seen, address, is_explained: false };
                        self.0.insert(session.clone(), lost);
                    }
                }
                // Gossip can list a forgotten session again, which is no news of it.
                Some((Gone::Silent, _)) => {}
                None if !peer.is_present() => {}
                None => {
                    self.0.remove(session);
                    nodes.insert(&session.node);
                    addresses.extend(address);
                }
                Some(_) => self.explain(session),
            }
        }
        self.0.retain(|session, lost| {
            let is_replaced = nodes.contains(&session.node)
                || lost.address.is_some_and(|address| addresses.contains(&address));
            lost.is_explained |= is_replaced;
            now.since(lost.last_seen) < retention
        });
    }

    /// Records that a session is known to have ended.
    pub fn explain(&mut self, session: &SessionId) {
        if let Some(lost) = self.0.get_mut(session) {
            lost.is_explained = true;
        }
    }

    /// Records an operator's word that a node is gone for good. Returns whether it is one of the lost.
    pub fn dismiss(&mut self, node: &NodeId) -> bool {
        let sessions = self.0.iter_mut().filter(|(session, _)| session.node == *node);
        sessions.map(|(_, lost)| lost.is_explained = true).count() > 0
    }

    /// The sessions that may still run, each with its last sign of life.
    pub fn unexplained(&self) -> impl Iterator<Item = (&SessionId, Time)> {
        let open = self.0.iter().filter(|(_, lost)| !lost.is_explained);
        open.map(|(session, lost)| (session, lost.last_seen))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use uuid::Uuid;

    use super::*;
    use crate::record::{NodeRecord, NodeState};
    use crate::timing::Timing;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn session(node: &str, nonce: u128) -> SessionId {
        SessionId::new(NodeId::new(node).unwrap(), Uuid::from_u128(nonce))
    }

    fn meet(members: &mut Members, session: &SessionId, state: NodeState, port: u16) {
        members.on_datagram(Time::ZERO, session, (state, 1), Some(Time::ZERO));
        let peer = members.entry(session, Time::ZERO).unwrap();
        peer.is_announced = true;
        peer.record = Some(NodeRecord::new(([10, 0, 0, 1], port).into()));
    }

    /// Loses the peer `b`, and returns whether it is reported after `then`, and after the member list has dropped it.
    fn is_reported(
        state: NodeState,
        why: Gone,
        then: impl Fn(&mut Members, &mut LostPeers),
    ) -> bool {
        let mut members = Members::new(Time::ZERO, session("a", 0), Timing::default(), true, &[]);
        let (b, mut lost) = (session("b", 0), LostPeers::default());
        meet(&mut members, &b, state, 1);
        members.mark_gone(Time::ZERO, &b, why);
        lost.observe(Time::ZERO, &members, DAY);
        then(&mut members, &mut lost);
        lost.observe(Time::ZERO, &members, DAY);
        members.forget(&b);
        lost.observe(Time::ZERO + DAY / 2, &members, DAY);
        let is_reported = lost.unexplained().count() > 0;
        lost.observe(Time::ZERO + DAY, &members, DAY);
        assert!(lost.0.is_empty(), "it is remembered for ever");
        is_reported
    }

    #[test]
    fn only_a_peer_that_fell_silent_in_service_outlasts_the_member_list() {
        assert!(is_reported(NodeState::Up, Gone::Silent, |_, _| {}));
        assert!(!is_reported(NodeState::Draining, Gone::Silent, |_, _| {}));
        for why in [Gone::Left, Gone::Superseded, Gone::Dead] {
            assert!(!is_reported(NodeState::Up, why, |_, _| {}), "{why:?}");
        }
    }

    #[test]
    fn a_peer_that_returns_or_is_replaced_or_dismissed_is_not_reported() {
        for (node, nonce, port, expected) in
            [("b", 0, 1, false), ("b", 1, 2, false), ("c", 0, 1, false), ("c", 0, 2, true)]
        {
            let arrives = |members: &mut Members, _: &mut LostPeers| {
                meet(members, &session(node, nonce), NodeState::Up, port);
            };
            assert_eq!(
                is_reported(NodeState::Up, Gone::Silent, arrives),
                expected,
                "{node} {port}"
            );
        }
        let dismiss = |_: &mut Members, lost: &mut LostPeers| {
            assert!(lost.dismiss(&session("b", 0).node) && !lost.dismiss(&session("c", 0).node));
        };
        assert!(!is_reported(NodeState::Up, Gone::Silent, dismiss));
    }
}
