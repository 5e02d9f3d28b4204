//! The names that a list or a stream covers.

use std::sync::Arc;

use super::Registered;
use crate::rules::names::{MEMBER_SEPARATOR, NameIndex, Record};

/// All names under a prefix, or the members of one group.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    /// Each selected name starts with this text.
    pub(super) prefix: String,
    is_group: bool,
}

impl Selection {
    pub(crate) fn prefix(prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), is_group: false }
    }

    pub(crate) fn group(group: &str) -> Self {
        Self { prefix: format!("{group}{MEMBER_SEPARATOR}"), is_group: true }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        // A group's name may contain the separator, so the prefix alone also matches longer groups.
        let is_of_longer_group = |rest: &str| self.is_group && rest.contains(MEMBER_SEPARATOR);
        name.strip_prefix(&self.prefix).is_some_and(|rest| !is_of_longer_group(rest))
    }

    /// Returns the held records, in no order. For a prefix, this scans every name.
    pub(super) fn records(&self, index: &NameIndex) -> Vec<Arc<Record>> {
        match self.prefix.strip_suffix(MEMBER_SEPARATOR).filter(|_| self.is_group) {
            Some(group) => index.members(group),
            None => index.collect(|record| self.contains(record.name.as_str())),
        }
    }

    /// Returns the registrations, sorted by name.
    pub(super) fn list(&self, index: &NameIndex) -> Vec<Registered> {
        let mut found: Vec<Registered> = self.records(index).into_iter().map(Registered).collect();
        found.sort_unstable_by(|a, b| a.name().as_str().cmp(b.name().as_str()));
        found
    }
}
