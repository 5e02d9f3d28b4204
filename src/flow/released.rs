//! The state of a flow, as 5d8bce0 wrote it: see [`crate::released`]. `tests/releases` resumes
//! flows of that release.

#![allow(clippy::unwrap_used)]

use bytes::Bytes;

use super::journal::{EntryKind, Journal, Stage};
use super::{StepError, StepErrorKind};
use crate::released::round_trip;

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
    assert_eq!(empty.rewound().first_unasked(), None);
    let mut journal = full.rewound();
    assert_eq!(journal.first_unasked(), Some("partial"));
    assert!(journal.get_mut("repeat").unwrap().may_lose_fields);
    for (path, kind, stage) in entries {
        assert_eq!(
            format!("{:?}", journal.ask(path, kind).unwrap().unwrap()),
            format!("{stage:?}")
        );
    }
}
