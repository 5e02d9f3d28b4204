//! The bridge to `tracing-opentelemetry`.

use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, TraceContextExt, TraceFlags};
use tracing::Span;
use tracing_opentelemetry::{OpenTelemetrySpanExt, get_otel_context};
use tracing_subscriber::registry::{LookupSpan, Registry};

use super::{Bridge, TraceContext};

pub(super) struct OpenTelemetry;

impl Bridge for OpenTelemetry {
    fn current(&self) -> Option<TraceContext> {
        let context = nearest_exported().unwrap_or_else(Context::current);
        let span = context.span();
        let it = Some(span.span_context()).filter(|it| it.is_valid())?;
        let parent = format!("00-{}-{}-{:02x}", it.trace_id(), it.span_id(), it.trace_flags());
        TraceContext::new(&parent, &it.trace_state().header())
    }

    fn set_parent(&self, span: &Span, parent: &TraceContext) {
        if let Some(parent) = remote(parent) {
            // Fails if this process has no tracer, or filters the span out.
            let _ = span.set_parent(Context::new().with_remote_span_context(parent));
        }
    }

    fn add_link(&self, span: &Span, to: &TraceContext) {
        remote(to).into_iter().for_each(|to| span.add_link(to));
    }
}

/// The context of the current span, or of its nearest ancestor that the layer's filter lets through.
fn nearest_exported() -> Option<Context> {
    Span::current().with_subscriber(|(id, dispatch)| {
        get_otel_context(id, dispatch).or_else(|| {
            let span = dispatch.downcast_ref::<Registry>()?.span(id)?;
            span.scope().skip(1).find_map(|ancestor| get_otel_context(&ancestor.id(), dispatch))
        })
    })?
}

fn remote(context: &TraceContext) -> Option<SpanContext> {
    let (trace, span, flags) = context.ids()?;
    let state = context.tracestate().parse().unwrap_or_default();
    Some(SpanContext::new(trace.into(), span.into(), TraceFlags::new(flags), true, state))
}
