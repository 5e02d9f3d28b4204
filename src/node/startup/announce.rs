//! Records a node's address in the store, and reads the other nodes' addresses (`Seeds::Store`).

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::seeds::Seeds;
use crate::mutex::Mutex;
use crate::node::control::discovery::Found;
use crate::node::shared::routes::Advertised;
use crate::store::StoreError;
use crate::store::client::Client;

pub(super) struct Announcer {
    client: Arc<Client>,
    advertised: watch::Receiver<Advertised>,
    /// The host's other addresses, at which the node listens too.
    alternatives: Vec<SocketAddr>,
    /// The alternative that is announced in place of the advertised address.
    attempt: Mutex<Option<SocketAddr>>,
}

impl Announcer {
    pub(super) fn new(
        client: Arc<Client>,
        advertised: watch::Receiver<Advertised>,
        mut alternatives: Vec<SocketAddr>,
    ) -> Self {
        alternatives.retain(|address| *address != advertised.borrow().address);
        Self { client, advertised, alternatives, attempt: Mutex::default() }
    }

    /// Returns one entry for each other live session. It is empty if that session has announced no address.
    pub(super) async fn announce(&self) -> Result<Vec<Option<SocketAddr>>, StoreError> {
        let Advertised { address, has_remote_peer } = *self.advertised.borrow();
        let attempt = self.attempt.lock().filter(|_| !has_remote_peer);
        self.client.announce(attempt.unwrap_or(address)).await
    }

    /// Repeats the announcement until the handle is dropped.
    ///
    /// The store holds one address for each session, and no route shows which is right before a peer has answered. So
    /// a node that has met none of the `listed` nodes announces each of its addresses in turn.
    pub(super) fn spawn(
        self: Arc<Self>,
        mut listed: Vec<SocketAddr>,
        found: mpsc::Sender<Found>,
    ) -> AbortOnDropHandle<()> {
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut backoff = Seeds::RESOLVE_BACKOFF;
            let mut attempts = self.alternatives.iter().copied().map(Some).chain([None]).cycle();
            loop {
                // A newcomer may fail to reach this node, so this node must notice the newcomer soon.
                let may_be_missed = !self.alternatives.is_empty() || self.lists_far_node(&listed);
                if may_be_missed && !self.advertised.borrow().has_remote_peer {
                    backoff.reset();
                }
                sleep(backoff.next_delay()).await;
                *self.attempt.lock() =
                    attempts.next().flatten().filter(|_| self.lists_far_node(&listed));
                let Ok(others) = self.announce().await else { continue };
                listed = others.into_iter().flatten().collect();
                if found.send(Found::Addresses(listed.clone())).await.is_err() {
                    return;
                }
            }
        }))
    }

    /// Whether a listed node may be on another host. On this host, no second node can have this node's port.
    fn lists_far_node(&self, listed: &[SocketAddr]) -> bool {
        let own = self.advertised.borrow().address;
        let is_here = |at: &SocketAddr| {
            at.ip().is_loopback()
                || self.alternatives.iter().chain([&own]).any(|it| it.ip() == at.ip())
        };
        listed.iter().any(|at| at.port() == own.port() || !is_here(at))
    }
}
