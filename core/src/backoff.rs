//! Exponential backoff, for every loop that repeats a request or polls.

use std::time::Duration;

/// A delay that doubles each time it is used, up to a maximum. It has no jitter, and the caller does the waiting.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Begins at `first`, even if that exceeds `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, next: first }
    }

    /// Returns the delay before the next attempt, and doubles the one after it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = self.after(delay);
        delay
    }

    /// The delay that [`Self::next_delay`] would return.
    pub const fn peek(&self) -> Duration {
        self.next
    }

    /// Begins again at the first delay, usually after a success.
    pub fn reset(&mut self) {
        self.next = self.first;
    }

    pub const fn first(&self) -> Duration {
        self.first
    }

    pub const fn max(&self) -> Duration {
        self.max
    }

    /// The delay that follows `delay`, for a caller that adjusts its delays. Zero is followed by the first delay.
    pub fn after(&self, delay: Duration) -> Duration {
        delay.saturating_mul(2).max(self.first).min(self.max)
    }

    /// The first delay doubled `n` times (31 at most) and capped at the maximum, for a caller that counts its attempts.
    pub fn nth_delay(&self, n: u32) -> Duration {
        self.first.saturating_mul(1 << n.min(31)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_maximum_and_begins_again_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(30), Duration::from_millis(100));
        assert_eq!([(); 4].map(|()| backoff.next_delay().as_millis()), [30, 60, 100, 100]);
        backoff.reset();
        assert_eq!(backoff.peek(), Duration::from_millis(30));
    }

    #[test]
    fn a_delay_follows_from_the_one_before_or_from_the_number_of_attempts() {
        let backoff = Backoff::new(Duration::from_millis(30), Duration::from_millis(100));
        let after = |ms| backoff.after(Duration::from_millis(ms)).as_millis();
        assert_eq!([0, 30, 45, 60, 900].map(after), [30, 60, 90, 100, 100]);
        assert_eq!(
            [0, 1, 2, u32::MAX].map(|n| backoff.nth_delay(n).as_millis()),
            [30, 60, 100, 100]
        );
    }

    #[test]
    fn a_delay_without_a_maximum_does_not_overflow() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::MAX);
        assert_eq!((0..100).map(|_| backoff.next_delay()).last(), Some(Duration::MAX));
    }
}
