//! Where a node finds its first peers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::net::Network;
use crate::node::control::discovery::Found;
use crate::node::shared::error::StartError;
use crate::rules::backoff::Backoff;

/// The addresses at which a node finds its first peers. One responding seed is enough, because the
/// node learns of the other peers by gossip.
///
/// A node with seeds starts nothing until it has met its cluster.
/// [`wait_for_cluster`](crate::NodeBuilder::wait_for_cluster) has the rule.
///
/// Nodes find each other only if they have the same key and cluster name, and their port is open
/// for both UDP and TCP. Behind NAT, set [`advertise`](crate::NodeBuilder::advertise).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Seeds {
    /// No seeds. Other nodes find this node, or it runs alone. The node is up after `solo_after`.
    #[default]
    None,
    /// Fixed addresses (`IP:PORT`). The list may include the node's own address, which is ignored.
    Addresses(Vec<SocketAddr>),
    /// A DNS name with a port, such as `shop-headless:7946`, that resolves to all nodes.
    ///
    /// You can also list several names or addresses, separated by commas or spaces:
    /// `shop-0.shop:7946, shop-1.shop:7946`. Names are resolved at startup, again after 1 s, and
    /// then at intervals that double up to [`Seeds::RESOLVE_EVERY`]. The node's own address is
    /// ignored.
    ///
    /// The name must list the nodes that are not ready yet, or a first start waits for ever. In
    /// Kubernetes, set `publishNotReadyAddresses` on the service.
    Dns(String),
    /// The nodes that use the same [store](crate::NodeBuilder::store) and this option. The node
    /// records its address in the store, and reads the other addresses as often as it would resolve
    /// a DNS name.
    ///
    /// The node is up within a second if no other node has polled the store in the last 5 s.
    /// Otherwise it waits until it has met its cluster.
    ///
    /// A node that listens on all interfaces, or sets `advertise`, also waits for as long as another
    /// node lists its own address. On Linux, a node that waits records each of its host's addresses
    /// in turn.
    Store,
}

impl Seeds {
    /// The longest interval between two DNS lookups of a seed.
    pub const RESOLVE_EVERY: Duration = Duration::from_secs(30);
    pub(super) const RESOLVE_BACKOFF: Backoff =
        Backoff::new(Duration::from_secs(1), Self::RESOLVE_EVERY);

    /// Whether any seed is configured. The store's list may consist of nodes that have just died,
    /// so it does not count.
    pub(crate) const fn any(&self) -> bool {
        match self {
            Self::None | Self::Store => false,
            Self::Addresses(addresses) => !addresses.is_empty(),
            Self::Dns(_) => true,
        }
    }
}

impl From<SocketAddr> for Seeds {
    fn from(address: SocketAddr) -> Self {
        Self::Addresses(vec![address])
    }
}

impl From<Vec<SocketAddr>> for Seeds {
    fn from(addresses: Vec<SocketAddr>) -> Self {
        Self::Addresses(addresses)
    }
}

impl Seeds {
    /// The addresses to begin with.
    ///
    /// # Errors
    /// What cannot be a name and a port. One that stands for nothing now is none: the first node's does.
    pub(crate) async fn resolve(
        &self,
        network: &dyn Network,
    ) -> Result<Vec<SocketAddr>, StartError> {
        let text = match self {
            Self::None | Self::Store => return Ok(Vec::new()),
            Self::Addresses(addresses) => return Ok(addresses.clone()),
            Self::Dns(text) => text,
        };
        let refused = |name: &str, why: &str| StartError::InvalidSeed {
            name: name.to_owned(),
            why: why.to_owned(),
        };
        if names(text).next().is_none() {
            return Err(refused(text, "it contains no name or address"));
        }
        for name in names(text) {
            check_name(name).map_err(|why| refused(name, why))?;
        }
        Ok(resolve_all(text, network, Self::RESOLVE_BACKOFF.first()).await.0)
    }

    /// What is tried to find peers, for people.
    pub(crate) fn tried(&self, addresses: &[SocketAddr]) -> String {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        match self {
            Self::Dns(name) if addresses.is_empty() => format!("{name} (no address so far)"),
            Self::Dns(name) => format!("{name} ({})", addresses.join(", ")),
            _ => addresses.join(", "),
        }
    }

    /// Resolves a name repeatedly, until the handle is dropped.
    pub(crate) fn keep_resolving(
        &self,
        network: Arc<dyn Network>,
        found: mpsc::Sender<Found>,
    ) -> Option<AbortOnDropHandle<()>> {
        let Self::Dns(text) = self else {
            return None;
        };
        let text = text.clone();
        Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let mut backoff = Self::RESOLVE_BACKOFF;
            loop {
                sleep(backoff.next_delay()).await;
                let news = match resolve_all(&text, &*network, backoff.peek()).await {
                    (addresses, _) if addresses.is_empty() => continue,
                    (addresses, true) => Found::AllAddresses(addresses),
                    (addresses, false) => Found::Addresses(addresses),
                };
                if found.send(news).await.is_err() {
                    return;
                }
            }
        })))
    }
}

pub(super) fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c == ',' || c.is_whitespace()).filter(|name| !name.is_empty())
}

/// The addresses that the names stand for now. A name that stands for nothing, or whose name server hangs, does not keep
/// the others from being found: once one has an address, the rest are waited for only for `patience`.
///
/// Also returns whether every name has an address.
async fn resolve_all(
    text: &str,
    network: &dyn Network,
    patience: Duration,
) -> (Vec<SocketAddr>, bool) {
    let mut pending: FuturesUnordered<_> = names(text).map(|name| resolve(name, network)).collect();
    let mut answers: Vec<Vec<SocketAddr>> = Vec::new();
    while answers.iter().all(Vec::is_empty)
        && let Some(found) = pending.next().await
    {
        answers.push(found);
    }
    answers.extend(pending.take_until(sleep(patience)).collect::<Vec<_>>().await);
    let is_complete = answers.iter().filter(|it| !it.is_empty()).count() == names(text).count();
    let mut all = answers.concat();
    all.sort_unstable();
    all.dedup();
    (all, is_complete)
}

async fn resolve(name: &str, network: &dyn Network) -> Vec<SocketAddr> {
    let found = network.resolve(name).await;
    match &found {
        Ok(found) if found.is_empty() => {
            tracing::warn!(target: "handover::gossip", name, "a seed's name resolves to no address yet; the node keeps trying");
        }
        Ok(_) => {}
        Err(error) => {
            tracing::warn!(target: "handover::gossip", name, %error, "a seed's name cannot be resolved yet; the node keeps trying");
        }
    }
    found.unwrap_or_default()
}

/// Whether a text can be `HOST:PORT`.
pub(super) fn check_name(name: &str) -> Result<(), &'static str> {
    let (host, port) = name.rsplit_once(':').ok_or("it has no port")?;
    if host.is_empty() || host.len() > 255 {
        return Err("its host is empty or longer than 255 bytes");
    }
    if host.contains(char::is_control) {
        return Err("its host contains control characters");
    }
    let address = host.trim_matches(['[', ']']);
    // An IPv6 address may name its interface.
    let address = address.split_once('%').map_or(address, |(address, _)| address).parse::<IpAddr>();
    if address.as_ref().is_ok_and(IpAddr::is_unspecified) {
        return Err("its host is a wildcard address");
    }
    if address.is_err() && host.contains(|c: char| !c.is_alphanumeric() && !"-._".contains(c)) {
        return Err(
            "its host is neither a name nor an address: write HOST:PORT, and separate seeds with \
             commas",
        );
    }
    match port.parse::<u16>() {
        Ok(0) | Err(_) => Err("its port is not a number from 1 to 65535"),
        Ok(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_seed_that_can_never_be_found_is_refused_with_the_reason() {
        for good in [
            "a:1",
            "a-b.c_d:7946",
            "10.0.0.1:1",
            "[::1]:7000",
            "[fdaa::3]:7000",
            "[fe80::3%2]:7000",
            "bücher.example:1",
        ] {
            assert_eq!(check_name(good), Ok(()), "{good}");
        }
        for bad in [
            "a",
            "a:0",
            ":1",
            "a;b:1",
            "localhost:1;localhost:2",
            "http://a:1",
            "0.0.0.0:1",
            "[::]:1",
        ] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }
}
