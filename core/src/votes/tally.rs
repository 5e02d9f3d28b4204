//! The claimant's side of voting: which voters have granted a claim, and which of those votes still count.

use std::time::Duration;

use litemap::LiteMap;

use crate::ids::SessionId;
use crate::lease::Epoch;
use crate::time::Time;

/// A peer's acknowledgements (*echoes*) of this node's datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Echoes {
    /// The send time of the newest datagram that the peer has acknowledged.
    pub echoed_at: Time,
    /// Since this time, no gap between acknowledgements has reached the self-fencing timeout, `fence_after`.
    pub unbroken_since: Time,
}

impl Echoes {
    /// Records that a datagram sent at `sent` was acknowledged `now`. A gap of `fence_after` resets `unbroken_since`,
    /// because the peer may meanwhile have given its votes to another session.
    #[must_use]
    pub fn updated(before: Option<Self>, now: Time, sent: Time, fence_after: Duration) -> Self {
        match before {
            Some(Self { echoed_at, unbroken_since }) if now.since(echoed_at) < fence_after => {
                Self { echoed_at: echoed_at.max(sent), unbroken_since }
            }
            _ => Self { echoed_at: sent, unbroken_since: now },
        }
    }
}

/// The votes for one claim of this node.
#[derive(Clone, Debug, Default)]
pub struct Votes {
    /// The epoch of the first request. This node has not released the name since.
    first_epoch: Epoch,
    by_voter: LiteMap<SessionId, VoteRequest>,
}

#[derive(Clone, Copy, Debug)]
struct VoteRequest {
    /// When the voter was last asked.
    sent_at: Time,
    /// The send time of the latest request that the voter has granted.
    granted_at: Option<Time>,
}

impl Votes {
    pub fn record_request(&mut self, voter: &SessionId, epoch: Epoch, now: Time) {
        if self.by_voter.is_empty() {
            self.first_epoch = epoch;
        }
        match self.by_voter.get_mut(voter) {
            Some(request) => request.sent_at = now,
            None => {
                self.by_voter.insert(voter.clone(), VoteRequest { sent_at: now, granted_at: None });
            }
        }
    }

    /// Records that a voter has granted the request sent at `sent`. The vote also counts for later epochs of the same
    /// claim, because the voter refuses other sessions until this one dies or releases the name.
    pub fn record_grant(&mut self, voter: &SessionId, epoch: Epoch, sent: Time) {
        let request = self.by_voter.get_mut(voter).filter(|request| sent <= request.sent_at);
        if let Some(request) = request.filter(|_| epoch >= self.first_epoch) {
            request.granted_at = request.granted_at.max(Some(sent));
        }
    }

    pub fn last_asked_at(&self, voter: &SessionId) -> Option<Time> {
        self.by_voter.get(voter).map(|request| request.sent_at)
    }

    pub fn voters(&self) -> impl Iterator<Item = &SessionId> {
        self.by_voter.keys()
    }

    /// Whether a voter has granted the claim, and has acknowledged this node's datagrams without a lapse since then.
    pub fn is_vote_valid(&self, voter: &SessionId, echoes: Option<Echoes>) -> bool {
        let granted = self.by_voter.get(voter).and_then(|request| request.granted_at);
        granted.zip(echoes).is_some_and(|(granted, echoes)| echoes.unbroken_since <= granted)
    }

    /// Returns the latest send time up to which `quorum` voters with valid votes have acknowledged this node's
    /// datagrams, or `None` if too few votes are valid. The self-fencing timeout runs from that time (Rule 25).
    pub fn quorum_echoed_at(
        &self,
        quorum: usize,
        echoes: impl Fn(&SessionId) -> Option<Echoes>,
    ) -> Option<Time> {
        // A restarted voter may appear with two sessions, and must count only once.
        let mut newest: LiteMap<&str, Time> = LiteMap::new();
        for voter in self.by_voter.keys() {
            if let Some(echoes) =
                echoes(voter).filter(|echoes| self.is_vote_valid(voter, Some(*echoes)))
            {
                let node = voter.node.as_str();
                let known = newest.get(node).copied();
                newest.insert(node, echoes.echoed_at.max(known.unwrap_or_default()));
            }
        }
        let mut newest: Vec<Time> = newest.values().copied().collect();
        newest.sort_unstable_by(|a, b| b.cmp(a));
        newest.get(quorum.checked_sub(1)?).copied()
    }
}
