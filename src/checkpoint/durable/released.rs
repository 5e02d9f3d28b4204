//! The rows that 466079c wrote and 97261d2 did not: see [`crate::released`].

#![allow(clippy::unwrap_used)]

use serde_json::{from_value, json};
use uuid::Uuid;

use super::rows::{Record, Row, Table, long_key, open_output, seal_output};
use crate::checkpoint::envelope;
use crate::checkpoint::testing::{header, name, run, spec};
use crate::released::{check, recorded};
use crate::rules::claim::Cut;
use crate::rules::lease::Epoch;
use crate::rules::limits;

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
        let record = Record { spec: spec("t", 1), desired: None, deaths, end: None };
        vec![("resumed_after_quarantine".to_owned(), record.seal().unwrap())]
    };
    let [(_, row)] = recorded("rows_runs_with_deaths", write).try_into().unwrap();
    let Row::Run(record) = Row::open(Table::Runs, &row).unwrap() else { panic!("not a run") };
    assert_eq!(record.spec, spec("t", 1));
    assert_eq!(record.deaths.cut, Some(Cut { step: 4, times: 3 }));
    assert_eq!(record.deaths.running.map(|running| running.epoch), Some(Epoch(4)));
    assert_eq!(record.deaths.known.all(), 2);
    assert!(record.deaths.known.is_reopened());
}

/// A failed run keeps its last checkpoint in place of an output, under another key if it is long.
#[test]
fn last_states_of_the_second_release_are_read_and_written_alike() {
    let key = (name("t"), run(1));
    let last = (header("t", 3, 10, "w", b"s"), bytes::Bytes::from_static(b"s"));
    check(
        "rows_last_states",
        [("failed", last)],
        |(header, state)| seal_output(&key, &envelope::encode(header, state).unwrap()).unwrap().1,
        |row| envelope::decode(&open_output(row).unwrap().into()).unwrap(),
    );
    let long = || seal_output(&key, &vec![0; limits::OUTPUT + 1]).unwrap().0;
    let [(_, recorded)] =
        recorded("row_keys_of_long_states", || vec![("long".into(), long())]).try_into().unwrap();
    assert_eq!((long(), long_key(&key)), (recorded.clone(), recorded));
}
