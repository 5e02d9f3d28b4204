//! Pause, resume and cancel. Each run has one versioned command, which its owner obeys (Rule 23).

use crate::claim::{DesiredState, Phase, RunCommand};
use crate::ids::{RunId, SessionId};
use crate::interface::{Action, CallError};
use crate::machine::Env;
use crate::machine::activity::{Activity, StopReason};
use crate::machine::local::{Caller, Local, ResumeMode};
use crate::machine::task::Task;
use crate::message::Message;
use crate::pauses::RunPauses;
use crate::record::NodeState;

/// How many answered commands an owner remembers, to recognize one that is sent again.
const MAX_ANSWERED_COMMANDS: usize = 8;

/// The run that a command is for, as far as this node knows.
pub(super) enum CommandTarget {
    /// The run has not ended. Its owner is `None` until gossip has brought the claim.
    Live(RunId, Option<SessionId>),
    Ended(RunId, Phase),
    Superseded,
    Unknown,
}

impl Task {
    /// Handles a command that is given on this node. `confirm.rs` answers its caller.
    pub(crate) fn on_local_command(
        &mut self,
        env: &mut Env,
        call: u64,
        run: Option<RunId>,
        run_command: RunCommand,
    ) {
        if self.delays_commands(env) {
            return env.reply_to(Caller::Here(call), Err(env.awaits_nodes_error()));
        }
        let result = match self.command_target(env, run, run_command) {
            CommandTarget::Live(run, _) => {
                let command = match self.command_to_write(run, run_command) {
                    Some(run_command) if !run_command.is_cancel() && self.is_cancelled(run) => None,
                    Some(run_command) => Some(self.write_command(env, run, run_command)),
                    None => self.command_of(run).cloned(),
                };
                match command {
                    Some(command) => return self.spread_command(env, call, command),
                    None => Err(CallError::Cancelled),
                }
            }
            CommandTarget::Ended(run, Phase::Cancelled) if run_command.is_cancel() => Ok(run),
            CommandTarget::Ended(_, Phase::Cancelled) => Err(CallError::Cancelled),
            CommandTarget::Ended(..) => Err(CallError::Ended),
            CommandTarget::Superseded => Err(CallError::Superseded),
            CommandTarget::Unknown => Err(CallError::UnknownName),
        };
        env.reply_to(Caller::Here(call), result);
    }

    /// Finds the run and the owner that a command is for. `run` is set if the caller means a particular run.
    pub(super) fn find_command_target(
        &self,
        env: &Env,
        run: Option<RunId>,
        run_command: RunCommand,
    ) -> CommandTarget {
        let retired = self.last_tombstone(env).map(|it| it.claim());
        let holder =
            retired.as_ref().filter(|it| it.phase.is_terminal()).or(self.claims.addressee());
        match (holder, run) {
            (Some(holder), Some(run)) if run.is_replaced_by(holder.run) => {
                CommandTarget::Superseded
            }
            // Gossip has not brought the claim of the caller's run yet.
            (Some(holder), Some(run))
                if run > holder.run
                    && (run.uuid != holder.run.uuid || !holder.phase.holds_name()) =>
            {
                CommandTarget::Live(run, None)
            }
            (Some(holder), _) => match &holder.phase {
                phase if phase.is_terminal() => CommandTarget::Ended(holder.run, phase.clone()),
                Phase::Transferred { to, .. } => CommandTarget::Live(holder.run, Some(to.clone())),
                _ => CommandTarget::Live(holder.run, Some(holder.session.clone())),
            },
            // No claim is known, but the run may be on a disk. The node that resumes it asks this node first.
            (None, _) => self.found_run().map_or(CommandTarget::Unknown, |run| {
                // This node acts as the owner only if it is alone, or for a cancel: pauses and resumes need ordering.
                let is_alone =
                    env.status.state != NodeState::Joining && env.members.live().next().is_none();
                CommandTarget::Live(
                    run,
                    (is_alone || run_command.is_cancel()).then(|| env.config.me.clone()),
                )
            }),
        }
    }

    pub(crate) fn is_cancelled(&self, run: RunId) -> bool {
        self.command_of(run).is_some_and(|command| command.command.is_cancel())
    }

    /// Writes a command with a version above the newest that this node knows.
    pub(crate) fn write_command(
        &mut self,
        env: &mut Env,
        run: RunId,
        run_command: RunCommand,
    ) -> DesiredState {
        let name = match run_command {
            RunCommand::Run | RunCommand::RetryUndo => "resume",
            RunCommand::Pause => "pause",
            RunCommand::Cancel | RunCommand::Undo => "cancel",
            RunCommand::CancelWithoutUndo => "cancel without undo",
        };
        self.write_command_from(env, run, (run_command, name), 1)
    }

    /// Writes a command with a version of at least `lowest`. `logged` is its name in the run's command log, or empty.
    pub(crate) fn write_command_from(
        &mut self,
        env: &mut Env,
        run: RunId,
        (run_command, logged): (RunCommand, &str),
        lowest: u64,
    ) -> DesiredState {
        let failure = self.final_failure(run);
        let next = self.command_of(run).map_or(0, |known| known.version).saturating_add(1);
        let version = next.max(lowest);
        let (name, writer) = (self.name.clone(), env.config.me.clone());
        let pauses = self.pauses_of(run).after_command(run_command, env.now.wall_ms);
        let mut log = self.commands(env, run);
        if !logged.is_empty() {
            log.push(logged, env.now.wall_ms);
        }
        let command =
            DesiredState { name, run, version, writer, command: run_command, log, pauses, failure };
        self.publish_command(env, command.clone());
        self.merge_command(env, command.clone());
        command
    }

    /// Handles a command from a peer, and replies with the newest command that this node knows.
    pub(crate) fn on_peer_command(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        mut command: DesiredState,
    ) {
        if let Some(local) = self.local.as_deref().filter(|t| t.draft.run.uuid == command.run.uuid)
        {
            command.run = local.draft.run;
        }
        let (run, version, run_command) = (command.run, command.version, command.command);
        let is_repeated = self.rare.answered_commands.contains(&command);
        self.merge_command(env, command.clone());
        // If the command loses to one that its sender had not seen, it was in fact issued later, so the owner writes it
        // again with a higher version. Only the owner can tell, because it answers all commands: on other nodes the
        // message may just be late. The target of a handover is not the owner until the transfer.
        let local =
            self.local.as_deref().filter(|it| !matches!(it.activity, Activity::Incoming { .. }));
        let is_owner =
            local.is_some_and(|local| local.draft.run == run && local.phase().holds_name());
        // A sender repeats a command if the answer is slow. The repeat must not overrule a later command.
        let is_new = is_owner && !is_repeated;
        if is_new {
            let earlier =
                self.rare.answered_commands.iter().take(MAX_ANSWERED_COMMANDS - 1).cloned();
            self.rare.answered_commands = [command].into_iter().chain(earlier).collect();
        }
        let wins = |known: &&DesiredState| {
            known.run == run && known.version >= version && known.writer != *from
        };
        if let Some(known) = self.command.as_deref().filter(wins).filter(|_| is_new)
            && known.command.rank() <= run_command.rank()
            && !known.command.fulfils(run_command)
            && (run_command == RunCommand::RetryUndo || !known.command.is_cancel())
        {
            self.write_command(env, run, run_command);
        }
        // Send this node's released claim, because the sender may still believe that this node is the owner.
        env.send_claims(from, self.claims.get(&env.config.me).filter(|it| !it.phase.holds_name()));
        if let Some(command) = self.command.as_deref().cloned() {
            env.send(from, Message::CommandReply { desired: command });
        }
    }

    /// Sends a run's pause or cancel to its next owner, which might otherwise run further steps before gossip arrives.
    pub(crate) fn send_command_to_next_owner(&self, env: &mut Env, to: &SessionId, run: RunId) {
        if let Some(command) =
            self.command_of(run).filter(|it| it.command != RunCommand::Run).cloned()
        {
            env.send(to, Message::CommandReply { desired: command });
        }
    }

    pub(crate) fn command_of(&self, run: RunId) -> Option<&DesiredState> {
        self.command.as_deref().filter(|command| command.run == run)
    }

    pub(super) fn pauses_of(&self, run: RunId) -> RunPauses {
        self.command_of(run).map(|command| command.pauses).unwrap_or_default()
    }

    pub(crate) fn merge_command(&mut self, env: &mut Env, command: DesiredState) {
        let name = command.name.clone();
        let newer = match self.command.as_deref() {
            Some(known) => command.replaces(known),
            None => self.counts_as_name() || env.has_name_capacity(env.known.record_count),
        };
        if newer {
            // The name's first node in rendezvous order publishes the command too, in case the caller's node exits.
            // So does a node that published an earlier one, which would otherwise stay in gossip after that node exits.
            if self.rare.publishes_command || env.is_home_of(&name) {
                self.publish_command(env, command.clone());
            }
            self.command = Some(Box::new(command));
            self.store_run_record(env);
            env.scheduler.dirty.insert(name);
        }
    }

    /// Publishes the command from the owner, which may outlive the caller's node and the name's home node.
    pub(crate) fn republish_command(&mut self, env: &mut Env) {
        if let Some(command) = self.command.as_deref().cloned() {
            self.publish_command(env, command);
        }
    }

    pub(crate) fn publish_command(&mut self, env: &mut Env, command: DesiredState) {
        self.rare.publishes_command = true;
        env.push(Action::PublishDesired(command));
    }

    /// Writes the run's spec, command and crash record to the disk, for a restart of all nodes (Rule 14).
    pub(crate) fn store_run_record(&mut self, env: &mut Env) {
        if !env.config.durable {
            return;
        }
        let command = self.command.as_deref().cloned();
        let mine = self.active_local();
        let run = match (mine, &command) {
            (Some(local), _) => local.draft.run,
            (None, Some(command)) => command.run,
            (None, None) => return,
        };
        if mine.is_none() && !self.branches.contains_key(&run) {
            return;
        }
        let Some(spec) = self.spec_of(run).cloned() else { return };
        let deaths = mine.map(|local| env.deaths_to_store(local)).unwrap_or_default();
        // The clean-up of checkpoints only visits runs in `branches`, so add an empty entry for the stored run.
        self.branches.entry(run).or_default();
        let command = command.filter(|command| command.run == run);
        env.push(Action::StoreRun { spec, desired: command, deaths });
    }

    pub(crate) fn evaluate_command(&mut self, env: &mut Env) {
        self.convert_cancel_to_undo(env);
        let Some(command) = self.command.as_deref() else { return };
        let Some(local) = &self.local else { return };
        if command.run != local.draft.run || self.command_undeclared(env) {
            return;
        }
        let run_command = match self.current_command() {
            run_command if !run_command.is_cancel() => run_command,
            _ if self.obey_cancel(env) => RunCommand::Run,
            _ => return,
        };
        let Some(local) = &self.local else { return };
        let grace = env.config.timing.stop_grace;
        let kept = matches!(local.activity, Activity::Kept(_));
        match run_command {
            // A task that is still recovering pauses later, because its state may be the last copy and needs replicas.
            RunCommand::Pause if matches!(local.activity, Activity::Running) => {
                self.withdraw_offer(env);
                self.stop_for(env, StopReason::Pause, grace);
            }
            RunCommand::Run if kept && self.should_resume(env) => {
                let lost = local.parking.as_ref().is_some_and(|parking| parking.is_state_lost);
                let was_quarantined = local.needs_isolated_retry();
                if was_quarantined && !self.may_take(env, &local.spec, self.state_version(local)) {
                    let why = self.why_parked(env, local);
                    self.edit_local(Local::lift_quarantine);
                    return self.park(env, false, &why);
                }
                self.unpark(env);
                if let Some(local) = &mut self.local {
                    match was_quarantined {
                        true => local.draft.lift_quarantine(),
                        false => local.draft.clear_strikes(None),
                    }
                    // After a quarantine, one more crash quarantines the task again.
                    local.set_isolated_retry(was_quarantined);
                    local.arrival.resumed =
                        Some(if lost { ResumeMode::WithoutState } else { ResumeMode::FromState });
                }
            }
            _ => {}
        }
    }

    /// Whether the run's current command, which asks it to run, ends its pause, parking or quarantine.
    fn should_resume(&self, env: &Env) -> bool {
        let Some(local) = &self.local else { return false };
        let has_newer_command = || {
            self.command
                .as_deref()
                .is_some_and(|command| command.version > local.draft.parked_at_version)
        };
        let waits = match *local.phase() {
            Phase::Paused => true,
            // A cancel does not accept the loss of the state, which holds the undos.
            Phase::Parked { .. }
                if local.draft.state_lost && self.current_command() == RunCommand::Undo =>
            {
                false
            }
            // Only a command given after the task was parked ends a quarantine, or accepts the loss of its state.
            Phase::Quarantined | Phase::Parked { until_resumed: true } => has_newer_command(),
            // `resume` lets a build that could not read the state try again, or drop the fields that it does not know.
            // It also lets a task that is suspected of crashing its process skip its isolated retry.
            Phase::Parked { until_resumed: false } => {
                let unread = local.draft.unreadable_by.is_some();
                (unread && self.is_resumed_since(&local.spec, local.draft.parked_at_version))
                    || (self.is_suspect(env) && has_newer_command())
            }
            _ => false,
        };
        waits && local.handover.is_none()
    }

    /// Records the present command's version in the claim, so that any later owner can recognize a newer `resume`.
    pub(crate) fn record_command_version(&mut self) {
        let known = self.command.as_deref();
        if let Some(local) = &mut self.local {
            let known = known.filter(|command| command.run == local.draft.run);
            local.draft.parked_at_version = known.map_or(0, |command| command.version);
        }
    }
}
