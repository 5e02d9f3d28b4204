//! The state, args and messages of `handover.inbox`, as releases wrote them: see [`crate::released`].

#![allow(clippy::unwrap_used)]

use super::*;
use crate::checkpoint::testing::name;
use crate::released::{round_trip, trace};
use crate::tasks::Signal;

/// The id is derived from the key, and must stay the same for a repeated signal to be recognised.
fn signal(key: &str) -> StoredSignal {
    let mut signal = Signal::new("approved").encode(&true, Some(key)).unwrap();
    signal.trace = (key == "unread").then(trace);
    signal
}

#[test]
fn inbox_state_of_the_third_release_keeps_its_meaning() {
    let (read, unread) = (signal("read"), signal("unread"));
    let [empty, used] = round_trip("5d8bce0/inbox_states", || {
        let mut state = InboxState::default();
        assert!(state.inbox.push(read.clone()) && state.inbox.push(unread.clone()));
        state.inbox.consume(&[read.id]);
        [("empty", InboxState::default()), ("read_and_unread", state)]
    });
    assert_eq!(empty.inbox.ids().count(), 0);
    assert_eq!(Vec::from_iter(used.inbox.ids()), [read.id, unread.id]);
    assert_eq!(Vec::from_iter(used.inbox.missing_signals(&SignalFilter::default())), [&unread]);
    let again = SignalFilter { redeliver: vec![read.id], ..SignalFilter::default() };
    assert_eq!(Vec::from_iter(used.inbox.missing_signals(&again)), [&read, &unread]);

    let [args]: [<InboxTask as Task>::Args; 1] =
        round_trip("5d8bce0/inbox_args", || [("task", name("t"))]);
    let [output]: [<InboxTask as Task>::Output; 1] =
        round_trip("5d8bce0/inbox_outputs", || [("ids", vec![-1, 2])]);
    assert_eq!((args, output), (name("t"), vec![-1, 2]));
}

#[test]
fn inbox_messages_of_the_third_release_keep_their_meaning() {
    let [send, consume, fetch, watch] = round_trip("5d8bce0/inbox_requests", || {
        let filter = || SignalFilter { known: [-1].into(), redeliver: vec![2] };
        [
            ("send", InboxRequest::Send(signal("unread"))),
            ("consume", InboxRequest::Consume(vec![-1])),
            ("fetch", InboxRequest::Fetch(filter())),
            ("watch", InboxRequest::Watch(filter())),
        ]
    });
    assert!(matches!(send, InboxRequest::Send(it) if it == signal("unread")));
    assert!(matches!(consume, InboxRequest::Consume(ids) if ids == [-1]));
    assert!(matches!(fetch, InboxRequest::Fetch(it) if it.known.contains(&-1)));
    assert!(matches!(watch, InboxRequest::Watch(it) if it.redeliver == [2]));

    let [full, page] = round_trip("5d8bce0/inbox_replies", || {
        let page =
            InboxReply { signals: vec![signal("read")], has_more: true, ..InboxReply::default() };
        [("full", InboxReply { is_full: true, ..InboxReply::default() }), ("page", page)]
    });
    assert!(full.is_full && page.has_more);
    assert_eq!(page.signals, [signal("read")]);
}

#[test]
fn forwarded_signals_of_the_fourth_release_keep_their_meaning() {
    let [state] = round_trip("91730a90/inbox_states", || {
        [(
            "ended",
            InboxState { last_reads: vec![-1], accounted: [2].into(), ..InboxState::default() },
        )]
    });
    assert_eq!((state.last_reads, state.accounted), (vec![-1], [2].into()));
    let [forward, last_reads, list] = round_trip("91730a90/inbox_requests", || {
        [
            ("forward", InboxRequest::Forward(signal("read"))),
            ("last_reads", InboxRequest::LastReads(vec![-1])),
            ("list", InboxRequest::List { has_ended: true }),
        ]
    });
    assert!(matches!(forward, InboxRequest::Forward(it) if it == signal("read")));
    assert!(matches!(last_reads, InboxRequest::LastReads(ids) if ids == [-1]));
    assert!(matches!(list, InboxRequest::List { has_ended: true }));
    let [reply] = round_trip("91730a90/inbox_replies", || {
        [("listed", InboxReply { ids: vec![-1, 2], ..InboxReply::default() })]
    });
    assert_eq!(reply.ids, [-1, 2]);
}
