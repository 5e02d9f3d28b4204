//! The claimant's side of voting: which voters have granted a claim, and which of those votes still count.

use std::time::Duration;

use litemap::LiteMap;

use crate::ids::SessionId;
use crate::lease::Epoch;
use crate::time::Time;

/// A peer's echoes of this node's datagrams, which prove that the peer receives them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Echoes {
    /// The send time of the newest datagram that the peer has echoed.
    pub newest: Time,
    /// Since when the echoes have never lapsed for the self-fencing timeout.
    pub unbroken: Time,
}

impl Echoes {
    /// Adds an echo that arrived `now`, of a datagram sent at `sent`. A lapse of `fence_after` starts a new period,
    /// because the peer may meanwhile have given its votes to another session.
    #[must_use]
    pub fn after(before: Option<Self>, now: Time, sent: Time, fence_after: Duration) -> Self {
        match before {
            Some(Self { newest, unbroken }) if now.since(newest) < fence_after => {
                Self { newest: newest.max(sent), unbroken }
            }
            _ => Self { newest: sent, unbroken: now },
        }
    }
}

/// The votes for one claim of this node.
#[derive(Clone, Debug, Default)]
pub struct Votes {
    /// The epoch of the first request. This node has not released the name since.
    since: Epoch,
    by: LiteMap<SessionId, Asked>,
}

#[derive(Clone, Copy, Debug)]
struct Asked {
    /// When the voter was last asked.
    at: Time,
    /// The send time of the latest request that the voter has granted.
    yes: Option<Time>,
}

impl Votes {
    /// Records that a request is being sent to a voter.
    pub fn ask(&mut self, voter: &SessionId, epoch: Epoch, now: Time) {
        if self.by.is_empty() {
            self.since = epoch;
        }
        match self.by.get_mut(voter) {
            Some(asked) => asked.at = now,
            None => {
                self.by.insert(voter.clone(), Asked { at: now, yes: None });
            }
        }
    }

    /// Records that a voter has granted the request sent at `sent`. The vote also counts for later epochs of the same
    /// claim, because the voter refuses other sessions until this one dies or releases the name.
    pub fn yes(&mut self, voter: &SessionId, epoch: Epoch, sent: Time) {
        let asked = self.by.get_mut(voter).filter(|asked| sent <= asked.at);
        if let Some(asked) = asked.filter(|_| epoch >= self.since) {
            asked.yes = asked.yes.max(Some(sent));
        }
    }

    /// When a voter was last asked.
    pub fn asked(&self, voter: &SessionId) -> Option<Time> {
        self.by.get(voter).map(|asked| asked.at)
    }

    /// The voters that this node has asked.
    pub fn voters(&self) -> impl Iterator<Item = &SessionId> {
        self.by.keys()
    }

    /// Whether a voter has granted the claim, and its echoes have not lapsed since that request.
    pub fn counts(&self, voter: &SessionId, echoes: Option<Echoes>) -> bool {
        let yes = self.by.get(voter).and_then(|asked| asked.yes);
        yes.zip(echoes).is_some_and(|(yes, echoes)| echoes.unbroken <= yes)
    }

    /// Returns the latest send time up to which `quorum` granting voters have echoed (s* in Rule 25), or `None` if
    /// fewer votes count. The self-fencing timeout runs from that time.
    pub fn evidence(
        &self,
        quorum: usize,
        echoes: impl Fn(&SessionId) -> Option<Echoes>,
    ) -> Option<Time> {
        // A restarted voter may appear with two sessions, and must count only once.
        let mut newest: LiteMap<&str, Time> = LiteMap::new();
        for voter in self.by.keys() {
            if let Some(echoes) = echoes(voter).filter(|echoes| self.counts(voter, Some(*echoes))) {
                let node = voter.node.as_str();
                let known = newest.get(node).copied();
                newest.insert(node, echoes.newest.max(known.unwrap_or_default()));
            }
        }
        let mut newest: Vec<Time> = newest.values().copied().collect();
        newest.sort_unstable_by(|a, b| b.cmp(a));
        newest.get(quorum.checked_sub(1)?).copied()
    }
}
