//! Time in the model. It passes for all nodes at once, until a machine reacts.

use std::fmt::{self, Debug, Write};
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::Xxh3;

use super::super::explorer::session;
use super::super::world::name;
use super::node::Node;
use super::{Cluster, NODES};
use crate::interface::Event;
use crate::mode::Mode;
use crate::time::Time;
use crate::timing::Timing;

/// g, and the grain of time.
const GRAIN: Duration = Duration::from_millis(500);
/// Of a drain.
pub(super) const BUDGET: Duration = Duration::from_secs(10);
/// Whatever was longer ago, or is further off, makes no difference any more.
const LONG: i128 = 60_000_000;

/// As short as the start-up checks allow.
pub(super) fn timing(mode: Mode) -> Timing {
    let floor = GRAIN * 8;
    let (fence_after, stop_grace) = match mode {
        Mode::Quorum => (GRAIN * 3, GRAIN * 2),
        _ => (floor, floor),
    };
    Timing {
        gossip_interval: GRAIN,
        silence_floor: floor,
        takeover_delay: GRAIN,
        fence_after,
        stop_grace,
        alone_after: floor + GRAIN * 2,
        solo_after: floor,
        boot_wait: floor,
        state_wait: floor,
        ..Timing::default()
    }
}

/// Hashes the `Debug` text of a value, with each point in time replaced by its distance from `now`.
pub(super) fn digest_at(now: Time, of: &impl Debug) -> u128 {
    struct Hashed {
        now: i128,
        hash: Xxh3,
        /// Whether the next text is a point in time.
        time: bool,
    }
    impl Write for Hashed {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            if self.time && text != "(" {
                let at: i128 = text.parse().map_err(|_| fmt::Error)?;
                self.time = false;
                self.hash.update(&(at - self.now).clamp(-LONG, LONG).to_le_bytes());
            } else {
                self.time |= text == "Time";
                self.hash.update(text.as_bytes());
            }
            Ok(())
        }
    }
    let now = i128::from(now.as_micros());
    let mut hashed = Hashed { now, hash: Xxh3::new(), time: false };
    write!(hashed, "{of:?}").unwrap();
    hashed.hash.digest128()
}

impl Cluster {
    /// The number of time steps that outlasts every timeout of a machine here.
    fn calm_after() -> u32 {
        let timing = timing(Mode::Available);
        let longest = timing.alone_after + timing.silence_floor * 2;
        u32::try_from(longest.as_millis() / GRAIN.as_millis()).unwrap()
    }

    pub(super) fn pass(&mut self) {
        let runs = |cluster: &Self| -> Vec<(bool, bool)> {
            let nodes = cluster.nodes.iter();
            nodes.map(|node| (node.copy.is_some(), node.is_stopping())).collect()
        };
        let before = runs(self);
        for _ in 0..Self::calm_after() {
            self.now = self.now + GRAIN;
            self.drop_late();
            self.round();
            if !self.in_flight.is_empty() || runs(self) != before {
                return;
            }
        }
        self.is_quiescent = !self.nodes.iter().any(Node::is_stopping);
    }

    /// Exchanges datagrams and gossip between all connected nodes, and ticks every machine.
    fn round(&mut self) {
        let now = self.now;
        let pairs = (0..NODES).flat_map(|to| (0..NODES).map(move |from| (from, to)));
        let pairs: Vec<(usize, usize)> =
            pairs.filter(|(from, to)| from != to && self.reach(*from, *to)).collect();
        let echoes: Vec<_> =
            pairs.iter().map(|(from, to)| self.nodes[*from].received[*to]).collect();
        for ((from, to), echoed) in pairs.into_iter().zip(echoes) {
            let heard = self.datagram(from, to, echoed);
            self.give(to, heard);
            if !self.nodes[from].is_fenced() {
                self.give(to, Event::Heartbeat { of: session(from) });
                self.gossip(from, to);
            }
        }
        for at in 0..NODES {
            for of in (0..NODES).filter(|of| *of != at) {
                let suspected = now.since(self.nodes[at].received[of]) > GRAIN * 4;
                if std::mem::replace(&mut self.nodes[at].suspects[of], suspected) != suspected {
                    self.give(at, Event::Suspicion { of: session(of), suspected });
                }
            }
            self.give(at, Event::Tick);
        }
    }

    /// Returns the arrival of a datagram that echoes the send time `echoed`.
    pub(super) fn datagram(&mut self, from: usize, to: usize, echoed: Time) -> Event {
        self.nodes[to].received[from] = self.now;
        let (state, version, watermark, released) = self.nodes[from].header.clone();
        let (from, echoed) = (session(from), Some(echoed));
        Event::Datagram { from, state, version, watermark, released, echoed_at: echoed }
    }

    /// Delivers everything new that `from` knows, also about third nodes.
    pub(super) fn gossip(&mut self, from: usize, to: usize) {
        for of in (0..NODES).filter(|of| *of != to) {
            let new = self.nodes[from].known[of].clone();
            let old = self.nodes[to].known[of].clone();
            if new.version <= old.version {
                continue;
            }
            self.nodes[to].known[of] = Arc::clone(&new);
            if new.load != old.load {
                self.give(to, Event::PeerLoad { of: session(of), load: new.load });
            }
            if let Some(spec) = new.spec.clone().filter(|spec| Some(spec) != old.spec.as_ref()) {
                self.give(to, Event::Specs { specs: vec![spec] });
            }
            if let Some(desired) = new.desired.clone().filter(|d| Some(d) != old.desired.as_ref()) {
                self.give(to, Event::DesiredStates { states: vec![desired] });
            }
            if new.claim != old.claim {
                let changes = vec![(name("a"), new.claim.clone())];
                self.give(to, Event::Claims { of: session(of), changes });
            }
        }
    }
}
