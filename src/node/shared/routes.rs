//! This host's addresses, and the one that its node advertises.

use std::fmt::Debug;
use std::fs::read_to_string;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The address that a node advertises at present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Advertised {
    pub(crate) address: SocketAddr,
    /// Whether a peer on another host has answered lately.
    pub(crate) has_remote_peer: bool,
}

impl Advertised {
    pub(crate) const fn new(address: SocketAddr) -> Self {
        Self { address, has_remote_peer: false }
    }
}

/// A host's routing table. No method sends anything.
pub(crate) trait Routes: Debug + Send + Sync {
    /// The source address of a datagram to `peer`. None if there is no route.
    fn source_towards(&self, peer: SocketAddr) -> Option<IpAddr>;

    /// The addresses of all interfaces. Empty if the platform does not list them.
    fn addresses(&self) -> Vec<IpAddr>;
}

impl dyn Routes {
    pub(crate) fn is_remote(&self, peer: SocketAddr) -> bool {
        !peer.ip().is_loopback() && self.source_towards(peer) != Some(peer.ip())
    }

    /// The addresses at which other hosts might reach a socket that listens on all interfaces.
    pub(crate) fn candidates(&self, listen: SocketAddr) -> Vec<SocketAddr> {
        let is_served = |ip: &IpAddr| is_routable(*ip) && (listen.is_ipv6() || ip.is_ipv4());
        let mut addresses: Vec<IpAddr> = self.addresses().into_iter().filter(is_served).collect();
        addresses.sort_unstable();
        addresses.dedup();
        addresses.into_iter().map(|ip| SocketAddr::new(ip, listen.port())).collect()
    }
}

/// Whether an address can mean this host to another one. A link-local IPv6 address also needs an interface of that host.
pub(crate) const fn is_routable(ip: IpAddr) -> bool {
    !ip.is_loopback() && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

#[derive(Debug)]
pub(crate) struct SystemRoutes;

impl Routes for SystemRoutes {
    fn source_towards(&self, peer: SocketAddr) -> Option<IpAddr> {
        let any: IpAddr = match peer {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(peer).ok()?;
        Some(socket.local_addr().ok()?.ip()).filter(|ip| !ip.is_unspecified())
    }

    fn addresses(&self) -> Vec<IpAddr> {
        let read = |path| read_to_string(path).unwrap_or_default();
        parse_addresses(&read("/proc/net/fib_trie"), &read("/proc/net/if_inet6"))
    }
}

fn parse_addresses(fib_trie: &str, if_inet6: &str) -> Vec<IpAddr> {
    let entries = fib_trie.split("|-- ").filter(|entry| entry.contains("/32 host LOCAL"));
    let v4 = entries.filter_map(|entry| entry.lines().next()?.parse().ok());
    let v6 = if_inet6.lines().filter_map(|line| u128::from_str_radix(line.get(..32)?, 16).ok());
    v4.chain(v6.map(|bits| Ipv6Addr::from(bits).into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_of_interfaces_are_told_from_networks_and_broadcasts() {
        let fib_trie = "Local:
  +-- 10.0.0.0/24 2 0 2
     +-- 10.0.0.0/29 2 0 2
        |-- 10.0.0.0
           /24 link UNICAST
        |-- 10.0.0.7
           /32 host LOCAL
     |-- 10.0.0.255
        /32 link BROADCAST
";
        let if_inet6 = "fd000000000000000000000000000007 02 40 00 80     eth0\n";
        let found = parse_addresses(fib_trie, if_inet6);
        assert_eq!(format!("{found:?}"), "[10.0.0.7, fd00::7]");
    }
}
