//! A protected step is one that has said how long it may take. Planned stops wait for it, and a drain goes into
//! overtime for it (Rule 18).

use std::collections::BTreeMap;
use std::time::Duration;

use super::drain::Drain;
use crate::ids::{Name, NodeId, SessionId};
use crate::lease::Epoch;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::time::Time;

/// The protection of the step that a task's loop runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct StepProtection {
    until: Option<Time>,
    /// The loop was told to stop for a reason that waits for no step.
    is_overruled: bool,
    /// The target of a move that waits for the step. It has no open offer, which would reserve a slot there.
    pub next_owner: Option<SessionId>,
}

/// The protected steps that a drain waits for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overtime {
    steps: BTreeMap<Name, Time>,
    /// No step in `steps` is protected beyond this time.
    latest: Time,
    /// The budget is spent, and the drain has a new deadline. That is never extended again.
    has_begun: bool,
}

impl Local {
    /// The end of the running step's protection, if it has any.
    pub(super) const fn protected_until(&self) -> Option<Time> {
        let protection = &self.loop_state.protection;
        if self.runs() && !protection.is_overruled { protection.until } else { None }
    }

    /// Whether the task is to stop, but first runs a step that may take hours.
    pub(crate) const fn finishes_step(&self) -> bool {
        matches!(self.activity, Activity::Stopping(_)) && self.protected_until().is_some()
    }

    /// The target of a move that waits for a protected step.
    pub(crate) fn postponed_target(&self) -> Option<&SessionId> {
        let moves = matches!(self.activity, Activity::Stopping(StopReason::Transfer));
        self.loop_state.protection.next_owner.as_ref().filter(|_| moves)
    }
}

impl Drain {
    /// The deadline, with the overtime that the protected steps may need. After them, the drain has its budget again.
    pub(super) fn last_deadline(&self) -> Time {
        let Overtime { steps, latest, has_begun } = &self.overtime;
        match *has_begun || steps.is_empty() || self.is_hurried() {
            true => self.deadline,
            false => self.deadline.max(*latest + self.budget),
        }
    }
}

impl Task {
    pub(crate) fn on_protected(&mut self, env: &mut Env, epoch: Epoch, until: Option<Time>) {
        let Some(local) = self.local.as_deref_mut().filter(|it| it.is_loop_epoch(epoch)) else {
            return;
        };
        local.loop_state.protection.until = until;
        if local.finishes_step()
            && let Some(to) = local.accepted_target().cloned()
        {
            local.loop_state.protection.next_owner = Some(to);
            self.withdraw_offer(env);
        }
    }

    /// Makes this and all later stops of the task's loop ignore the protection of its step.
    pub(crate) fn overrule_protection(&mut self) {
        self.edit_local(|local| local.loop_state.protection.is_overruled = true);
    }

    /// Repeats the offer of a move that has waited for a step. A drain chooses its own target.
    pub(super) fn resume_postponed_move(&mut self, env: &mut Env) -> bool {
        let to = self.local.as_mut().and_then(|it| it.loop_state.protection.next_owner.take());
        let Some(to) = to.filter(|to| env.drain.is_none() && !env.members.is_gone(to)) else {
            return false;
        };
        let others = env.members.live().cloned().collect();
        self.offer_to(env, to, others)
    }

    /// Updates the steps that the drain waits for. Must be called after each change to the task.
    pub(crate) fn track_protection(&self, env: &mut Env) {
        let Some(drain) = &mut env.drain else { return };
        let overtime = &mut drain.overtime;
        if let Some(until) = self.local.as_deref().and_then(Local::protected_until) {
            overtime.steps.insert(self.name.clone(), until);
            overtime.latest = overtime.latest.max(until);
        } else if overtime.steps.remove(&self.name).is_some() && overtime.steps.is_empty() {
            overtime.latest = Time::ZERO;
            if overtime.has_begun {
                let deadline = drain.deadline.min(env.now.at + drain.budget);
                drain.set_deadline(deadline, env.config.timing.stop_grace);
            }
        }
    }
}

impl Machine {
    /// Whether an `Action::Stop` for this task is to wait for the end of a protected step.
    pub fn stop_waits_for_step(&self, name: &Name) -> bool {
        let local = self.tasks.get(name).and_then(|task| task.local.as_deref());
        local.is_some_and(|local| !local.loop_state.protection.is_overruled)
            && !self.env.drain.as_ref().is_some_and(Drain::is_hurried)
    }

    /// When the drain stops waiting for steps, and how many protected steps it waits for.
    pub fn drain_deadline(&self) -> Option<(Time, usize)> {
        let drain = self.env.drain.as_ref()?;
        Some((drain.last_deadline(), drain.overtime.steps.len()))
    }

    /// Whether each draining process of a node has drained for longer than `time`, as far as this node has seen.
    pub fn has_drained_for(&self, node: &NodeId, time: Duration) -> bool {
        let processes =
            self.env.members.iter().filter(|(it, peer)| it.node == *node && peer.is_live());
        processes
            .filter_map(|(_, peer)| peer.draining_since)
            .all(|at| self.env.now.at.since(at) > time)
    }

    /// Call it when the budget is spent. Interrupts the unprotected steps, and extends the drain for the others.
    /// Returns false if there are none.
    pub(super) fn begin_overtime(&mut self) -> bool {
        let now = self.env.now.at;
        let Some(drain) = self.env.drain.as_mut().filter(|it| it.last_deadline() > now) else {
            return false;
        };
        drain.set_deadline(drain.last_deadline(), self.env.config.timing.stop_grace);
        drain.overtime.has_begun = true;
        self.update_all(|task, env| {
            let Some(local) = task.local.as_deref().filter(|it| it.runs()) else { return };
            // A task that would be lost, or that the protected steps may call, has the overtime too.
            let stays = local.protected_until().is_some()
                || matches!(local.activity, Activity::Running)
                    && (env.awaits_successor_for(local) || task.defer_internal_stop(env));
            if !stays {
                task.drain_now(env);
            }
        });
        true
    }
}
