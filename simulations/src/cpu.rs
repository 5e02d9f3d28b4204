//! CPU limits. On a throttled machine work takes virtual time, so queues build up. On other machines work is free.

use std::cell::Cell;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::advance;

/// Work that counts against a CPU limit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    /// The runtime polls a future: a task loop, a link, gossip or the control loop.
    Poll,
    /// The control loop handles an event, or a task loop encodes a state.
    Event,
    /// A datagram of this many bytes is sent or received.
    Datagram(usize),
    /// This many bytes are written to a stream, or read from one.
    Segment(usize),
}

impl Work {
    /// The time on a whole core. These are estimates for a slow machine.
    const fn cost(self) -> Duration {
        Duration::from_nanos(match self {
            Self::Poll => 5_000,
            Self::Event => 50_000,
            // Gossip is also compressed and parsed.
            Self::Datagram(bytes) => 20_000 + 100 * bytes as u64,
            Self::Segment(bytes) => 20_000 + 10 * bytes as u64,
        })
    }
}

thread_local! {
    static MILLICORES: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Sets the limit of the machine whose turn it is.
pub(crate) fn limit(millicores: Option<u32>) {
    MILLICORES.set(millicores);
}

/// Advances the machine's clock by the time that the work takes under its limit. If that passes the end of its turn,
/// the machine skips turns until the world has caught up.
pub(crate) fn spend(work: Work) {
    if let Some(millicores) = MILLICORES.get() {
        // The first poll moves the clock; the rest of that future only yields.
        let _ = advance(work.cost() * 1000 / millicores).now_or_never();
    }
}
