//! What the engine knows of everybody else, turned into events.
//!
//! The engine's listeners say nothing of deletions, resets and forgotten nodes. So every poll
//! compares versions and reads the keys that are newer than the last one read, and everything again
//! when the engine's copy has gone back. Of a session's incarnations the newest speaks (Rule 1).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use chitchat::{Chitchat, ChitchatId, NodeState};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::rules::ids::{NodeId, SessionId};
use crate::rules::record::{Load, NodeRecord};
use crate::rules::time::Time;
use crate::rules::timing::Timing;

use super::digest::DigestEntry;
use super::pages::PageKey;
use super::reader::{Change, Reader};
use super::{GossipEvent, Table};

/// The key of the static record.
pub(super) const RECORD: &str = "node";
/// The key of the load.
pub(super) const LOAD: &str = "load";

/// The engine's id of a session's incarnation.
pub(super) fn engine_id(session: &SessionId, generation: u64, address: SocketAddr) -> ChitchatId {
    let text = format!("{}/{}", session.node, session.nonce.simple());
    ChitchatId::new(text, generation, address)
}

/// The session of an engine's id; none if this is not how sessions are written.
pub(super) fn session_of(id: &ChitchatId) -> Option<SessionId> {
    let (node, nonce) = id.node_id.rsplit_once('/')?;
    let session = SessionId::new(NodeId::new(node).ok()?, Uuid::try_parse(nonce).ok()?);
    // Only one spelling, or two ids would be one session.
    (session.nonce.simple().to_string() == nonce).then_some(session)
}

/// A record of the engine's text values.
pub(super) fn to_text<T: Serialize>(value: &T) -> String {
    // Plain data into memory has no way to fail.
    rmp_serde::to_vec_named(value)
        .map_or_else(|_| String::new(), |bytes| STANDARD_NO_PAD.encode(bytes))
}

fn from_text<T: DeserializeOwned>(text: &str) -> Option<T> {
    rmp_serde::from_slice(&STANDARD_NO_PAD.decode(text).ok()?).ok()
}

/// Everybody else, as told to the node so far.
pub(super) struct View {
    own: SessionId,
    sessions: BTreeMap<SessionId, Session>,
    /// Whose the engine's ids are, so as to parse each only once.
    owners: BTreeMap<ChitchatId, Option<SessionId>>,
    interval: Duration,
    /// For how long after a restart of the engine nobody is taken for forgotten.
    grace: Duration,
    /// How much longer than the engine this view remembers a session.
    longer: Duration,
    patient_until: Time,
}

/// What one poll found.
#[derive(Default)]
pub(super) struct Found {
    pub(super) events: Vec<GossipEvent>,
    /// Sessions whose heart beats, with the address they advertise.
    pub(super) alive: Vec<(SessionId, SocketAddr)>,
    /// Where to gossip, since not all that a session publishes is here.
    pub(super) incomplete: Vec<SocketAddr>,
}

struct Session {
    reading: ChitchatId,
    since: Time,
    heartbeat: u64,
    version: u64,
    collected: u64,
    pages: Reader,
    record: (u64, Option<NodeRecord>),
    load_version: u64,
    /// All that the incarnation had published at some moment since it was first seen is here.
    complete: bool,
    caught_up: bool,
    suspected: bool,
    undecided_since: Time,
    /// Since when the engine does not know it any more.
    missing: Option<Time>,
}

impl Session {
    fn new(id: &ChitchatId, now: Time) -> Self {
        Self {
            reading: id.clone(),
            since: now,
            heartbeat: 0,
            version: 0,
            collected: 0,
            pages: Reader::default(),
            record: (0, None),
            load_version: 0,
            complete: false,
            caught_up: false,
            suspected: false,
            undecided_since: now,
            missing: None,
        }
    }

    /// Switches to a newer incarnation. The old one's records stay valid until the new one is complete, so that a
    /// restart of gossip removes nothing.
    fn succeed(&mut self, id: &ChitchatId, now: Time) {
        self.pages.succeed();
        self.reading = id.clone();
        self.since = now;
        self.heartbeat = 0;
        self.version = 0;
        self.collected = 0;
        self.record.0 = 0;
        self.load_version = 0;
        self.complete = false;
    }

    fn read(&mut self, of: &SessionId, state: &NodeState, events: &mut Vec<GossipEvent>) {
        let heartbeat = u64::from(state.heartbeat());
        let went_back = state.max_version() < self.version
            || state.last_gc_version() != self.collected
            || heartbeat < self.heartbeat;
        if went_back {
            // Each key is still taken only if it is newer than what was read under it.
            self.version = 0;
        }
        if heartbeat > self.heartbeat {
            self.heartbeat = heartbeat;
            events.push(GossipEvent::Heartbeat { of: of.clone() });
        }
        self.collected = state.last_gc_version();
        if state.max_version() == self.version {
            return;
        }
        let mut newer: Vec<_> = state
            .key_values_including_deleted()
            .filter(|(_, value)| value.version > self.version && !value.is_deleted())
            .collect();
        // In the order in which their owner wrote them.
        newer.sort_unstable_by_key(|(_, value)| value.version);
        self.version = state.max_version();

        let mut changes: BTreeMap<Table, Vec<Change>> = BTreeMap::new();
        for (key, value) in newer {
            if let Some(key) = PageKey::parse(key) {
                let changes = changes.entry(key.table).or_default();
                self.pages.read(key, value.version, &value.value, changes);
            } else if key == RECORD && value.version > self.record.0 {
                self.record.0 = value.version;
                let record: Option<NodeRecord> = from_text(&value.value);
                if let Some(record) = record.filter(|new| self.record.1.as_ref() != Some(new)) {
                    self.record.1 = Some(record.clone());
                    let of = of.clone();
                    events.push(GossipEvent::Static { of, record: Box::new(record) });
                }
            } else if key == LOAD && value.version > self.load_version {
                self.load_version = value.version;
                if let Some(load) = from_text::<Load>(&value.value) {
                    let of = of.clone();
                    events.push(GossipEvent::Load { of, load });
                }
            }
        }
        report(of, changes, events);
    }

    /// All of the newest incarnation is here: what only earlier ones published is gone.
    fn completed(&mut self, of: &SessionId, events: &mut Vec<GossipEvent>) {
        self.complete = true;
        let mut changes: BTreeMap<Table, Vec<Change>> = BTreeMap::new();
        for (table, name) in self.pages.completed() {
            changes.entry(table).or_default().push((name, None));
        }
        report(of, changes, events);
        if !std::mem::replace(&mut self.caught_up, true) {
            events.push(GossipEvent::CaughtUp { of: of.clone() });
        }
    }
}

fn report(of: &SessionId, changes: BTreeMap<Table, Vec<Change>>, events: &mut Vec<GossipEvent>) {
    for (table, changes) in changes {
        if !changes.is_empty() {
            let of = of.clone();
            events.push(GossipEvent::Records { of, table, changes });
        }
    }
}

impl View {
    pub(super) fn new(own: SessionId, timing: &Timing) -> Self {
        let grace = timing.dead_node_grace;
        Self {
            own,
            sessions: BTreeMap::new(),
            owners: BTreeMap::new(),
            interval: timing.gossip_interval,
            grace,
            longer: grace.saturating_sub(timing.told_of_dead() * 2),
            patient_until: Time::ZERO,
        }
    }

    /// The engine starts with nothing: nobody is forgotten or suspected for that.
    pub(super) fn engine_restarted(&mut self, now: Time) {
        self.patient_until = now + self.grace;
        for session in self.sessions.values_mut() {
            session.undecided_since = now;
        }
    }

    /// How many sessions are known.
    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Compares with the engine.
    pub(super) fn poll(&mut self, chitchat: &Chitchat, now: Time) -> Found {
        let mut found = Found::default();
        let states = chitchat.node_states();
        if !self.owners.keys().eq(states.keys()) {
            self.owners.retain(|id, _| states.contains_key(id));
            for id in states.keys().filter(|id| !self.owners.contains_key(id)).collect::<Vec<_>>() {
                self.owners.insert(id.clone(), session_of(id));
            }
        }
        // A session's incarnations stand side by side, ordered by generation: the last one speaks.
        let mut newest: Vec<(&SessionId, &ChitchatId, &NodeState)> = Vec::new();
        for (owner, (id, state)) in self.owners.values().zip(states) {
            let Some(session) = owner.as_ref().filter(|session| **session != self.own) else {
                continue;
            };
            match newest.last_mut() {
                Some(last) if last.0 == session => *last = (session, id, state),
                _ => newest.push((session, id, state)),
            }
        }
        let live: BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();

        for &(of, id, state) in &newest {
            if !self.sessions.contains_key(of) {
                self.sessions.insert(of.clone(), Session::new(id, now));
            }
            let Some(session) = self.sessions.get_mut(of) else {
                continue;
            };
            session.missing = None;
            if session.reading < *id {
                session.succeed(id, now);
            } else if session.reading != *id {
                // An older incarnation, after this node's engine was restarted.
                continue;
            }
            let before = session.heartbeat;
            session.read(of, state, &mut found.events);
            if session.heartbeat > before {
                found.alive.push((of.clone(), id.gossip_advertise_addr));
            }
            let suspected = if live.contains(id) {
                session.undecided_since = now;
                false
            } else {
                session.suspected
                    || now.since(session.undecided_since) > self.interval * 8
                        && chitchat.dead_nodes().any(|dead| dead == id)
            };
            if std::mem::replace(&mut session.suspected, suspected) != suspected {
                found.events.push(GossipEvent::Suspicion { of: of.clone(), suspected });
            }
            if !session.complete && !suspected {
                found.incomplete.push(id.gossip_advertise_addr);
            }
        }

        // All of the newest are in it: who is not among them is forgotten, here some time after the engine has done so.
        if now >= self.patient_until && self.sessions.len() > newest.len() {
            let known: BTreeSet<&SessionId> = newest.iter().map(|(of, ..)| *of).collect();
            self.sessions.retain(|of, session| {
                let kept = known.contains(of)
                    || now.since(*session.missing.get_or_insert(now)) < self.longer;
                if !kept {
                    found.events.push(GossipEvent::Forgotten { of: of.clone() });
                }
                kept
            });
        }
        found
    }

    /// Reads the changes of sessions that an earlier poll has found.
    pub(super) fn read_records(
        &mut self,
        chitchat: &Chitchat,
        ids: &[&ChitchatId],
    ) -> Vec<GossipEvent> {
        let mut events = Vec::new();
        for id in ids {
            if let Some(Some(of)) = self.owners.get(id)
                && let Some(session) = self.sessions.get_mut(of).filter(|it| it.reading == **id)
                && let Some(state) = chitchat.node_state(id)
            {
                session.read(of, state, &mut events);
            }
        }
        events
    }

    /// A reply of `from` was taken in, and the view polled since: where the engine's copy has
    /// reached what the reply showed, it is complete. A session's own word counts at once, the
    /// others' once it has had the time for its own.
    pub(super) fn shown(
        &mut self,
        from: &SessionId,
        shown: &[DigestEntry],
        now: Time,
    ) -> Vec<GossipEvent> {
        let mut events = Vec::new();
        if self.sessions.values().all(|session| session.complete) {
            return events;
        }
        for DigestEntry { id, version } in shown {
            let Some(of) = session_of(id) else {
                continue;
            };
            let Some(session) = self.sessions.get_mut(&of) else {
                continue;
            };
            let counts = of == *from || now.since(session.since) > self.interval * 4;
            if !session.complete && counts && session.reading == *id && session.version >= *version
            {
                session.completed(&of, &mut events);
            }
        }
        events
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use std::collections::HashSet;

    use chitchat::{ChitchatConfig, FailureDetectorConfig};
    use tokio::sync::watch;

    use super::*;

    fn session(node: &str) -> SessionId {
        SessionId::new(NodeId::new(node).unwrap(), Uuid::from_u128(7))
    }

    fn address() -> SocketAddr {
        ([127, 0, 0, 1], 4000).into()
    }

    #[test]
    fn a_session_survives_its_engine_id_whatever_its_node_is_called() {
        for node in ["n1", "a/b", "/", "ü"] {
            let id = engine_id(&session(node), 5, address());
            assert_eq!(session_of(&id), Some(session(node)));
        }
    }

    #[test]
    fn only_one_spelling_of_a_session_is_read() {
        for text in [
            "n1",
            "n1/",
            "/00000000000000000000000000000007",
            "n1/00000000-0000-0000-0000-000000000007",
            "n1/0000000000000000000000000000000A",
        ] {
            assert_eq!(session_of(&ChitchatId::new(text, 1, address())), None);
        }
    }

    fn engine() -> Chitchat {
        let config = ChitchatConfig {
            chitchat_id: engine_id(&session("own"), 5, address()),
            cluster_id: "shop".into(),
            gossip_interval: Duration::from_millis(500),
            listen_addr: address(),
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: Duration::from_secs(60),
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        Chitchat::with_chitchat_id_and_seeds(config, watch::channel(HashSet::new()).1, Vec::new())
    }

    #[test]
    fn a_session_is_remembered_for_longer_than_the_engine_does() {
        let timing = Timing::default();
        let mut view = View::new(session("own"), &timing);
        let mut knows = engine();
        let dead = engine_id(&session("dead"), 5, address());
        knows.reset_node_state_if_update(&dead, std::iter::empty(), 1, 0);
        let start = Time::ZERO + timing.dead_node_grace;
        let mut forgotten = |engine: &Chitchat, now| {
            let events = view.poll(engine, now).events;
            events.iter().any(|event| matches!(event, GossipEvent::Forgotten { .. }))
        };
        assert!(!forgotten(&knows, start));
        let longer = timing.dead_node_grace - timing.told_of_dead() * 2;
        assert!(longer > Duration::from_secs(60));
        assert!(!forgotten(&engine(), start));
        assert!(!forgotten(&engine(), start + longer / 2));
        // It is back for a moment.
        assert!(!forgotten(&knows, start + longer / 2));
        assert!(!forgotten(&engine(), start + longer));
        assert!(!forgotten(&engine(), start + longer + longer / 2));
        assert!(forgotten(&engine(), start + longer * 2));
    }
}
