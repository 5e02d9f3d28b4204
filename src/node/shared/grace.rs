//! Compares the time between SIGTERM and SIGKILL with what protected steps need.

use std::fmt::Display;
use std::time::Duration;

use super::timings::{DISK_FLUSH_TIMEOUT, RELEASE_TIMEOUT};
use crate::inspect::words::{ms, span};
use crate::rules::machine::GOODBYE_TIMEOUT;

/// The platform's grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GracePeriod {
    pub(crate) length: Duration,
    /// The variable or the platform from which it is known.
    pub(crate) source: &'static str,
}

#[derive(Clone, Debug)]
pub(crate) struct Grace {
    known: Option<GracePeriod>,
    drain_budget: Duration,
    /// The longest limit that has been checked.
    checked: Duration,
}

impl Grace {
    pub(crate) const fn new(known: Option<GracePeriod>, drain_budget: Duration) -> Self {
        Self { known, drain_budget, checked: Duration::ZERO }
    }

    /// Logs the grace period that a step with this limit needs, unless a longer limit has been checked.
    pub(crate) fn check(&mut self, step: impl Display, limit: Duration) {
        if limit <= self.checked {
            return;
        }
        self.checked = limit;
        let rest = RELEASE_TIMEOUT + GOODBYE_TIMEOUT + DISK_FLUSH_TIMEOUT * 2;
        let needed = limit.saturating_add(self.drain_budget).saturating_add(rest);
        let (limit, seconds) = (span(ms(limit)), needed.as_secs());
        match self.known {
            Some(GracePeriod { length, .. }) if length >= needed => {}
            Some(GracePeriod { length, source }) => tracing::warn!(
                target: "handover::node",
                "the grace period is too short: {step} may take {limit}, but the process is killed {} s after \
                 SIGTERM ({source}), so a deploy repeats the step. Allow {seconds} s, and set \
                 HANDOVER_GRACE_PERIOD to that; or run such steps on another platform",
                length.as_secs(),
            ),
            None => tracing::info!(
                target: "handover::node",
                "{step} may take {limit}, so allow {seconds} s between SIGTERM and SIGKILL",
            ),
        }
    }
}
