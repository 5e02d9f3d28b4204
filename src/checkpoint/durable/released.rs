//! The rows that 466079c and later releases added: see [`crate::released`].

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use serde_json::{from_value, json};
use uuid::Uuid;

use super::rows::{Record, Row, Table, encode_output, long_key, open_output};
use super::{Op, tombstones};
use crate::checkpoint::envelope;
use crate::checkpoint::testing::{end, header, name, run, session, spec};
use crate::released::{
    check, check_wire, failed_attempts, flow_record, quiet_tombstone, recorded, trace,
};
use crate::rules::archive::{Archive, Body, Change, Tombstone};
use crate::rules::branch::Progress;
use crate::rules::claim::{InterruptedStep, Phase, RunContext};
use crate::rules::lease::Epoch;
use crate::rules::limits;
use crate::rules::stored::{StoredDeaths, StoredEnd};

#[test]
fn run_rows_of_the_second_release_keep_their_crashes() {
    let write = || {
        let deaths = json!({
            "d": {
                "p": 1, "r": 4, "t": true, "a": 2,
                "d": [{"e": 3, "n": "a", "l": 700, "r": 5, "i": 6, "t": true}],
                "m": [{"r": 8, "e": 1, "l": 20, "p": 0}],
            },
            "r": {"n": Uuid::from_u128(9), "e": 4, "v": 5, "s": 1_700_000_000, "m": 250},
            "c": {"step": 4, "times": 3},
        });
        let deaths = from_value(deaths).unwrap();
        let record = Record { spec: spec("t", 1), command: None, deaths, end: None };
        vec![("resumed_after_quarantine".to_owned(), record.to_frame().unwrap())]
    };
    let [(_, row)] = recorded("rows_runs_with_deaths", write).try_into().unwrap();
    let Row::Run(record) = Row::open(Table::Runs, &row).unwrap() else { panic!("not a run") };
    assert_eq!(record.spec, spec("t", 1));
    assert_eq!(record.deaths.interrupted_step, Some(InterruptedStep { step: 4, times: 3 }));
    assert_eq!(record.deaths.running.map(|running| running.epoch), Some(Epoch(4)));
    assert_eq!(record.deaths.earlier.total(), 2);
    assert!(record.deaths.earlier.is_quarantine_lifted());
}

/// A failed run keeps its last checkpoint in place of an output, under another key if it is long.
#[test]
fn last_states_of_the_second_release_are_read_and_written_alike() {
    let key = (name("t"), run(1));
    let last = (header("t", 3, 10, "w", b"s"), bytes::Bytes::from_static(b"s"));
    check(
        "rows_last_states",
        [("failed", last)],
        |(header, state)| encode_output(&key, &envelope::encode(header, state).unwrap()).unwrap().1,
        |row| envelope::decode(&open_output(row).unwrap().into()).unwrap(),
    );
    let long = || encode_output(&key, &vec![0; limits::OUTPUT + 1]).unwrap().0;
    let [(_, recorded)] =
        recorded("row_keys_of_long_states", || vec![("long".into(), long())]).try_into().unwrap();
    assert_eq!((long(), long_key(&key)), (recorded.clone(), recorded));
}

fn tombstone(phase: Phase) -> Tombstone {
    let has_failed = phase == Phase::Failed;
    let body = Body {
        record: None,
        output: (phase == Phase::Finished).then(|| "o".into()),
        note: "why".into(),
        args: "a".into(),
        nodes: Some(Box::default()),
        context: RunContext::boxed(Some(name("customer/7")), Some(trace())),
        progress: Some(Progress { done: 1, total: 2, note: "half".into() }),
    };
    Tombstone {
        name: name("t"),
        run: run(1),
        kind: spec("t", 1).kind,
        epoch: Epoch(3),
        session: session("a"),
        age: Duration::from_millis(1500),
        retention: Duration::from_secs(60),
        checkpointed: has_failed,
        pinned: has_failed,
        in_store: has_failed,
        was_quiet: false,
        is_closed_actor: false,
        is_resolved: false,
        body: (phase != Phase::Cancelled).then_some(body),
        phase,
    }
}

const WALL_MS: u64 = 1_700_000_000_000;

/// A tombstone's key and row.
fn put(tombstone: &Tombstone) -> (Vec<u8>, Vec<u8>) {
    match tombstones::op(&Change::Put(tombstone.clone()), WALL_MS) {
        Some(Op::Tombstone(key, Some(row))) => (key, row),
        _ => panic!("no row"),
    }
}

fn read(row: &[u8]) -> Tombstone {
    tombstones::open(row, WALL_MS).unwrap()
}

#[test]
fn tombstones_of_the_third_release_are_read_and_written_alike() {
    let all =
        [("finished", Phase::Finished), ("failed", Phase::Failed), ("cancelled", Phase::Cancelled)]
            .map(|(label, phase)| (label, tombstone(phase)));
    check("5d8bce0/rows_tombstones", all.clone(), |it| put(it).1, read);
    check("5d8bce0/row_keys", [("tombstone", put(&all[0].1).0)], Vec::clone, <[u8]>::to_vec);
    check_wire("5d8bce0/tombstones", all.clone());

    // Nodes compare their archives by these numbers.
    let digests = all.map(|(label, tombstone)| {
        let mut archive = Archive::default();
        assert!(archive.insert(&tombstone));
        let bucket = archive.next_bucket(0);
        (label, (bucket, archive.digest(bucket, None)))
    });
    check_wire("5d8bce0/archive_digests", digests);
}

#[test]
fn timelines_and_backoffs_of_the_fourth_release_are_read_and_written_alike() {
    let mut flow = tombstone(Phase::Finished);
    flow.body.as_mut().unwrap().record = flow_record().encode();
    check("91730a90/rows_tombstones", [("with_record", flow.clone())], |it| put(it).1, read);
    check_wire("91730a90/tombstones", [("with_record", flow)]);

    let record = Record {
        spec: spec("t", 1),
        command: None,
        deaths: StoredDeaths {
            failed_attempts: Some(Box::new(failed_attempts())),
            ..StoredDeaths::default()
        },
        end: Some(StoredEnd { record: flow_record().encode(), ..end("t", 3, Phase::Cancelled) }),
    };
    let open = |row| match Row::open(Table::Runs, row).unwrap() {
        Row::Run(record) => *record,
        _ => panic!("not a run"),
    };
    check(
        "91730a90/rows_runs",
        [("with_backoff_and_record", record)],
        |it| it.to_frame().unwrap(),
        open,
    );
}

#[test]
fn quiet_tombstones_of_the_fifth_release_are_read_and_written_alike() {
    check("62782459/rows_tombstones", [("quiet", quiet_tombstone())], |it| put(it).1, read);
}

#[test]
fn retries_and_closed_actors_of_the_sixth_release_are_read_and_written_alike() {
    let actor = Tombstone { is_closed_actor: true, ..tombstone(Phase::Finished) };
    check("9ed75392/rows_tombstones", [("closed_actor", actor.clone())], |it| put(it).1, read);
    check_wire("9ed75392/tombstones", [("closed_actor", actor)]);

    let deaths = StoredDeaths { retried_epoch: Some(Epoch(3)), ..StoredDeaths::default() };
    let record = Record { spec: spec("t", 1), command: None, deaths, end: None };
    let open = |row| match Row::open(Table::Runs, row).unwrap() {
        Row::Run(record) => *record,
        _ => panic!("not a run"),
    };
    check("9ed75392/rows_runs", [("retried", record)], |it| it.to_frame().unwrap(), open);
}
