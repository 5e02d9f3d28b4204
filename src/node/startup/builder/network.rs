//! The settings for addresses, keys and traffic.

use super::NodeBuilder;
use crate::key::Keyring;
use crate::net::NetworkLimits;

/// # Addresses, keys and traffic
impl NodeBuilder {
    /// Sets the `IP:PORT` at which other nodes reach this node.
    ///
    /// The default is the listen address. If the listen address is `0.0.0.0` or `[::]`, the default
    /// is this host's address on the route to its peers. The node begins with the route to its
    /// seeds, and corrects the address when a peer answers. Port 0 means the listen port.
    /// `start` rejects an address that does not identify a single host, such as `0.0.0.0` or a
    /// multicast address.
    ///
    /// A peer uses the advertised address only after it has sent a datagram there and received this
    /// node's reply from that address. Until then, the peer replies to the source address of this
    /// node's datagrams. Forwarded container ports and NAT pass this check. On a host with several
    /// addresses, listen on the advertised address.
    ///
    /// An address that you set is never corrected. If a starting node and a peer both advertise
    /// addresses that fail the check, the node stays unready and reports `unreachable_address`.
    pub fn advertise(mut self, address: impl ToString) -> Self {
        self.0.advertise = Some(address.to_string());
        self
    }

    /// Restricts the addresses that peers may advertise to these networks, such as `10.0.0.0/8`.
    /// Default: no restriction.
    ///
    /// This node always probes an advertised address before using it, so that a peer cannot direct
    /// traffic at a third party. With this setting, an address outside the networks is not even
    /// probed, unless the peer's own datagrams come from that address. If nodes are behind NAT or
    /// in containers, include the networks of their published addresses.
    pub fn advertised_within<N: ToString>(mut self, networks: impl IntoIterator<Item = N>) -> Self {
        self.0.advertised_within = networks.into_iter().map(|n| n.to_string()).collect();
        self
    }

    /// Sets several keys, for use during a key rotation.
    pub fn keyring(mut self, keyring: Keyring) -> Self {
        self.0.keyring = Some(keyring);
        self
    }

    /// Limits the traffic that this node accepts from unauthenticated senders and sends to silent
    /// peers. Default: [`NetworkLimits::default`].
    pub fn network_limits(mut self, limits: NetworkLimits) -> Self {
        self.0.network_limits = limits;
        self
    }
}
