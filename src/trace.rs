//! Carries the W3C trace context of a caller into the spans of a task, on any node.
//!
//! A task remembers the span that requested it, as a W3C trace context. The task's spans are
//! children of that span on every node, also after a week in the queue or a sleep in the store.
//! `handover show` and the console show the trace id.
//!
//! # Set up
//!
//! Enable the feature `opentelemetry` of `handover`, and add the layer of `tracing-opentelemetry`
//! 0.34 to your subscriber as usual. The layer's filter must allow the target `handover::task` at
//! the level `info`.
//!
//! With any other version of `tracing-opentelemetry`, the feature finds no context. Leave it off,
//! and pass your own implementation of [`Bridge`] to [`set_bridge`]. `src/trace/otel.rs` is a
//! complete example.
//!
//! # Where the context comes from
//!
//! | request | context |
//! |---|---|
//! | `run`, `enqueue`, `Handle::signal`, and the functions of `handover-postgres` | the current span |
//! | a child | the current span in its parent's step |
//! | `handover.start`, `handover.follow_up` and `handover.signal` in SQL | the last call of `handover.set_trace` in the transaction |
//! | a schedule | none |
//!
//! ```sql
//! begin;
//! select handover.set_trace('00-5d1e0c7a9b3f4e62a8c41f0b7d2e9a36-7c3b19e5f04d8a21-01');  -- traceparent, and optionally tracestate
//! select handover.start('import/7', 'import');
//! commit;
//! ```
//!
//! If the layer filters the current span out, its nearest exported ancestor applies, or else
//! OpenTelemetry's current context.
//!
//! A call that joins an existing run does not change that run's context. An invalid `traceparent`
//! is ignored. A `tracestate` over 512 bytes is dropped, and baggage is not carried.
//!
//! # Spans
//!
//! | span | covers | parent |
//! |---|---|---|
//! | `task` | one stay of the task on one node, until it moves, sleeps in the store or ends | the requesting span |
//! | `step` | one attempt at a flow's `step`, `child` or `children`, unless the step is `cheap` or the run has no context | `task` |
//! | `signal` | the moment at which the task reads a signal. The span and the reader's span have links to each other's traces. | the sender's span |
//!
//! Each of them has the task's name in the field `task`, and a `step` has its own name in `step`.
//!
//! Your own spans in a step are children of `step` or `task`. A plain task gets no span for each
//! step, because it may take millions of steps.
//!
//! An exporter sends a span when the span ends. So a long task's inner spans arrive before their
//! parent, and a crash loses the open `task` span. The trace id connects the remaining spans. The
//! sampling decision of the request applies to its tasks.

#[cfg(feature = "opentelemetry")]
mod otel;

use std::sync::OnceLock;

use tracing::Span;

#[doc(inline)]
pub use crate::rules::trace::TraceContext;

static BRIDGE: OnceLock<Box<dyn Bridge>> = OnceLock::new();

/// Connects `tracing` spans to a distributed tracer. The methods must neither block nor panic.
pub trait Bridge: Send + Sync + 'static {
    /// Returns the context of the current span, if that span belongs to a trace.
    fn current(&self) -> Option<TraceContext>;

    /// Makes a new span the child of a span from elsewhere.
    fn set_parent(&self, span: &Span, parent: &TraceContext);

    /// Adds a link to a span from elsewhere.
    fn add_link(&self, span: &Span, to: &TraceContext);
}

/// Sets the bridge for the whole process, in place of that of the feature `opentelemetry`. Returns
/// false, and changes nothing, if a bridge was set before.
pub fn set_bridge(bridge: impl Bridge) -> bool {
    BRIDGE.set(Box::new(bridge)).is_ok()
}

/// Returns the context that a task or a signal gets if you create it now.
pub fn current() -> Option<TraceContext> {
    bridge()?.current()
}

/// Makes a new span the child of `parent`.
pub(crate) fn adopt(span: &Span, parent: Option<&TraceContext>) {
    parent.zip(bridge()).inspect(|(parent, bridge)| bridge.set_parent(span, parent));
}

/// Records the read of a signal in the sender's trace, and links that trace and the task's.
pub(crate) fn read_signal(task: &str, signal: &str, sender: Option<&TraceContext>) {
    let Some((sender, bridge)) = sender.zip(bridge()) else { return };
    let span = tracing::info_span!(target: "handover::task", parent: None, "signal", task, signal);
    bridge.set_parent(&span, sender);
    bridge.current().inspect(|reader| bridge.add_link(&span, reader));
    bridge.add_link(&Span::current(), sender);
}

fn bridge() -> Option<&'static dyn Bridge> {
    let custom = BRIDGE.get().map(Box::as_ref);
    #[cfg(feature = "opentelemetry")]
    let custom = custom.or(Some(&otel::OpenTelemetry));
    custom
}
