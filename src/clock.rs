//! The clock that a node reads. Simulations supply their own; services keep [`SystemClock`].

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use crate::rules::interface::Now;
#[doc(inline)]
pub use crate::rules::time::Time;

/// A node's source of time. Simulations supply their own implementation.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Returns monotonic time that includes time spent in suspend (`CLOCK_BOOTTIME`). The node
    /// measures its deadlines with this clock.
    fn boot(&self) -> Time;

    /// Returns Unix time in milliseconds, which the node uses for timestamps and as the lower bound
    /// of a first epoch. Epochs follow a step of this clock only once it has lasted 30 s.
    fn wall_ms(&self) -> u64;
}

/// A shared clock.
pub type SharedClock = Arc<dyn Clock>;

/// Reads both clocks, in the form that the core takes.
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

/// Follows the clock of the current tokio runtime. Its wall clock starts at the real time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TokioClock;

/// The boot time of [`TokioClock`], as an instant and in Unix milliseconds. It lies an hour back,
/// before the start of every test's runtime.
static BOOT: LazyLock<(Instant, u64)> = LazyLock::new(|| {
    let uptime = Duration::from_secs(3600);
    (Instant::from_std(std::time::Instant::now() - uptime), SystemClock.wall_ms() - ms(uptime))
});

impl Clock for TokioClock {
    fn boot(&self) -> Time {
        Time::from_micros(BOOT.0.elapsed().as_micros() as u64)
    }

    fn wall_ms(&self) -> u64 {
        BOOT.1 + ms(BOOT.0.elapsed())
    }
}

/// Whole milliseconds, saturating.
pub(crate) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
