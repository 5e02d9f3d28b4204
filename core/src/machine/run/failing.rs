//! Moves a task whose attempts keep failing to another node, in case this node is the cause.

use std::collections::BTreeSet;

use crate::claim::FailedAttempts;
use crate::ids::{NodeId, SessionId};
use crate::interface::Notice;
use crate::lease::Epoch;
use crate::limits;
use crate::machine::Env;
use crate::machine::activity::Activity;
use crate::machine::local::Local;
use crate::machine::task::Task;

impl Task {
    /// Offers the task to a node on which it has not failed yet, if there is one.
    pub(crate) fn move_failing_task(&mut self, env: &mut Env, epoch: Epoch, times: u32) {
        let stays = |local: &&Local| {
            matches!(local.activity, Activity::Running)
                && local.is_loop_epoch(epoch)
                && local.handover.is_none()
                // A kind in `finish_on_drain` depends on a resource of this machine, so it cannot move.
                && !env.config.finish_on_drain.contains(&local.spec.kind)
        };
        // A draining node moves the task anyway.
        let Some(local) = self.local.as_deref().filter(stays).filter(|_| env.drain.is_none())
        else {
            return;
        };
        let mut failed = local.draft.failed_attempts.as_deref().cloned().unwrap_or_default();
        failed.add(times, env.config.me.node.clone());
        let here = |session: &&SessionId| failed.nodes.contains(&session.node);
        let tried: BTreeSet<SessionId> =
            env.members.live().chain([&env.config.me]).filter(here).cloned().collect();
        let version = local.state_version();
        let spec = local.spec.clone();
        let Some(to) = self.choose_node(env, &spec, version, &tried) else { return };
        let text = format!(
            "{} has failed {times} times in a row: {} is asked to try it, in case the fault lies \
             with {}",
            self.name, to.node, env.config.me.node
        );
        self.edit_local(|local| local.draft.failed_attempts = Some(Box::new(failed)));
        let tried = tried.into_iter().chain([to.clone()]).collect();
        if self.offer_to(env, to, tried) {
            env.notify(Notice::Warning(text));
        }
    }
}

impl FailedAttempts {
    fn add(&mut self, times: u32, node: NodeId) {
        self.count = times;
        let surplus = (self.nodes.len() + 1).saturating_sub(limits::PER_NAME);
        self.nodes.drain(..surplus);
        self.nodes.push(node);
    }
}
