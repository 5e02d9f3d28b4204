//! If no node takes them, inboxes and the queue stop last, because the steps of other tasks call them (Rule 18).

use std::time::Duration;

use crate::machine::Env;
use crate::machine::activity::Activity;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::record::NodeState;

/// The library's own tasks stop and are saved in this last part of the drain budget.
const BUDGET_RESERVE: Duration = Duration::from_secs(2);

impl Task {
    /// Keeps an internal task running until [`Env::drain_internal_tasks`]. Returns whether its stop was deferred.
    pub(super) fn defer_internal_stop(&self, env: &mut Env) -> bool {
        let can_serve = |local: &Local| {
            local.spec.kind.is_internal() && matches!(local.activity, Activity::Running)
        };
        let serves = self.local.as_deref().is_some_and(can_serve) && env.awaits_user_tasks();
        if let Some(drain) = env.drain.as_mut().filter(|_| serves) {
            drain.stop_last_tasks.insert(self.name.clone());
        }
        serves
    }
}

impl Env {
    /// Whether this or another draining node still runs users' tasks, and this node's drain has time left.
    fn awaits_user_tasks(&self) -> bool {
        let now = self.now.at;
        self.drain.as_ref().is_some_and(|drain| {
            !drain.is_hurried() && drain.last_deadline().since(now) > BUDGET_RESERVE
        }) && (self.own_claims.held.running_count() > 0
            || self.members.iter().any(|(session, peer)| {
                peer.state == NodeState::Draining
                    && peer.load.running > 0
                    && peer.is_live()
                    && self.members.is_reachable(now, session)
            }))
    }

    /// Lets the drain stop the internal tasks once users' tasks have stopped. Returns whether any stop was deferred.
    pub(crate) fn drain_internal_tasks(&mut self) -> bool {
        let is_due = self.drain.as_ref().is_some_and(|drain| !drain.stop_last_tasks.is_empty())
            && !self.awaits_user_tasks();
        if let Some(drain) = self.drain.as_mut().filter(|_| is_due) {
            self.scheduler.dirty.append(&mut drain.stop_last_tasks);
        }
        is_due
    }
}
