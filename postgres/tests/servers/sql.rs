//! The schema and its functions, without nodes.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use handover::store::{Answer, Change, Claim, Held, Offer, Poll, Store, Work, Write, conformance};
use handover::tasks::{Epoch, Kind, Name};
use handover_postgres::{Error, MIGRATIONS, Postgres};
use tokio_postgres::Client;
use tokio_postgres::error::DbError;
use uuid::Uuid;

use crate::rights::documented_grants;
use crate::support::{Server, until};

/// Returns the error of statements that must fail, once their transaction has released its locks.
pub(crate) async fn error_of(client: &Client, sql: &str) -> DbError {
    let error = client.batch_execute(sql).await.unwrap_err();
    // Postgres sends the error before it aborts the transaction, and the store skips locked rows.
    client.batch_execute("").await.unwrap();
    error.as_db_error().unwrap().clone()
}

pub(crate) async fn write(store: &Postgres, session: &str, change: Change) -> Answer {
    let write = Write { name: Name::new("t").unwrap(), run: Uuid::max(), change };
    store.write(session, "", &[write]).await.unwrap().answers.remove(0)
}

pub(crate) fn claim(over: Option<&str>) -> Change {
    let work =
        Work { kind: Kind::new("k").unwrap(), args: Vec::new().into(), nodes: Vec::new().into() };
    let over = over.map(str::to_owned);
    Change::Claim(Claim { work, lease: 1, over, offer: None, fresh: false, revives: false })
}

const fn check(epoch: Epoch) -> Change {
    Change::Keep { held: Held { lease: 1, epoch }, checkpoint: None, release: false }
}

#[track_caller]
pub(crate) fn epoch(answer: Answer) -> Epoch {
    match answer {
        Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _) => epoch,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn fence(epoch: Epoch, session: &str) -> String {
    format!("select handover.fence('t', {}, '{session}')", epoch.0)
}

pub(crate) fn room(room: usize) -> Poll {
    Poll { room, kinds: vec![(Kind::new("k").unwrap(), room)], ..Poll::default() }
}

/// `SEEDS=1000` tries more.
#[needs::postgres]
#[tokio::test]
async fn the_store_conforms() {
    let server = Server::new().await;
    let seeds = std::env::var("SEEDS").map_or(10, |seeds| seeds.parse().unwrap());
    conformance::check(&server.store().await, 0..seeds).await.unwrap();
}

#[needs::pgbouncer]
#[tokio::test]
async fn the_store_conforms_behind_a_pooler_in_transaction_mode() {
    let server = Server::new().await;
    let (_pooler, url) = server.pooler(2).await;
    conformance::check(&Postgres::connect(&url).await.unwrap(), 100..103).await.unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn nodes_migrate_at_once_and_live_with_a_newer_schema() {
    let server = Server::new().await;
    join_all((0..8).map(|_| server.store())).await;
    server
        .execute("alter table handover.tasks add later text; update handover.meta set version = 99")
        .await;
    epoch(write(&server.store().await, "a", claim(None)).await);
    server.execute("update handover.meta set oldest = 99").await;
    let refused = Postgres::connect(&server.url()).await.unwrap_err();
    let Error::NewerSchema { needs, knows } = refused else { panic!("{refused}") };
    assert_eq!((needs, knows), (99, MIGRATIONS.len() as i32));
}

#[needs::postgres]
#[tokio::test]
async fn the_documented_rights_suffice_and_their_lack_is_named() {
    let server = Server::new().await;
    server.execute("create role shop login").await;
    let url = server.url().replace("postgres@", "shop@");
    let refused = Postgres::connect(&url).await.unwrap_err().to_string();
    assert!(refused.contains("permission denied") && refused.contains("grant"), "{refused}");
    server.store().await;
    server.execute(&documented_grants("shop")).await;
    conformance::check(&Postgres::connect(&format!("{url}\r\n")).await.unwrap(), 0..1)
        .await
        .unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn a_fenced_transaction_keeps_claims_out_and_a_claim_keeps_it_out() {
    let server = Server::new().await;
    let (store, user) = (server.store().await, server.client().await);
    let old = epoch(write(&store, "a", claim(None)).await);
    user.batch_execute(&format!("begin; {}", fence(old, "a"))).await.unwrap();
    let timeout = user.query_one("show idle_in_transaction_session_timeout", &[]).await.unwrap();
    assert_eq!(timeout.get::<_, &str>(0), "1min");
    assert_eq!(write(&store, "b", claim(Some("a"))).await, Answer::Busy);
    assert_eq!(write(&store, "a", check(old)).await, Answer::Holds(old), "the owner goes on");
    user.batch_execute("commit").await.unwrap();

    // A snapshot from before the claim still shows the old owner.
    let early = server.client().await;
    early.batch_execute("begin isolation level repeatable read; select 1").await.unwrap();
    // So does any snapshot while the claim has not committed.
    let claimant = server.client().await;
    let sql = "begin; select handover.write_2('b', '{claim}', '{t}', '{ffffffff-ffff-ffff-ffff-ffffffffffff}', '{1}', \
               '{null}', '{null}', '{null}', '{null}', '{null}', array['{\"over\": \"a\"}'], 0)";
    claimant.batch_execute(sql).await.unwrap();
    let commit = async {
        let waits = "select count(*) from pg_locks where not granted";
        until("the fence waits", async || server.number(waits).await > 0).await;
        claimant.batch_execute("commit").await.unwrap();
    };
    let stale = fence(old, "a");
    let (refused, ()) = tokio::join!(user.batch_execute(&stale), commit);
    assert_eq!(refused.unwrap_err().code().unwrap().code(), "HO001");
    assert_eq!(early.batch_execute(&stale).await.unwrap_err().code().unwrap().code(), "40001");
}

#[needs::postgres]
#[tokio::test]
async fn an_open_transaction_of_a_user_delays_only_its_own_name() {
    let server = Server::new().await;
    let (store, user) = (server.store().await, server.client().await);
    server
        .execute("select handover.start('soon', 'k', not_before => now() + interval '1 second')")
        .await;
    let open = "begin; select handover.cancel('soon'); select handover.start(i::text, 'k') from generate_series(1, 200) i";
    user.batch_execute(open).await.unwrap();
    let of = |name: u32| Write {
        name: Name::new(name.to_string()).unwrap(),
        run: Uuid::max(),
        change: claim(None),
    };
    let begun = Instant::now();
    let answers =
        store.write("a", "", &(0..=200).map(of).collect::<Vec<_>>()).await.unwrap().answers;
    assert!(begun.elapsed() < Duration::from_secs(5), "a node waits no longer");
    assert!(
        matches!(answers[0], Answer::HoldsFrom(..))
            && answers[1..].iter().all(|it| *it == Answer::Busy)
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(
        store.poll("a", "", &room(1), &[]).await.unwrap().next,
        Some(Duration::from_secs(1)),
        "no busy loop"
    );
}

#[needs::postgres]
#[tokio::test]
async fn a_free_place_goes_to_a_kind_that_a_node_takes() {
    let server = Server::new().await;
    let store = server.store().await;
    let start = "select handover.start(name, kind, limit_key => 'c', limit_max => 1)
        from (values ('1', 'k'), ('2', 'other'), ('3', 'k')) tasks (name, kind)";
    server.execute(start).await;
    let both =
        Poll { kinds: ["k", "other"].map(|kind| (Kind::new(kind).unwrap(), 9)).into(), ..room(9) };
    assert_eq!(store.poll("a", "", &both, &[]).await.unwrap().runs.len(), 1);
    server.execute("select handover.cancel('1')").await;
    assert_eq!(store.poll("a", "", &room(9), &[]).await.unwrap().runs[0].0.as_str(), "3");
}

#[needs::postgres]
#[tokio::test]
async fn a_failover_gives_a_refused_copy_neither_the_task_nor_its_state() {
    let server = Server::new().await;
    let store = server.store().await;
    epoch(write(&store, "b", claim(None)).await);
    server.execute("select handover.restored()").await;
    let Change::Claim(asked) = claim(None) else { unreachable!() };
    let offer = Some(Offer { writer: Some("a".into()), lease: 0, seq: 9 });
    let stale = Claim { offer, lease: 2, ..asked };
    assert_eq!(write(&store, "a", Change::Claim(stale.clone())).await, Answer::HeldBy("b".into()));
    let over = Change::Claim(Claim { over: Some("b".into()), ..stale });
    assert!(matches!(write(&store, "a", over).await, Answer::HoldsFrom(_, None)));
}

#[needs::postgres]
#[tokio::test]
async fn a_database_that_cannot_hold_every_text_is_refused() {
    let server = Server::new().await;
    server.execute("create database old encoding 'LATIN1' template template0").await;
    let refused = Postgres::connect(&format!("{}?dbname=old", server.url())).await.unwrap_err();
    assert!(matches!(refused, Error::Encoding(_)), "{refused}");
}

#[needs::postgres]
#[tokio::test]
async fn a_standby_that_lacks_the_last_claim_gives_no_epoch_twice() {
    let mut primary = Server::new().await;
    let store = primary.store().await;
    let first = epoch(write(&store, "a", claim(None)).await);
    let standby = primary.stale_standby().await;
    let refused = Postgres::connect(&standby.url()).await.unwrap_err().to_string();
    assert!(refused.contains("connect to the primary"), "{refused}");
    let mut forgotten = first;
    // More than the sequence has logged ahead.
    for _ in 0..40 {
        epoch(write(&store, "c", claim(Some("a"))).await);
        epoch(write(&store, "b", claim(Some("c"))).await);
        forgotten = epoch(write(&store, "a", claim(Some("b"))).await);
    }
    forgotten = forgotten.max(epoch(write(&store, "b", claim(Some("a"))).await));
    primary.kill();
    standby.execute("select pg_promote()").await;

    let (store, user) = (standby.store().await, standby.client().await);
    let refused = error_of(&user, &fence(first, "a")).await;
    assert_eq!(refused.code().code(), "HO001", "the record still names a");
    let renewed = epoch(write(&store, "b", check(forgotten)).await);
    assert!(renewed > forgotten);
    assert_eq!(write(&store, "a", check(first)).await, Answer::HeldBy("b".into()));
    user.batch_execute(&fence(renewed, "b")).await.unwrap();

    standby.execute("select handover.restored()").await;
    assert_eq!(error_of(&user, &fence(renewed, "b")).await.code().code(), "HO001");
    let restored = epoch(write(&store, "b", check(renewed)).await);
    assert!(restored > renewed);
    // The same dump once more.
    let again = "update handover.meta set generation_offset = 0; select setval('handover.epochs', 1), pg_sleep(0.05), handover.restored()";
    standby.execute(again).await;
    assert!(epoch(write(&store, "c", claim(Some("b"))).await) > restored);
}

#[needs::postgres]
#[tokio::test]
async fn bad_arguments_of_the_sql_function_are_refused_with_their_cause() {
    let server = Server::new().await;
    let (store, user) = (server.store().await, server.client().await);
    user.batch_execute("select handover.start('it''s; ü', 'k', '1e999')").await.unwrap();
    for (arguments, cause) in [
        ("'', 'k'", "a name needs 1 to 255 bytes"),
        ("null, 'k'", "a name needs"),
        ("E'a\\nb', 'k'", "no control characters"),
        ("repeat('ü', 128), 'k'", "a name needs"),
        ("'t', repeat('k', 65)", "a kind needs 1 to 64 bytes"),
        ("'t', 'k', to_jsonb(repeat('x', 1 << 20))", "1048576 bytes"),
        ("'t', 'k', limit_max => 0", "limit_max must be 1 or more"),
        ("'t', 'k', not_before => 'infinity'", "finite"),
        ("'it''s; ü', 'other'", "has a run of kind k"),
    ] {
        let refused = user.batch_execute(&format!("select handover.start({arguments})")).await;
        let refused = Error::from(refused.unwrap_err()).to_string();
        assert!(refused.contains(cause), "{arguments}: {refused}");
    }
    assert_eq!(store.poll("a", "", &room(9), &[]).await.unwrap().runs.len(), 1);
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_poll_at_once_keep_a_limit() {
    let server = Server::new().await;
    let stores = join_all((0..6).map(|_| server.store())).await;
    server
        .execute(
            "select handover.start('t/' || i, 'k', limit_max => 3) from generate_series(1, 60) i",
        )
        .await;
    for _ in 0..20 {
        let one = room(1);
        let polled = join_all(stores.iter().map(|store| store.poll("a", "", &one, &[]))).await;
        assert_eq!(polled.into_iter().map(|it| it.unwrap().runs.len()).sum::<usize>(), 3);
        server
            .execute("select handover.cancel(name) from handover.tasks where stage = 'started'")
            .await;
    }
}

/// `BACKLOG=1000000` times a million queued rows.
#[needs::postgres]
#[tokio::test]
async fn a_backlog_that_cannot_start_does_not_slow_a_poll_down() {
    let server = Server::new().await;
    let backlog: u32 = std::env::var("BACKLOG").map_or(30_000, |it| it.parse().unwrap());
    let (store, begun) = (server.store().await, Instant::now());
    // A third each: of a later time, of one customer with a limit, and of a low priority.
    let fill = format!(
        "select handover.start('t/' || i, 'k', priority => i % 3, not_before => case i % 3 when 2 then now() + '1 day' end,
            limit_max => case i % 3 when 1 then 3 end) from generate_series(1, {backlog}) i"
    );
    server.execute(&fill).await;
    println!("{backlog} enqueued in {:.1?}", begun.elapsed());
    let begun = Instant::now();
    while store.poll("a", "", &room(10), &[]).await.unwrap().next == Some(Duration::ZERO) {}
    println!("the customer's backlog set aside in {:.1?}", begun.elapsed());
    let mut times = Vec::new();
    for _ in 0..51 {
        let begun = Instant::now();
        assert_eq!(
            store.poll("a", "", &Poll { beat: true, ..room(10) }, &[]).await.unwrap().runs.len(),
            10
        );
        times.push(begun.elapsed());
    }
    times.sort();
    let size = server.number("select pg_total_relation_size('handover.tasks')").await;
    println!("a poll for ten: median {:.1?}; the table has {} MB", times[25], size / 1_000_000);
    let limited = "select count(*) from handover.tasks where stage = 'started' and limit_max = 3";
    assert_eq!(server.number(limited).await, 3);

    // Counted in rows, since times depend on the machine.
    let user = server.client().await;
    let poll = "select count(*) from handover.poll_3('a', true, '{}', false, 10, '{k}', '{10}', null, null, 3, 0, null, null)";
    user.batch_execute(&format!("begin; {poll}")).await.unwrap();
    let read =
        "select seq_tup_read + idx_tup_fetch from pg_stat_xact_user_tables where relname = 'tasks'";
    let read: i64 = user.query_one(read, &[]).await.unwrap().get(0);
    assert!(read < 1000, "{read} rows were read");
}
