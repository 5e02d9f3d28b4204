//! The operations that nodes carry out among themselves, without a store. These are the defaults of [`Operations`] and
//! [`Inspection`].

pub(super) mod aside;
pub(super) mod commands;
pub(super) mod dismiss;
pub(super) mod inspect;
pub(super) mod pauses;
pub(super) mod retry;

use std::pin::pin;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};

use super::task::TaskRef;
use super::{Inspection, Operations};
use crate::node::shared::error::{NodeClosed, RunError};
use crate::node::shared::local::LocalNode;
use crate::rules::claim::Spec;
use crate::rules::ids::RunId;
use crate::rules::limits;
use crate::rules::machine::Intent;
use crate::task::yielding::yielding;
use crate::task::{EncodeError, Value};

/// A cluster with neither a store nor a queue. Every task is on a node, or has ended.
pub(super) struct NodesBackend(pub(super) Arc<LocalNode>);

impl Operations for NodesBackend {}

impl Inspection for NodesBackend {
    fn node(&self) -> &Arc<LocalNode> {
        &self.0
    }
}

/// Starts a run on a node, or joins the run that the cluster knows.
pub(super) async fn start(
    node: &Arc<LocalNode>,
    spec: Spec,
    again: bool,
) -> Result<TaskRef, RunError> {
    // The limit of the spec was that of a store, which `run` does not ask about this kind.
    if spec.args.len() > node.kinds.limits().args {
        return Err(EncodeError::TooLarge { what: Value::Args, limit: limits::ARGS }.into());
    }
    let name = spec.name.clone();
    let run = if again {
        place_again(node, spec).await?
    } else {
        if node.registry().get(&name).is_none_or(|known| known.expired) {
            node.last_run(&name, Intent::Claim).await?;
        }
        node.place(spec, false).await?
    };
    Ok(TaskRef::placed(node, name, run))
}

/// Joins only a run that was live during the call. For any other run, waits until its end is known here.
pub(super) async fn place_again(node: &LocalNode, spec: Spec) -> Result<RunId, RunError> {
    let mut changes = node.registry().changes_of(&spec.name);
    let until = Instant::now() + node.call_timeout;
    loop {
        let over = node.last_run(&spec.name, Intent::RunAgain).await?.filter(|last| last.is_over);
        match (super::undo::place(node, spec.clone(), true).await, over) {
            (Ok(run), Some(over)) if run == over.run => {}
            (Err(RunError::OtherKind { running, .. }), Some(over)) if running == over.kind => {}
            (placed, _) => return placed,
        }
        let change = yielding(pin!(timeout_at(until, changes.next()))).await;
        change.map_err(|_| RunError::TimedOut)?.map_err(|_| NodeClosed)?;
    }
}
