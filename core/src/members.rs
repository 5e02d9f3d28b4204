//! Membership: which peers are alive, by which evidence, and when a silent peer counts as gone (Rules 2 to 7).
//!
//! A peer *echoes* this node by quoting one of its datagrams in a reply, which proves that both directions work. The
//! silence of peers counts only while some peer echoes this node, or after this node has been alone for a timeout.
//! Start at `Members::on_datagram` and `Members::tick`.

mod peer;
mod refusals;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::peer::Peer;
pub use self::refusals::ProbeRound;
use self::refusals::Refusal;
use super::ids::{NodeId, SessionId};
use super::interface::Gone;
use super::mode::Mode;
use super::record::NodeState;
use super::time::Time;
use super::timing::Timing;
use super::votes::Echoes;
use crate::planted::{Bug, planted};

/// All known sessions except this node's own.
#[derive(Clone, Debug)]
pub struct Members {
    me: SessionId,
    timing: Timing,
    /// Whether a refused connection may prove a peer dead, without the failure timeout (Rule 5).
    detect_death: bool,
    /// The other node, if the member list on disk shows that the cluster only ever had two (Rule 7).
    only_other_node: Option<NodeId>,
    peers: BTreeMap<SessionId, Peer>,
    /// The sessions, known only from peers' reports, that were dropped from `peers` to keep it within its size limits.
    evicted: Vec<SessionId>,
    /// When this node sent the newest datagram that any peer has acknowledged.
    last_echoed_at: Option<Time>,
    /// Since when peers have acknowledged this node's datagrams without interruption.
    connected_since: Time,
    /// A peer was forgotten without a goodbye, possibly before a restart, and no datagram was acknowledged since.
    has_lost_peer: bool,
    /// The last time at which this node had no peer from which to expect acknowledgements.
    no_peers_until: Time,
    /// Since when no peer has acknowledged this node's datagrams.
    alone_since: Time,
    brake_until: Option<Time>,
    last_tick_at: Time,
    /// When this process last woke from a stall. Cleared when a peer acknowledges a datagram sent after that time.
    stall_ended_at: Option<Time>,
    /// No step starts before this time, so that gossip can deliver what peers published while this process stalled.
    catch_up_until: Time,
    /// When to probe the peers that refuse connections, if there are any.
    next_probes_at: Option<Time>,
    lag: Duration,
}

#[derive(Debug, Default)]
pub struct TickOutcome {
    pub newly_silent: Vec<SessionId>,
    /// Set if so many peers have just fallen silent that takeovers pause until this time.
    pub brake_until: Option<Time>,
}

impl Members {
    pub(crate) const MAX: usize = 4096;
    /// The most sessions that are known only from other nodes' reports.
    pub(super) const MAX_SECOND_HAND: usize = Self::MAX / 2;

    /// Starts without peers. `persisted` is the member list from the data directory.
    pub fn new(
        now: Time,
        me: SessionId,
        timing: Timing,
        detect_death: bool,
        persisted: &[SessionId],
    ) -> Self {
        let mut others: Vec<&NodeId> =
            persisted.iter().map(|s| &s.node).filter(|node| **node != me.node).collect();
        others.dedup();
        let pair = match others.as_slice() {
            [other] => Some((*other).clone()),
            _ => None,
        };
        Self {
            me,
            timing,
            detect_death,
            only_other_node: pair,
            peers: BTreeMap::new(),
            evicted: Vec::new(),
            last_echoed_at: None,
            connected_since: now,
            has_lost_peer: !others.is_empty(),
            no_peers_until: now,
            alone_since: now,
            brake_until: None,
            last_tick_at: now,
            stall_ended_at: None,
            catch_up_until: Time::ZERO,
            next_probes_at: None,
            lag: Duration::ZERO,
        }
    }

    /// How late this node handles its events while it is overloaded. The timeouts for a peer's silence are extended by
    /// this much (Rule 37).
    pub const fn lag(&self) -> Duration {
        self.lag
    }

    /// Whether this node or the peer is overloaded, which would explain late answers.
    pub fn is_slow(&self, peer: &SessionId) -> bool {
        let is_slow = |peer: &Peer| peer.is_overloaded || !self.lag.is_zero();
        self.peers.get(peer).is_some_and(|peer| peer.gone.is_none() && is_slow(peer))
    }

    /// The extra time that a peer gets for an answer. Repeating a request would only add to an overload.
    pub fn extra_timeout(&self, peer: &SessionId) -> Duration {
        let is_linked = self.peers.get(peer).is_some_and(|peer| peer.linked);
        if is_linked && self.is_slow(peer) { self.timing.silence_floor } else { self.lag }
    }

    pub fn set_lag(&mut self, lag: Duration) {
        self.lag = lag.min(self.timing.silence_floor);
    }

    pub fn get(&self, session: &SessionId) -> Option<&Peer> {
        self.peers.get(session)
    }

    /// Returns a session's entry, and creates it if needed. Returns `None` for this node's own session, or if the table
    /// is full. Its size is limited because peers can report sessions that never existed.
    pub fn entry(&mut self, session: &SessionId, now: Time) -> Option<&mut Peer> {
        if *session == self.me {
            return None;
        }
        if !self.peers.contains_key(session) {
            let second_hand = || self.peers.values().filter(|peer| peer.is_second_hand()).count();
            if self.peers.len() >= Self::MAX || second_hand() >= Self::MAX_SECOND_HAND {
                return None;
            }
            if session.node != self.me.node && self.only_other_node.as_ref() != Some(&session.node)
            {
                self.only_other_node = None;
            }
        }
        Some(self.peers.entry(session.clone()).or_insert_with(|| Peer::new(now)))
    }

    /// Like [`Self::entry`], for a session that this node has seen itself. If the table is full, evicts the oldest
    /// session that is only known from peers' reports.
    fn entry_first_hand(&mut self, session: &SessionId, now: Time) -> Option<&mut Peer> {
        if *session != self.me && !self.peers.contains_key(session) {
            let second_hand = self.peers.iter().filter(|(_, peer)| peer.is_second_hand());
            let full = self.peers.len() >= Self::MAX
                || second_hand.clone().count() >= Self::MAX_SECOND_HAND;
            let oldest = second_hand.min_by_key(|(_, peer)| peer.datagram_at);
            if let Some(oldest) = oldest.map(|(session, _)| session.clone()).filter(|_| full) {
                self.peers.remove(&oldest);
                self.evicted.push(oldest);
            }
        }
        self.entry(session, now)
    }

    pub fn entry_from_gossip(&mut self, session: &SessionId, now: Time) -> Option<&mut Peer> {
        let peer = self.entry_first_hand(session, now)?;
        peer.in_gossip = true;
        Some(peer)
    }

    /// Returns the sessions that were evicted since the last call. Their claims no longer count.
    pub fn take_evicted(&mut self) -> Vec<SessionId> {
        std::mem::take(&mut self.evicted)
    }

    /// All sessions, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = (&SessionId, &Peer)> + Clone {
        self.peers.iter()
    }

    pub fn peers_to_ask(&self) -> impl Iterator<Item = &SessionId> {
        self.peers.iter().filter(|(_, peer)| peer.must_be_asked()).map(|(session, _)| session)
    }

    /// The sessions that can own tasks.
    pub fn live(&self) -> impl Iterator<Item = &SessionId> {
        self.peers.iter().filter(|(_, peer)| peer.is_live()).map(|(session, _)| session)
    }

    /// Whether the session is known to be gone. False for an unknown session, which may be alive.
    pub fn is_gone(&self, session: &SessionId) -> bool {
        self.peers.get(session).is_some_and(|peer| peer.gone.is_some())
    }

    /// Whether this node has received the session's goodbye directly, not as a report.
    pub fn has_left(&self, session: &SessionId) -> bool {
        let left = |peer: &Peer| matches!(peer.gone, Some((Gone::Left, _))) && !peer.gone_by_report;
        self.peers.get(session).is_some_and(left)
    }

    /// The live session of a node, the newest if there are several.
    pub fn session_of(&self, node: &NodeId) -> Option<&SessionId> {
        self.live().filter(|session| session.node == *node).last()
    }

    /// Whether a peer has acknowledged a recent datagram of this node (Rule 4).
    pub fn is_connected(&self, now: Time) -> bool {
        self.last_echoed_at.is_some_and(|sent| now.since(sent) < self.timing.echo_validity())
            || planted(Bug::TakeoverUnheard)
    }

    /// Since when peers have acknowledged this node's datagrams without interruption, if they still do.
    pub(crate) fn connected_since(&self, now: Time) -> Option<Time> {
        self.is_connected(now).then_some(self.connected_since)
    }

    /// Until when takeovers after a crash or silence pause, because many nodes fell silent at once (Rule 7).
    pub fn brake_until(&self) -> Option<Time> {
        self.brake_until
    }

    /// Whether this node may take over tasks: a peer acknowledges its datagrams, no peer is left that could, or it has
    /// been alone for long enough in a mode without self-fencing (Rules 4 and 7).
    pub fn may_take_over(&self, now: Time, mode: Mode) -> bool {
        self.is_connected(now) || self.may_act_alone(now, mode)
    }

    /// Whether this node may start a task although some peers have not answered its claim (Rule 13). A peer must have
    /// acknowledged a datagram sent within `Timing::convergence`, unless this node may act alone.
    pub fn may_settle_unanswered(&self, now: Time, mode: Mode) -> bool {
        let asked = self.timing.convergence();
        self.last_echoed_at.is_some_and(|sent| now.since(sent) <= asked)
            || self.may_act_alone(now, mode)
    }

    fn may_act_alone(&self, now: Time, mode: Mode) -> bool {
        if mode.fences() {
            return !self.expects_echoes();
        }
        self.peers.values().all(Peer::is_surely_gone)
            || now.since(self.alone_since) >= self.alone_timeout()
    }

    fn expects_echoes(&self) -> bool {
        self.has_lost_peer || self.peers.values().any(Peer::may_echo)
    }

    pub fn last_echoed_at(&self) -> Time {
        self.last_echoed_at.unwrap_or_default()
    }

    /// The last time at which this node is known to have been reachable. Returns `now` if it expects no
    /// acknowledgements, because all peers have left or none was ever known (Rule 7).
    pub fn reachable_at(&self, now: Time) -> Time {
        match self.expects_echoes() {
            true => self.last_echoed_at().max(self.no_peers_until),
            false => now,
        }
    }

    /// The latest time such that `nodes` different nodes have each acknowledged a datagram sent then or later. Only
    /// peers that pass `counts` are considered. `None` if `nodes` is zero.
    pub fn echoed_by_at(
        &self,
        nodes: usize,
        counts: impl Fn(&SessionId, &Peer) -> bool,
    ) -> Option<Time> {
        let mut echoed: BTreeMap<&NodeId, Time> = BTreeMap::new();
        for (session, peer) in self.peers.iter().filter(|(session, peer)| counts(session, peer)) {
            let newest = echoed.entry(&session.node).or_default();
            *newest = peer.last_echoed_at.unwrap_or_default().max(*newest);
        }
        let mut echoed: Vec<Time> = echoed.into_values().collect();
        echoed.sort_unstable_by(|a, b| b.cmp(a));
        Some(echoed.get(nodes.checked_sub(1)?).copied().unwrap_or_default())
    }

    /// How long a node whose datagrams no peer acknowledges waits before it takes over any task (Rule 7).
    fn alone_timeout(&self) -> Duration {
        match self.only_other_node {
            Some(_) => self.timing.silence_floor,
            None => self.timing.alone_after,
        }
    }

    /// Whether steps may start (Rule 17). After a process stall, they wait until a peer acknowledges a new datagram,
    /// and one more gossip interval for its claims to arrive; or else for `alone_after`. A node without peers waits one
    /// gossip interval, in which its store or a new peer can report a takeover.
    pub fn may_start_steps(&self, now: Time) -> bool {
        now >= self.catch_up_until
            && self.stall_ended_at.is_none_or(|gap| {
                now.since(gap) >= self.timing.alone_after
                    || (now.since(gap) >= self.timing.gossip_interval
                        && self.peers.values().all(Peer::is_surely_gone))
            })
    }

    /// Records an authenticated datagram, with the state and version from its header. Returns whether the sender had
    /// counted as gone, and no longer does.
    pub fn on_datagram(
        &mut self,
        now: Time,
        from: &SessionId,
        (state, version): (NodeState, u64),
        echoed: Option<Time>,
    ) -> bool {
        let (connected, fence_after) = (self.is_connected(now), self.timing.fence_after);
        let Some(peer) = self.entry_first_hand(from, now) else {
            return false;
        };
        peer.apply_header(now, state, version);
        peer.datagram_at = now;
        peer.last_datagram_at = now;
        peer.has_sent_datagram = true;
        peer.weigh_datagram(now, echoed);
        // Even a fenced sender's datagram disproves its death: it may still be stopping its tasks (Rule 5).
        let mut has_returned = peer.is_known_dead() && peer.revive();
        // A datagram disproves reports that its sender is gone, if it acknowledges one of ours and so is no replay.
        has_returned |=
            echoed.is_some() && peer.state != NodeState::Leaving && peer.undo_gone_report();
        peer.death_observers.clear();
        if !peer.state.is_fenced() {
            peer.last_seen = now;
            has_returned |= peer.revive();
        }
        if let Some(sent) = echoed {
            let echoes = Echoes::updated(peer.echo_times(), now, sent, fence_after);
            (peer.last_echoed_at, peer.echoing_since) =
                (Some(echoes.echoed_at), echoes.unbroken_since);
            peer.link_broke_at.take_if(|broke| sent > *broke);
            if self.stall_ended_at.is_some_and(|gap| sent > gap) {
                self.stall_ended_at = None;
                self.catch_up_until = now + self.timing.gossip_interval;
            }
            // Restart the timeouts for silence. `is_connected` decides whether the acknowledged datagram is recent.
            if !connected {
                self.connected_since = now;
            }
            self.last_echoed_at = self.last_echoed_at.max(Some(sent));
            self.has_lost_peer = false;
        }
        has_returned
    }

    /// Records a datagram header of the session `of` that the peer `by` has relayed; `linked` says whether those two
    /// have a link. This does not prove that `of` is alive (Rule 4). Returns whether its state has changed.
    pub fn on_relayed_header(
        &mut self,
        now: Time,
        of: &SessionId,
        (state, version): (NodeState, u64),
        by: &SessionId,
        linked: bool,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(of) else {
            return false;
        };
        if linked {
            peer.relay = Some((by.clone(), now));
        } else {
            peer.relay.take_if(|(via, _)| via == by);
        }
        peer.apply_header(now, state, version)
    }

    /// The sessions without a link or recent datagrams. This node asks other peers for their datagram headers.
    pub fn unreachable(&self, now: Time) -> impl Iterator<Item = &SessionId> {
        let timeout = self.timing.unreachable_after();
        let is_unreachable = move |peer: &Peer| {
            peer.gone.is_none() && (!peer.linked || now.since(peer.datagram_at) > timeout)
        };
        self.peers.iter().filter(move |(_, peer)| is_unreachable(peer)).map(|(session, _)| session)
    }

    pub fn is_reachable(&self, now: Time, session: &SessionId) -> bool {
        let window = self.timing.unreachable_after() + self.lag;
        let is_reachable = |peer: &Peer| peer.gone.is_none() && now.since(peer.last_seen) <= window;
        self.peers.get(session).is_some_and(is_reachable)
    }

    /// Whether a peer has shown a recent sign of life, and this node can reach it too (Rule 51).
    pub(crate) fn hears(&self, now: Time, session: &SessionId) -> bool {
        let window = self.timing.heard_for() + self.lag * 2;
        let is_recent = |at: Time| now.since(at) < window;
        // In a large cluster, each peer echoes only rarely.
        let is_reached = |peer: &Peer| {
            peer.linked
                || peer.last_echoed_at.is_some_and(is_recent)
                || peer.relay.as_ref().is_some_and(|(_, at)| is_recent(*at))
        };
        let is_heard = |it: &Peer| it.gone.is_none() && is_recent(it.last_seen) && is_reached(it);
        self.last_echoed_at.is_some_and(is_recent) && self.peers.get(session).is_some_and(is_heard)
    }

    pub fn has_ever_echoed(&self, session: &SessionId) -> bool {
        self.peers.get(session).is_some_and(|peer| peer.last_echoed_at.is_some())
    }

    /// Whether the peer has echoed nothing for the failure timeout since its link broke. Its heartbeats may still arrive.
    pub fn receives_nothing(&self, now: Time, peer: &Peer) -> bool {
        let (since, timeout) = match self.is_connected(now) {
            true => (self.connected_since, self.timing.silence_floor),
            false => (self.alone_since, self.alone_timeout()),
        };
        peer.link_broke_at.is_some_and(|broke| now.since(broke.max(since)) >= timeout + self.lag)
    }

    pub fn has_echoed_since(&self, session: &SessionId, since: Time) -> bool {
        self.peers
            .get(session)
            .is_some_and(|peer| peer.last_echoed_at.is_some_and(|sent| sent > since))
    }

    /// Records a newer heartbeat from gossip. Returns whether the session had counted as silent.
    pub fn on_heartbeat(&mut self, now: Time, of: &SessionId) -> bool {
        let Some(peer) = self.entry_from_gossip(of, now) else {
            return false;
        };
        peer.last_seen = now;
        peer.heartbeat_at = now;
        // Gossip can still carry old heartbeats of a dead process, so only its own datagram revives it (Rule 5).
        if matches!(peer.gone, Some((Gone::Silent, _))) { peer.revive() } else { false }
    }

    /// Records a frame from a link. Returns whether the session had counted as silent. A frame does not revive a dead
    /// session, because frames can be read after their sender has died.
    pub fn on_frame(&mut self, now: Time, from: &SessionId) -> bool {
        let Some(peer) = self.peers.get_mut(from).filter(|peer| !peer.state.is_fenced()) else {
            return false;
        };
        peer.last_seen = now;
        matches!(peer.gone, Some((Gone::Silent, _))) && peer.revive()
    }

    pub fn set_suspected(&mut self, now: Time, of: &SessionId, suspected: bool) {
        if let Some(peer) = self.entry_from_gossip(of, now) {
            peer.suspected = suspected;
        }
    }

    /// Marks a session as having left, died or been superseded. Returns false if it was already marked so.
    pub fn mark_gone(&mut self, now: Time, session: &SessionId, why: Gone) -> bool {
        let Some(peer) = self.entry(session, now) else {
            return false;
        };
        let is_new = !peer.is_surely_gone();
        if is_new {
            peer.gone_by_report = false;
            peer.gone = Some((why, now));
            peer.unlink(now);
        }
        is_new
    }

    /// Handles a peer's report that a session is gone for good. Returns whether the session was marked as gone.
    ///
    /// The report is ignored if the session is reachable from here, and reversed if it later acknowledges a datagram. A
    /// reported death is accepted only for a session that this node has never met, and so could not see die.
    pub fn on_reported_gone(&mut self, now: Time, session: &SessionId, why: Gone) -> bool {
        let was_met =
            || self.peers.get(session).is_some_and(|p| p.was_met() || p.link_broke_at.is_some());
        if why == Gone::Dead && (!self.detect_death || was_met()) {
            return false;
        }
        let window = self.timing.unreachable_after();
        let is_reachable = self.peers.get(session).is_some_and(|peer| {
            let closing = peer.state == NodeState::Leaving;
            !closing
                && (peer.linked
                    || (peer.has_sent_datagram && now.since(peer.datagram_at) <= window))
        });
        let is_new = !is_reachable && self.mark_gone(now, session, why);
        if is_new && let Some(peer) = self.peers.get_mut(session) {
            peer.gone_by_report = true;
        }
        is_new
    }

    /// Records a new link. Returns whether the session had counted as gone because of a peer's report.
    pub fn on_link_up(&mut self, now: Time, with: &SessionId) -> bool {
        let Some(peer) = self.entry_first_hand(with, now) else {
            return false;
        };
        // A handshake cannot be replayed, so it disproves a report that the session is gone.
        let has_returned = peer.undo_gone_report();
        peer.linked = true;
        peer.link_broke_at = None;
        peer.refusal = Refusal::None;
        has_returned
    }

    /// Whether to believe a peer's report that a session is dead and forgotten. True if the session is unknown here,
    /// has long been gone, or has only just appeared in gossip, which also lists dead sessions.
    pub fn may_be_forgotten(&self, now: Time, session: &SessionId) -> bool {
        self.peers.get(session).is_none_or(|peer| {
            let hardly_known = now.since(peer.datagram_at) <= self.timing.silence_floor;
            let gone = peer.gone.is_some() && !self.seen_within_grace(now, session);
            gone || (!peer.has_sent_datagram && !peer.linked && hardly_known)
        })
    }

    /// Whether this node has seen the session within `dead_node_grace`. If so, a peer that has forgotten the session
    /// must have lost contact with it earlier, and has out-of-date information.
    pub fn seen_within_grace(&self, now: Time, session: &SessionId) -> bool {
        let grace = self.timing.dead_node_grace;
        self.peers
            .get(session)
            .is_some_and(|peer| peer.has_sent_datagram && now.since(peer.last_seen) < grace)
    }

    /// Whether a refused connection is evidence of death: the session has not answered since its link broke, or has
    /// answered no probe. Otherwise a firewall may be refusing connections while it lets datagrams pass (Rule 5).
    pub fn trusts_refusal(&self, session: &SessionId) -> bool {
        let is_mute =
            |peer: &Peer| peer.link_broke_at.is_some() || peer.refusal == Refusal::Unanswered;
        self.peers.get(session).is_some_and(is_mute)
    }

    /// Records that `by` saw the suspect's address refuse connections, and got no answer. Returns whether the suspect
    /// has thereby become known dead (Rule 5).
    pub fn on_death_observed(&mut self, now: Time, suspect: &SessionId, by: &SessionId) -> bool {
        let is_credible = match *by == self.me {
            true => self.trusts_refusal(suspect),
            false => self.peers.get(by).is_some_and(Peer::is_live),
        };
        if !self.detect_death || !is_credible {
            return false;
        }
        let Some(peer) = self.entry(suspect, now) else {
            return false;
        };
        peer.death_observers.insert(by.clone());
        self.detect_death(now, suspect)
    }

    /// Marks as dead, and returns, one suspect that has enough observers now that fewer live peers are left.
    pub fn mark_next_dead(&mut self, now: Time) -> Option<SessionId> {
        let refused = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.gone.is_none() && !peer.death_observers.is_empty());
        let refused: Vec<SessionId> = refused.map(|(session, _)| session.clone()).collect();
        refused.into_iter().find(|session| self.detect_death(now, session))
    }

    /// Records that this node's link to a session broke. Returns whether the session now counts as dead, which can
    /// happen because peers' reports of its death were ignored while the link was up.
    pub fn on_link_broke(&mut self, now: Time, with: &SessionId) -> bool {
        if let Some(peer) = self.entry(with, now) {
            peer.unlink(now);
        }
        self.detect_death(now, with)
    }

    fn detect_death(&mut self, now: Time, suspect: &SessionId) -> bool {
        // Do not wait for a report from a peer whose port also refuses connections: it may have died with the suspect.
        let refuses =
            |session| self.peers.get(session).is_some_and(|p| p.death_observers.contains(&self.me));
        let others = self.live().filter(|other| *other != suspect && !refuses(*other)).count() + 1;
        let Some(peer) = self.peers.get(suspect) else {
            return false;
        };
        let closing = matches!(peer.state, NodeState::Draining | NodeState::Leaving);
        let enough =
            !peer.death_observers.is_empty() && peer.death_observers.len() >= others.min(2);
        enough && !closing && !peer.linked && self.mark_gone(now, suspect, Gone::Dead)
    }

    /// Advances the time, and marks the sessions that have been silent for too long (Rules 4 and 7).
    pub fn tick(&mut self, now: Time) -> TickOutcome {
        if now.since(self.last_tick_at) > self.timing.stall_threshold() {
            // This process stalled and could receive nothing, so restart the timeouts for silence (Rule 4).
            self.stall_ended_at = Some(now);
            self.connected_since = now;
            self.alone_since = now;
        }
        self.last_tick_at = now;
        if !self.expects_echoes() {
            self.no_peers_until = now;
        }
        let mut ticked = TickOutcome::default();
        if self.is_connected(now) {
            self.alone_since = now;
        }
        let alone_for = now.since(self.alone_since);
        let (connected, timeout) = (self.is_connected(now), self.alone_timeout() + self.lag);
        for (session, peer) in &mut self.peers {
            if peer.gone.is_some() {
                continue;
            }
            let silent = if connected {
                let counts = !planted(Bug::SilenceWhileIsolated);
                let since =
                    if counts { peer.last_seen.max(self.connected_since) } else { peer.last_seen };
                // The failure detector only judges sessions that gossip lists.
                (peer.suspected || !peer.in_gossip)
                    && (now.since(since + self.lag) >= self.timing.silence_floor
                        || planted(Bug::PhiAlone))
            } else {
                alone_for >= timeout && now.since(peer.last_seen) >= timeout
            };
            if silent && !planted(Bug::NeverSilent) {
                peer.gone = Some((Gone::Silent, now));
                ticked.newly_silent.push(session.clone());
            }
        }
        if self.brake_until.is_some_and(|until| now >= until) {
            self.brake_until = None;
        }
        if !ticked.newly_silent.is_empty() && self.brake_until.is_none() {
            ticked.brake_until = self.engage_brake(now);
        }
        ticked
    }

    /// Takes an operator's word that a peer is dead, instead of waiting for its silence. Returns whether that is news.
    pub(crate) fn declare_lost(&mut self, now: Time, session: &SessionId) -> bool {
        self.alone_since = self.alone_since.min(now.back(self.alone_timeout()));
        let peer = self.peers.get_mut(session).filter(|peer| peer.gone.is_none());
        peer.map(|peer| peer.gone = Some((Gone::Silent, now))).is_some()
    }

    /// Pauses takeovers after a crash or silence if more than half of the known nodes, and at least three, fell silent
    /// within the failure timeout. The fault is then more likely this node's own (Rule 7).
    fn engage_brake(&mut self, now: Time) -> Option<Time> {
        let floor = self.timing.silence_floor;
        let fell_silent =
            |peer: &Peer| matches!(peer.gone, Some((Gone::Silent, at)) if now.since(at) <= floor);
        // A session that only gossip lists may be long dead, so it does not count as having just fallen silent.
        let met = || self.peers.values().filter(|p| p.was_met() && !p.may_be_replay());
        let silent = met().filter(|peer| fell_silent(peer)).count();
        let known = 1 + met().filter(|peer| peer.gone.is_none() || fell_silent(peer)).count();
        if silent >= 3 && 2 * silent > known {
            self.brake_until = Some(now + self.timing.brake_duration());
        }
        self.brake_until
    }

    pub fn forget(&mut self, session: &SessionId) {
        self.has_lost_peer |= self.peers.remove(session).is_some_and(|peer| peer.may_echo());
    }
}
