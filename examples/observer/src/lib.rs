//! Starts processes and measures what their tasks do, from outside: for examples, tests and benchmarks.
//! Nothing here knows the library that is measured.

// Empty elsewhere, so that `handover-core` reports the only error.
#![cfg(unix)]

pub mod child;
pub mod log;
pub mod meter;
pub mod process;
pub mod stdio;

use std::hash::{DefaultHasher, Hash, Hasher};

/// A name for the cluster of the test that runs on this thread. Each call on that thread gives the same name.
///
/// A node looks for a dead peer at its port, which another test may have by then. Under one name the two clusters would merge.
pub fn cluster_name() -> String {
    let mut hasher = DefaultHasher::new();
    (std::process::id(), std::thread::current().name()).hash(&mut hasher);
    format!("test-{:016x}", hasher.finish())
}
