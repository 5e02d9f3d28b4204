//! An actor's state, output and messages, as releases wrote them: see [`crate::released`].
//! `tests/releases` resumes their actors, and fixes their idempotency keys.

#![allow(clippy::unwrap_used)]

use bytes::Bytes;

use super::messages::encode_message;
use super::stored::{
    Action, ActorMeta, CLOSED, Last, OutboxEntry, Stored, closing_event, state_in_closing_event,
};
use crate::checkpoint::testing::name;
use crate::node::{ActorCommand, SYSTEM};
use crate::released::{check, check_wire, round_trip};
use crate::rules::actors::DELETED_OUTPUT;

#[test]
fn actor_state_of_the_fifth_release_keeps_its_agenda() {
    let parcel = |action| OutboxEntry {
        key: "ab/1".into(),
        action,
        to: name("k/1"),
        kind: "k".into(),
        body: "b".into(),
    };
    let meta = ActorMeta {
        alarm_unix_ms: Some(9),
        alarms: 2,
        posted: 3,
        outbox: [Action::Start, Action::Send, Action::SendOrReopen].map(parcel).into(),
        is_closed: true,
        ..ActorMeta::default()
    };
    let [new, full] = round_trip::<Stored<u64>, 2>("62782459/actor_states", || {
        [("new", Stored::default()), ("with_all_fields", Stored { actor: meta.clone(), state: 7 })]
    });
    assert_eq!((new.actor, full.actor, full.state), (ActorMeta::default(), meta, 7));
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
        |state| [CLOSED, &crate::tasks::encode(state).unwrap()].concat(),
        |event| crate::tasks::decode(event.strip_prefix(CLOSED).unwrap()).unwrap(),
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
            let (handler, message, reopens): (String, Bytes, bool) =
                crate::tasks::decode(bytes).unwrap();
            (handler, crate::tasks::decode(&message).unwrap(), reopens)
        },
    );
}

#[test]
fn actor_state_of_the_sixth_release_keeps_its_dead_letters_and_times() {
    let parcels = [Action::Start, Action::Send, Action::SendOrReopen].map(|action| OutboxEntry {
        key: "ab/1".into(),
        action,
        to: name("k/1"),
        kind: "k".into(),
        body: "b".into(),
    });
    let times = ActorMeta {
        blank_until_ms: Some(5),
        used_ms: Some(6),
        suspect: Some(7),
        crashers: vec![8],
        ..ActorMeta::default()
    };
    let [timed, mut buried] = round_trip::<Stored<u64>, 2>("9ed75392/actor_states", || {
        let mut buried = ActorMeta { outbox: parcels.to_vec(), ..ActorMeta::default() };
        buried.outbox.iter_mut().for_each(|parcel| parcel.bury("two\nlines"));
        buried.fail_alarm("late");
        [("with_times", times.clone()), ("with_dead_letters", buried)]
            .map(|(label, actor)| (label, Stored { actor, state: 7 }))
    });
    assert_eq!(timed.actor, times);
    assert_eq!(buried.actor.deliverable().count(), 0);
    assert!(buried.actor.forget_failed_alarm());
    assert_eq!(buried.actor.revive(), parcels);
}

#[test]
fn ends_of_actors_of_the_sixth_release_keep_their_meaning() {
    let [deleted, closed] = round_trip::<Option<Last<u64>>, 2>("9ed75392/actor_outputs", || {
        let last = Last { state: Some((7,)), keys: "k".into(), version: Some(2) };
        [("deleted", None), ("with_version", Some(last))]
    });
    assert_eq!(crate::tasks::encode(&deleted).unwrap(), DELETED_OUTPUT);
    assert_eq!(closed.map(|last| (last.state, last.version)), Some((Some((7,)), Some(2))));
    check(
        "9ed75392/actor_events",
        [("closed_with_version", (&[7_u8][..], Some(2)))],
        |(state, version)| closing_event(state, version.unwrap()).to_vec(),
        |event| state_in_closing_event(event).unwrap(),
    );
}

#[test]
fn commands_to_actors_of_the_sixth_release_are_read_and_written_alike() {
    let commands = [
        ("retry", ActorCommand::Retry),
        ("set_aside", ActorCommand::SetAside),
        ("drop_dead_letters", ActorCommand::DropDeadLetters),
        ("delete", ActorCommand::Delete),
        ("delete_if_blank", ActorCommand::DeleteIfBlank),
    ];
    check_wire("9ed75392/actor_commands", commands);
}
