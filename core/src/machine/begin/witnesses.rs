//! In a large and stable cluster, the claimant of a new name asks only the name's witnesses (Rule 13).
//!
//! The witnesses are the first nodes of the name's rendezvous order. Every claimant asks them, so they
//! can refer two claimants to each other.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::claim::Spec;
use crate::ids::SessionId;
use crate::limits;
use crate::machine::Env;
use crate::machine::task::Task;
use crate::members::Peer;
use crate::message::{Answer, NameHistory, Verdict};
use crate::placement::{self, Candidate};
use crate::record::NodeState;

/// With three witnesses, a spec survives the simultaneous crash of its owner and both replicas.
const WITNESS_COUNT: usize = 3;

/// If the witnesses have not answered within this time, the claimant asks all peers.
pub(super) const WITNESS_TIMEOUT: Duration = Duration::from_millis(250);

impl Task {
    /// The peers to ask about a new run, or `None` if all peers must be asked.
    pub(super) fn witnesses(&self, env: &Env, spec: &Spec) -> Option<BTreeSet<SessionId>> {
        // If the name had a run, ask all peers: the unasked would still report that run, unless they read the store.
        let is_new = || {
            !self.is_in_use()
                && self.rare.askers.is_empty()
                && !self.may_miss_previous_run(env, spec)
                && env.tombstone(&self.name).is_none_or(|tombstone| tombstone.in_store)
        };
        // All peers must know of an internal task, or they would take its queue or inbox to be empty.
        if spec.kind.is_internal() || !env.is_stable() || !is_new() {
            return None;
        }
        let order = placement::rendezvous(&self.name, env.members.live());
        let could_take_over = |session: &&&SessionId| {
            let peer = env.members.get(session).filter(|peer| peer.is_up() && !peer.load.full);
            peer.and_then(|it| {
                Some(Candidate { session, record: it.record.as_ref()?, load: it.load })
            })
            .is_some_and(|candidate| candidate.is_eligible(spec))
        };
        // The node that would take over first needs the spec, in case this node dies before it next gossips.
        let taker = order.iter().find(could_take_over);
        let asked: Vec<&SessionId> =
            order.iter().take(WITNESS_COUNT).chain(taker).copied().collect();
        // The spec must also survive the loss of this node's zone.
        let risks_of = |session: &SessionId, peer: &Peer| {
            peer.can_be_replica().then(|| env.risks_about(session))
        };
        let further = self.replica_picker(env).with_spec(spec).choose(&asked, 0, risks_of);
        Some(asked.into_iter().cloned().chain(further).collect())
    }
}

impl Answer {
    /// Whether the peer has no sign of another claimant, past or present.
    pub(super) fn knows_no_rival(&self) -> bool {
        self.verdict == Verdict::Ok
            && self.askers.is_empty()
            && self.known_claims.is_empty()
            && self.newest_copy.is_none()
    }
}

impl Env {
    pub(crate) const fn note_instability(&mut self) {
        self.evidence.stable_since = self.now.at;
    }

    pub(crate) fn tick_stability(&mut self) {
        if !self.reaches_all_peers() {
            self.note_instability();
        }
    }

    fn reaches_all_peers(&self) -> bool {
        let max_age = self.config.timing.convergence();
        let is_reached = |peer: &Peer| {
            peer.is_live() && peer.linked && self.now.at.since(peer.last_seen) <= max_age
        };
        self.status.state == NodeState::Up
            && self.members.iter().all(|(_, peer)| peer.gone.is_some() || is_reached(peer))
    }

    /// Whether a restart of all nodes may be under way, so that an absent node's disk may have unknown runs (Rule 14).
    pub(super) fn may_miss_a_disk(&self) -> bool {
        self.boot.name_history(self.now.at, self.config.timing.boot_wait) != NameHistory::Known
            && self.members.iter().any(|(session, _)| self.has_disk(session) == Some(true))
    }

    /// Whether the cluster is large, and was stable long enough for gossip to bring claims that other witnesses saw.
    fn is_stable(&self) -> bool {
        let (now, timing) = (self.now.at, &self.config.timing);
        self.members.live().count() > limits::ASK_ALL_UP_TO
            && now.since(self.evidence.stable_since) >= timing.convergence() * 2
            && self.reaches_all_peers()
            && !self.may_miss_a_disk()
            && !self.lacks_archive()
            && self.members.has_all_records()
            // A witness at `max_names` cannot remember claimants, so require a tenth of that limit to be free.
            && self.has_name_capacity(self.known.record_count + self.config.max_names / 10)
    }
}
