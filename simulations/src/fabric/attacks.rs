//! What somebody on the network can do who holds no key: send again what was sent, and make things up.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use rand::RngExt;
use rand::seq::{IndexedMutRandom, IndexedRandom, IteratorRandom};

use super::{Fabric, Nanos, SimStream, host_of};

/// Addresses at which nobody is.
pub(crate) const NOWHERE: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 0);
/// One forgery of so many is a connection.
const DIALS: u32 = 20;

/// A datagram as it was sent.
struct Sent {
    at: Nanos,
    from: SocketAddr,
    to: SocketAddr,
    bytes: Vec<u8>,
}

/// What was sent lately.
#[derive(Default)]
pub(super) struct Recorder {
    /// For how long it is remembered.
    memory: Nanos,
    sent: VecDeque<Sent>,
}

impl Recorder {
    pub(super) fn note(&mut self, at: Nanos, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        if self.memory == 0 {
            return;
        }
        while self.sent.front().is_some_and(|first| first.at + self.memory < at) {
            self.sent.pop_front();
        }
        self.sent.push_back(Sent { at, from, to, bytes: bytes.to_vec() });
    }
}

/// What went to and came from senders that do not exist, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Nobody {
    pub(crate) sent: u64,
    pub(crate) answered: u64,
}

/// Whether nobody is at that address.
pub(super) const fn is_nowhere(host: Ipv4Addr) -> bool {
    let ([a, b, ..], [c, d, ..]) = (host.octets(), NOWHERE.octets());
    a == c && b == d
}

impl Fabric {
    /// Remembers for so long what is sent.
    pub(crate) fn record(&self, memory: Nanos) {
        self.lock().recorder.memory = memory;
    }

    /// Sends again what was sent within these times, to one host or to all.
    pub(crate) fn replay(&self, from: Nanos, until: Nanos, only: Option<Ipv4Addr>) {
        let mut state = self.lock();
        let now = state.now;
        let sent = std::mem::take(&mut state.recorder.sent);
        // Hosts take turns, so that what is sent is only nearly in order.
        for sent in sent.iter().filter(|sent| (from..until).contains(&sent.at)) {
            if only.is_none_or(|host| host == host_of(sent.to)) {
                state.deliver(now, sent.from, sent.to, &sent.bytes);
            }
        }
        state.recorder.sent = sent;
    }

    /// Sends something to a host that nobody with a key has sent, in somebody's name. A connection is returned as
    /// long as it stays open.
    pub(crate) fn forge(self: &Arc<Self>, host: Ipv4Addr) -> Option<SimStream> {
        let mut locked = self.lock();
        let state = &mut *locked;
        let rng = &mut state.rng;
        let bound: Vec<SocketAddr> = state.mailboxes.keys().copied().collect();
        let to = bound.iter().copied().find(|address| host_of(*address) == host)?;
        let nobody = Ipv4Addr::from_bits(NOWHERE.to_bits() | rng.random_range(0..0xffff));
        let nobody = SocketAddr::new(nobody.into(), rng.random_range(1024..=u16::MAX));
        let from = match rng.random_bool(0.5) {
            true => bound.choose(rng).copied()?,
            false => nobody,
        };
        let genuine = state.recorder.sent.iter().choose(rng).map(|sent| sent.bytes.clone());
        let bytes = forged(genuine.unwrap_or_default(), rng);
        if rng.random_ratio(1, DIALS) {
            let stays_open = rng.random();
            let stream = self.knock(state, host_of(nobody), to, bytes);
            // It takes the lock itself when it is dropped.
            drop(locked);
            return stream.filter(|_| stays_open);
        }
        if is_nowhere(host_of(from)) {
            state.nobody.sent += bytes.len() as u64;
        }
        state.deliver(state.now, from, to, &bytes);
        None
    }

    /// What was sent in the name of nobody, and what was answered.
    pub(crate) fn nobody(&self) -> Nobody {
        self.lock().nobody
    }
}

/// Something that is nearly a datagram of the cluster, or nothing like one. Never a genuine one: that could be the first
/// copy to arrive, of what a cut has swallowed.
fn forged(mut genuine: Vec<u8>, rng: &mut impl RngExt) -> Vec<u8> {
    let random = |most: usize, rng: &mut _| -> Vec<u8> {
        let length = RngExt::random_range(rng, 0..=most);
        (0..length).map(|_| RngExt::random(rng)).collect()
    };
    match rng.random_range(0..6) {
        0 => random(1400, rng),
        1 => {
            // As long as IP can carry, now and then.
            let most = if rng.random_bool(0.02) { 65_507 } else { 64 };
            genuine.push(rng.random());
            genuine.extend(random(most, rng));
            genuine.truncate(65_507);
            genuine
        }
        2 => {
            genuine.truncate(rng.random_range(0..genuine.len().max(1)));
            genuine
        }
        3 => {
            let head = rng.random_range(0..=genuine.len().min(80));
            genuine.truncate(head);
            genuine.resize(head + rng.random_range(0..1200), u8::MAX);
            genuine
        }
        _ => {
            if let Some(byte) = genuine.choose_mut(rng) {
                *byte ^= 1 << rng.random_range(0..8);
            }
            genuine
        }
    }
}
