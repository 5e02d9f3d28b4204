//! The state, args and messages of `handover.queue`, as releases wrote them: see [`crate::released`].

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::mem::discriminant;

use serde_json::{from_value, json};

use super::cancellations::Cancelled;
use super::listing::{Page, Query};
use super::messages::{Ask, Child, Follow, Found};
use super::task::QueueState;
use super::*;
use crate::checkpoint::testing::{name, spec};
use crate::released::{last_run, round_trip, trace};
use crate::rules::claim::RunContext;
use crate::rules::queue::{ObservedRun, Queue};
use crate::store::{End, Limit, Stage, Waits};
use crate::task::Task;

const LATER_MS: u64 = 1_800_000_000_000;

fn waiter(task: &str, priority: i32, not_before_ms: u64, limit: Option<u32>) -> QueuedTask {
    let limit = limit.map(|max| (name("customer/7"), max));
    QueuedTask { spec: spec(task, 1), priority, not_before_ms, limit }
}

fn run() -> Uuid {
    spec("t", 1).run.uuid
}

fn starts(queue: &Queue) -> Vec<Name> {
    let mut queue = queue.clone();
    let start = || {
        let name = queue.next(&BTreeSet::new())?.spec.name.clone();
        queue.observe(&name, Some(ObservedRun::Live(run())));
        Some(name)
    };
    std::iter::from_fn(start).collect()
}

fn every_stage() -> QueueState {
    let mut kept = QueueState::default();
    for waiter in [
        waiter("started", 0, 0, Some(1)),
        waiter("older", 0, 0, None),
        waiter("blocked", 0, 0, Some(1)),
        waiter("urgent", 5, 0, None),
        waiter("later", 9, LATER_MS, None),
        waiter("cancelled", 0, 0, None),
    ] {
        kept.queue.add(waiter);
    }
    kept.queue.observe(&name("started"), Some(ObservedRun::Live(run())));
    kept.queue.cancel(&name("cancelled"), run());
    kept
}

#[test]
fn queue_state_of_the_second_release_keeps_its_meaning() {
    let [()] = round_trip::<<QueueTask as Task>::Args, 1>("queue_args", || [("none", ())]);
    let states = || [("empty", QueueState::default()), ("every_stage", every_stage())];
    let [empty, QueueState { mut queue, .. }] = round_trip("queue_states", states);
    assert_eq!((empty.queue.queued(), queue.queued()), (0, 4));

    assert_eq!(queue.release_due(LATER_MS - 1), Some(LATER_MS));
    assert_eq!(starts(&queue), ["urgent", "older"].map(name));
    assert_eq!(queue.get(&name("older")).unwrap().spec, spec("older", 1));
    assert_eq!(queue.cancelled(&name("cancelled")), Some((run(), &spec("t", 1).kind)));

    let is_blocked = |queue: &Queue| queue.is_limited(queue.get(&name("blocked")).unwrap());
    assert!(is_blocked(&queue));
    queue.catch_up(|task| (*task == name("started")).then(|| ObservedRun::Ended(run())));
    assert!(!is_blocked(&queue), "the end of `started` frees its slot");

    queue.add(waiter("newer", 0, 0, None));
    assert_eq!(starts(&queue), ["urgent", "older", "blocked", "newer"].map(name));
}

#[test]
fn queue_requests_of_the_second_release_keep_their_meaning() {
    let asks = || {
        let read = Ask::read(name("t"), None);
        let of_run = Ask { run: Some(run()), ..read.clone() };
        let add = Some((waiter("t", 5, LATER_MS, Some(3)), true));
        let (add, cancel) = (Ask { add, ..of_run.clone() }, Ask { cancel: true, ..of_run });
        [("read", read), ("add", add), ("cancel", cancel)]
    };
    let [read, add, cancel] = round_trip("queue_requests", asks);
    assert_eq!((read.name, read.run, read.add, read.cancel), (name("t"), None, None, false));
    assert_eq!(add.add, Some((waiter("t", 5, LATER_MS, Some(3)), true)));
    assert_eq!((cancel.run, cancel.cancel), (Some(run()), true));
}

#[test]
fn queue_replies_of_the_second_release_keep_their_meaning() {
    let replies = || {
        let found = || Found::ready(run(), spec("t", 1).kind);
        [
            ("unknown", None),
            ("ready", Some(found())),
            ("later", Some(Found { not_before_ms: Some(LATER_MS), ..found() })),
            ("blocked", Some(Found { limit: Some((name("customer/7"), 3)), ..found() })),
            ("started", Some(Found { started: true, ..found() })),
            ("cancelled", Some(Found { cancelled: true, ..found() })),
        ]
    };
    let stages = round_trip("queue_replies", replies).map(|it| Some(it?.into_record().stage));
    let expected = [
        None,
        Some(Stage::Waiting(Waits::Room)),
        Some(Stage::Waiting(Waits::Time(LATER_MS))),
        Some(Stage::Waiting(Waits::Limit(Limit { key: name("customer/7"), max: 3 }))),
        Some(Stage::Started),
        Some(Stage::Ended(End::Cancelled)),
    ];
    assert_eq!(stages, expected);
}

#[test]
fn queue_state_of_the_third_release_keeps_its_meaning() {
    let [QueueState { queue, .. }] = round_trip("5d8bce0/queue_states", || {
        let (mut kept, mut keyed) =
            (QueueState::default(), waiter("keyed", 0, 0, Some(i32::MAX as u32)));
        keyed.spec.context = RunContext::boxed(Some(name("customer/7")), Some(trace()));
        kept.queue.add(keyed);
        kept.queue.add(waiter("urgent", 5, 0, None));
        kept.queue.observe(&name("urgent"), Some(ObservedRun::Live(run())));
        kept.queue.add_follow_up(waiter("followed", 0, 0, None), Some(Uuid::from_u128(9)));
        [("key_priority_and_follow_up", kept)]
    });
    let keyed = queue.get(&name("keyed")).unwrap();
    assert_eq!((keyed.key(), keyed.spec.trace()), (Some(&name("customer/7")), Some(&trace())));
    assert!(queue.is_follow_up(&name("followed")) && !queue.is_follow_up(&name("keyed")));
}

#[test]
fn queue_messages_of_the_third_release_keep_their_meaning() {
    let [follow, child, count, lists @ ..] = round_trip("5d8bce0/queue_requests", || {
        let read = || Ask::read(name("t"), None);
        let list = |order| {
            let scope = json!({
                "prefix": "p", "after": "a", "folded": true, "key": "k", "since_ms": 1, "until_ms": 2,
            });
            let selection = json!({
                "scope": scope, "sleeping": false, "kinds": ["k"], "waiting": true,
                "cancelled": true, "order": order, "descending": true, "offset": 3, "limit": 4,
            });
            Ask { query: Some(Query::List(from_value(selection).unwrap())), ..read() }
        };
        let follow = Some(Follow { any_run: true, cancelled: Some(run()) });
        let child = Some(Child { spec: spec("t", 1), is_refused: true });
        [
            ("follow", Ask { follow, ..read() }),
            ("child", Ask { child, ..read() }),
            ("count", Ask { query: Some(Query::Count), ..read() }),
            ("list_by_name", list("Name")),
            ("list_by_kind", list("Kind")),
            ("list_by_state", list("State")),
            ("list_by_creation", list("Created")),
        ]
    });
    assert!(follow.follow.is_some_and(|it| it.any_run && it.cancelled == Some(run())));
    assert!(QueueCall::from(child).needs_queue() && matches!(count.query, Some(Query::Count)));
    assert!(lists.iter().all(|list| matches!(list.query, Some(Query::List(_)))));

    let found = || {
        let (key, args, nodes) = (Some(name("customer/8")), "a".into(), "n".into());
        Found { key, args, nodes, ..Found::ready(run(), spec("t", 1).kind) }
    };
    let [reply] = round_trip("5d8bce0/queue_replies", || [("with_work", found())]);
    assert_eq!((reply.key.clone(), reply.into_record()), (found().key, found().into_record()));
    round_trip::<Page, 1>("5d8bce0/queue_pages", || {
        let tally = json!({"runs": 3, "sleeping": 1, "blocked": 2, "due_since_ms": 4});
        let page = json!({"runs": [["t", found()]], "total": 3, "counts": [["k", true, tally]]});
        [("runs_and_counts", from_value(page).unwrap())]
    });
}

#[test]
fn queue_messages_of_the_fourth_release_keep_their_meaning() {
    let (hold_back, retry) = (Some((spec("t", 1).kind, 1500)), Some((name("customer/7"), 3)));
    let [held, cancelled, retried] = round_trip("91730a90/queue_requests", || {
        let read = || Ask::read(name("t"), None);
        [
            ("hold_back", Ask { hold_back: hold_back.clone(), ..read() }),
            ("cancelled_after", Ask { cancelled_after: Some(run()), ..read() }),
            ("retry", Ask { retry: retry.clone(), ..read() }),
        ]
    });
    assert_eq!(
        (held.hold_back, cancelled.cancelled_after, retried.retry),
        (hold_back, Some(run()), retry)
    );
    round_trip::<Cancelled, 2>("91730a90/queue_cancellations", || {
        let reply = |names| from_value(json!({"names": names, "last": run()})).unwrap();
        [("named", reply(Some(["t"]))), ("forgotten", reply(None))]
    });
}

#[test]
fn queue_messages_of_the_fifth_release_keep_their_meaning() {
    let [undo, add] = round_trip("62782459/queue_requests", || {
        let read = || Ask::read(name("t"), None);
        let mut first = waiter("t", 0, 0, None);
        first.mark_as_first_run();
        [
            ("undo", Ask { undo: Some(-5), ..read() }),
            ("first_run", Ask { add: Some((first, false)), last: Some(last_run()), ..read() }),
        ]
    });
    assert_eq!((undo.undo, add.last), (Some(-5), Some(last_run())));
    let (first, _) = add.add.unwrap();
    assert!(first.joins_retained_run() && !first.joins_any_run());
}

/// Each action and its fields. The first ten are in the order of their precedence.
fn calls() -> [(Action, Ask); 11] {
    let read = || Ask::read(name("t"), Some(run()));
    let (kind, limit) = (spec("t", 1).kind, (name("customer/7"), 3));
    let (waiter, last) = (waiter("t", 5, LATER_MS, Some(3)), Some(last_run()));
    let follow = |any_run| Some(Follow { any_run, cancelled: Some(run()) });
    let add = Add { waiter: waiter.clone(), again: true, follow: follow(true), last: last.clone() };
    let child = Child { spec: spec("t", 1), is_refused: true };
    let retry = |undo| {
        let limit = limit.clone();
        (Action::Retry { limit: limit.clone(), undo }, Ask { retry: Some(limit), undo, ..read() })
    };
    [
        (Action::Query(Query::Count), Ask { query: Some(Query::Count), ..read() }),
        (Action::CancelledAfter(run()), Ask { cancelled_after: Some(run()), ..read() }),
        (Action::HoldBack(kind.clone(), 1500), Ask { hold_back: Some((kind, 1500)), ..read() }),
        retry(Some(-5)),
        (Action::NextAbove(-5), Ask { undo: Some(-5), ..read() }),
        (
            Action::Add(Box::new(add)),
            Ask { add: Some((waiter, true)), follow: follow(true), last, ..read() },
        ),
        (Action::Child(child.clone()), Ask { child: Some(child), ..read() }),
        (Action::Cancel, Ask { cancel: true, ..read() }),
        (Action::ReportCancelled(run()), Ask { follow: follow(false), ..read() }),
        (Action::Read, read()),
        retry(None),
    ]
}

#[test]
fn each_action_travels_in_the_fields_that_releases_read() {
    for (action, ask) in calls() {
        let bytes = crate::tasks::encode(&ask).unwrap();
        let call = QueueCall::new(&name("t"), Some(run()), action);
        assert_eq!(crate::tasks::encode(&call).unwrap(), bytes);
        assert_eq!(
            crate::tasks::encode(&crate::tasks::decode::<QueueCall>(&bytes).unwrap()).unwrap(),
            bytes
        );
    }
}

#[test]
fn a_request_with_the_fields_of_several_actions_has_the_first() {
    let mut all = Ask::read(name("t"), Some(run()));
    for (action, ask) in calls().into_iter().take(10).rev() {
        all = Ask {
            query: ask.query.or(all.query),
            cancelled_after: ask.cancelled_after.or(all.cancelled_after),
            hold_back: ask.hold_back.or(all.hold_back),
            retry: ask.retry.or(all.retry),
            undo: ask.undo.or(all.undo),
            add: ask.add.or(all.add),
            child: ask.child.or(all.child),
            cancel: ask.cancel || all.cancel,
            follow: ask.follow.or(all.follow),
            ..ask
        };
        assert_eq!(discriminant(&QueueCall::from(all.clone()).action), discriminant(&action));
    }
}
