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
use crate::node::api::error::StartError;

/// Where a node finds its first peers. One that answers is enough; later ones are learned by gossip.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Seeds {
    /// None: this node is found by others, or is alone. It is up after `solo_after`.
    #[default]
    None,
    /// Fixed addresses (`IP:PORT`). The node's own may be among them and is ignored.
    Addresses(Vec<SocketAddr>),
    /// A name and port (`shop-headless:7946`) that DNS resolves to all nodes, or several, with commas or blanks between
    /// them (`shop-0.shop:7946, shop-1.shop:7946`); addresses may be among them. It is resolved at the
    /// start, a second later, and at pauses that double up to [`Seeds::RESOLVE_EVERY`]; the node's own
    /// address is ignored. A name that stands for nothing so far, or for this node alone, is what the
    /// first node of a cluster finds: it starts, and is up after `alone_after` (default 60 s) unless
    /// another node answers before that. A Kubernetes service names pods that are not ready only if
    /// it sets `publishNotReadyAddresses`: set it, or pods that start together are alone first.
    Dns(String),
}

impl Seeds {
    /// The longest pause before a name is resolved again.
    pub const RESOLVE_EVERY: Duration = Duration::from_secs(30);
    /// The first pause.
    const RESOLVE_FIRST: Duration = Duration::from_secs(1);

    /// Whether any seed is configured.
    pub(crate) const fn any(&self) -> bool {
        match self {
            Self::None => false,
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
            Self::None => return Ok(Vec::new()),
            Self::Addresses(addresses) => return Ok(addresses.clone()),
            Self::Dns(text) => text,
        };
        let refused = |name: &str, why: &str| StartError::InvalidSeed {
            name: name.to_owned(),
            why: why.to_owned(),
        };
        if names(text).next().is_none() {
            return Err(refused(text, "it names nothing"));
        }
        for name in names(text) {
            check_name(name).map_err(|why| refused(name, why))?;
        }
        Ok(resolve_all(text, network, Self::RESOLVE_FIRST).await)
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

    /// Goes on resolving a name, until the handle is dropped.
    pub(crate) fn keep_resolving(
        &self,
        network: Arc<dyn Network>,
        found: mpsc::Sender<Vec<SocketAddr>>,
    ) -> Option<AbortOnDropHandle<()>> {
        let Self::Dns(text) = self else {
            return None;
        };
        let text = text.clone();
        Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let mut pause = Self::RESOLVE_FIRST;
            loop {
                sleep(pause).await;
                pause = (pause * 2).min(Self::RESOLVE_EVERY);
                let addresses = resolve_all(&text, &*network, pause).await;
                if !addresses.is_empty() && found.send(addresses).await.is_err() {
                    return;
                }
            }
        })))
    }
}

/// The nodes that the seeds' name stands for.
#[derive(Debug)]
pub(crate) struct Named {
    pub(crate) addresses: Vec<SocketAddr>,
    /// How many others this node needs before it can be up.
    pub(crate) needs: usize,
}

impl Named {
    /// Whether no datagram from this address can reach a seed. One of IPv6 may stand for both families.
    pub(crate) fn are_of_another_family(&self, own: SocketAddr) -> bool {
        own.is_ipv4()
            && !self.addresses.is_empty()
            && self.addresses.iter().all(SocketAddr::is_ipv6)
    }

    /// Whether this node waits for others that are not there yet. Only a name that stands for this node too is known to
    /// stand for all, and who is not linked may be there and be cut off.
    pub(crate) fn lack_nodes(
        &self,
        own: SocketAddr,
        is_linked: impl Fn(SocketAddr) -> bool,
    ) -> bool {
        let others = || self.addresses.iter().filter(|address| **address != own);
        self.addresses.contains(&own)
            && others().count() < self.needs
            && others().all(|other| is_linked(*other))
    }
}

fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c == ',' || c.is_whitespace()).filter(|name| !name.is_empty())
}

/// The addresses that the names stand for now. A name that stands for nothing, or whose name server hangs, does not keep
/// the others from being found: once one has an address, the rest are waited for only for `patience`.
async fn resolve_all(text: &str, network: &dyn Network, patience: Duration) -> Vec<SocketAddr> {
    let mut pending: FuturesUnordered<_> = names(text).map(|name| resolve(name, network)).collect();
    let mut all = Vec::new();
    while all.is_empty()
        && let Some(found) = pending.next().await
    {
        all = found;
    }
    all.extend(pending.take_until(sleep(patience)).concat().await);
    all.sort_unstable();
    all.dedup();
    all
}

async fn resolve(name: &str, network: &dyn Network) -> Vec<SocketAddr> {
    let found = network.resolve(name).await;
    match &found {
        Ok(found) if found.is_empty() => {
            tracing::warn!(target: "handover::gossip", name, "a seed's name stands for no address so far; trying on");
        }
        Ok(_) => {}
        Err(error) => {
            tracing::warn!(target: "handover::gossip", name, %error, "a seed's name cannot be resolved so far; trying on");
        }
    }
    found.unwrap_or_default()
}

/// Whether a text can be `HOST:PORT`.
fn check_name(name: &str) -> Result<(), &'static str> {
    let (host, port) = name.rsplit_once(':').ok_or("it has no port")?;
    if host.is_empty() || host.len() > 255 {
        return Err("its host is empty or longer than 255 bytes");
    }
    if host.contains(char::is_control) {
        return Err("its host has control characters in it");
    }
    let address = host.trim_matches(['[', ']']);
    // An IPv6 address may name its interface.
    let address = address.split_once('%').map_or(address, |(address, _)| address).parse::<IpAddr>();
    if address.as_ref().is_ok_and(IpAddr::is_unspecified) {
        return Err("its host stands for every address, not for a node");
    }
    if address.is_err() && host.contains(|c: char| !c.is_alphanumeric() && !"-._".contains(c)) {
        return Err(
            "its host is neither a name nor an address: write HOST:PORT, and commas between several",
        );
    }
    match port.parse::<u16>() {
        Ok(0) | Err(_) => Err("its port is no number from 1 to 65535"),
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

    #[test]
    fn seeds_of_ipv6_alone_are_out_of_reach_from_ipv4() {
        let far = |seeds: &[&str], own: &str| {
            let addresses = seeds.iter().map(|seed| seed.parse().unwrap()).collect();
            Named { addresses, needs: 1 }.are_of_another_family(own.parse().unwrap())
        };
        assert!(far(&["[fdaa::3]:7946"], "0.0.0.0:7946"));
        assert!(!far(&["[fdaa::3]:7946", "10.0.0.3:7946"], "0.0.0.0:7946"));
        assert!(!far(&["10.0.0.3:7946"], "[::]:7946"));
        assert!(!far(&[], "0.0.0.0:7946"));
    }

    #[test]
    fn nodes_are_lacked_only_where_all_that_there_are_are_known() {
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let lacks = |needs, ports: &[u16], linked: &[u16]| {
            let named = Named { addresses: ports.iter().copied().map(at).collect(), needs };
            named.lack_nodes(at(1), |other| linked.contains(&other.port()))
        };
        assert!(lacks(1, &[1], &[]), "the first of all");
        assert!(!lacks(1, &[], &[]), "the name service may be away");
        assert!(!lacks(1, &[2], &[2]), "this node is not in it yet");
        assert!(!lacks(1, &[1, 2], &[2]), "there are enough: it will be up soon");
        assert!(lacks(2, &[1, 2], &[2]), "the second of five");
        assert!(!lacks(2, &[1, 2], &[]), "it may be cut off");
    }
}
