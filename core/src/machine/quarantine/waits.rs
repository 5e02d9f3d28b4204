//! Tasks that wait are not blamed for a crash (Rule 28).
//!
//! A task can wake and crash its process before gossip says that it woke. So a claim sets `is_waiting` only if the task
//! notifies a replica before it leaves its wait. That costs a round trip, which only tasks with a crash against them
//! pay: the first crash counts against every task, and delays none.

use crate::interface::Action;
use crate::lease::Epoch;
use crate::machine::Env;
use crate::machine::task::Task;
use crate::planted::{Bug, planted};

impl Task {
    /// `resting` is true when the task begins to wait, and false when it asks to leave its wait.
    pub(crate) fn on_wait_changed(&mut self, env: &mut Env, epoch: Epoch, resting: bool) {
        let Some(local) = self.local.as_deref_mut().filter(|it| it.is_loop_epoch(epoch)) else {
            return;
        };
        if !resting {
            return self.leave_wait(env);
        }
        if local.draft.is_waiting || !local.draft.is_blamed() || planted(Bug::BystandersWait) {
            return;
        }
        local.draft.is_waiting = true;
        if local.draft.deaths.is_in_isolated_retry() {
            // Let another suspect have its turn. The isolated retry can start again when the task wakes.
            return self.end_isolated_retry(env);
        }
        self.publish(env);
        self.store_run_record(env);
    }

    fn leave_wait(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut() else { return };
        local.loop_state.is_waking = true;
        if !std::mem::take(&mut local.draft.is_waiting) {
            return self.wake(env);
        }
        (local.loop_state.woke_at, local.loop_state.progressed_at) = (env.now.at, env.now.at);
        self.blame.retry_deadline = None;
        // A message may cause the crash, and the retry at the task's start got none. So retry in isolation on waking.
        let begins_retry = self.needs_retry_when_awake()
            && env.isolated_retries.current_task().is_none()
            && env.may_begin_isolated_retry();
        if begins_retry {
            self.edit_local(|local| local.set_isolated_retry(true));
            env.isolated_retries.begin(&self.name, None);
        }
        if !self.announce_to_replicas(env) && !env.config.durable {
            self.wake(env);
        }
    }

    /// Publishes the claim, stores it, and sends it to the replicas at once. Returns whether a peer will answer.
    pub(super) fn announce_to_replicas(&mut self, env: &mut Env) -> bool {
        self.publish(env);
        self.store_run_record(env);
        let replicas = self.replica_targets(env);
        let Some(local) = self.local.as_deref() else { return false };
        replicas.iter().for_each(|to| env.out.ask(to.clone(), local));
        !replicas.is_empty()
    }

    /// Without replicas, wakes the task once the disk records the wake for this node's next process.
    pub(super) fn wake_if_no_replicas(&mut self, env: &mut Env) {
        let is_waking = self.local.as_deref().is_some_and(|local| local.loop_state.is_waking);
        if is_waking && self.replica_targets(env).is_empty() {
            self.wake(env);
        }
    }

    pub(crate) fn wake(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut() else { return };
        if std::mem::take(&mut local.loop_state.is_waking) {
            env.push(Action::EndWait {
                name: self.name.clone(),
                is_blamed: local.draft.is_blamed(),
            });
        }
    }
}
