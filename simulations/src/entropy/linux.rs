//! The replacement of the C library's `getrandom`.

#![allow(
    unsafe_code,
    reason = "the system's function can only be replaced by one with a C signature"
)]

use std::ffi::{c_uint, c_void};
use std::mem::MaybeUninit;
use std::slice;

use rand::Rng;

use super::SEEDED;

/// Takes the place of the C library's function of that name, which `std`, `getrandom` and `ring` call.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes, as for the system's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, _flags: c_uint) -> isize {
    // Asked with no length, and perhaps no buffer, to learn whether the call exists.
    if len == 0 {
        return 0;
    }
    // SAFETY: the caller vouches for the buffer, and `MaybeUninit` may hold anything.
    let buffer = unsafe { slice::from_raw_parts_mut(buffer.cast::<MaybeUninit<u8>>(), len) };
    let seeded = SEEDED
        .try_with(|seeded| match seeded.try_borrow_mut().as_deref_mut() {
            Ok(Some(rng)) => {
                let mut word = [0; 8];
                for chunk in buffer.chunks_mut(word.len()) {
                    rng.fill_bytes(&mut word);
                    for (to, from) in chunk.iter_mut().zip(word) {
                        to.write(from);
                    }
                }
                true
            }
            _ => false,
        })
        .unwrap_or(false);
    if seeded {
        return len as isize;
    }
    // Any other thread gets the kernel's: rustix makes the system call itself.
    match rustix::rand::getrandom(buffer, rustix::rand::GetRandomFlags::empty()) {
        Ok((filled, _)) => filled.len() as isize,
        Err(_) => -1,
    }
}
