//! The messages and fields that 9ed75392 added: see [`crate::released`].

use bytes::Bytes;
use serde_json::json;

use crate::checkpoint::testing::{claim, header, name, session};
use crate::msgpack;
use crate::node::wire::question::Question;
use crate::node::wire::{Query, Wire};
use crate::released::{check_wire, parse};
use crate::rules::branch::{ClockRestart, Header, RunStart};
use crate::rules::claim::{Claim, Phase};
use crate::rules::declared::{DeclaredMark, DeclaredNames};
use crate::rules::ids::Kind;
use crate::rules::lease::Epoch;
use crate::rules::names::{Message, Meta, Scope, WireRecord, Written};
use crate::rules::record::{CheckState, Load, NodeRecord};

#[test]
fn gossip_is_read_and_written_alike() {
    let declared = Claim { is_declared: true, ..claim("t", 4, Phase::Running) };
    let deleted =
        Claim { output_expired: true, note: "deleted".into(), ..claim("t", 4, Phase::Finished) };
    check_wire("9ed75392/claims", [("declared", declared), ("deleted_actor", deleted)]);
    let node: NodeRecord = parse(json!({
        "address": "127.0.0.1:7000", "revision": "r1", "since_ms": 5, "max_running": 100, "kinds": {},
    }));
    let declared = DeclaredNames::of([(&name("t"), &Kind::new("k").unwrap())]);
    let node = NodeRecord { declared, reports_lost: true, orders_holders: true, ..node };
    check_wire("9ed75392/nodes", [("with_new_features", node)]);
    let checks = [("pending", CheckState::Pending), ("overdue", CheckState::Overdue)];
    let loads = checks.map(|(label, check)| (label, Load { check, ..Load::default() }));
    check_wire("9ed75392/loads", loads);
}

#[test]
fn headers_keep_the_declaration_and_the_restarted_clock() {
    let declared =
        Header { declared: Some(DeclaredMark::default()), ..header("t", 3, 10, "w", b"s") };
    check_wire("9ed75392/headers", [("declared", declared)]);
    let restart = Some(ClockRestart { epoch: Epoch(3), paused_ms: 1500 });
    let start = RunStart { unix_ms: 5, was_retried: true, restart };
    check_wire("9ed75392/run_starts", [("restarted", start)]);
}

#[test]
fn messages_about_locks_and_lost_peers_are_read_and_written_alike() {
    let meta: Meta = msgpack::decode(&msgpack::encode(&Bytes::from_static(b"m")).unwrap()).unwrap();
    let change = |seq| Written(seq, name("n"), WireRecord(2, 3, meta.clone()), None);
    let delta = Message::Delta {
        of: session("a"),
        after: 0,
        upto: 2,
        start_head: 2,
        pruned_upto: 0,
        pruned_epoch: 0,
        ack: false,
        more: false,
        changes: vec![change(1), change(2)],
        kinds: parse(json!({"l": [1], "r": [2]})),
    };
    let names = |message| Wire::Names(Scope::All, Some(message));
    let query = Query::Inspect(Box::new(Question::DismissLost(session("b").node)));
    let frames = [
        ("delta_with_kinds", names(delta)),
        ("waiting", names(Message::Waiting { locks: vec![(name("n"), 5, 2)] })),
        ("successors", names(Message::Successors { locks: vec![(name("n"), 3, session("b"))] })),
        ("dismiss_lost", Wire::Query { id: 1, query }),
    ];
    check_wire("9ed75392/frames", frames);
}
