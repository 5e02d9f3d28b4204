//! Gathers the evidence about the network to each peer, and puts the faults into words (Rule 48).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::inspect::Why;
use crate::inspect::words::{list, ms, span};
use crate::node::control::Control;
use crate::node::shared::event::NodeEvent;
use crate::rules::faults::{Evidence, Fault, LinkState};
use crate::rules::ids::{NodeId, SessionId};
use crate::rules::record::NodeState;
use crate::rules::time::Time;

impl Control {
    /// Updates the faults and the lost peers, and logs a fault when its first peer is confirmed.
    pub(in crate::node) fn watch_network(&mut self, now: Time) {
        let (timing, evidence) = (&self.machine.config().timing, self.gather_evidence(now));
        self.inspection.lost.observe(now, self.machine.members(), timing.address_book);
        let logged: BTreeSet<Fault> = self.inspection.faults.confirmed().into_keys().collect();
        for (peer, fault) in self.inspection.faults.observe(now, timing, evidence) {
            if matches!(fault, Fault::TcpBlocked | Fault::OneWay | Fault::LargePacketsLost)
                && let Some(address) = self.peers.address(&peer)
            {
                self.shared_state.tell(NodeEvent::Unlinked { peer, address });
            }
        }
        for (fault, peers) in self.inspection.faults.confirmed() {
            if !logged.contains(&fault) {
                let Why { text, advice, .. } = self.explain_fault(fault, &peers);
                tracing::warn!(target: "handover::link", "this node {text}; {}", advice.unwrap_or_default());
            }
        }
        let unechoed = self.inspection.faults.peers_to_probe();
        unechoed.filter_map(|peer| self.address_of(peer)).for_each(|at| self.gossip.probe(at));
        self.gossip.limit_datagrams(self.links.smallest_segment());
    }

    fn gather_evidence(&self, now: Time) -> BTreeMap<SessionId, Evidence> {
        let members = self.machine.members();
        let of = |session: &SessionId, link| {
            let contact = self.gossip.last_contact(session);
            let evidence = Evidence {
                link,
                has_lost_link: self.peers.has_lost_link(session),
                since_datagram: contact.map(|(at, _)| now.since(at)),
                unechoed_for: contact.map(|(_, unechoed_for)| unechoed_for).unwrap_or_default(),
                since_heartbeat: members.get(session).map(|peer| now.since(peer.heartbeat_at)),
                is_slow: members.is_slow(session),
            };
            (session.clone(), evidence)
        };
        let peers = members.iter().filter(|(_, peer)| {
            !peer.is_surely_gone() && !peer.is_second_hand() && peer.state != NodeState::Leaving
        });
        let peers = peers.map(|(session, _)| of(session, self.links.state(session)));
        // A seed's answer shows that TCP works, although no link is dialled without gossip.
        peers.chain(self.unmet_seeds().map(|(session, _)| of(session, LinkState::Up))).collect()
    }

    fn address_of(&self, peer: &SessionId) -> Option<SocketAddr> {
        let seed = self.unmet_seeds().find(|(session, _)| *session == peer);
        seed.map(|(_, address)| address).or_else(|| self.peers.address(peer))
    }

    pub(super) fn network_faults(&self) -> Vec<Option<Why>> {
        let faults = self.inspection.faults.confirmed().into_iter();
        let faults = faults.map(|(fault, peers)| Some(self.explain_fault(fault, &peers)));
        faults.chain([self.why_lost()]).collect()
    }

    /// Whether a fault is confirmed for each of these nodes, which are then known to be alive.
    pub(super) fn has_faults_for(&self, nodes: &[NodeId]) -> bool {
        let faults = self.inspection.faults.confirmed();
        nodes.iter().all(|node| faults.values().flatten().any(|peer| peer.node == *node))
    }

    fn explain_fault(&self, fault: Fault, peers: &[&SessionId]) -> Why {
        let nodes = list(&peers.iter().map(|peer| &peer.node).collect::<Vec<_>>());
        let theirs: Vec<_> = peers.iter().filter_map(|peer| self.address_of(peer)).collect();
        let theirs = if theirs.is_empty() { nodes.clone() } else { list(&theirs) };
        let (own, twice) = (self.address, self.warning_of_duplicates());
        let mtu = "lower the MTU of the nodes' interfaces to that of the network between them, or \
                   let its ICMP errors through";
        let (reason, text, advice) = match fault {
            Fault::UdpBlocked => (
                "udp_blocked",
                format!("reaches {nodes} over TCP, but receives no UDP datagram from there{twice}"),
                format!("open the port for UDP too, in both directions between {own} and {theirs}"),
            ),
            Fault::UdpOneWay => (
                "one_direction",
                format!(
                    "reaches {nodes} over TCP, but UDP works in one direction only: its own \
                     datagrams are never acknowledged{twice}"
                ),
                format!("let UDP pass from this node to {theirs}"),
            ),
            Fault::OneWay => (
                "one_direction",
                format!(
                    "receives UDP datagrams from {nodes}, but the network works in one direction \
                     only: its own are never acknowledged, and TCP fails{twice}"
                ),
                format!("let UDP and TCP pass from this node to {theirs}"),
            ),
            Fault::TcpBlocked => (
                "unlinked",
                format!(
                    "receives gossip from {nodes} over UDP, but cannot connect over TCP, so it \
                     cannot send checkpoints or tasks there directly"
                ),
                format!(
                    "check that the port is open for TCP too at {theirs}, and that `advertise` is \
                     correct"
                ),
            ),
            Fault::Indirect => (
                "indirect",
                format!(
                    "receives the heartbeats of {nodes} only through other nodes: nothing arrives \
                     directly, over UDP or TCP"
                ),
                format!("let UDP and TCP pass in both directions between {own} and {theirs}"),
            ),
            Fault::LargePacketsLost => (
                "large_packets_lost",
                format!(
                    "has no link to {nodes}: small TCP packets arrive at {theirs}, but large \
                     packets are lost, so it cannot send checkpoints or tasks there directly"
                ),
                mtu.to_owned(),
            ),
            Fault::SmallPacketsOnly(segment) => (
                "small_packets_only",
                format!(
                    "loses large packets to or from {nodes}, and works around that with TCP \
                     segments of {segment} bytes to {theirs}"
                ),
                format!("{mtu}; other connections between these hosts may hang"),
            ),
        };
        Why::urgent(reason, text, advice)
    }

    /// The lost peers that the first screen no longer lists as `silent`.
    fn why_lost(&self) -> Option<Why> {
        let is_listed = |it| self.machine.members().get(it).and(self.peers.address(it)).is_some();
        let lost = self.inspection.lost.unexplained().filter(|(session, _)| !is_listed(session));
        let (nodes, seen): (BTreeSet<&NodeId>, Vec<Time>) =
            lost.map(|(session, seen)| (&session.node, seen)).unzip();
        let (first, last_seen) = (nodes.first()?.as_str(), seen.into_iter().max()?);
        let text = format!(
            "has had no sign of {} for {}, and no goodbye: either the network is still \
             partitioned, or the hosts are gone{}",
            list(&Vec::from_iter(&nodes)),
            span(ms(self.clock.boot().since(last_seen))),
            self.warning_of_duplicates(),
        );
        let advice = "check the network and the hosts; dismiss each node that is gone for good";
        Some(Why::urgent("lost_peers", text, advice).with_command("stop-waiting", first))
    }

    fn warning_of_duplicates(&self) -> &'static str {
        match self.machine.may_run_alone() && self.machine.state() != NodeState::Joining {
            true => "; tasks can run twice, and a lock can have two holders",
            false => "",
        }
    }
}
