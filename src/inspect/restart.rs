//! The sentence for a node or a task that waits after a full restart.

use super::Why;
use super::words::list;
use crate::rules::ids::NodeId;

/// `here` is the waiting node, which takes the command.
pub(crate) fn waits_for_nodes(missing: &[NodeId], here: &NodeId) -> Why {
    let missing = list(missing);
    Why::urgent(
        "waits_for_node",
        format!("waits for {missing}, which may have saved newer states before all nodes stopped"),
        format!(
            "start {missing}; only if that is impossible, stop waiting, and tasks then resume from \
             older states"
        ),
    )
    .with_command("stop-waiting", here.as_str())
}
