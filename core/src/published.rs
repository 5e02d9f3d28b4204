//! An index by session: the names that each session claims, and which of its claims have stopped.

use std::collections::{BTreeMap, BTreeSet};

use super::claim::{Claim, Phase};
use super::claims::{Claims, mark_released};
use super::ids::{Name, SessionId};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClaimIndex {
    by_session: BTreeMap<SessionId, NamesByNumber>,
    /// The stopped claims that each session has announced in its datagram headers.
    releases: BTreeMap<SessionId, Released>,
}

/// The names that a session claims, each with its claim's number. Only a faulty session gives two names one number.
/// `None` is never stored: it serves as the lower bound of a range.
type NamesByNumber = BTreeSet<(u64, Option<Name>)>;

/// The claims of a session that have stopped, by number (Rule 2).
#[derive(Clone, Debug, Default, PartialEq)]
struct Released {
    watermark: u64,
    above_watermark: BTreeSet<u64>,
}

impl Released {
    fn covers(&self, number: u64) -> bool {
        number <= self.watermark || self.above_watermark.contains(&number)
    }
}

impl ClaimIndex {
    /// The most entries of `Released::above_watermark` for one session.
    const MAX_LISTED: usize = 64;

    /// Adds a claim as `Claims::merge` does, and updates the index. Returns whether anything changed.
    pub fn merge(&mut self, claims: &mut Claims, mut claim: Claim) -> bool {
        claims.raise_epoch(claim.epoch);
        if let Phase::Transferred { epoch, .. } = claim.phase {
            claims.raise_epoch(epoch);
        }
        // The datagram header that releases a claim can arrive before the claim does.
        if claim.phase.holds_name() && self.is_released(&claim) {
            mark_released(&mut claim);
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

    /// Drops a session's claim. The name's highest epoch stays remembered.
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

    /// Drops all claims to a name, and also its highest epoch.
    pub fn forget(&mut self, claims: &mut Claims) {
        let sessions: Vec<SessionId> = claims.iter().map(|claim| claim.session.clone()).collect();
        for session in sessions {
            self.remove(claims, &session);
        }
        *claims = Claims::default();
    }

    /// Records that a session's claims up to `watermark`, and those `listed`, have stopped (Rule 2). Returns the names
    /// whose claims may be affected. A call without new releases is cheap.
    pub fn release(&mut self, session: &SessionId, watermark: u64, listed: &[u64]) -> Vec<Name> {
        let known = self.releases.entry(session.clone()).or_default();
        let newly_listed: Vec<u64> =
            listed.iter().copied().filter(|n| !known.covers(*n)).take(Self::MAX_LISTED).collect();
        if watermark <= known.watermark && newly_listed.is_empty() {
            return Vec::new();
        }
        // Datagrams can arrive out of order, so never lower the watermark.
        let risen = known.watermark..watermark.max(known.watermark);
        known.watermark = risen.end;
        known.above_watermark.extend(&newly_listed);
        known.above_watermark.retain(|number| *number > risen.end);
        while known.above_watermark.len() > Self::MAX_LISTED {
            known.above_watermark.pop_first();
        }
        let Some(published) = self.by_session.get(session) else {
            return Vec::new();
        };
        let from = |first: u64| published.range((first, None)..);
        let below = from(risen.start)
            .skip_while(|it| it.0 == risen.start)
            .take_while(|it| it.0 <= risen.end);
        let single =
            newly_listed.iter().flat_map(|number| from(*number).take_while(|it| it.0 == *number));
        below.chain(single).filter_map(|(_, name)| name.clone()).collect()
    }

    /// The number up to which all of a session's claims have stopped, and the numbers of stopped claims above it.
    pub fn releases(&self, session: &SessionId) -> (u64, Vec<u64>) {
        self.releases.get(session).map_or((0, Vec::new()), |known| {
            (known.watermark, known.above_watermark.iter().copied().collect())
        })
    }

    /// Whether a datagram header has announced that this claim has stopped, possibly before gossip shows that.
    pub fn is_released(&self, claim: &Claim) -> bool {
        self.releases.get(&claim.session).is_some_and(|known| known.covers(claim.number))
    }

    /// Forgets the releases that a session has announced.
    pub fn forget_session(&mut self, session: &SessionId) {
        self.releases.remove(session);
    }

    pub fn has_claims_of(&self, session: &SessionId) -> bool {
        self.by_session.contains_key(session)
    }

    pub fn names_of(&self, session: &SessionId) -> Vec<Name> {
        let claims = self.by_session.get(session).into_iter().flatten();
        let mut names: Vec<Name> = claims.filter_map(|(_, name)| name.clone()).collect();
        names.sort_unstable();
        names
    }

    /// The number of sessions with claims, and of sessions with releases.
    #[cfg(test)]
    pub fn sizes(&self) -> [usize; 2] {
        [self.by_session.len(), self.releases.len()]
    }
}
