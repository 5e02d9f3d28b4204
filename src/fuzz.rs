//! Damaged copies of what the releases wrote, given to whatever reads them. `cargo test` tries some thousands of each,
//! always the same. `.ci/long fuzz` sets their number with `FUZZ`, and their seed with `FUZZ_SEED`.
//!
//! `FUZZ_ONLY=claims,pages` limits it to some targets.

#![allow(clippy::unwrap_used)]

use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind};

use allocation_counter::measure;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::released::recorded;

/// What an input of a byte may cost, and any input at all, in bytes.
const EACH: usize = 256;
const ANY: usize = 64 << 10;

/// Bytes that begin something long, or nothing at all.
const TELLING: [u8; 12] = [0x00, 0x7f, 0x80, 0x8f, 0x9f, 0xc0, 0xc1, 0xc6, 0xdb, 0xdd, 0xdf, 0xff];

/// Reads damaged copies of the items of a recorded file. None may panic, or take more memory than its length allows.
pub(crate) fn survives(file: &str, read: impl Fn(&[u8])) {
    all_survive(file, &items(file), read);
}

/// The bytes of each item of a recorded file.
pub(crate) fn items(file: &str) -> Vec<Vec<u8>> {
    recorded(file, Vec::new).into_iter().map(|(_, item)| item).collect()
}

/// As [`survives`], of any items.
pub(crate) fn all_survive(file: &str, items: &[Vec<u8>], read: impl Fn(&[u8])) {
    all_survive_within(ANY, file, items, read);
}

/// The same for a reader to which any input may cost `any` bytes.
pub(crate) fn all_survive_within(any: usize, file: &str, items: &[Vec<u8>], read: impl Fn(&[u8])) {
    if env::var("FUZZ_ONLY").is_ok_and(|only| !only.split(',').any(|target| target == file)) {
        return;
    }
    let number = |name, otherwise| env::var(name).map_or(otherwise, |text| text.parse().unwrap());
    let mut rng = SmallRng::seed_from_u64(number("FUZZ_SEED", 1));
    let mut bytes = Vec::new();
    for _ in 0..number("FUZZ", 20_000) {
        damage(items, &mut bytes, &mut rng);
        let used = catch_unwind(AssertUnwindSafe(|| measure(|| read(&bytes)).bytes_max));
        let allowed = bytes.len() * EACH + any;
        match used {
            Ok(used) if used <= allowed as u64 => {}
            Ok(used) => panic!("{file}: {used} bytes of memory for {}", bytes.escape_ascii()),
            Err(_) => panic!("{file}: reading this panics: {}", bytes.escape_ascii()),
        }
    }
}

fn damage(items: &[Vec<u8>], bytes: &mut Vec<u8>, rng: &mut SmallRng) {
    let any = |rng: &mut SmallRng| &items[rng.random_range(0..items.len())];
    bytes.clear();
    bytes.extend_from_slice(any(rng));
    for _ in 0..rng.random_range(1..8) {
        let from = rng.random_range(0..=bytes.len());
        let to = rng.random_range(from..=bytes.len().min(from + 40));
        match rng.random_range(0..7) {
            0 if from < bytes.len() => bytes[from] ^= 1 << rng.random_range(0..8),
            1 if from < bytes.len() => bytes[from] = TELLING[rng.random_range(0..TELLING.len())],
            2 => drop(bytes.drain(from..to)),
            3 => drop(bytes.splice(from..from, rng.random::<[u8; 4]>())),
            4 => bytes.truncate(from),
            5 => bytes[from..to].fill(0xff),
            _ => {
                let other = any(rng);
                let start = rng.random_range(0..=other.len());
                let end = other.len().min(start + 60);
                bytes.splice(from..to, other[start..end].iter().copied());
            }
        }
    }
}
