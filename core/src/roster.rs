//! The roster: the members of which a node must hear a majority before it confirms anything (Rule 51).
//!
//! Each node keeps its own roster, from its own evidence. A member that is known to have stopped is always removed. All
//! other changes need a majority, so a minority can neither grow nor write off the other side.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, SessionId};
use crate::interface::Gone;
use crate::limits;
use crate::members::{Members, Peer};
use crate::record::NodeRecord;
use crate::time::Time;
use crate::timing::Timing;

/// The age of a roster whose majority no node has ever heard.
const NEVER: Duration = Timing::LONGEST;

#[derive(Clone, Debug)]
struct Member {
    address: SocketAddr,
    /// When the member entered this node's roster.
    since: Time,
    listing: SeedListing,
}

/// Whether the seeds' DNS name lists a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SeedListing {
    Never,
    Listed,
    OmittedSince(Time),
}

/// A node's roster, as it is sent to a peer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RosterReport {
    /// Each member with its address, and whether the seeds have ever listed it.
    #[serde(deserialize_with = "limits::rows::<_, _, { Members::MAX }>")]
    pub members: Vec<(SessionId, SocketAddr, bool)>,
    /// How long ago a node last heard a majority of these members.
    pub age: Duration,
}

/// What this node knows of itself and of its peers.
#[derive(Clone, Copy)]
pub(crate) struct Evidence<'a> {
    pub now: Time,
    pub timing: &'a Timing,
    pub peers: &'a Members,
    pub me: &'a SessionId,
    pub own_record: &'a NodeRecord,
    pub is_draining: bool,
}

impl<'a> Evidence<'a> {
    fn hears(&self, session: &SessionId) -> bool {
        session == self.me || self.peers.hears(self.now, session)
    }

    /// The nodes with kinds that have not begun to drain. Includes this node, and the peers that pass `counts`.
    fn workers(
        self,
        counts: impl Fn(&SessionId, &Peer) -> bool + 'a,
    ) -> impl Iterator<Item = (&'a SessionId, SocketAddr)> {
        let peers = self
            .peers
            .iter()
            .filter(move |(session, peer)| peer.draining_since.is_none() && counts(session, peer));
        let peers = peers.filter_map(|(session, peer)| Some((session, peer.record.as_ref()?)));
        let all = peers.chain((!self.is_draining).then_some((self.me, self.own_record)));
        let all = all.filter(|(_, record)| record.kinds.keys().any(|kind| !kind.is_internal()));
        all.map(|(session, record)| (session, record.address))
    }

    fn has_stopped(&self, session: &SessionId, address: SocketAddr) -> bool {
        if session == self.me {
            return self.is_draining;
        }
        let peer = self.peers.get(session);
        if peer.is_some_and(|it| it.draining_since.is_some() || it.is_surely_gone()) {
            return true;
        }
        // The member list forgets a session after minutes, and its host may return hours later.
        let replaces = |(other, record): (&SessionId, &NodeRecord)| {
            record.predecessor == Some(session.nonce)
                || (record.address == address && other.nonce > session.nonce && self.hears(other))
        };
        let peers = self.peers.iter().filter_map(|(it, peer)| Some((it, peer.record.as_ref()?)));
        !self.hears(session) && peers.chain([(self.me, self.own_record)]).any(replaces)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Roster {
    members: BTreeMap<SessionId, Member>,
    /// The nodes that wait to be admitted, each with the time at which this node first heard it.
    candidates: BTreeMap<SessionId, Time>,
    /// [`RosterReport::age`], and when that was.
    age: (Duration, Time),
}

impl Roster {
    /// The roster of a new cluster: this node and the peers that it has met.
    pub(crate) fn found(evidence: Evidence<'_>) -> Self {
        let met = evidence.workers(|_, peer| peer.may_echo());
        let members = met.map(|(session, address)| (session.clone(), address, false)).collect();
        Self::adopt(evidence.now, RosterReport { members, age: NEVER })
    }

    pub(crate) fn adopt(now: Time, report: RosterReport) -> Self {
        let member = |(session, address, was_listed)| {
            let listing = if was_listed { SeedListing::Listed } else { SeedListing::Never };
            (session, Member { address, since: now, listing })
        };
        let members = report.members.into_iter().map(member).collect();
        Self { members, candidates: BTreeMap::new(), age: (report.age.min(NEVER), now) }
    }

    pub(crate) fn report(&self, now: Time) -> RosterReport {
        let members = self.members.iter().map(|(session, member)| {
            (session.clone(), member.address, member.listing != SeedListing::Never)
        });
        RosterReport { members: members.collect(), age: self.age(now) }
    }

    pub(crate) fn age(&self, now: Time) -> Duration {
        (self.age.0 + now.since(self.age.1)).min(NEVER)
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether the members that pass `counts` are more than half of all, or half of them with the oldest.
    pub(crate) fn is_majority(&self, counts: impl Fn(&SessionId) -> bool) -> bool {
        let twice = 2 * self.members.keys().filter(|it| counts(it)).count();
        // A nonce begins with the time at which its process started.
        let oldest = || self.members.keys().min_by_key(|it| (it.nonce, &it.node));
        twice > self.members.len() || (twice == self.members.len() && oldest().is_none_or(counts))
    }

    pub(crate) fn hears_majority(&self, evidence: Evidence<'_>) -> bool {
        self.is_majority(|session| evidence.hears(session))
    }

    pub(crate) fn unheard(&self, evidence: Evidence<'_>) -> Vec<NodeId> {
        self.members.keys().filter(|it| !evidence.hears(it)).map(|it| it.node.clone()).collect()
    }

    /// Removes the members that have announced their drain, or whose processes are known to have ended.
    pub(crate) fn remove_stopped(&mut self, evidence: Evidence<'_>) {
        self.members.retain(|session, member| !evidence.has_stopped(session, member.address));
    }

    /// Removes the unheard members that pass `is_lost`, on an operator's word, and returns them.
    pub(crate) fn remove_lost(
        &mut self,
        evidence: Evidence<'_>,
        is_lost: impl Fn(&NodeId) -> bool,
    ) -> Vec<SessionId> {
        let lost = self.members.extract_if(.., |it, _| !evidence.hears(it) && is_lost(&it.node));
        lost.map(|(session, _)| session).collect()
    }

    /// Removes the unheard members that the seeds once listed, and have omitted for `alone_after`.
    pub(crate) fn on_seeds_listed(&mut self, evidence: Evidence<'_>, listed: &[SocketAddr]) {
        for member in self.members.values_mut() {
            member.listing = match member.listing {
                _ if listed.contains(&member.address) => SeedListing::Listed,
                SeedListing::Listed => SeedListing::OmittedSince(evidence.now),
                unchanged => unchanged,
            };
        }
        let omitted_for = |member: &Member| match member.listing {
            SeedListing::OmittedSince(since) => Some(evidence.now.since(since)),
            _ => None,
        };
        // A platform that has given this node up too says nothing about which side is alive.
        if self.members.get(evidence.me).and_then(omitted_for).is_none() {
            self.members.retain(|session, member| {
                evidence.hears(session) || omitted_for(member) < Some(evidence.timing.alone_after)
            });
        }
    }

    /// Admits new nodes, and removes the members that are declared dead. Call it only while a majority is heard.
    pub(crate) fn update_as_majority(&mut self, evidence: Evidence<'_>) {
        let Evidence { now, timing, peers, me, .. } = evidence;
        self.age = (Duration::ZERO, now);
        // Heartbeats travel by any path, so a member that is silent here is silent for the majority.
        self.members.retain(|session, member| match peers.get(session) {
            Some(peer) => !matches!(peer.gone, Some((Gone::Silent, _))),
            None => session == me || now.since(member.since) < timing.silence_floor,
        });
        let heard = evidence.workers(|session, _| peers.hears(now, session));
        let new: Vec<_> = heard.filter(|(it, _)| !self.members.contains_key(it)).collect();
        self.candidates.retain(|known, _| new.iter().any(|(session, _)| *session == known));
        for (session, _) in &new {
            self.candidates.entry((*session).clone()).or_insert(now);
        }
        // A split is noticed late. So the majority must be heard after the candidate was, or a minority would admit the
        // nodes that join it in those seconds. Gossip can pass on an old heartbeat for a while.
        let is_heard_since = |member: &SessionId, since: Time| {
            let is_later = |peer: &Peer| {
                (peer.has_sent_datagram && peer.datagram_at > since)
                    || peer.last_seen >= since + timing.convergence()
            };
            member == me || (evidence.hears(member) && peers.get(member).is_some_and(is_later))
        };
        let is_admitted = |(session, _): &(&SessionId, SocketAddr)| {
            let since = self.candidates.get(*session);
            since.is_some_and(|since| self.is_majority(|member| is_heard_since(member, *since)))
        };
        for (session, address) in Vec::from_iter(new.into_iter().filter(is_admitted)) {
            let member = Member { address, since: now, listing: SeedListing::Never };
            self.members.insert(session.clone(), member);
        }
    }
}
