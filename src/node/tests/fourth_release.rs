//! The messages and fields that 91730a90 added: see [`crate::released`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use crate::checkpoint::envelope;
use crate::checkpoint::testing::{claim, header, name, position, run, session, spec};
use crate::node::wire::delta::CheckpointDelta;
use crate::node::wire::question::{Question, Reply};
use crate::node::wire::{Answer, Query, Wire};
use crate::released::{check, check_wire, failed_attempts, flow_record, parse, round_trip};
use crate::rules::archive::Tombstone;
use crate::rules::branch::{Header, Progress, Wait};
use crate::rules::claim::{Claim, DesiredState, Phase, RunCommand, RunContext, Spec, UnreadableBy};
use crate::rules::controls::{ControlChange, Settings, Target};
use crate::rules::delta::{Signature, fingerprint};
use crate::rules::ids::Kind;
use crate::rules::lease::Epoch;
use crate::rules::message::Message;
use crate::rules::pauses::RunPauses;
use crate::rules::record::{NodeRecord, NodeState, Versions};
use crate::rules::timeline::FlowRecord;
use crate::rules::undo::{self, UndoStage};
use crate::task::last::Ending;

#[test]
fn gossip_is_read_and_written_alike() {
    let running = || claim("t", 3, Phase::Running);
    let unread = UnreadableBy { revisions: Vec::new(), error: "why".into(), only_args: true };
    let claims = [
        ("backoff", Claim { failed_attempts: Some(Box::new(failed_attempts())), ..running() }),
        ("unread_args", Claim { unreadable_by: Some(Box::new(unread)), ..running() }),
        ("undo_failed", Claim { note: format!("{}why", undo::FAILED_PREFIX), ..running() }),
        (
            "not_undone",
            Claim { note: undo::mark_pending("why".into()), ..claim("t", 3, Phase::Failed) },
        ),
    ];
    check_wire("91730a90/claims", claims);
    let context =
        RunContext { key: Some(name("customer/7")), key_limit: Some(3), ..RunContext::default() };
    let limited = Spec { context: Some(context.into()), ..spec("t", 1) };
    check_wire("91730a90/specs", [("with_limit", limited)]);
    let node: NodeRecord = parse(json!({
        "address": "127.0.0.1:7000", "revision": "r1", "since_ms": 5, "max_running": 100,
        "kinds": {"flow": Versions::UNDOING}, "location": {"zone": "z", "host": "h", "kernel": 9},
        "inspects": true, "retires": true, "reads_commands": true, "applies_deltas": true,
        "dismisses": true, "serves": true,
    }));
    check_wire("91730a90/nodes", [("with_all_features", node)]);
}

#[test]
fn commands_are_read_and_written_alike() {
    let desired = |want| DesiredState {
        name: name("t"),
        run: run(1),
        version: 2,
        writer: session("a"),
        command: want,
        log: flow_record().commands,
        pauses: RunPauses::default().after_command(RunCommand::Pause, 10).after_command(want, 30),
        failure: (want == RunCommand::Undo).then(|| "why".to_owned().into()),
    };
    let wants = [
        ("pause", RunCommand::Pause),
        ("undo", RunCommand::Undo),
        ("retry_undo", RunCommand::RetryUndo),
        ("cancel_without_undo", RunCommand::CancelWithoutUndo),
    ];
    check_wire("91730a90/desires", wants.map(|(label, want)| (label, desired(want))));
}

#[test]
fn checkpoint_headers_are_read_and_written_alike() {
    let plain = || header("t", 3, 10, "w", b"s");
    let wait = Wait { ms: 9000, reads_messages: false, failures: 3, is_backoff: true };
    let full = Header {
        wait: Some(wait),
        ended_wait: Some(Wait { ms: 20_000, reads_messages: true, failures: 0, is_backoff: false }),
        trail: Some(flow_record().trail),
        children: Some(Arc::new(parse(json!(["child"])))),
        failure: Some("why".to_owned().into()),
        attachment: Some("a".into()),
        ..plain()
    };
    let undoing = |stage: UndoStage| Header { state_version: stage.version(), ..plain() };
    let headers = [
        ("with_all_fields", full),
        ("undo_pending", undoing(UndoStage::Pending)),
        ("undo_begun", undoing(UndoStage::Begun)),
        ("undo_done", undoing(UndoStage::Done)),
    ];
    check_wire("91730a90/headers", headers);
}

#[test]
fn timelines_are_read_and_written_alike() {
    let mut long = flow_record();
    for step in vec![long.trail.0[0].clone(); 100] {
        Arc::make_mut(&mut long.trail).push(step);
    }
    assert!(!long.trail.0[0].earlier_steps.is_empty() && long.trail.0[0].omitted_before > 0);
    let evicted = FlowRecord { evicted_steps: Some(7), ..FlowRecord::default() };
    check(
        "91730a90/flow_records",
        [("every_call", flow_record()), ("long", long), ("evicted", evicted)],
        |record| record.encode().unwrap().to_vec(),
        |bytes| FlowRecord::decode(bytes).unwrap(),
    );
    let progress = Progress { done: 1, total: 2, note: "half".into() };
    check(
        "91730a90/store_endings",
        [("finished", (Some(progress), Some(Box::new(flow_record()))))],
        |value| {
            let (progress, record) = value.clone();
            Ending { progress, record }.encode().unwrap().to_vec()
        },
        |bytes| {
            Ending::read(&Bytes::from_static(bytes)).map(|it| (it.progress, it.record)).unwrap()
        },
    );
}

/// A later build may find other pieces, but must apply these.
#[test]
fn recorded_delta_gives_its_checkpoint() {
    let checkpoint = |seq: u64| {
        let state = Bytes::from_iter((0..seq).flat_map(|it| it.pow(5).to_be_bytes()));
        (header("t", 3, seq, "w", &state), state)
    };
    let (base, next) = (checkpoint(1000), checkpoint(1001));
    let whole = |(header, state): &(Header, Bytes)| envelope::encode(header, state).unwrap();
    let [frame] = round_trip("91730a90/deltas", || {
        let delta = CheckpointDelta {
            claim: claim("t", 3, Phase::Running),
            spec: spec("t", 1),
            in_step: Duration::from_millis(1500),
            position: next.0.position,
            base: base.0.position,
            base_writer: session("w"),
            delta: Signature::new(&whole(&base), 1).diff(&whole(&next)).0.unwrap(),
        };
        [("appended", Wire::Delta(Box::new(delta)))]
    });
    let Wire::Delta(delta) = frame else { panic!("{frame:?}") };
    let Some(Message::Checkpoint { header, state, .. }) = delta.apply(&base.0, &base.1) else {
        panic!("the delta does not fit its base");
    };
    assert_eq!((header, state), next);
    // A delta in Postgres names its base by this number.
    check_wire("91730a90/delta_fingerprints", [("base", fingerprint(&whole(&base)))]);
}

#[test]
fn messages_between_machines_are_read_and_written_alike() {
    let overloaded = Message::State {
        state: NodeState::Cordoned,
        version: 2,
        unstoppable: Vec::new(),
        blocking: Vec::new(),
        overloaded: true,
    };
    let transferred = Message::Transferred {
        name: name("t"),
        run: run(1),
        epoch: Epoch(3),
        final_checkpoint: None,
        holders: vec![session("a")],
    };
    let ended = Message::Ended {
        claim: claim("t", 3, Phase::Finished),
        spec: spec("t", 1),
        output: Some("o".into()),
        last_state: None,
        age: Duration::ZERO,
        record: flow_record().encode(),
    };
    let messages =
        [("overloaded", overloaded), ("with_holders", transferred), ("with_record", ended)];
    check_wire("91730a90/messages", messages);
}

#[test]
fn controls_and_questions_are_read_and_written_alike() {
    let ask = |question| Wire::Query { id: 1, query: Query::Inspect(Box::new(question)) };
    let mut settings = Settings::default();
    for target in [Target::kind("k").unwrap(), Target::key("customer/7").unwrap()] {
        settings.record_change(&ControlChange::Pause(target.clone(), "outage".into()), 10);
        settings.record_change(&ControlChange::Resume(target), 30);
    }
    // The data directory in `tests/releases` fixes how the name is derived.
    let dismissal = Tombstone {
        name: name("handover.dismissed/7"),
        run: run(1),
        kind: Kind::new("handover.dismissed").unwrap(),
        phase: Phase::Cancelled,
        epoch: Epoch(3),
        session: session("a"),
        age: Duration::ZERO,
        retention: Duration::from_secs(60),
        checkpointed: false,
        pinned: false,
        in_store: false,
        was_quiet: false,
        is_closed_actor: false,
        is_resolved: false,
        body: None,
    };
    let entries = [
        ("step", "interrupted"),
        ("sleep", "open"),
        ("signal", "expired"),
        ("child", "done"),
        ("undo", "done"),
        ("error", "failed"),
        ("command", "done"),
    ];
    let entries = entries.map(|(kind, outcome)| {
        json!({
            "at_unix_ms": 1, "kind": kind, "name": "n", "outcome": outcome, "took_ms": 2,
            "attempts": 3, "error": "why", "signal": "s", "left_out_before": 4,
        })
    });
    let tasks = Reply::Tasks(parse(json!([{
        "name": "t", "kind": "k", "state": "failed", "node": "a", "run": run(1),
        "why": {"reason": "dismissed", "text": "failed", "needs_you": false}, "unread_signals": 2,
        "timeline": {"entries": entries, "steps_left_out": 5, "commands_left_out": 6},
    }])));
    let frames = [
        ("delta_refused", Wire::DeltaRefused { name: name("t"), position: position(3, 10) }),
        ("ended_pauses", ask(Question::Settings(settings))),
        ("dismiss", ask(Question::Dismiss(Box::new(dismissal)))),
        ("tasks_reply", Wire::Answer { id: 1, answer: Some(Answer::Inspected(Box::new(tasks))) }),
    ];
    check_wire("91730a90/frames", frames);
}
