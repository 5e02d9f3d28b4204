//! The voter's side of voting: to which session it grants a name, and when it refuses (Rule 25).

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::forward_compat::grows;
use crate::ids::{Name, SessionId};
use crate::lease::Epoch;
use crate::limits;
use crate::planted::{Bug, planted};
use crate::time::Time;

/// A session's request for a vote on one name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ballot {
    pub name: Name,
    pub epoch: Epoch,
    /// The failure timeout of the session's claim.
    pub silence_floor: Duration,
    /// Claims of other sessions that the sender knows to have stopped. The voter may not know that yet.
    #[serde(deserialize_with = "limits::rows::<_, _, { limits::PER_NAME }>")]
    pub stopped: Vec<(SessionId, Epoch)>,
    /// The send time on the sender's clock, which the answer repeats.
    #[serde(rename = "sent")]
    pub sent_at: Time,
}

/// Why a voter does not vote for a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Denial {
    /// Another session has the name, as far as the voter knows.
    Held(SessionId),
    /// The name is free, but the voter has seen this epoch of it, which is at least the ballot's.
    Outbid(Epoch),
    /// The voter has just started, and votes of its previous process may still count. Ask again after this delay.
    Later(Duration),
    /// The voter has reached its limit of names.
    Full,
}

grows!(Denial, "Full");

/// What the voter's node knows of other sessions' claims to the name of a ballot.
#[derive(Clone, Debug, Default)]
pub struct RivalClaims {
    pub highest_epoch: Option<Epoch>,
    /// The other sessions that own the task, each with its claim's epoch and failure timeout.
    pub owners: Vec<(SessionId, Epoch, Duration)>,
}

/// The votes that this node has given since its process started.
#[derive(Clone, Debug)]
pub struct Voter {
    failure_timeout: Duration,
    /// When this process started. The votes that the node gave before then are unknown.
    started_at: Time,
    /// The most names for which votes are remembered.
    max_names: usize,
    last_sweep_at: Time,
    granted: BTreeMap<Name, GrantedVote>,
}

/// The latest vote for a name.
#[derive(Clone, Debug)]
pub(super) struct GrantedVote {
    pub(super) to: SessionId,
    pub(super) epoch: Epoch,
    /// How long the holder must be silent before another session can get the vote.
    pub(super) failure_timeout: Duration,
    pub(super) granted_at: Time,
    /// The holder has released the name. The name is free, but this epoch cannot be granted again.
    pub(super) is_released: bool,
}

impl Voter {
    pub const fn new(started_at: Time, failure_timeout: Duration, max_names: usize) -> Self {
        Self {
            failure_timeout,
            started_at,
            max_names,
            last_sweep_at: started_at,
            granted: BTreeMap::new(),
        }
    }

    /// When this voter begins to vote. Until then, the votes of its previous process may still count.
    pub fn first_vote_at(&self) -> Time {
        self.started_at + self.failure_timeout
    }

    /// Grants a name to a session. `last_seen` returns a session's last sign of life, by any path (Rule 4).
    ///
    /// # Errors
    /// See [`Denial`]. A denial leaves the voter unchanged.
    pub fn vote(
        &mut self,
        now: Time,
        to: &SessionId,
        ballot: &Ballot,
        rivals: &RivalClaims,
        last_seen: impl Fn(&SessionId) -> Option<Time>,
    ) -> Result<(), Denial> {
        let age = now.since(self.started_at);
        if age < self.failure_timeout {
            return Err(Denial::Later(self.failure_timeout.saturating_sub(age)));
        }
        if planted(Bug::TwoVotes) {
            return Ok(());
        }
        let stopped =
            |of: &SessionId, epoch| ballot.stopped.iter().any(|(s, e)| s == of && *e >= epoch);
        let is_alive = |of: &SessionId, since: Time, failure_timeout: Duration| {
            let seen_at = last_seen(of).map_or(since, |last_seen| last_seen.max(since));
            now.since(seen_at) < failure_timeout.max(self.failure_timeout)
        };
        let last_vote = self.granted.get(&ballot.name);
        if let Some(vote) = last_vote.filter(|vote| !vote.is_released) {
            // The holder asks again, because an answer was lost or this voter's acknowledgements have lapsed.
            if vote.to == *to && vote.epoch == ballot.epoch {
                return Ok(());
            }
            if vote.to != *to
                && !stopped(&vote.to, vote.epoch)
                && is_alive(&vote.to, vote.granted_at, vote.failure_timeout)
            {
                return Err(Denial::Held(vote.to.clone()));
            }
        }
        let owner = rivals.owners.iter().find(|(owner, epoch, failure_timeout)| {
            owner != to && !stopped(owner, *epoch) && is_alive(owner, Time::ZERO, *failure_timeout)
        });
        if let Some((owner, ..)) = owner {
            return Err(Denial::Held(owner.clone()));
        }
        // `Outbid` makes the sender raise its epoch, so `Held` comes first: a replaced owner must stay below its taker.
        let highest_epoch = rivals.highest_epoch.max(last_vote.map(|vote| vote.epoch));
        if let Some(above) = highest_epoch.filter(|epoch| *epoch >= ballot.epoch) {
            return Err(Denial::Outbid(above));
        }
        if last_vote.is_none() && self.granted.len() >= self.max_names {
            return Err(Denial::Full);
        }
        let (to, epoch) = (to.clone(), ballot.epoch);
        let vote = GrantedVote {
            to,
            epoch,
            failure_timeout: ballot.silence_floor,
            granted_at: now,
            is_released: false,
        };
        self.granted.insert(ballot.name.clone(), vote);
        Ok(())
    }

    /// Records that a session does not hold a name under `epoch` or any lower epoch, which frees its vote.
    pub fn record_release(&mut self, name: &Name, of: &SessionId, epoch: Epoch) {
        if let Some(vote) = self.granted.get_mut(name)
            && vote.to == *of
            && vote.epoch <= epoch
        {
            vote.is_released = true;
        }
    }

    /// Forgets the vote for a retired name, but only if its holder has released the name.
    pub fn forget(&mut self, name: &Name) {
        if self.granted.get(name).is_some_and(|vote| vote.is_released) {
            self.granted.remove(name);
        }
    }

    /// Returns the session that has this voter's vote for a name, and the epoch.
    pub fn granted(&self, name: &Name) -> Option<(&SessionId, Epoch)> {
        let vote = self.granted.get(name).filter(|vote| !vote.is_released)?;
        Some((&vote.to, vote.epoch))
    }

    /// Forgets each vote that is twice the failure timeout old, if its holder has released the name or has been silent
    /// for that long. No session counts on such a vote any more.
    pub fn sweep(&mut self, now: Time, last_seen: impl Fn(&SessionId) -> Option<Time>) {
        let failure_timeout = self.failure_timeout;
        if now.since(self.last_sweep_at) < failure_timeout {
            return;
        }
        self.last_sweep_at = now;
        self.granted.retain(|_, vote| {
            let seen_at = last_seen(&vote.to).filter(|_| !vote.is_released);
            let last = seen_at.map_or(vote.granted_at, |last_seen| last_seen.max(vote.granted_at));
            now.since(last) < vote.failure_timeout.max(failure_timeout) * 2
        });
    }

    /// The number of names with a remembered vote.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.granted.len()
    }

    #[cfg(test)]
    pub(super) const fn names(&self) -> &BTreeMap<Name, GrantedVote> {
        &self.granted
    }

    #[cfg(test)]
    pub(super) const fn started_at(&self) -> Time {
        self.started_at
    }
}
