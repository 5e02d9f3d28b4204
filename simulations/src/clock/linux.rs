//! The replacement of the C library's `clock_gettime`.

#![allow(
    unsafe_code,
    reason = "the system's function can only be replaced by one with a C signature"
)]

use std::cell::Cell;
use std::ffi::c_int;

use rustix::time::ClockId;

use super::{EPOCH_MS, NOW, UPTIME_US};

/// Unix time, as the system numbers its clocks.
const REALTIME: c_int = 0;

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
