//! The versions of commands (Rule 23).
//!
//! A version is a time on the store's clock. A command that is given during an outage can thus be
//! ordered among the writes to the row, although no node can read that row.

use std::time::Duration;

use tokio::sync::watch;

use super::Action;
use crate::rules::claim::RunCommand;
use crate::rules::time::Time;

/// Lower versions were counted in gossip, and say nothing about the row's order.
pub(crate) const FIRST_TIMED: u64 = 1 << 40;
/// A store may count its time in whole milliseconds.
const CLOCK_MARGIN: Duration = Duration::from_millis(2);

/// Returns a version above `after`. It is odd only for a pause, so that a pause and a resume from
/// two nodes never tie.
pub(crate) fn next_version(after: u64, command: RunCommand) -> u64 {
    (after.min(1 << 61) | 1) + 1 + u64::from(command == RunCommand::Pause)
}

/// Returns the command that an action stands for, if it can have a version.
pub(crate) const fn command_of(action: &Action) -> Option<RunCommand> {
    match action {
        Action::Pause => Some(RunCommand::Pause),
        Action::Resume => Some(RunCommand::Run),
        Action::Cancel { .. } => Some(RunCommand::Cancel),
        _ => None,
    }
}

/// Estimates the store's time from the last poll. The estimate is behind by that answer's delay, so
/// a later write to the row has a higher version, however wrong this node's wall clock is.
#[derive(Debug, Default)]
pub(crate) struct StoreClock(watch::Sender<Option<Reading>>);

#[derive(Clone, Copy, Debug)]
struct Reading {
    store_us: u64,
    sent: Time,
    answered: Time,
}

impl StoreClock {
    pub(crate) fn record(&self, store_us: u64, sent: Time, answered: Time) {
        self.0.send_replace(Some(Reading { store_us, sent, answered }));
    }

    /// Completes once a poll has been answered. Cancel-safe.
    pub(crate) async fn until_known(&self) {
        let _ = self.0.subscribe().wait_for(Option::is_some).await;
    }

    /// Returns 0 before the first poll.
    pub(crate) fn estimate_us(&self, now: Time) -> u64 {
        let passed = |it: &Reading| now.since(it.answered).as_micros() as u64;
        self.0.borrow().map_or(0, |it| it.store_us.saturating_add(passed(&it)))
    }

    /// How far the estimate can be behind: the poll's round trip, and a tick of the store's clock.
    pub(crate) fn max_lag(&self) -> Duration {
        self.0.borrow().map_or(Duration::ZERO, |it| it.answered.since(it.sent) + CLOCK_MARGIN)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn versions_rise_and_a_pause_never_ties_with_a_resume(a in 0..1u64 << 61, b: u64) {
            prop_assert!(next_version(a, RunCommand::Run) > a && next_version(a, RunCommand::Pause) > a);
            prop_assert_ne!(next_version(a, RunCommand::Pause), next_version(b, RunCommand::Run));
        }
    }
}
