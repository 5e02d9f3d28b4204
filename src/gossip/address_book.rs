//! Addresses: which session was seen at each, whether that is verified, and which of them are probed.
//!
//! An address is *verified* for a session once a datagram of that session has come from there that
//! echoes a counter sent to that very address: whoever spoofs an address, or repeats from elsewhere
//! what somebody else has sent, never saw that counter. Before that, no more bytes go there than have
//! come from there, but for probes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use crate::rate::{Bucket, Rate};
use crate::rules::ids::SessionId;
use crate::rules::time::Time;

use super::pace::Pace;

/// A silent address that is not in the address book is kept this long, and probed if it was asked
/// for.
const ADDRESS_TTL: Duration = Duration::from_secs(60);

/// This is enough for the answer to a probe, even if one probe was lost.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// How many times a peer's share may be opened under its address. What is forged costs the peer
/// nothing of its share, and this node no more than that many ciphers.
const FORGERIES: u32 = 8;

const fn unauthenticated_rate(rate: Rate) -> Rate {
    Rate {
        count: rate.count.saturating_mul(FORGERIES),
        bytes: rate.bytes.saturating_mul(FORGERIES),
    }
}

/// All addresses that matter.
pub(super) struct AddressBook {
    all: BTreeMap<SocketAddr, KnownAddress>,
    own: BTreeSet<SocketAddr>,
    limit: usize,
    silent_after: Duration,
    pace: Pace,
    /// What a verified address may send.
    rate: Rate,
}

/// One address.
pub(super) struct KnownAddress {
    /// Whose datagrams came from there last; before the first one, who is said to be there.
    session: Option<SessionId>,
    verified: bool,
    /// When somebody had proved to be there, last.
    proven: Option<Time>,
    sent: Sent,
    /// Limits the datagrams from this source before decryption, because a source address can be forged.
    unauthenticated: Bucket,
    /// Authentic ones.
    bucket: Bucket,
    /// When the last datagram came from this address, or else since when the address is tracked.
    since: Time,
    was_seen: bool,
    /// Whether it is looked for while it is silent.
    target: bool,
    /// When that was done last.
    probed: Option<Time>,
    /// The time of the first probe since the last datagram from this address.
    sought: Option<Time>,
    /// Never given up.
    seed: bool,
    /// What was sent last was for whoever is there.
    open: bool,
}

/// The counters of the last datagrams sent to an address; 0 stands for none.
#[derive(Default)]
struct Sent {
    counters: [u64; 16],
    next: usize,
}

impl Sent {
    fn push(&mut self, counter: u64) {
        if let Some(place) = self.counters.get_mut(self.next) {
            *place = counter;
        }
        self.next = (self.next + 1) % self.counters.len();
    }

    fn contains(&self, counter: u64) -> bool {
        counter != 0 && self.counters.contains(&counter)
    }
}

impl AddressBook {
    pub(super) const fn new(limit: usize, silent_after: Duration, pace: Pace, rate: Rate) -> Self {
        Self { all: BTreeMap::new(), own: BTreeSet::new(), limit, silent_after, pace, rate }
    }

    /// Never to be probed.
    pub(super) fn add_own(&mut self, address: SocketAddr) {
        self.own.insert(address);
    }

    /// Probes an address for ever.
    pub(super) fn add_seed(&mut self, address: SocketAddr, now: Time) {
        if self.add(address, None, now)
            && let Some(place) = self.all.get_mut(&address)
        {
            place.seed = true;
        }
    }

    /// Starts probing an address at which `session` is reported. Returns false if the table is full.
    pub(super) fn add(
        &mut self,
        address: SocketAddr,
        session: Option<&SessionId>,
        now: Time,
    ) -> bool {
        if self.own.contains(&address) || !self.make_space(address, now) {
            return false;
        }
        let place = self.all.entry(address).or_insert_with(|| KnownAddress::new(self.rate, now));
        place.target = true;
        if place.session.is_none() {
            place.session = session.cloned();
        }
        true
    }

    /// Postpones the expiry of a silent address that is requested again.
    pub(super) fn renew(&mut self, address: SocketAddr, now: Time) {
        if let Some(place) = self.all.get_mut(&address).filter(|place| !place.was_seen) {
            place.since = place.since.max(now.back(ADDRESS_TTL / 2));
        }
    }

    /// Probes an address at the next opportunity.
    pub(super) fn hasten(&mut self, address: SocketAddr, now: Time) {
        if self.add(address, None, now)
            && let Some(place) = self.all.get_mut(&address)
        {
            place.probed = None;
            place.was_seen = false;
        }
    }

    /// How many are remembered.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// No longer probes an address, unless it is a seed.
    pub(super) fn leave_alone(&mut self, address: SocketAddr) {
        if let Some(place) = self.all.get_mut(&address).filter(|place| !place.seed) {
            place.target = false;
        }
    }

    /// Whether a session has proved to be there.
    pub(super) fn is_there(&self, address: SocketAddr, session: &SessionId) -> bool {
        let place = self.all.get(&address);
        place.is_some_and(|place| place.verified && place.session.as_ref() == Some(session))
    }

    /// Who has proved to be there, or is only said to be.
    pub(super) fn session_at(&self, address: SocketAddr) -> Option<(&SessionId, bool)> {
        let place = self.all.get(&address)?;
        Some((place.session.as_ref()?, place.verified))
    }

    /// Whether one more datagram that bears a verified address may be opened; none if it is none.
    pub(super) fn admit(&mut self, from: SocketAddr, bytes: usize, now: Time) -> Option<bool> {
        // A recorded datagram makes it another one's for a moment: that must not cost its share.
        let known = |place: &&mut KnownAddress| {
            place.verified || place.proven.is_some_and(|at| now.since(at) <= ADDRESS_TTL)
        };
        let place = self.all.get_mut(&from).filter(known)?;
        Some(place.unauthenticated.take(unauthenticated_rate(self.rate), bytes, now))
    }

    /// Whether an authentic datagram is within the share of the verified address it came from.
    pub(super) fn charge(&mut self, from: SocketAddr, bytes: usize, now: Time) -> bool {
        let place = self.all.get_mut(&from).filter(|place| place.verified);
        place.is_none_or(|place| place.bucket.take(self.rate, bytes, now))
    }

    /// Notes a counter that is about to go there; returns who is there, for the echo.
    pub(super) fn sending(
        &mut self,
        to: SocketAddr,
        counter: u64,
        now: Time,
    ) -> Option<&SessionId> {
        let place = self.all.get_mut(&to)?;
        place.sent.push(counter);
        // A process that has taken a dead one's place drops what echoes that one: every other datagram is for
        // whoever is there.
        let silent = place.is_silent(self.silent_after, now);
        place.open = silent && !place.open;
        place.session.as_ref().filter(|_| !place.open)
    }

    /// Whether nobody there has answered for some time. In a large cluster most peers are silent for some rounds, and
    /// answer the first probe.
    pub(super) fn is_missed(&self, address: SocketAddr, now: Time) -> bool {
        let sought = self.all.get(&address).and_then(|place| place.sought);
        sought.is_some_and(|since| now.since(since) > PROBE_TIMEOUT)
    }

    /// Records an authentic datagram of a session from this address, which echoes `echo`. Returns whether the session
    /// is verified to be there, or `None` if the table is full.
    pub(super) fn on_datagram(
        &mut self,
        from: SocketAddr,
        session: &SessionId,
        echo: Option<u64>,
        now: Time,
    ) -> Option<bool> {
        if !self.make_space(from, now) {
            return None;
        }
        let place = self.all.entry(from).or_insert_with(|| KnownAddress::new(self.rate, now));
        if place.session.as_ref() != Some(session) {
            place.session = Some(session.clone());
            place.verified = false;
        }
        place.since = now;
        place.sought = None;
        place.was_seen = true;
        place.verified |= echo.is_some_and(|counter| place.sent.contains(counter));
        if place.verified {
            place.proven = Some(now);
        }
        Some(place.verified)
    }

    /// Stops probing an address, because its session was seen at another one.
    pub(super) fn on_seen_elsewhere(&mut self, address: SocketAddr, now: Time) {
        if let Some(place) = self.all.get_mut(&address) {
            place.since = now;
            place.was_seen = true;
        }
    }

    /// A session is no more.
    pub(super) fn forget(&mut self, session: &SessionId) {
        for place in self.all.values_mut().filter(|p| p.session.as_ref() == Some(session)) {
            place.session = None;
            place.verified = false;
        }
    }

    /// Frees an entry for `address`, by dropping an address that never answered or is silent.
    fn make_space(&mut self, address: SocketAddr, now: Time) -> bool {
        if self.all.len() < self.limit || self.all.contains_key(&address) {
            return true;
        }
        let rank = |place: &KnownAddress| (place.verified, place.target, place.since);
        let dispensable = |place: &KnownAddress| {
            !place.seed && (!place.verified || now.since(place.since) > self.silent_after)
        };
        let least = self
            .all
            .iter()
            .filter(|(_, place)| {
                dispensable(place) && now.since(place.since) > Pace::MIN_PROBE_INTERVAL
            })
            .min_by_key(|(_, place)| rank(place))
            .map(|(address, _)| *address);
        least.is_some_and(|least| self.all.remove(&least).is_some())
    }

    /// Somebody silent has answered: who else was lost may be back too, and is looked for at once.
    pub(super) fn sweep(&mut self, now: Time) {
        let silent =
            self.all.values().filter(|place| place.is_sought(self.silent_after, now)).count();
        if self.pace.may_sweep(silent, now) {
            for place in self.all.values_mut() {
                place.probed = None;
            }
        }
    }

    /// Drops the addresses that have long been silent, except those in `remembered`.
    pub(super) fn tidy(&mut self, remembered: &BTreeSet<SocketAddr>, now: Time) {
        self.all.retain(|address, place| {
            place.seed || remembered.contains(address) || now.since(place.since) <= ADDRESS_TTL
        });
    }

    /// Whom to probe now, of those who are silent: see [`Pace`].
    pub(super) fn due(&mut self, now: Time) -> Vec<SocketAddr> {
        let silent: Vec<(SocketAddr, &mut KnownAddress)> = self
            .all
            .iter_mut()
            .filter(|(_, place)| place.is_sought(self.silent_after, now))
            .map(|(address, place)| (*address, place))
            .collect();
        let count = silent.len();
        let mut due: Vec<(Option<Time>, SocketAddr, &mut KnownAddress)> = silent
            .into_iter()
            .filter(|(_, place)| {
                let every = self.pace.every(now.since(place.since), count);
                place.probed.is_none_or(|probed| now.since(probed) >= every)
            })
            .map(|(address, place)| (place.probed, address, place))
            .collect();
        // Who has waited longest comes first, those that never had a turn before all.
        due.sort_unstable_by_key(|(probed, address, _)| (*probed, *address));
        let mut probe = Vec::new();
        for (probed, address, place) in due {
            if !self.pace.take(probed.is_none(), now) {
                break;
            }
            place.probed = Some(now);
            place.sought.get_or_insert(now);
            probe.push(address);
        }
        probe
    }
}

impl KnownAddress {
    fn new(rate: Rate, now: Time) -> Self {
        Self {
            session: None,
            verified: false,
            proven: None,
            sent: Sent::default(),
            unauthenticated: Bucket::full(unauthenticated_rate(rate), now),
            bucket: Bucket::full(rate, now),
            since: now,
            was_seen: false,
            target: false,
            probed: None,
            sought: None,
            seed: false,
            open: false,
        }
    }

    fn is_silent(&self, silent_after: Duration, now: Time) -> bool {
        now.since(self.since) > silent_after
    }

    /// Whether the address needs probing, because it has never answered or is silent.
    fn is_sought(&self, silent_after: Duration, now: Time) -> bool {
        self.target && (!self.was_seen || self.is_silent(silent_after, now))
    }
}
