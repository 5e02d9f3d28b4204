//! The retry of one failed task with a ledger. The run goes through the queue again.

use std::time::Duration;

use tokio::time::timeout;

use super::LedgerBackend;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::HandleError;
use crate::registry::TaskState;
use crate::rules::compat::Feature;
use crate::store::{Action, Command, End, Status};

/// How long a retry waits for its run to start, so that lookups do not still show the failure.
const RESTART: Duration = Duration::from_secs(2);

impl LedgerBackend {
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
        match self.apply(Command::new(name.clone(), summary.run, Action::Retry)).await? {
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
}
