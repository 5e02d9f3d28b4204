//! The library's seam to time, and what is behind it: whoever asks the system for the time on a world's thread is told
//! the world's, so that nothing depends on the machine's.

#[cfg(target_os = "linux")]
mod linux;

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use handover::clock::{Clock, Time};

use crate::cpu::{self, Work};
use crate::fabric::Nanos;
use crate::machine::{self, Clocks};

/// When the world begins, in milliseconds of Unix time: 2026-01-01.
const EPOCH_MS: u64 = 1_767_225_600_000;
/// How long the machines have been up by then: the boot clock never starts at zero.
const UPTIME_US: u64 = 3_600_000_000;

thread_local! {
    /// What the world's time was when a machine's turn began; none on any other thread.
    static NOW: Cell<Option<Nanos>> = const { Cell::new(None) };
}

/// From now on this thread's time is the world's.
pub(crate) fn set(now: Nanos) {
    NOW.set(Some(now));
}

/// What a wall clock shows at the world's time `now`, in milliseconds of Unix time, if it is off by so much.
pub(crate) const fn wall_ms(now: Nanos, off_ms: i64) -> u64 {
    (EPOCH_MS + now / 1_000_000).saturating_add_signed(off_ms)
}

/// The clocks of the machine that asks.
#[derive(Debug)]
pub(crate) struct SimClock;

impl Clock for SimClock {
    fn boot(&self) -> Time {
        Time::from_micros(UPTIME_US + shown().boot / 1_000)
    }

    fn wall_ms(&self) -> u64 {
        // A node reads the wall clock once for each event and each encoded state, so it needs no other hook.
        cpu::spend(Work::Event);
        let Clocks { now, wall_off_ms, .. } = shown();
        wall_ms(now, wall_off_ms)
    }
}

/// The clock of the store: the latest time of the world at which it was read. Machines run each tick one after the
/// other, so the asking machine's own time can be earlier than that.
#[derive(Debug, Default)]
pub(crate) struct StoreClock(AtomicU64);

impl StoreClock {
    pub(crate) fn read(&self) -> Nanos {
        let now = machine::clocks().map(|clocks| clocks.now).or(NOW.get()).unwrap_or(0);
        self.0.fetch_max(now, Ordering::Relaxed).max(now)
    }
}

impl Clock for StoreClock {
    fn boot(&self) -> Time {
        Time::from_micros(UPTIME_US + self.read() / 1_000)
    }

    fn wall_ms(&self) -> u64 {
        wall_ms(self.read(), 0)
    }
}

fn shown() -> Clocks {
    machine::clocks().unwrap_or(Clocks { now: 0, boot: 0, wall_off_ms: 0 })
}
