//! This node's knowledge of one peer's session.

use std::collections::BTreeSet;
use std::time::Duration;

use super::refusals::Refusal;
use crate::ids::{Name, SessionId};
use crate::interface::Gone;
use crate::lease::Epoch;
use crate::placement::RecentPlacements;
use crate::record::{CheckState, Load, NodeRecord, NodeState};
use crate::time::Time;
use crate::votes::Echoes;

/// The state of one peer's session, and the evidence that it is alive.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The state in the peer's newest known datagram header, direct or relayed.
    pub state: NodeState,
    /// The version of the newest known datagram header, or 0 before the first one.
    pub header_version: u64,
    /// When the last direct datagram header, or the last new relayed one, arrived.
    pub last_datagram_at: Time,
    /// The node through which messages to the peer are relayed, and when it last reported a link to the peer.
    pub relay: Option<(SessionId, Time)>,
    /// `Notice::PeerUp` was reported for the peer.
    pub is_announced: bool,
    /// The peer's static record, once gossip has delivered it.
    pub record: Option<NodeRecord>,
    pub load: Load,
    /// The tasks that this node has placed on the peer, and that `load` does not count yet.
    pub placements: RecentPlacements,
    /// The last sign of life: a heartbeat, or a datagram or frame while the peer was not fenced (Rule 4).
    pub last_seen: Time,
    /// When the peer's last datagram arrived. Before the first one, when the session became known.
    pub datagram_at: Time,
    pub has_sent_datagram: bool,
    /// When the last heartbeat arrived, directly or through other nodes.
    pub heartbeat_at: Time,
    /// Gossip lists the peer, so the failure detector knows it.
    pub in_gossip: bool,
    /// When this node sent the newest datagram that the peer has echoed.
    pub last_echoed_at: Option<Time>,
    /// Since when the peer's echoes have had no gap as long as `fence_after`.
    pub(super) echoing_since: Time,
    /// This node has the peer's gossip records up to the version that its first reply announced (Rule 14).
    pub has_synced: bool,
    pub linked: bool,
    /// When the last link to the peer broke. Cleared when the peer echoes a datagram that was sent later.
    pub(super) link_broke_at: Option<Time>,
    pub(super) refusal: Refusal,
    /// When [`Members::newcomers_to_dial`](super::Members::newcomers_to_dial) last returned the peer.
    pub(super) dialled_at: Time,
    /// An estimate from the peer's echoes.
    pub(super) round_trip: Duration,
    /// Why and since when the peer counts as gone.
    pub gone: Option<(Gone, Time)>,
    pub(super) gone_by_report: bool,
    /// The phi failure detector considers the peer dead.
    pub(super) suspected: bool,
    /// Since when the peer has announced that it is fenced.
    pub fenced_since: Option<Time>,
    /// Since when the peer has announced that it is draining or leaving.
    pub draining_since: Option<Time>,
    /// The peer's tasks whose code did not stop on request, each with its epoch.
    pub unstoppable: Vec<(Name, Epoch)>,
    /// The peer's tasks that block its runtime, and so all its other tasks.
    pub blocking: Vec<Name>,
    pub is_overloaded: bool,
    /// The observers that saw the peer's address refuse connections, and got no answer from it (Rule 5).
    pub(super) death_observers: BTreeSet<SessionId>,
}

impl Peer {
    pub(super) fn new(now: Time) -> Self {
        Self {
            state: NodeState::Joining,
            header_version: 0,
            last_datagram_at: now,
            relay: None,
            is_announced: false,
            record: None,
            load: Load::default(),
            placements: RecentPlacements::default(),
            last_seen: now,
            datagram_at: now,
            has_sent_datagram: false,
            heartbeat_at: now,
            in_gossip: false,
            last_echoed_at: None,
            echoing_since: now,
            has_synced: false,
            linked: false,
            link_broke_at: None,
            refusal: Refusal::None,
            dialled_at: Time::ZERO,
            round_trip: Duration::ZERO,
            gone: None,
            gone_by_report: false,
            suspected: false,
            fenced_since: None,
            draining_since: None,
            unstoppable: Vec::new(),
            blocking: Vec::new(),
            is_overloaded: false,
            death_observers: BTreeSet::new(),
        }
    }

    /// Whether the peer can own tasks: it is up, cordoned or draining, and not gone.
    pub fn is_live(&self) -> bool {
        let holds = matches!(self.state, NodeState::Up | NodeState::Cordoned | NodeState::Draining);
        holds && self.gone.is_none() && !self.may_be_replay()
    }

    /// Whether the peer must be asked before a claim is settled (Rule 13). A joining peer is asked, because it may be
    /// up by now and claim names itself. A joining peer that was never met is not asked: it may be dead, and it could
    /// not be up without having contacted this node (Rule 14).
    pub fn must_be_asked(&self) -> bool {
        self.is_live() || self.is_joining()
    }

    pub fn echo_times(&self) -> Option<Echoes> {
        self.last_echoed_at
            .map(|newest| Echoes { echoed_at: newest, unbroken_since: self.echoing_since })
    }

    /// Whether this node has met the peer, and the peer is still joining.
    pub fn is_joining(&self) -> bool {
        self.gone.is_none()
            && self.was_met()
            && !self.may_be_replay()
            && self.state == NodeState::Joining
    }

    /// Whether this node has had direct contact with the peer, by datagram or link.
    pub const fn was_met(&self) -> bool {
        self.has_sent_datagram || self.linked
    }

    /// Whether the only evidence of the session is a report from another node.
    pub const fn is_second_hand(&self) -> bool {
        !self.has_sent_datagram && !self.linked && !self.in_gossip
    }

    /// Whether the session's datagrams could be replays of recorded traffic: none of them answers this node, and there
    /// is no other evidence of the session.
    pub(super) const fn may_be_replay(&self) -> bool {
        let answers = self.last_echoed_at.is_some() || self.linked || self.link_broke_at.is_some();
        self.has_sent_datagram && !answers && !self.in_gossip && self.relay.is_none()
    }

    /// Whether this node expects echoes from the peer: it has met the peer, whose session has not ended. In `lonely`
    /// and `quorum`, missing echoes lead to self-fencing.
    pub const fn may_echo(&self) -> bool {
        self.was_met() && !self.may_be_replay() && !self.has_ended()
    }

    /// Whether the session has left or was superseded, so that no link to it can come up again.
    pub const fn has_ended(&self) -> bool {
        matches!(self.gone, Some((Gone::Left | Gone::Superseded, _)))
    }

    /// Whether the peer was announced to users, and its session has not ended.
    pub const fn is_shown_to_users(&self) -> bool {
        self.is_announced && !self.has_ended()
    }

    /// Whether the peer was announced to users, and is not gone.
    pub const fn is_present(&self) -> bool {
        self.is_announced && self.gone.is_none()
    }

    pub fn is_up(&self) -> bool {
        self.is_live() && self.state == NodeState::Up
    }

    /// Whether the peer's service has passed its own readiness check, or has none.
    pub fn passed_readiness(&self) -> bool {
        self.load.check == CheckState::Passed
    }

    /// Whether this node has met the peer, which has finished joining, and is neither leaving nor gone.
    pub(crate) fn has_been_up(&self) -> bool {
        let was_up = match self.state {
            NodeState::Joining | NodeState::Leaving => false,
            // A node that is stopped while it joins also drains, but it runs nothing.
            NodeState::Draining => self.load.running > 0,
            _ => true,
        };
        was_up && self.gone.is_none() && self.was_met() && !self.may_be_replay()
    }

    /// Whether the peer may be given copies to keep. A cordoned node qualifies: it accepts no tasks, but it stays.
    pub fn can_be_replica(&self) -> bool {
        self.is_live() && self.state != NodeState::Draining
    }

    /// Applies the state from a datagram header, unless a newer one is known: datagrams can be reordered, and relayed
    /// headers are late. Returns whether the state has changed.
    pub(super) fn apply_header(&mut self, now: Time, state: NodeState, version: u64) -> bool {
        if version < self.header_version {
            return false;
        }
        if version > self.header_version {
            self.last_datagram_at = now;
        }
        self.header_version = version;
        self.fenced_since = state.is_fenced().then(|| self.fenced_since.unwrap_or(now));
        let drains = matches!(state, NodeState::Draining | NodeState::Leaving);
        self.draining_since = drains.then(|| self.draining_since.unwrap_or(now));
        std::mem::replace(&mut self.state, state) != state
    }

    /// Applies the state from a `Message::State`. A build that does not number its headers sends version 0.
    pub fn apply_state_message(&mut self, now: Time, state: NodeState, version: u64) {
        self.apply_header(now, state, if version == 0 { self.header_version } else { version });
    }

    pub(super) fn unlink(&mut self, now: Time) {
        if std::mem::take(&mut self.linked) {
            self.link_broke_at = Some(now);
        }
    }

    /// Whether the peer is gone by stronger evidence than silence.
    pub const fn is_surely_gone(&self) -> bool {
        matches!(self.gone, Some((Gone::Left | Gone::Superseded | Gone::Dead, _)))
    }

    pub const fn is_known_dead(&self) -> bool {
        matches!(self.gone, Some((Gone::Dead, _)))
    }

    /// Reverses another node's report that the peer is gone. Returns whether there was such a report.
    pub(super) fn undo_gone_report(&mut self) -> bool {
        let wrong = std::mem::take(&mut self.gone_by_report) && self.gone.is_some();
        if wrong {
            self.gone = None;
            self.death_observers.clear();
        }
        wrong
    }

    /// Reverses the inference that the peer is silent or dead. Returns whether it had counted as either.
    pub(super) fn revive(&mut self) -> bool {
        self.death_observers.clear();
        if matches!(self.gone, Some((Gone::Silent | Gone::Dead, _))) {
            self.gone = None;
            return true;
        }
        false
    }
}
