//! The news in polls that call for a look at the store's sleepers.

use std::collections::BTreeSet;

use tokio::sync::watch;

use crate::rules::ids::Name;
use crate::store::Polled;

/// Further names are dropped. The next review of all sleepers finds their signals.
const MAX_UNAWAITED: usize = 10_000;

#[derive(Default)]
pub(crate) struct SleeperNews {
    /// The sessions of the last beat. A deploy changes them.
    pub(crate) sessions: watch::Sender<BTreeSet<String>>,
    /// See [`Polled::unawaited`].
    pub(crate) unawaited: watch::Sender<BTreeSet<Name>>,
}

impl SleeperNews {
    pub(super) fn report(&self, assigned: &Polled) {
        if !assigned.beats.is_empty() {
            let now = BTreeSet::from_iter(assigned.beats.iter().map(|(it, _)| it.clone()));
            self.sessions.send_if_modified(|before| std::mem::replace(before, now) != *before);
        }
        self.unawaited.send_if_modified(|names| {
            let capacity = MAX_UNAWAITED.saturating_sub(names.len());
            names.extend(assigned.unawaited.iter().take(capacity).cloned());
            !assigned.unawaited.is_empty()
        });
    }
}
