//! The filters by name, key and time, which the nodes' memory and the queue apply alike.

use serde::{Deserialize, Serialize};

use crate::rules::family::{self, Bond, Parent};
use crate::rules::ids::{Name, RunId};
use crate::store::Filter;

/// The fields of the same names in a [`Filter`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Scope {
    prefix: String,
    after: Option<Name>,
    folded: bool,
    key: Option<Name>,
    since_ms: Option<u64>,
    until_ms: Option<u64>,
}

impl Scope {
    pub(crate) fn of(filter: &Filter) -> Self {
        let Filter { prefix, after, folded, key, since_ms, until_ms, .. } = filter.clone();
        Self { prefix, after, folded, key, since_ms, until_ms }
    }

    pub(crate) fn has_name(&self, name: &Name) -> bool {
        name.as_str().starts_with(&self.prefix)
            && self.after.as_ref().is_none_or(|after| name.as_str() > after.as_str())
            && self.folded_under(name).is_none()
    }

    /// The listed ancestor under which a name is folded, if it is.
    pub(crate) fn folded_under(&self, name: &Name) -> Option<Parent> {
        let listed = |(parent, _): &(Parent, Bond)| parent.name.as_str().starts_with(&self.prefix);
        let ancestors = self.folded.then(|| family::ancestors(name))?.take_while(listed);
        ancestors.filter(|(_, bond)| *bond == Bond::Attached).last().map(|(parent, _)| parent)
    }

    pub(crate) fn has_key(&self, key: Option<&Name>) -> bool {
        self.key.is_none() || self.key.as_ref() == key
    }

    pub(crate) fn has_time(&self, unix_ms: u64) -> bool {
        (self.since_ms.unwrap_or(0)..self.until_ms.unwrap_or(u64::MAX)).contains(&unix_ms)
    }
}

/// The time by which a run is filtered and sorted: its end, or else its creation.
pub(crate) fn time_of(run: RunId, ended_ms: Option<u64>) -> u64 {
    ended_ms.or(run.started_unix_ms()).unwrap_or(0)
}

/// The beginning of the names of a run's attached children.
pub(crate) fn children_prefix(name: &Name, run: RunId) -> Option<String> {
    Some(family::child_name(name, run, Bond::Attached, "").ok()??.as_str().to_owned())
}
