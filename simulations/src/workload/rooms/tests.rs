//! Scripted histories of one room.

#![allow(clippy::unwrap_used)]

use handover::errors::MailError;
use handover::events::{EventPosition, Update};
use uuid::Uuid;

use super::followers::Follower;
use super::writes::{Sort, Write};
use super::{Entry, Room};
use crate::scenario::FaultKind::{self, Crash, Cut, Failover};
use crate::workload::tests::{History, node};

const ROOM: &str = "room-000";

/// During the fault, node 1 has this many open calls, and the owner has handled the first.
fn called(fault: FaultKind, sort: Sort, calls: usize, owner: u32) -> History {
    let mut history = History::new(fault, true);
    let at = history.at(110).model.now();
    let mut writes = vec![Write::new(sort, at); calls];
    writes.iter_mut().for_each(|it| it.assign(&node(1)));
    writes[0].handled(at);
    let (run, by) = (Uuid::nil(), node(owner));
    let entries = vec![Entry { write: 0, parent: None, run, by, at, is_undone: false }];
    history.model.rooms.open.insert(ROOM.to_owned(), Room { writes, entries, ..Room::default() });
    history.model.write_sent(ROOM, 0);
    history
}

#[test]
fn only_a_caller_that_may_be_cut_off_can_miss_the_last_answer() {
    for (fault, sort, owner, is_allowed) in [
        (Cut, Sort::Close, 2, true),
        (Cut, Sort::Close, 1, false),
        (Cut, Sort::KeyedCall, 2, false),
        (Crash, Sort::Close, 2, false),
    ] {
        let mut history = called(fault, sort, 1, owner);
        let answer = Err(MailError::NotFound { name: ROOM.to_owned() });
        history.model.call_answered(ROOM, 0, &node(1), &answer);
        history.assert_verdict(is_allowed, "answers the call");
    }
}

#[test]
fn only_a_failover_can_lose_a_room_and_only_before_its_first_write() {
    for (fault, has_run, is_allowed) in
        [(Failover, false, true), (Failover, true, false), (Crash, false, false)]
    {
        let history = || {
            let mut history = called(fault, Sort::Call, 1, 2);
            let room = history.model.rooms.open.get_mut(ROOM).unwrap();
            room.entries.retain(|_| has_run);
            room.followers = Follower::of_each_sort();
            history
        };
        let (mut of_caller, mut of_follower) = (history(), history());
        let answer = Err(MailError::NotFound { name: ROOM.to_owned() });
        of_caller.model.call_answered(ROOM, 0, &node(1), &answer);
        of_caller.assert_verdict(is_allowed, "answers the call");
        of_follower.model.follower_left(ROOM, 0, &node(1), true);
        of_follower.assert_verdict(is_allowed, "the stream of the follower");
    }
}

#[test]
fn with_a_store_a_partition_takes_back_saved_events_only_during_an_outage() {
    for (fault, is_store_away, is_allowed) in
        [(Cut, true, true), (Cut, false, false), (Crash, true, false)]
    {
        let mut history = called(fault, Sort::Call, 1, 2);
        history.model.health.is_store_away = is_store_away;
        history.model.rooms.open.get_mut(ROOM).unwrap().followers = Follower::of_each_sort();
        history.model.follower_got(ROOM, 0, &Update::RolledBack { to: EventPosition::START }, None);
        history.assert_verdict(is_allowed, "a rollback to");
    }
}

#[test]
fn the_bound_on_store_requests_grows_with_the_open_calls() {
    for (calls, requests) in [(1, 24), (20, 72)] {
        let mut model = called(Crash, Sort::Call, calls, 2).model;
        model.call_answered(ROOM, 0, &node(1), &Ok(0));
        assert_eq!(model.rooms.requests_for_messages(ROOM), requests);
        assert_eq!(model.rooms.requests_for_messages("job"), 0);
    }
}
