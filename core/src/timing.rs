//! A node's timeouts and intervals, their defaults, and the checks at startup.

mod bounds;

use std::time::Duration;

use super::mode::Mode;

pub use self::bounds::Pace;

/// The timeouts and intervals of a node. `NodeBuilder::timing` has an example.
///
/// Use the same values on all nodes. If they differ, a node that takes over a task uses the failure
/// timeout that the task's owner published. The symbols in parentheses are those of
/// `docs/internals/protocol/timing.md`.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Timing {
    /// The interval between two rounds of gossip (g). Default: 0.5 s.
    pub gossip_interval: Duration,
    /// The failure timeout (T): how long a node must be silent before its tasks are taken over.
    /// Default: 10 s.
    #[doc(alias = "lost_after")]
    pub silence_floor: Duration,
    /// How long each candidate for a takeover waits after the candidate ranked before it (K).
    /// Default: 0.5 s, which is one gossip interval.
    pub takeover_delay: Duration,
    /// How long a task that must stop may take to finish its step before the step is interrupted.
    /// During a drain, the rest of the drain budget applies instead. Default: 10 s.
    pub stop_grace: Duration,
    /// How long a node's heartbeats may go unacknowledged before it starts to stop its tasks (F),
    /// in [`Mode::Lonely`] and [`Mode::Quorum`]. In every mode, an acknowledgement older than this
    /// does not prove that the node is reachable. Default: 5 s.
    #[doc(alias = "stop_after")]
    pub fence_after: Duration,
    /// How long a node that can reach no peer waits before it takes over any task. Default: 60 s.
    /// It does not wait if all peers are known to have died or left, and a node that self-fences takes over nothing.
    pub alone_after: Duration,
    /// How long a node without seeds waits before it is up. Default: 5 s.
    pub solo_after: Duration,
    /// How long a restarted node waits for the members that it remembers. Default: 10 s, the same
    /// as `silence_floor`.
    pub boot_wait: Duration,
    /// How long a node that takes over a task searches for a checkpoint that includes the last
    /// confirmed `checkpoint_now`. Default: 10 s, the same as `silence_floor`.
    pub state_wait: Duration,
    /// How long the output of an ended task stays readable. A failed run is kept until it is dismissed,
    /// and then for this time. Default: seven days.
    pub retention: Duration,
    /// How long a task's tombstone is kept after `retention` has passed. Default: 24 h.
    pub tombstone_retention: Duration,
    /// How long a dead node is remembered. Default: 12 min.
    pub dead_node_grace: Duration,
    /// How long a node remembers the address of a session that it has not seen. Default: 24 h.
    pub address_book: Duration,
    /// How long a deploy can be rolled back after the last node of the older build was seen. During
    /// this time, nodes write states in a version that the older build reads, or keep the last
    /// checkpoint that it can read. Default: 10 min.
    pub finalize_after: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        let t = Duration::from_secs(10);
        let g = Duration::from_millis(500);
        Self {
            gossip_interval: g,
            silence_floor: t,
            takeover_delay: g,
            stop_grace: Duration::from_secs(10),
            fence_after: Duration::from_secs(5),
            alone_after: Duration::from_secs(60),
            solo_after: Duration::from_secs(5),
            boot_wait: t,
            state_wait: t,
            retention: Duration::from_secs(7 * 24 * 3600),
            tombstone_retention: Duration::from_secs(24 * 3600),
            dead_node_grace: Duration::from_secs(12 * 60),
            address_book: Duration::from_secs(24 * 3600),
            finalize_after: Duration::from_secs(10 * 60),
        }
    }
}

/// The reason why a [`Timing`] was rejected. Nothing was started.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidTiming {
    /// A duration that must be positive is zero.
    #[error("{0} must be longer than zero")]
    Zero(&'static str),
    /// A duration is too short for a machine's clock and scheduler.
    #[error("{name} is {value:?}, under the limit of {limit:?}: choose a longer duration")]
    TooShort {
        /// The name of the setting.
        name: &'static str,
        /// The rejected value.
        value: Duration,
        /// The minimum value.
        limit: Duration,
    },
    /// A duration exceeds [`Timing::LONGEST`], a limit that keeps sums of durations from
    /// overflowing.
    #[error("{name} is {value:?}, over the limit of {limit:?}: choose a shorter duration")]
    TooLong {
        /// The name of the setting.
        name: &'static str,
        /// The rejected value.
        value: Duration,
        /// The maximum value.
        limit: Duration,
    },
    /// One duration exceeds another duration that limits it.
    #[error("{lesser} ({lesser_is:?}) must be at most {greater} ({greater_is:?}): {why}")]
    Order {
        /// The setting or expression that is too long.
        lesser: &'static str,
        /// The value of `lesser`.
        lesser_is: Duration,
        /// The setting or expression that is the limit.
        greater: &'static str,
        /// The value of `greater`.
        greater_is: Duration,
        /// The failure that the limit prevents.
        why: &'static str,
    },
}

impl Timing {
    /// Returns the default timing for a mode, which a node uses unless you set a timing.
    ///
    /// The result is [`Timing::default`] for every mode except [`Mode::Quorum`]. In `Quorum`, peers
    /// must wait longer than an isolated node takes to stop its tasks. There, `stop_grace` is 5 s,
    /// and `silence_floor`, `boot_wait` and `state_wait` are 15 s.
    #[must_use]
    pub fn of_mode(mode: Mode) -> Self {
        let default = Self::default();
        if mode != Mode::Quorum {
            return default;
        }
        let silence_floor = Duration::from_secs(15);
        Self {
            silence_floor,
            stop_grace: Duration::from_secs(5),
            boot_wait: silence_floor,
            state_wait: silence_floor,
            ..default
        }
    }

    /// How late a node may notice that it must stop its tasks (ε). A longer delay, for example on
    /// an overloaded machine, breaks the guarantee of [`Mode::Quorum`].
    pub const LAG: Duration = Duration::from_secs(1);

    /// The maximum of every duration: 100 years.
    pub const LONGEST: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

    /// The minimum of [`Timing::gossip_interval`]: 1 ms.
    pub const SHORTEST: Duration = Duration::from_millis(1);

    /// How long after a datagram was sent its acknowledgement still proves that this node is reachable (Rule 4).
    pub(crate) fn echo_validity(&self) -> Duration {
        self.fence_after.min(self.silence_floor / 2)
    }

    /// How long after its last sign of life a member still counts as heard (Rule 51).
    pub(crate) fn heard_for(&self) -> Duration {
        self.echo_validity().max(self.convergence())
    }

    /// How long a minority of several nodes can confirm after a split. Its nodes pass old heartbeats on to each other.
    #[doc(hidden)]
    pub fn split_noticed_within(&self) -> Duration {
        self.heard_for().saturating_add(self.convergence())
    }

    /// The time in which gossip reaches every node, if at most 20 % of datagrams are lost.
    #[doc(hidden)]
    pub fn convergence(&self) -> Duration {
        self.gossip_interval.saturating_mul(4)
    }

    /// How long gossip keeps passing on a dead session. By then its tasks are taken over or parked, even if a node
    /// first had to wait for `alone_after` (Rules 7 and 24).
    #[doc(hidden)]
    pub fn told_of_dead(&self) -> Duration {
        self.alone_after.saturating_mul(2).min(self.dead_node_grace / 2)
    }

    /// How long takeovers pause when too many nodes fall silent at once (Rule 7).
    pub(crate) fn brake_duration(&self) -> Duration {
        self.silence_floor.saturating_mul(3)
    }

    /// How long a peer's datagrams may be missing before this node asks other peers about it (Rule 2). Silent peers are
    /// probed after two gossip intervals.
    pub(crate) fn unreachable_after(&self) -> Duration {
        self.gossip_interval.saturating_mul(3)
    }

    /// A gap of this length between two ticks means that this process was stalled (Rules 4 and 17).
    pub(crate) fn stall_threshold(&self) -> Duration {
        self.silence_floor / 2
    }

    /// How long a task's permit to start steps lasts without being renewed (Rule 17).
    pub(crate) fn permit_duration(&self) -> Duration {
        self.silence_floor / 2
    }

    /// Checks the constraints that `mode` adds to those of [`Timing::check`].
    ///
    /// # Errors
    /// Returns the first violated constraint, with both values and the reason.
    pub fn check_mode(&self, mode: Mode) -> Result<(), InvalidTiming> {
        if mode.fences() {
            require_at_most(
                "2 gossip_interval",
                self.gossip_interval.saturating_mul(2),
                "fence_after",
                self.fence_after,
                "otherwise a few lost datagrams would stop all tasks of a node",
            )?;
        }
        if mode == Mode::Quorum {
            // The failure timeout must outlast self-fencing, even if each of the two clocks drifts by 0.1 %.
            let pace = Pace { step: self.stop_grace, ..Pace::default() };
            let fenced = self.fenced_within(&pace);
            require_at_most(
                "fence_after + stop_grace + 1 s, and 0.2 % of that",
                fenced.saturating_add(fenced / 499),
                "silence_floor",
                self.silence_floor,
                "otherwise other nodes could start a task before an isolated node has stopped \
                 it; `Timing::of_mode(Mode::Quorum)` satisfies this limit",
            )?;
        }
        Ok(())
    }

    /// Checks the constraints that the protocol requires in every mode.
    ///
    /// # Errors
    /// Returns the first violated constraint, with its values and the reason.
    pub fn check(&self) -> Result<(), InvalidTiming> {
        for (name, value, may_be_zero) in [
            ("gossip_interval", self.gossip_interval, false),
            ("silence_floor", self.silence_floor, false),
            ("takeover_delay", self.takeover_delay, false),
            ("stop_grace", self.stop_grace, true),
            ("fence_after", self.fence_after, false),
            ("alone_after", self.alone_after, false),
            ("solo_after", self.solo_after, false),
            ("boot_wait", self.boot_wait, true),
            ("state_wait", self.state_wait, true),
            ("retention", self.retention, false),
            ("tombstone_retention", self.tombstone_retention, true),
            ("dead_node_grace", self.dead_node_grace, false),
            ("address_book", self.address_book, true),
            ("finalize_after", self.finalize_after, true),
        ] {
            if value.is_zero() && !may_be_zero {
                return Err(InvalidTiming::Zero(name));
            }
            let limit = Self::LONGEST;
            if value > limit {
                return Err(InvalidTiming::TooLong { name, value, limit });
            }
        }
        let (name, value, limit) = ("gossip_interval", self.gossip_interval, Self::SHORTEST);
        if value < limit {
            return Err(InvalidTiming::TooShort { name, value, limit });
        }
        require_at_most(
            "8 gossip_interval",
            self.gossip_interval.saturating_mul(8),
            "silence_floor",
            self.silence_floor,
            "otherwise a few lost datagrams would make a node look dead",
        )?;
        require_at_most(
            "takeover_delay",
            self.takeover_delay,
            "silence_floor",
            self.silence_floor,
            "otherwise the second candidate for a takeover would wait longer than the failure \
             timeout",
        )?;
        require_at_most(
            "silence_floor",
            self.silence_floor,
            "alone_after",
            self.alone_after,
            "otherwise an isolated node would take over tasks sooner than a connected node",
        )?;
        require_at_most(
            "silence_floor",
            self.silence_floor,
            "dead_node_grace / 4",
            self.dead_node_grace / 4,
            "otherwise a dead node's tasks would be forgotten before they are taken over",
        )?;
        require_at_most(
            "2 dead_node_grace",
            self.dead_node_grace.saturating_mul(2),
            "tombstone_retention",
            self.tombstone_retention,
            "otherwise a returning node could restart finished tasks",
        )
    }
}

fn require_at_most(
    lesser: &'static str,
    lesser_is: Duration,
    greater: &'static str,
    greater_is: Duration,
    why: &'static str,
) -> Result<(), InvalidTiming> {
    if lesser_is <= greater_is {
        return Ok(());
    }
    Err(InvalidTiming::Order { lesser, lesser_is, greater, greater_is, why })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn an_interval_that_no_clock_can_keep_is_refused() {
        for value in [Duration::from_nanos(1), Timing::SHORTEST - Duration::from_nanos(1)] {
            let timing = Timing { gossip_interval: value, ..Timing::default() };
            let (name, limit) = ("gossip_interval", Timing::SHORTEST);
            assert_eq!(timing.check(), Err(InvalidTiming::TooShort { name, value, limit }));
        }
        let shortest = Timing { gossip_interval: Timing::SHORTEST, ..Timing::default() };
        assert_eq!(shortest.check(), Ok(()));
    }

    #[test]
    fn a_takeover_delay_over_the_failure_timeout_is_refused() {
        let timing = |takeover_delay| Timing { takeover_delay, ..Timing::default() };
        let floor = Timing::default().silence_floor;
        assert_eq!(timing(floor).check(), Ok(()));
        let error = timing(Duration::from_secs(1000)).check().unwrap_err();
        assert!(matches!(error, InvalidTiming::Order { lesser: "takeover_delay", .. }), "{error}");
    }

    #[test]
    fn a_quorum_whose_peers_do_not_wait_for_a_node_to_stop_is_refused() {
        for mode in [Mode::Available, Mode::Lonely, Mode::Quorum, Mode::External] {
            let preset = Timing::of_mode(mode);
            assert_eq!((preset.check(), preset.check_mode(mode)), (Ok(()), Ok(())), "{mode}");
        }
        let error = Timing::default().check_mode(Mode::Quorum).unwrap_err();
        assert!(matches!(error, InvalidTiming::Order { greater: "silence_floor", .. }), "{error}");
        // The limit is (5 + 5 + 1) s, plus the drift of both clocks.
        let floor = |millis| Timing {
            silence_floor: Duration::from_millis(millis),
            ..Timing::of_mode(Mode::Quorum)
        };
        assert!(floor(11_022).check_mode(Mode::Quorum).is_err());
        assert_eq!(floor(11_023).check_mode(Mode::Quorum), Ok(()));
    }

    #[test]
    fn durations_whose_sums_would_overflow_are_refused() {
        let limit = Timing::LONGEST;
        for value in [Duration::MAX, limit + Duration::from_nanos(1)] {
            let timing = Timing { boot_wait: value, ..Timing::default() };
            let error = InvalidTiming::TooLong { name: "boot_wait", value, limit };
            assert_eq!(timing.check(), Err(error));
            let timing = Timing { solo_after: value, ..Timing::default() };
            let error = InvalidTiming::TooLong { name: "solo_after", value, limit };
            assert_eq!(timing.check(), Err(error));
        }
        let longest = Timing { boot_wait: limit, solo_after: limit, ..Timing::default() };
        assert_eq!(longest.check(), Ok(()));
    }
}
