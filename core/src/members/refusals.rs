//! Decides whether a refused connection proves a death, if no refusal of a datagram confirms it (Rule 5).
//!
//! Networks filter ICMP, and Linux limits its rate. So this node probes a peer that refuses connections: a live process
//! answers, also behind a firewall that rejects TCP.

use std::time::Duration;

use super::{Members, Peer};
use crate::ids::SessionId;
use crate::time::Time;

const PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// If 20 % of datagrams are lost in each direction, all these probes of a live peer fail in one of 10^10 cases.
const PROBES: u32 = 24;
/// Until this many probes were sent, a datagram that echoes none of them may be a dead process's last one.
const PROBES_IN_DOUBT: u32 = PROBES / 4;
/// Limits the estimate of a round trip. No handshake succeeds on a slower network.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(2);

/// The evidence from refused connections to a peer, since its last link came up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    None,
    Probing {
        since: Time,
        sent: u32,
    },
    /// The peer has answered no probe.
    Unanswered,
    /// The peer was alive after a refusal. So a firewall refuses, and further refusals prove nothing.
    Disproved,
}

/// The result of one round of probes.
#[derive(Debug, Default)]
pub struct ProbeRound {
    pub to_probe: Vec<SessionId>,
    /// The peers whose last probe has just timed out.
    pub unanswered: Vec<SessionId>,
}

impl Members {
    /// Begins to probe a peer whose address has refused a connection, or belongs to another process.
    pub fn on_dial_refused(&mut self, now: Time, session: &SessionId) {
        let Some(peer) = self.peers.get_mut(session) else { return };
        // A longer silence may be a partition, in which the address was given to another host (Rule 6).
        let was_just_alive = now.since(peer.last_seen) < self.timing.silence_floor / 2;
        let was_met = peer.was_met() || peer.link_broke_at.is_some();
        if self.detect_death && was_met && was_just_alive && peer.refusal == Refusal::None {
            peer.refusal = Refusal::Probing { since: now, sent: 0 };
            self.next_probes_at.get_or_insert(now + PROBE_INTERVAL);
        }
    }

    /// When [`Self::probe_refusing`] is next due.
    pub const fn next_probes_at(&self) -> Option<Time> {
        self.next_probes_at
    }

    /// Returns the probes that are due. Rounds are counted instead of time, so a stall of this node is only one round.
    pub fn probe_refusing(&mut self, now: Time) -> ProbeRound {
        let mut round = ProbeRound::default();
        if self.next_probes_at.take_if(|at| *at <= now).is_none() {
            return round;
        }
        for (session, peer) in &mut self.peers {
            let needed = peer.probes_needed(self.lag);
            let is_gone = peer.is_surely_gone();
            let Refusal::Probing { sent, .. } = &mut peer.refusal else { continue };
            if is_gone {
                // If a late datagram voids that verdict, the next refusal begins again.
                peer.refusal = Refusal::None;
            } else if *sent < needed {
                *sent += 1;
                round.to_probe.push(session.clone());
                self.next_probes_at = Some(now + PROBE_INTERVAL);
            } else {
                peer.refusal = Refusal::Unanswered;
                round.unanswered.push(session.clone());
            }
        }
        round
    }

    /// Returns the peers that fell silent just after this node met them, each once per gossip interval. Such a peer may
    /// have died before its address was known, so that no link is dialled and nothing refuses.
    pub fn newcomers_to_dial(&mut self, now: Time) -> Vec<SessionId> {
        let Self { peers, timing, detect_death, .. } = self;
        let is_due = |peer: &Peer| {
            let is_new = peer.last_echoed_at.is_some()
                && now.since(peer.echoing_since) < timing.silence_floor / 2
                && (peer.record.is_none() || peer.link_broke_at.is_none());
            let is_quiet =
                now.since(peer.datagram_at.max(peer.dialled_at)) >= timing.gossip_interval;
            is_new && is_quiet && !peer.linked && peer.refusal == Refusal::None
        };
        let mut due = Vec::new();
        for (session, peer) in peers {
            if *detect_death && peer.gone.is_none() && is_due(peer) {
                peer.dialled_at = now;
                due.push(session.clone());
            }
        }
        due
    }
}

impl Peer {
    /// The probes continue for as long as an answer can be under way, so that the first [`PROBES`] all count.
    fn probes_needed(&self, lag: Duration) -> u32 {
        let in_transit = (self.round_trip + lag).as_millis() / PROBE_INTERVAL.as_millis();
        let probes = if self.is_overloaded { PROBES * 2 } else { PROBES };
        probes.saturating_add(u32::try_from(in_transit).unwrap_or(u32::MAX))
    }

    /// Weighs a datagram against a refusal, and measures the round trip. Call before `last_echoed_at` is updated.
    pub(super) fn weigh_datagram(&mut self, now: Time, echoed: Option<Time>) {
        if let Some(sent) = echoed {
            // A peer may hold an echo until its next round of gossip, so the estimate falls at once and rises slowly.
            let most = match self.last_echoed_at {
                Some(_) => self.round_trip * 5 / 4 + Duration::from_millis(5),
                None => MAX_ROUND_TRIP,
            };
            self.round_trip = now.since(sent).min(most).min(MAX_ROUND_TRIP);
        }
        let is_alive = match self.refusal {
            Refusal::Probing { since, sent } => echoed > Some(since) || sent > PROBES_IN_DOUBT,
            Refusal::Unanswered => true,
            Refusal::None | Refusal::Disproved => false,
        };
        if is_alive {
            self.refusal = Refusal::Disproved;
        }
    }
}
