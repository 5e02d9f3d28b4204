//! Says why no node can take a task.

use crate::rules::machine::MissingNode;
use crate::rules::message::Refusal;
use crate::rules::undo::UndoStage;

/// A word, what is lacking, and the next step. `other` is "other " where one node does not count.
pub(crate) fn lacking(lack: &MissingNode, other: &str) -> (&'static str, String, String) {
    let MissingNode { refusal, kind, version, nodes } = lack;
    let nodes = nodes.as_ref().map_or_else(String::new, |nodes| format!(" {}", nodes.describe()));
    match (refusal, version) {
        (Refusal::Full, _) => (
            "full",
            format!("every {other}node{nodes} that runs {kind} is full"),
            "raise `max_running`, or start another node".to_owned(),
        ),
        (Refusal::Excluded, _) => (
            "no_matching_node",
            format!("there is no {other}node{nodes} that runs {kind}"),
            format!("start a node{nodes}"),
        ),
        (Refusal::Incompatible, Some(version)) if UndoStage::of_version(*version).is_some() => (
            "no_reader",
            format!("no {other}node can undo the steps of {kind}"),
            "deploy a build that has the flow's undos".to_owned(),
        ),
        (Refusal::Incompatible, Some(version)) => (
            "no_reader",
            format!("no {other}node reads version {version} of the state of {kind}"),
            format!("roll back, or deploy a build that reads version {version}"),
        ),
        (Refusal::Incompatible, None) if kind.as_str() == "handover.queue" => (
            "no_kind",
            format!("no {other}node has the queue, so queued tasks cannot start"),
            format!(
                "drop them with `handover cancel {kind}`, or keep them and start a node with \
                 `NodeBuilder::queue`"
            ),
        ),
        (Refusal::Incompatible, None) => (
            "no_kind",
            format!("no {other}node runs the kind {kind}"),
            format!("start a node that registers {kind}"),
        ),
        _ => (
            "none_up",
            format!(
                "every {other}node{nodes} that runs {kind} is cordoned, starting, stopping or unreachable"
            ),
            "uncordon a node, or start another node".to_owned(),
        ),
    }
}
