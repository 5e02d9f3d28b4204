//! Commands from the store. Gossip carries a copy, with the version from the run's row (Rule 23).

use std::time::Duration;

use uuid::Uuid;

use crate::claim::{DesiredState, RunCommand};
use crate::ids::{Name, RunId};
use crate::machine::task::Task;
use crate::machine::{Env, Machine};
use crate::message::Message;
use crate::pauses::RunPauses;

impl Task {
    /// Copies a row's command into gossip. A run without an owner is skipped, because its next owner reads the row.
    pub(crate) fn on_store_command(
        &mut self,
        env: &mut Env,
        uuid: Uuid,
        run_command: RunCommand,
        version: u64,
    ) {
        let holder =
            self.claims.addressee().filter(|it| it.run.uuid == uuid && !it.phase.is_terminal());
        let own = self.active_local().map(|local| local.draft.run).filter(|run| run.uuid == uuid);
        let Some(run) = own.or(holder.map(|it| it.run)) else { return };
        // A row repeats its cancel with a higher, odd version if an operator resumes the undo.
        let is_undoing = self.command_of(run).is_some_and(|it| it.command.is_undo());
        let run_command = match run_command {
            RunCommand::Cancel if is_undoing && version % 2 == 1 => RunCommand::RetryUndo,
            RunCommand::Cancel if is_undoing => RunCommand::Undo,
            run_command => run_command,
        };
        let rank = |run_command: RunCommand, version| (run_command.rank(), version);
        if self
            .command_of(run)
            .is_some_and(|it| rank(it.command, it.version) >= rank(run_command, version))
        {
            return;
        }
        let writer = env.config.me.clone();
        // The run's row tracks the time spent paused.
        let pauses = RunPauses::default();
        let command = DesiredState {
            name: self.name.clone(),
            run,
            version,
            writer,
            command: run_command,
            log: Default::default(),
            pauses,
            failure: None,
        };
        let owner = holder.map(|it| it.session.clone());
        self.publish_command(env, command.clone());
        if let Some(owner) = owner.filter(|it| *it != env.config.me && !env.members.is_gone(it)) {
            // Do not send `Message::Command`: the owner would take it as new, and let it overrule a later command.
            env.send(&owner, Message::CommandReply { desired: command.clone() });
        }
        self.merge_command(env, command);
    }
}

impl Machine {
    /// For how long commands have kept a run paused, as far as gossip knows.
    pub fn paused_for(&self, name: &Name, run: RunId) -> Duration {
        Duration::from_millis(
            self.tasks.get(name).map_or(0, |task| task.pauses_of(run).ended_total_ms),
        )
    }

    /// The last command that this node knows for a run, with its version.
    pub fn command_of(&self, name: &Name, run: Uuid) -> Option<(RunCommand, u64)> {
        let command = self.tasks.get(name)?.command.as_deref()?;
        (command.run.uuid == run).then_some((command.command, command.version))
    }
}
