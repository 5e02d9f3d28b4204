//! A command by filter for the tasks that no single statement can change.

use futures_util::{StreamExt, stream};

use super::Backend;
use super::retry::Retries;
use super::task::TaskRef;
use crate::inspect::bulk::Pass;
use crate::inspect::{BulkCommand, BulkProgress};
use crate::node::shared::error::HandleError;
use crate::rules::claim::RunCommand;
use crate::rules::ids::Name;
use crate::store::{Status, Summary};

/// The number of tasks that get the command at once.
pub(crate) const AT_ONCE: usize = 256;

impl dyn Backend {
    /// Gives a command to each task. A task that no node has comes with its summary. Returns the last
    /// name if there may be more tasks.
    pub(crate) async fn command_each(
        &self,
        command: BulkCommand,
        rows: Vec<(Name, Option<Summary>)>,
        pass: Pass,
        progress: &mut BulkProgress,
    ) -> Option<Name> {
        let last = rows.get(AT_ONCE - 1).map(|(name, _)| name.clone());
        let retries = Retries::new(self);
        let one = |row| Box::pin(self.command_one(command, row, &retries));
        let commands: Vec<_> = rows.into_iter().map(one).collect();
        let mut results = stream::iter(commands).buffered(AT_ONCE);
        while let Some((name, result)) = results.next().await {
            match result {
                Ok(()) => progress.changed += 1,
                Err(HandleError::Ended | HandleError::Cancelled | HandleError::Superseded) => {}
                // A later pass finds the task again.
                Err(_) if pass == Pass::Backlog => {}
                Err(error) => progress.fail(1, [format!("{name}: {error}")]),
            }
        }
        last
    }

    async fn command_one(
        &self,
        command: BulkCommand,
        (name, inactive): (Name, Option<Summary>),
        retries: &Retries<'_>,
    ) -> (Name, Result<(), HandleError>) {
        let task = TaskRef::named(self.node(), name);
        let result = match (command, inactive) {
            (BulkCommand::Cancel, Some(summary)) => {
                self.call(Some(&task.name), |it| it.cancel_inactive(summary)).await
            }
            (BulkCommand::Cancel, None) => self.cancel_active(&task).await,
            (BulkCommand::Retry, _) => retries.retry(&task).await,
            (BulkCommand::Dismiss, _) => self.call(Some(&task.name), |it| it.dismiss(&task)).await,
            (BulkCommand::Pause, _) => self.command(&task, RunCommand::Pause).await,
            (BulkCommand::Resume, _) => self.resume_once(&task).await,
        };
        (task.name, result)
    }

    /// During an import, a paused task has its row before gossip says so. Both passes then select it,
    /// and only the first counts.
    async fn resume_once(&self, task: &TaskRef) -> Result<(), HandleError> {
        let row = match task.entry().filter(|entry| !self.has_row(entry)) {
            Some(entry) => self.row(&task.name).await.filter(|row| row.run == entry.run.uuid),
            None => None,
        };
        let was_resumed = row.is_some_and(|row| {
            row.version > 0 && !matches!(row.status, Status::Paused | Status::Quarantined)
        });
        self.command(task, RunCommand::Run).await?;
        // This error is not counted at all.
        if was_resumed { Err(HandleError::Superseded) } else { Ok(()) }
    }

    /// A cancelled task is active until its step ends, so several passes can select it. Only the
    /// first counts. The others repeat the command, which may be unconfirmed.
    async fn cancel_active(&self, task: &TaskRef) -> Result<(), HandleError> {
        let name = task.name.clone();
        let run = task.node.registry().get(&name).map(|it| it.run);
        let cancelled = task
            .node
            .read(move |it| it.machine().run_with_command(&name, RunCommand::Cancel))
            .await?;
        self.cancel_family(task, RunCommand::Cancel).await?;
        if run.is_some() && run == cancelled { Err(HandleError::Cancelled) } else { Ok(()) }
    }
}
