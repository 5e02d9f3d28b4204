//! Whether a node keeps up with its own work, and when it delays steps to catch up (Rule 37).

use std::time::Duration;

use crate::time::Time;

/// The control loop counts as late if it completes work more than this long after the work was ready.
const LAG_THRESHOLD: Duration = Duration::from_millis(25);
/// The lag is judged in periods of this length. A period is bad if the loop was late for at least half of it.
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
/// This many bad periods in a row begin an overload. One stall, however long, makes at most two periods bad.
const BAD_PERIODS: u8 = 3;
/// This many good periods in a row end an overload.
const GOOD_PERIODS: u8 = 5;

/// The lag from which an overloaded node delays steps. It is well above 100 ms, because a CPU limit can stop a process
/// for that long even if its control loop keeps up.
const BEHIND_THRESHOLD: Duration = Duration::from_millis(250);
/// An overloaded node also delays steps for this long after a handover, because more handovers usually follow.
const HANDOVER_COOLDOWN: Duration = Duration::from_secs(1);

const ADMIT_INTERVAL: Duration = Duration::from_millis(100);
/// The rate at which steps are admitted is adjusted at this interval.
const ADJUST_INTERVAL: Duration = Duration::from_millis(500);
/// Tasks always advance: the rate of steps falls at most by this factor, and never below `MIN_RATE` per second.
const MAX_SLOWDOWN: usize = 32;
const MIN_RATE: usize = 10;

/// The health of one node's control loop, judged by its *lag*: the time from when work is ready
/// until the loop has done it.
#[derive(Clone, Debug, Default)]
pub struct Overload {
    period: LagPeriod,
    /// The longest lag of the last complete period.
    longest_lag: Duration,
    latest_lag: Duration,
    recorded_at: Time,
    is_overloaded: bool,
    /// The number of consecutive good periods while overloaded, or of bad periods while not.
    streak: u8,
    handovers_until: Time,
}

#[derive(Clone, Debug, Default)]
struct LagPeriod {
    began_at: Time,
    late_for: Duration,
    longest_lag: Duration,
}

impl Overload {
    /// Records the lag at the end of one iteration of the loop.
    pub fn record(&mut self, now: Time, lag: Duration) {
        self.latest_lag = lag;
        self.period.longest_lag = self.period.longest_lag.max(lag);
        if lag > LAG_THRESHOLD {
            self.period.late_for += lag.min(now.since(self.recorded_at));
        }
        self.recorded_at = now;
        let length = now.since(self.period.began_at);
        if length < SAMPLE_PERIOD {
            return;
        }
        let is_bad = self.period.late_for >= length / 2;
        self.streak = if is_bad == self.is_overloaded { 0 } else { self.streak + 1 };
        if self.streak >= if is_bad { BAD_PERIODS } else { GOOD_PERIODS } {
            (self.is_overloaded, self.streak) = (is_bad, 0);
        }
        self.longest_lag = self.period.longest_lag;
        self.period = LagPeriod { began_at: now, ..LagPeriod::default() };
    }

    /// The longest lag of the last one to two seconds.
    pub fn lag(&self) -> Duration {
        self.longest_lag.max(self.period.longest_lag)
    }

    /// Returns `Overload::lag` only if the node is overloaded: its loop was late for most of the last seconds.
    pub fn overload_lag(&self) -> Option<Duration> {
        self.is_overloaded.then(|| self.lag())
    }

    /// Records that this node is sending or receiving tasks.
    pub fn note_handover(&mut self, now: Time) {
        self.handovers_until = now + HANDOVER_COOLDOWN;
    }

    /// Whether steps and starts must yield to other work.
    pub fn is_behind(&self, now: Time) -> bool {
        self.is_overloaded && (self.latest_lag >= BEHIND_THRESHOLD || now < self.handovers_until)
    }
}

/// How many steps may begin until the limit is next renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    All,
    /// This many steps may begin, and also all urgent steps.
    Steps(usize),
    /// No step may begin, not even an urgent one.
    None,
}

/// Halves the rate of steps while the node is behind with its work, then raises it until no limit is needed.
#[derive(Clone, Debug, Default)]
pub struct StepRate {
    limit: Option<StepRateLimit>,
    admitted_at: Time,
    adjusted_at: Time,
    /// The steps that have begun since the last adjustment.
    steps_begun: usize,
    was_behind: bool,
}

/// A limit on the rate of steps. Both fields are in steps per second.
#[derive(Clone, Copy, Debug)]
struct StepRateLimit {
    rate: usize,
    min_rate: usize,
}

impl StepRate {
    /// Counts the steps `begun` since the last call. Every `ADMIT_INTERVAL`, returns how many may begin next.
    pub fn admit(&mut self, now: Time, begun: usize, is_behind: bool) -> Option<Admission> {
        self.steps_begun += begun;
        self.was_behind |= is_behind;
        let passed = now.since(self.admitted_at).min(ADJUST_INTERVAL);
        if passed < ADMIT_INTERVAL {
            return None;
        }
        self.admitted_at = now;
        if now.since(self.adjusted_at) >= ADJUST_INTERVAL {
            self.adjust(now);
        }
        let steps =
            |limit: StepRateLimit| limit.rate.saturating_mul(passed.as_millis() as usize) / 1000;
        Some(self.limit.map(steps).map_or(Admission::All, Admission::Steps))
    }

    fn adjust(&mut self, now: Time) {
        let millis = now.since(std::mem::replace(&mut self.adjusted_at, now)).as_millis();
        let used = (std::mem::take(&mut self.steps_begun) as u128 * 1000 / millis) as usize;
        self.limit = if std::mem::take(&mut self.was_behind) {
            let min = self.limit.map_or(MIN_RATE.max(used / MAX_SLOWDOWN), |limit| limit.min_rate);
            Some(StepRateLimit { rate: min.max(used / 2), min_rate: min })
        } else {
            let needed = self.limit.filter(|limit| used >= limit.rate / 4);
            needed.map(|limit| StepRateLimit { rate: limit.rate + limit.rate / 2, ..limit })
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    /// The steps that the tasks want to begin after each measurement.
    const WANTED: usize = 320;

    #[derive(Default)]
    struct Node {
        overload: Overload,
        rate: StepRate,
        now: Time,
        steps: usize,
    }

    impl Node {
        /// Makes `count` measurements, at least 100 ms apart. Returns the last admission.
        fn run(&mut self, count: usize, lag: Duration) -> Option<Admission> {
            (0..count).fold(None, |_, _| {
                self.now = self.now + lag.max(MS * 100);
                self.overload.record(self.now, lag);
                let is_behind = self.overload.is_behind(self.now);
                let admission = self.rate.admit(self.now, self.steps, is_behind);
                self.steps = match admission {
                    Some(Admission::Steps(steps)) => steps.min(WANTED),
                    _ => WANTED,
                };
                admission
            })
        }
    }

    #[test]
    fn one_stall_and_its_backlog_are_no_overload() {
        let mut node = Node::default();
        for (count, lag) in [(30, MS), (1, MS * 60_000), (4, MS * 300), (30, MS)] {
            assert_eq!(node.run(count, lag), Some(Admission::All));
            assert_eq!(node.overload.overload_lag(), None);
        }
    }

    #[test]
    fn throttled_node_that_keeps_up_delays_steps_only_for_handovers() {
        let mut node = Node::default();
        assert_eq!(node.run(50, MS * 90), Some(Admission::All));
        assert_eq!(node.overload.overload_lag(), Some(MS * 90));
        node.overload.note_handover(node.now);
        assert_eq!(node.run(5, MS * 90), Some(Admission::Steps(WANTED / 2)));
    }

    #[test]
    fn lasting_lag_slows_steps_to_a_minimum_until_the_node_has_caught_up() {
        let mut node = Node::default();
        assert_eq!(node.run(100, MS * 500), Some(Admission::Steps(WANTED / MAX_SLOWDOWN)));
        assert_eq!(node.run(100, MS), Some(Admission::All));
        assert_eq!(node.overload.overload_lag(), None);
    }
}
