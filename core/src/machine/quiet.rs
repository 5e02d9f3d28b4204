//! Quiet runs: a run that a busy node has fetched from the store stays out of gossip, because its row names
//! the node (Rule 30).

use std::time::Duration;

use bytes::Bytes;

use super::activity::Activity;
use super::end::retire::MAX_CACHED_OUTPUT;
use super::local::Local;
use super::phases::FinalPhase;
use super::publish::CLAIMS_PER_MESSAGE;
use super::task::Task;
use super::{Env, Machine};
use crate::claim::{Phase, Spec};
use crate::ids::Name;
use crate::interface::{Action, Notice};
use crate::record::NodeState;

/// How long a claim may be withheld from gossip. Most jobs that make a request or two have ended by then.
pub const QUIET_PERIOD: Duration = Duration::from_secs(5);

impl Local {
    pub(crate) const fn is_quiet(&self) -> bool {
        self.quiet_until.is_some()
    }

    /// Whether the run can end without entering gossip. An output too large for a tombstone needs replicas, because the
    /// name's next run may replace the row at once.
    pub(crate) fn may_finish_quietly(&self, env: &Env, output: &Bytes) -> bool {
        self.is_quiet() && output.len() <= MAX_CACHED_OUTPUT && env.allows_quiet_runs()
    }
}

impl Task {
    pub(crate) fn is_quiet(&self) -> bool {
        self.local.as_deref().is_some_and(Local::is_quiet)
    }

    pub(crate) fn may_start_quietly(&self, env: &Env, spec: &Spec) -> bool {
        !self.is_in_use()
            && !self.may_miss_previous_run(env, spec)
            && self.is_undisturbed(env)
            && env.config.uses_store()
            && !env.config.import.is_importing()
            && env.allows_quiet_runs()
    }

    /// Whether a peer may still withhold the name's previous run from gossip. If that peer published it later, both
    /// runs would have the same number, and the older would win (Rule 8).
    pub(crate) fn may_miss_previous_run(&self, env: &Env, spec: &Spec) -> bool {
        let replaced = spec.context.as_ref().and_then(|it| it.replaced_run);
        replaced.is_some_and(|run| env.tombstone(&self.name).is_none_or(|it| it.run.uuid != run))
    }

    fn is_undisturbed(&self, env: &Env) -> bool {
        env.status.state == NodeState::Up
            && self.command.is_none()
            && self.rare.askers.is_empty()
            && self.claims.iter().all(|claim| claim.session == env.config.me)
    }

    /// Publishes a withheld claim once it is due, or the task commits, fails, waits or moves. Call after each change.
    pub(crate) fn reveal_if_due(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref() else { return };
        let Some(until) = local.quiet_until else { return };
        // `Voting` does not force publication, because here it only means waiting for the disk to record the start.
        let only_runs = matches!(
            local.activity,
            Activity::Settling(_) | Activity::Voting(_) | Activity::Running
        ) && local.latest.is_none()
            && local.handover.is_none()
            && local.draft.failed_attempts.is_none()
            && !local.draft.mostly_waits;
        match only_runs && env.now.at < until && self.is_undisturbed(env) {
            true => env.set_alarm(&self.name, until),
            false => self.reveal_quiet_run(env),
        }
    }

    /// Publishes a claim that was withheld from gossip, and sends each peer a question about it. The question arrives
    /// before gossip, and makes the peer drop any tombstone that would hide the run.
    fn reveal_quiet_run(&mut self, env: &mut Env) {
        let Some(local) = self.local.as_deref_mut().filter(|local| local.is_quiet()) else {
            return;
        };
        local.quiet_until = None;
        env.push(Action::PublishSpec(local.spec.clone()));
        self.publish(env);
        if let Some(local) = self.active_local() {
            env.members.live().for_each(|to| env.out.ask(to.clone(), local));
        }
    }

    /// Ends a run that never entered gossip, leaving only a tombstone. The store has the end record.
    pub(crate) fn finish_quietly(&mut self, env: &mut Env, output: Bytes) {
        self.close_claim(env, FinalPhase::FINISHED);
        self.report_owner(env);
        env.notify(Notice::Ended { name: self.name.clone(), phase: Phase::Finished });
        let Some(mut tombstone) = self.make_tombstone(env) else { return };
        if let Some(body) = &mut tombstone.body {
            body.output = Some(output);
        }
        self.retire(env, tombstone);
    }
}

impl Env {
    /// Whether runs may stay out of gossip. A peer gets no tombstones until its record has arrived, so its
    /// watchers would miss them.
    fn allows_quiet_runs(&self) -> bool {
        self.members.has_all_records()
    }
}

impl Machine {
    /// The number of this node's runs that are withheld from gossip.
    pub const fn quiet_run_count(&self) -> usize {
        self.env.known.quiet_count
    }

    /// Publishes the withheld claim of `name`, or with `None` all withheld claims, ahead of any later message.
    pub(crate) fn reveal_quiet_runs(&mut self, name: Option<&Name>) {
        match name {
            Some(name) => self.update(name, Task::reveal_quiet_run),
            None => {
                self.tasks.update_matching(&mut self.env, Task::is_quiet, Task::reveal_quiet_run);
            }
        }
        self.env.send_questions(CLAIMS_PER_MESSAGE);
    }
}
