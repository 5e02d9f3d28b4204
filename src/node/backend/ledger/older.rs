//! Commands while a peer has the release 0.2.0 or an older one, and for a ledger that keeps no versions.
//!
//! Such an owner reads no commands from the store. So gossip delivers the command, and the row gets
//! a copy without a version. A command can be lost on this path if it meets a task that is waking.

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::LedgerBackend;
use super::commands::{action, action_of_active, is_undoing};
use crate::node::backend::cluster::commands::command_in_gossip;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{HandleError, NodeClosed};
use crate::rules::claim::RunCommand;
use crate::rules::compat::Feature;
use crate::store::{Command, End, State, Status, Summary};

/// A command that gossip has accepted waits this long for the store, which a user's transaction can
/// delay.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

impl LedgerBackend {
    /// Whether the ledger and all known nodes take the row as the authority for commands.
    pub(super) async fn has_versions(&self) -> Result<bool, NodeClosed> {
        Ok(self.0.client.versions_commands()
            && self.0.node.older_node(Feature::StoreCommands).await?.is_none())
    }

    /// Pauses, resumes or cancels. The command goes to the record in any case: a task may fall
    /// asleep, or all nodes may stop, before gossip has delivered it.
    pub(super) async fn command_through_gossip(
        &self,
        task: &TaskRef,
        run_command: RunCommand,
    ) -> Result<(), HandleError> {
        let (client, name) = (&self.0.client, &task.name);
        if let Some(entry) = task.active() {
            match command_in_gossip(task, run_command).await {
                // Such a ledger would end the run before it has undone its work.
                Ok(()) if !client.keeps_undos() && is_undoing(task).await? => return Ok(()),
                // A record that stayed paused would pause the task again at its next claim.
                Ok(())
                    if entry.in_store
                        && (run_command == RunCommand::Run || client.trouble().is_none()) =>
                {
                    let action = action_of_active(task, run_command).await?;
                    let (done, recorded) = tokio::sync::oneshot::channel();
                    let command = Command::new(name.clone(), entry.run.uuid, action);
                    client.send(command, |_| _ = done.send(()));
                    let _ = timeout(RECORD_TIMEOUT, recorded).await;
                    return Ok(());
                }
                Err(HandleError::Unknown | HandleError::Ended) if entry.in_store => {}
                result => return result,
            }
        }
        if run_command.is_cancel()
            && task.stored.is_some()
            && let Ok(Some(summary)) = client.describe(name).await
            && let Some(result) = self.cancel_follow_up(task, &summary).await
        {
            return result;
        }
        let Some(summary) = self.summary(task).await? else {
            return command_in_gossip(task, run_command).await;
        };
        let is_refused = if summary.is_undoing {
            run_command == RunCommand::Pause
        } else {
            !run_command.is_cancel()
        };
        if is_refused && (summary.is_undoing || summary.status == Status::Cancelling) {
            return Err(HandleError::Cancelled);
        }
        let action = action(run_command, task.node.retention_of(&summary.kind));
        match self.apply(Command::new(name.clone(), summary.run, action)).await? {
            Some(End::Cancelled) if run_command.is_cancel() => return Ok(()),
            Some(End::Cancelled) => return Err(HandleError::Cancelled),
            Some(_) => return Err(HandleError::Ended),
            None => {}
        }
        // A node may have started the task meanwhile, or have it without this node knowing yet.
        if self.reaches_cluster(task).await? {
            return command_in_gossip(task, run_command).await;
        }
        let is_queued = |it: Summary| it.status.state() == Some(State::Waiting);
        match run_command == RunCommand::Pause && self.summary(task).await?.is_some_and(is_queued) {
            true => Err(HandleError::queued()),
            false => Ok(()),
        }
    }

    /// Whether gossip shows the run on a node. Waits for gossip if the store says that a node has it.
    async fn reaches_cluster(&self, task: &TaskRef) -> Result<bool, HandleError> {
        let mut changes = task.node.registry().changes_of(&task.name);
        if self.summary(task).await?.is_some_and(|it| it.status.state().is_none()) {
            let until = Instant::now() + task.node.discovery_time();
            while task.active().is_none()
                && let Ok(Ok(())) = timeout_at(until, changes.next()).await
            {}
        }
        Ok(task.active().is_some())
    }
}
