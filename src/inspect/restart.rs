//! The sentence for a node or a task that waits after a full restart.

use super::Why;
use super::words::{count, list};
use crate::rules::ids::NodeId;
use crate::rules::machine::UnmergedStates;

const OR_STOP_WAITING: &str =
    "only if that is impossible, stop waiting, and tasks then resume from older states";

/// `here` is the waiting node, which takes the command.
pub(crate) fn waits_for_nodes(missing: &[NodeId], here: &NodeId) -> Why {
    let missing = list(missing);
    Why::urgent(
        "waits_for_node",
        format!("waits for {missing}, which may have saved newer states before all nodes stopped"),
        format!("start {missing} with the old data directory; {OR_STOP_WAITING}"),
    )
    .with_command("stop-waiting", here.as_str())
}

/// The cluster waits for `here`, although that node runs.
pub(crate) fn directory_missing(here: &NodeId) -> Why {
    Why::urgent(
        "directory_missing",
        "has started without the data directory that it had before all nodes stopped",
        format!("restart the node on that directory; {OR_STOP_WAITING}"),
    )
    .with_command("stop-waiting", here.as_str())
}

pub(crate) fn unmerged_states(states: &UnmergedStates) -> Why {
    let (tasks, names) = (count(states.count, "task", "tasks"), list(&states.names));
    Why::urgent(
        "state_not_merged",
        format!("has returned too late to merge its states of {tasks}, such as {names}"),
        "repeat the starts, commands and signals that only this node accepted before all nodes \
         stopped; its log names all these tasks",
    )
}
