//! The numbers that all of a node's tasks of one kind add to.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The new usual length after a step. One long step among short ones counts at once, and fades slowly.
pub(super) fn usual_after(usual: Option<Duration>, step: Duration) -> Duration {
    usual.map_or(step, |usual| step.max(usual - usual / 16))
}

#[derive(Debug, Default)]
pub(crate) struct KindMeter {
    /// In microseconds plus 1, or 0 before the first step.
    usual_step: AtomicU64,
    failed_attempts: AtomicU64,
}

impl KindMeter {
    /// The length of the kind's longer recent steps on this node.
    pub(crate) fn usual_step(&self) -> Option<Duration> {
        self.usual_step.load(Relaxed).checked_sub(1).map(Duration::from_micros)
    }

    /// If two steps end at once, one of them may go uncounted.
    pub(super) fn stepped(&self, step: Duration) {
        self.usual_step.store(usual_after(self.usual_step(), step).as_micros() as u64 + 1, Relaxed);
    }

    pub(super) fn failed(&self) {
        self.failed_attempts.fetch_add(1, Relaxed);
    }

    /// The number of failed attempts since the last call.
    pub(crate) fn take_failed_attempts(&self) -> u64 {
        self.failed_attempts.swap(0, Relaxed)
    }
}
