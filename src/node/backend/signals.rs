//! Finds the run that a signal is for. Without a store, the signal goes to the run's inbox task.

use tokio::time::{Instant, sleep};

use super::Backend;
use super::inbox::post_signal;
use super::starts::NewRun;
use super::task::{QUERY_RETRY_DELAY, TaskRef};
use crate::node::shared::error::{HandleError, RunError, SignalError};
use crate::registry::{Entry, TaskState};
use crate::rules::claim::Spec;
use crate::rules::inbox::StoredSignal;
use crate::rules::limits;
use crate::store::Status;
use crate::task::{EncodeError, Value};

impl dyn Backend {
    /// The spec of the run that a forwarded signal starts. Each such signal carries the args.
    pub(crate) fn next_run(&self, new: NewRun<'_>) -> Result<Spec, RunError> {
        let spec = self.spec(new)?;
        match spec.args.len() > limits::ARGS {
            true => Err(EncodeError::TooLarge { what: Value::Args, limit: limits::ARGS }.into()),
            false => Ok(spec),
        }
    }

    /// Stores a signal that the name's run reads, or else the run `next`.
    pub(crate) async fn signal_or_follow_up(
        &self,
        next: (Spec, &'static str),
        signal: &StoredSignal,
    ) -> Result<(), SignalError> {
        #[cfg(any(test, feature = "testing"))]
        if self.node().detached.is_some() {
            let name = next.0.name.clone();
            let run = self.submit(next.0, crate::store::Enqueue::default()).await?;
            return post_signal(self, (&name, run), false, signal).await;
        }
        self.node().until_resumed().await.map_err(RunError::Refused)?;
        let name = next.0.name.clone();
        self.call_with_signal(&name, |it| it.forward(next, signal)).await
    }

    /// Stores a signal. Waits for gossip to bring a run that this node does not know.
    pub(crate) async fn signal(
        &self,
        task: &TaskRef,
        signal: &StoredSignal,
    ) -> Result<(), SignalError> {
        // A file may be of a run that another node has ended since.
        if task.may_be_on_a_disk() || task.state() == Some(TaskState::Stored) {
            task.node.until_resumed().await.map_err(HandleError::Refused)?;
        }
        let unknown_at = Instant::now() + task.node.discovery_time_of(task.run);
        while !self.call_with_signal(&task.name, |it| it.try_signal(task, signal)).await? {
            if Instant::now() >= unknown_at {
                return Err(match task.node.registry().get(&task.name) {
                    Some(entry) if !task.means(entry.run.uuid) => HandleError::Superseded.into(),
                    _ => task
                        .node
                        .restart_wait()
                        .await
                        .map_or(HandleError::Unknown, HandleError::Refused)
                        .into(),
                });
            }
            sleep(QUERY_RETRY_DELAY).await;
        }
        Ok(())
    }
}

/// Signals a run that waits in the backend, or that gossip knows.
pub(super) async fn try_signal(
    backend: &dyn Backend,
    task: &TaskRef,
    signal: &StoredSignal,
) -> Result<bool, SignalError> {
    let Some(summary) = backend.inactive(&task.name).await?.filter(|it| task.means(it.run)) else {
        return signal_in_gossip(backend, task, task.entry(), signal).await;
    };
    task.check_kind_of(&summary)?;
    let has_ended = matches!(summary.status, Status::Finished | Status::Cancelled);
    post_signal(backend, (&task.name, summary.run), has_ended, signal).await?;
    Ok(true)
}

/// Signals the run of `entry`. Returns false if that is not the run that the caller means.
pub(super) async fn signal_in_gossip(
    backend: &dyn Backend,
    task: &TaskRef,
    entry: Option<Entry>,
    signal: &StoredSignal,
) -> Result<bool, SignalError> {
    let Some(entry) = entry.filter(|it| task.means(it.run.uuid)) else { return Ok(false) };
    task.check_kind().await?;
    post_signal(backend, (&task.name, entry.run.uuid), entry.is_final(), signal).await?;
    Ok(true)
}
