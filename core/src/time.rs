//! The core's time: a number that the caller passes in, because the core reads no clock.

use std::fmt;
use std::ops::Add;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A reading of the boot clock (`CLOCK_BOOTTIME`), in microseconds. Only differences between
/// readings of the same process are meaningful. Never compare the readings of different nodes.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Time(i64);

impl Time {
    /// The start of the boot clock.
    pub const ZERO: Self = Self(0);

    /// Returns the time `micros` microseconds after [`Time::ZERO`].
    pub const fn from_micros(micros: u64) -> Self {
        Self(signed(micros as u128))
    }

    /// Returns the microseconds since [`Time::ZERO`], or zero for an earlier time.
    pub const fn as_micros(self) -> u64 {
        if self.0 > 0 { self.0 as u64 } else { 0 }
    }

    /// Returns the duration since `earlier`, or zero if `earlier` is later than this time.
    pub const fn since(self, earlier: Self) -> Duration {
        let since = self.0.saturating_sub(earlier.0);
        Duration::from_micros(if since > 0 { since as u64 } else { 0 })
    }

    /// The time `by` before this one. It can be negative, because records on disk can predate the machine's boot.
    #[doc(hidden)]
    pub const fn back(self, by: Duration) -> Self {
        Self(self.0.saturating_sub(signed(by.as_micros())))
    }
}

const fn signed(micros: u128) -> i64 {
    if micros > i64::MAX as u128 { i64::MAX } else { micros as i64 }
}

impl Add<Duration> for Time {
    type Output = Self;

    fn add(self, by: Duration) -> Self {
        Self(self.0.saturating_add(signed(by.as_micros())))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sign, micros) = (if self.0 < 0 { "-" } else { "" }, self.0.unsigned_abs());
        write!(f, "{sign}{}.{:06}s", micros / 1_000_000, micros % 1_000_000)
    }
}
