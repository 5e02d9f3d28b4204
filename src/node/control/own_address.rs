//! Corrects the address that a node advertises, and keeps a node that cannot be reached from joining (Rule 44).
//!
//! A peer accepts an advertised address only if this node's replies come from there. On a host with several addresses,
//! they come from the source address of the route to that peer.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::Control;
use crate::inspect::Why;
use crate::node::shared::routes::{Advertised, Routes, is_routable};
use crate::rules::backoff::Backoff;
use crate::rules::ids::{NodeId, SessionId};
use crate::rules::interface::Event;
use crate::rules::record::NodeState;
use crate::rules::time::Time;

/// A node that has joined reviews its address, and each route, at most this often.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// Each change of the address restarts gossip.
const CHANGE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Links take a moment to come up, so a shorter obstacle needs no operator.
const REPORT_DELAY: Duration = Duration::from_secs(3);
const MAX_CONTACTS: usize = 4096;

pub(crate) struct OwnAddress {
    pub(crate) advertised: watch::Sender<Advertised>,
    /// The bound address.
    listen: SocketAddr,
    /// False if the user has chosen the address, with `advertise` or `listen`.
    may_change: bool,
    /// None on a simulated network.
    routes: Option<Arc<dyn Routes>>,
    seeds: SeedList,
    /// The addresses from which an echo has come within the failure timeout.
    contacts: BTreeMap<SocketAddr, Contact>,
    obstacle: Option<(Time, Obstacle)>,
    next_review: Time,
    next_change: Time,
    changes: Backoff,
}

/// The part of the seeds that can show that this node is unreachable.
pub(crate) enum SeedList {
    Irrelevant,
    /// For a node that listens on loopback: a seed on another host.
    Remote(Option<SocketAddr>),
    /// For a node whose address in the store may be wrong: the addresses of the other sessions there.
    Store(Vec<SocketAddr>),
}

struct Contact {
    session: SessionId,
    first: Time,
    last: Time,
    /// This host's address on the route there, if that leads to another host.
    source: Option<IpAddr>,
}

enum Obstacle {
    /// Datagrams pass both ways, but neither node can dial the other.
    NoWayToDial {
        peer: NodeId,
        advertised: SocketAddr,
        from: SocketAddr,
    },
    ListensOnLoopback {
        seed: SocketAddr,
    },
    /// The store lists another session at this node's address.
    SharedAddress,
    ListedNodeIsSilent {
        at: SocketAddr,
    },
}

impl OwnAddress {
    pub(crate) const fn new(
        advertised: watch::Sender<Advertised>,
        listen: SocketAddr,
        may_change: bool,
        routes: Option<Arc<dyn Routes>>,
        seeds: SeedList,
    ) -> Self {
        Self {
            advertised,
            listen,
            may_change,
            routes,
            seeds,
            contacts: BTreeMap::new(),
            obstacle: None,
            next_review: Time::ZERO,
            next_change: Time::ZERO,
            changes: CHANGE_BACKOFF,
        }
    }

    pub(crate) fn on_seeds(&mut self, addresses: &[SocketAddr]) {
        match (&mut self.seeds, &self.routes) {
            (SeedList::Remote(seed), Some(routes)) => {
                *seed = addresses.iter().copied().find(|seed| routes.is_remote(*seed));
            }
            (SeedList::Store(listed), _) => *listed = addresses.to_vec(),
            _ => {}
        }
    }

    /// Records a datagram that echoes a new counter of this node, so that it cannot be a replay.
    pub(super) fn on_echo(&mut self, session: &SessionId, from: SocketAddr, now: Time) {
        let first = match self.contacts.get(&from) {
            Some(it) if it.session == *session && now.since(it.last) < REVIEW_INTERVAL => return,
            Some(it) => it.first,
            None if self.contacts.len() >= MAX_CONTACTS => return,
            None => now,
        };
        let routes = self.routes.as_ref().filter(|_| !from.ip().is_loopback());
        let source = routes.and_then(|routes| routes.source_towards(from));
        let source = source.filter(|source| *source != from.ip() && is_routable(*source));
        if source.is_some() && !self.advertised.borrow().has_remote_peer {
            self.next_review = now;
        }
        self.contacts.insert(from, Contact { session: session.clone(), first, last: now, source });
    }

    /// The address to advertise instead of `own`, if the peers on other hosts do not see this node there.
    fn correction(&self, own: SocketAddr, now: Time) -> Option<SocketAddr> {
        if !self.may_change || now < self.next_change {
            return None;
        }
        // With peers in several networks, one that has no link counts alone. The others keep dialling the old address.
        let unlinked = match &self.obstacle {
            Some((_, Obstacle::NoWayToDial { from, .. })) => self.contacts.get(from),
            _ => None,
        };
        let unlinked = unlinked.filter(|it| now.since(it.first) >= REPORT_DELAY);
        let peers =
            || self.contacts.values().filter(|it| unlinked.is_none_or(|u| u.session == it.session));
        let sources = || peers().filter_map(|it| Some((it.source?, it.first)));
        if sources().any(|(ip, _)| ip == own.ip()) {
            return None;
        }
        // A peer with both families may yet answer in this node's own.
        let (ip, _) = sources().find(|(ip, first)| {
            ip.is_ipv4() == own.is_ipv4() || now.since(*first) >= REVIEW_INTERVAL
        })?;
        Some(SocketAddr::new(ip, self.listen.port()))
    }
}

impl Control {
    /// Any event can end the joining, so this must run at the start, and as soon as a peer's address is known.
    pub(crate) fn review_address(&mut self, now: Time) {
        let is_joining = self.machine.state() == NodeState::Joining;
        let own = &mut self.own_address;
        if !is_joining && now < own.next_review {
            return;
        }
        own.next_review = now + REVIEW_INTERVAL;
        own.contacts.retain(|_, contact| now.since(contact.last) <= self.silence_floor);
        if let Some(address) = own.correction(self.address, now) {
            tracing::info!(target: "handover::gossip", %address, before = %self.address, "this node advertises the address on its route to its peers");
            own.next_change = now + own.changes.next_delay();
            self.address = address;
            self.gossip.advertise(address);
        }
        let has_remote_peer = own.contacts.values().any(|contact| contact.source.is_some());
        let advertised = Advertised { address: self.address, has_remote_peer };
        own.advertised.send_if_modified(|it| std::mem::replace(it, advertised) != advertised);

        let obstacle = self.find_obstacle(now, is_joining);
        let since = self.own_address.obstacle.as_ref().map(|(since, _)| *since);
        let (was_unreachable, is_unreachable) = (since.is_some(), obstacle.is_some());
        self.own_address.obstacle = obstacle.map(|it| (since.unwrap_or(now), it));
        if is_joining && is_unreachable != was_unreachable {
            self.feed(Event::Unreachable(is_unreachable));
        }
    }

    fn find_obstacle(&self, now: Time, is_joining: bool) -> Option<Obstacle> {
        let own = &self.own_address;
        if !self.peers.is_empty() {
            // A peer that could reach this node would dial it.
            return own.contacts.iter().find_map(|(from, Contact { session, .. })| {
                let advertised = self.peers.unconfirmed_address(session)?;
                let peer = (!self.machine.is_gone(session)).then(|| session.node.clone())?;
                Some(Obstacle::NoWayToDial { peer, advertised, from: *from })
            });
        }
        match &own.seeds {
            SeedList::Irrelevant => None,
            SeedList::Remote(seed) => seed.map(|seed| Obstacle::ListensOnLoopback { seed }),
            SeedList::Store(listed) if listed.contains(&self.address) => {
                Some(Obstacle::SharedAddress)
            }
            SeedList::Store(listed) => {
                // `wait_for_cluster` has its own rule. Otherwise the wait is that for any seed that does not answer.
                let waited = now.since(self.inspection.symptoms.started);
                let waits = is_joining
                    && !self.machine.config().rollout.waits_for_cluster
                    && waited < self.machine.config().timing.alone_after;
                let at = *listed.iter().find(|at| waits && !at.ip().is_loopback())?;
                Some(Obstacle::ListedNodeIsSilent { at })
            }
        }
    }

    pub(super) fn why_unreachable(&self) -> Option<Why> {
        const SET_ADVERTISE: &str = "set `advertise` on each node to an address at which the others \
                                     reach it, and open that port for UDP and TCP";
        let (since, obstacle) = self.own_address.obstacle.as_ref()?;
        // The store lists a killed predecessor at this address for 5 s.
        let may_be_predecessor = matches!(obstacle, Obstacle::SharedAddress);
        let delay = REPORT_DELAY * if may_be_predecessor { 3 } else { 1 };
        let is_lasting = self.clock.boot().since(*since) >= delay;
        let is_joining = self.machine.state() == NodeState::Joining;
        let own = self.address;
        let (cause, advice) = match obstacle {
            Obstacle::NoWayToDial { peer, advertised, from } => (
                format!(
                    "it advertises {own}, and {peer} has not connected there; {peer} advertises \
                     {advertised}, but answers only from {from}"
                ),
                SET_ADVERTISE,
            ),
            Obstacle::ListensOnLoopback { seed } => (
                format!(
                    "it listens on the loopback address {}, and its seed {seed} is on another host",
                    self.own_address.listen
                ),
                "listen on `0.0.0.0:PORT`, and advertise no loopback address",
            ),
            Obstacle::SharedAddress => (
                format!("it advertises {own}, and the store lists another node at that address"),
                SET_ADVERTISE,
            ),
            Obstacle::ListedNodeIsSilent { at } => (
                format!("it advertises {own}, and no answer comes from the store's node at {at}"),
                "check `advertise`, the key, and that the port is open for UDP and TCP",
            ),
        };
        let effect = if is_joining { ", so it is not ready" } else { "" };
        let text = format!("is not reached by other nodes{effect}: {cause}");
        let why = Why::urgent("unreachable_address", text, advice).urgent_if(is_lasting);
        ((is_joining && !may_be_predecessor) || is_lasting).then_some(why)
    }
}
