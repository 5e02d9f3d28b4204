//! Keeps exchanges from piling up: one unanswered SYN per peer, and one large answer to what a peer
//! has shown of its versions.
//!
//! Where peers or networks are slower than the rounds, stale SYNs queue and each draws the same
//! large delta again, until nothing else is carried.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::Xxh3Default;

use crate::rules::time::Time;

use super::declined::Declined;
use super::digest::DigestEntry;

pub(super) const MAX_SYN_TIMEOUT: Duration = Duration::from_secs(2);

/// A large answer needs this long to arrive, including its resent fragments.
const LARGE_ANSWER_TIMEOUT: Duration = Duration::from_millis(200);

/// Questions without an answer until somebody is told: some twenty seconds.
const IN_VAIN: u32 = 20;

const IDLE_PEER_TTL: Duration = Duration::from_secs(60);

/// A summary of the versions in a digest; heartbeats do not bear on what is answered.
pub(super) fn versions(shown: &[DigestEntry]) -> u64 {
    let mut hash = Xxh3Default::new();
    for DigestEntry { id, version } in shown {
        hash.update(id.node_id.as_bytes());
        hash.write_u64(id.generation_id);
        hash.write_u64(*version);
    }
    hash.finish()
}

/// The state of the exchanges with each peer.
pub(super) struct Exchanges {
    peers: BTreeMap<SocketAddr, Exchange>,
    least: Duration,
    swept: Time,
}

/// Whether to send a SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ask {
    Now,
    /// An earlier one may still be answered.
    NotNow,
    /// None has been answered for long. Said once, until there is an answer.
    InVain,
}

struct Exchange {
    asked: Option<Asked>,
    unanswered: u32,
    /// Twice the last round trip that was measured, and half as long again for every SYN that was not answered.
    patience: Duration,
    /// The last large answer: to which versions, and when.
    large: Option<(u64, Time)>,
    /// Sessions that its last digest told of and this node does not take in.
    declined: Arc<[Declined]>,
    used: Time,
}

#[derive(Clone, Copy)]
struct Asked {
    at: Time,
    /// An answer may be to an earlier one: its time measures nothing (Karn's rule).
    again: bool,
}

impl Exchanges {
    pub(super) const fn new(least: Duration) -> Self {
        Self { peers: BTreeMap::new(), least, swept: Time::ZERO }
    }

    /// Whether a SYN may be sent; it is, then. One that may not need not: what it was meant to push
    /// travels in answer to the reply that is on its way, or with the next round.
    pub(super) fn may_ask(&mut self, to: SocketAddr, now: Time) -> Ask {
        let exchange = self.with(to, now);
        let again = match exchange.asked {
            Some(asked) if now.since(asked.at) < exchange.patience => return Ask::NotNow,
            Some(_) => {
                exchange.patience = (exchange.patience * 3 / 2).min(MAX_SYN_TIMEOUT);
                exchange.unanswered = exchange.unanswered.saturating_add(1);
                true
            }
            None => false,
        };
        exchange.asked = Some(Asked { at: now, again });
        if exchange.unanswered == IN_VAIN && again { Ask::InVain } else { Ask::Now }
    }

    /// A peer that was silent is back: what was under way to it is lost.
    pub(super) fn forget(&mut self, peer: SocketAddr) {
        self.peers.remove(&peer);
    }

    /// The engine starts afresh: nobody answers to it yet.
    pub(super) fn clear(&mut self) {
        self.peers.clear();
    }

    /// A SYN-ACK came.
    pub(super) fn answered(&mut self, from: SocketAddr, now: Time) {
        let least = self.least;
        let exchange = self.with(from, now);
        exchange.unanswered = 0;
        if let Some(Asked { at, again: false }) = exchange.asked.take() {
            exchange.patience = (now.since(at) * 2).clamp(least, MAX_SYN_TIMEOUT.max(least));
        }
    }

    /// A digest came that tells of these, which this node does not take in.
    pub(super) fn decline(&mut self, from: SocketAddr, declined: Vec<Declined>, now: Time) {
        let exchange = self.with(from, now);
        if !(declined.is_empty() && exchange.declined.is_empty()) {
            exchange.declined = declined.into();
        }
    }

    /// Sessions to decline in a message to a peer.
    pub(super) fn declined(&self, to: SocketAddr) -> Arc<[Declined]> {
        self.peers.get(&to).map(|exchange| Arc::clone(&exchange.declined)).unwrap_or_default()
    }

    /// Whether a large answer to these versions may be sent; it is, then.
    pub(super) fn may_answer(&mut self, to: SocketAddr, versions: u64, now: Time) -> bool {
        if self.is_answered(to, versions, now) {
            return false;
        }
        self.with(to, now).large = Some((versions, now));
        true
    }

    /// Whether a large answer to these versions is still on its way.
    pub(super) fn is_answered(&self, to: SocketAddr, versions: u64, now: Time) -> bool {
        self.peers.get(&to).is_some_and(|exchange| {
            exchange.large.is_some_and(|(answered, at)| {
                answered == versions && now.since(at) < exchange.patience.max(LARGE_ANSWER_TIMEOUT)
            })
        })
    }

    fn with(&mut self, peer: SocketAddr, now: Time) -> &mut Exchange {
        if now.since(self.swept) > IDLE_PEER_TTL {
            self.swept = now;
            self.peers.retain(|_, exchange| now.since(exchange.used) <= IDLE_PEER_TTL);
        }
        let exchange = self.peers.entry(peer).or_insert(Exchange {
            asked: None,
            unanswered: 0,
            patience: self.least,
            large: None,
            declined: Arc::default(),
            used: now,
        });
        exchange.used = now;
        exchange
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::from_micros(1_000_000 + millis * 1000)
    }

    fn peer() -> SocketAddr {
        ([127, 0, 0, 1], 4000).into()
    }

    #[test]
    fn one_syn_is_under_way_until_it_is_answered_or_given_up() {
        let mut exchanges = Exchanges::new(Duration::from_millis(100));
        assert_eq!(exchanges.may_ask(peer(), at(0)), Ask::Now);
        assert_eq!(exchanges.may_ask(peer(), at(50)), Ask::NotNow);
        exchanges.answered(peer(), at(51));
        assert_eq!(exchanges.may_ask(peer(), at(52)), Ask::Now);
        assert_eq!(exchanges.may_ask(peer(), at(160)), Ask::Now);
    }

    #[test]
    fn a_slow_peer_is_asked_ever_more_rarely_until_a_round_trip_is_measured() {
        let mut exchanges = Exchanges::new(Duration::from_millis(25));
        let asked = (0..800).filter(|ms| exchanges.may_ask(peer(), at(*ms)) == Ask::Now).count();
        assert_eq!(asked, 7);
        exchanges.answered(peer(), at(800));
        assert_eq!(exchanges.may_ask(peer(), at(801)), Ask::Now);
        exchanges.answered(peer(), at(811));
        assert_eq!(exchanges.may_ask(peer(), at(812)), Ask::Now);
        assert_eq!(exchanges.may_ask(peer(), at(830)), Ask::NotNow);
        assert_eq!(exchanges.may_ask(peer(), at(840)), Ask::Now);
    }

    /// A network that drops long datagrams, say, and lets short ones pass.
    #[test]
    fn a_peer_that_never_answers_is_told_of_once() {
        let mut exchanges = Exchanges::new(Duration::from_millis(100));
        let mut told = || {
            (0..90_000)
                .filter(|ms| exchanges.may_ask(peer(), at(*ms)) == Ask::InVain)
                .collect::<Vec<_>>()
        };
        assert!(matches!(*told(), [at] if (15_000..40_000).contains(&at)), "{:?}", told());
    }

    #[test]
    fn a_peer_that_returns_is_asked_at_once() {
        let mut exchanges = Exchanges::new(Duration::from_millis(25));
        for ms in 0..5000 {
            exchanges.may_ask(peer(), at(ms));
        }
        assert_eq!(exchanges.may_ask(peer(), at(5001)), Ask::NotNow);
        exchanges.forget(peer());
        assert_eq!(exchanges.may_ask(peer(), at(5001)), Ask::Now);
    }

    #[test]
    fn the_same_versions_draw_one_large_answer_at_a_time() {
        let mut exchanges = Exchanges::new(Duration::from_millis(25));
        assert!(exchanges.may_answer(peer(), 7, at(0)));
        assert!(!exchanges.may_answer(peer(), 7, at(100)));
        assert!(exchanges.may_answer(peer(), 8, at(100)));
        assert!(!exchanges.is_answered(peer(), 7, at(101)));
        assert!(exchanges.may_answer(peer(), 8, at(301)));
    }
}
