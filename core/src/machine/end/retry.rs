//! Retries a failed run from its last state (Rule 12).

use bytes::Bytes;

use crate::branch::Header;
use crate::claim::{Phase, RunCommand};
use crate::ids::RunId;
use crate::interface::{CallError, Cause};
use crate::machine::Env;
use crate::machine::local::{Caller, Purpose};
use crate::machine::task::Task;
use crate::record::NodeState;

impl Task {
    /// Claims the run at an epoch above its failure, which revokes the failure (Rule 9). The run continues here from
    /// `last`, or is offered to a peer. If `run_command` is a cancel, the run only ends again.
    pub(crate) fn on_retry(
        &mut self,
        env: &mut Env,
        call: u64,
        run: RunId,
        last: Option<(Header, Bytes)>,
        run_command: RunCommand,
    ) {
        let caller = Caller::Here(call);
        if !matches!(env.status.state, NodeState::Up | NodeState::Cordoned) {
            return env.reply_to(caller, Err(CallError::NotReady));
        }
        if self.delays_commands(env) {
            return env.reply_to(caller, Err(env.awaits_nodes_error()));
        }
        self.restore_end_of_run(env, run);
        let refused = match self.claims.owner() {
            None => CallError::UnknownName,
            Some(owner) if run.is_replaced_by(owner.run) => CallError::Superseded,
            Some(owner) => match owner.phase {
                Phase::Failed if run_command.is_cancel() => {
                    let run = owner.run;
                    self.write_command(env, run, run_command);
                    // Send the cancel before the claim, or a node that takes the run over would see a retry.
                    for peer in Vec::from_iter(env.members.live().cloned()) {
                        self.send_command_to_next_owner(env, &peer, run);
                    }
                    return self.continue_failed_run(env, caller, run, last);
                }
                // The run was cancelled during the step that failed.
                Phase::Failed if self.is_cancelled(owner.run) => CallError::Cancelled,
                Phase::Failed => return self.continue_failed_run(env, caller, owner.run, last),
                Phase::Finished => CallError::Ended,
                Phase::Cancelled => CallError::Cancelled,
                // Another caller has already retried the run.
                _ => return env.reply_to(caller, Ok(run)),
            },
        };
        env.reply_to(caller, Err(refused));
    }

    pub(crate) fn continue_failed_run(
        &mut self,
        env: &mut Env,
        caller: Caller,
        run: RunId,
        last: Option<(Header, Bytes)>,
    ) {
        let Some(spec) = self.spec_of(run).cloned() else {
            return env.reply_to(caller, Err(CallError::UnknownName));
        };
        // The state comes from a peer, so refuse it unless it matches its header (invariant H4).
        let is_valid = |(header, state): &(Header, Bytes)| {
            header.name == self.name && header.run == run && header.matches_state(state)
        };
        // A run that had a state must not restart without it.
        let had_state = self.claims.highest_of(run).is_some_and(|failed| failed.checkpointed);
        if !last.as_ref().map_or(!had_state, is_valid) {
            return env.reply_to(caller, Err(CallError::UnknownName));
        }
        let version = last.as_ref().map(|(header, _)| header.state_version);
        let purpose = match self.may_take(env, &spec, version) {
            true => Purpose::Run,
            false => Purpose::Custody,
        };
        // Write a `Run` command to override any pause, which must be from before the failure. A retired run always
        // needs one: its commands are forgotten, but a departed node's gossip can bring a pause back.
        let was_retired = env.tombstone(&self.name).is_some_and(|it| it.run == run && !it.in_store);
        // A flow's record lists each retry, so a flow needs the command too.
        let is_logged = last.as_ref().is_some_and(|(header, _)| header.trail.is_some())
            && !self.is_in_store(env)
            && !self.is_cancelled(run);
        if (was_retired && !self.is_cancelled(run)) || is_logged {
            let lowest = if was_retired { env.now.unix_secs() } else { 1 };
            self.write_command_from(env, run, (RunCommand::Run, "retry"), lowest);
        } else if self.command_of(run).is_some_and(|desired| desired.command == RunCommand::Pause) {
            self.write_command(env, run, RunCommand::Run);
        }
        let failed = self.claims.ended().map(|failed| failed.epoch);
        self.claim(env, spec.clone(), Cause::Unparked, purpose);
        if let Some(local) = &mut self.local {
            (local.draft.strikes, local.draft.retried_epoch, local.draft.failed_attempts) =
                (0, failed, None);
            local.callers.push(caller);
        }
        if was_retired || is_logged {
            // The retry's command must not count as an operator's consent to continue without a state.
            self.record_command_version();
        }
        self.publish(env);
        // Drop the failure first, because the checkpoint store accepts no checkpoint of an ended run.
        self.revoke_failure(env);
        if let Some((header, state)) = last {
            self.keep_checkpoint(env, &spec, header.clone(), state.clone(), None);
            // Peers drop the state with the failure, so this is the only copy until a replica has it again.
            let targets = self.replica_targets(env);
            if let Some(local) = self.local.as_deref_mut().filter(|_| !targets.is_empty()) {
                local.latest = Some(header.clone().into());
                self.replicate_now(env, targets, &header, &state);
            }
        }
    }
}
