//! The context of a flow's function.

use std::fmt;
use std::sync::Arc;

use super::engine::Engine;
use super::journal::join;
use crate::rules::ids::RunId;
use crate::task::Cx;

/// The context of a [`Flow`](super::Flow)'s function, or of one round of a [loop](FlowCx::repeat).
///
/// Each call has a name, which may occur only once in the function or the round. You can pass the
/// context to your own async functions. It has no clock: read [`Cx::now`] inside a step.
///
/// A flow that uses a name twice is parked. Use [`FlowCx::all`] or [`FlowCx::repeat`], or put an id
/// into the name.
///
/// A position in a `HashSet` is no id, because the order changes when the flow resumes.
pub struct FlowCx {
    pub(super) engine: Arc<Engine>,
    /// The path of the round, with a closing slash; empty outside loops.
    pub(super) prefix: String,
    cx: Cx,
}

impl FlowCx {
    pub(super) fn new(engine: Arc<Engine>) -> Self {
        Self { cx: engine.cx(), engine, prefix: String::new() }
    }

    /// See [`Cx::name`].
    pub fn name(&self) -> &str {
        self.cx.name()
    }

    /// See [`Cx::run`].
    pub fn run_id(&self) -> RunId {
        self.cx.run()
    }

    /// See [`Cx::progress`].
    pub fn progress(&self, done: u64, total: u64) {
        self.cx.progress(done, total);
    }

    /// Stands in the place of a step, wait or loop that this build has removed. Flows that have
    /// stored it ignore it. Remove the line when all runs from before the deploy have ended. A run that
    /// needs the step's undo is parked, so keep a step with an undo until then.
    pub fn retired(&mut self, name: impl AsRef<str>) {
        self.engine.lock().journal.retire(&join(&self.prefix, name.as_ref()));
    }
}

impl fmt::Debug for FlowCx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FlowCx").field("name", &self.name()).finish_non_exhaustive()
    }
}
