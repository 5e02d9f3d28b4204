//! Relays datagram headers (Rule 2). If a session's datagrams do not arrive, or it has no link to this node, this node
//! asks its peers for that session's newest header. The answers also show which peer can relay messages to the session.
//!
//! Asking costs nothing in a healthy cluster, whereas gossiping all headers would cost every node a message for each
//! change. A node asks once per gossip interval: the session's known relay, or else [`PEERS_PER_ROUND`] peers in turn.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::SessionId;
use crate::limits;
use crate::machine::{Env, Machine};
use crate::members::Peer;
use crate::message::{Message, RelayedHeader};
use crate::time::Time;

/// How many peers are asked at a time about a session without a known relay.
const PEERS_PER_ROUND: usize = 3;
const SESSIONS_PER_REQUEST: usize = 64;
const MAX_RELEASED_CLAIMS: usize = limits::PER_NAME;

/// The position in the rotation of requests for datagram headers.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeaderRequests {
    asked_at: Time,
    last_peer: Option<SessionId>,
    /// The last session that was asked about. The next request continues after it, if not all fit into one message.
    last_session: Option<SessionId>,
}

impl Machine {
    /// Answers a peer that cannot reach `sessions` with their newest datagram headers, or the news that they are gone.
    pub(crate) fn on_header_request(&mut self, from: &SessionId, sessions: &[SessionId]) {
        let cutoff = self.env.now.at.back(self.env.config.timing.silence_floor);
        let known = |peer: &&Peer| {
            peer.header_version > 0 && peer.gone.is_none() && peer.last_datagram_at >= cutoff
        };
        let mut reports = Vec::new();
        for session in sessions.iter().take(SESSIONS_PER_REQUEST) {
            if let Some(end) = self.env.departure_report(session) {
                self.env.send(from, end);
                continue;
            }
            let Some(peer) = self.env.members.get(session).filter(known) else {
                continue;
            };
            let (watermark, mut released) = self.env.known.claims.releases(session);
            released.truncate(MAX_RELEASED_CLAIMS);
            reports.push(RelayedHeader {
                session: session.clone(),
                version: peer.header_version,
                state: peer.state,
                watermark,
                released,
                linked: peer.linked,
            });
        }
        if !reports.is_empty() {
            self.env.send(from, Message::RelayedHeaders { headers: reports });
        }
    }

    /// Applies the datagram headers that a peer has relayed. They do not count as signs of life.
    pub(crate) fn on_relayed_headers(&mut self, from: &SessionId, said: Vec<RelayedHeader>) {
        for mut said in said.into_iter().take(SESSIONS_PER_REQUEST) {
            let session = said.session;
            if self.env.members.get(&session).is_none() {
                continue;
            }
            let (now, state) = (self.env.now.at, (said.state, said.version));
            let changed =
                self.env.members.on_relayed_header(now, &session, state, from, said.linked);
            said.released.truncate(MAX_RELEASED_CLAIMS);
            self.on_releases(&session, said.watermark, &said.released);
            if changed {
                self.env.on_peer_state(&session);
            }
            if self.env.members.get(&session).is_some_and(Peer::is_live) {
                self.env.report_peer_up(&session);
            }
        }
    }
}

impl Env {
    pub(crate) fn tick_header_requests(&mut self) {
        let now = self.now.at;
        if now.since(self.evidence.header_requests.asked_at) < self.config.timing.gossip_interval {
            return;
        }
        self.evidence.header_requests.asked_at = now;
        let unreachable: Vec<&SessionId> = self.members.unreachable(now).collect();
        let unreachable = next_in_rotation(
            &unreachable,
            self.evidence.header_requests.last_session.as_ref(),
            SESSIONS_PER_REQUEST,
        );
        if unreachable.is_empty() {
            return;
        }
        let may_ask: Vec<&SessionId> =
            self.members.live().filter(|peer| self.is_linked(peer)).collect();
        let next = next_in_rotation(
            &may_ask,
            self.evidence.header_requests.last_peer.as_ref(),
            PEERS_PER_ROUND,
        );
        let mut asks: BTreeMap<SessionId, Vec<SessionId>> = BTreeMap::new();
        for session in &unreachable {
            let via = self.members.get(session).and_then(|peer| peer.relay.as_ref());
            // A relay that has stopped confirming the session has lost contact with it too.
            let via =
                via.filter(|(_, at)| now.since(*at) <= self.config.timing.unreachable_after());
            let asked: BTreeSet<&SessionId> = match via.filter(|(via, _)| may_ask.contains(&via)) {
                Some((via, _)) => BTreeSet::from([via]),
                None => next.iter().copied().filter(|peer| peer != session).collect(),
            };
            for peer in asked {
                asks.entry(peer.clone()).or_default().push((*session).clone());
            }
        }
        let about = unreachable.last().map(|session| (*session).clone());
        let last = next.last().map(|session| (*session).clone());
        (self.evidence.header_requests.last_session, self.evidence.header_requests.last_peer) =
            (about, last);
        for (to, sessions) in asks {
            self.send(&to, Message::AskHeaders { sessions });
        }
    }
    pub(crate) fn is_linked(&self, session: &SessionId) -> bool {
        self.members.get(session).is_some_and(|peer| peer.linked)
    }
}

/// Takes up to `limit` items of the sorted list `all`, starting after `last` and wrapping around.
fn next_in_rotation<'a>(
    all: &[&'a SessionId],
    last: Option<&SessionId>,
    limit: usize,
) -> Vec<&'a SessionId> {
    let start = all.partition_point(|session| last.is_some_and(|last| *session <= last));
    all.iter().cycle().skip(start).take(limit.min(all.len())).copied().collect()
}
