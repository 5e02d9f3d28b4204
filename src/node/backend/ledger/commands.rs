//! Pause, resume, cancel and retry of one task with a ledger.
//!
//! The command is written to the task's row: `Ledger::apply`. Gossip is the quick way to a task that
//! runs, and the only way while the store is unavailable.

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::LedgerBackend;
use crate::node::backend::cluster::commands::command_in_gossip;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{HandleError, NodeClosed, RunError};
use crate::registry::TaskState;
use crate::rules::claim::Want;
use crate::rules::compat::Feature;
use crate::store::{Action, Answer, Command, End, State, Status, Summary};

/// How long a command that gossip has accepted waits for the store, which a user's transaction can delay.
const RECORDING: Duration = Duration::from_secs(2);
/// How long a retry waits for its run to start, so that lookups do not still show the failure.
const RESTART: Duration = Duration::from_secs(2);

impl LedgerBackend {
    /// Pauses, resumes or cancels. The command goes to the record in any case: a task may fall
    /// asleep, or all nodes may stop, before gossip has delivered it.
    pub(super) async fn pause_resume_or_cancel(
        &self,
        task: &TaskRef,
        want: Want,
    ) -> Result<(), HandleError> {
        let (client, name) = (&self.0.client, &task.name);
        if let Some(entry) = task.active() {
            match command_in_gossip(task, want).await {
                // A record that stayed paused would pause the task again at its next claim.
                Ok(()) if entry.in_store && (want == Want::Run || client.trouble().is_none()) => {
                    let action = action(task, want).await?;
                    let (done, recorded) = tokio::sync::oneshot::channel();
                    let command = Command::new(name.clone(), entry.run.uuid, action);
                    client.send(command, |_| _ = done.send(()));
                    let _ = timeout(RECORDING, recorded).await;
                    return Ok(());
                }
                Err(HandleError::Unknown | HandleError::Ended) if entry.in_store => {}
                result => return result,
            }
        }
        if want == Want::Cancel
            && let Some(follow_up) = task.stored
            && let Ok(Some(summary)) = client.describe(name).await
            && follow_up > summary.run
        {
            let action = Action::Cancel { retention: task.node.retention_of(&summary.kind) };
            let follow_up = Summary { run: follow_up, ..summary };
            return self.apply(&follow_up, action).await.map(drop);
        }
        let Some(summary) = self.summary(task).await? else {
            return command_in_gossip(task, want).await;
        };
        if want != Want::Cancel && summary.status == Status::Cancelling {
            return Err(HandleError::Cancelled);
        }
        let action = match want {
            Want::Cancel => Action::Cancel { retention: task.node.retention_of(&summary.kind) },
            _ => action(task, want).await?,
        };
        match self.apply(&summary, action).await? {
            Some(End::Cancelled) if want == Want::Cancel => return Ok(()),
            Some(End::Cancelled) => return Err(HandleError::Cancelled),
            Some(_) => return Err(HandleError::Ended),
            None => {}
        }
        // A node may have started the task meanwhile, or have it without this node knowing yet.
        if self.reaches_cluster(task).await? {
            return command_in_gossip(task, want).await;
        }
        let is_queued = |it: Summary| it.status.state() == Some(State::Waiting);
        match want == Want::Pause && self.summary(task).await?.is_some_and(is_queued) {
            true => Err(HandleError::queued()),
            false => Ok(()),
        }
    }

    /// Whether gossip shows the run on a node. Waits for gossip if the store says that a node has it.
    async fn reaches_cluster(&self, task: &TaskRef) -> Result<bool, HandleError> {
        let mut changes = task.node.registry().changes_of(&task.name);
        if self.summary(task).await?.is_some_and(|it| it.status.state().is_none()) {
            let until = Instant::now() + task.node.hearsay();
            while task.active().is_none()
                && let Ok(Ok(())) = timeout_at(until, changes.next()).await
            {}
        }
        Ok(task.active().is_some())
    }

    /// Retries a run that has failed in the store. Returns false if gossip has to handle the call.
    pub(super) async fn retry_in_ledger(&self, task: &TaskRef) -> Result<bool, HandleError> {
        let name = &task.name;
        let known = task.node.registry().get(name);
        // An older node would take the failure in its memory for the newer fact, and store it again.
        if known.is_some() && task.node.older_node(Feature::StoreRetries).await?.is_some() {
            return Ok(false);
        }
        let Some(summary) = self.summary(task).await? else { return Ok(false) };
        match summary.status {
            Status::Failed => {}
            Status::Finished => return Err(HandleError::Ended),
            Status::Cancelled | Status::Cancelling => return Err(HandleError::Cancelled),
            Status::Paused | Status::Quarantined if task.active().is_some() => {
                return Ok(false);
            }
            Status::Paused => return Err(HandleError::not_failed(TaskState::Paused, "")),
            Status::Quarantined => {
                return Err(HandleError::not_failed(TaskState::Quarantined, &summary.note));
            }
            _ => return Ok(true),
        }
        let mut changes = task.node.registry().changes_of(name);
        match self.apply(&summary, Action::Retry).await? {
            Some(End::Cancelled) => return Err(HandleError::Cancelled),
            Some(_) => return Err(HandleError::Ended),
            None => {}
        }
        let restarted = async {
            while task.active().is_none() && changes.next().await.is_ok() {
                if task.node.registry().get(name) != known {
                    break;
                }
            }
        };
        let _ = timeout(RESTART, restarted).await;
        Ok(true)
    }

    /// Applies a command. Returns the run's end if it has one.
    async fn apply(
        &self,
        Summary { name, run, .. }: &Summary,
        action: Action,
    ) -> Result<Option<End>, HandleError> {
        match self.0.ask(Command::new(name.clone(), *run, action)).await {
            Ok(Answer::Run(..)) => Ok(None),
            Ok(Answer::Ended(end, _)) => Ok(Some(end)),
            Ok(_) => Err(HandleError::Superseded),
            Err(RunError::Closed(closed)) => Err(closed.into()),
            Err(_) => Err(HandleError::TimedOut),
        }
    }
}

async fn action(task: &TaskRef, want: Want) -> Result<Action, NodeClosed> {
    Ok(match want {
        Want::Run => Action::Resume,
        Want::Pause => Action::Pause,
        Want::Cancel => {
            let (name, run) = (task.name.clone(), task.active().map(|entry| entry.run));
            let kind = task.node.read(move |it| it.machine().kind_of(&name, run?).cloned());
            let own = kind.await?.map(|kind| task.node.retention_of(&kind));
            Action::Cancel { retention: own.unwrap_or(crate::store::client::retention(None)) }
        }
    })
}
