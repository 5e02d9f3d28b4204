//! The Postgres schema: released migrations are frozen, and later ones keep the SQL functions that are in use.

use std::collections::BTreeSet;

use handover_postgres::MIGRATIONS;

use crate::postgres::Server;
use crate::stored::restore;

const COLUMNS: &str = "select table_name || '.' || column_name || ' ' || data_type || ';'
    from information_schema.columns where table_schema = 'handover' order by 1";
/// Without the closing bracket: a function may gain arguments at the end.
const SIGNATURES: &str = "select pg_get_function_result(oid) || ' ' || proname || '('
        || pg_get_function_arguments(oid)
    from pg_proc where pronamespace = 'handover'::regnamespace order by 1";
/// The internal functions that migration 5 drops. The last release calls none of them.
const DROPPED: [&str; 11] = [
    "counts",
    "deliver_signals",
    "end_1",
    "make_1",
    "poll_1",
    "poll_2",
    "reserve",
    "take",
    "take_1",
    "write_1",
    "write_one_1",
];
const CATALOG: &str = include_str!("catalog.sql");

async fn rows(server: &Server, queries: &[&str]) -> Vec<String> {
    let (client, mut all) = (server.client().await, Vec::new());
    for query in queries {
        all.extend(
            client.query(*query, &[]).await.unwrap().iter().map(|row| row.get::<_, String>(0)),
        );
    }
    all
}

/// The release's migrations still produce the schema in its dump. Leaves that dump restored.
async fn assert_frozen(release: &str, server: &Server) {
    let catalog = async || BTreeSet::from_iter(rows(server, &[CATALOG]).await);
    restore(release, server).await;
    let released = catalog().await;
    let version = server.number("select version::bigint from handover.meta").await;
    server.execute("alter schema handover rename to released").await;
    for migration in &MIGRATIONS[..version as usize] {
        server.execute(migration).await;
    }
    let today = catalog().await;
    assert!(
        today == released,
        "version {version} of the schema is released: make this change in a new migration\n\
         removed: {:#?}\nadded: {:#?}",
        Vec::from_iter(released.difference(&today)),
        Vec::from_iter(today.difference(&released)),
    );
    server.execute("drop schema handover cascade; alter schema released rename to handover").await;
}

pub async fn is_frozen_and_functions_work(release: &str, server: Server) {
    assert_frozen(release, &server).await;
    let released = rows(&server, &[COLUMNS, SIGNATURES]).await;
    drop(server.store().await);
    let migrated = rows(&server, &[COLUMNS, SIGNATURES]).await;
    for row in released {
        let is_dropped = DROPPED.iter().any(|name| row.contains(&format!(" {name}(")));
        assert_eq!(migrated.iter().any(|today| today.starts_with(&row)), !is_dropped, "{row}");
    }
    assert_eq!(server.number("select oldest::bigint from handover.meta").await, 4);

    let client = server.client().await;
    for holds in [
        "handover.start('a', 'k') = handover.start('a', 'k', '7', 1, now(), 'key', 2, true)",
        "handover.start(name => 'b', kind => 'k', args => '{}', priority => 1, not_before => now(),
            limit_key => 'key', limit_max => 2, again => false) is not null",
        "handover.cancel('a')",
        "not handover.cancel(name => 'a')",
        "handover.start('a', 'k') <> handover.start('a', 'k', again => true)",
        "handover.cancel('running') and handover.cancel('blocked')",
        "not handover.cancel('finished') and not handover.cancel('unknown')",
        "handover.follow_up('limited', 'scripted') = handover.follow_up(name => 'limited',
            kind => 'scripted', args => '7', priority => 1, not_before => now(),
            limit_key => 'key', limit_max => 2)",
        "handover.signal('b', 's') and handover.signal('b', 's', '1', 'event')",
        "not handover.signal(name => 'b', signal => 's', value => '2', key => 'event')",
        "handover.signal('d', 's', kind => 'k', args => '7')",
        "handover.signal_or_follow_up('e', 's', '1', 'event', 'k', '7')",
        "not handover.signal_or_follow_up(name => 'e', signal => 's', value => '2', key => 'event',
            kind => 'k', args => '7')",
        "handover.cancel_without_undo('e')",
        "not handover.cancel_without_undo(name => 'finished')",
        "handover.whole_state(name, state) = state from handover.tasks where name = 'paused'",
        "handover.set_trace(tracestate => 'a=b',
            traceparent => '00-5d1e0c7a9b3f4e62a8c41f0b7d2e9a36-7c3b19e5f04d8a21-01') is not null",
        "true from handover.rename_cluster(name => 'other'), handover.ignore_timeline()",
    ] {
        let row = client.query_one(&format!("select {holds}"), &[]).await.unwrap();
        assert!(row.get::<_, bool>(0), "{holds}");
    }
    for (refused, code) in [
        ("handover.start('', 'k')", "22023"),
        ("handover.start('c', 'k', limit_max => 0)", "22023"),
        ("handover.start('b', 'other')", "23505"),
        ("handover.fence(name => 'limited', epoch => 1, session => 'nobody')", "HO001"),
        ("handover.signal('b', 's', key => '')", "22023"),
        ("handover.signal('unknown', 's')", "HO004"),
        ("handover.signal('finished', 's')", "HO005"),
        ("handover.signal('d', 's') from generate_series(1, 1000)", "HO006"),
    ] {
        let error = client.batch_execute(&format!("select {refused}")).await.unwrap_err();
        assert_eq!(error.code().unwrap().code(), code, "{refused}");
    }
}
