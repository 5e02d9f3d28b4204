//! After a crash, a node claims a few tasks at first, and the rest once one of those claims has completed (Rule 13).
//! Otherwise the first answers would wait behind all other claims.

use std::collections::BTreeSet;

use crate::ids::Name;
use crate::machine::Env;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::time::Time;

/// How many claims may be pending until the first starts or withdraws. A slowly growing limit would delay most tasks.
const MAX_OPEN_CLAIMS: usize = 8;

/// Limits the number of open claims at the beginning of a large takeover.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClaimWindow {
    /// When the limit expires. Otherwise a silent peer could delay the claims until other nodes take the tasks over.
    pub until: Time,
    open_claims: BTreeSet<Name>,
}

impl ClaimWindow {
    pub(crate) fn new(until: Time) -> Self {
        Self { until, ..Self::default() }
    }

    pub(crate) fn free_capacity(&self, now: Time) -> usize {
        if now < self.until {
            MAX_OPEN_CLAIMS.saturating_sub(self.open_claims.len())
        } else {
            usize::MAX
        }
    }
}

impl Task {
    /// Counts the task's open claim, and lifts the limit once a claim starts or withdraws. Call after each change.
    pub(crate) fn count_open_claim(&self, env: &mut Env) {
        let window = &mut env.scheduler.claim_window;
        if env.now.at >= window.until {
            return;
        }
        if self.local.as_deref().is_some_and(Local::is_claiming) {
            window.open_claims.insert(self.name.clone());
        } else if window.open_claims.contains(&self.name) {
            *window = ClaimWindow::default();
        }
    }
}
