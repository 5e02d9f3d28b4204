//! A data directory and a Postgres database that a release left when it was killed, with a task in
//! every stage. Today's build opens both, and finishes the tasks.

use std::process::Command;

use crate::fixtures;
use crate::orders::{Script, Wait, Work};
use crate::postgres::{Server, until};
use crate::support::Build;
use crate::talk::Talker;
use crate::workers::{SCHEDULE, Workers, assert_output};
use crate::{assert_understood, fifth, fourth, sixth, third, written};

/// The delay of the task that is not due when the node is killed, and is due when it restarts.
const OVERDUE_SECONDS: u64 = 20;

/// Writes the fixture `name` with a worker of the newest release.
pub async fn record(workers: Workers, old: Build, name: &str) {
    let options = [&["--schedule"], &sixth::DECLARED[..]].concat();
    let mut node = workers.start("n1", &old, &[], &options).await;
    if workers.database.is_none() {
        fourth::fill_archive(&mut node).await;
        third::fill_archive(&mut node).await;
    }
    workers.fill(&mut node).await;
    sixth::fill_declared(&workers, &mut node).await;
    if workers.database.is_some() {
        third::fill_database(&workers, &mut node).await;
        fifth::fill_database(&workers, &mut node, &old).await;
    }
    workers.next_effect("tick").await;
    let schedule = node.ask(Work::RunId(SCHEDULE.into())).await.unwrap();
    node.ask(Work::Cordon).await.unwrap();
    written().await;
    for (name, wait) in [
        ("ready", Wait { priority: 5, in_transaction: true, ..Wait::default() }),
        ("overdue", Wait { seconds: OVERDUE_SECONDS, ..Wait::default() }),
    ] {
        node.ask(Work::Enqueue(name.into(), Script::Quick, wait)).await.unwrap();
        node.until(Work::State(name.into()), "none_up").await;
    }
    written().await;
    node.kill().await;

    match &workers.database {
        Some(server) => {
            server.execute(r#"select handover.start('from-sql', 'scripted', '"quick"')"#).await;
            third::fill_by_sql(server).await;
            fifth::fill_by_sql(server).await;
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

pub async fn directory_opens(release: &'static str, today: Build) {
    let (workers, name) = (Workers::new(release, None), format!("{release}/directory"));
    let written_ms = fixtures::unpack_directory(&name, &workers.place.path().join("n1"));
    let clock = (written_ms + 1000 * OVERDUE_SECONDS).to_string();
    let mut node = reopen(&workers, "n1", &today, &["--clock", &clock]).await;
    assert_resumes(&workers, &mut node, &name, &today).await;
    if workers.has_third() {
        third::finish_archive(&mut node, release, today.revision).await;
    }
    if workers.has_fourth() {
        fourth::assert_archive(&mut node).await;
    }
}

pub async fn database_opens(release: &'static str, server: Server, today: Build) {
    restore(release, &server).await;
    // A cancel in SQL keeps its row for a week, which must not count from the day of the recording.
    let keep = "update handover.tasks set delete_after = now() + interval '7 days' \
                where name = 'cancelling' and delete_after is not null";
    server.execute(keep).await;
    let workers = Workers::new(release, Some(server));
    if workers.has_fourth() {
        let server = workers.database.as_ref().unwrap();
        fourth::assert_deltas(server).await;
        let quarantined = format!(
            "select count(*) from handover.tasks \
             where quarantine = 'crashes' and paused and crashed_revisions = array['{release}']"
        );
        assert_eq!(server.number(&quarantined).await, 1);
        // Only a claim ends the quarantine, and the row is not due in the first hour of a recording.
        let due = "update handover.tasks set wake_at = least(wake_at, now()) \
                   where name = 'quarantined'";
        server.execute(due).await;
    }
    if workers.has_fifth() {
        fifth::assert_rows(workers.database.as_ref().unwrap()).await;
    }
    let mut node = reopen(&workers, "n2", &today, &[]).await;
    assert_resumes(&workers, &mut node, &format!("{release}/postgres"), &today).await;
    assert_output(&mut node, "from-sql", "today to today").await;
    if workers.has_third() {
        third::finish_database(&workers, &mut node).await;
    }
    if workers.has_fifth() {
        fifth::finish_database(&workers, &mut node).await;
    }
}

pub async fn restore(release: &str, server: &Server) {
    server.execute(&fixtures::read(&format!("{release}/postgres/dump.sql"))).await;
    server.execute("select handover.restored()").await;
}

async fn reopen(workers: &Workers, id: &str, today: &Build, options: &[&str]) -> Talker {
    let declared = if workers.has_sixth() { sixth::STILL_DECLARED } else { &[] };
    workers.start(id, today, &[], &[&["--schedule"], declared, options].concat()).await
}

async fn assert_resumes(workers: &Workers, node: &mut Talker, fixture: &str, today: &Build) {
    workers.assert_filled(node).await;
    let recorded = fixtures::read(&format!("{fixture}/effects"));
    let resumed = recorded.lines().map(|line| line.split_once(' ').unwrap());
    let stopped = ["tick", "paused", "cancelled", "cancelling", sixth::CANCELLED, sixth::REMOVED];
    for (task, key) in resumed.filter(|(task, _)| !stopped.contains(task)) {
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

    workers.finish(node, &Build { revision: workers.release, ..today.clone() }, today).await;
    if workers.has_sixth() {
        sixth::finish_declared(node, workers.release, today.revision).await;
    }
    for name in ["ready", "overdue"] {
        assert_output(node, name, "today to today").await;
    }
    assert_understood(&workers.place.logged(if workers.database.is_some() { "n2" } else { "n1" }));
}
