//! Schemas that other tools have copied or emptied.

use handover::store::{Store, conformance};
use handover_postgres::{Error, MIGRATIONS, Postgres};

use crate::rows::taken;
use crate::sql::{claim, epoch, room, write};
use crate::support::{Server, until};

/// Runs a statement for each table of the schema.
fn for_each_table(statement: &str) -> String {
    format!(
        "do $$ declare it text; begin
            for it in select tablename from pg_tables where schemaname = 'handover' loop
                execute format('{statement}', 'handover.' || it);
            end loop;
        end $$"
    )
}

fn copy_without_rows(source: &Server, target: &Server) {
    let dump = source.path("schema.sql").display().to_string();
    source.run("pg_dump", ["--schema-only", "-f", &dump, &source.url()]);
    source.run("psql", ["-Xf", &dump, "-v", "ON_ERROR_STOP=1", &target.url()]);
}

#[needs::postgres]
#[tokio::test]
async fn copy_without_rows_works_at_each_version() {
    let (source, target) = (Server::new().await, Server::unrelated().await);
    for migration in MIGRATIONS {
        source.execute(migration).await;
        copy_without_rows(&source, &target);
        conformance::check(&target.store().await, 0..1).await.unwrap();
        let version = target.number("select version::bigint from handover.meta").await;
        assert_eq!(version, MIGRATIONS.len() as i64);
        target.execute("drop schema handover cascade").await;
    }
}

#[needs::postgres]
#[tokio::test]
async fn running_node_continues_with_higher_tokens_after_all_tables_are_emptied() {
    let server = Server::new().await;
    let store = server.store().await;
    server.execute("select handover.restored()").await;
    let before = epoch(write(&store, "a", claim(None)).await);
    server.execute(&for_each_table("truncate %s restart identity")).await;
    server.execute("select handover.start('new', 'k')").await;
    assert_eq!(store.poll("a", "", &room(9), &[]).await.unwrap().runs.len(), 1);
    assert!(epoch(write(&store, "b", claim(None)).await) > before);
    server.execute("truncate handover.meta; select handover.ignore_timeline()").await;
    assert_eq!(server.number("select count(*) from handover.meta where ignores_timeline").await, 1);
}

#[needs::postgres]
#[tokio::test]
async fn incomplete_schema_is_refused_with_a_remedy_that_works() {
    let server = Server::new().await;
    server.store().await;
    for damage in [
        &for_each_table("drop table if exists %s cascade"),
        "drop function handover.checked_generation",
        "update handover.meta set version = 2",
    ] {
        server.execute(damage).await;
        let refused = Postgres::connect(&server.url()).await.unwrap_err();
        assert!(matches!(refused, Error::InconsistentSchema { .. }), "{refused}");
        server.execute(refused.to_string().rsplit('`').nth(1).unwrap()).await;
        server.store().await;
    }
}

#[needs::postgres]
#[tokio::test]
async fn move_by_logical_replication_keeps_the_order_of_tasks_and_signals() {
    let source = Server::with(&["fsync=off", "wal_level=logical"]).await;
    let (store, target) = (source.store().await, Server::unrelated().await);
    copy_without_rows(&source, &target);
    source.execute("create publication everything for all tables").await;
    let url = source.url();
    target
        .execute(&format!("create subscription copy connection '{url}' publication everything"))
        .await;
    // No table refuses a change while it is published.
    conformance::check(&store, 0..1).await.unwrap();
    source
        .execute(
            &for_each_table("delete from %s")
                .replace("'handover' loop", "'handover' and tablename <> 'meta' loop"),
        )
        .await;
    let token = epoch(write(&store, "a", claim(None)).await);
    let old = "select handover.start('old', 'k', limit_max => 9), handover.signal('old', 'first')";
    source.execute(old).await;
    let has_caught_up = "select count(*) from handover.signals, handover.tasks t where signal = 'first' and t.name = 'old'
        and not exists (select from pg_subscription_rel where srsubstate not in ('r', 's'))";
    until("the subscriber has caught up", async || target.number(has_caught_up).await == 1).await;
    target.execute("drop subscription copy").await;

    let store = target.store().await;
    let new = "select handover.start('new', 'k', limit_max => 9), handover.signal('old', 'second')";
    target.execute(new).await;
    assert_eq!(taken(&store, 9).await, ["old", "new"]);
    let order = "select sum(case signal when 'second' then number else -number end)::bigint from handover.signals";
    assert!(target.number(order).await > 0);
    assert!(epoch(write(&store, "b", claim(Some("a"))).await) > token);
}
