//! Moves a task to the node that the caller names.

use std::pin::pin;

use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};

use crate::node::Node;
use crate::node::backend::task::{QUERY_RETRY_DELAY, QUERY_TIMEOUT, TaskRef, command_result};
use crate::node::shared::command::Command;
use crate::node::shared::error::{HandleError, NodeError};
use crate::registry::TaskState;
use crate::rules::ids::NodeId;
use crate::rules::interface::CallError;
use crate::rules::message::Refusal;
use crate::rules::record::NodeState;
use crate::task::yielding::yielding;

pub(super) fn move_to<'a>(
    here: &'a Node,
    task: &'a TaskRef,
    node: NodeId,
) -> BoxFuture<'a, Result<(), HandleError>> {
    Box::pin(async move {
        let name = &task.name;
        let there = || {
            let entry = task.entry()?;
            (entry.session.node == node && entry.state == TaskState::Running).then_some(())
        };
        let is_on_its_way = || matches!(task.state(), Some(TaskState::Running | TaskState::Moving));
        here.backend().call(Some(&task.name), |it| it.check_move(task)).await?;
        if let Err(error @ NodeError::Unanswered { .. }) = here.session_of(node.as_str()).await {
            return Err(HandleError::Node(error));
        }
        task.node.await_recent_start(name).await;
        let moving = async {
            let mut has_begun = false;
            loop {
                let (name, run, to) = (name.clone(), task.run, node.clone());
                let ask = |reply| Command::Move { name, run, node: to, reply };
                match task.node.call(ask).await? {
                    Some(Err(CallError::NoNode(why))) => return Err(not_taken(here, &node, &why)),
                    // The task is stopping for this move, which can take as long as `stop_grace`.
                    Some(Err(CallError::NotRunning)) if has_begun && is_on_its_way() => {}
                    answer => command_result(answer)?,
                }
                has_begun = true;
                // What was said to its holder may be lost, and so may an offer.
                for _ in 0..QUERY_TIMEOUT.as_millis() / QUERY_RETRY_DELAY.as_millis() {
                    if there().is_some() {
                        return Ok(());
                    }
                    sleep(QUERY_RETRY_DELAY).await;
                }
            }
        };
        let moving = pin!(timeout(task.node.call_timeout, moving));
        yielding(moving).await.unwrap_or(Err(HandleError::TimedOut))
    })
}

/// Why a move to this node was refused, and the next step.
fn not_taken(here: &Node, node: &NodeId, why: &Refusal) -> HandleError {
    let peers = here.peers().into_iter().filter(|peer| peer.gone.is_none());
    let mut states = peers
        .map(|peer| (peer.session.node, peer.state))
        .chain([(here.session().node.clone(), here.state())]);
    let state = states.find(|(id, _)| id == node).map(|(_, state)| state);
    let why = match (why, state) {
        (_, None) => "is not a live node: check the id",
        (Refusal::NotUp, Some(NodeState::Cordoned)) => "is cordoned: uncordon it first",
        (Refusal::NotUp, _) => "is starting or stopping: choose another node",
        (Refusal::Excluded, _) => {
            "lacks a label that the task requires, or is not among the task's allowed nodes: \
             choose another node"
        }
        (Refusal::Full, _) => "is full: choose another node, or raise its `max_running`",
        (Refusal::Incompatible, _) => {
            "does not run the task's kind, or cannot read its state: choose another node"
        }
        (other, _) => return HandleError::Refused(format!("{node} refuses the task: {other}")),
    };
    HandleError::Refused(format!("the task was not moved, because {node} {why}"))
}
