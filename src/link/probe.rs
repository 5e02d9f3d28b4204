//! Asks who listens at an address, with the first half of a handshake. No link results.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::time::timeout;

use super::handshake::{self, DialError};
use super::peer::Link;
use super::{LinkEvent, Links, Shared};
use crate::rules::ids::SessionId;
use crate::rules::seeds::SeedAnswer;

/// Probes addresses with this node's cluster name and key.
#[derive(Clone, Debug)]
pub(crate) struct Prober(Arc<Shared>);

impl Links {
    pub(crate) fn prober(&self) -> Prober {
        Prober(self.shared.clone())
    }

    /// Reports [`LinkEvent::DialRefused`] if the session no longer listens at `address`. Does nothing if the session's
    /// link has an address to dial, because that link reports its own refusals.
    pub(crate) fn dial_once(&self, session: SessionId, address: SocketAddr) {
        if self.shared.peers.lock().map.get(&session).and_then(Link::address_to_dial).is_some() {
            return;
        }
        let prober = self.prober();
        self.shared.runtime.spawn(async move {
            let is_gone = match prober.probe(address).await {
                SeedAnswer::Refused => true,
                SeedAnswer::Node(found, _) => found != session,
                _ => false,
            };
            if is_gone {
                // If the channel is full, the node asks again.
                let _ = prober.0.events.try_send(LinkEvent::DialRefused { session });
            }
        });
    }
}

impl Prober {
    /// The address at which peers reach this node.
    pub(crate) fn own_address(&self) -> SocketAddr {
        self.0.local.address
    }

    pub(crate) async fn probe(&self, address: SocketAddr) -> SeedAnswer {
        // Behind NAT, a node may be unable to reach its own address.
        if address == self.own_address() {
            return SeedAnswer::OwnAddress;
        }
        match timeout(self.0.handshake_timeout(), self.dial(address)).await {
            Ok(Ok(_)) => SeedAnswer::OwnAddress,
            Ok(Err(DialError::WrongPeer { found, stance, .. })) => SeedAnswer::Node(found, stance),
            Ok(Err(DialError::Refused)) => SeedAnswer::Refused,
            Ok(Err(DialError::Io(error))) if error.kind() != ErrorKind::InvalidData => {
                SeedAnswer::Silent
            }
            Ok(Err(_)) => SeedAnswer::BadHandshake,
            Err(_) => SeedAnswer::Silent,
        }
    }

    /// The peer at an address, and whether its release is older than 0.5.0. The caller limits the wait.
    pub(crate) async fn release_at(&self, address: SocketAddr) -> Option<(SessionId, bool)> {
        match self.dial(address).await {
            Err(DialError::WrongPeer { found, is_outdated, .. }) => Some((found, is_outdated)),
            _ => None,
        }
    }

    /// Expects this node's own session, so that every peer gives [`DialError::WrongPeer`].
    async fn dial(&self, address: SocketAddr) -> Result<handshake::Dialled, DialError> {
        let Shared { local, network, .. } = &*self.0;
        handshake::dial(network.connect(address).await?, local, &local.session).await
    }
}
