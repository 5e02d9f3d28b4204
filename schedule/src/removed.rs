//! A schedule whose task runs on a build that lacks the schedule.
//!
//! That happens in the deploy that removes the schedule, but also in the deploy that adds it. So the
//! task visits each node that runs schedules, and ends only if none of them has this one.

use std::time::Duration;

use handover::errors::RunError;
use handover::nodes::{NodeState, WeakNode};
use handover::tasks::TaskState;
use handover::{Cx, Node, Result, Step, Task};
use jiff::Timestamp;
use tokio::time::{sleep, timeout};

use crate::{MAX_POLL_INTERVAL, RETRY_DELAY, Schedules, Served, task_name};

/// The task of a removed schedule stays at least this long, so that a node that restarts can still
/// take it.
const REMOVAL_GRACE: Duration = Duration::from_secs(10);
/// A step waits only briefly for a move, because the move completes after the step.
const MOVE_TIMEOUT: Duration = Duration::from_millis(100);

const LACKS: &str = "this build lacks the schedule; the task ends unless another node has it";

/// For a node that runs no schedules: waits until the schedule's task has found a node that has the
/// schedule. If that stays unclear, as for a task that is paused, the schedule counts as known.
///
/// # Errors
/// The task has ended, because no node has the schedule.
pub(crate) async fn check_known(node: &Node, name: &str) -> Result<(), RunError> {
    let task = node.get::<Schedules>(&task_name(name));
    let has_ended = async {
        loop {
            let note = task.progress().await.map(|it| it.note).unwrap_or_default();
            match task.state() {
                Some(TaskState::Finished) => return true,
                Some(TaskState::Paused | TaskState::Parked | TaskState::Cancelled) => return false,
                _ if !note.is_empty() && note != LACKS => return false,
                _ => sleep(MOVE_TIMEOUT).await,
            }
        }
    };
    match timeout(REMOVAL_GRACE * 3, has_ended).await {
        Ok(true) => Err(RunError::UnknownSchedule(name.to_owned())),
        _ => Ok(()),
    }
}

/// Moves the task to a node that it has not visited, or ends it.
pub(crate) async fn step(
    cx: &Cx,
    name: &str,
    served: &mut Served,
    now: Timestamp,
) -> Result<Step<()>> {
    let node = cx.node()?;
    let mut peers = node.peers();
    peers.retain(|peer| {
        let runs_schedules = peer.kinds.iter().any(|kind| kind.as_str() == Schedules::KIND);
        peer.gone.is_none()
            && matches!(peer.state, NodeState::Joining | NodeState::Up)
            && (runs_schedules || peer.revision.is_none())
    });
    // A node that restarts may have another build, so visits count by session.
    served.visited.retain(|it| peers.iter().any(|peer| peer.session.nonce.as_u64_pair().1 == *it));
    served.visited.push(node.session().nonce.as_u64_pair().1);
    peers.retain(|peer| !served.visited.contains(&peer.session.nonce.as_u64_pair().1));

    if peers.is_empty() && served.removed_for(now.as_second()) >= REMOVAL_GRACE {
        tracing::info!(target: "handover::schedule", name, "no node has this schedule any more, so its task ends");
        return Ok(Step::Done(()));
    }
    cx.note(LACKS);
    // A node may refuse, so each look asks another one.
    if let Some(turn) = (now.as_second().unsigned_abs() as usize).checked_rem(peers.len()) {
        let task = node.get::<Schedules>(cx.name());
        let _ = timeout(MOVE_TIMEOUT, task.move_to(peers[turn].session.node.as_str())).await;
    }
    Ok(Step::Wait(RETRY_DELAY))
}

/// Restarts the tasks of this node's schedules that have ended as removed, because their node did
/// not know of this one. A cancelled task stays cancelled. Returns when the node has ended.
pub(crate) async fn restart_ended(node: WeakNode, names: Vec<String>) {
    loop {
        sleep(MAX_POLL_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        if node.ping().await.is_err() {
            return;
        }
        for name in names.iter().filter(|_| node.is_ready()) {
            let task = task_name(name);
            let is_active = |state: TaskState| !state.is_ended() && state != TaskState::Waiting;
            if !node.whereis(&task).is_some_and(|entry| is_active(entry.state))
                && node.task(&task).info().await.is_ok_and(|it| it.state == TaskState::Finished)
                && let Err(error) = node.rerun::<Schedules>(task, name.clone()).await
            {
                tracing::warn!(target: "handover::schedule", name, %error, "the schedule's task has ended, and could not be restarted yet");
            }
        }
    }
}
