//! The versions of commands (Rule 23).
//!
//! A version is a time on the store's clock. A command that is given during an outage can thus be
//! ordered among the writes to the row, although no node can read that row.

use std::sync::{Mutex, PoisonError};

use super::Action;
use crate::rules::claim::Want;
use crate::rules::time::Time;

/// Lower versions were counted in gossip by an older release, and say nothing about the row's order.
pub(crate) const FIRST_TIMED: u64 = 1 << 40;

/// Returns a version above `after`. Only a pause has an odd version, so that a pause and a resume
/// from two nodes never tie.
pub(crate) fn next_version(after: u64, want: Want) -> u64 {
    (after.min(1 << 61) | 1) + 1 + u64::from(want == Want::Pause)
}

/// Returns the command that an action stands for, if it can have a version.
pub(crate) const fn want_of(action: &Action) -> Option<Want> {
    match action {
        Action::Pause => Some(Want::Pause),
        Action::Resume => Some(Want::Run),
        Action::Cancel { .. } => Some(Want::Cancel),
        _ => None,
    }
}

/// Estimates the store's time from the last poll. The estimate is behind by that answer's delay, so
/// a later write to the row has a higher version, however wrong this node's wall clock is.
#[derive(Debug, Default)]
pub(crate) struct StoreClock(Mutex<Option<(u64, Time)>>);

impl StoreClock {
    pub(crate) fn record(&self, store_us: u64, now: Time) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((store_us, now));
    }

    /// Returns 0 before the first poll.
    pub(crate) fn estimate_us(&self, now: Time) -> u64 {
        let last = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.map_or(0, |(store_us, at)| store_us.saturating_add(now.since(at).as_micros() as u64))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn versions_rise_and_a_pause_never_ties_with_a_resume(a in 0..1u64 << 61, b: u64) {
            prop_assert!(next_version(a, Want::Run) > a && next_version(a, Want::Pause) > a);
            prop_assert_ne!(next_version(a, Want::Pause), next_version(b, Want::Run));
        }
    }
}
