//! Starts the schedules' tasks, without holding up a service whose cluster is out of reach.

use std::time::Duration;

use handover::Node;
use handover::errors::RunError;
use handover::for_admin::Backoff;
use handover::nodes::WeakNode;
use tokio::time::{sleep, timeout};

use crate::{MAX_POLL_INTERVAL, RETRY_DELAY, Schedules, removed, task_name};

/// A seed that is up answers within this time.
const SEED_TIMEOUT: Duration = Duration::from_secs(1);
/// This exceeds the default `solo_after`, because services use a first node right after
/// `Schedules::start`.
const START_TIMEOUT: Duration = Duration::from_secs(6);

/// Returns whether the tasks have started in time.
pub(crate) async fn start_soon(node: &Node, names: &[String]) -> Result<bool, RunError> {
    if timeout(SEED_TIMEOUT, node.wait_ready()).await.is_err() && node.awaits_seeds().await {
        return Ok(false);
    }
    Ok(timeout(START_TIMEOUT, start(node, names)).await.ok().transpose()?.is_some())
}

/// Tries until the tasks have started. Returns false if the node has ended first, or if no node
/// has one of the schedules.
pub(crate) async fn start_later(node: &WeakNode, names: &[String]) -> bool {
    tracing::info!(target: "handover::schedule", "the schedules start once the cluster can be reached");
    let mut backoff = Backoff::new(RETRY_DELAY, MAX_POLL_INTERVAL);
    // The node ends with its last handle, so none is held for long.
    while let Some(node) = node.upgrade() {
        if timeout(RETRY_DELAY, node.wait_ready()).await.is_err() {
            continue;
        }
        match start(&node, names).await {
            Ok(()) => {
                let Err(error) = check_known(&node, names).await else { return true };
                tracing::error!(target: "handover::schedule", %error, "a schedule does not run");
                break;
            }
            Err(RunError::Closed(_)) => break,
            Err(error) => {
                tracing::warn!(target: "handover::schedule", %error, "the schedules could not be started yet; the node tries again in {:?}", backoff.peek());
            }
        }
        drop(node);
        sleep(backoff.next_delay()).await;
    }
    false
}

async fn start(node: &Node, names: &[String]) -> Result<(), RunError> {
    node.wait_ready().await?;
    for name in names {
        node.rerun::<Schedules>(task_name(name), name.clone()).await?;
    }
    Ok(())
}

/// A node that runs no schedules learns only from their tasks whether any node has them.
pub(crate) async fn check_known(node: &Node, names: &[String]) -> Result<(), RunError> {
    if node.registered::<Schedules>().is_none() {
        for name in names {
            removed::check_known(node, name).await?;
        }
    }
    Ok(())
}
