//! The index of what each session has published: the names that it claims, and which of its claims have stopped.

use std::collections::{BTreeMap, BTreeSet};

use super::claim::{Claim, Phase};
use super::claims::{Claims, told_released};
use super::ids::{Name, SessionId};

/// An index over the claims of all names, by session.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Published {
    by_session: BTreeMap<SessionId, Numbered>,
    /// What each session's header says has stopped.
    released: BTreeMap<SessionId, Released>,
}

/// The names that a session claims, each with the number of its claim. Two names have the same number
/// only if the session errs. No name is `None`, which is the bound of a range.
type Numbered = BTreeSet<(u64, Option<Name>)>;

/// The claims of a session that have stopped, by number (Rule 2).
#[derive(Clone, Debug, Default, PartialEq)]
struct Released {
    watermark: u64,
    listed: BTreeSet<u64>,
}

impl Released {
    fn covers(&self, number: u64) -> bool {
        number <= self.watermark || self.listed.contains(&number)
    }
}

impl Published {
    /// Bound on single releases remembered of a session.
    const MAX_LISTED: usize = 64;

    /// Takes a session's claim in, see `Claims::merge`. Returns whether anything changed.
    pub fn merge(&mut self, claims: &mut Claims, mut claim: Claim) -> bool {
        claims.raise(claim.epoch);
        if let Phase::Transferred { epoch, .. } = claim.phase {
            claims.raise(epoch);
        }
        // The header can overtake the claim that it speaks of.
        if claim.phase.is_held() && self.is_covered(&claim) {
            told_released(&mut claim);
        }
        let (session, name, number) = (claim.session.clone(), claim.name.clone(), claim.number);
        let (changed, old) = claims.merge(claim);
        if !changed {
            return false;
        }
        let published = self.by_session.entry(session).or_default();
        if let Some(old) = old {
            published.remove(&(old.number, Some(old.name)));
        }
        published.insert((number, Some(name)));
        true
    }

    /// Drops a session's claim. Its epoch stays remembered.
    pub fn remove(&mut self, claims: &mut Claims, session: &SessionId) -> Option<Claim> {
        let removed = claims.remove(session)?;
        if let Some(published) = self.by_session.get_mut(session) {
            published.remove(&(removed.number, Some(removed.name.clone())));
            if published.is_empty() {
                self.by_session.remove(session);
            }
        }
        Some(removed)
    }

    /// Forgets a name altogether, its highest epoch too.
    pub fn forget(&mut self, claims: &mut Claims) {
        let sessions: Vec<SessionId> = claims.iter().map(|claim| claim.session.clone()).collect();
        for session in sessions {
            self.remove(claims, &session);
        }
        *claims = Claims::default();
    }

    /// Counts every live claim of a session numbered at most `watermark`, or listed, as released (Rule 2). Returns the
    /// names of which it may have one. A header that says nothing new costs nothing.
    pub fn release(&mut self, session: &SessionId, watermark: u64, listed: &[u64]) -> Vec<Name> {
        let known = self.released.entry(session.clone()).or_default();
        let news: Vec<u64> =
            listed.iter().copied().filter(|n| !known.covers(*n)).take(Self::MAX_LISTED).collect();
        if watermark <= known.watermark && news.is_empty() {
            return Vec::new();
        }
        // A header can be overtaken by a later one.
        let risen = known.watermark..watermark.max(known.watermark);
        known.watermark = risen.end;
        known.listed.extend(&news);
        known.listed.retain(|number| *number > risen.end);
        while known.listed.len() > Self::MAX_LISTED {
            known.listed.pop_first();
        }
        let Some(published) = self.by_session.get(session) else {
            return Vec::new();
        };
        let from = |first: u64| published.range((first, None)..);
        let below = from(risen.start)
            .skip_while(|it| it.0 == risen.start)
            .take_while(|it| it.0 <= risen.end);
        let single = news.iter().flat_map(|number| from(*number).take_while(|it| it.0 == *number));
        below.chain(single).filter_map(|(_, name)| name.clone()).collect()
    }

    /// What a session's header has said to have stopped: all up to a number, and single later ones.
    pub fn released(&self, session: &SessionId) -> (u64, Vec<u64>) {
        self.released.get(session).map_or((0, Vec::new()), |known| {
            (known.watermark, known.listed.iter().copied().collect())
        })
    }

    /// Whether its session's header says that this claim has stopped: then its phase may be an inference.
    pub fn is_covered(&self, claim: &Claim) -> bool {
        self.released.get(&claim.session).is_some_and(|known| known.covers(claim.number))
    }

    /// Forgets what a session's header said.
    pub fn forget_session(&mut self, session: &SessionId) {
        self.released.remove(session);
    }

    /// Whether a session has any claim.
    pub fn has_any_of(&self, session: &SessionId) -> bool {
        self.by_session.contains_key(session)
    }

    /// The names a session has claims of.
    pub fn names_of(&self, session: &SessionId) -> Vec<Name> {
        let claims = self.by_session.get(session).into_iter().flatten();
        let mut names: Vec<Name> = claims.filter_map(|(_, name)| name.clone()).collect();
        names.sort_unstable();
        names
    }

    /// How much is kept: sessions with claims, sessions' releases.
    #[cfg(test)]
    pub fn sizes(&self) -> [usize; 2] {
        [self.by_session.len(), self.released.len()]
    }
}
