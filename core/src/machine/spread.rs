//! Chooses the peers that get a task's copies, and decides whose acknowledgements suffice (Rule 35).

use std::cmp::Reverse;

use super::Env;
use super::task::Task;
use crate::claim::Spec;
use crate::ids::{Name, SessionId};
use crate::limits;
use crate::location::Distance;
use crate::members::Peer;
use crate::placement::{self, Candidate};
use crate::record::NodeRecord;

/// Compares peers as holders of one task's copies.
pub(crate) struct ReplicaPicker<'a> {
    env: &'a Env,
    name: &'a Name,
    spec: Option<&'a Spec>,
    owner: &'a NodeRecord,
}

/// The reasons to avoid a peer as a replica, the most serious first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReplicaRisks {
    /// The peer's checkpoint store has failed.
    pub has_store_error: bool,
    /// This node drains, and has no recent proof that the peer is alive.
    pub may_be_dead: bool,
    /// The peer has left a commit unanswered for the failure timeout.
    pub is_slow: bool,
    /// The peer has stopped answering recently (Rule 36).
    pub is_unresponsive: bool,
}

impl ReplicaRisks {
    /// Whether to avoid the peer even if it offers the only other zone or disk. A short silence is not enough for that.
    const fn are_serious(self) -> bool {
        self.has_store_error || self.may_be_dead || self.is_slow
    }
}

/// How well a copy on one peer protects the task.
#[derive(Clone, Copy, Debug, Default)]
struct CopySafety {
    can_run: bool,
    has_disk: bool,
    /// The peer's distance from the task's owner.
    distance: Distance,
}

impl CopySafety {
    pub(crate) fn covers(self, other: Self) -> bool {
        (self.can_run || !other.can_run)
            && (self.has_disk || !other.has_disk)
            && self.distance >= other.distance
    }
}

struct ReplicaChoice<'a> {
    session: &'a SessionId,
    peer: &'a Peer,
    risks: ReplicaRisks,
    protection: CopySafety,
    nearby: NearbyCopies,
    /// Some peer with a copy already protects the task at least as well as this peer would.
    is_covered: bool,
    rendezvous_weight: u64,
}

/// The numbers of copies, including the owner's, that could fail together with a peer.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct NearbyCopies {
    in_zone: u32,
    perhaps_in_zone: u32,
    on_host: u32,
}

impl NearbyCopies {
    fn add(mut self, distance: Distance) -> Self {
        self.in_zone += u32::from(distance <= Distance::SameZone);
        self.perhaps_in_zone += u32::from(distance == Distance::UnknownZone);
        self.on_host += u32::from(distance == Distance::SameHost);
        self
    }
}

impl ReplicaChoice<'_> {
    /// The sort key for choosing replicas. The peer with the lowest key gets the next copy.
    fn rank(&self) -> impl Ord {
        let CopySafety { can_run, has_disk, distance } = self.protection;
        let tie = (
            distance,
            self.peer.is_up(),
            self.peer.can_be_replica(),
            self.rendezvous_weight,
            self.session,
        );
        (self.risks, !can_run, !has_disk, self.nearby, Reverse(tie))
    }

    fn note_holder(&mut self, holder: &Peer, protection: CopySafety) {
        self.is_covered |= protection.covers(self.protection);
        let records = self.peer.record.as_ref().zip(holder.record.as_ref());
        let distance = records.map(|(own, holder)| own.distance_to(holder));
        self.nearby = self.nearby.add(distance.unwrap_or_default());
    }
}

impl Task {
    /// Prepares the choice of replicas with this node as the owner, for the run that it claims or else the newest run.
    pub(crate) fn replica_picker<'a>(&'a self, env: &'a Env) -> ReplicaPicker<'a> {
        let spec = self.local.as_deref().map(|local| &local.spec).or(self.spec.as_ref());
        ReplicaPicker { env, name: &self.name, spec, owner: &env.config.record }
    }
}

impl<'a> ReplicaPicker<'a> {
    pub(crate) const fn with_spec(self, spec: &'a Spec) -> Self {
        Self { spec: Some(spec), ..self }
    }

    /// Measures distances from the peer `owner` instead of from this node.
    pub(crate) fn with_owner(self, owner: &SessionId) -> Self {
        let owner = self.env.members.get(owner).and_then(|peer| peer.record.as_ref());
        Self { owner: owner.unwrap_or(self.owner), ..self }
    }

    /// Chooses `wanted` peers in addition to `holders`, and then each further peer that would protect the task better
    /// than every holder. The closure returns `None` for a peer that must not be chosen.
    pub(crate) fn choose(
        &self,
        holders: &[&SessionId],
        wanted: usize,
        risks_of: impl Fn(&SessionId, &Peer) -> Option<ReplicaRisks>,
    ) -> Vec<SessionId> {
        if self.env.config.replicas == 0 {
            return Vec::new();
        }
        let others = self.env.members.iter().filter(|(session, _)| !holders.contains(session));
        let mut choices: Vec<ReplicaChoice<'_>> = others
            .filter_map(|(session, peer)| {
                Some(self.assess_peer(session, peer, risks_of(session, peer)?))
            })
            .collect();
        for holder in holders {
            let Some(peer) = self.env.members.get(holder) else { continue };
            let protection = self.protection(holder, peer);
            choices.iter_mut().for_each(|choice| choice.note_holder(peer, protection));
        }
        let mut chosen = Vec::with_capacity(wanted.min(choices.len()));
        while chosen.len() < limits::PER_NAME {
            if chosen.len() >= wanted {
                choices.retain(|choice| !choice.is_covered && !choice.risks.are_serious());
            }
            let Some(best) = (0..choices.len()).min_by_key(|at| choices[*at].rank()) else { break };
            let best = choices.swap_remove(best);
            choices.iter_mut().for_each(|choice| choice.note_holder(best.peer, best.protection));
            chosen.push(best.session.clone());
        }
        chosen
    }

    /// Whether a copy on one of `holders` protects the task at least as well as a copy on `peer`.
    pub(crate) fn covers<'s>(
        &self,
        holders: impl Iterator<Item = &'s SessionId>,
        peer: &SessionId,
    ) -> bool {
        let of = |it: &SessionId| Some(self.protection(it, self.env.members.get(it)?));
        let needed = of(peer).unwrap_or_default();
        holders.filter_map(of).any(|given| given.covers(needed))
    }

    fn assess_peer(
        &self,
        session: &'a SessionId,
        peer: &'a Peer,
        risks: ReplicaRisks,
    ) -> ReplicaChoice<'a> {
        let protection = self.protection(session, peer);
        let nearby = NearbyCopies::default().add(protection.distance);
        let weight = placement::rendezvous_weight(self.name, &session.node);
        ReplicaChoice {
            session,
            peer,
            risks,
            protection,
            nearby,
            is_covered: false,
            rendezvous_weight: weight,
        }
    }

    /// How well a copy on `peer` protects the task. Load and state versions change too often, and are ignored.
    fn protection(&self, session: &SessionId, peer: &Peer) -> CopySafety {
        let Some(record) = &peer.record else { return CopySafety::default() };
        let node = Candidate { session, record, load: peer.load };
        CopySafety {
            can_run: record.max_running > 0 && self.spec.is_some_and(|spec| node.is_eligible(spec)),
            has_disk: record.durable == Some(true),
            distance: self.owner.distance_to(record),
        }
    }
}

impl Env {
    /// The reasons to avoid a peer as a replica that apply to all tasks.
    pub(crate) fn risks_about(&self, peer: &SessionId) -> ReplicaRisks {
        let (may_be_dead, unresponsive) =
            (self.may_be_dead(peer), self.unresponsive.is_unresponsive(peer));
        ReplicaRisks { may_be_dead, is_unresponsive: unresponsive, ..ReplicaRisks::default() }
    }
}
