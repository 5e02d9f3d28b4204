//! Trace contexts reach the spans that OpenTelemetry's SDK exports. This is a program of its own,
//! because it sets the global subscriber.

#![allow(clippy::unwrap_used, clippy::expect_used)]

#[allow(dead_code, reason = "other tests use the rest")]
mod support;

use std::sync::LazyLock;
use std::time::Duration;

use handover::Timing;
use handover::prelude::*;
use opentelemetry::trace::{SpanId, TraceId, TracerProvider};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use tokio::sync::Mutex;
use tracing::level_filters::LevelFilter;
use tracing::{Instrument, debug_span, info_span};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::prelude::*;

use self::support::{Server, until};

const APPROVED: Signal<()> = Signal::new("approved");

/// Receives the spans of the whole process, so the tests take turns.
static EXPORTER: LazyLock<Mutex<InMemorySpanExporter>> = LazyLock::new(|| {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    tracing_subscriber::registry().with(layer).with(LevelFilter::INFO).init();
    Mutex::new(exporter)
});

/// Waits for a signal, and then runs a child.
struct Order;

impl Flow for Order {
    const KIND: &'static str = "order";
    type Args = ();
    type Output = ();

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<()> {
        f.signal("approval", APPROVED).await?;
        let order = f.name().to_owned();
        f.child::<Ship>("ship", order).await
    }
}

struct Ship;

impl Task for Ship {
    const KIND: &'static str = "ship";
    type Args = String;
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, order: &String, (): &mut ()) -> Result<Step<()>> {
        info_span!("carrier", task = order).in_scope(|| Ok(Step::Done(())))
    }
}

async fn node(id: &str, server: Option<&Server>, seed: Option<&Node>) -> Node {
    let mut timing = Timing::default();
    timing.solo_after = Duration::from_millis(200);
    let node = Node::builder(observer::cluster_name()).node_id(id).revision("r1").timing(timing);
    let node =
        seed.into_iter().fold(node.task(Order).task(Ship), |node, seed| node.seeds(seed.address()));
    let node = match server {
        Some(server) => node.store(server.store().await),
        None => node.queue().in_memory(),
    };
    let node = node.start().await.unwrap();
    node.wait_for(1 + usize::from(seed.is_some())).await.unwrap();
    node
}

fn find<'a>(spans: &'a [SpanData], name: &str, task: &str) -> &'a SpanData {
    let is_of_task = |span: &&SpanData| {
        span.attributes.iter().any(|it| it.key.as_str() == "task" && it.value.as_str() == task)
    };
    spans
        .iter()
        .filter(is_of_task)
        .find(|span| span.name == name)
        .unwrap_or_else(|| panic!("{task} has no span {name}"))
}

/// A span and its exported ancestors.
fn ancestry<'a>(spans: &'a [SpanData], span: &'a SpanData) -> Vec<&'a SpanData> {
    let parent = |child: &&SpanData| {
        spans.iter().find(|it| it.span_context.span_id() == child.parent_span_id)
    };
    std::iter::successors(Some(span), parent).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_on_another_node_descend_from_the_request_that_started_the_task() {
    check_spans(None).await;
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn spans_descend_from_the_request_through_postgres() {
    LazyLock::force(&EXPORTER); // before the server sets a subscriber of its own
    check_spans(Some(&Server::new().await)).await;
}

#[test]
fn context_is_found_inside_spans_that_the_layer_filters_out() {
    for activates_contexts in [true, false] {
        let tracer = SdkTracerProvider::builder().build().tracer("test");
        let layer = tracing_opentelemetry::layer().with_tracer(tracer);
        let layer =
            layer.with_context_activation(activates_contexts).with_filter(LevelFilter::INFO);
        // Another layer wants the debug spans, as a log does.
        let log = tracing_subscriber::fmt::layer().with_test_writer();
        let subscriber = tracing_subscriber::registry().with(layer).with(log);
        let _default = tracing::subscriber::set_default(subscriber);
        let request = info_span!("request");
        let expected = request.in_scope(handover::trace::current);
        assert!(expected.is_some());
        let inner = request.in_scope(|| debug_span!("outer").in_scope(|| debug_span!("inner")));
        assert_eq!(request.in_scope(|| inner.in_scope(handover::trace::current)), expected);
        // A spawned future enters only its own span.
        assert_eq!(inner.in_scope(handover::trace::current), expected);
        assert_eq!(debug_span!("alone").in_scope(handover::trace::current), None);
        // Middleware may attach a context without a span of `tracing`.
        let _attached = request.context().attach();
        assert_eq!(handover::trace::current(), expected);
    }
}

async fn check_spans(server: Option<&Server>) {
    let exporter = EXPORTER.lock().await;
    exporter.reset();
    let (request, webhook) =
        (|task| info_span!("request", task), |task| info_span!("webhook", task));
    let in_sql = |trace: u128, call: &str| {
        format!(
            "begin; select handover.set_trace('00-{trace:032x}-{:016x}-01', 'a=b'); select handover.{call}; commit",
            9
        )
    };
    let (a, mut names) = (node("a", server, None).await, vec!["run", "enqueue"]);
    a.run::<Order>("run", ()).instrument(request("run")).await.unwrap();
    a.enqueue::<Order>("enqueue", (), Enqueue::default())
        .instrument(request("enqueue"))
        .await
        .unwrap();
    if let Some(server) = server {
        let db = server.client().await;
        let start = async { handover_postgres::start::<Order>(&db, "transaction", &()).await };
        start.instrument(request("transaction")).await.unwrap();
        names.push("transaction");
        server.execute(&in_sql(7, "start('sql', 'order')")).await;
        let asleep = "select count(wake_at) from handover.tasks";
        until("all sleep in the store", async || server.number(asleep).await == 4).await;
    }
    let b = node("b", server, Some(&a)).await;
    a.leave().await.unwrap();
    let mut shown = Vec::new();
    for name in &names {
        let order = b.get::<Order>(name);
        async { order.signal(APPROVED, ()).await }.instrument(webhook(*name)).await.unwrap();
        order.output().await.unwrap();
        shown.push(b.task(name).info().await.unwrap().traceparent.unwrap());
    }
    if let Some(server) = server {
        server.execute(&in_sql(8, "signal('sql', 'approved')")).await;
        b.get::<Order>("sql").output().await.unwrap();
    }
    b.leave().await.unwrap();

    let spans = exporter.get_finished_spans().unwrap();
    for (name, shown) in names.iter().zip(shown) {
        let (line, request) = (
            ancestry(&spans, find(&spans, "carrier", name)),
            &find(&spans, "request", name).span_context,
        );
        assert_eq!(
            Vec::from_iter(line.iter().map(|it| &*it.name)),
            ["carrier", "task", "step", "task", "request"],
            "{name}"
        );
        assert!(line.iter().all(|span| span.span_context.trace_id() == request.trace_id()));
        assert_eq!(shown, format!("00-{}-{}-01", request.trace_id(), request.span_id()));
        let (read, sender) =
            (find(&spans, "signal", name), find(&spans, "webhook", name).span_context.span_id());
        assert_eq!(
            (read.parent_span_id, read.links[0].span_context.trace_id()),
            (sender, request.trace_id())
        );
        assert_eq!(line[3].links[0].span_context.span_id(), sender);
    }
    if server.is_some() {
        let line = ancestry(&spans, find(&spans, "carrier", "sql"));
        let context = &line[0].span_context;
        assert_eq!(
            (context.trace_id(), line[3].parent_span_id),
            (TraceId::from(7), SpanId::from(9))
        );
        assert_eq!(context.trace_state().header(), "a=b");
        assert_eq!(find(&spans, "signal", "sql").span_context.trace_id(), TraceId::from(8));
    }
}
