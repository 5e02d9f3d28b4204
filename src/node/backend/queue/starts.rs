//! Lets `run` join a task that waits in the queue. A new run would take that task's place.

use super::messages::{Action, Found};
use super::{QueueBackend, is_stopped};
use crate::node::backend::Inspection;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::RunError;
use crate::rules::claim::Spec;
use crate::rules::family;
use crate::rules::record::NodeState;

impl QueueBackend {
    /// The queued task of the name, unless a start would not replace it.
    pub(super) async fn join_queued(
        &self,
        asked: &Spec,
        again: bool,
    ) -> Result<Option<TaskRef>, RunError> {
        let (node, name) = (self.node(), &asked.name);
        let (state, known) = (node.shared_state.view().state, node.registry().get(name));
        // A child has one run, which its parent joins at each repetition. `again` does not trust
        // this node's record of a live run.
        let has_run = !again
            && known.is_some_and(|it| !it.state.is_ended() || family::parent_of(name).is_some());
        // The start reports that the node is not ready.
        if has_run || asked.kind.is_internal() || state == NodeState::Joining || state.is_fenced() {
            return Ok(None);
        }
        node.until_resumed().await.map_err(RunError::Refused)?;
        node.await_recent_start(&self.queue.name).await;
        if is_stopped(self.queue.state()) {
            return Ok(None);
        }
        let found = self.ask_queue(name, None, Action::Read).await?;
        let Some(Found { run, kind, .. }) = found.filter(|it| !it.started && !it.cancelled) else {
            return Ok(None);
        };
        if kind != asked.kind {
            let (name, asked) = (name.clone(), asked.kind.clone());
            return Err(RunError::OtherKind { name, running: kind, asked });
        }
        Ok(Some(TaskRef::joined(node, name.clone(), run, None)))
    }
}
