//! Tasks that wait are not blamed for a crash (Rule 28).
//!
//! A task can wake and crash its process before gossip says that it woke. So a claim says `resting` only if the task
//! notifies a replica before it leaves its wait. That costs a round trip, and only tasks with a crash against them pay it:
//! the first crash counts against every task, and delays none.

use crate::io::Action;
use crate::lease::Epoch;
use crate::machine::Env;
use crate::machine::task::Task;
use crate::planted::{Bug, planted};

impl Task {
    /// Handles a task that begins to wait (`resting`), or asks to leave its wait.
    pub(crate) fn on_resting(&mut self, env: &mut Env, epoch: Epoch, resting: bool) {
        let Some(local) = self.local.as_deref_mut().filter(|it| it.is_of_loop(epoch)) else {
            return;
        };
        if !resting {
            return self.leave_wait(env);
        }
        if local.draft.resting || !local.draft.is_blamed() || planted(Bug::BystandersWait) {
            return;
        }
        local.draft.resting = true;
        if local.draft.deaths.is_on_trial() {
            // Let another suspect have its turn. The isolated retry can start again when the task wakes.
            return self.end_trial(env);
        }
        self.publish(env);
        self.keep_run(env);
    }

    fn leave_wait(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut() else { return };
        local.steps.waking = true;
        if !std::mem::take(&mut local.draft.resting) {
            return self.wake(env);
        }
        (local.steps.woke, local.steps.went_on) = (env.now.at, env.now.at);
        self.blame.deadline = None;
        // An isolated retry at the task's start cannot find a crash that a message causes.
        let is_tried = self.needs_trial_when_awake() && env.trials.mine.is_none() && env.may_try();
        if is_tried {
            self.edit(|local| local.set_on_trial(true));
            env.trials.begin(&self.name, None);
        }
        if !self.announce(env) && !env.config.durable {
            self.wake(env);
        }
    }

    /// Publishes the claim, stores it, and sends it to the replicas at once. Returns whether a peer will answer.
    pub(super) fn announce(&mut self, env: &mut Env) -> bool {
        self.publish(env);
        self.keep_run(env);
        let replicas = self.replica_targets(env);
        let Some(local) = self.local.as_deref() else { return false };
        replicas.iter().for_each(|to| env.out.ask(to.clone(), local));
        !replicas.is_empty()
    }

    /// Without replicas, wakes the task once the disk records the wake for this node's next process.
    pub(super) fn wake_if_alone(&mut self, env: &mut Env) {
        let is_waking = self.local.as_deref().is_some_and(|local| local.steps.waking);
        if is_waking && self.replica_targets(env).is_empty() {
            self.wake(env);
        }
    }

    /// Lets the task leave its wait, if it has asked to.
    pub(crate) fn wake(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut() else { return };
        if std::mem::take(&mut local.steps.waking) {
            env.push(Action::Wake { name: self.name.clone(), is_blamed: local.draft.is_blamed() });
        }
    }
}
