//! The way to other sessions: their addresses and sockets. [`Members`] alone says who they are, and whether they are there.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hash, Hasher};
use std::mem::discriminant;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::node::shared::is_implicit;
use crate::node::shared::status::PeerStatus;
use crate::rules::ids::{NodeId, SessionId};
use crate::rules::interface::Gone;
use crate::rules::members::{Members, Peer};
use crate::rules::record::NodeState;
use crate::rules::time::Time;

/// The way to one session.
#[derive(Debug, Default)]
struct Route {
    /// What its record says.
    advertised: Option<SocketAddr>,
    /// Where an echo has come from that it advertises: what is dialled.
    located: Option<SocketAddr>,
    /// The address of the peer's last datagram or link. It is shown until the peer's record arrives.
    last_address: Option<SocketAddr>,
    /// A socket is open. It can outlast the session's goodbye.
    linked: bool,
    /// The address a link is kept to.
    dial_address: Option<SocketAddr>,
    /// The last that came from itself.
    alive: Option<Time>,
    /// When its link broke last.
    broke: Option<Time>,
}

impl Route {
    /// Where it is, for all that is known.
    fn address(&self) -> Option<SocketAddr> {
        self.located.or(self.advertised).or(self.last_address)
    }
}

/// All sessions but our own.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    /// The peers without a link, or the routes to them, may have changed.
    pub(crate) rerouted: bool,
    all: BTreeMap<SessionId, Route>,
    /// Something that is shown has changed since it was last shown.
    dirty: bool,
    /// What the machine knew of the sessions then, in short.
    known: u64,
    /// Not before this are changes shown.
    rests_until: Time,
}

impl Peers {
    /// A hostile peer with the key could make up sessions without end.
    const MAX: usize = 4096;
    /// Among so many every change is shown at once.
    const FEW: usize = 8;
    /// Among more peers, a change waits at most this long.
    const MAX_CHANGE_DELAY: Duration = Duration::from_millis(50);

    /// Where a session is reached.
    pub(crate) fn address(&self, session: &SessionId) -> Option<SocketAddr> {
        self.all.get(session)?.address()
    }

    /// Whether a link to it stands.
    pub(crate) fn is_linked(&self, session: &SessionId) -> bool {
        self.all.get(session).is_some_and(|peer| peer.linked)
    }

    /// The sessions of a node, linked ones first: a restarted node has two for a while.
    pub(crate) fn of_node(&self, node: &NodeId) -> Vec<&SessionId> {
        let mut found: Vec<(&SessionId, &Route)> =
            self.all.iter().filter(|(session, _)| session.node == *node).collect();
        found.sort_by_key(|(_, peer)| !peer.linked);
        found.into_iter().map(|(session, _)| session).collect()
    }

    pub(crate) fn on_datagram(&mut self, session: &SessionId, at: SocketAddr, now: Time) {
        let Some(peer) = self.entry(session) else {
            return;
        };
        peer.alive = Some(now);
        peer.last_address = Some(at);
    }

    pub(crate) fn located(&mut self, session: &SessionId, at: SocketAddr) {
        if let Some(peer) = self.entry(session) {
            let before = peer.address();
            peer.located = Some(at);
            let moved = peer.address() != before;
            self.dirty |= moved;
        }
    }

    pub(crate) fn advertised(&mut self, session: &SessionId, at: SocketAddr) {
        if let Some(peer) = self.entry(session) {
            peer.advertised = Some(at);
        }
    }

    /// The advertised address of a session that has no link, and has never answered at that address.
    pub(crate) fn unconfirmed_address(&self, session: &SessionId) -> Option<SocketAddr> {
        self.all.get(session).filter(|peer| !peer.linked && peer.located.is_none())?.advertised
    }

    pub(crate) fn link_up(&mut self, session: &SessionId, address: Option<SocketAddr>) {
        if let Some(peer) = self.entry(session) {
            peer.linked = true;
            peer.last_address = peer.last_address.or(address);
            self.dirty = true;
        }
    }

    pub(crate) fn link_down(&mut self, session: &SessionId, now: Time) {
        if let Some(peer) = self.all.get_mut(session).filter(|peer| peer.linked) {
            (peer.linked, peer.broke, self.dirty) = (false, Some(now), true);
        }
    }

    /// Whether a link to the session has ever broken.
    pub(crate) fn has_lost_link(&self, session: &SessionId) -> bool {
        self.all.get(session).is_some_and(|peer| peer.broke.is_some())
    }

    /// A frame came from it.
    pub(crate) fn lives(&mut self, session: &SessionId, now: Time) {
        if let Some(peer) = self.all.get_mut(session) {
            peer.alive = Some(now);
        }
    }

    /// It is not there, for all that is known. One that is dead had its links closed by its kernel, so
    /// it lived until then.
    pub(crate) fn gone(&mut self, session: &SessionId, why: Gone) {
        if let Some(peer) = self.all.get_mut(session).filter(|_| why == Gone::Dead) {
            peer.alive = peer.alive.max(peer.broke);
        }
    }

    /// The last sign of life of a session.
    pub(crate) fn last_sign_of(&self, session: &SessionId) -> Option<Time> {
        self.all.get(session)?.alive
    }

    /// The address to keep a link to, if that is not kept already. Neither the source of a datagram,
    /// which behind NAT is nobody's listener, nor an address that is only said to be the peer's.
    pub(crate) fn new_dial_address(&mut self, session: &SessionId) -> Option<SocketAddr> {
        let peer = self.all.get_mut(session)?;
        let address = peer.located?;
        if peer.dial_address == Some(address) {
            return None;
        }
        peer.dial_address = Some(address);
        Some(address)
    }

    /// No link is kept any more.
    pub(crate) fn on_link_dropped(&mut self, session: &SessionId) {
        if let Some(peer) = self.all.get_mut(session) {
            self.dirty |= peer.linked;
            peer.linked = false;
            peer.dial_address = None;
        }
    }

    /// Remembers a session, even without an address, until gossip forgets it.
    pub(crate) fn add(&mut self, session: &SessionId) {
        self.entry(session);
    }

    /// Forgets a session.
    pub(crate) fn remove(&mut self, session: &SessionId) {
        self.dirty |= self.all.remove(session).is_some();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = &SessionId> {
        self.all.keys()
    }

    /// The sessions that a link stands to, and that are not about to go.
    pub(crate) fn staying<'a>(
        &'a self,
        members: &'a Members,
    ) -> impl Iterator<Item = &'a SessionId> {
        let stays = |peer: &Peer| matches!(peer.state, NodeState::Up | NodeState::Cordoned);
        let linked = self.all.iter().filter(|(_, peer)| peer.linked).map(|(session, _)| session);
        linked.filter(move |session| members.get(session).is_some_and(stays))
    }

    /// Whether a session is known there.
    pub(crate) fn is_at(&self, address: SocketAddr) -> bool {
        self.all.values().any(|peer| peer.address() == Some(address))
    }

    /// Whether a link stands to a session there.
    pub(crate) fn is_linked_at(&self, address: SocketAddr) -> bool {
        self.all.values().any(|peer| peer.linked && peer.address() == Some(address))
    }

    /// What to show, if it has changed since the last time. Among many peers there is always one that changes, and to list
    /// all takes longer, the more there are: then some changes wait for those that follow.
    pub(crate) fn changed(&mut self, now: Time, members: &Members) -> Option<Arc<[PeerStatus]>> {
        if now < self.rests_until {
            return None;
        }
        let known = in_short(members);
        let is_news = std::mem::replace(&mut self.known, known) != known;
        if !std::mem::take(&mut self.dirty) && !is_news {
            return None;
        }
        if self.all.len() > Self::FEW {
            self.rests_until = now + Self::MAX_CHANGE_DELAY;
        }
        Some(self.shown(members).into())
    }

    pub(crate) fn shown(&self, members: &Members) -> Vec<PeerStatus> {
        let present = members.iter().filter(|(_, peer)| peer.is_present());
        let present: BTreeSet<&NodeId> = present.map(|(session, _)| &session.node).collect();
        // A node that has come back is shown once.
        let is_shown = |(session, peer): &(&SessionId, &Peer)| {
            self.all.contains_key(session)
                && peer.is_shown_to_users()
                && (peer.gone.is_none() || !present.contains(&session.node))
        };
        let show = |(session, peer): (&SessionId, &Peer)| PeerStatus {
            session: session.clone(),
            address: self.address(session),
            state: peer.state,
            gone: peer.gone.map(|(why, _)| why),
            revision: peer.record.as_ref().map(|record| record.revision.clone()),
            running: peer.load.running,
            full: peer.load.full,
            linked: self.is_linked(session),
            kinds: peer
                .record
                .iter()
                .flat_map(|record| record.kinds.keys())
                .filter(|kind| !is_implicit(kind.as_str(), peer.load.import))
                .cloned()
                .collect(),
        };
        members.iter().filter(is_shown).map(show).collect()
    }

    /// Forgets one peer that is neither linked nor dialled, preferring the one that was seen longest ago. Gossip does
    /// not report the end of a session that it never listed.
    fn make_space(&mut self) -> bool {
        let idle = self.all.iter().filter(|(_, peer)| !peer.linked && peer.dial_address.is_none());
        let least = idle.min_by_key(|(_, peer)| (peer.advertised.is_some(), peer.alive));
        let least = least.map(|(session, _)| session.clone());
        least.is_some_and(|least| self.all.remove(&least).is_some())
    }

    fn entry(&mut self, session: &SessionId) -> Option<&mut Route> {
        if !self.all.contains_key(session) {
            if self.all.len() >= Self::MAX && !self.make_space() {
                return None;
            }
            self.dirty = true;
        }
        Some(self.all.entry(session.clone()).or_default())
    }
}

/// What is shown of sessions and can change without a word to [`Peers`]: tells one set of them from the next.
fn in_short(members: &Members) -> u64 {
    let mut hasher = foldhash::quality::FixedState::default().build_hasher();
    for (_, peer) in members.iter() {
        (peer.state, peer.load.running, peer.load.full, peer.record.is_some()).hash(&mut hasher);
        (peer.is_announced, peer.gone.map(|(why, _)| discriminant(&why))).hash(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use uuid::Uuid;

    use super::*;
    use crate::rules::timing::Timing;

    fn session(number: u128) -> SessionId {
        SessionId::new(NodeId::new("n").unwrap(), Uuid::from_u128(number))
    }

    fn nobody() -> Members {
        Members::new(Time::ZERO, session(9), Timing::default(), true, &[])
    }

    /// A session is told of as being there, or as gone.
    fn tell(members: &mut Members, number: u128, gone: Option<Gone>) {
        let peer = members.entry(&session(number), Time::ZERO).unwrap();
        (peer.is_announced, peer.gone) = (true, gone.map(|why| (why, Time::ZERO)));
    }

    #[test]
    fn sessions_that_only_ever_had_a_link_are_evicted_and_linked_ones_stay() {
        let mut peers = Peers::default();
        let at = |second| Time::from_micros(second * 1_000_000);
        let address = ([127, 0, 0, 1], 4000).into();
        for number in 0..100 {
            peers.link_up(&session(number), None);
        }
        for number in 100..5_000 {
            peers.link_up(&session(number), None);
            peers.link_down(&session(number), at(number as u64));
        }
        peers.on_datagram(&session(20_000), address, at(20_000));
        assert_eq!(peers.last_sign_of(&session(20_000)), Some(at(20_000)));
        assert!(peers.all.len() <= Peers::MAX);
        assert_eq!(peers.all.values().filter(|peer| peer.linked).count(), 100);
    }

    #[test]
    fn who_is_gone_is_shown_as_gone_until_its_node_is_back() {
        let (mut peers, mut members) = (Peers::default(), nobody());
        [1, 2].into_iter().for_each(|number| peers.add(&session(number)));
        let shown = |members: &Members| peers.shown(members);
        tell(&mut members, 1, Some(Gone::Dead));
        let now = shown(&members);
        assert_eq!((now.len(), now[0].gone), (1, Some(Gone::Dead)));
        tell(&mut members, 2, None);
        let now = shown(&members);
        assert_eq!((now.len(), &now[0].session, now[0].gone), (1, &session(2), None));
        tell(&mut members, 2, Some(Gone::Silent));
        assert_eq!(shown(&members).len(), 2);
        tell(&mut members, 2, Some(Gone::Left));
        assert_eq!(shown(&members).len(), 1, "a session that has left is not shown");
        peers.remove(&session(1));
        assert!(peers.shown(&members).is_empty(), "nor is one that gossip has forgotten");
    }
}
