//! A clock and a network for tests that run with `#[tokio::test(start_paused = true)]`.
//!
//! A paused clock jumps to the next timer whenever the runtime is idle, so such a test takes the
//! same course on a busy machine as on an idle one. All of its work has to run on that runtime:
//! the clock does not wait for a real socket or for a thread that the runtime did not start.

#![allow(clippy::unwrap_used)]

mod network;
mod tunnel;

use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::network::MemoryNetwork;
pub(crate) use self::tunnel::Tunnel;
pub(crate) use crate::clock::TokioClock;
use crate::net::{Network, SystemNetwork};

/// The network underneath a test's own faults.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Sockets {
    #[default]
    Memory,
    System,
}

impl Sockets {
    pub(crate) fn network(self) -> &'static dyn Network {
        match self {
            Self::Memory => &MemoryNetwork,
            Self::System => &SystemNetwork,
        }
    }
}

/// Advances the paused clock until the returned handle is dropped. Without this, the clock stops
/// while a task loops without waiting, and while a blocking closure runs.
pub(crate) fn keep_time_running() -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async {
        loop {
            // Lets the other tasks react to each other before the next millisecond.
            for _ in 0..8 {
                tokio::task::yield_now().await;
            }
            tokio::time::advance(Duration::from_millis(1)).await;
        }
    }))
}
