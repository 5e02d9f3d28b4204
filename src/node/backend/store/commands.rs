//! Pause, resume and cancel with a store: one versioned write to the task's row (Rule 23).
//!
//! The call returns when that write is durable. The task's assignee learns of it from the store, and gossip only makes
//! that faster. During an outage, gossip alone takes the command to a running task.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::StoreBackend;
use crate::inspect::bulk::Pass;
use crate::node::backend::bulk::AT_ONCE;
use crate::node::backend::nodes::commands::command_in_gossip;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{HandleError, NodeClosed, RunError};
use crate::registry::{Entry, TaskState};
use crate::rules::claim::RunCommand;
use crate::rules::ids::Name;
use crate::store::client::{LOCKED_BACKOFF, retention};
use crate::store::{Action, Answer, Applied, Command, End, Filter, Summary};

/// The last pass of a command by filter waits this long for rows that it cannot change yet.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

impl StoreBackend {
    /// Writes a command to the row, or sends it through gossip if the store is unavailable.
    pub(super) async fn versioned_command(
        &self,
        task: &TaskRef,
        run_command: RunCommand,
    ) -> Result<(), HandleError> {
        // A run may have a row although its claim does not say so yet, and gossip would lose against that row.
        let may_lack_row = || !task.node.kinds.are_all_external(task.node.mode);
        if task.active().is_some_and(|entry| !entry.in_store && may_lack_row())
            || self.resumes_undo(task, run_command).await?
        {
            return command_in_gossip(task, run_command).await;
        }
        let described = tokio::select! {
            biased;
            () = self.outage(task) => return self.command_in_outage(task, run_command, None).await,
            described = self.0.client.describe(&task.name) => described,
        };
        let summary = match described {
            // A row for a new run is written just after the run has started.
            Ok(Some(row)) if task.active().is_none_or(|it| it.run.uuid <= row.run) => row,
            Ok(_) => return command_in_gossip(task, run_command).await,
            Err(_) if task.active().is_some() => {
                return self.command_in_outage(task, run_command, None).await;
            }
            Err(error) => return Err(HandleError::Refused(error.to_string())),
        };
        if run_command.is_cancel()
            && let Some(result) = self.cancel_follow_up(task, &summary).await
        {
            return result;
        }
        let Summary { name, run, kind, version, .. } = super::of_task(task, summary)?;
        self.0.client.until_clock_is_known().await.map_err(|_| HandleError::TimedOut)?;
        let version = self.version_for(task, run, run_command, version).await?;
        let was_active = task.active().is_some();
        let action = action(run_command, task.node.retention_of(&kind));
        let command = Command { version: Some(version), ..Command::new(name.clone(), run, action) };
        let end = tokio::select! {
            biased;
            end = self.apply(command) => end?,
            () = self.outage(task) => {
                // The write may have arrived, so no refusal is certain.
                let result = self.command_in_outage(task, run_command, Some(version)).await;
                return result.map_err(|_| HandleError::TimedOut);
            }
        };
        match &end {
            Some(End::Cancelled) if !run_command.is_cancel() => return Err(HandleError::Cancelled),
            Some(End::Cancelled) | None => {}
            Some(_) => return Err(HandleError::Ended),
        }
        if was_active {
            // The row of a run with undos would not have ended.
            let run_command =
                if end.is_some() { RunCommand::CancelWithoutUndo } else { run_command };
            // The command stands, even if this node has closed since.
            let _ =
                task.node.read(move |it| it.spread_command(name, run, run_command, version)).await;
        }
        Ok(())
    }

    /// Whether this is a resume of a run that undoes its work on a node. Only that node needs it.
    async fn resumes_undo(&self, task: &TaskRef, command: RunCommand) -> Result<bool, NodeClosed> {
        Ok(command == RunCommand::Run && is_undoing(task).await?)
    }

    /// Returns a version above that of the row and that in gossip.
    async fn version_for(
        &self,
        task: &TaskRef,
        run: Uuid,
        command: RunCommand,
        of_row: u64,
    ) -> Result<u64, HandleError> {
        let name = task.name.clone();
        let of_gossip = match task.node.read(move |it| it.machine().command_of(&name, run)).await? {
            // The row may lack a cancel that was given during an outage.
            Some((known, _))
                if known.is_cancel() && !command.is_cancel() && task.active().is_some() =>
            {
                return Err(HandleError::Cancelled);
            }
            known => known.map_or(0, |(_, version)| version),
        };
        Ok(self.0.client.next_version(of_row.max(of_gossip), command))
    }

    /// Completes when the store is unavailable while a node has the task.
    async fn outage(&self, task: &TaskRef) {
        let mut health_rx = self.0.client.watch_health();
        while self.0.client.trouble().is_none() || task.active().is_none() {
            crate::task::changed(&mut health_rx).await;
        }
    }

    /// Returns once the owner and a replica have the command. The row gets it when the store is back.
    async fn command_in_outage(
        &self,
        task: &TaskRef,
        run_command: RunCommand,
        version: Option<u64>,
    ) -> Result<(), HandleError> {
        task.check_kind().await?;
        let Some(entry) = task.active() else { return Err(HandleError::TimedOut) };
        let (name, run) = (task.name.clone(), entry.run.uuid);
        let version = match version {
            Some(version) => version,
            None => {
                self.0.client.outwait_earlier_versions().await;
                self.version_for(task, run, run_command, 0).await?
            }
        };
        let action = action_of_active(task, run_command).await?;
        let command = Command { version: Some(version), ..Command::new(name.clone(), run, action) };
        self.0.client.send(command, drop);
        task.node.read(move |it| it.spread_command(name, run, run_command, version)).await?;
        match command_in_gossip(task, run_command).await {
            // The task has fallen asleep or failed meanwhile, and its row may still get the command.
            Err(HandleError::Unknown | HandleError::Ended) => Err(HandleError::TimedOut),
            result => result,
        }
    }

    /// Drops the follow-up that a handle stands for. `None` if the handle is for the row's own run.
    async fn cancel_follow_up(
        &self,
        task: &TaskRef,
        row: &Summary,
    ) -> Option<Result<(), HandleError>> {
        let follow_up = task.stored.filter(|run| *run > row.run)?;
        let action = action(RunCommand::Cancel, task.node.retention_of(&row.kind));
        Some(self.apply(Command::new(row.name.clone(), follow_up, action)).await.map(drop))
    }

    /// Gives a versioned command to one batch of rows. The last pass tries locked rows again, because the nodes
    /// themselves lock a row for a moment whenever its task wakes or saves its state. It also waits for the assignee of
    /// a run that was paused without a version to write one.
    pub(super) async fn command_rows(
        &self,
        filter: &Filter,
        action: &Action,
        pass: Pass,
    ) -> Result<Applied, RunError> {
        if pass == Pass::Backlog && filter.after.is_none() {
            self.update_rows(&filter.prefix, action).await?;
        }
        let (until, mut backoff) = (Instant::now() + LOCK_TIMEOUT, LOCKED_BACKOFF);
        let mut changed = 0;
        loop {
            let mut applied = self.0.client.command_all(filter, action).await?;
            changed += applied.changed;
            let registry = self.0.node.registry();
            applied.still_paused.retain(|name| !registry.get(name).is_some_and(|it| is_held(&it)));
            let rows =
                try_join_all(applied.still_paused.iter().map(|name| self.0.client.describe(name)))
                    .await?;
            let paused = rows.into_iter().flatten().filter(|row| row.parked().is_none());
            applied.still_paused = paused.map(|row| row.name).collect();
            let is_done = applied.locked == 0 && applied.still_paused.is_empty();
            if is_done || pass != Pass::BacklogAgain || Instant::now() >= until {
                return Ok(Applied { changed, ..applied });
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Writes the opposite commands that gossip has to their rows. A row lacks a command from an
    /// outage for a while, and the store would take its task for one that needs no change.
    async fn update_rows(&self, prefix: &str, next: &Action) -> Result<(), RunError> {
        let (run_command, action) = match next {
            Action::Pause => (RunCommand::Run, Action::Resume),
            Action::Resume => (RunCommand::Pause, Action::Pause),
            _ => return Ok(()),
        };
        let mut runs = Vec::new();
        self.0.node.registry().scan(|it| {
            // An old resume must not end a quarantine.
            if it.in_store && it.is_active() && !is_held(it) && it.name.as_str().starts_with(prefix)
            {
                runs.push((it.name.clone(), it.run.uuid));
            }
        });
        let commands = self.0.node.read(move |control| {
            let command = |(name, run): (Name, Uuid)| {
                let known =
                    control.machine().command_of(&name, run).filter(|it| it.0 == run_command)?;
                Some(Command { version: Some(known.1), ..Command::new(name, run, action.clone()) })
            };
            Vec::from_iter(runs.into_iter().filter_map(command))
        });
        for batch in commands.await?.chunks(AT_ONCE) {
            try_join_all(batch.iter().map(|command| self.0.ask(command.clone()))).await?;
        }
        Ok(())
    }

    /// Applies a command. Returns the run's end if it has one.
    pub(super) async fn apply(&self, command: Command) -> Result<Option<End>, HandleError> {
        match self.0.ask(command).await {
            Ok(Answer::Run(..)) => Ok(None),
            Ok(Answer::Ended(end, _)) => Ok(Some(end)),
            Ok(_) => Err(HandleError::Superseded),
            Err(RunError::Closed(closed)) => Err(closed.into()),
            Err(_) => Err(HandleError::TimedOut),
        }
    }
}

/// Whether a resume could lose the task's state, or crash a process.
const fn is_held(entry: &Entry) -> bool {
    matches!(entry.state, TaskState::Parked | TaskState::Quarantined)
}

const fn action(command: RunCommand, retention: Duration) -> Action {
    match command {
        RunCommand::Run => Action::Resume,
        RunCommand::Pause => Action::Pause,
        RunCommand::Cancel | RunCommand::Undo | RunCommand::RetryUndo => {
            Action::Cancel { retention }
        }
        RunCommand::CancelWithoutUndo => Action::CancelWithoutUndo { retention },
    }
}

/// Whether gossip shows that a node has the run, and undoes its work.
async fn is_undoing(task: &TaskRef) -> Result<bool, NodeClosed> {
    let Some(entry) = task.active() else { return Ok(false) };
    let known =
        task.node.read(move |it| it.machine().command_of(&entry.name, entry.run.uuid)).await?;
    Ok(known.is_some_and(|(command, _)| command.is_undo()))
}

/// The action for a task whose kind comes from gossip.
async fn action_of_active(task: &TaskRef, command: RunCommand) -> Result<Action, NodeClosed> {
    let (name, run) = (task.name.clone(), task.active().map(|entry| entry.run));
    let kind = task.node.read(move |it| it.machine().kind_of(&name, run?).cloned()).await?;
    Ok(action(command, kind.map_or(retention(None), |kind| task.node.retention_of(&kind))))
}
