//! The clock that a node reads. Simulations supply their own; services keep [`SystemClock`].

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::rules::io::Now;
#[doc(inline)]
pub use crate::rules::time::Time;

/// A node's source of time. Simulations supply their own implementation.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Returns monotonic time that includes time spent in suspend (`CLOCK_BOOTTIME`). The node
    /// measures its deadlines with this clock.
    fn boot(&self) -> Time;

    /// Returns Unix time in milliseconds, which the node uses for timestamps and as the lower bound
    /// of a first epoch.
    fn wall_ms(&self) -> u64;
}

/// A shared clock.
pub type SharedClock = Arc<dyn Clock>;

/// Both clocks at once, as the core wants them.
pub(crate) fn now(clock: &dyn Clock) -> Now {
    Now { at: clock.boot(), wall_ms: clock.wall_ms() }
}

/// The operating system's clocks. On platforms other than Linux, the monotonic clock may stop while
/// the machine is suspended.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn boot(&self) -> Time {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let id = rustix::time::ClockId::Boottime;
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        let id = rustix::time::ClockId::Monotonic;
        let time = rustix::time::clock_gettime(id);
        Time::from_micros(time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000)
    }

    fn wall_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    }
}

/// Whole milliseconds, saturating.
pub(crate) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
