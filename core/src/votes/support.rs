//! Whose votes a claim has, and by which of them it stands.

use std::time::Duration;

use litemap::LiteMap;

use crate::ids::SessionId;
use crate::lease::Epoch;
use crate::time::Time;

/// What a session has echoed of mine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Echoes {
    /// When the newest datagram was sent that it has echoed.
    pub newest: Time,
    /// Since when none has been missing for F.
    pub unbroken: Time,
}

impl Echoes {
    /// Takes an echo in that came `now`, of what was sent at `sent`. Where the one before it is too old, whoever
    /// echoes may have given away meanwhile what it had given to this session.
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
    /// The epoch they were first asked for under: the name has not been let go of since.
    since: Epoch,
    by: LiteMap<SessionId, Asked>,
}

#[derive(Clone, Copy, Debug)]
struct Asked {
    /// When it was asked last.
    at: Time,
    /// When it was asked what it has said yes to.
    yes: Option<Time>,
}

impl Votes {
    /// A voter is being asked.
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

    /// A voter has said yes to what was sent at `sent`. Under a later epoch of the same claim that counts as well:
    /// the voter gives the name to nobody else as long as this session lives and has not let go of it.
    pub fn yes(&mut self, voter: &SessionId, epoch: Epoch, sent: Time) {
        let asked = self.by.get_mut(voter).filter(|asked| sent <= asked.at);
        if let Some(asked) = asked.filter(|_| epoch >= self.since) {
            asked.yes = asked.yes.max(Some(sent));
        }
    }

    /// When a voter was asked last.
    pub fn asked(&self, voter: &SessionId) -> Option<Time> {
        self.by.get(voter).map(|asked| asked.at)
    }

    /// Whom this node has asked.
    pub fn voters(&self) -> impl Iterator<Item = &SessionId> {
        self.by.keys()
    }

    /// Whether a voter's echoes count: none has been missing since it was asked.
    pub fn counts(&self, voter: &SessionId, echoes: Option<Echoes>) -> bool {
        let yes = self.by.get(voter).and_then(|asked| asked.yes);
        yes.zip(echoes).is_some_and(|(yes, echoes)| echoes.unbroken <= yes)
    }

    /// s*: the send time of the freshest datagram that so many voters have echoed, it or a later one. None where
    /// fewer have voted for the claim.
    pub fn evidence(
        &self,
        quorum: usize,
        echoes: impl Fn(&SessionId) -> Option<Echoes>,
    ) -> Option<Time> {
        // Of a voter that was started again both lives may be here, and it is still one.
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
