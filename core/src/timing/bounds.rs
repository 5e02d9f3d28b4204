//! How long a task can run twice, or nowhere, for each fault: the formulas of `docs/internals/protocol/timing.md`, section 2.3.

use std::time::Duration;

use super::Timing;

/// The properties of a task and its network that determine, together with [`Timing`], how long the
/// task can run twice or not at all.
///
/// ```
/// # extern crate handover_core as handover;
/// use handover::{Pace, Timing};
/// use std::time::Duration;
///
/// let timing = Timing::default();
/// let pace = Pace { step: Duration::from_secs(2), ..Pace::default() };
/// let minute = Duration::from_secs(60);
/// // During a partition of one minute, both sides run the task for a little less than a minute.
/// assert!(timing.overlap_of_cut(minute, &pace) < minute);
/// // After the partition heals, the losing copy stops at the end of its step.
/// assert!(timing.overlap_after_heal(&pace) < Duration::from_secs(4));
/// // A partition that heals well before the failure timeout causes no overlap.
/// assert!(timing.overlap_of_cut(Duration::from_secs(5), &pace).is_zero());
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pace {
    /// The duration of the longest step. When the task must stop, a step is interrupted after
    /// [`Timing::stop_grace`]. Default: 1 s.
    pub step: Duration,
    /// The longest time for which the task cannot be interrupted (κ). This is the longest stretch
    /// between two `await`s, or the longest tracked blocking closure. Default: 0.
    pub unbroken: Duration,
    /// The time from claiming a task to its first step, including reading its state (σ). Default:
    /// 0.2 s.
    pub start: Duration,
    /// The worst one-way network delay (δ). Default: 10 ms.
    pub delay: Duration,
    /// Whether the nodes of the two copies can reach each other only through other nodes. Default:
    /// false.
    pub relayed: bool,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            step: Duration::from_secs(1),
            unbroken: Duration::ZERO,
            start: Duration::from_millis(200),
            delay: Duration::from_millis(10),
            relayed: false,
        }
    }
}

impl Timing {
    /// Returns the longest time from a stop command until the task's code has stopped (S).
    #[must_use]
    pub fn stop_within(&self, pace: &Pace) -> Duration {
        pace.step.min(self.stop_grace).saturating_add(pace.unbroken)
    }

    /// Returns how long two copies of a task can keep running after a partition heals (H + S), if
    /// at most 20 % of datagrams are lost.
    ///
    /// S is [`Timing::stop_within`], and H is the time to detect the conflict. H includes one round
    /// of gossip until the two sides meet, and another until each losing node is informed. Each
    /// exchange takes three messages, and proving that the winner is alive takes two. Without a
    /// direct connection, the proof is a heartbeat that still advances after gossip has reached
    /// every node (Rule 21 in `docs/internals/protocol.md`).
    ///
    /// With three copies, the time counts from when all nodes know the highest claim.
    #[must_use]
    pub fn overlap_after_heal(&self, pace: &Pace) -> Duration {
        let proof = if pace.relayed { self.convergence() } else { Duration::ZERO };
        let detected = self.gossip_interval.saturating_mul(2).saturating_add(proof);
        detected.saturating_add(pace.delay.saturating_mul(8)).saturating_add(self.stop_within(pace))
    }

    /// Returns how long two copies of a task can run at once (W) because of a partition of length
    /// `cut`. The task is assumed to have been running before the partition.
    ///
    /// The other side waits for the failure timeout, counted from a heartbeat that can be up to
    /// three rounds of gossip old. A partition that heals one round before that wait ends causes no
    /// overlap.
    #[must_use]
    pub fn overlap_of_cut(&self, cut: Duration, pace: &Pace) -> Duration {
        if cut.saturating_add(self.gossip_interval) <= self.first_takeover() {
            return Duration::ZERO;
        }
        self.overlap_of_starts(cut, pace).saturating_sub(self.first_takeover())
    }

    /// Like [`Timing::overlap_of_cut`], but for a task that was started on both sides of the
    /// partition.
    ///
    /// This is also the bound if peers take a live node for a killed one, because its connections
    /// are refused and it answers no probe. `cut` is then the time for which a firewall stops its
    /// datagrams, or for which its process stalls.
    #[must_use]
    pub fn overlap_of_starts(&self, cut: Duration, pace: &Pace) -> Duration {
        cut.saturating_add(self.overlap_after_heal(pace))
    }

    /// Returns how long a self-fencing node can still run a task after its last acknowledged
    /// heartbeat. Applies to [`Mode::Lonely`](crate::Mode::Lonely) and
    /// [`Mode::Quorum`](crate::Mode::Quorum).
    ///
    /// The result is the sum of [`Timing::fence_after`], [`Timing::stop_within`] and
    /// [`Timing::LAG`] (F + S + ε).
    #[must_use]
    pub fn fenced_within(&self, pace: &Pace) -> Duration {
        let stopped = self.fence_after.saturating_add(self.stop_within(pace));
        stopped.saturating_add(Self::LAG)
    }

    /// Returns how long two copies of a task can run at once (W) in
    /// [`Mode::Lonely`](crate::Mode::Lonely) when the task's node alone is isolated.
    ///
    /// The bound holds for an isolation of any length, in one direction or both. It is zero if
    /// steps are short, and always zero in [`Mode::Quorum`](crate::Mode::Quorum).
    #[must_use]
    pub fn overlap_unheard(&self, pace: &Pace) -> Duration {
        self.fenced_within(pace).saturating_sub(self.first_takeover())
    }

    /// The earliest time after its last sign of life at which a silent owner can lose a task.
    fn first_takeover(&self) -> Duration {
        self.silence_floor.saturating_sub(self.unreachable_after())
    }

    /// Returns how long a task runs nowhere (U) after its owner fails silently, for example when
    /// the machine is lost.
    ///
    /// The bound assumes that the first candidate can run the task and has its state. Each
    /// candidate that cannot adds [`Timing::takeover_delay`]. If most nodes fail at once, use
    /// [`Timing::gap_of_many`].
    #[must_use]
    pub fn gap_of_silence(&self, pace: &Pace) -> Duration {
        let noticed = self.silence_floor.saturating_add(self.convergence());
        let claimed =
            noticed.saturating_add(self.gossip_interval.saturating_add(self.takeover_delay));
        claimed.saturating_add(pace.start)
    }

    /// Like [`Timing::gap_of_silence`], but for a silent failure of more than half of the nodes,
    /// and at least three, as when a rack or zone is lost.
    ///
    /// A surviving node cannot tell this from a fault in its own network, so it delays takeovers by
    /// three times `silence_floor` (Rule 7 in `docs/internals/protocol.md`).
    #[must_use]
    pub fn gap_of_many(&self, pace: &Pace) -> Duration {
        self.gap_of_silence(pace).saturating_add(self.brake_duration())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mode::Mode;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn a_partition_of_a_minute_runs_a_task_twice_for_a_little_less() {
        let (timing, pace) = (Timing::default(), Pace { delay: Duration::ZERO, ..Pace::default() });
        assert_eq!(timing.overlap_after_heal(&pace), S * 2);
        assert_eq!(timing.overlap_after_heal(&Pace { relayed: true, ..pace }), S * 4);
        assert_eq!(timing.overlap_of_cut(S * 60, &pace), S * 60 + S * 2 - S * 10 + S * 3 / 2);
        assert_eq!(timing.overlap_of_starts(S * 60, &pace), S * 62);
        assert_eq!(timing.overlap_of_cut(S * 8, &Pace { step: S * 60, ..pace }), Duration::ZERO);
    }

    #[test]
    fn an_isolated_node_overlaps_for_a_few_seconds_at_most() {
        let (timing, pace) = (Timing::default(), Pace { step: S * 60, ..Pace::default() });
        assert_eq!(timing.overlap_unheard(&pace), S * (5 + 10 + 1 - 10) + S * 3 / 2);
        assert_eq!(timing.overlap_unheard(&Pace::default()), Duration::ZERO);
        assert_eq!(Timing::of_mode(Mode::Quorum).overlap_unheard(&pace), Duration::ZERO);
    }

    #[test]
    fn a_step_is_dropped_at_the_stop_grace_and_what_cannot_be_dropped_is_added() {
        let timing = Timing { stop_grace: S * 5, ..Timing::default() };
        let pace = Pace { step: S * 60, unbroken: S * 3, ..Pace::default() };
        assert_eq!(timing.stop_within(&pace), S * 8);
    }

    #[test]
    fn nothing_overflows() {
        let timing = Timing::default();
        let longest = Duration::MAX;
        let pace = Pace {
            step: longest,
            unbroken: longest,
            start: longest,
            delay: longest,
            relayed: true,
        };
        assert_eq!(timing.overlap_of_starts(Duration::MAX, &pace), Duration::MAX);
        assert_eq!(timing.gap_of_silence(&pace), Duration::MAX);
    }
}
