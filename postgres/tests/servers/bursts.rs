//! Thousands of calls at once. The tests count statements and rows, and measure no time.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use handover::controls::Rate;
use handover::errors::OutputError;
use handover::store::{Poll, Store};
use handover::tasks::{Kind, Name, Signal};
use handover::{Enqueue, Node};

use crate::cluster::{Count, Order, soon};
use crate::proxy::Proxy;
use crate::support::{Server, until};

fn names(count: usize) -> Vec<Name> {
    (0..count).map(|n| Name::new(format!("t/{n}")).unwrap()).collect()
}

/// Enqueues tasks that are due in an hour.
async fn enqueue_later(node: &Node, names: &[Name]) {
    let later = Enqueue::default().after(Duration::from_secs(3600));
    let enqueue = |name| node.enqueue::<Count>(name, Order::of(1), later.clone());
    try_join_all(names.iter().map(Name::as_str).map(enqueue)).await.unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn concurrent_calls_share_statements() {
    let server = Server::new().await;
    let proxy = Proxy::to(server.port).await;
    let (node, names) = (Count::default().node("a", &proxy.url, None).await, names(1000));
    enqueue_later(&node, &names).await;
    let before = proxy.statements();
    let calls = names.iter().map(async |name| {
        let (task, name) = (node.get::<Count>(name.as_str()), name.as_str());
        task.signal(Signal::named("go"), 1).await.unwrap();
        assert_eq!(node.task(name).why().await.unwrap().reason, "waits_for_time");
        node.run::<Count>(name, Order::of(1)).await.unwrap();
        task.cancel().await.unwrap();
        task.output().await.unwrap_err();
    });
    soon(join_all(calls)).await;
    let statements = proxy.statements() - before;
    assert!(statements < 500, "{statements}");
    assert_eq!(server.number("select count(*) from handover.signals").await, 1000);
    node.close().await;
}

#[needs::postgres]
#[tokio::test]
async fn answer_to_a_batch_is_limited_in_size_and_a_bad_row_fails_only_its_own_read() {
    let server = Server::new().await;
    let (store, names) = (server.store().await, names(20));
    server
        .execute(
            "select handover.start('t/' || n, 'k') from generate_series(0, 19) n;
            update handover.tasks set stage = 'finished', output = repeat('x', 1 << 20)::bytea;
            update handover.tasks set kind = '' where name = 't/1'",
        )
        .await;
    let records = store.read_many(&names).await;
    assert!(records.iter().map(Result::is_ok).eq((0..8).map(|n| n != 1)));
    assert_eq!(store.describe_many(&names).await.iter().flatten().count(), 19);
}

#[needs::postgres]
#[tokio::test]
async fn nodes_reserve_the_same_keys_in_any_order_without_deadlock_or_a_shared_turn() {
    let server = Server::new().await;
    let stores = [server.store().await, server.store().await];
    let rate = Rate::per_minute(1);
    for round in 0..20 {
        let key = |n| (Name::new(format!("{round}/{n}")).unwrap(), rate, 1);
        let (up, down): (Vec<_>, Vec<_>) = (0..200).map(|n| (key(n), key(199 - n))).unzip();
        let (up, down) = tokio::join!(stores[0].reserve_many(&up), stores[1].reserve_many(&down));
        let turns = up.into_iter().chain(down).map(|permits| permits.unwrap().count);
        assert_eq!(turns.sum::<u32>(), 200);
    }
}

#[needs::postgres]
#[tokio::test]
async fn no_function_keeps_a_plan_that_reads_the_whole_of_a_young_table() {
    let server = Server::with(&["fsync=off", "autovacuum=off"]).await;
    server.store().await;
    let start = "handover.start(name, 'k')";
    let many = r#"handover.enqueue_many_2('{"kind": "k", "again": false, "follow_up": false}'
        || jsonb_build_object('tasks', jsonb_build_array(jsonb_build_array(name, gen_random_uuid(), 'AA=='))))"#;
    let cases: [&[&str]; 7] = [
        &[start, start],
        &[many],
        &[start, "handover.start(name || '~0000000a/child', 'k', limit_key => 'key')"],
        &[start, "handover.follow_up(name, 'k')"],
        &[
            "handover.signal(name, 's', kind => 'k')",
            "handover.signal_2(name, 1, 's', '', null, null)",
        ],
        &[start, "handover.cancel(name)", "handover.start(name, 'k', again => true)"],
        &[start, "hold(name)", "handover.fence(name, handover.generation() << 40, 's')::text"],
    ];
    let hold = "create function hold(a_name text) returns boolean language sql set enable_seqscan = off as $$
        update handover.tasks set stage = 'started', owner = 's', epoch = handover.generation() << 40 where name = a_name returning true $$";
    server.execute(hold).await;
    for calls in cases {
        server.execute("truncate handover.tasks cascade; analyze").await;
        let db = server.client().await;
        db.batch_execute("begin").await.unwrap();
        // A session keeps a plan from the sixth call on.
        for (prefix, count) in [("first", 8), ("then", 200)] {
            for call in calls {
                let names =
                    format!("(select '{prefix}/' || generate_series(1, {count})) names (name)");
                db.batch_execute(&format!("select count({call}) from {names}")).await.unwrap();
            }
        }
        let read = "select pg_stat_get_xact_tuples_returned('handover.tasks'::regclass)";
        let read: i64 = db.query_one(read, &[]).await.unwrap().get(0);
        assert!(read < 2000, "{calls:?} read {read} rows");
        db.batch_execute("rollback").await.unwrap();
    }
}

#[needs::postgres]
#[tokio::test]
async fn waiters_learn_of_cancellations_in_sql_that_commit_before_and_after_their_watch() {
    let server = Server::new().await;
    let (node, names) = (Count::default().node("a", &server.url(), None).await, names(40));
    enqueue_later(&node, &names).await;
    let (db, cancel) =
        (server.client().await, "select handover.cancel('t/' || n) from generate_series");
    db.batch_execute(&format!("begin; {cancel}(0, 19) n")).await.unwrap();
    let outputs =
        join_all(names.iter().map(async |it| node.get::<Count>(it.as_str()).output().await));
    let cancelling = async {
        let watched = "select count(waiters) from handover.tasks";
        until("the other rows are watched", async || server.number(watched).await == 20).await;
        db.batch_execute(&format!("{cancel}(20, 29) n; commit")).await.unwrap();
        let serializable =
            format!("begin isolation level serializable; {cancel}(30, 39) n; commit");
        db.batch_execute(&serializable).await.unwrap();
    };
    let (outputs, ()) = tokio::join!(soon(outputs), cancelling);
    assert!(outputs.iter().all(|it| matches!(it, Err(OutputError::Cancelled))), "{outputs:?}");
    let notices = "select count(*) from handover.notices";
    until("the notices are fetched", async || server.number(notices).await == 0).await;
    node.close().await;
}

#[needs::postgres]
#[tokio::test]
async fn held_back_runs_let_others_pass_and_start_when_their_time_is_over() {
    let server = Server::new().await;
    let (store, kind) = (server.store().await, Kind::new("k").unwrap());
    let take = async |room| {
        let poll = Poll { room, kinds: vec![(kind.clone(), room)], ..Poll::default() };
        let runs = store.poll("a", "", &poll, &[]).await.unwrap().runs;
        runs.into_iter().map(|(name, ..)| name.to_string()).collect::<Vec<_>>()
    };
    server
        .execute(
            "select handover.start('big/' || n, 'k', limit_key => 'big') from generate_series(1, 600) n;
            select handover.start('small', 'k', limit_key => 'small')",
        )
        .await;
    assert_eq!(take(1).await, ["big/1"]);
    for seconds in [3600, 0] {
        let big = (kind.clone(), Name::new("big").unwrap(), Duration::from_secs(seconds));
        store.hold_back(&[big]).await.unwrap();
    }
    assert_eq!(take(9).await, ["small"]);
    assert_eq!(take(9).await, [""; 0]);
    let hour = 3_600_000_000_u64;
    server
        .execute(&format!("update handover.start_turns set last_us = last_us - {hour}, unblock_us = unblock_us - {hour}"))
        .await;
    for first in [2, 102, 202] {
        assert_eq!(
            take(100).await,
            Vec::from_iter((first..first + 100).map(|n| format!("big/{n}")))
        );
    }
}
