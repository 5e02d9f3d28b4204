//! The times that follow from the heartbeats of nodes in a store, and the retention of its records.

use std::time::Duration;

use crate::rules::rows::{BEAT_INTERVAL, QUICK_BEAT_INTERVAL};

/// A live node sends its next heartbeat within this time.
pub(crate) const NEXT_HEARTBEAT_TIMEOUT: Duration =
    Duration::from_millis(BEAT_INTERVAL.as_millis() as u64 * 3 / 2);
/// The ends that a dead node did not announce are this close to its last heartbeat, also by the
/// store's clock.
pub(crate) const LOST_END_MARGIN: Duration = BEAT_INTERVAL.saturating_mul(2);
/// A node that has not polled for this long may have died.
pub(crate) const LIVENESS_TIMEOUT: Duration = BEAT_INTERVAL.saturating_mul(3);
/// A session whose heartbeat counter has not changed for this long has stopped.
pub(super) const QUICK_LIVENESS_TIMEOUT: Duration = QUICK_BEAT_INTERVAL.saturating_mul(2);

pub(super) const DEFAULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// An end whose answer was lost is written again. If the record were gone by then, the task would
/// run anew.
pub(crate) const MIN_RETENTION: Duration = Duration::from_secs(3600);

/// The retention to note for a kind that sets its own. It must differ from the default, under which
/// the store keeps failures until they are resolved.
pub(crate) fn distinct_from_default(own: Duration) -> Duration {
    if own == DEFAULT_RETENTION { own + Duration::from_secs(1) } else { own }
}
