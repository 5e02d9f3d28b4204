//! While a node hands many tasks over, checkpoints stay on their present replicas (Rule 18). A
//! draining replica keeps its copies until they are replaced, so no task has fewer copies meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use super::pacing::MAX_IN_FLIGHT;
use crate::ids::{Name, SessionId};
use crate::machine::Env;
use crate::machine::task::Task;
use crate::members::Peer;
use crate::time::Time;

/// A drain that has moved no task for this long is waiting for steps to end, so postponed copies are sent.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
pub(crate) struct PostponedCopies {
    /// The tasks whose checkpoints have yet to be copied to new replicas.
    pub names: BTreeSet<Name>,
    /// When the load of a draining node last fell.
    pub last_move_at: Time,
}

impl Task {
    /// Returns whether the copies for the new replicas, `targets`, were postponed.
    pub(crate) fn postpone_copies(&self, env: &mut Env, targets: &[SessionId]) -> bool {
        let postpones = env.has_queued_handovers() && self.has_equivalent_holders(env, targets);
        if postpones {
            env.scheduler.postponed.names.insert(self.name.clone());
        }
        postpones
    }

    /// Whether the newest commit has as many reachable holders as `targets`, and those that stay are as well placed.
    fn has_equivalent_holders(&self, env: &Env, targets: &[SessionId]) -> bool {
        let Some(local) = self.local.as_deref().filter(|it| it.replicas.forced_commit.is_none())
        else {
            return false;
        };
        let Some(latest) = &local.latest else { return false };
        let holders = || {
            local
                .replicas
                .copies
                .holders(latest.position)
                .filter(|it| env.members.is_reachable(env.now.at, it))
        };
        let is_covered =
            |to| self.replica_picker(env).covers(holders().filter(|it| env.is_staying(it)), to);
        holders().count() >= targets.len() && targets.iter().all(is_covered)
    }
}

impl Env {
    /// Whether this node or a peer drains, and has more tasks left than it offers at once.
    fn has_queued_handovers(&self) -> bool {
        let is_moving = |began: Time| {
            self.now.at.since(began.max(self.scheduler.postponed.last_move_at)) < STALL_THRESHOLD
        };
        let has_queue = |peer: &Peer| {
            peer.is_live()
                && peer.load.running as usize > MAX_IN_FLIGHT
                && peer.draining_since.is_some_and(is_moving)
        };
        (self.drain.is_some() && self.own_claims.held.running_count() > MAX_IN_FLIGHT)
            || self.members.iter().any(|(_, peer)| has_queue(peer))
    }

    pub(crate) fn resume_postponed_copies(&mut self) {
        if !self.scheduler.postponed.names.is_empty() && !self.has_queued_handovers() {
            self.scheduler.deferred.append(&mut self.scheduler.postponed.names);
        }
    }
}
