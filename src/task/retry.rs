//! When a failed step is tried again, and when no more.

use std::time::Duration;

use crate::rules::backoff::Backoff;

/// The retry policy of a kind of task: exponential backoff with jitter, and a limit on consecutive
/// attempts.
///
/// Each task counts its own attempts. The count is reset when the failed step succeeds, and by
/// [`Handle::retry`](crate::Handle::retry). The count and the delay continue after a move, and after a
/// pause. A move never uses up an attempt. A crash can forget failures whose delays were under a second.
///
/// The node itself may be the cause of the failures. So after half of the attempts, or at most
/// eight, the task moves to a node that has not tried the step yet, if there is one.
/// Tasks that are [pinned](crate::Task::pin) do not move.
///
/// ```
/// use std::time::Duration;
/// use handover::Retry;
///
/// let patient = Retry::default().attempts(100).delays(Duration::from_secs(1), Duration::from_secs(600));
/// # let _ = (patient, Retry::never());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retry {
    attempts: u32,
    first: Duration,
    longest: Duration,
}

impl Default for Retry {
    /// Allows 30 consecutive attempts, with delays that start at 100 ms and double up to 60 s. That
    /// gives a failed dependency about 15 minutes to recover before the run fails.
    ///
    /// The last state of a failed run is kept,
    /// and [`Handle::retry`](crate::Handle::retry) resumes from that state.
    fn default() -> Self {
        Self { attempts: 30, first: Duration::from_millis(100), longest: Duration::from_secs(60) }
    }
}

impl Retry {
    /// Allows a single attempt, so the first error fails the run.
    #[must_use]
    pub fn never() -> Self {
        Self::default().attempts(1)
    }

    /// Sets the maximum number of consecutive attempts of a step, including the first attempt. Zero
    /// counts as one.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts, ..self }
    }

    /// Sets the delay after the first failure, and the maximum delay. The delay doubles with each
    /// failure, and jitter shortens it by up to half. With a [store](crate::NodeBuilder::store), a
    /// delay is at least 20 ms.
    #[must_use]
    pub fn delays(self, first: Duration, longest: Duration) -> Self {
        Self { first, longest, ..self }
    }

    /// The policy of a declared task. Its delays have a floor, because it never stops trying.
    pub(crate) fn for_ever(self) -> Self {
        let floor = Self::default().first;
        Self { attempts: u32::MAX, first: self.first.max(floor), longest: self.longest.max(floor) }
    }

    /// How often in a row a step is attempted.
    pub(crate) fn budget(&self) -> u32 {
        self.attempts.max(1)
    }

    /// So many attempts in a row each node has, where there are several.
    pub(crate) fn of_one_node(&self) -> u32 {
        (self.attempts / 2).clamp(2, 8)
    }

    /// The delay after this many failures in a row; none when the budget is spent. `jitter` is drawn
    /// from 0 to 1 and takes away up to half, so that tasks that failed together come back apart.
    pub(crate) fn delay(&self, failures: u32, jitter: f64) -> Option<Duration> {
        if failures >= self.attempts {
            return None;
        }
        let full = Backoff::new(self.first, self.longest).nth_delay(failures.saturating_sub(1));
        Some(full.mul_f64(1.0 - jitter / 2.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_longest_and_jitter_takes_at_most_half() {
        let retry = Retry::default().attempts(u32::MAX);
        let ms = |failures, jitter| retry.delay(failures, jitter).map(|delay| delay.as_millis());
        assert_eq!(ms(1, 0.0), Some(100));
        assert_eq!(ms(2, 0.0), Some(200));
        assert_eq!(ms(3, 1.0), Some(200));
        assert_eq!(ms(10, 0.0), Some(51_200));
        assert_eq!(ms(11, 0.0), Some(60_000));
        assert_eq!(ms(1_000_000, 1.0), Some(30_000));
    }

    #[test]
    fn the_budget_counts_attempts() {
        assert_eq!(Retry::never().delay(1, 0.0), None);
        assert!(Retry::default().delay(29, 0.0).is_some());
        assert_eq!(Retry::default().delay(30, 0.0), None);
    }
}
