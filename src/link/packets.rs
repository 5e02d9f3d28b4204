//! Finds a packet size that reaches a peer, where the network loses large packets without an ICMP error (Rule 47).
//!
//! A handshake that is answered while its messages are short, and stalls once they are padded, has lost a large packet.
//! The next dial then limits its TCP segments, which holds for both directions.

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Shared;
use super::connection::Connection;
use super::handshake::{self, DialError, Dialled};
use crate::mutex::Mutex;
use crate::rules::backoff::Backoff;
use crate::rules::faults::LinkState;
use crate::rules::ids::SessionId;

/// The limits to try, in bytes of a TCP segment: none, one that fits IPv6's smallest MTU, and one that fits IPv4's.
const SEGMENTS: [Option<u16>; 3] = [None, Some(1200), Some(536)];
/// The delay before each trial of full-sized packets beside a link with small ones.
const RECHECK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(15));
/// A stalled peer or random loss can also spoil a handshake, so the size gets the blame only after so many trials.
const FAILED_RECHECKS: usize = 2;

/// The packet size for one peer, shared by its link's task and handle.
#[derive(Debug, Default)]
pub(super) struct PacketSize(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The index in [`SEGMENTS`] for the next dial.
    level: usize,
    /// The handshakes that have stalled in a row, since the link last came up or went down.
    stalls: usize,
    /// The limit of the open connection, which either end may have set.
    in_use: Option<u16>,
}

impl PacketSize {
    pub(super) fn for_next_dial(&self) -> Option<u16> {
        SEGMENTS.get(self.0.lock().level).copied().flatten()
    }

    pub(super) fn in_use(&self) -> Option<u16> {
        self.0.lock().in_use
    }

    /// Lowers the limit after a stalled handshake. Returns false once each limit has had its turn.
    pub(super) fn shrink(&self) -> bool {
        let mut state = self.0.lock();
        state.level = (state.level + 1).min(SEGMENTS.len() - 1);
        state.stalls = state.stalls.saturating_add(1);
        state.stalls < SEGMENTS.len()
    }

    /// Resets the count of stalls: a connection has opened or closed, or even short messages have failed.
    pub(super) fn reset(&self, in_use: Option<u16>) {
        let mut state = self.0.lock();
        (state.stalls, state.in_use) = (0, in_use);
    }

    pub(super) fn link_state(&self, is_up: bool) -> LinkState {
        let state = self.0.lock();
        match (is_up, state.in_use) {
            (true, Some(segment)) if state.stalls >= FAILED_RECHECKS => LinkState::Limited(segment),
            (true, _) => LinkState::Up,
            _ if state.stalls == 0 => LinkState::Down,
            _ if state.stalls < SEGMENTS.len() => LinkState::Shrinking,
            _ => LinkState::LosesLargePackets,
        }
    }

    /// Tries full-sized packets beside a connection that this node has limited, until they arrive. `dialled` is `None`
    /// for any other connection. The trial leaves the link alone, because a peer always rejects the dial number 0.
    pub(super) async fn recheck(
        &self,
        shared: &Shared,
        peer: &SessionId,
        dialled: Option<SocketAddr>,
    ) -> ! {
        let mut backoff = RECHECK_BACKOFF;
        while let Some(address) = dialled {
            sleep(backoff.next_delay()).await;
            let greeting = timeout(shared.handshake_timeout(), greet(shared, peer, address, None));
            let Ok(Ok(greeted)) = greeting.await else { continue };
            match confirm(shared, greeted, 0, address).await {
                Err(DialError::Stalled) => self.0.lock().stalls += 1,
                Ok(_) | Err(DialError::Rejected) => {
                    let mut state = self.0.lock();
                    (state.level, state.stalls) = (0, 0);
                    break;
                }
                Err(_) => {}
            }
        }
        pending().await
    }
}

/// Connects with a limit on the segments, and exchanges the two short messages of a handshake.
pub(super) async fn greet(
    shared: &Shared,
    peer: &SessionId,
    address: SocketAddr,
    segment: Option<u16>,
) -> Result<Dialled, DialError> {
    let stream = match segment {
        Some(segment) => shared.network.connect_with_max_segment(address, segment).await?,
        None => shared.network.connect(address).await?,
    };
    let mut dialled = handshake::dial(stream, &shared.local, peer).await?;
    dialled.segment = segment;
    Ok(dialled)
}

/// Exchanges the two padded messages of a handshake.
pub(super) async fn confirm(
    shared: &Shared,
    dialled: Dialled,
    attempt: u64,
    address: SocketAddr,
) -> Result<(Connection, u64), DialError> {
    watch_for_stall(shared, dialled.confirm(attempt, address)).await
}

/// Runs a padded part of a handshake within its timeout. A late hang-up is a stall too: the peer's timeout came first.
pub(super) async fn watch_for_stall<T>(
    shared: &Shared,
    exchange: impl Future<Output = Result<T, DialError>>,
) -> Result<T, DialError> {
    let begun = Instant::now();
    match timeout(shared.handshake_timeout(), exchange).await {
        Ok(Err(DialError::HungUp)) if begun.elapsed() >= shared.limits.handshake / 2 => {
            Err(DialError::Stalled)
        }
        Ok(result) => result,
        Err(_) => Err(DialError::Stalled),
    }
}
