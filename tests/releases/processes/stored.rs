//! A data directory and a Postgres database that 466079c left when it was killed, with a task in
//! every stage. Today's build opens both, and finishes the tasks.

use std::process::Command;

use handover_postgres::MIGRATIONS;

use crate::fixtures::{self, SECOND};
use crate::orders::{Script, Wait, Work};
use crate::postgres::{Server, until};
use crate::support::Build;
use crate::talk::Talker;
use crate::workers::{SCHEDULE, Workers, assert_filled, assert_output};
use crate::{assert_understood, written};

/// The delay of the task that is not due when the node is killed, and is due when it restarts.
const OVERDUE_SECONDS: u64 = 20;

/// Writes the fixture `name` with a worker of the release.
pub async fn record(workers: Workers, old: Build, name: &str) {
    let mut node = workers.start("n1", &old, &[], &["--schedule"]).await;
    workers.fill(&mut node).await;
    workers.next_effect("tick").await;
    let schedule = node.ask(Work::RunId(SCHEDULE.into())).await.unwrap();
    node.ask(Work::Cordon).await.unwrap();
    written().await;
    for (name, wait, reason) in [
        ("ready", Wait { priority: 5, in_transaction: true, ..Wait::default() }, "waits_for_room"),
        ("overdue", Wait { seconds: OVERDUE_SECONDS, ..Wait::default() }, "waits_for_time"),
    ] {
        node.ask(Work::Enqueue(name.into(), Script::Quick, wait)).await.unwrap();
        node.until(Work::State(name.into()), reason).await;
    }
    written().await;
    node.kill().await;

    match &workers.database {
        Some(server) => {
            server.execute(r#"select handover.start('from-sql', 'scripted', '"quick"')"#).await;
            fixtures::write(&format!("{name}/dump.sql"), dump(server));
        }
        None => fixtures::pack_directory(&workers.place.path().join("n1"), name),
    }
    fixtures::write(&format!("{name}/effects"), workers.effects());
    fixtures::write(&format!("{name}/schedule_run"), schedule);
}

/// Plain SQL, without the lines that only `psql` or only a recent server reads.
fn dump(server: &Server) -> String {
    let options = ["--column-inserts", "--no-owner", "--schema=handover"];
    let output = Command::new("pg_dump").args(options).arg(server.url()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let is_portable =
        |line: &&str| !line.starts_with('\\') && !line.contains(" transaction_timeout");
    String::from_utf8(output.stdout).unwrap().split_inclusive('\n').filter(is_portable).collect()
}

pub async fn directory_opens(today: Build) {
    let (workers, name) = (Workers::new(None), format!("{SECOND}/directory"));
    let written_ms = fixtures::unpack_directory(&name, &workers.place.path().join("n1"));
    let clock = (written_ms + 1000 * OVERDUE_SECONDS).to_string();
    let mut node = workers.start("n1", &today, &[], &["--schedule", "--clock", &clock]).await;
    assert_resumes(&workers, &mut node, &name, &today).await;
}

pub async fn database_opens(server: Server, today: Build) {
    restore(&server).await;
    let workers = Workers::new(Some(server));
    let mut node = workers.start("n2", &today, &[], &["--schedule"]).await;
    assert_resumes(&workers, &mut node, &format!("{SECOND}/postgres"), &today).await;
    assert_output(&mut node, "from-sql", "today to today").await;
}

async fn restore(server: &Server) {
    server.execute(&fixtures::read(&format!("{SECOND}/postgres/dump.sql"))).await;
    server.execute("select handover.restored()").await;
}

async fn assert_resumes(workers: &Workers, node: &mut Talker, fixture: &str, today: &Build) {
    assert_filled(node).await;
    let recorded = fixtures::read(&format!("{fixture}/effects"));
    let resumed = recorded.lines().map(|line| line.split_once(' ').unwrap());
    for (task, key) in resumed.filter(|(task, _)| !["tick", "paused", "cancelled"].contains(task)) {
        until(task, async || !workers.effects_of(task).is_empty()).await;
        assert_eq!(workers.effects_of(task)[0], key, "the idempotency key of {task}");
    }

    let schedule = fixtures::read(&format!("{fixture}/schedule_run"));
    node.until(Work::RunId(SCHEDULE.into()), &schedule).await;
    node.until(Work::State(SCHEDULE.into()), "running").await;
    // Twice, for the first may have waited in the queue.
    for _ in 0..2 {
        workers.next_effect("tick").await;
    }
    for second in workers.effects_of("tick") {
        assert!(!recorded.contains(&format!("tick {second}\n")), "{second} ran again");
    }

    workers.finish(node, &Build { revision: SECOND, ..today.clone() }, today).await;
    for name in ["ready", "overdue"] {
        assert_output(node, name, "today to today").await;
    }
    assert_understood(&workers.place.logged(if workers.database.is_some() { "n2" } else { "n1" }));
}

const COLUMNS: &str = "select table_name || '.' || column_name || ' ' || data_type || ';'
    from information_schema.columns where table_schema = 'handover' order by 1";
/// Without the closing bracket: a function may gain arguments at the end.
const SIGNATURES: &str = "select pg_get_function_result(oid) || ' ' || proname || '('
        || pg_get_function_arguments(oid)
    from pg_proc where pronamespace = 'handover'::regnamespace order by 1";
const DEFINITIONS: &str = "select pg_get_functiondef(oid)
    from pg_proc where pronamespace = 'handover'::regnamespace order by 1";

async fn rows(server: &Server, queries: &[&str]) -> Vec<String> {
    let (client, mut all) = (server.client().await, Vec::new());
    for query in queries {
        all.extend(
            client.query(*query, &[]).await.unwrap().iter().map(|row| row.get::<_, String>(0)),
        );
    }
    all
}

pub async fn sql_functions_work(server: Server) {
    server.execute(MIGRATIONS[0]).await;
    let first_migration = rows(&server, &[COLUMNS, DEFINITIONS]).await;
    server.execute("drop schema handover cascade").await;
    restore(&server).await;
    assert_eq!(first_migration, rows(&server, &[COLUMNS, DEFINITIONS]).await);

    let released = rows(&server, &[COLUMNS, SIGNATURES]).await;
    drop(server.store().await);
    let migrated = rows(&server, &[COLUMNS, SIGNATURES]).await;
    for row in released {
        assert!(migrated.iter().any(|today| today.starts_with(&row)), "missing: {row}");
    }
    assert_eq!(server.number("select oldest::bigint from handover.meta").await, 1);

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
    ] {
        let row = client.query_one(&format!("select {holds}"), &[]).await.unwrap();
        assert!(row.get::<_, bool>(0), "{holds}");
    }
    for (refused, code) in [
        ("handover.start('', 'k')", "22023"),
        ("handover.start('c', 'k', limit_max => 0)", "22023"),
        ("handover.start('b', 'other')", "23505"),
        ("handover.fence(name => 'limited', epoch => 1, session => 'nobody')", "HO001"),
    ] {
        let error = client.batch_execute(&format!("select {refused}")).await.unwrap_err();
        assert_eq!(error.code().unwrap().code(), code, "{refused}");
    }
}
