//! One session, and what is known of it.

use std::collections::BTreeSet;

use crate::ids::{Name, SessionId};
use crate::io::Gone;
use crate::lease::Epoch;
use crate::placement::Placed;
use crate::record::{Check, Load, NodeRecord, NodeState};
use crate::time::Time;
use crate::votes::Echoes;

/// What is known of one session other than mine.
#[derive(Clone, Debug)]
pub struct Peer {
    /// From its newest header that is known, its own or passed on.
    pub state: NodeState,
    /// That header's version; 0 before the first one.
    pub version: u64,
    /// When a header of it was news here last.
    pub said: Time,
    /// Who has a link to it and passed on last what it says, and when: relays go there.
    pub via: Option<(SessionId, Time)>,
    /// Told of as being there.
    pub announced: bool,
    /// Its static record, once read.
    pub record: Option<NodeRecord>,
    /// Its load.
    pub load: Load,
    /// The tasks that this node has placed there, and that the load does not count yet.
    pub placed: Placed,
    /// A heartbeat or a sealed datagram that was not fenced (Rule 4).
    pub news: Time,
    /// The last sealed datagram; before the first one, when the session became known.
    pub direct: Time,
    /// A sealed datagram of it has come, not only word of it.
    pub met: bool,
    /// The last heartbeat by any path.
    pub heartbeat: Time,
    /// Gossip carries it, and so its failure detector knows it.
    pub gossiped: bool,
    /// When I sent the newest datagram that it echoed.
    pub echoed: Option<Time>,
    /// Since when none of its echoes has been missing for F.
    pub(super) unbroken: Time,
    /// Its records are here up to the version its first reply showed (Rule 14).
    pub caught_up: bool,
    /// A link to it is up.
    pub linked: bool,
    /// When its last link broke, unless an echo of what was sent later has shown that it lives.
    pub(super) broke: Option<Time>,
    /// Why it counts as gone, if it does, and since when.
    pub gone: Option<(Gone, Time)>,
    /// That it is gone is only the word of others.
    pub(super) rumoured: bool,
    /// The failure detector holds it for dead.
    pub(super) suspected: bool,
    /// Since when it has said that it is fenced.
    pub fenced: Option<Time>,
    /// Since when it has said that it drains.
    pub drains: Option<Time>,
    /// Tasks whose code did not stop there when it was told to, and under which epoch.
    pub unstoppable: Vec<(Name, Epoch)>,
    /// Tasks that keep all others there from running.
    pub blocking: Vec<Name>,
    /// It has said that it is overloaded.
    pub is_overloaded: bool,
    /// Observers that saw its link break and its address refuse (Rule 5).
    pub(super) dead_to: BTreeSet<SessionId>,
}

impl Peer {
    pub(super) fn new(now: Time) -> Self {
        Self {
            state: NodeState::Joining,
            version: 0,
            said: now,
            via: None,
            announced: false,
            record: None,
            load: Load::default(),
            placed: Placed::default(),
            news: now,
            direct: now,
            met: false,
            heartbeat: now,
            gossiped: false,
            echoed: None,
            unbroken: now,
            caught_up: false,
            linked: false,
            broke: None,
            gone: None,
            rumoured: false,
            suspected: false,
            fenced: None,
            drains: None,
            unstoppable: Vec::new(),
            blocking: Vec::new(),
            is_overloaded: false,
            dead_to: BTreeSet::new(),
        }
    }

    /// Holds names: up, cordoned or draining, and not gone.
    pub fn is_live(&self) -> bool {
        let holds = matches!(self.state, NodeState::Up | NodeState::Cordoned | NodeState::Draining);
        holds && self.gone.is_none() && !self.may_be_recorded()
    }

    /// Is asked when a name is settled (Rule 13): live, or joining, since it may be up by now and
    /// claim names itself. One that was never met, perhaps a corpse that gossip tells of, is not:
    /// if it is up it has caught up with this node, and so has been met (Rule 14).
    pub fn is_asked(&self) -> bool {
        self.is_live() || self.joins()
    }

    /// What it has echoed of mine.
    pub fn echoes(&self) -> Option<Echoes> {
        self.echoed.map(|newest| Echoes { newest, unbroken: self.unbroken })
    }

    /// Has shown itself, and is not up yet.
    pub fn joins(&self) -> bool {
        self.gone.is_none()
            && self.was_met()
            && !self.may_be_recorded()
            && self.state == NodeState::Joining
    }

    /// Has shown itself: it is not only told of.
    pub const fn was_met(&self) -> bool {
        self.met || self.linked
    }

    /// Nothing has shown that it exists but what others say.
    pub const fn is_hearsay(&self) -> bool {
        !self.met && !self.linked && !self.gossiped
    }

    /// Only datagrams of its own speak for it, and none of them answers this node: whoever has recorded them can
    /// send them again (X2).
    pub(super) const fn may_be_recorded(&self) -> bool {
        let answers = self.echoed.is_some() || self.linked || self.broke.is_some();
        self.met && !answers && !self.gossiped && self.via.is_none()
    }

    /// Was heard, and has not said that it is no more: in `lonely` and `quorum` it is missed.
    pub const fn may_echo(&self) -> bool {
        self.was_met() && !self.may_be_recorded() && !self.has_ended()
    }

    /// Has said goodbye, or a newer process has replaced it: no link to it is to be had again.
    pub const fn has_ended(&self) -> bool {
        matches!(self.gone, Some((Gone::Left | Gone::Superseded, _)))
    }

    /// People were told that it is there, and not that it has left.
    pub const fn is_listed(&self) -> bool {
        self.announced && !self.has_ended()
    }

    /// People were told that it is there, and it still is.
    pub const fn is_present(&self) -> bool {
        self.announced && self.gone.is_none()
    }

    /// May be given tasks.
    pub fn is_up(&self) -> bool {
        self.is_live() && self.state == NodeState::Up
    }

    /// Whether its service has passed its own readiness check, or has none.
    pub fn is_checked(&self) -> bool {
        self.load.check == Check::Passed
    }

    /// Whether this node has met the peer, and the peer has been up.
    pub(crate) fn is_established(&self) -> bool {
        let was_up = match self.state {
            NodeState::Joining | NodeState::Leaving => false,
            // A node that is stopped while it joins also drains, but it runs nothing.
            NodeState::Draining => self.load.running > 0,
            _ => true,
        };
        was_up && self.gone.is_none() && self.was_met() && !self.may_be_recorded()
    }

    /// May be given what others are to keep for it: a cordoned node takes no tasks, and stays.
    pub fn keeps(&self) -> bool {
        self.is_live() && self.state != NodeState::Draining
    }

    /// Takes a header's state in, unless it is older than what is known: datagrams overtake each other,
    /// and what is passed on is late. Returns whether the state has changed.
    pub(super) fn says(&mut self, now: Time, state: NodeState, version: u64) -> bool {
        if version < self.version {
            return false;
        }
        if version > self.version {
            self.said = now;
        }
        self.version = version;
        self.fenced = state.is_fenced().then(|| self.fenced.unwrap_or(now));
        let drains = matches!(state, NodeState::Draining | NodeState::Leaving);
        self.drains = drains.then(|| self.drains.unwrap_or(now));
        std::mem::replace(&mut self.state, state) != state
    }

    /// A message on a link says its state; version 0 from a build that does not number headers.
    pub fn states(&mut self, now: Time, state: NodeState, version: u64) {
        self.says(now, state, if version == 0 { self.version } else { version });
    }

    pub(super) fn unlink(&mut self, now: Time) {
        if std::mem::take(&mut self.linked) {
            self.broke = Some(now);
        }
    }

    /// Gone for a reason that needs no silence.
    pub const fn is_surely_gone(&self) -> bool {
        matches!(self.gone, Some((Gone::Left | Gone::Superseded | Gone::Dead, _)))
    }

    pub const fn is_known_dead(&self) -> bool {
        matches!(self.gone, Some((Gone::Dead, _)))
    }

    /// The session itself shows that those are wrong who say that it is gone.
    pub(super) fn refute(&mut self) -> bool {
        let wrong = std::mem::take(&mut self.rumoured) && self.gone.is_some();
        if wrong {
            self.gone = None;
            self.dead_to.clear();
        }
        wrong
    }

    /// A sealed datagram of the session itself undoes a verdict that was only an inference.
    pub(super) fn revive(&mut self) -> bool {
        self.dead_to.clear();
        if matches!(self.gone, Some((Gone::Silent | Gone::Dead, _))) {
            self.gone = None;
            return true;
        }
        false
    }
}
