//! The state of a flow, as releases wrote it: see [`crate::released`]. `tests/releases` resumes
//! their flows.

#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use serde_json::json;

use super::journal::{EntryKind, Journal, Stage};
use super::{StepError, StepErrorKind};
use crate::released::{parse, round_trip};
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
