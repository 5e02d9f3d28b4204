//! Sets a failed run aside without a store, before a forwarder starts the name's next run (Rule 33).

use crate::node::backend::Backend;
use crate::node::backend::retry::Found;
use crate::node::backend::task::{TaskRef, command_result};
use crate::node::shared::command::Command;
use crate::node::shared::error::HandleError;
use crate::registry::{Entry, TaskState};
use crate::rules::branch::Header;
use crate::rules::ids::Name;
use crate::rules::{aside, family};
use crate::task::last::pack;

/// Returns whether the name's run may be replaced now. With `is_overdue`, a failure is kept even
/// if no node supplies its last state.
pub(crate) async fn set_aside(
    backend: &dyn Backend,
    name: &Name,
    is_overdue: bool,
) -> Result<bool, HandleError> {
    let (node, registry) = (backend.node(), backend.node().registry());
    let needs_operator =
        |it: &Entry| it.state == TaskState::Failed && !it.expired && !registry.is_dismissed(it);
    let Some(Entry { run, .. }) = registry.get(name).filter(needs_operator) else {
        return Ok(true);
    };
    let new_name = aside::new_name(name, family::tag(run));
    if let Some(kept) = registry.get(&new_name) {
        // It is parked until its end is replicated.
        return Ok(kept.state != TaskState::Parked || is_overdue);
    }
    let task = TaskRef::placed(node, name.clone(), run);
    let last = match super::retry::failure(backend, &task).await {
        Ok(Found::Failed(failure)) => {
            let header = failure.header.map(|header| Header { name: new_name, ..header });
            pack(header.zip(failure.state).as_ref())
        }
        Err(HandleError::Gone) if is_overdue => None,
        Ok(_) | Err(HandleError::Gone) => return Ok(false),
        Err(error) => return Err(error),
    };
    let command = |reply| Command::SetAside { name: name.clone(), run, last, reply };
    command_result(node.call(command).await?).map(|()| true)
}
