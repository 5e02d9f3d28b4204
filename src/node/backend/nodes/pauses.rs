//! Pauses of kinds and keys, and rates, without a store (Rule 34).
//!
//! Each node keeps all of them, also in its data directory, and merges those of its peers:
//! `src/node/control/pauses.rs`.

use tokio::time::{Instant, sleep};

use crate::node::shared::error::ControlError;
use crate::node::shared::local::LocalNode;
use crate::node::wire::question::{Question, Reply};
use crate::rules::backoff::Backoff;
use crate::rules::controls::ControlChange;
use crate::rules::ids::Name;
use crate::rules::rates::{Permits, Rate};

pub(crate) async fn change_controls(
    node: &LocalNode,
    change: ControlChange,
) -> Result<(), ControlError> {
    let (settings, saving) = node.read(move |control| control.change_controls(&change)).await?;
    let (question, began) = (Question::Settings(settings), Instant::now());
    let mut backoff = Backoff::new(node.convergence / 20, node.convergence);
    // A split is noticed late, so a second node must have the change.
    while node.inquire_reachable(question.clone()).await?.len() < 2
        && !node.read(|control| control.machine().decides_alone()).await?
    {
        if began.elapsed() >= node.call_timeout {
            return Err(node.no_majority().await.into());
        }
        sleep(backoff.next_delay()).await;
    }
    if let Some(saving) = saving {
        // A failure is logged, and the peers have the change.
        let _ = saving.await;
    }
    Ok(())
}

/// Asks the one node that gives out the turns.
pub(crate) async fn reserve(
    node: &LocalNode,
    key: &Name,
    rate: Rate,
    wanted: u32,
) -> Option<Permits> {
    let pacing = node.read(|control| control.pacing_node().clone()).await.ok()?;
    match node.inquire(pacing, Question::Reserve { key: key.clone(), rate, wanted }).await {
        Ok(Ok(Reply::Reserved(permits))) => Some(permits),
        _ => None,
    }
}
