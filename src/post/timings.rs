//! The times on which a task's node and the nodes of its callers and subscribers must agree.

use std::time::Duration;

/// A subscriber's node repeats an unanswered fetch of events at this interval.
pub(crate) const FETCH_RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// The task's node forgets a fetch that was not renewed within this time.
pub(super) const FETCH_TTL: Duration = FETCH_RENEW_INTERVAL.saturating_mul(3);
/// A keyed call is resent for at most this long, so its task need not keep the key for longer.
pub(crate) const MAX_CALL_RESEND_TIME: Duration = Duration::from_secs(600);
