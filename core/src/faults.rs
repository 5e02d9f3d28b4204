//! Names the fault in the network between this node and a peer, from evidence alone (Rule 48).
//!
//! A crash, a start or a partition also shows the symptom of a fault for a moment. So a fault is *confirmed* only once
//! its symptom has lasted, while the peer kept showing that it lives. Nothing but reports depends on this module.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ids::SessionId;
use crate::time::Time;
use crate::timing::Timing;

/// Each known peer delays the probes of the others by at most this time, at the lowest rate that is allowed.
const PROBE_DELAY_PER_PEER: Duration = Duration::from_millis(100);
/// A longer gap between two observations means that this process was stalled, and proves nothing.
const MAX_OBSERVATION_GAP: Duration = Duration::from_secs(2);

/// How far TCP to a peer works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkState {
    #[default]
    Down,
    /// A handshake has stalled at its large packets, and smaller ones are being tried.
    Shrinking,
    /// Handshakes begin, and stall even with the smallest limit.
    LosesLargePackets,
    Up,
    /// Segments of so many bytes arrive, and full-sized ones repeatedly do not.
    Limited(u16),
}

/// The current observations of one peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Evidence {
    pub link: LinkState,
    pub has_lost_link: bool,
    /// The age of the peer's last datagram.
    pub since_datagram: Option<Duration>,
    /// For how long the peer has kept sending datagrams without echoing this node's.
    pub unechoed_for: Duration,
    /// The age of the peer's last heartbeat, by any path.
    pub since_heartbeat: Option<Duration>,
    /// This node or the peer is overloaded.
    pub is_slow: bool,
}

/// A fault in the network between this node and a peer that lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// TCP works, and no datagram arrives.
    UdpBlocked,
    /// TCP works and datagrams arrive, but the peer receives none.
    UdpOneWay,
    /// Datagrams arrive, but the peer receives none, and TCP fails.
    OneWay,
    /// Datagrams pass both ways, and TCP fails.
    TcpBlocked,
    /// Only other nodes bring the peer's heartbeats.
    Indirect,
    /// Large packets are lost, and no link comes up.
    LargePacketsLost,
    /// Large packets are lost, and the link works with segments of so many bytes.
    SmallPacketsOnly(u16),
}

impl Evidence {
    /// The fault that this looks like at the moment. A healthy peer sends and echoes at least once in `quiet`.
    fn symptom(&self, quiet: Duration) -> Option<Fault> {
        let is_recent = |age: Option<Duration>| age.is_some_and(|age| age <= quiet);
        let (receives, is_echoed) = (is_recent(self.since_datagram), self.unechoed_for <= quiet);
        match self.link {
            LinkState::Shrinking => None,
            LinkState::LosesLargePackets => Some(Fault::LargePacketsLost),
            LinkState::Down if !receives => {
                is_recent(self.since_heartbeat).then_some(Fault::Indirect)
            }
            LinkState::Down if is_echoed => Some(Fault::TcpBlocked),
            LinkState::Down => Some(Fault::OneWay),
            _ if !receives => Some(Fault::UdpBlocked),
            _ if !is_echoed => Some(Fault::UdpOneWay),
            LinkState::Limited(segment) => Some(Fault::SmallPacketsOnly(segment)),
            LinkState::Up => None,
        }
    }

    /// Whether a symptom that has `lasted` so long is a fault.
    fn confirms(&self, fault: Fault, lasted: Duration, timing: &Timing) -> bool {
        let full = timing.silence_floor * if self.is_slow { 2 } else { 1 };
        // A silent link closes after half of the failure timeout, which has then passed already.
        let without_link = if self.has_lost_link { full / 2 } else { full };
        // A peer that has died has no link either, so only the time up to its last sign of life counts.
        let until = |age: Option<Duration>| lasted.saturating_sub(age.unwrap_or(lasted));
        match fault {
            Fault::UdpBlocked => lasted >= full,
            Fault::UdpOneWay => until(self.since_datagram) >= full,
            Fault::OneWay | Fault::TcpBlocked => until(self.since_datagram) >= without_link,
            Fault::Indirect => until(self.since_heartbeat) >= full,
            Fault::LargePacketsLost => lasted >= full / 2,
            Fault::SmallPacketsOnly(_) => true,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Symptom {
    fault: Fault,
    lasted: Duration,
    is_confirmed: bool,
}

/// The symptoms of all peers.
#[derive(Debug, Default)]
pub struct Faults {
    symptoms: BTreeMap<SessionId, Symptom>,
    observed_at: Time,
}

impl Faults {
    /// Takes the evidence of all peers that may live, about once a second. Returns the newly confirmed faults.
    pub fn observe(
        &mut self,
        now: Time,
        timing: &Timing,
        peers: BTreeMap<SessionId, Evidence>,
    ) -> Vec<(SessionId, Fault)> {
        let count = u32::try_from(peers.len()).unwrap_or(u32::MAX);
        let quiet = timing.unreachable_after() + PROBE_DELAY_PER_PEER * count;
        let gap = now.since(std::mem::replace(&mut self.observed_at, now)).min(MAX_OBSERVATION_GAP);
        let (before, mut confirmed) = (std::mem::take(&mut self.symptoms), Vec::new());
        for (session, evidence) in peers {
            let Some(fault) = evidence.symptom(quiet) else { continue };
            let mut symptom = match before.get(&session).filter(|it| it.fault == fault) {
                Some(same) => Symptom { lasted: same.lasted + gap, ..*same },
                None => Symptom { fault, lasted: Duration::ZERO, is_confirmed: false },
            };
            if !symptom.is_confirmed && evidence.confirms(fault, symptom.lasted, timing) {
                symptom.is_confirmed = true;
                confirmed.push((session.clone(), fault));
            }
            self.symptoms.insert(session, symptom);
        }
        confirmed
    }

    /// The confirmed faults, each with its peers.
    pub fn confirmed(&self) -> BTreeMap<Fault, Vec<&SessionId>> {
        let mut faults = BTreeMap::<_, Vec<_>>::new();
        for (session, symptom) in self.symptoms.iter().filter(|(_, it)| it.is_confirmed) {
            faults.entry(symptom.fault).or_default().push(session);
        }
        faults
    }

    /// The peers that owe an echo. In a large cluster only a probe tells a fault from one lost datagram.
    pub fn peers_to_probe(&self) -> impl Iterator<Item = &SessionId> {
        let owes_echo = |it: &Symptom| matches!(it.fault, Fault::UdpOneWay | Fault::OneWay);
        self.symptoms.iter().filter(move |(_, it)| owes_echo(it)).map(|(session, _)| session)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use uuid::Uuid;

    use super::LinkState::{Down, Limited, LosesLargePackets, Shrinking, Up};
    use super::*;
    use crate::ids::NodeId;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn healthy() -> Evidence {
        let now = Some(Duration::ZERO);
        Evidence { link: Up, since_datagram: now, since_heartbeat: now, ..Evidence::default() }
    }

    /// Observes one peer for a minute, beside healthy `others`. Returns each confirmed fault with its second.
    fn watch(others: u128, at: impl Fn(u64) -> Evidence) -> Vec<(u64, Fault)> {
        let session = |nonce| SessionId::new(NodeId::new("n").unwrap(), Uuid::from_u128(nonce));
        let (mut faults, mut found) = (Faults::default(), Vec::new());
        for second in 0..60 {
            let others = (1..=others).map(|nonce| (session(nonce), healthy()));
            let peers = others.chain([(session(0), at(second))]).collect();
            let new = faults.observe(Time::ZERO + seconds(second), &Timing::default(), peers);
            found.extend(new.into_iter().map(|(_, fault)| (second, fault)));
        }
        found
    }

    #[test]
    fn each_fault_is_named_once() {
        let (mute, deaf) = (
            Evidence { since_datagram: None, ..healthy() },
            Evidence { unechoed_for: seconds(5), ..healthy() },
        );
        for (evidence, expected) in [
            (healthy(), None),
            (Evidence { link: Shrinking, ..healthy() }, None),
            (mute, Some((10, Fault::UdpBlocked))),
            (Evidence { is_slow: true, ..mute }, Some((20, Fault::UdpBlocked))),
            (deaf, Some((10, Fault::UdpOneWay))),
            (Evidence { link: Down, ..deaf }, Some((10, Fault::OneWay))),
            (Evidence { link: Down, ..healthy() }, Some((10, Fault::TcpBlocked))),
            (
                Evidence { link: Down, has_lost_link: true, ..healthy() },
                Some((5, Fault::TcpBlocked)),
            ),
            (Evidence { link: Down, ..mute }, Some((10, Fault::Indirect))),
            (Evidence { link: LosesLargePackets, ..healthy() }, Some((5, Fault::LargePacketsLost))),
            (Evidence { link: Limited(536), ..healthy() }, Some((0, Fault::SmallPacketsOnly(536)))),
        ] {
            assert_eq!(watch(2, |_| evidence), Vec::from_iter(expected), "{evidence:?}");
        }
    }

    #[test]
    fn a_crash_or_a_partition_is_not_blamed_on_one_protocol() {
        // A crash closes the link at once. A silent link lasts for 5 s, or for 10 s on an overloaded node.
        for (others, link_lasts) in [(2, 0), (200, 0), (2, 5), (200, 5), (2, 10)] {
            let silent = |second| Evidence {
                link: if second < link_lasts { Up } else { Down },
                has_lost_link: second >= link_lasts,
                since_datagram: Some(seconds(second)),
                since_heartbeat: Some(seconds(second.saturating_sub(3))),
                is_slow: link_lasts > 5,
                ..healthy()
            };
            assert_eq!(watch(others, silent), [], "{others} peers, {link_lasts} s");
        }
    }

    #[test]
    fn a_symptom_that_comes_and_goes_is_no_fault() {
        let link = |second| if second % 5 == 0 { Up } else { Down };
        let flapping = |second| Evidence { link: link(second), has_lost_link: true, ..healthy() };
        assert_eq!(watch(2, flapping), []);
    }
}
