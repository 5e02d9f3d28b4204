//! A node whose service has not passed its own readiness check is the last resort for a task (Rule 45).
//!
//! The check may itself wait for a task. So the node is not simply cordoned: it takes what no ready node can run.

use crate::claim::Spec;
use crate::ids::Kind;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::placement::Candidate;
use crate::record::{CheckState, NodeState};

impl Task {
    pub(crate) fn is_allowed_by_check(
        &self,
        env: &Env,
        check: CheckState,
        spec: &Spec,
        version: Option<u32>,
    ) -> bool {
        let is_last_resort = || {
            !env.ready_nodes().any(|node| {
                self.can_run_on(&node, spec, version)
                    && (node.declares(spec) || !self.needs_declaring_node(env, spec))
            })
        };
        match check {
            CheckState::Passed => true,
            CheckState::Pending => {
                version.is_none() && self.is_new_run(env, spec) && is_last_resort()
            }
            CheckState::Overdue => is_last_resort(),
        }
    }

    /// Whether no unclaimed run of the name was found on a disk, and no other session has claimed this run.
    fn is_new_run(&self, env: &Env, spec: &Spec) -> bool {
        let mut claims = self.claims.iter().filter(|claim| claim.run == spec.run);
        self.unclaimed_found_run().is_none() && claims.all(|claim| claim.session == env.config.me)
    }
}

impl Env {
    /// The nodes that have passed their readiness check and are not leaving. This node can be one of them.
    fn ready_nodes(&self) -> impl Iterator<Item = Candidate<'_>> {
        let peers = self.members.iter().filter(|(_, peer)| peer.can_be_replica());
        let peers = peers.filter_map(|(session, peer)| {
            Some(Candidate { session, record: peer.record.as_ref()?, load: peer.load })
        });
        let stays = matches!(self.status.state, NodeState::Up | NodeState::Cordoned);
        let me = stays.then(|| self.as_candidate(self.load_now()));
        peers.chain(me).filter(|node| node.load.check == CheckState::Passed)
    }
}

impl Machine {
    /// The state of the service's own readiness check.
    pub const fn check(&self) -> CheckState {
        self.env.boot.check
    }

    /// Whether this node's readiness check allows it to fetch tasks of a kind from the store.
    pub fn may_fetch(&self, kind: &Kind) -> bool {
        let has_kind = |node: Candidate<'_>| node.record.kinds.contains_key(kind);
        match self.check() {
            CheckState::Passed => true,
            CheckState::Pending => false,
            CheckState::Overdue => !self.env.ready_nodes().any(has_kind),
        }
    }

    pub(crate) fn mark_check_overdue(&mut self) {
        let (now, limit) = (self.env.now.at, self.env.config.timing.alone_after / 2);
        let is_due = self.env.boot.up_since().is_some_and(|up| now.since(up) >= limit);
        if is_due && self.check() == CheckState::Pending {
            self.set_check(CheckState::Overdue);
        }
    }

    pub(crate) fn set_check(&mut self, check: CheckState) {
        self.env.boot.check = check;
        self.env.publish_header();
        self.env.schedule_review();
        self.env.scheduler.deferred.extend(self.tasks.claimed_names().cloned());
    }
}
