//! The state of a flow, as releases wrote it: see [`crate::released`]. `tests/releases` resumes
//! their flows.

#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use serde_json::json;

use super::journal::{EntryKind, Journal, Stage};
use super::{StepError, StepErrorKind};
use crate::released::{parse, round_trip};
use crate::task::inputs::Fingerprint;
use crate::task::undo::{UndoCause, UndoState};

#[test]
fn flow_state_of_the_third_release_keeps_its_meaning() {
    let value = || Bytes::from_static(&[7]);
    let failed = |kind| Stage::Failed(StepError { step: "s".into(), kind, message: "why".into() });
    let entries = [
        ("optional", EntryKind::Step, Stage::Done(value())),
        ("partial", EntryKind::Step, Stage::Begun(Some(value()))),
        ("unknown", EntryKind::Step, failed(StepErrorKind::OutcomeUnknown)),
        ("sleep", EntryKind::Sleep, Stage::Waiting(Some(9))),
        ("signal", EntryKind::Signal, failed(StepErrorKind::TimedOut)),
        ("child", EntryKind::Child, failed(StepErrorKind::Failed)),
        ("children", EntryKind::Children, Stage::Waiting(None)),
        ("all", EntryKind::All, Stage::Begun(None)),
        ("repeat", EntryKind::Repeat, Stage::Round(3, value())),
    ];
    let [empty, full] = round_trip("5d8bce0/flow_states", || {
        let mut journal = Journal::default();
        for (path, kind, stage) in entries.clone() {
            journal.create(path, kind, stage, path == "optional");
        }
        journal.get_mut("repeat").unwrap().may_lose_fields = true;
        [("empty", Journal::default()), ("every_stage", journal)]
    });
    assert_eq!(empty.rewound().first_unasked(""), None);
    let mut journal = full.rewound();
    assert_eq!(journal.first_unasked(""), Some("partial"));
    assert!(journal.get_mut("repeat").unwrap().may_lose_fields);
    for (path, kind, stage) in entries {
        assert_eq!(
            format!("{:?}", journal.ask(path, kind).unwrap().unwrap()),
            format!("{stage:?}")
        );
    }
}

#[test]
fn undos_of_the_fourth_release_keep_their_order() {
    let failure = || UndoCause::Failure("why".into());
    let [mut pending, cancelled, failed] = round_trip::<Journal, 3>("91730a90/flow_states", || {
        let (step, done) = (EntryKind::Step, Stage::Done(Bytes::from_static(&[7])));
        let journal = |undoing: Option<UndoCause>| {
            parse(json!({
                "created": 4, "undoing": undoing,
                "earlier": [{"forgotten": {"n": 1, "k": step, "s": done, "u": "Due"}}],
                "flow": {
                    "flight": {"n": 2, "k": step, "s": done, "u": "Due", "j": 2, "a": "plane"},
                    "hotel": {"n": 3, "k": step, "s": Stage::Begun(None), "u": "Due", "j": 2,
                        "f": {"count": 2, "retry_at": 9, "is_requested": true, "error": "why"}},
                    "undone": {"n": 4, "k": step, "s": done, "u": "Done", "p": true, "m": true},
                },
            }))
        };
        [("pending", None), ("cancelled", Some(UndoCause::Cancel)), ("failed", Some(failure()))]
            .map(|(label, cause)| (label, journal(cause)))
    });
    assert_eq!(pending.undo_state(), UndoState::Pending);
    assert_eq!(pending.get_mut("hotel").unwrap().failures.as_ref().unwrap().retry_at, 9);
    for (mut journal, cause) in [(cancelled, UndoCause::Cancel), (failed, failure())] {
        for path in ["hotel", "flight", "forgotten"] {
            assert_eq!(journal.next_undo(), Some(path));
            journal.end_undo(path);
        }
        assert_eq!(journal.undo_state(), UndoState::Done(cause));
    }
}

#[test]
fn inputs_and_output_of_the_fifth_release_keep_their_meaning() {
    let inputs = [Fingerprint::of(&json!({"page": 1, "tags": ["a"]})), Fingerprint::of(&"b")];
    let inputs = json!({"children": {"f": inputs}, "waived": {"f": [], "w": true}});
    let [journal] = round_trip::<Journal, 1>("62782459/flow_states", || {
        let journal = json!({
            "flow": {}, "created": 4, "inputs": inputs, "output": [7], "misordered": "loop#2",
            "writer": [9, 4],
        });
        [("with_all_fields", parse(journal))]
    });
    assert_eq!(json!(journal.inputs), inputs);
    assert_eq!(journal.output.as_deref(), Some(&[7][..]));
    assert_eq!(journal.misordered.as_deref(), Some("loop#2"));
}

/// A later build may find other pieces, but must apply these.
#[test]
fn earlier_rounds_of_the_fifth_release_are_restored_from_deltas() {
    let round = |number: u64| {
        let value = (0..number).flat_map(|it| it.pow(5).to_be_bytes());
        Stage::Round(number, value.collect())
    };
    let [mut journal] = round_trip::<Journal, 1>("62782459/flow_rounds", || {
        let mut journal = Journal::default();
        journal.create("loop", EntryKind::Repeat, round(200), false);
        for number in 200..203 {
            let step = format!("loop#{number}/step");
            journal.create(&step, EntryKind::Step, Stage::Done(Bytes::from_static(&[7])), false);
            journal.mark_undo(&step);
            journal.advance("loop", round(number + 1));
        }
        [("two_deltas", journal)]
    });
    assert!(matches!(journal.stage("loop#200"), Some(Stage::Round(_, value)) if value[0] == 0xc1));
    for number in 200..203 {
        let restored = journal.past_round("loop", &format!("loop#{number}/step")).unwrap();
        assert_eq!(format!("{:?}", restored.unwrap()), format!("{:?}", round(number)));
    }
}

/// The keys of a step's calls to actors derive from these numbers.
#[test]
fn rounds_of_asks_of_the_sixth_release_are_kept() {
    let [mut journal] = round_trip::<Journal, 1>("9ed75392/flow_states", || {
        let entry = json!({"n": 1, "k": EntryKind::Step, "s": Stage::Begun(None), "r": 2});
        [("rewound", parse(json!({"flow": {"ask": entry}, "created": 1, "rewinds": 3})))]
    });
    assert_eq!((journal.rewinds, journal.get_mut("ask").unwrap().ask_round), (3, 2));
}
