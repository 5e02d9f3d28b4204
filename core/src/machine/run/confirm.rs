//! Answers the caller of a pause, resume or cancel once the run's owner and a second node have the command (Rule 23).

use std::collections::BTreeSet;

use super::command::CommandTarget;
use crate::claim::{DesiredState, Phase, RunCommand};
use crate::ids::SessionId;
use crate::interface::CallError;
use crate::machine::local::Caller;
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::Message;
use crate::placement;
use crate::time::Time;

/// The call number that marks the library's own commands, which need no answer.
const INTERNAL_CALL: u64 = 0;

/// The last command that was given on this node, while callers wait for its confirmation.
#[derive(Clone, Debug)]
pub(crate) struct UnconfirmedCommand {
    command: DesiredState,
    /// Each call with its deadline. The callers of an earlier command wait for the one that replaced it.
    callers: Vec<(u64, Time)>,
    /// The nodes that were sent the command since the last round of resending began.
    sent_to: BTreeSet<SessionId>,
    /// The nodes that have acknowledged the command.
    holders: BTreeSet<SessionId>,
    has_reached_owner: bool,
    /// This node's disk has the command.
    is_stored: bool,
    failed_rounds: u32,
    next_round_at: Time,
}

impl UnconfirmedCommand {
    fn new(env: &Env, command: DesiredState) -> Self {
        Self {
            command,
            callers: Vec::new(),
            sent_to: BTreeSet::new(),
            holders: BTreeSet::new(),
            has_reached_owner: false,
            is_stored: false,
            failed_rounds: 0,
            next_round_at: env.now.at + env.config.timing.gossip_interval,
        }
    }

    /// Sends the command to the owner and, until a second node has it, to one peer (to all after the first round).
    fn send(&mut self, env: &mut Env, owner: Option<&SessionId>) {
        let has_second = self.holders.iter().any(|it| Some(it) != owner && env.is_live_peer(it));
        let extra_peers = match (has_second, self.failed_rounds) {
            (true, _) => 0,
            (false, 0) => 1,
            (false, _) => usize::MAX,
        };
        let peers = placement::rendezvous(&self.command.name, env.members.live());
        let peers = peers.into_iter().filter(|it| Some(*it) != owner).take(extra_peers);
        let owner = owner.filter(|it| **it != env.config.me && !env.members.is_gone(it));
        let to = owner.into_iter().chain(peers).filter(|it| !self.holders.contains(it));
        let to: Vec<_> = to.filter(|it| self.sent_to.insert((*it).clone())).cloned().collect();
        env.send_all(&to, &Message::Command { desired: self.command.clone() });
    }

    fn survives_a_crash(&self, env: &Env, owner: &SessionId, needs_disk: bool) -> bool {
        if !self.holders.contains(owner) || env.members.is_gone(owner) {
            return false;
        }
        let mut peers = env.members.live().filter(|it| *it != owner).peekable();
        let is_remote = *owner != env.config.me;
        if peers.peek().is_none() {
            return is_remote || self.is_stored || !needs_disk;
        }
        // Count this node as the second copy only after a failed round, because a caller's process often exits next.
        peers.any(|it| self.holders.contains(it)) || (is_remote && self.failed_rounds > 0)
    }

    fn answer(self, env: &mut Env, result: &Result<(), CallError>) {
        for (call, _) in self.callers {
            env.reply_to(Caller::Here(call), result.clone().map(|()| self.command.run));
        }
    }
}

impl Env {
    fn is_live_peer(&self, session: &SessionId) -> bool {
        self.members.get(session).is_some_and(|peer| peer.is_live())
    }
}

impl Task {
    /// Sends a command that this node has just written, and lets its caller wait for the confirmation.
    pub(super) fn spread_command(&mut self, env: &mut Env, call: u64, desired: DesiredState) {
        let mut command = UnconfirmedCommand::new(env, desired);
        if call == INTERNAL_CALL {
            let owner = self.owner_for(env, &command.command);
            return command.send(env, owner.as_ref());
        }
        if !command.command.command.is_cancel() {
            self.announce_command(env, &command.command);
        }
        match self.take_unconfirmed() {
            Some(last) if last.command.run.uuid == command.command.run.uuid => {
                command.callers = last.callers;
            }
            Some(last) => last.answer(env, &Err(CallError::Superseded)),
            None => {}
        }
        // The deadline allows for a takeover from an owner that has just fallen silent.
        command.callers.push((call, env.now.at + env.config.timing.silence_floor * 5 / 2));
        self.advance_confirmation(env, command);
    }

    /// Sends the command to all nodes but the owner, without asking for an answer. The caller's next command may select
    /// tasks by a filter on any node, and gossip would come too late for that.
    fn announce_command(&self, env: &mut Env, desired: &DesiredState) {
        let owner = self.owner_for(env, desired);
        let others = env.members.live().filter(|it| Some(*it) != owner.as_ref());
        let others: Vec<_> = others.cloned().collect();
        env.send_all(&others, &Message::CommandReply { desired: desired.clone() });
    }

    /// Handles a peer's report of the newest command that it knows, which may acknowledge this node's command.
    pub(crate) fn on_command_report(
        &mut self,
        env: &mut Env,
        from: &SessionId,
        known: DesiredState,
    ) {
        self.merge_command(env, known.clone());
        let Some(mut command) = self.take_unconfirmed() else { return };
        let own = &command.command;
        let is_same = known.command.fulfils(own.command);
        // A report of a different command is an acknowledgement only once the owner has accepted this node's command.
        if known.run.uuid == own.run.uuid
            && (known.version >= own.version
                || known.command.rank() > own.command.rank()
                || known.command == RunCommand::Cancel)
            && (is_same || command.has_reached_owner)
        {
            if is_same && self.owner_for(env, own).as_ref() == Some(from) {
                // The owner has rewritten the command with a higher version, so the other nodes need it again.
                if known != *own {
                    command.sent_to.clear();
                }
                (command.command, command.has_reached_owner) = (known, true);
            }
            command.holders.insert(from.clone());
        }
        self.advance_confirmation(env, command);
    }

    pub(crate) fn on_command_stored(&mut self, env: &mut Env) {
        if let Some(command) = self.take_unconfirmed() {
            self.advance_confirmation(env, UnconfirmedCommand { is_stored: true, ..command });
        }
    }

    fn owner_for(&self, env: &Env, desired: &DesiredState) -> Option<SessionId> {
        match self.command_target(env, Some(desired.run), desired.command) {
            CommandTarget::Live(_, owner) => owner,
            _ => None,
        }
    }

    fn take_unconfirmed(&mut self) -> Option<UnconfirmedCommand> {
        self.calls.as_mut()?.command.take()
    }

    /// Answers the callers whose result is known or whose deadline has passed, and keeps the others waiting.
    fn advance_confirmation(&mut self, env: &mut Env, mut command: UnconfirmedCommand) {
        env.scheduler.unconfirmed_commands.remove(&self.name);
        if let Some(result) = self.confirm_or_resend(env, &mut command) {
            return command.answer(env, &result);
        }
        let now = env.now.at;
        for (call, _) in command.callers.extract_if(.., |(_, until)| now >= *until) {
            env.reply_to(Caller::Here(call), Err(CallError::Unconfirmed));
        }
        if !command.callers.is_empty() {
            self.calls.get_or_insert_default().command = Some(command);
            env.scheduler.unconfirmed_commands.insert(self.name.clone());
        }
    }

    /// Returns the command's result, or else sends the command to the nodes that still need it.
    fn confirm_or_resend(
        &mut self,
        env: &mut Env,
        command: &mut UnconfirmedCommand,
    ) -> Option<Result<(), CallError>> {
        let run_command = command.command.command;
        let refusal = match self.command_target(env, Some(command.command.run), run_command) {
            CommandTarget::Live(run, _) if !run_command.is_cancel() && self.is_cancelled(run) => {
                CallError::Cancelled
            }
            CommandTarget::Live(run, owner) => {
                let is_here = owner.as_ref() == Some(&env.config.me);
                let is_round_over = env.now.at >= command.next_round_at;
                let is_overruled =
                    self.command_of(run).is_none_or(|known| !known.command.fulfils(run_command));
                if is_overruled && !command.has_reached_owner && (is_here || is_round_over) {
                    // In the first round, the overruling command is an earlier one that this node had missed. Later it
                    // may be a newer one, which must not be overwritten.
                    if command.failed_rounds > 0 && !is_here {
                        return Some(Err(CallError::Unconfirmed));
                    }
                    (command.command, command.is_stored) =
                        (self.write_command(env, run, run_command), false);
                    command.holders.clear();
                    command.sent_to.clear();
                }
                if is_here {
                    command.holders.insert(env.config.me.clone());
                    command.has_reached_owner = true;
                }
                if is_round_over {
                    command.failed_rounds += 1;
                    let interval = env.config.timing.gossip_interval;
                    command.next_round_at = env.now.at + interval * command.failed_rounds.min(4);
                    command.sent_to.clear();
                }
                let needs_disk = env.config.durable && self.active_local().is_some();
                let mode = self.claims.owner().map_or(env.config.mode, |claim| claim.terms.mode);
                if !env.lacks_majority(mode)
                    && owner
                        .as_ref()
                        .is_some_and(|it| command.survives_a_crash(env, it, needs_disk))
                {
                    return Some(Ok(()));
                }
                command.send(env, owner.as_ref());
                return None;
            }
            // A cancel of a failed run succeeds, because it keeps the run from being retried.
            CommandTarget::Ended(_, Phase::Cancelled | Phase::Failed)
                if run_command.is_cancel() =>
            {
                return Some(Ok(()));
            }
            CommandTarget::Ended(_, Phase::Cancelled) => CallError::Cancelled,
            CommandTarget::Ended(..) => CallError::Ended,
            CommandTarget::Superseded => CallError::Superseded,
            CommandTarget::Unknown => CallError::UnknownName,
        };
        // The run is over. A command that reached its owner before then has succeeded, and needs no second copy.
        Some(if command.has_reached_owner { Ok(()) } else { Err(refusal) })
    }
}

impl Machine {
    pub(crate) fn tick_unconfirmed_commands(&mut self) {
        for name in std::mem::take(&mut self.env.scheduler.unconfirmed_commands) {
            self.update(&name, |task, env| {
                if let Some(command) = task.take_unconfirmed() {
                    task.advance_confirmation(env, command);
                }
            });
        }
    }
}
