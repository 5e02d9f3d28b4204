//! A declared task runs only on a build that declares it (Rule 49). On any other build it is parked, until a node that
//! declares it takes it, or until `resume` makes it an ordinary task.

use crate::claim::{Phase, RunCommand, Spec};
use crate::ids::{Kind, Name, RunId};
use crate::machine::activity::Activity;
use crate::machine::local::Local;
use crate::machine::phases::StoppedPhase;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::placement::Candidate;

impl Env {
    pub(crate) fn declares(&self, spec: &Spec) -> bool {
        self.config.declares(&spec.name, &spec.kind)
    }

    /// Whether this node or a peer that is not gone declares the task.
    fn is_declared(&self, name: &Name, kind: &Kind) -> bool {
        let peers = self.members.iter().filter(|(_, peer)| peer.gone.is_none());
        let mut records = peers.filter_map(|(_, peer)| peer.record.as_ref());
        self.config.declares(name, kind) || records.any(|it| it.declared.contains(name, kind))
    }

    pub(crate) fn has_full_declarer(&self, spec: &Spec) -> bool {
        let full = self.members.iter().filter(|(_, peer)| peer.is_up() && peer.load.full);
        let mut records = full.filter_map(|(_, peer)| peer.record.as_ref());
        records.any(|it| it.declared.contains(&spec.name, &spec.kind))
    }
}

impl Candidate<'_> {
    pub(crate) fn declares(&self, spec: &Spec) -> bool {
        self.record.declared.contains(&spec.name, &spec.kind)
    }
}

impl Task {
    /// Whether only a build that declares the task may run it. Any build may run the undos of a cancelled run.
    pub(crate) fn needs_declaration(&self, run: RunId) -> bool {
        let own = self.active_local().filter(|local| local.draft.run == run);
        let of_others = || self.claims.highest_of(run).is_some_and(|top| top.is_declared);
        own.map_or_else(of_others, |local| local.draft.is_declared) && !self.is_cancelled(run)
    }

    /// Whether a node that does not declare the task would park it, or would start it without knowing that it is declared.
    pub(crate) fn needs_declaring_node(&self, env: &Env, spec: &Spec) -> bool {
        match self.claims.highest_of(spec.run) {
            Some(_) => self.needs_declaration(spec.run),
            None => env.declares(spec),
        }
    }

    pub(super) fn is_undeclared_here(&self, env: &Env, spec: &Spec) -> bool {
        self.needs_declaration(spec.run) && !env.declares(spec)
    }

    /// Whether the task is paused or parked here, and this build may not start it.
    pub(crate) fn is_kept_undeclared(&self, env: &Env) -> bool {
        self.local.as_deref().is_some_and(|local| {
            matches!(local.activity, Activity::Kept(_)) && self.is_undeclared_here(env, &local.spec)
        })
    }

    /// Whether the task is parked here because no live node declares it, which needs no operator.
    pub(crate) fn is_declared_nowhere(&self, env: &Env) -> bool {
        let is_unwanted =
            |it: &Local| it.is_parked() && !env.is_declared(&self.name, &it.spec.kind);
        self.is_kept_undeclared(env) && self.local.as_deref().is_some_and(is_unwanted)
    }

    /// Whether a live node declares the name. Its end then neither expires nor leaves gossip, or it would start again.
    pub(crate) fn has_declared_end(&self, env: &Env) -> bool {
        let is_declared = |spec: &Spec| env.is_declared(&spec.name, &spec.kind);
        self.spec.as_ref().is_some_and(is_declared) && !self.is_in_store(env)
    }

    /// Whether a cancel needs a loop, which puts the last state into the end for a retry. A store keeps it by itself.
    pub(super) fn keeps_state_at_cancel(&self, env: &Env, local: &Local) -> bool {
        env.declares(&local.spec)
            && !env.config.is_in_store(&local.spec.kind)
            && !matches!(local.phase(), Phase::Parked { .. })
            && !local.draft.is_blamed()
            && local.draft.unreadable_by.is_none()
    }

    /// Obeys a command for a task that is parked because this build does not declare it. Returns false for other tasks.
    pub(super) fn command_undeclared(&mut self, env: &mut Env) -> bool {
        let is_parked = |local: &&Local| local.is_parked() && local.handover.is_none();
        let Some(local) = self.local.as_deref().filter(is_parked) else { return false };
        if !self.is_kept_undeclared(env) {
            return false;
        }
        if self.current_command() == RunCommand::Pause {
            // A caller of `run` resumes a parked task, but not a paused one.
            self.suspend_as(env, StoppedPhase::PAUSED, String::new());
        } else if self.is_resumed_since(&local.spec, local.draft.parked_at_version) {
            self.edit_local(|local| local.draft.is_declared = false);
            self.publish(env);
            self.unpark(env);
            self.edit_local(|local| local.arrival.ends_declaration = true);
        }
        true
    }
}

impl Machine {
    /// Whether this node or a live peer declares the task.
    pub fn is_declared(&self, name: &Name, kind: &Kind) -> bool {
        self.env.is_declared(name, kind)
    }
}
