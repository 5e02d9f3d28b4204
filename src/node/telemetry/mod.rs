//! What a node reports about itself: events, logs and metrics.

pub(super) mod conflicts;
pub(super) mod metrics;
pub(super) mod notices;
pub(super) mod tally;
