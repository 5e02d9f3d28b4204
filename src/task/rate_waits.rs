//! The time for which one attempt of a flow's step has waited for rates, at its partial results,
//! or for the end of a pause.
//! That time does not count towards the attempt's timeout, whereas the waits of concurrent steps do.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Cx;
use crate::mutex::Mutex;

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
        let mut waits = self.0.lock();
        waits.calls += 1;
        waits.since.get_or_insert_with(Instant::now);
        RateWait(self)
    }

    /// Completes when the attempt that begins now has used `limit`. Poll it after the step, so that
    /// it sees each wait that the step begins or ends.
    pub(crate) fn expiry(&self, cx: &Cx, limit: Duration) -> impl Future<Output = ()> {
        let (began, shared) = (Instant::now(), cx.shared());
        async move {
            loop {
                let pause = shared.paused_by();
                // A pause wakes no call that waits, so that call cannot note it.
                let is_held = || {
                    let account = shared.account.lock();
                    (pause.is_some() && account.waits()) || account.awaits_majority()
                };
                let held = is_held().then(|| self.begin());
                let left = limit.saturating_sub(began.elapsed().saturating_sub(self.total()));
                if left.is_zero() {
                    return;
                }
                let changes = poll_fn(|_| match is_held() == held.is_some() {
                    true => Poll::Pending,
                    false => Poll::Ready(()),
                });
                tokio::select! {
                    biased;
                    () = changes => {}
                    () = shared.pause_changed(pause.as_ref()) => {}
                    () = sleep(left), if held.is_none() => {}
                }
            }
        }
    }

    fn total(&self) -> Duration {
        let waits = self.0.lock();
        waits.earlier + waits.since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for RateWait<'_> {
    fn drop(&mut self) {
        let mut waits = self.0.0.lock();
        waits.calls -= 1;
        if waits.calls == 0
            && let Some(since) = waits.since.take()
        {
            waits.earlier += since.elapsed();
        }
    }
}
