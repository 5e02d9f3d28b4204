//! The migrations of the schema, beside users' transactions and autovacuum.

use futures_util::future::join_all;
use handover::store::{Status, Store};
use handover::tasks::Name;
use handover_postgres::MIGRATIONS;
use tokio_postgres::Client;

use crate::rights::documented_grants;
use crate::rows::rows_read;
use crate::sql::room;
use crate::support::{Server, connect, until};

/// Sends one write to version 1 of the schema, and returns the answer's word.
async fn write_1(node: &Client, op: &str, name: &str, more: &str) -> String {
    let sql = "select answer from handover.write_1('old', array[$1], array[$2],
        array[(select run from handover.tasks where name = $2)], '{1}', '{0}', '{1}', array['state'::bytea],
        array['out'::bytea], '{null}', array[$3])";
    node.query_one(sql, &[&op, &name, &more]).await.unwrap().get(0)
}

async fn poll_1(node: &Client, room: i32) -> Vec<String> {
    let sql = "select text_ from handover.poll_1('old', true, '{}', false, $1::integer, '{k}', array[$1]) where what = 'run'";
    node.query(sql, &[&room]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

#[needs::postgres]
#[tokio::test]
async fn rows_of_every_stage_survive_from_version_1() {
    let server = Server::new().await;
    server.execute(MIGRATIONS[0]).await;
    server.execute(&format!("create role shop login; {}", documented_grants("shop"))).await;
    let old = connect(&server.url().replace("postgres@", "shop@")).await.unwrap();
    let start = "select handover.start(name, 'k') from unnest('{finished,failed,cancelled}'::text[]) name;
        select handover.start(name, 'k', limit_max => 1) from unnest('{started,blocked}'::text[]) name;
        select handover.start('later', 'k', not_before => '3000-01-01Z')";
    old.batch_execute(start).await.unwrap();
    for name in poll_1(&old, 9).await {
        assert_eq!(write_1(&old, "claim", &name, "{}").await, "holds_from");
        let op = if name == "started" { "keep" } else { &name };
        write_1(&old, op, &name, r#"{"error": "no", "retention_s": 3600}"#).await;
    }
    let child = "select handover.start('started~' || right(run::text, 8) || '/c', 'other')
        from handover.tasks where name = 'started'";
    old.batch_execute(&format!("select handover.start('ready', 'k'); {child}")).await.unwrap();
    assert_eq!(server.number("select count(distinct stage) from handover.tasks").await, 7);

    let store = join_all((0..4).map(|_| server.store())).await.remove(0);
    let status =
        async |name| store.describe(&Name::new(name).unwrap()).await.unwrap().unwrap().status;
    assert_eq!(status("finished").await, Status::Finished);
    assert_eq!(status("failed").await, Status::Failed);
    assert_eq!(status("cancelled").await, Status::Cancelled);
    assert_eq!(status("started").await, Status::Active);
    assert_eq!(status("ready").await, Status::Ready);
    assert!(matches!(status("blocked").await, Status::Blocked(_)));
    assert!(matches!(status("later").await, Status::Scheduled(_)));

    assert_eq!(server.number("select oldest::bigint from handover.meta").await, 4);
    old.batch_execute("select handover.cancel('started')").await.unwrap();
    assert_eq!(status("started").await, Status::Cancelled);
    let cancelled =
        "select count(*) from handover.tasks where kind = 'other' and stage = 'cancelled'";
    assert_eq!(server.number(cancelled).await, 1, "the child of version 1 is found");
}

#[needs::postgres]
#[tokio::test]
async fn migration_waits_for_an_open_transaction_without_stopping_other_starts() {
    let server = Server::new().await;
    server.execute(MIGRATIONS[0]).await;
    let (other, user) = (server.client().await, server.client().await);
    user.batch_execute("begin; select handover.start('open', 'k')").await.unwrap();
    let meanwhile = async {
        let waits = "select count(*) from pg_locks where not granted";
        until("the migration waits", async || server.number(waits).await > 0).await;
        for number in 0..20 {
            other.batch_execute(&format!("select handover.start('{number}', 'k')")).await.unwrap();
        }
        user.batch_execute("commit").await.unwrap();
    };
    let (store, ()) = tokio::join!(server.store(), meanwhile);
    assert_eq!(store.poll("new", "", &room(99), &[]).await.unwrap().runs.len(), 21);
}

/// Such a transaction continues with the former text of its functions, until it looks up something new.
#[needs::postgres]
#[tokio::test]
async fn transaction_that_is_open_during_the_last_migration_continues() {
    let server = Server::new().await;
    server.execute(&MIGRATIONS[..MIGRATIONS.len() - 1].concat()).await;
    let start = |size| {
        format!(
            "select handover.start('{size}', 'k', to_jsonb(repeat('x', {size})), limit_max => 1)"
        )
    };
    let user = server.client().await;
    user.batch_execute(&format!("begin; {}", start(9))).await.unwrap();
    server.store().await;
    user.batch_execute(&format!("{}; commit", start(9000))).await.unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn polls_continue_while_the_last_migration_waits() {
    let server = Server::new().await;
    server.execute(&MIGRATIONS[..MIGRATIONS.len() - 1].concat()).await;
    let (node, user) = (server.client().await, server.client().await);
    user.batch_execute("begin; select from handover.meta").await.unwrap();
    let meanwhile = async {
        let waits = "select count(*) from pg_locks where not granted";
        until("the migration waits", async || server.number(waits).await > 0).await;
        let poll = "select text_ from handover.poll_3('a', true, '{}', false, 1, '{k}', '{1}', null, null, 3, 0, '{1}', '')
            where what = 'run'";
        let (mut number, last) = (0, MIGRATIONS.len() as i64);
        while server.number("select version::bigint from handover.meta").await < last {
            number += 1;
            if number == 20 {
                user.batch_execute("commit").await.unwrap();
            }
            node.batch_execute(&format!("select handover.signal('{number}', 's', kind => 'k')"))
                .await
                .unwrap();
            assert_eq!(
                node.query_one(poll, &[]).await.unwrap().get::<_, &str>(0),
                number.to_string()
            );
        }
    };
    tokio::join!(server.store(), meanwhile);
}

#[needs::postgres]
#[tokio::test]
async fn autovacuum_yields_to_each_migration() {
    for version in 1..MIGRATIONS.len() {
        let server = Server::with(&["fsync=off", "autovacuum_naptime=1"]).await;
        server.execute(&MIGRATIONS[..version].concat()).await;
        let slow = "alter table handover.tasks set (autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1);
            insert into handover.tasks (name, run, kind, stage) select n, gen_random_uuid(), 'k', 'started' from generate_series(1, 20000) n;
            delete from handover.tasks";
        server.execute(slow).await;
        let works =
            "select count(*) from pg_stat_activity where query like 'autovacuum%handover.tasks%'";
        until("autovacuum works on the table", async || server.number(works).await > 0).await;
        server.store().await;
    }
}

/// Servers before Postgres 17 have only the other two timeouts.
#[needs::postgres]
#[tokio::test]
async fn migration_outlasts_the_timeouts_of_its_role() {
    let server = Server::new().await;
    server.execute(MIGRATIONS[0]).await;
    let user = server.client().await;
    user.batch_execute("begin; select handover.start('open', 'k')").await.unwrap();
    let timeouts = "do $$ declare it text; begin
        for it in select name from pg_settings where name in ('transaction_timeout', 'statement_timeout', 'lock_timeout') loop
            execute format('alter role postgres set %s = 2000', it);
        end loop; end $$";
    server.execute(timeouts).await;
    let commit = async {
        let waited = "select count(*) from pg_stat_activity where wait_event = 'PgSleep' and xact_start < now() - interval '3 s'";
        until("the migration has waited", async || server.number(waited).await > 0).await;
        user.batch_execute("commit").await.unwrap();
    };
    tokio::join!(server.store(), commit);
}

#[needs::postgres]
#[tokio::test]
async fn versions_after_2_neither_read_nor_rewrite_the_tasks() {
    let server = Server::new().await;
    server.execute(&MIGRATIONS[..2].concat()).await;
    server.execute("select handover.start(n::text, 'k') from generate_series(1, 9) n").await;
    assert_eq!(rows_read(&server, &MIGRATIONS[2..].concat()).await, 0);
}
