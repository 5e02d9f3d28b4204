//! Keyed calls and events, on links and in checkpoints, as releases wrote them: see [`crate::released`].

#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use serde_json::json;
use uuid::Uuid;

use super::attachment::{Attachment, Contents};
use super::keys::Outcome;
use super::older_keys::OlderKeys;
use super::{Batch, Fetch, Receipts};
use crate::checkpoint::envelope;
use crate::checkpoint::testing::{header, name};
use crate::messaging::log::{Log, Page};
use crate::messaging::wire_message::{CallId, Purpose, Undelivered, WireMessage};
use crate::msgpack;
use crate::released::{check, check_wire, parse, round_trip};
use crate::rules::lease::Epoch;
use crate::rules::names::Scope;

/// The events 5 to 7, with a rollback before the last one.
fn page() -> Page {
    parse(json!({"r": 171, "n": 4, "a": [30, 0], "e": [[[30, 0], ["a", "b"]], [[31, 6], ["c"]]]}))
}

#[test]
fn wire_messages_of_the_fourth_release_are_read_and_written_alike() {
    let post = |purpose| WireMessage::Post {
        to: name("t"),
        body: "b".into(),
        call: Some(1),
        number: None,
        from: None,
        purpose: Some(purpose),
        left_ms: None,
    };
    let (run, key, epoch) = (Uuid::from_u128(9), 1 << 100, Epoch(3));
    let call_id = CallId {
        key,
        is_named: true,
        caller: 2,
        number: 4,
        floor: 3,
        patience_ms: 5,
        ..CallId::lasting("")
    };
    let fetch =
        Fetch { run, epoch, after: Log::of(page()).position(7), saved: Some(6), waits: true };
    let wire_messages = [
        ("keyed", post(Purpose::Keyed(call_id))),
        ("recall", post(Purpose::Recall(run, key))),
        ("confirm", post(Purpose::Confirm(2, 4))),
        ("fetch", post(Purpose::Fetch(fetch))),
        ("flush", post(Purpose::Flush)),
        ("forwarded", post(Purpose::Forwarded)),
        ("broadcast", WireMessage::Broadcast { to: vec![(name("t"), 2)], body: "b".into() }),
        (
            "reply_interrupted",
            WireMessage::Reply { call: 1, result: Err(Undelivered::Interrupted) },
        ),
        ("reply_forgotten", WireMessage::Reply { call: 1, result: Err(Undelivered::Forgotten) }),
    ];
    check_wire(
        "91730a90/letters",
        wire_messages.map(|(label, wire_message)| (label, (Scope::All, wire_message))),
    );
    let batch = Batch { page: page(), saved: 6, epoch, is_closed: true, is_last: false };
    check_wire("91730a90/event_batches", [("two_eras", batch)]);
}

#[test]
fn keys_and_events_of_the_fourth_release_are_found_in_both_places() {
    let keys = vec![
        (1 << 100, true, None, Outcome::Answered("a".into())),
        (2, false, Some((3, 4, 5)), Outcome::Unanswered),
        (6, true, None, Outcome::Forgotten),
    ];
    let contents = Contents {
        older_keys: Vec::new(),
        keys,
        events: page(),
        saved: 6,
        promised: 9,
        confirmed: 8,
        tentative: Vec::new(),
    };
    let bytes = msgpack::encode(&contents).unwrap();
    let plain = || (header("t", 3, 10, "w", b"s"), Bytes::from_static(b"s"));
    check(
        "91730a90/attachments",
        [
            ("in_header", Attachment::InHeader(bytes.clone())),
            ("behind_state", Attachment::BehindState(bytes)),
        ],
        |attachment| {
            let (mut header, mut state) = plain();
            attachment.attach(&mut header, &mut state);
            envelope::encode(&header, &state).unwrap()
        },
        |checkpoint| {
            let (mut header, mut state) = envelope::decode(&checkpoint.into()).unwrap();
            let attachment = Attachment::take(&mut header, &mut state);
            assert_eq!((header, state), plain());
            assert_eq!(attachment.contents().unwrap(), contents);
            attachment
        },
    );
}

#[test]
fn wire_messages_of_the_fifth_release_are_read_and_written_alike() {
    let lasting = WireMessage::Post {
        to: name("t"),
        body: "b".into(),
        call: Some(1),
        number: None,
        from: None,
        purpose: Some(Purpose::Keyed(CallId::lasting("key"))),
        left_ms: Some(1500),
    };
    let refusal = |why| WireMessage::Reply { call: 1, result: Err(why) };
    let wire_messages = [
        ("lasting_with_deadline", lasting),
        ("reply_expired", refusal(Undelivered::Expired)),
        ("reply_failed", refusal(Undelivered::Failed("why".into()))),
        ("reply_closed", refusal(Undelivered::Closed)),
    ];
    check_wire(
        "62782459/letters",
        wire_messages.map(|(label, wire_message)| (label, (Scope::All, wire_message))),
    );
}

#[test]
fn tentative_events_and_receipts_of_the_fifth_release_keep_their_meaning() {
    let contents = Contents { events: page(), tentative: vec![6, 7], ..Contents::default() };
    check_wire("62782459/attachments", [("with_tentative_events", contents)]);

    let [complete, partial] = round_trip::<Receipts, 2>("62782459/receipts", || {
        let records = [(7_u128, true, None::<()>, Outcome::Answered("a".into()))];
        let receipts =
            |is_complete| msgpack::decode(&msgpack::encode(&(&records, is_complete)).unwrap());
        [("complete", receipts(true).unwrap()), ("partial", receipts(false).unwrap())]
    });
    assert_eq!(complete.answer(7), Ok("a".into()));
    assert_eq!(complete.answer(8), Err(Undelivered::Unknown));
    assert_eq!(partial.answer(8), Err(Undelivered::Ended));
}

#[test]
fn call_ids_and_older_keys_of_the_sixth_release_keep_their_meaning() {
    let call_id = CallId { is_suspect: true, rereads: true, ..CallId::lasting("key") };
    check_wire("9ed75392/tickets", [("suspect_that_rereads", call_id)]);

    let outcomes =
        [(1, Outcome::Unanswered), (2, Outcome::Forgotten), (3, Outcome::Answered("a".into()))];
    let [contents] = round_trip("9ed75392/attachments", || {
        let (mut keys, mut space) = (OlderKeys::default(), usize::MAX);
        for (key, outcome) in &outcomes {
            keys.push(*key, outcome, 5);
        }
        [(
            "with_older_keys",
            Contents { older_keys: keys.chunks(&mut space), ..Contents::default() },
        )]
    });
    let mut keys = OlderKeys::restore(contents.older_keys);
    keys.expire(600_005);
    for (key, outcome) in outcomes {
        assert_eq!(keys.get(key), Some(outcome));
    }
    keys.expire(600_006);
    assert_eq!(keys.get(1), None);
}
