//! One node's claims of many names, for the property tests in `laws.rs`.

use std::collections::BTreeMap;

use super::claim::Claim;
use super::claims::Claims;
use super::ids::{Name, SessionId};
use super::lease::Epoch;
use super::published::ClaimIndex;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    names: BTreeMap<Name, Claims>,
    published: ClaimIndex,
}

impl View {
    pub fn merge(&mut self, claim: Claim) -> bool {
        let claims = self.names.entry(claim.name.clone()).or_default();
        self.published.merge(claims, claim)
    }

    /// Applies a header's releases. Returns the names whose claims have changed.
    pub fn release(&mut self, session: &SessionId, watermark: u64, listed: &[u64]) -> Vec<Name> {
        let mut names = self.published.release(session, watermark, listed);
        names.retain(|name| self.names.get_mut(name).is_some_and(|c| c.mark_released(session)));
        names
    }

    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.names.keys()
    }

    pub fn claims(&self, name: &Name) -> impl Iterator<Item = &Claim> {
        self.names.get(name).into_iter().flatten()
    }

    pub fn get(&self, name: &Name, session: &SessionId) -> Option<&Claim> {
        self.names.get(name)?.get(session)
    }

    pub fn owner(&self, name: &Name) -> Option<&Claim> {
        self.names.get(name)?.owner()
    }

    pub fn top(&self, name: &Name) -> Option<&Claim> {
        self.names.get(name)?.highest()
    }

    pub fn epoch(&self, name: &Name) -> Option<Epoch> {
        self.names.get(name)?.highest_epoch()
    }
}
