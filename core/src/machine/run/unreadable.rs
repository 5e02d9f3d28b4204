//! Runs whose state or args a build cannot read. They move to a build that can, also after a rollback.

use crate::claim::{Claim, RunCommand, Spec, UnreadableBy};
use crate::declared::UNDECLARED;
use crate::limits;
use crate::machine::local::Local;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::placement::Candidate;

impl Task {
    /// The builds that could not read the run, and must not get it until it is resumed.
    fn unreadable_by(&self, spec: &Spec) -> Option<&UnreadableBy> {
        let top = self.claims.highest_of(spec.run)?;
        top.unreadable_by.as_deref().filter(|_| !self.is_resumed_since(spec, top.parked_at_version))
    }

    /// Whether a node has the kind, reads this version of the state, and is not of a build that could not read the run.
    pub(crate) fn can_run_on(
        &self,
        node: &Candidate<'_>,
        spec: &Spec,
        version: Option<u32>,
    ) -> bool {
        node.can_run(spec, version)
            && self.unreadable_by(spec).is_none_or(|by| !by.contains(node.revision()))
    }

    /// Whether this process remembers that it could not read a run. `Claim::unreadable_by` is not enough: an owner
    /// whose claim lacks that list would offer the run here again and again.
    pub(crate) fn has_failed_to_read(&self, spec: &Spec) -> bool {
        let here = self.rare.unreadable_run.as_deref();
        here.is_some_and(|(run, seen_version)| {
            *run == spec.run && !self.is_resumed_since(spec, *seen_version)
        })
    }

    /// Whether the run was resumed or cancelled after the command with the given version. A cancel counts, because a
    /// build that cannot continue a flow may still reach its undos.
    pub(crate) fn is_resumed_since(&self, spec: &Spec, seen_version: u64) -> bool {
        self.command.as_deref().is_some_and(|desired| {
            let resumes =
                !matches!(desired.command, RunCommand::Pause | RunCommand::CancelWithoutUndo);
            desired.run == spec.run && resumes && desired.version > seen_version
        })
    }

    /// Records that this build could not read the run. Returns the reason for parking, as the first such build gave it.
    pub(crate) fn record_unreadable(
        &mut self,
        env: &mut Env,
        why: String,
        only_args: bool,
    ) -> String {
        let revision = env.config.record.revision.clone();
        let known = self.command.clone();
        let Some(local) = &mut self.local else { return why };
        let why = limits::clipped(format!("revision {revision}: {why}"), Claim::MAX_NOTE);
        let new = || Box::new(UnreadableBy { revisions: Vec::new(), error: why, only_args });
        let unreadable = local.draft.unreadable_by.get_or_insert_with(new);
        unreadable.add(&revision);
        unreadable.only_args = only_args;
        let why = unreadable.error.clone();
        let run = local.draft.run;
        let seen_version = known.filter(|known| known.run == run).map_or(0, |known| known.version);
        if !only_args && env.known.record_count < env.config.max_names {
            self.rare.unreadable_run = Some(Box::new((run, seen_version)));
        }
        why
    }

    /// Whether a peer that takes tasks, or is about to, has another build that may read a run.
    fn has_untried_build(&self, env: &Env, spec: &Spec) -> bool {
        let mut peers = env.members.iter().filter(|(_, peer)| peer.is_up() || peer.is_joining());
        peers.any(|(session, peer)| {
            peer.record.as_ref().is_none_or(|record| {
                let node = Candidate { session, record, load: peer.load };
                record.revision != env.config.record.revision && self.can_run_on(&node, spec, None)
            })
        })
    }

    /// Restarts a run that is parked for unreadable args once no untried build is left. The run then fails, and so
    /// stops counting against its concurrency limit.
    pub(super) fn evaluate_unreadable_args(&mut self, env: &mut Env) {
        let waits =
            |local: &&Local| local.draft.unreadable_by.as_ref().is_some_and(|it| it.only_args);
        let Some(local) = self.local.as_deref().filter(waits) else { return };
        if self.has_untried_build(env, &local.spec) {
            return env.set_alarm_in(&self.name, env.config.timing.silence_floor);
        }
        self.edit_local(|local| local.draft.unreadable_by = None);
        self.publish(env);
    }

    /// Clears the list of builds that could not read a resumed run, which is about to start. Returns whether the run
    /// may drop the fields that this build does not know.
    pub(crate) fn retry_unreadable(&mut self) -> bool {
        let Some(local) = &self.local else { return false };
        let tries_again = local.draft.unreadable_by.is_some()
            && self.is_resumed_since(&local.spec, local.draft.parked_at_version);
        if tries_again && let Some(local) = &mut self.local {
            local.draft.unreadable_by = None;
            self.rare.unreadable_run = None;
        }
        // Only a `resume` allows dropping unknown fields. After a cancel, an undo may need them.
        tries_again && matches!(self.current_command(), RunCommand::Run | RunCommand::RetryUndo)
    }

    pub(crate) fn why_parked(&self, env: &Env, local: &Local) -> String {
        match &local.draft.unreadable_by {
            _ if self.is_undeclared_here(env, &local.spec) => UNDECLARED.to_owned(),
            Some(unreadable) => unreadable.error.clone(),
            None => self.why_no_node(env, &local.spec, self.state_version(local)),
        }
    }
}

impl Machine {
    /// Whether no other build is left to try a run that this build cannot read.
    pub fn is_last_build(&self, spec: &Spec) -> bool {
        self.tasks.get(&spec.name).is_some_and(|task| !task.has_untried_build(&self.env, spec))
    }
}
