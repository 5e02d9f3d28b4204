//! Waits for the output of a run.

use std::pin::pin;

use super::Handle;
use crate::node::shared::error::OutputError;
use crate::task::Job;
use crate::task::yielding::yielding;

/// # Wait for the output
impl<T> Handle<T> {
    /// Waits for the run to end, and returns its output.
    ///
    /// If the name is unknown, the call first waits long enough for gossip to deliver the name, or
    /// for a newly started node to read it from disk.
    ///
    /// If the name's run has ended and the next run is queued, a handle by name waits for that run.
    /// It gives the nodes' queue one second to say so. The handle from `enqueue` needs no such answer.
    ///
    /// # Errors
    /// The run failed, was cancelled or was replaced; the task is unknown or of another kind; or
    /// the output has expired. See [`OutputError`].
    pub async fn output(&self) -> Result<T::Output, OutputError>
    where
        T: Job,
    {
        yielding(pin!(self.wait_for_output())).await
    }

    pub(in crate::node::api) async fn wait_for_output(&self) -> Result<T::Output, OutputError>
    where
        T: Job,
    {
        let output = self.node.backend().output(self.task()?).await?;
        let decoded = self.node.local().kinds.decode_output(&output);
        decoded.map_err(|error| OutputError::Unreadable(error.to_string()))
    }
}
