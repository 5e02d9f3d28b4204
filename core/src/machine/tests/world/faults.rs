//! The faults that a test can inject: partitions, lost or delayed messages, and crashes at a chosen action.

use std::time::Duration;

use super::time::Due;
use super::{MS, World};
use crate::ids::{Name, SessionId};
use crate::interface::{Action, Event};
use crate::message::Message;

/// What happens to a message that a rule of [`World::faults`] matches.
#[derive(Clone, Copy, Debug)]
pub(in super::super) enum Fate {
    Lost,
    Twice,
    Late(Duration),
}

/// A fault that hits the next `times` matching messages.
#[derive(Clone, Debug)]
pub(in super::super) struct Fault {
    pub matches: fn(&Message) -> bool,
    pub fate: Fate,
    pub times: usize,
}

/// The probabilities of random faults on all links.
#[derive(Clone, Copy, Debug, Default)]
pub(in super::super) struct Noise {
    pub lose: f64,
    pub twice: f64,
    pub late: f64,
}

/// Kills a process just before it carries out an action that matches.
#[derive(Clone, Debug)]
pub(in super::super) struct CrashTrigger {
    pub task: &'static str,
    /// Gets the acting session, whether it runs the action's task at that moment, and the action.
    pub at: fn(&SessionId, bool, &Action) -> bool,
    /// The session to kill. `None` kills the acting session.
    pub victim: Option<SessionId>,
}

impl World {
    /// Blocks datagrams and streams from one node to another.
    pub(in super::super) fn partition_one_way(&mut self, from: &SessionId, to: &SessionId) {
        self.partitions.insert((from.node.clone(), to.node.clone()));
        self.at(Duration::from_secs(5), Due::LinkCheck { a: from.clone(), b: to.clone() });
    }

    pub(in super::super) fn partition_pair(&mut self, a: &SessionId, b: &SessionId) {
        self.partition_one_way(a, b);
        self.partition_one_way(b, a);
    }

    /// Blocks every path between two groups.
    pub(in super::super) fn split(&mut self, a: &[SessionId], b: &[SessionId]) {
        for x in a {
            for y in b {
                self.partition_pair(x, y);
            }
        }
    }

    pub(in super::super) fn heal(&mut self) {
        self.partitions.clear();
        let nodes: Vec<SessionId> = self.nodes.keys().cloned().collect();
        for a in &nodes {
            for b in &nodes {
                if a < b {
                    self.at(MS * 100, Due::LinkCheck { a: a.clone(), b: b.clone() });
                }
            }
        }
    }

    /// Lets claims settle after R_eta even if live peers have not answered, instead of a minute later (Rule 36).
    pub(in super::super) fn await_no_late_answers(&mut self) {
        for node in self.nodes.values_mut() {
            let timing = &mut node.machine.env.config.timing;
            timing.alone_after = timing.convergence();
        }
    }

    /// Blocks every path between one node and all others.
    pub(in super::super) fn isolate(&mut self, node: &SessionId) {
        for other in self.nodes.keys().cloned().collect::<Vec<_>>() {
            if other.node != node.node {
                self.partition_pair(node, &other);
            }
        }
    }

    /// A firewall between two nodes begins to REJECT: links break, connecting is refused, datagrams
    /// are lost, and both processes live.
    pub(in super::super) fn reject(&mut self, a: &SessionId, b: &SessionId) {
        self.partitions.insert((a.node.clone(), b.node.clone()));
        self.partitions.insert((b.node.clone(), a.node.clone()));
        self.unlink(a, b);
        for (to, with) in [(a, b), (b, a)] {
            let event = Event::LinkDown { with: with.clone(), port_refused: true };
            self.at(MS, Due::Deliver { to: to.clone(), event });
        }
    }

    /// Ends the partition between two nodes.
    pub(in super::super) fn heal_pair(&mut self, a: &SessionId, b: &SessionId) {
        self.partitions.remove(&(a.node.clone(), b.node.clone()));
        self.partitions.remove(&(b.node.clone(), a.node.clone()));
        self.at(MS * 100, Due::LinkCheck { a: a.clone(), b: b.clone() });
    }

    /// Removes a dead session from every node's gossip. Only the machines still remember it.
    pub(in super::super) fn gossip_forgets(&mut self, session: &SessionId) {
        for node in self.nodes.values_mut().filter(|node| node.session != *session) {
            node.gossip.remove(session);
            node.heartbeat_at.remove(session);
        }
    }

    pub(in super::super) fn is_partitioned(&self, from: &SessionId, to: &SessionId) -> bool {
        self.partitions.contains(&(from.node.clone(), to.node.clone()))
    }

    pub(super) fn check_crash_trigger(&mut self, session: &SessionId, action: &Action) {
        let Some(trip) = &self.crash_trigger else { return };
        let name = match action {
            Action::Send { message, .. } => subject(message),
            Action::PublishClaim(claim) => Some(&claim.name),
            Action::Start { spec, .. } => Some(&spec.name),
            Action::Stop { name, .. } => Some(name),
            _ => None,
        };
        let Some(name) = name.filter(|name| name.as_str() == trip.task) else { return };
        let runs = self.nodes[session].loops.contains_key(name);
        if (trip.at)(session, runs, action) {
            let victim = trip.victim.clone().unwrap_or_else(|| session.clone());
            self.crash_trigger = None;
            self.crash(&victim);
        }
    }
}

/// The task a message is about.
fn subject(message: &Message) -> Option<&Name> {
    match message {
        Message::Relay { message, .. } => subject(message),
        Message::Offer { claim, .. } | Message::Checkpoint { claim, .. } => Some(&claim.name),
        Message::OfferReply { name, .. }
        | Message::CheckpointReply { name, .. }
        | Message::Transferred { name, .. }
        | Message::Taken { name, .. } => Some(name),
        _ => None,
    }
}
