//! Membership: which peers are alive, by which evidence, and when a silent peer counts as gone (Rules 2 to 7).
//!
//! A peer *echoes* this node by quoting one of its datagrams in a reply, which proves that both directions work. The
//! silence of peers counts only while some peer echoes this node, or after this node has been alone for a timeout.
//! Start at `Members::heard` and `Members::tick`.

mod peer;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::peer::Peer;
use super::ids::{NodeId, SessionId};
use super::io::Gone;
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
    known_dead: bool,
    /// The other node, if the member list on disk shows that the cluster only ever had two (Rule 7).
    pair: Option<NodeId>,
    peers: BTreeMap<SessionId, Peer>,
    /// The second-hand sessions that were dropped to stay within the bounds.
    displaced: Vec<SessionId>,
    /// When this node sent the newest datagram that any peer has echoed.
    evidence: Option<Time>,
    /// Since when peers have echoed this node without interruption.
    spell: Time,
    /// A peer of this process or of an earlier one was forgotten without having left, and no echo has come since.
    lost: bool,
    /// The last time at which there was no peer that could have echoed this node.
    unattended: Time,
    /// Since when no peer has echoed this node.
    alone_since: Time,
    brake: Option<Time>,
    last_tick: Time,
    /// When this process last woke from a stall. Cleared when a peer echoes a datagram that was sent afterwards.
    gap: Option<Time>,
    /// The time by which gossip should have delivered what peers published during the stall.
    informed: Time,
    lag: Duration,
}

/// The changes that `Members::tick` has found.
#[derive(Debug, Default)]
pub struct Ticked {
    /// The sessions that have just been declared silent.
    pub silent: Vec<SessionId>,
    /// If the brake was just engaged, the time until which takeovers pause.
    pub braked: Option<Time>,
}

impl Members {
    /// The most sessions that are known at once.
    pub(super) const MAX: usize = 4096;
    /// The most sessions that are known only from second-hand reports.
    pub(super) const MAX_HEARSAY: usize = Self::MAX / 2;

    /// Starts without peers. `persisted` is the member list from the data directory.
    pub fn new(
        now: Time,
        me: SessionId,
        timing: Timing,
        known_dead: bool,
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
            known_dead,
            pair,
            peers: BTreeMap::new(),
            displaced: Vec::new(),
            evidence: None,
            spell: now,
            lost: !others.is_empty(),
            unattended: now,
            alone_since: now,
            brake: None,
            last_tick: now,
            gap: None,
            informed: Time::ZERO,
            lag: Duration::ZERO,
        }
    }

    /// How late this node handles its events while it is overloaded. That much of a peer's silence
    /// may be this node's own fault (Rule 37).
    pub const fn lag(&self) -> Duration {
        self.lag
    }

    /// Whether an overload of this node or of the peer explains that the peer's answers are late.
    pub fn is_slow(&self, peer: &SessionId) -> bool {
        let is_slow = |peer: &Peer| peer.is_overloaded || !self.lag.is_zero();
        self.peers.get(peer).is_some_and(|peer| peer.gone.is_none() && is_slow(peer))
    }

    /// The extra time that a peer gets for an answer. Repeating a request would only add to an overload.
    pub fn slack(&self, peer: &SessionId) -> Duration {
        let is_linked = self.peers.get(peer).is_some_and(|peer| peer.linked);
        if is_linked && self.is_slow(peer) { self.timing.silence_floor } else { self.lag }
    }

    /// Sets [`Members::lag`], to at most the failure timeout.
    pub fn set_lag(&mut self, lag: Duration) {
        self.lag = lag.min(self.timing.silence_floor);
    }

    pub fn get(&self, session: &SessionId) -> Option<&Peer> {
        self.peers.get(session)
    }

    /// Returns a session's record, and creates it if needed. Returns `None` for this node's own session, and for a new
    /// one beyond the bounds, because peers can report sessions that never existed.
    pub fn entry(&mut self, session: &SessionId, now: Time) -> Option<&mut Peer> {
        if *session == self.me {
            return None;
        }
        if !self.peers.contains_key(session) {
            let hearsay = || self.peers.values().filter(|peer| peer.is_hearsay()).count();
            if self.peers.len() >= Self::MAX || hearsay() >= Self::MAX_HEARSAY {
                return None;
            }
            if session.node != self.me.node && self.pair.as_ref() != Some(&session.node) {
                self.pair = None;
            }
        }
        Some(self.peers.entry(session.clone()).or_insert_with(|| Peer::new(now)))
    }

    /// Like [`Self::entry`], for a session with first-hand evidence. At a bound, evicts the oldest second-hand session.
    fn meet(&mut self, session: &SessionId, now: Time) -> Option<&mut Peer> {
        if *session != self.me && !self.peers.contains_key(session) {
            let hearsay = self.peers.iter().filter(|(_, peer)| peer.is_hearsay());
            let full =
                self.peers.len() >= Self::MAX || hearsay.clone().count() >= Self::MAX_HEARSAY;
            let oldest = hearsay.min_by_key(|(_, peer)| peer.direct);
            if let Some(oldest) = oldest.map(|(session, _)| session.clone()).filter(|_| full) {
                self.peers.remove(&oldest);
                self.displaced.push(oldest);
            }
        }
        self.entry(session, now)
    }

    /// Like [`Self::entry`], for a session that gossip lists.
    pub fn gossiped(&mut self, session: &SessionId, now: Time) -> Option<&mut Peer> {
        let peer = self.meet(session, now)?;
        peer.gossiped = true;
        Some(peer)
    }

    /// Returns the sessions that were evicted since the last call. Their claims no longer count.
    pub fn take_displaced(&mut self) -> Vec<SessionId> {
        std::mem::take(&mut self.displaced)
    }

    /// All sessions, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = (&SessionId, &Peer)> + Clone {
        self.peers.iter()
    }

    /// The sessions that must be asked before a claim is settled (Rule 13).
    pub fn asked(&self) -> impl Iterator<Item = &SessionId> {
        self.peers.iter().filter(|(_, peer)| peer.is_asked()).map(|(session, _)| session)
    }

    /// The sessions that can own tasks.
    pub fn live(&self) -> impl Iterator<Item = &SessionId> {
        self.peers.iter().filter(|(_, peer)| peer.is_live()).map(|(session, _)| session)
    }

    /// Whether the session is known to be gone. False for an unknown session, which may be alive.
    pub fn is_gone(&self, session: &SessionId) -> bool {
        self.peers.get(session).is_some_and(|peer| peer.gone.is_some())
    }

    /// Whether a session has sent its goodbye to this node itself.
    pub fn has_left(&self, session: &SessionId) -> bool {
        let left = |peer: &Peer| matches!(peer.gone, Some((Gone::Left, _))) && !peer.rumoured;
        self.peers.get(session).is_some_and(left)
    }

    /// The live session of a node, the newest if there are several.
    pub fn session_of(&self, node: &NodeId) -> Option<&SessionId> {
        self.live().filter(|session| session.node == *node).last()
    }

    /// Whether a peer has echoed a recent datagram of this node (Rule 4).
    pub fn is_connected(&self, now: Time) -> bool {
        self.evidence.is_some_and(|sent| now.since(sent) < self.timing.evidence_window())
            || planted(Bug::TakeoverUnheard)
    }

    /// The time until which takeovers pause (the brake, Rule 7).
    pub fn brake(&self) -> Option<Time> {
        self.brake
    }

    /// Whether this node may take over tasks: a peer echoes it, it has been alone for long enough, or no peer is left
    /// that could echo it (Rules 4 and 7).
    pub fn may_take_over(&self, now: Time, mode: Mode) -> bool {
        self.is_connected(now) || self.may_act_alone(now, mode)
    }

    /// Whether a claim may be settled without all answers, once gossip has had time to reach every node (Rule 13). That
    /// requires an echo of a datagram from within that time, or the right to act alone.
    pub fn may_settle_unanswered(&self, now: Time, mode: Mode) -> bool {
        let asked = self.timing.convergence();
        self.evidence.is_some_and(|sent| now.since(sent) <= asked) || self.may_act_alone(now, mode)
    }

    fn may_act_alone(&self, now: Time, mode: Mode) -> bool {
        if mode.fences() {
            return !self.misses_anybody();
        }
        self.peers.values().all(Peer::is_surely_gone)
            || now.since(self.alone_since) >= self.patience()
    }

    /// Whether a peer may exist that could echo this node.
    fn misses_anybody(&self) -> bool {
        self.lost || self.peers.values().any(Peer::may_echo)
    }

    /// When this node sent the newest datagram that any peer has echoed.
    pub fn evidence(&self) -> Time {
        self.evidence.unwrap_or_default()
    }

    /// The last time at which this node is known to have been reachable. Returns `now` if no peer could echo it,
    /// because all have left or none was ever known (Rule 7).
    pub fn heard_at(&self, now: Time) -> Time {
        match self.misses_anybody() {
            true => self.evidence().max(self.unattended),
            false => now,
        }
    }

    /// The last time at which this node was reachable for `nodes` different nodes that pass `counts`, judged by their
    /// echoes. `None` if `nodes` is zero.
    pub fn heard_by(
        &self,
        nodes: usize,
        counts: impl Fn(&SessionId, &Peer) -> bool,
    ) -> Option<Time> {
        let mut echoed: BTreeMap<&NodeId, Time> = BTreeMap::new();
        for (session, peer) in self.peers.iter().filter(|(session, peer)| counts(session, peer)) {
            let newest = echoed.entry(&session.node).or_default();
            *newest = peer.echoed.unwrap_or_default().max(*newest);
        }
        let mut echoed: Vec<Time> = echoed.into_values().collect();
        echoed.sort_unstable_by(|a, b| b.cmp(a));
        Some(echoed.get(nodes.checked_sub(1)?).copied().unwrap_or_default())
    }

    /// How long a node that no peer echoes waits before it takes over any task (Rule 7).
    fn patience(&self) -> Duration {
        match self.pair {
            Some(_) => self.timing.silence_floor,
            None => self.timing.alone_after,
        }
    }

    /// Whether steps may start (Rule 17). After a stall, they wait for a fresh echo and one more gossip interval,
    /// because an echo carries no claims, or else for `alone_after`. A node without peers waits one gossip interval, in
    /// which its store or a new peer can report a takeover.
    pub fn may_step(&self, now: Time) -> bool {
        now >= self.informed
            && self.gap.is_none_or(|gap| {
                now.since(gap) >= self.timing.alone_after
                    || (now.since(gap) >= self.timing.gossip_interval
                        && self.peers.values().all(Peer::is_surely_gone))
            })
    }

    /// Records an authenticated datagram, with the state and version from its header. Returns whether the sender had
    /// counted as gone, and no longer does.
    pub fn heard(
        &mut self,
        now: Time,
        from: &SessionId,
        (state, version): (NodeState, u64),
        echoed: Option<Time>,
    ) -> bool {
        let (connected, fence_after) = (self.is_connected(now), self.timing.fence_after);
        let Some(peer) = self.meet(from, now) else {
            return false;
        };
        peer.says(now, state, version);
        peer.direct = now;
        peer.said = now;
        peer.met = true;
        // A datagram disproves death even if its sender is fenced: that process may still be stopping its tasks (Rule
        // 5).
        let mut back = peer.is_known_dead() && peer.revive();
        // The peer's own datagram outweighs reports that it is gone, if an echo shows that it is no replay.
        back |= echoed.is_some() && peer.state != NodeState::Leaving && peer.refute();
        peer.dead_to.clear();
        if !peer.state.is_fenced() {
            peer.news = now;
            back |= peer.revive();
        }
        if let Some(sent) = echoed {
            let echoes = Echoes::after(peer.echoes(), now, sent, fence_after);
            (peer.echoed, peer.unbroken) = (Some(echoes.newest), echoes.unbroken);
            peer.broke.take_if(|broke| sent > *broke);
            if self.gap.is_some_and(|gap| sent > gap) {
                self.gap = None;
                self.informed = now + self.timing.gossip_interval;
            }
            // A new period of connectivity begins. `is_connected` decides whether this echo is recent enough to count.
            if !connected {
                self.spell = now;
            }
            self.evidence = self.evidence.max(Some(sent));
            self.lost = false;
        }
        back
    }

    /// Records a header that `by` has passed on; `linked` says whether `by` has a link to the session. Unlike a
    /// heartbeat or a direct datagram, this is no sign of life (Rule 4). Returns whether the session's state has
    /// changed.
    pub fn hearsay(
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
            peer.via = Some((by.clone(), now));
        } else {
            peer.via.take_if(|(via, _)| via == by);
        }
        peer.says(now, state, version)
    }

    /// The sessions without a link or without recent datagrams. This node asks other peers for their headers.
    pub fn unheard(&self, now: Time) -> impl Iterator<Item = &SessionId> {
        let patience = self.timing.unheard_after();
        let unheard = move |peer: &Peer| {
            peer.gone.is_none() && (!peer.linked || now.since(peer.direct) > patience)
        };
        self.peers.iter().filter(move |(_, peer)| unheard(peer)).map(|(session, _)| session)
    }

    /// Whether the session has given a sign of life recently.
    pub fn is_heard(&self, now: Time, session: &SessionId) -> bool {
        let lately = self.timing.unheard_after() + self.lag;
        let heard = |peer: &Peer| peer.gone.is_none() && now.since(peer.news) <= lately;
        self.peers.get(session).is_some_and(heard)
    }

    /// Whether a session has echoed a datagram that was sent after `since`.
    pub fn has_echoed_since(&self, session: &SessionId, since: Time) -> bool {
        self.peers.get(session).is_some_and(|peer| peer.echoed.is_some_and(|sent| sent > since))
    }

    /// Records a newer heartbeat from gossip. Returns whether the session had counted as silent.
    pub fn heartbeat(&mut self, now: Time, of: &SessionId) -> bool {
        let Some(peer) = self.gossiped(of, now) else {
            return false;
        };
        peer.news = now;
        peer.heartbeat = now;
        // Gossip can still carry old heartbeats of a dead process, so only its own datagram revives it (Rule 5).
        if matches!(peer.gone, Some((Gone::Silent, _))) { peer.revive() } else { false }
    }

    /// Records a frame from a link. Returns whether the session had counted as silent. A frame does not revive a dead
    /// session, because frames can be read after their sender has died.
    pub fn frame(&mut self, now: Time, from: &SessionId) -> bool {
        let Some(peer) = self.peers.get_mut(from).filter(|peer| !peer.state.is_fenced()) else {
            return false;
        };
        peer.news = now;
        matches!(peer.gone, Some((Gone::Silent, _))) && peer.revive()
    }

    /// Records whether the phi failure detector suspects a session.
    pub fn suspicion(&mut self, now: Time, of: &SessionId, suspected: bool) {
        if let Some(peer) = self.gossiped(of, now) {
            peer.suspected = suspected;
        }
    }

    /// Marks a session as having left, died or been superseded. Returns false if it was already marked so.
    pub fn mark_gone(&mut self, now: Time, session: &SessionId, why: Gone) -> bool {
        let Some(peer) = self.entry(session, now) else {
            return false;
        };
        let news = !peer.is_surely_gone();
        if news {
            peer.rumoured = false;
            peer.gone = Some((why, now));
            peer.unlink(now);
        }
        news
    }

    /// Handles a peer's report that a session is gone for good. Returns whether the session was marked as gone.
    ///
    /// The report is ignored if the session is reachable from here, and a later echo reverses it. A reported death is
    /// accepted only for a session that this node has never met, and so could not see die.
    pub fn told_gone(&mut self, now: Time, session: &SessionId, why: Gone) -> bool {
        let was_met = || self.peers.get(session).is_some_and(|p| p.was_met() || p.broke.is_some());
        if why == Gone::Dead && (!self.known_dead || was_met()) {
            return false;
        }
        let lately = self.timing.unheard_after();
        let heard = self.peers.get(session).is_some_and(|peer| {
            let closing = peer.state == NodeState::Leaving;
            !closing && (peer.linked || (peer.met && now.since(peer.direct) <= lately))
        });
        let news = !heard && self.mark_gone(now, session, why);
        if news && let Some(peer) = self.peers.get_mut(session) {
            peer.rumoured = true;
        }
        news
    }

    /// Records a new link. Returns whether the session had counted as gone because of a peer's report.
    pub fn link_up(&mut self, now: Time, with: &SessionId) -> bool {
        let Some(peer) = self.meet(with, now) else {
            return false;
        };
        // A handshake cannot be replayed, so it disproves such a report as an echo does.
        let back = peer.refute();
        peer.linked = true;
        peer.broke = None;
        back
    }

    /// Whether to accept a peer's report that a session is dead and forgotten. That is so if the session is unknown or
    /// gone, or if it appeared only recently and only in gossip, which also lists dead sessions.
    pub fn may_be_buried(&self, now: Time, session: &SessionId) -> bool {
        self.peers.get(session).is_none_or(|peer| {
            let hardly_known = now.since(peer.direct) <= self.timing.silence_floor;
            let gone = peer.gone.is_some() && !self.heard_lately(now, session);
            gone || (!peer.met && !peer.linked && hardly_known)
        })
    }

    /// Whether this node has seen the session within `dead_node_grace`. A peer that has forgotten the session lost
    /// contact earlier, and does not know what the session did behind the partition.
    pub fn heard_lately(&self, now: Time, session: &SessionId) -> bool {
        let grace = self.timing.dead_node_grace;
        self.peers.get(session).is_some_and(|peer| peer.met && now.since(peer.news) < grace)
    }

    /// Whether a link to the session broke, and the session has not answered since. Only then is a refused connection
    /// evidence of death. Otherwise a firewall may be refusing connections while it lets datagrams pass (Rule 5).
    pub fn can_tell_death(&self, session: &SessionId) -> bool {
        self.peers.get(session).is_some_and(|peer| peer.broke.is_some())
    }

    /// Records that `by` saw the suspect's link break and its address refuse connections. Returns whether the suspect
    /// has thereby become known dead (Rule 5).
    pub fn observed_dead(&mut self, now: Time, suspect: &SessionId, by: &SessionId) -> bool {
        let may_tell = match *by == self.me {
            true => self.can_tell_death(suspect),
            false => self.peers.get(by).is_some_and(Peer::is_live),
        };
        if !self.known_dead || !may_tell {
            return false;
        }
        let Some(peer) = self.entry(suspect, now) else {
            return false;
        };
        peer.dead_to.insert(by.clone());
        self.known_dead(now, suspect)
    }

    /// Marks one more session as dead, if another session's death has lowered the number of observers that it needs.
    pub fn next_dead(&mut self, now: Time) -> Option<SessionId> {
        let refused =
            self.peers.iter().filter(|(_, peer)| peer.gone.is_none() && !peer.dead_to.is_empty());
        let refused: Vec<SessionId> = refused.map(|(session, _)| session.clone()).collect();
        refused.into_iter().find(|session| self.known_dead(now, session))
    }

    /// Records that this node's link to a session broke. Returns whether the session has become known dead: reports of
    /// other observers do not count while the link is up.
    pub fn link_broke(&mut self, now: Time, with: &SessionId) -> bool {
        if let Some(peer) = self.entry(with, now) {
            peer.unlink(now);
        }
        self.known_dead(now, with)
    }

    fn known_dead(&mut self, now: Time, suspect: &SessionId) -> bool {
        // A peer that also refuses this node's connections may have died with the suspect, so do not wait for its
        // report.
        let refuses =
            |session| self.peers.get(session).is_some_and(|p| p.dead_to.contains(&self.me));
        let others = self.live().filter(|other| *other != suspect && !refuses(*other)).count() + 1;
        let Some(peer) = self.peers.get(suspect) else {
            return false;
        };
        let closing = matches!(peer.state, NodeState::Draining | NodeState::Leaving);
        let enough = !peer.dead_to.is_empty() && peer.dead_to.len() >= others.min(2);
        enough && !closing && !peer.linked && self.mark_gone(now, suspect, Gone::Dead)
    }

    /// Advances the time, and marks the sessions that have been silent for too long (Rules 4 and 7).
    pub fn tick(&mut self, now: Time) -> Ticked {
        if now.since(self.last_tick) > self.timing.visible_gap() {
            // This process stalled and could receive nothing, so the silence of peers and the time alone count from now
            // (Rule 4).
            self.gap = Some(now);
            self.spell = now;
            self.alone_since = now;
        }
        self.last_tick = now;
        if !self.misses_anybody() {
            self.unattended = now;
        }
        let mut ticked = Ticked::default();
        if self.is_connected(now) {
            self.alone_since = now;
        }
        let alone_for = now.since(self.alone_since);
        let (connected, patience) = (self.is_connected(now), self.patience() + self.lag);
        for (session, peer) in &mut self.peers {
            if peer.gone.is_some() {
                continue;
            }
            let silent = if connected {
                let counts = !planted(Bug::SilenceWhileIsolated);
                let since = if counts { peer.news.max(self.spell) } else { peer.news };
                // The failure detector only judges sessions that gossip lists.
                (peer.suspected || !peer.gossiped)
                    && (now.since(since + self.lag) >= self.timing.silence_floor
                        || planted(Bug::PhiAlone))
            } else {
                alone_for >= patience && now.since(peer.news) >= patience
            };
            if silent && !planted(Bug::NeverSilent) {
                peer.gone = Some((Gone::Silent, now));
                ticked.silent.push(session.clone());
            }
        }
        if self.brake.is_some_and(|until| now >= until) {
            self.brake = None;
        }
        if !ticked.silent.is_empty() && self.brake.is_none() {
            ticked.braked = self.pull_brake(now);
        }
        ticked
    }

    /// Pauses takeovers if more than half of the known nodes, and at least three, fell silent within the failure
    /// timeout. The fault is then more likely this node's own (S6).
    fn pull_brake(&mut self, now: Time) -> Option<Time> {
        let floor = self.timing.silence_floor;
        let fell =
            |peer: &Peer| matches!(peer.gone, Some((Gone::Silent, at)) if now.since(at) <= floor);
        // A session that only gossip lists may be long dead, so it does not count as having just fallen silent.
        let met = || self.peers.values().filter(|p| p.was_met() && !p.may_be_recorded());
        let silent = met().filter(|peer| fell(peer)).count();
        let known = 1 + met().filter(|peer| peer.gone.is_none() || fell(peer)).count();
        if silent >= 3 && 2 * silent > known {
            self.brake = Some(now + self.timing.brake());
        }
        self.brake
    }

    /// Removes a session's record.
    pub fn forget(&mut self, session: &SessionId) {
        self.lost |= self.peers.remove(session).is_some_and(|peer| peer.may_echo());
    }
}
