//! While a node joins, it asks every listed address who listens there (Rule 44).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::announce::Announcer;
use super::seeds::{Seeds, names};
use crate::link::Prober;
use crate::net::Network;
use crate::node::control::discovery::{Found, SurveyedSeed};
use crate::rules::backoff::Backoff;
use crate::rules::seeds::SeedAnswer;

/// Most nodes have joined before the first round, and need no survey. The maximum bounds the delay
/// after DNS lists a single replica.
const ROUND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(2));
const CONCURRENT_PROBES: usize = 32;

/// One entry of the seeds: an address, or the description of a source that gave none.
type Listed = Result<SocketAddr, String>;

pub(super) struct Survey {
    pub(super) seeds: Seeds,
    pub(super) network: Arc<dyn Network>,
    pub(super) store: Option<Arc<Announcer>>,
    pub(super) prober: Prober,
    /// `Timing::solo_after`, if the survey can let the node found a cluster early.
    pub(super) solo_after: Option<Duration>,
    /// The last sender of datagrams that this node could not decrypt.
    pub(super) stranger: watch::Receiver<Option<SocketAddr>>,
}

impl Survey {
    /// Sends the result of each round, until the handle is dropped.
    pub(super) fn spawn(self, found: mpsc::Sender<Found>) -> AbortOnDropHandle<()> {
        AbortOnDropHandle::new(tokio::spawn(async move {
            // A first node that lists only itself may have restarted, and its peers will find it.
            let has_one_seed = matches!(&self.seeds, Seeds::Addresses(all) if all.len() == 1);
            let mut pause =
                self.solo_after.filter(|_| has_one_seed).unwrap_or(ROUND_BACKOFF.first());
            loop {
                sleep(pause).await;
                pause = ROUND_BACKOFF.after(pause);
                let probes = stream::iter(self.list().await).map(|listed| self.probe(listed));
                let mut round: Vec<_> = probes.buffered(CONCURRENT_PROBES).collect().await;
                if has_one_seed {
                    round.extend(self.probe_stranger(&round).await);
                }
                if found.send(Found::Survey(round)).await.is_err() {
                    return;
                }
            }
        }))
    }

    async fn probe(&self, listed: Listed) -> SurveyedSeed {
        let Ok(address) = listed else {
            return SurveyedSeed { listed, answer: SeedAnswer::Unresolved };
        };
        // Debian's /etc/hosts gives the host's own name the address 127.0.1.1.
        let own = self.prober.own_address();
        let is_own_name =
            address.ip().is_loopback() && !own.ip().is_loopback() && address.port() == own.port();
        let answer = match self.prober.probe(address).await {
            SeedAnswer::Refused if is_own_name => SeedAnswer::OwnAddress,
            answer => answer,
        };
        SurveyedSeed { listed, answer }
    }

    /// The nodes that have joined through this one are not listed, but they keep sending to it.
    async fn probe_stranger(&self, round: &[SurveyedSeed]) -> Option<SurveyedSeed> {
        let address = *self.stranger.borrow();
        let unlisted = address.filter(|at| round.iter().all(|seed| seed.listed != Ok(*at)))?;
        Some(self.probe(Ok(unlisted)).await).filter(|seed| seed.answer == SeedAnswer::BadHandshake)
    }

    async fn list(&self) -> Vec<Listed> {
        let own = self.prober.own_address();
        let mut listed = match (&self.seeds, &self.store) {
            (Seeds::Addresses(addresses), _) => addresses.iter().copied().map(Ok).collect(),
            (Seeds::Dns(text), _) => {
                join_all(names(text).map(|name| self.resolve(name))).await.concat()
            }
            (Seeds::Store, Some(store)) => match store.announce().await {
                Ok(others) => others.into_iter().flatten().chain([own]).map(Ok).collect(),
                Err(_) => vec![Err("the store".to_owned())],
            },
            _ => Vec::new(),
        };
        listed.sort_unstable();
        listed.dedup();
        listed
    }

    async fn resolve(&self, name: &str) -> Vec<Listed> {
        let found = timeout(Seeds::RESOLVE_EVERY, self.network.resolve(name)).await;
        let mut addresses = found.ok().and_then(Result::ok).unwrap_or_default();
        // A name with both families lists each node twice, and the node may listen on only one.
        let is_own_family = |it: &SocketAddr| it.is_ipv4() == self.prober.own_address().is_ipv4();
        if addresses.iter().any(is_own_family) {
            addresses.retain(is_own_family);
        }
        match addresses.is_empty() {
            true => vec![Err(name.to_owned())],
            false => addresses.into_iter().map(Ok).collect(),
        }
    }
}
