//! The times on which the senders and the receivers of messages must agree.

use std::time::Duration;

/// A subscriber's node repeats an unanswered fetch of events at this interval.
pub(crate) const FETCH_RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// The task's node forgets a fetch that was not renewed within this time.
pub(super) const FETCH_TTL: Duration = FETCH_RENEW_INTERVAL.saturating_mul(3);
/// A keyed call is resent for at most this long, so its task need not keep the key for longer.
pub(crate) const MAX_CALL_RESEND_TIME: Duration = Duration::from_secs(600);
/// `Names::publish` stops waiting for a node that has been silent for this long. The node has then
/// had half of this time to answer a question about its capacity.
pub(crate) const PUBLISH_SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
