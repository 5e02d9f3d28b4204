//! The voter's side of voting: to which session it grants a name, and when it refuses (Rule 25).

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{Name, SessionId};
use crate::later::grows;
use crate::lease::Epoch;
use crate::limits;
use crate::planted::{Bug, planted};
use crate::time::Time;

/// A session's request for a vote on one name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ballot {
    pub name: Name,
    /// The epoch of the session's claim.
    pub epoch: Epoch,
    /// The failure timeout of the session's claim.
    pub silence_floor: Duration,
    /// Claims of other sessions that the sender knows to have stopped. The voter may not know that yet.
    #[serde(deserialize_with = "limits::rows::<_, _, { limits::OF_ONE }>")]
    pub stopped: Vec<(SessionId, Epoch)>,
    /// The send time on the sender's clock, which the answer repeats.
    pub sent: Time,
}

/// Why a voter does not vote for a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Denial {
    /// Another session has the name, as far as the voter knows.
    Held(SessionId),
    /// The voter has seen this epoch of the name, which is at least the ballot's.
    Outbid(Epoch),
    /// The voter has just started, and votes of its previous process may still count. Ask again after this time.
    Later(Duration),
    /// The voter has reached its limit of names.
    Full,
}

grows!(Denial, "Full");

/// What the voter's node knows of other sessions' claims to the name of a ballot.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The highest epoch under which another session has claimed the name.
    pub epoch: Option<Epoch>,
    /// The other sessions that own the task, each with its claim's epoch and failure timeout.
    pub owners: Vec<(SessionId, Epoch, Duration)>,
}

/// The votes that this node has given since its process started.
#[derive(Clone, Debug)]
pub struct Voter {
    /// This node's failure timeout.
    floor: Duration,
    /// When this voter started. It does not know the votes of its previous process.
    born: Time,
    /// The most names for which votes are remembered.
    limit: usize,
    swept: Time,
    given: BTreeMap<Name, Given>,
}

/// The latest vote for a name.
#[derive(Clone, Debug)]
pub(super) struct Given {
    pub(super) to: SessionId,
    pub(super) epoch: Epoch,
    /// How long the holder must be silent before another session can get the vote.
    pub(super) floor: Duration,
    pub(super) at: Time,
    /// The holder has released the name. The name is free, but this epoch cannot be granted again.
    pub(super) stopped: bool,
}

impl Voter {
    /// Creates a voter that has given no votes.
    pub const fn new(born: Time, floor: Duration, limit: usize) -> Self {
        Self { floor, born, limit, swept: born, given: BTreeMap::new() }
    }

    /// When this voter begins to vote. Until then, the votes of its previous process may still count.
    pub fn begins(&self) -> Time {
        self.born + self.floor
    }

    /// Grants a name to a session. `news` returns a session's last sign of life, by any path (Rule 4).
    ///
    /// # Errors
    /// See [`Denial`]. A denial leaves the voter unchanged.
    pub fn vote(
        &mut self,
        now: Time,
        to: &SessionId,
        ballot: &Ballot,
        seen: &Seen,
        news: impl Fn(&SessionId) -> Option<Time>,
    ) -> Result<(), Denial> {
        let age = now.since(self.born);
        if age < self.floor {
            return Err(Denial::Later(self.floor.saturating_sub(age)));
        }
        if planted(Bug::TwoVotes) {
            return Ok(());
        }
        let stopped =
            |of: &SessionId, epoch| ballot.stopped.iter().any(|(s, e)| s == of && *e >= epoch);
        let lives = |of: &SessionId, since: Time, floor: Duration| {
            let heard = news(of).map_or(since, |news| news.max(since));
            now.since(heard) < floor.max(self.floor)
        };
        if let Some(given) = self.given.get(&ballot.name) {
            // The holder asks again, because an answer was lost or its echoes have lapsed.
            if given.to == *to && given.epoch == ballot.epoch && !given.stopped {
                return Ok(());
            }
            if ballot.epoch <= given.epoch {
                return Err(Denial::Outbid(given.epoch));
            }
            if given.to != *to
                && !given.stopped
                && !stopped(&given.to, given.epoch)
                && lives(&given.to, given.at, given.floor)
            {
                return Err(Denial::Held(given.to.clone()));
            }
        } else if self.given.len() >= self.limit {
            return Err(Denial::Full);
        }
        if let Some(above) = seen.epoch.filter(|epoch| *epoch >= ballot.epoch) {
            return Err(Denial::Outbid(above));
        }
        let owner = seen.owners.iter().find(|(owner, epoch, floor)| {
            owner != to && !stopped(owner, *epoch) && lives(owner, Time::ZERO, *floor)
        });
        if let Some((owner, ..)) = owner {
            return Err(Denial::Held(owner.clone()));
        }
        let (to, epoch) = (to.clone(), ballot.epoch);
        let given = Given { to, epoch, floor: ballot.silence_floor, at: now, stopped: false };
        self.given.insert(ballot.name.clone(), given);
        Ok(())
    }

    /// Records that a session has released a name, or never had it, under `epoch` and all lower epochs.
    pub fn stopped(&mut self, name: &Name, of: &SessionId, epoch: Epoch) {
        if let Some(given) = self.given.get_mut(name)
            && given.to == *of
            && given.epoch <= epoch
        {
            given.stopped = true;
        }
    }

    /// Forgets a retired name, unless a session still counts on the vote.
    pub fn forget(&mut self, name: &Name) {
        if self.given.get(name).is_some_and(|given| given.stopped) {
            self.given.remove(name);
        }
    }

    /// Returns the session that has this voter's vote for a name, and the epoch.
    pub fn given(&self, name: &Name) -> Option<(&SessionId, Epoch)> {
        let given = self.given.get(name).filter(|given| !given.stopped)?;
        Some((&given.to, given.epoch))
    }

    /// Forgets each vote that is twice the failure timeout old, if its holder has released the name or has been silent
    /// for that long. No session counts on such a vote any more.
    pub fn sweep(&mut self, now: Time, news: impl Fn(&SessionId) -> Option<Time>) {
        let floor = self.floor;
        if now.since(self.swept) < floor {
            return;
        }
        self.swept = now;
        self.given.retain(|_, given| {
            let heard = news(&given.to).filter(|_| !given.stopped);
            let last = heard.map_or(given.at, |news| news.max(given.at));
            now.since(last) < given.floor.max(floor) * 2
        });
    }

    /// The number of names with a remembered vote.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.given.len()
    }

    #[cfg(test)]
    pub(super) const fn names(&self) -> &BTreeMap<Name, Given> {
        &self.given
    }

    #[cfg(test)]
    pub(super) const fn born(&self) -> Time {
        self.born
    }
}
