//! The messages and fields that 62782459 added: see [`crate::released`].

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use uuid::Uuid;

use crate::checkpoint::testing::{header, name, run, session, spec};
use crate::node::wire::question::{NodeOrder, Question, Reply};
use crate::node::wire::{Answer, Query, Wire};
use crate::released::{check, check_wire, last_run, parse, quiet_tombstone, stop_record};
use crate::rules::branch::Header;
use crate::rules::claim::{RunContext, Spec};
use crate::rules::controls::Settings;
use crate::rules::family::HandledKeys;
use crate::rules::import::ImportStage;
use crate::rules::message::Message;
use crate::rules::record::{Load, NodeRecord};
use crate::rules::restart::RestartStatus;
use crate::rules::{aside, family, undo};
use crate::store::Report;
use crate::task::failed_children::ChildKeys;

#[test]
fn gossip_is_read_and_written_alike() {
    let context = RunContext {
        priority: Some(-5),
        fan_out_limit: Some(3),
        abandoned_by: Some(Box::new(session("a"))),
        replaced_run: Some(Uuid::from_u128(9)),
        ..RunContext::default()
    };
    let spec = Spec { context: Some(context.into()), ..spec("t", 1) };
    check_wire("62782459/specs", [("with_all_fields", spec)]);
    let node: NodeRecord = parse(json!({
        "address": "127.0.0.1:7000", "revision": "r1", "since_ms": 5, "max_running": 100, "kinds": {},
    }));
    let node = NodeRecord { tells_runs: true, orders_restarts: true, ..node };
    check_wire("62782459/nodes", [("with_new_features", node)]);
    let stages = [
        ("no_store", ImportStage::NoStore),
        ("undecided", ImportStage::Undecided),
        ("waiting", ImportStage::Waiting),
        ("claiming", ImportStage::Claiming),
        ("closing", ImportStage::Closing),
        ("copying", ImportStage::Copying),
        ("finishing", ImportStage::Finishing),
        ("done", ImportStage::Done),
    ];
    let load = |import| Load { import, import_left: 2, ..Load::default() };
    check_wire("62782459/loads", stages.map(|(label, stage)| (label, load(stage))));
}

#[test]
fn handled_failures_beyond_the_list_keep_their_hashes() {
    let listed =
        HandledKeys(Vec::from_iter((0..HandledKeys::MAX).map(|it| name(&format!("child/{it}")))));
    let hash = xxhash_rust::xxh3::xxh3_64(b"pages/") as u32;
    let full = Header {
        children: Some(Arc::new(listed)),
        more_handled: Some(hash.to_be_bytes().to_vec().into()),
        ..header("t", 3, 10, "w", b"s")
    };
    let keys = ChildKeys::of(&full).unwrap();
    assert!(keys.covers("pages/7") && !keys.covers("other/7"));
    check_wire("62782459/headers", [("with_more_handled", full)]);
}

#[test]
fn restart_status_is_read_and_written_alike() {
    let status = RestartStatus {
        record: stop_record(),
        peers_at_crash: [session("e").node].into(),
        is_current: true,
        is_drained: true,
        has_unshared: true,
        spreading_time_left: Duration::from_millis(1500),
        has_unclaimed: true,
    };
    let statuses = [("empty_restart", RestartStatus::default()), ("restart", status)];
    let messages = statuses.map(|(label, it)| (label, Message::Restart { status: Box::new(it) }));
    check_wire("62782459/messages", messages);
}

#[test]
fn questions_are_read_and_written_alike() {
    let query = |query| Wire::Query { id: 1, query };
    let ask = |question| query(Query::Inspect(Box::new(question)));
    let answer = |answer| Wire::Answer { id: 1, answer: Some(answer) };
    let mut settings = Settings::default();
    settings.set_missed_store(10);
    let tasks = Reply::Tasks(parse(json!([{
        "name": "t", "kind": "k", "state": "running", "node": "a", "run": run(1),
        "why": {"reason": "waits_for_answer", "text": "waits", "needs_you": false},
        "activity": {"asked": "other"},
    }])));
    let tombstone = Some(Box::new(quiet_tombstone()));
    let frames = [
        ("last_run", query(Query::LastRun { name: name("t") })),
        ("no_last_run", answer(Answer::LastRun { last: None, tombstone: None })),
        ("retired_last_run", answer(Answer::LastRun { last: Some(last_run()), tombstone })),
        ("events", query(Query::Events { name: name("t"), run: run(1) })),
        ("reveal_one", ask(Question::Reveal(Some(name("t"))))),
        ("reveal_all", ask(Question::Reveal(None))),
        ("stop_waiting", ask(Question::Order(NodeOrder::StopWaiting))),
        ("missed_store", ask(Question::Settings(settings))),
        ("tasks_reply", answer(Answer::Inspected(Box::new(tasks)))),
    ];
    check_wire("62782459/frames", frames);
}

/// Nodes that share only Postgres read each other's reports as JSON.
#[test]
fn reports_are_read_and_written_alike() {
    let report = Report {
        parked: Some("cause".into()),
        reason: "parked".into(),
        needs_you: true,
        text: "text".into(),
        advice: Some("advice".into()),
        command: Some("handover resume t".into()),
    };
    check(
        "62782459/reports",
        [("parked", report)],
        |report| serde_json::to_vec(report).unwrap(),
        |bytes| serde_json::from_slice(bytes).unwrap(),
    );
}

/// A run's keys derive from its first name, which nodes read from these names.
#[test]
fn failures_are_set_aside_under_the_same_names() {
    let named = |first: &str| aside::new_name(&name(first), family::tag(run(1))).to_string();
    let texts = [
        ("name", named("t")),
        ("clipped_name", named(&"ü".repeat(120))),
        ("undone_error", aside::new_error(&undo::mark_pending("why".into()))),
    ];
    check_wire("62782459/set_aside", texts);
}
