//! When a stop interrupts a step, and the record of what that has cost.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::TaskLoop;
use crate::rules::time::Time;
use crate::task::cx::Shared;
use crate::task::yielding::YIELD_DELAY;

/// When a step is dropped whose task is to stop by `deadline`. A protected step may have begun its work just as the
/// command came.
pub(super) fn drop_time(shared: &Shared, deadline: Time) -> Time {
    shared.protected().map_or(deadline, |step| deadline.max(step.until()))
}

/// Call it before the running step is dropped, while its waits still show.
pub(super) fn note_drop(shared: &Shared, lasted: Duration) {
    let mut account = shared.account.lock();
    if account.protections.of_kind.is_some()
        && account.protected(shared.has_background_work()).is_some()
    {
        account.protections.lost = Some(lasted);
    }
}

impl TaskLoop {
    /// Whether the next step must be left to the task's next loop, although no command to stop may have come yet.
    pub(super) fn winds_down(&self) -> bool {
        let shared = self.cx.shared();
        shared.winds_down.load(Ordering::Relaxed)
            || self.settings.uninterrupted_for.is_some_and(|limit| shared.is_too_late_for(limit))
    }

    /// A step has given up a wait for a stop. That costs nothing unless the step had worked before.
    pub(super) fn note_yield(&self) {
        let (mut account, now) = (self.cx.shared().account.lock(), self.channels.now());
        let Some(lost) = Some(account.worked(now)).filter(|it| *it >= YIELD_DELAY) else { return };
        if account.protections.of_kind.is_some() {
            account.protections.lost = Some(lost);
        } else if account.protections.lost.is_none() {
            let step = account.step_name();
            drop(account);
            log_ordinary(&step, lost);
        }
    }

    /// Logs the interruption of a step, if there was one, and returns the time that was lost. `lost` is the loop's own
    /// count, which misses what concurrent steps did before its last turn.
    pub(super) fn log_interruption(&self, step: &str, lost: Option<Duration>) -> Option<Duration> {
        let of_protected = self.cx.shared().account.lock().protections.lost;
        let lost = lost.max(of_protected)?;
        match of_protected {
            None => log_ordinary(step, lost),
            Some(_) => tracing::warn!(
                target: "handover::task",
                %step,
                ?lost,
                "a step was interrupted in spite of `uninterrupted_for`: it has outlasted that time, or the stop does not wait, like a cancel",
            ),
        }
        Some(lost)
    }
}

fn log_ordinary(step: &str, lost: Duration) {
    tracing::info!(target: "handover::task", %step, ?lost, "a step was interrupted, and its work is lost");
}
