#![allow(clippy::unwrap_used, clippy::expect_used)]

use serde_json::{from_value, json};
use uuid::Uuid;

use super::*;
use crate::inspect::Happened;
use crate::inspect::log::{Log, Record};
use crate::node::wire::{Answer, Query, Wire};
use crate::released::check_wire;
use crate::rules::ids::{Name, NodeId, SessionId};

/// Released builds say these, too.
#[test]
fn questions_and_history_that_came_later_are_read_and_written_alike() {
    let (name, node) = (Name::new("t").unwrap(), NodeId::new("a").unwrap());
    let ask = |question| Wire::Query { id: 1, query: Query::Inspect(Box::new(question)) };
    let reply = |reply| Wire::Answer { id: 1, answer: Some(Answer::Inspected(Box::new(reply))) };
    let why = json!({"reason": "failing", "text": "fails", "advice": "mend", "command": "c", "needs_you": true});
    let task = json!({
        "name": "t", "kind": "k", "state": "running", "node": "a", "why": why, "unanswered": "moved",
        "run": {"number": 1, "uuid": Uuid::from_u128(2)}, "activity": {"attempts": 3, "last_error": "e"},
    });
    let brief = json!({
        "report": {"ready": true, "longest_step": {"task": "t", "step_ms": 4}, "drain": {"total": 2}},
        "tasks": 2, "stop": "wait", "stop_text": "wait", "needs_you": 1,
        "troubles": [["key", {"task": "t", "node": "a", "why": why, "alike": 5}]],
    });
    let stop = json!({
        "node": "a", "verdict": "no", "text": "no", "tasks": 1, "budget_ms": 9, "only_here": ["t"],
        "obstacles": [{"reason": "voters", "verdict": "no", "text": "t", "advice": "a"}],
        "takers": [{"node": "b", "tasks": 1}], "moves": [{"task": "t", "to": "b"}],
        "long_steps": [{"task": "t", "step_ms": 10}], "votes": {"staying": 1, "needed": 2},
    });
    let entries = json!([
        {"conflict": {"kept": "a", "stopped": "b", "overlap_ms": 1, "twice": true}},
        {"moved": {"from": "a", "to": "b", "cause": "crash", "gap_ms": 1, "redone_ms": 2, "step": 3}},
        {"moves": {"count": 1, "longest_gap_ms": 2, "redone_ms": 3}},
        {"failing": {"attempts": 8, "error": "e"}},
        {"halted": {"state": "parked", "why": "w"}},
        {"ordered": {"order": "move to", "node": "b"}},
        {"joined": {"revision": "r"}},
        {"draining": {"tasks": 1}},
        {"drained": {"moved": 1, "parked": 2, "cut": 3, "left": 4, "elapsed_ms": 5}},
        {"crashed": {"node": "b", "process": 1, "silent": true, "tasks": 2}},
    ]);
    let (mut log, empty) = (Log::new(7, 100), Log::new(8, 100));
    for what in from_value::<Vec<Happened>>(entries).unwrap() {
        log.record(Record { at_ms: 200, node: node.clone(), task: Some(name.clone()), what });
    }
    let to = SessionId::new(node.clone(), Uuid::from_u128(3));
    let frames = [
        ("tasks", ask(Question::Tasks(vec![name.clone()]))),
        ("troubled", ask(Question::Troubled)),
        ("brief", ask(Question::Brief)),
        ("stop", ask(Question::Stop)),
        ("promise", ask(Question::Promise { to, ticket: 4 })),
        ("withdraw", ask(Question::Withdraw { ticket: 4 })),
        ("order", ask(Question::Order(NodeOrder::Drain))),
        ("tasks_reply", reply(Reply::Tasks(vec![from_value(task).unwrap()]))),
        ("troubled_reply", reply(Reply::Troubled(vec![name]))),
        ("brief_reply", reply(Reply::Brief(from_value(brief).unwrap()))),
        ("stop_reply", reply(Reply::Stop(from_value(stop).unwrap()))),
        ("promised", reply(Reply::Promised { votes: true })),
        ("taken", reply(Reply::Taken { by: node, left_ms: 5 })),
        ("done", reply(Reply::Done)),
        ("missed", Wire::Missed(log.seen())),
        ("happened", Wire::Happened(Box::new(log.missing(&empty.seen(), 300)))),
    ];
    check_wire("inspection", frames);
}
