//! Converts between a run's spec and the store's record of it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::node::wire;
use crate::rules::claim::{RunContext, Spec};
use crate::rules::ids::{Name, RunId};
use crate::rules::nodes::Nodes;
use crate::rules::trace::TraceContext;
use crate::store::Work;

/// The content of [`Work::nodes`]. Rows of 0.1.0 have only the [`Nodes`].
/// The SQL of `handover-postgres` writes this format too.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Extras {
    #[serde(flatten)]
    nodes: Nodes,
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    trace: Option<TraceContext>,
}

/// Encodes [`Work::nodes`].
fn extras(nodes: Option<&Nodes>, trace: Option<&TraceContext>) -> Bytes {
    let extras = Extras { nodes: nodes.cloned().unwrap_or_default(), trace: trace.cloned() };
    // Names and texts always encode.
    (extras != Extras::default()).then(|| wire::encode(&extras).ok()).flatten().unwrap_or_default()
}

/// The trace context in [`Work::nodes`].
pub(in crate::node) fn trace_in(nodes: &[u8]) -> Option<TraceContext> {
    wire::decode::<Extras>(nodes).ok()?.trace
}

impl Work {
    pub(crate) fn of(spec: &Spec) -> Self {
        Self {
            kind: spec.kind.clone(),
            args: spec.args.clone(),
            nodes: extras(spec.nodes.as_deref(), spec.trace()),
        }
    }

    /// The spec of a record's run, or why the cluster cannot have it.
    pub(in crate::node) fn into_spec(self, name: Name, uuid: Uuid) -> Result<Spec, String> {
        let Self { kind, args, nodes } = self;
        let limit = crate::rules::limits::ARGS;
        let args = crate::codec::json::within(args, limit);
        if args.len() > limit {
            return Err(format!("its args take {} bytes, and the limit is {limit}", args.len()));
        }
        let extras = if nodes.is_empty() { Ok(Extras::default()) } else { wire::decode(&nodes) };
        let Extras { nodes, trace } =
            extras.map_err(|error| format!("its list of nodes cannot be read: {error}"))?;
        let (nodes, context) =
            ((nodes != Nodes::all()).then(|| Box::new(nodes)), RunContext::boxed(None, trace));
        Ok(Spec { name, run: RunId { number: 0, uuid }, kind, args, nodes, context })
    }
}
