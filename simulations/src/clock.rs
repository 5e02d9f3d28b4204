//! The library's seam to time, and what is behind it: whoever asks the system for the time on a world's thread is told
//! the world's, so that nothing depends on the machine's.

#![allow(
    unsafe_code,
    reason = "the system's function can only be replaced by one with a C signature"
)]

use std::cell::Cell;
use std::ffi::c_int;

use handover::{Clock, Time};

use rustix::time::ClockId;

use crate::cpu::{self, Work};
use crate::fabric::Nanos;
use crate::machine::{self, Clocks};

/// Unix time, as the system numbers its clocks.
const REALTIME: c_int = 0;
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

/// The time as C knows it.
#[repr(C)]
struct Timespec {
    seconds: i64,
    nanos: i64,
}

/// Takes the place of the C library's function of that name, which `std` calls.
///
/// # Safety
/// `time` must be valid for a write, as for the system's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    let shown = match (NOW.try_with(Cell::get), clock) {
        (Ok(Some(now)), REALTIME) => Timespec {
            seconds: (EPOCH_MS / 1000 + now / 1_000_000_000) as i64,
            nanos: (now % 1_000_000_000) as i64,
        },
        (Ok(Some(now)), _) => {
            let up = UPTIME_US * 1000 + now;
            Timespec { seconds: (up / 1_000_000_000) as i64, nanos: (up % 1_000_000_000) as i64 }
        }
        _ => {
            let Ok(clock) = ClockId::try_from(clock) else { return -1 };
            let time = rustix::time::clock_gettime(clock);
            Timespec { seconds: time.tv_sec, nanos: time.tv_nsec }
        }
    };
    // SAFETY: the caller vouches for it.
    unsafe { time.write(shown) };
    0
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

fn shown() -> Clocks {
    machine::clocks().unwrap_or(Clocks { now: 0, boot: 0, wall_off_ms: 0 })
}
