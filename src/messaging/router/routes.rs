//! Chooses the relay for a message to a peer that has no link to this node.

use std::collections::BTreeMap;

use crate::rules::ids::SessionId;

/// Has an entry for each peer without a link, and for each that has lately written by a relay.
#[derive(Default)]
pub(super) struct Routes(BTreeMap<SessionId, Route>);

#[derive(Default)]
struct Route {
    /// A node that says that it has a link to the peer.
    relay: Option<SessionId>,
    /// The node that brought the peer's last question, unless a message has come directly since.
    last: Option<SessionId>,
}

impl Routes {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, peer: &SessionId) -> bool {
        self.0.contains_key(peer)
    }

    pub(super) fn remove(&mut self, peer: &SessionId) {
        self.0.remove(peer);
    }

    /// Keeps only these peers, each with its relay if that is known.
    pub(super) fn set_unlinked(&mut self, unlinked: BTreeMap<SessionId, Option<SessionId>>) {
        let mut before = std::mem::take(&mut self.0);
        for (peer, relay) in unlinked {
            let last = before.remove(&peer).and_then(|route| route.last);
            self.0.insert(peer, Route { relay, last });
        }
    }

    /// Also adds a peer that seems linked, because it may be the first to notice a broken link.
    pub(super) fn note_relayed(&mut self, peer: &SessionId, relay: &SessionId) {
        self.0.entry(peer.clone()).or_default().last = Some(relay.clone());
    }

    pub(super) fn note_direct(&mut self, peer: &SessionId) {
        if let Some(route) = self.0.get_mut(peer) {
            route.last = None;
        }
    }

    /// None if the message goes directly.
    pub(super) fn relay_to(&self, peer: &SessionId) -> Option<SessionId> {
        self.0.get(peer)?.relay.clone()
    }

    /// The way of the peer's last question, for an answer that has no way of its own.
    pub(super) fn relay_for_answer(&self, peer: &SessionId) -> Option<SessionId> {
        let route = self.0.get(peer)?;
        route.last.as_ref().or(route.relay.as_ref()).cloned()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use uuid::Uuid;

    use super::*;
    use crate::rules::ids::NodeId;

    fn session(id: &str) -> SessionId {
        SessionId::new(NodeId::new(id).unwrap(), Uuid::nil())
    }

    #[test]
    fn an_answer_leaves_the_relay_once_the_peer_writes_directly_again() {
        let (mut routes, peer, relay) = (Routes::default(), session("peer"), session("relay"));
        routes.note_relayed(&peer, &relay);
        assert_eq!((routes.relay_for_answer(&peer), routes.relay_to(&peer)), (Some(relay), None));
        routes.note_direct(&peer);
        assert_eq!(routes.relay_for_answer(&peer), None);
    }

    #[test]
    fn an_answer_takes_the_relay_of_its_question_until_the_peer_is_linked() {
        let (mut routes, [peer, ours, theirs]) =
            (Routes::default(), ["peer", "ours", "theirs"].map(session));
        routes.note_relayed(&peer, &theirs);
        routes.set_unlinked([(peer.clone(), Some(ours.clone()))].into());
        assert_eq!(routes.relay_for_answer(&peer), Some(theirs));
        assert_eq!(routes.relay_to(&peer), Some(ours));
        routes.set_unlinked(BTreeMap::new());
        assert_eq!((routes.relay_for_answer(&peer), routes.relay_to(&peer)), (None, None));
    }
}
