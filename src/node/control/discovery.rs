//! The seeds, once the node runs: probing new addresses, and warning if no seed answers.

use std::net::SocketAddr;

use tokio_util::task::AbortOnDropHandle;

use crate::node::control::Control;
use crate::node::shared::event::NodeEvent;
use crate::node::startup::seeds::Named;
use crate::rules::time::Time;

pub(crate) struct Discovery {
    pub(crate) named: Named,
    pub(crate) unanswered: Option<Unanswered>,
    pub(crate) _resolving: Option<AbortOnDropHandle<()>>,
}

/// Seeds at which no node has answered so far.
pub(crate) struct Unanswered {
    /// The addresses, as text for the warning.
    pub(crate) tried: String,
    /// When to warn.
    pub(crate) until: Time,
}

impl Control {
    /// A name stands for other addresses than before: nodes that came since may know nobody else.
    pub(crate) fn on_seeds(&mut self, addresses: Vec<SocketAddr>) {
        self.discovery.named.addresses = addresses;
        for address in &self.discovery.named.addresses {
            if *address != self.address && !self.peers.is_at(*address) {
                self.gossip.probe(*address);
            }
        }
    }

    /// Warns once that no seed answers. Gossip keeps trying the seeds.
    pub(crate) fn report_seeds(&mut self, now: Time) {
        if let Some(unanswered) = self.discovery.unanswered.take_if(|seeds| now >= seeds.until)
            && self.peers.is_empty()
        {
            let tried = unanswered.tried;
            let remedy = match self.discovery.named.are_of_another_family(self.address) {
                true => {
                    "this node listens on an IPv4 address, but the seeds have only IPv6 \
                     addresses: listen on `[::]:PORT`"
                }
                false => "check their addresses, the key and the cluster's name",
            };
            tracing::warn!(target: "handover::gossip", tried, "no seed answers: {remedy}; the node keeps trying");
            self.announce(NodeEvent::SeedsUnreachable { tried });
        }
    }

    /// See [`Named::lack_nodes`].
    pub(crate) fn lacks_nodes(&self) -> bool {
        self.discovery.named.lack_nodes(self.address, |address| self.peers.is_linked_at(address))
    }
}
