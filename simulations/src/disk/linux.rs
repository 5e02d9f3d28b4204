//! The replacements of the C library's functions that write to a file and wait for the disk.

#![allow(
    unsafe_code,
    reason = "the system's functions can only be replaced by ones with a C signature"
)]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::os::fd::BorrowedFd;
use std::slice;
use std::time::Duration;

use errno::{Errno, set_errno};
use rustix::io::Errno as Failure;

use super::{DISK, Disk, TOOK};

/// How long a slow disk takes to make sure that something is written.
const SLOW: Duration = Duration::from_secs(1);

thread_local! {
    static ASKED: Cell<u64> = const { Cell::new(0) };
}

/// What the disk says to a write, or to who makes sure of one.
fn answer(sync: bool) -> Result<(), Failure> {
    let odd = || {
        ASKED.set(ASKED.get() + 1);
        ASKED.get() % 2 == 1
    };
    match DISK.try_with(Cell::get).unwrap_or_default() {
        Disk::Full if !sync => Err(Failure::NOSPC),
        Disk::Fails if odd() => Err(Failure::IO),
        Disk::Off => Err(Failure::IO),
        Disk::Slow if sync => {
            TOOK.set(TOOK.get() + SLOW);
            Ok(())
        }
        _ => Ok(()),
    }
}

/// The result as C functions give it.
fn told<T>(result: Result<T, Failure>, failed: T) -> T {
    result.unwrap_or_else(|failure| {
        set_errno(Errno(failure.raw_os_error()));
        failed
    })
}

/// Takes the place of the C library's function of that name.
///
/// # Safety
/// `fd` must be open, and `buffer` valid for reads of `len` bytes, as for the system's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, buffer: *const c_void, len: usize, at: i64) -> isize {
    // SAFETY: the caller vouches for both.
    let (fd, bytes) =
        unsafe { (BorrowedFd::borrow_raw(fd), slice::from_raw_parts(buffer.cast::<u8>(), len)) };
    let written = answer(false).and_then(|()| rustix::io::pwrite(fd, bytes, at as u64));
    told(written.map(|written| written as isize), -1)
}

/// Takes the place of the C library's function of that name.
///
/// # Safety
/// `fd` must be open, as for the system's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn ftruncate64(fd: c_int, len: i64) -> c_int {
    // SAFETY: the caller vouches for it.
    let fd = unsafe { BorrowedFd::borrow_raw(fd) };
    told(answer(false).and_then(|()| rustix::fs::ftruncate(fd, len as u64)).map(|()| 0), -1)
}

/// Takes the place of the C library's function of that name.
///
/// # Safety
/// `fd` must be open, as for the system's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    // SAFETY: the caller vouches for it.
    let fd = unsafe { BorrowedFd::borrow_raw(fd) };
    told(answer(true).and_then(|()| rustix::fs::fdatasync(fd)).map(|()| 0), -1)
}

/// Takes the place of the C library's function of that name.
///
/// # Safety
/// `fd` must be open, as for the system's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    // SAFETY: the caller vouches for it.
    let fd = unsafe { BorrowedFd::borrow_raw(fd) };
    told(answer(true).and_then(|()| rustix::fs::fsync(fd)).map(|()| 0), -1)
}
