//! The messages and fields that 5d8bce0 added: see [`crate::released`]. The messages with
//! tombstones are in [`super::released`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use uuid::Uuid;

use crate::checkpoint::testing::{claim, header, name, run, spec};
use crate::node::wire::question::{Question, Reply};
use crate::node::wire::{Answer, Query, Wire};
use crate::released::{check, check_wire, parse, settings, trace};
use crate::rules::branch::{Header, RunStart, Trail, TrailStep, Wait};
use crate::rules::claim::{Claim, Phase, RunContext, Spec};
use crate::rules::inbox::SignalMarks;
use crate::rules::nodes::Nodes;
use crate::rules::rates::{Permits, Rate};
use crate::rules::record::NodeRecord;
use crate::store::Work;

#[test]
fn gossip_is_read_and_written_alike() {
    let running = || claim("t", 3, Phase::Running);
    let waits = Claim { mostly_waits: true, ..running() };
    let cleared = Claim { deaths: parse(json!({"p": 1, "c": 2, "a": 1})), ..running() };
    check_wire("5d8bce0/claims", [("waits", waits), ("cleared", cleared)]);
    let context = RunContext::boxed(Some(name("customer/7")), Some(trace()));
    check_wire("5d8bce0/specs", [("with_context", Spec { context, ..spec("t", 1) })]);
    let node: NodeRecord = parse(json!({
        "address": "127.0.0.1:7000", "revision": "r1", "since_ms": 5, "kinds": {},
        "max_running": 100, "inspects": true, "retires": true,
    }));
    check_wire("5d8bce0/nodes", [("retires", node)]);
}

#[test]
fn checkpoint_headers_are_read_and_written_alike() {
    let step = TrailStep {
        name: "charge".into(),
        began_ms: 5,
        took_ms: Some(6),
        retries: 2,
        has_failed: true,
        ..TrailStep::default()
    };
    let header = Header {
        start: Some(RunStart::new(4).for_retry()),
        wait: Some(Wait { ms: 9000, reads_messages: true, failures: 3, is_backoff: false }),
        ended_wait: None,
        signals: Some(Arc::new(SignalMarks {
            read: vec![-1],
            redeliver: vec![2],
            awaited: vec![name("s")],
        })),
        trail: Some(Arc::new(Trail(vec![step]))),
        children: None,
        more_handled: None,
        declared: None,
        failure: None,
        attachment: None,
        ..header("t", 3, 10, "w", b"s")
    };
    check_wire("5d8bce0/headers", [("with_all_fields", header)]);
}

#[test]
fn placement_and_trace_in_a_store_are_read_and_written_alike() {
    let nodes = Some(Box::new(Nodes::all().labelled(["gpu"]).unwrap()));
    check(
        "5d8bce0/store_nodes",
        [("with_trace", (nodes, RunContext::boxed(None, Some(trace()))))],
        |value| {
            let (nodes, context) = value.clone();
            Work::of(&Spec { nodes, context, ..spec("t", 1) }).nodes.to_vec()
        },
        |bytes| {
            let work = Work { nodes: Bytes::from_static(bytes), ..Work::of(&spec("t", 1)) };
            let spec = work.into_spec(name("t"), Uuid::nil()).unwrap();
            (spec.nodes, spec.context)
        },
    );
}

#[test]
fn controls_and_questions_are_read_and_written_alike() {
    let query = |query| Wire::Query { id: 1, query };
    let ask = |question| query(Query::Inspect(Box::new(question)));
    let reply = |reply| Wire::Answer { id: 1, answer: Some(Answer::Inspected(Box::new(reply))) };
    let step =
        json!({"name": "s", "began_unix_ms": 1, "took_ms": 2, "attempts": 3, "failed": true});
    let tasks = json!([{
        "name": "t", "kind": "k", "state": "running", "node": "a", "run": run(1),
        "why": {"reason": "sleeping", "text": "sleeps", "needs_you": false},
        "activity": {"steps": [step]}, "rest": "sleeping", "ended_unix_ms": 4, "key": "customer/7",
        "traceparent": trace().traceparent(), "children_prefix": "t/",
    }]);
    let count = |rest| json!({"kind": "k", "state": "running", "rest": rest, "tasks": 2});
    let brief = json!({
        "report": {}, "tasks": 6, "stop": "yes", "stop_text": "yes", "needs_you": 0, "troubles": [],
        "counts": [count("awake"), count("sleeping"), count("held")],
        "throttles": [{"key": "geocoder", "rate": "10/s", "waiting": 3}],
    });
    let samples = json!([{"kind": "k", "minute": 9, "stats": {
        "started": 1, "wait_sum_ms": 2, "wait_max_ms": 3, "finished": 4, "failed": 5,
        "failed_attempts": 6, "backlog": 7,
    }}]);
    let (key, rate) = (name("geocoder"), Rate::new(3, Duration::from_millis(1500)));
    let frames = [
        ("state", query(Query::State { name: name("t"), run: run(1) })),
        ("current_kind", query(Query::CurrentKind { name: name("t") })),
        ("settings", ask(Question::Settings(settings()))),
        ("reserve", ask(Question::Reserve { key, rate, wanted: 2 })),
        ("resting", ask(Question::Resting)),
        ("ends", ask(Question::Ends)),
        ("samples", ask(Question::Samples { first: 9, minutes: 60 })),
        ("reserved", reply(Reply::Reserved(Permits::new(Duration::from_millis(1500), 2)))),
        (
            "resting_reply",
            reply(Reply::Resting { sleeping: vec![name("t")], held: vec![name("u")] }),
        ),
        ("ends_reply", reply(Reply::Ends(vec![(name("t"), 4)]))),
        ("samples_reply", reply(Reply::Samples(parse(samples)))),
        ("tasks_reply", reply(Reply::Tasks(parse(tasks)))),
        ("brief_reply", reply(Reply::Brief(parse(brief)))),
    ];
    check_wire("5d8bce0/frames", frames);
}
