//! The time for which one attempt of a flow's step has waited for rates, or for the end of a pause.
//! That time does not count towards the attempt's timeout, whereas the waits of concurrent steps do.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct RateWaits(Mutex<Waits>);

#[derive(Debug, Default)]
struct Waits {
    calls: usize,
    /// Since when any call has waited.
    since: Option<Instant>,
    earlier: Duration,
}

/// A call that waits, until this is dropped.
pub(crate) struct RateWait<'a>(&'a RateWaits);

impl RateWaits {
    pub(crate) fn begin(&self) -> RateWait<'_> {
        let mut waits = self.lock();
        waits.calls += 1;
        waits.since.get_or_insert_with(Instant::now);
        RateWait(self)
    }

    pub(crate) fn total(&self) -> Duration {
        let waits = self.lock();
        waits.earlier + waits.since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn lock(&self) -> MutexGuard<'_, Waits> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for RateWait<'_> {
    fn drop(&mut self) {
        let mut waits = self.0.lock();
        waits.calls -= 1;
        if waits.calls == 0
            && let Some(since) = waits.since.take()
        {
            waits.earlier += since.elapsed();
        }
    }
}
