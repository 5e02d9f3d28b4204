//! A step's wait for a majority, which counts against no time limit (Rule 51).

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::activity::{Wait, Waiting};
use super::yielding::current_step;

/// While the step waits, a limit that has nearly run out is checked at this interval.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn is_in_step() -> bool {
    current_step().is_some()
}

/// Awaits the return of a majority. A step that calls this gives up its slot, and its clocks stop.
pub(crate) async fn awaiting_majority<F: Future>(wait: Pin<&mut F>) -> F::Output {
    let shared = current_step();
    let _waiting = shared.as_deref().map(|shared| Waiting::new(shared, Wait::Majority));
    wait.await
}

/// How long the calling step's task has waited for a majority so far, and whether it waits now.
fn waited() -> (Duration, bool) {
    current_step().map_or((Duration::ZERO, false), |shared| {
        let account = shared.account.lock();
        (account.waited_for_majority(shared.clock.boot()), account.awaits_majority())
    })
}

/// The time limit of a call. Inside a step, the waits for a majority do not count.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeLimit {
    limit: Duration,
    began: Instant,
    waited_before: Duration,
}

impl TimeLimit {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, began: Instant::now(), waited_before: waited().0 }
    }

    pub(crate) fn left(&self) -> Duration {
        let excused = waited().0.saturating_sub(self.waited_before);
        self.limit.saturating_sub(self.began.elapsed().saturating_sub(excused))
    }

    /// Awaits `call`. Returns `None` if the time runs out first.
    pub(crate) async fn run<F: Future>(&self, mut call: Pin<&mut F>) -> Option<F::Output> {
        let mut wait = self.left();
        loop {
            if let Ok(output) = timeout(wait, call.as_mut()).await {
                return Some(output);
            }
            wait = if waited().1 { self.left().max(RECHECK_INTERVAL) } else { self.left() };
            if wait.is_zero() {
                return None;
            }
        }
    }
}
