//! The seeds, once the node runs: probing new addresses, and warning if no seed answers.

use std::net::SocketAddr;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::Control;
use crate::node::shared::event::NodeEvent;
use crate::rules::ids::SessionId;
use crate::rules::interface::Event;
use crate::rules::record::NodeState;
use crate::rules::seeds::{Founding, SeedAnswer};
use crate::rules::time::Time;

pub(crate) struct Discovery {
    pub(crate) named: Named,
    pub(crate) unanswered: Option<Unanswered>,
    /// The latest round of `surveying`.
    pub(crate) survey: Vec<SurveyedSeed>,
    /// Probes the seeds while the node joins, and while one of them answers only over TCP.
    pub(crate) surveying: Option<AbortOnDropHandle<()>>,
    /// Tells `surveying` who sends datagrams that cannot be decrypted.
    pub(crate) last_stranger: watch::Sender<Option<SocketAddr>>,
    pub(crate) _resolving: Option<AbortOnDropHandle<()>>,
}

/// News of the seeds.
#[derive(Debug)]
pub(crate) enum Found {
    /// The current addresses, from DNS or the store.
    Addresses(Vec<SocketAddr>),
    /// The same, if every DNS name has resolved. Only then does a missing address mean anything.
    AllAddresses(Vec<SocketAddr>),
    Survey(Vec<SurveyedSeed>),
}

/// One entry of the seeds, and its answer.
#[derive(Debug)]
pub(crate) struct SurveyedSeed {
    /// The address, or the name that has none.
    pub(crate) listed: Result<SocketAddr, String>,
    pub(crate) answer: SeedAnswer,
}

/// Seeds at which no node has answered so far.
pub(crate) struct Unanswered {
    /// The addresses, as text for the warning.
    pub(crate) tried: String,
    /// When to warn.
    pub(crate) until: Time,
}

impl Control {
    pub(crate) fn on_seeds(&mut self, found: Found) {
        match found {
            Found::Addresses(addresses) => {
                self.own_address.on_seeds(&addresses);
                self.on_addresses(addresses);
            }
            Found::AllAddresses(addresses) => {
                self.feed(Event::SeedsListed(addresses.clone()));
                self.on_seeds(Found::Addresses(addresses));
            }
            Found::Survey(survey) if self.discovery.surveying.is_some() => {
                self.on_addresses(survey.iter().filter_map(|it| it.listed.clone().ok()).collect());
                if self.machine.state() == NodeState::Joining {
                    let answers: Vec<_> = survey.iter().map(|it| it.answer.clone()).collect();
                    self.links.set_founding(Founding::choose(&self.me, &answers));
                    self.feed(Event::SeedAnswers(answers));
                }
                self.discovery.survey = survey;
            }
            Found::Survey(_) => {}
        }
    }

    /// A name stands for other addresses than before: nodes that came since may know nobody else.
    fn on_addresses(&mut self, addresses: Vec<SocketAddr>) {
        self.discovery.named.addresses = addresses;
        for address in &self.discovery.named.addresses {
            if *address != self.address && !self.peers.is_at(*address) {
                self.gossip.probe(*address);
            }
        }
    }

    /// The seeds that answer over TCP, and have never echoed a datagram.
    pub(crate) fn unmet_seeds(&self) -> impl Iterator<Item = (&SessionId, SocketAddr)> {
        let nodes = self.discovery.survey.iter().filter_map(|seed| match seed {
            SurveyedSeed { listed: Ok(at), answer: SeedAnswer::Node(it, _) } => Some((it, *at)),
            _ => None,
        });
        nodes.filter(|(session, _)| !self.machine.members().has_ever_echoed(session))
    }

    /// Warns once that no seed answers. Gossip keeps trying the seeds.
    pub(crate) fn report_seeds(&mut self, now: Time) {
        if self.unmet_seeds().next().is_some() {
            // The survey continues, also once this node is up, as evidence that UDP is blocked.
            self.inspection.symptoms.seeds = None;
        } else if self.machine.state() != NodeState::Joining
            && self.discovery.surveying.take().is_some()
        {
            self.discovery.survey.clear();
            if self.machine.config().rollout.waits_for_cluster {
                // A single replica is alone on purpose.
                self.discovery.unanswered = None;
                self.inspection.symptoms.seeds = None;
            }
        } else if let Some(unanswered) =
            self.discovery.unanswered.take_if(|seeds| now >= seeds.until)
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

    /// Whether this node waits for nodes that do not exist yet. A DNS name is known to list all nodes only if it lists
    /// this one too. A listed node without a link may exist, and only be unreachable.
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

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
