//! What the nodes do among themselves, without a ledger. These are the defaults of [`Backend`].

pub(super) mod commands;
pub(super) mod dismiss;
pub(super) mod inspect;
pub(super) mod pauses;
pub(super) mod retry;

use std::sync::Arc;

use super::Backend;
use super::task::TaskRef;
use crate::node::shared::error::RunError;
use crate::node::shared::local::LocalNode;
use crate::rules::claim::Spec;
use crate::rules::limits;
use crate::task::{EncodeError, Value};

/// A cluster with neither a store nor a queue. Every task is on a node, or has ended.
pub(super) struct ClusterBackend(pub(super) Arc<LocalNode>);

impl Backend for ClusterBackend {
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
    Ok(TaskRef::placed(node, name, super::undo::place(node, spec, again).await?))
}
