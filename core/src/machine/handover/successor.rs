//! The last node keeps running the tasks that only it has, until another node joins or the drain times out (Rule 46).

use crate::claim::Phase;
use crate::interface::{Cause, Notice};
use crate::machine::activity::Activity;
use crate::machine::local::{Local, Purpose};
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::queue;

impl Task {
    /// Restarts a task that stopped for a handover, if no node remains to take it. Returns whether it did.
    pub(super) fn resume_if_no_successor(&mut self, env: &mut Env) -> bool {
        let Some(local) = self.local.as_deref() else { return false };
        let has_stopped_in_vain = local.handover.is_none()
            && match (&local.activity, local.phase()) {
                (Activity::Kept(_), phase) => !phase.is_suspended(),
                // Do not restart if the target is gone, because the task may have started there.
                (Activity::Transferring { .. }, Phase::Transferred { to, .. }) => {
                    !env.members.is_gone(to)
                }
                _ => false,
            };
        let resumes = has_stopped_in_vain
            && !env.is_mode_fenced(local)
            && self.can_run_on(
                &env.as_candidate(env.status.load),
                &local.spec,
                local.state_version(),
            )
            && env.awaits_successor_for(local);
        if resumes {
            self.claim_again(env, Cause::Unparked, Purpose::Run);
        }
        resumes
    }
}

impl Env {
    /// Whether the drain may still wait for a new node, and no disk or peer would keep this node's states.
    fn lacks_successor(&self) -> bool {
        self.config.rollout.waits_for_successor
            && !self.config.durable
            && self.drain.as_ref().is_some_and(|drain| !drain.is_hurried())
            && !self.members.iter().map(|(_, peer)| peer).any(self.replica_filter())
    }

    pub(super) fn awaits_successor_for(&mut self, local: &Local) -> bool {
        let progress = local.latest.as_deref().and_then(|header| header.progress.as_ref());
        let is_empty_queue =
            local.spec.kind.as_str() == queue::KIND && progress.is_none_or(|it| it.total == 0);
        let waits =
            self.lacks_successor() && !is_empty_queue && !self.config.is_in_store(&local.spec.kind);
        if waits {
            self.warn_of_successor_wait();
        }
        waits
    }

    fn warn_of_successor_wait(&mut self) {
        let Some(drain) = &mut self.drain else { return };
        if !std::mem::replace(&mut drain.has_warned_of_wait, true) {
            let left = drain.time_left(self.now.at).as_secs_f64();
            self.notify(Notice::Warning(format!(
                "no other node can take this node's tasks, so it keeps them for up to {left:.0} s \
                 and waits for a successor; a second stop signal ends the wait, and loses them"
            )));
        }
    }
}

impl Machine {
    /// Whether the drain waits because failed runs would be lost, which an operator may want to retry.
    pub(super) fn failures_need_successor(&mut self) -> bool {
        let waits = self.env.lacks_successor() && !self.failures_only_in_memory().is_empty();
        if waits {
            self.env.warn_of_successor_wait();
        }
        waits
    }
}
