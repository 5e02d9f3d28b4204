//! An actor's state, output and messages, as 62782459 wrote them: see [`crate::released`].
//! `tests/releases` resumes that release's actors, and fixes their idempotency keys.

#![allow(clippy::unwrap_used)]

use bytes::Bytes;

use super::messages::encode_message;
use super::stored::{Action, Agenda, CLOSED, Last, Parcel, Stored};
use crate::checkpoint::testing::name;
use crate::node::SYSTEM;
use crate::released::{check, round_trip};

#[test]
fn actor_state_of_the_fifth_release_keeps_its_agenda() {
    let parcel = |action| Parcel {
        key: "ab/1".into(),
        action,
        to: name("k/1"),
        kind: "k".into(),
        body: "b".into(),
    };
    let agenda = Agenda {
        alarm_unix_ms: Some(9),
        alarms: 2,
        posted: 3,
        outbox: [Action::Start, Action::Send, Action::SendOrReopen].map(parcel).into(),
        is_closed: true,
        ..Agenda::default()
    };
    let [new, full] = round_trip::<Stored<u64>, 2>("62782459/actor_states", || {
        [
            ("new", Stored::default()),
            ("with_all_fields", Stored { actor: agenda.clone(), state: 7 }),
        ]
    });
    assert_eq!((new.actor, full.actor, full.state), (Agenda::default(), agenda, 7));
}

#[test]
fn closed_actor_of_the_fifth_release_keeps_its_last_state() {
    let states = [Some((Some(7),)), Some((None,)), None];
    let outputs = round_trip::<Last<Option<u64>>, 3>("62782459/actor_outputs", || {
        let [kept, none, dropped] =
            states.map(|state| Last { state, keys: "k".into(), version: None });
        [("kept", kept), ("state_is_none", none), ("too_large", dropped)]
    });
    assert!(outputs.iter().all(|last| last.keys == "k"));
    assert_eq!(outputs.map(|last| last.state), states);
    check(
        "62782459/actor_events",
        [("closed", 7_u64)],
        |state| [CLOSED, &crate::encode(state).unwrap()].concat(),
        |event| crate::decode(event.strip_prefix(CLOSED).unwrap()).unwrap(),
    );
}

#[test]
fn messages_to_actors_of_the_fifth_release_are_read_and_written_alike() {
    let messages = [
        ("call", "add", 7_u32, false),
        ("reopening", "add", 7, true),
        ("snapshot", SYSTEM, 1, false),
    ];
    check(
        "62782459/actor_messages",
        messages.map(|(label, handler, it, reopens)| (label, (handler.to_owned(), it, reopens))),
        |(handler, message, reopens)| encode_message(handler, message, *reopens).unwrap().to_vec(),
        |bytes| {
            let (handler, message, reopens): (String, Bytes, bool) = crate::decode(bytes).unwrap();
            (handler, crate::decode(&message).unwrap(), reopens)
        },
    );
}
