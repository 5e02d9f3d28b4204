//! Relays datagram headers (Rule 2). If a session's datagrams do not arrive, or it has no link to this node, this node
//! asks its peers for that session's newest header. The answers also show which peer can relay messages to the session.
//!
//! Asking costs nothing in a healthy cluster, whereas gossiping all headers would cost every node a message for each
//! change. A node asks once per gossip interval: the session's known relay, or else [`ASKED`] peers in turn.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::SessionId;
use crate::limits;
use crate::machine::{Env, Machine};
use crate::members::Peer;
use crate::message::{Message, Said};
use crate::time::Time;

/// How many peers are asked at a time about a session without a known relay.
const ASKED: usize = 3;
/// The most sessions in one request or answer.
const MAX_SESSIONS: usize = 64;
/// The most released claim numbers that an answer lists for one session.
const MAX_RELEASED: usize = limits::OF_ONE;

/// The position in the rotation of requests for headers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inquiry {
    asked: Time,
    last: Option<SessionId>,
    /// The last session that was asked about. The next request continues after it, if not all fit into one message.
    about: Option<SessionId>,
}

impl Machine {
    /// Answers a peer that cannot reach `sessions` with their newest headers, or with the news that they are gone.
    pub(crate) fn on_unheard(&mut self, from: &SessionId, sessions: &[SessionId]) {
        let lately = self.env.now.at.back(self.env.config.timing.silence_floor);
        let known = |peer: &&Peer| peer.version > 0 && peer.gone.is_none() && peer.said >= lately;
        let mut said = Vec::new();
        for session in sessions.iter().take(MAX_SESSIONS) {
            if let Some(end) = self.env.end_of(session) {
                self.env.send(from, end);
                continue;
            }
            let Some(peer) = self.env.members.get(session).filter(known) else {
                continue;
            };
            let (watermark, mut released) = self.env.known.claims.released(session);
            released.truncate(MAX_RELEASED);
            said.push(Said {
                session: session.clone(),
                version: peer.version,
                state: peer.state,
                watermark,
                released,
                linked: peer.linked,
            });
        }
        if !said.is_empty() {
            self.env.send(from, Message::Hearsay { said });
        }
    }

    /// Applies the headers that a peer has relayed. A relayed header is not a sign of life.
    pub(crate) fn on_hearsay(&mut self, from: &SessionId, said: Vec<Said>) {
        for mut said in said.into_iter().take(MAX_SESSIONS) {
            let session = said.session;
            if self.env.members.get(&session).is_none() {
                continue;
            }
            let (now, state) = (self.env.now.at, (said.state, said.version));
            let changed = self.env.members.hearsay(now, &session, state, from, said.linked);
            said.released.truncate(MAX_RELEASED);
            self.released(&session, said.watermark, &said.released);
            if changed {
                self.env.on_state(&session);
            }
            if self.env.members.get(&session).is_some_and(Peer::is_live) {
                self.env.announce(&session);
            }
        }
    }
}

impl Env {
    /// Asks peers for the headers of the unreachable sessions, once per gossip interval.
    pub(crate) fn tick_inquiry(&mut self) {
        let now = self.now.at;
        if now.since(self.evidence.inquiry.asked) < self.config.timing.gossip_interval {
            return;
        }
        self.evidence.inquiry.asked = now;
        let unheard: Vec<&SessionId> = self.members.unheard(now).collect();
        let unheard = turn(&unheard, self.evidence.inquiry.about.as_ref(), MAX_SESSIONS);
        if unheard.is_empty() {
            return;
        }
        let may_ask: Vec<&SessionId> =
            self.members.live().filter(|peer| self.is_linked(peer)).collect();
        let next = turn(&may_ask, self.evidence.inquiry.last.as_ref(), ASKED);
        let mut asks: BTreeMap<SessionId, Vec<SessionId>> = BTreeMap::new();
        for session in &unheard {
            let via = self.members.get(session).and_then(|peer| peer.via.as_ref());
            // A relay that has stopped confirming the session has lost contact with it too.
            let via = via.filter(|(_, at)| now.since(*at) <= self.config.timing.unheard_after());
            let asked: BTreeSet<&SessionId> = match via.filter(|(via, _)| may_ask.contains(&via)) {
                Some((via, _)) => BTreeSet::from([via]),
                None => next.iter().copied().filter(|peer| peer != session).collect(),
            };
            for peer in asked {
                asks.entry(peer.clone()).or_default().push((*session).clone());
            }
        }
        let about = unheard.last().map(|session| (*session).clone());
        let last = next.last().map(|session| (*session).clone());
        (self.evidence.inquiry.about, self.evidence.inquiry.last) = (about, last);
        for (to, sessions) in asks {
            self.send(&to, Message::Unheard { sessions });
        }
    }
    pub(crate) fn is_linked(&self, session: &SessionId) -> bool {
        self.members.get(session).is_some_and(|peer| peer.linked)
    }
}

/// Takes up to `limit` items of the sorted list `all`, starting after `last` and wrapping around.
fn turn<'a>(all: &[&'a SessionId], last: Option<&SessionId>, most: usize) -> Vec<&'a SessionId> {
    let start = all.partition_point(|session| last.is_some_and(|last| *session <= last));
    all.iter().cycle().skip(start).take(most.min(all.len())).copied().collect()
}
