//! Fails the start beside a release before 0.5.0 (Rule 44).
//!
//! This only gives the error early. If such a node is found later, the machine does not join.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use crate::link::Prober;
use crate::node::shared::error::StartError;

/// Delays a start only if a seed is silent, and no other answers.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const CONCURRENT_PROBES: usize = 3;

/// Judges by the first seed that answers.
pub(super) async fn refuse(prober: &Prober, seeds: &[SocketAddr]) -> Result<(), StartError> {
    let others = Vec::from_iter(seeds.iter().copied().filter(|it| *it != prober.own_address()));
    let mut answers = stream::iter(others)
        .map(|address| async move { Some((address, prober.release_at(address).await?)) })
        .buffer_unordered(CONCURRENT_PROBES)
        .filter_map(std::future::ready);
    match timeout(ANSWER_TIMEOUT, answers.next()).await {
        Ok(Some((address, (peer, true)))) => {
            Err(StartError::OutdatedPeer { node: peer.node, address })
        }
        _ => Ok(()),
    }
}
