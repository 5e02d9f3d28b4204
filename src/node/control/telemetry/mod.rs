//! What a node reports about itself: events, logs and metrics.

pub(super) mod conflicts;
pub(super) mod notices;
mod outcomes;
pub(super) mod tally;

use self::conflicts::Conflicts;
use self::tally::Tally;
use crate::rate::LogThrottle;
use crate::rules::time::Time;

/// This folder's part of the control loop's state.
pub(crate) struct Telemetry {
    pub(crate) tally: Tally,
    pub(crate) conflicts: Conflicts,
    /// When the gauges were last set.
    pub(super) gauged: Time,
    pub(crate) log: LogLimits,
}

impl Telemetry {
    pub(crate) fn new(now: Time) -> Self {
        let (tally, conflicts, log) = Default::default();
        Self { tally, conflicts, gauged: now, log }
    }
}

/// Rate limits for the log lines that a peer or a broken disk can cause without end.
#[derive(Default)]
pub(crate) struct LogLimits {
    pub(super) bad_frames: LogThrottle,
    pub(super) bad_records: LogThrottle,
    pub(crate) unstored: LogThrottle,
    unstored_elsewhere: LogThrottle,
    pub(super) undeleted: LogThrottle,
}
