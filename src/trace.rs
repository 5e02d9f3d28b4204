//! Carries the W3C trace context of a caller into the spans of a task, on any node.
//!
//! With the feature `opentelemetry`, the library reads and sets that context through
//! `tracing-opentelemetry` 0.34, and needs no setup. For any other version, implement [`Bridge`]
//! and call [`set_bridge`]. `docs/operations/tracing.md` lists the spans.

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
