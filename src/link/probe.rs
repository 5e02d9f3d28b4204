//! Asks who listens at an address, with the first half of a handshake. No link results.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::time::timeout;

use super::handshake::{self, DialError};
use super::{Links, Shared};
use crate::rules::seeds::SeedAnswer;

/// Probes addresses with this node's cluster name and key.
#[derive(Clone, Debug)]
pub(crate) struct Prober(Arc<Shared>);

impl Links {
    pub(crate) fn prober(&self) -> Prober {
        Prober(self.shared.clone())
    }
}

impl Prober {
    /// The address at which peers reach this node.
    pub(crate) fn own_address(&self) -> SocketAddr {
        self.0.local.address
    }

    pub(crate) async fn probe(&self, address: SocketAddr) -> SeedAnswer {
        let Shared { local, network, .. } = &*self.0;
        // Behind NAT, a node may be unable to reach its own address.
        if address == local.address {
            return SeedAnswer::OwnAddress;
        }
        let dial =
            async { handshake::dial(network.connect(address).await?, local, &local.session).await };
        match timeout(self.0.handshake_timeout(), dial).await {
            Ok(Ok(_)) => SeedAnswer::OwnAddress,
            Ok(Err(DialError::WrongPeer { found, stance })) => SeedAnswer::Node(found, stance),
            Ok(Err(DialError::Refused)) => SeedAnswer::Refused,
            Ok(Err(DialError::Io(error))) if error.kind() != ErrorKind::InvalidData => {
                SeedAnswer::Silent
            }
            Ok(Err(_)) => SeedAnswer::BadHandshake,
            Err(_) => SeedAnswer::Silent,
        }
    }
}
