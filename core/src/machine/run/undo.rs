//! A cancelled run undoes its work before it ends (Rule 39).
//!
//! A cancel stops the task's loop as usual. If the last state has undos, a new loop runs them.

use bytes::Bytes;

use super::command::CommandTarget;
use crate::branch::Header;
use crate::claim::{Claim, Phase, RunCommand};
use crate::ids::{Kind, RunId};
use crate::interface::{Action, Origin};
use crate::machine::Env;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::local::{Caller, Local};
use crate::machine::phases::StoppedPhase;
use crate::machine::task::Task;
use crate::mode::Mode;
use crate::record::{NodeRecord, NodeState, Versions};
use crate::undo::{self, FinalFailure, UndoStage};

impl Env {
    /// Whether a node is known on which runs of this kind can undo their work.
    fn may_undo(&self, kind: &Kind) -> bool {
        let undoes = |record: &NodeRecord| record.kinds.get(kind) == Some(&Versions::UNDOING);
        undoes(&self.config.record)
            || self.members.iter().any(|(_, peer)| peer.record.as_ref().is_some_and(undoes))
    }
}

impl Task {
    /// The checkpoints of a run that this node knows, starting with its own latest commit.
    fn known_states(&self, run: RunId) -> impl Iterator<Item = &Header> {
        let own = self.active_local().filter(|local| local.draft.run == run);
        let latest = own.and_then(|local| local.latest.as_deref());
        latest.into_iter().chain(self.checkpoints(run))
    }

    fn undo_stage(&self, run: RunId) -> Option<UndoStage> {
        self.known_states(run).find_map(Header::undo_stage)
    }

    /// The error that made the run begin to undo its work, on this node or another.
    pub(crate) fn final_failure(&self, run: RunId) -> Option<FinalFailure> {
        let commanded = self.command_of(run).and_then(|it| it.failure.clone());
        commanded.or_else(|| self.known_states(run).find_map(|it| it.failure.clone()))
    }

    /// Whether this node's run is cancelled, and has nothing to undo. `is_state_known` is false while a newer state may
    /// be elsewhere.
    fn cancels_without_undo(&self, env: &Env, is_state_known: impl FnOnce(&Local) -> bool) -> bool {
        let Some(local) = self.local.as_deref() else { return false };
        match self.current_command() {
            RunCommand::Cancel => {
                self.undo_stage(local.draft.run).is_none()
                    && !self.keeps_state_at_cancel(env, local)
                    && (is_state_known(local) || !env.may_undo(&local.spec.kind))
            }
            run_command => run_command == RunCommand::CancelWithoutUndo,
        }
    }

    /// Ends a cancelled run that has just become this node's, unless it may have undos. Returns whether it ended.
    pub(super) fn cancel_on_arrival(&mut self, env: &mut Env) -> bool {
        if self.cancels_without_undo(env, |_| false) {
            self.end(env, Phase::Cancelled, None, String::new());
            return true;
        }
        // Any node may take a cancelled run over, so park it if this node cannot run its undos.
        let cannot_run = |local: &Local| !self.may_run_here(env, &local.spec, None);
        if self.current_command().is_cancel() && self.active_local().is_some_and(cannot_run) {
            self.edit_local(|local| {
                _ = local.arrival.keep_as.get_or_insert(StoppedPhase::parked(false));
            });
        }
        false
    }

    /// Ends a cancelled run whose state is found, unless it has undos. In the mode `external`, only its loop can tell.
    pub(crate) fn cancel_before_start(&mut self, env: &mut Env) -> bool {
        let ends = self.cancels_without_undo(env, |local| local.draft.terms.mode != Mode::External);
        if ends {
            self.end(env, Phase::Cancelled, None, String::new());
        }
        ends
    }

    /// Ends a cancelled run whose loop has stopped, or starts a new loop that undoes its work.
    pub(crate) fn end_or_undo(&mut self, env: &mut Env) {
        if self.cancels_without_undo(env, has_state) || !self.current_command().is_cancel() {
            return self.end(env, Phase::Cancelled, None, String::new());
        }
        self.convert_cancel_to_undo(env);
        if env.drain.is_some() {
            return self.replicate_and_release(env);
        }
        self.raise_epoch(env);
        let Some(local) = self.local.as_deref() else { return };
        match (local.latest.as_deref().cloned(), local.latest_state.clone()) {
            (Some(header), Some(state)) => {
                self.start_loop(env, Origin::Checkpoint { header, state });
            }
            (Some(header), None) => self.fetch_checkpoint(env, header),
            (None, _) => self.start_loop(env, Origin::Initial),
        }
    }

    /// Replaces `Cancel` by `Undo` for a run with undos, so that a node which lacks the run's state does not end it.
    /// A run that has begun to undo by itself gets `Undo` too.
    pub(super) fn convert_cancel_to_undo(&mut self, env: &mut Env) {
        let own = self.active_local().map(|local| (local.draft.run, local.draft.parked_at_version));
        let Some((run, seen_version)) = own.or(self.command.as_deref().map(|it| (it.run, 0)))
        else {
            return;
        };
        let run_command = self.command_of(run).map_or(RunCommand::Run, |it| it.command);
        let is_due = match self.undo_stage(run) {
            Some(UndoStage::Pending) => run_command == RunCommand::Cancel,
            Some(UndoStage::Begun | UndoStage::Done) if own.is_some() => {
                self.edit_local(|local| local.loop_state.is_undoing = true);
                !run_command.fulfils(RunCommand::Undo)
            }
            _ => false,
        };
        if is_due && self.command.as_deref().is_none_or(|known| known.run <= run) {
            self.write_command_from(
                env,
                run,
                (RunCommand::Undo, ""),
                seen_version.saturating_add(1),
            );
        }
    }

    pub(crate) fn command_version(&self) -> u64 {
        let command = self.local.as_deref().and_then(|local| self.command_of(local.draft.run));
        command.map_or(0, |it| it.version)
    }

    /// Stops a cancelled run, unless it is undoing its work and was not resumed since. Returns true if the run is
    /// paused or parked here, and has to start again to run its undos.
    pub(super) fn obey_cancel(&mut self, env: &mut Env) -> bool {
        let Some(local) = self.local.as_deref() else { return false };
        let is_restarted = self.current_command() == RunCommand::RetryUndo
            && self.command_version() > local.loop_state.command_version;
        let stops = match local.activity {
            Activity::Stopping(StopReason::Cancel) => false,
            // Another node's copy of the task has won, and runs any undos.
            Activity::Stopping(StopReason::Lost | StopReason::Yield { .. }) => {
                self.cancels_without_undo(env, has_state)
            }
            Activity::Running if is_restarted => true,
            Activity::Running | Activity::Stopping(_) => {
                !local.loop_state.is_undoing
                    || self.current_command() == RunCommand::CancelWithoutUndo
            }
            Activity::Kept(_) if !self.cancels_without_undo(env, has_state) => return true,
            Activity::Kept(_) => true,
            Activity::Finding(_) | Activity::Fetching { .. } | Activity::Voting(_) => {
                self.cancels_without_undo(env, |_| false)
            }
            _ => false,
        };
        if stops {
            self.withdraw_offer(env);
            self.stop_for(env, StopReason::Cancel, env.config.timing.stop_grace);
        }
        false
    }

    /// The command to write for a caller's `run_command`. `None` if the run has that command already, so that a repeated
    /// cancel does not retry an undo.
    pub(super) fn command_to_write(
        &self,
        run: RunId,
        run_command: RunCommand,
    ) -> Option<RunCommand> {
        let known = self.command_of(run).map_or(RunCommand::Run, |it| it.command);
        match run_command {
            RunCommand::Run if known.is_undo() => Some(RunCommand::RetryUndo),
            RunCommand::Cancel if known.rank() > run_command.rank() => None,
            RunCommand::Cancel if self.undo_stage(run).is_some() || self.is_failed_with_undos() => {
                Some(RunCommand::Undo)
            }
            run_command => Some(run_command),
        }
    }

    /// Whether the name's run has failed with work that is not undone. Such an end neither expires nor leaves gossip,
    /// unless the store has it.
    pub(crate) fn is_failed_with_undos(&self) -> bool {
        self.claims.ended().or(self.end.as_deref().map(|end| &end.claim)).is_some_and(has_undos)
    }

    /// Like [`Task::find_command_target`], but a failed run with pending undos accepts a cancel as if it had not ended.
    pub(super) fn command_target(
        &self,
        env: &Env,
        run: Option<RunId>,
        run_command: RunCommand,
    ) -> CommandTarget {
        match (self.find_command_target(env, run, run_command), self.claims.addressee()) {
            (CommandTarget::Ended(run, _), Some(end))
                if run_command.is_cancel() && has_undos(end) && !self.is_in_store(env) =>
            {
                CommandTarget::Live(run, Some(end.session.clone()))
            }
            (target, _) => target,
        }
    }

    /// The run, if it has failed with pending undos and this node publishes that failure.
    pub(super) fn own_failure_with_undos(&self, env: &Env) -> Option<RunId> {
        let run = self.published_end_at().and(self.local.as_deref())?.draft.run;
        let stands = self.claims.owner().is_some_and(|end| end.run == run && has_undos(end));
        (stands && !self.is_in_store(env)).then_some(run)
    }

    fn failure_to_undo(&self, env: &Env) -> Option<RunId> {
        let is_up = matches!(env.status.state, NodeState::Up | NodeState::Cordoned);
        self.own_failure_with_undos(env).filter(|run| is_up && self.is_cancelled(*run))
    }

    /// Loads the last state of a failed run that was then cancelled, so that this node can run the undos.
    pub(crate) fn evaluate_cancelled_failure(&mut self, env: &mut Env) {
        if let Some(run) = self.failure_to_undo(env) {
            env.push(Action::LoadLastState { name: self.name.clone(), run });
            env.set_alarm_in(&self.name, env.config.timing.convergence());
        }
    }

    /// Runs the undos of a failed and then cancelled run, from its last state. False for any other run.
    pub(crate) fn start_undoing_failure(
        &mut self,
        env: &mut Env,
        header: &Header,
        state: &Bytes,
    ) -> bool {
        let Some(run) = self.failure_to_undo(env) else { return false };
        // The call number 0 marks a call that needs no answer.
        self.continue_failed_run(env, Caller::Here(0), run, Some((header.clone(), state.clone())));
        true
    }

    /// Whether the name's next run has to wait until this run has undone its work or ended. If this run has failed with
    /// pending undos, cancels it. The store does both itself.
    pub(crate) fn delays_next_run(&mut self, env: &mut Env) -> bool {
        let Some(last) = self.claims.addressee().filter(|_| !self.is_in_store(env)) else {
            return false;
        };
        let (run, run_command) =
            (last.run, self.command_of(last.run).map_or(RunCommand::Run, |it| it.command));
        if has_undos(last) {
            if !run_command.is_cancel() {
                self.on_local_command(env, 0, Some(run), RunCommand::Cancel);
            }
            return true;
        }
        let may_undo = || self.spec_of(run).is_some_and(|spec| env.may_undo(&spec.kind));
        !last.phase.is_terminal()
            && run_command.is_cancel()
            && (run_command != RunCommand::Cancel || may_undo())
    }
}

fn has_undos(end: &Claim) -> bool {
    end.phase == Phase::Failed && undo::is_pending(&end.note)
}

/// Whether the task's state is known. In the mode `external`, a loop can stop before it has loaded the state.
fn has_state(local: &Local) -> bool {
    local.latest.is_some() || local.draft.terms.mode != Mode::External
}
