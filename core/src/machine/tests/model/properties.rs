//! Properties that must hold in every state, and situations that some state must show.

use stateright::Property;

use super::super::explorer::index;
use super::node::Node;
use super::{Bound, Cluster, NODES};
use crate::claim::{Claim, Phase};
use crate::deaths::SUSPECT_THRESHOLD;
use crate::interface::{Cause, Event, Notice};
use crate::lease::Epoch;
use crate::message::Message;
use crate::mode::Mode;

/// The first epoch of a new name.
const FIRST: u64 = 1_700_000_000;

/// Facts about the path so far that the current state does not show.
#[derive(Clone, Debug, Default)]
pub(super) struct Observed {
    /// Whether a fault has occurred that can lead to two copies.
    pub faulty: bool,
    /// The highest epoch that each node has published, and has read of others.
    published: [Epoch; NODES],
    read: [Epoch; NODES],
    /// The epoch up to which each node has given the task away.
    gave: [Epoch; NODES],
    /// A claim was not above all that its node had seen (L2).
    lowered: bool,
    /// A source ran on beside its target (H1).
    beside: bool,
    /// A source ran a task that it had transferred (H2).
    again: bool,
    /// The epoch of the last copy that each node began.
    began: [Epoch; NODES],
    /// A node began a copy twice (H3).
    twice: bool,
    /// A copy began although a living node had the end of the run (R7).
    after_end: bool,
    /// An answer in a handover was lost, so the source does not know the outcome.
    ambiguous: bool,
}

impl Observed {
    pub(super) fn reads(&mut self, at: usize, event: &Event) {
        if let Event::Claims { changes, .. } = event {
            let epochs = changes.iter().filter_map(|(_, claim)| Some(claim.as_ref()?.epoch));
            self.read[at] = epochs.fold(self.read[at], Epoch::max);
        }
    }

    pub(super) fn publishes(&mut self, at: usize, claim: &Claim, runs: bool) {
        // The record of an end is a copy.
        if claim.phase.is_terminal() {
            return;
        }
        let last = std::mem::replace(&mut self.published[at], claim.epoch);
        self.lowered |= claim.epoch < last || (claim.epoch > last && claim.epoch <= self.read[at]);
        if matches!(claim.phase, Phase::Transferred { .. }) {
            self.gave[at] = claim.epoch;
            self.again |= runs;
        }
    }

    /// How many epochs the task has had.
    fn epochs(&self) -> u64 {
        self.published.iter().max().map_or(0, |epoch| epoch.0.saturating_sub(FIRST) + 1)
    }

    pub(super) fn starts(&mut self, at: usize, epoch: Epoch, has_ended: bool) {
        self.after_end |= has_ended;
        self.again |= epoch <= self.gave[at];
        self.twice |= epoch == std::mem::replace(&mut self.began[at], epoch);
    }

    pub(super) fn on_notice(&mut self, notice: &Notice, nodes: &[Node]) {
        if let Notice::Started { cause: Cause::Drain, from: Some(from), .. } = notice {
            self.beside |= nodes[index(from)].copy.is_some();
        }
    }

    pub(super) fn lost(&mut self, message: &Message) {
        self.ambiguous |= matches!(message, Message::OfferReply { .. } | Message::Taken { .. });
    }
}

impl Cluster {
    fn copies(&self) -> usize {
        self.nodes.iter().filter(|node| node.copy.is_some()).count()
    }

    /// Whether all live nodes have had time to receive everything and to react.
    fn is_settled(&self) -> bool {
        self.is_quiescent && self.partition.is_none()
    }

    fn agrees(&self) -> bool {
        let living = self.nodes.iter().filter(|node| node.is_alive());
        // Several nodes can publish one end, and one that leaves at once may have told only some peers.
        let session = |claim: &Claim| (!claim.phase.is_terminal()).then(|| claim.session.clone());
        let mut owners = living.map(|node| node.owner.as_ref().map(|c| (session(c), c.epoch)));
        let first = owners.next();
        owners.all(|owner| Some(&owner) == first.as_ref())
    }

    /// Whether exactly one copy is left, provided that the task was started and some node can run it. After an end none is, and all know why.
    fn has_one_copy(&self, bound: &Bound) -> bool {
        // The store has the end before any node, and answers for a tombstone that a node has missed.
        if self.store_has_end {
            return self.copies() == 0;
        }
        if self.nodes.iter().any(Node::knows_end) {
            let knows = |node: &Node| node.knows_end() || !node.is_alive();
            return self.copies() == 0 && self.nodes.iter().all(knows);
        }
        let begun = bound.runs == 0 || self.runs < bound.runs;
        self.copies() == usize::from(begun)
            || !self.nodes.iter().any(Node::is_up)
            || self.spares_the_last()
    }

    /// Two processes have died with the task, and the last of three is not put at risk (Rule 28).
    fn spares_the_last(&self) -> bool {
        let mut living = self.nodes.iter().filter(|node| node.is_alive());
        let (last, other) = (living.next(), living.next());
        let owner = last.filter(|_| other.is_none()).and_then(|last| last.owner.as_ref());
        owner.is_some_and(|claim| claim.phase.is_suspended() && claim.strikes >= SUSPECT_THRESHOLD)
    }

    /// Every living node has the tombstone, and gossip has nothing of the run.
    fn is_retired(&self) -> bool {
        let mut living = self.nodes.iter().enumerate().filter(|(_, node)| node.is_alive());
        living.all(|(i, node)| node.tombstone().is_some() && node.known[i].claim.is_none())
            && self.nodes.iter().any(Node::is_alive)
    }

    fn runs_quietly(&self) -> bool {
        let mut nodes = self.nodes.iter().enumerate();
        nodes.any(|(i, node)| node.copy.is_some() && node.known[i].claim.is_none())
    }

    fn is_tied(&self) -> bool {
        let held = |(i, node): (usize, &Node)| {
            let claim = node.known[i].claim.as_ref()?;
            (node.is_alive() && claim.phase.holds_name()).then_some(claim.epoch)
        };
        let epochs: Vec<Epoch> = self.nodes.iter().enumerate().filter_map(held).collect();
        epochs.iter().enumerate().any(|(i, epoch)| epochs[..i].contains(epoch))
    }
}

/// The properties are named by their identifiers in the protocol.
pub(super) fn all() -> Vec<Property<Bound>> {
    vec![
        Property::always("L1", |_, cluster: &Cluster| !cluster.is_settled() || cluster.agrees()),
        Property::always("L2", |_, cluster: &Cluster| !cluster.observed.lowered),
        Property::always("L4", |_, cluster: &Cluster| {
            cluster.observed.faulty || cluster.copies() <= 1
        }),
        Property::always("S7", |bound: &Bound, cluster: &Cluster| {
            !cluster.is_settled() || cluster.has_one_copy(bound)
        }),
        Property::always("H1", |_, cluster: &Cluster| !cluster.observed.beside),
        Property::always("H2", |_, cluster: &Cluster| !cluster.observed.again),
        Property::always("H3", |_, cluster: &Cluster| !cluster.observed.twice),
        Property::always("F1", |bound: &Bound, cluster: &Cluster| {
            bound.mode != Mode::Quorum || cluster.copies() <= 1
        }),
        Property::always("R7", |_, cluster: &Cluster| {
            cluster.observed.faulty || !cluster.observed.after_end
        }),
        Property::always("L6", |bound: &Bound, cluster: &Cluster| {
            !cluster.runs_quietly() || (bound.mode == Mode::External && !cluster.is_quiescent)
        }),
        Property::sometimes("a retired run", |_, cluster: &Cluster| cluster.is_retired()),
        Property::sometimes("a quiet start", |_, cluster: &Cluster| cluster.runs_quietly()),
        Property::sometimes("a quiet end", |_, cluster: &Cluster| {
            cluster.nodes.iter().filter_map(Node::tombstone).any(|it| it.was_quiet)
        }),
        Property::sometimes("a duplicate", |_, cluster: &Cluster| cluster.copies() > 1),
        Property::sometimes("an epoch tie", |_, cluster: &Cluster| cluster.is_tied()),
        Property::sometimes("an ambiguous acknowledgement", |_, cluster: &Cluster| {
            cluster.observed.ambiguous
        }),
        Property::sometimes("a third epoch", |_, cluster: &Cluster| cluster.observed.epochs() > 2),
    ]
}
