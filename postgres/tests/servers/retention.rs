//! How long the rows of cancelled and failed runs are kept.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use handover::inspect::{BulkCommand, TaskQuery};
use handover::prelude::*;
use handover::{Error, Retry};
use handover_postgres::MIGRATIONS;

use crate::cluster::{Count, Order, ready, soon};
use crate::support::{Server, connect, until};

const EVENT: Signal<u32> = Signal::new("event");

/// Has a state that is stored as deltas, and fails for an odd event until it is fixed.
struct Digest {
    url: String,
    is_mended: Arc<AtomicBool>,
}

impl Flow for Digest {
    const KIND: &'static str = "digest";
    type Args = ();
    type Output = u32;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<u32> {
        f.step("template", async |_| Ok("x".repeat(200_000))).await?;
        let event = f.signal("event", EVENT).await?;
        let mail = f.step("mail", async |s| {
            let mut db = connect(&self.url).await.unwrap();
            handover_postgres::fence(&db.transaction().await?, &s).await?;
            let works = event % 2 == 0 || self.is_mended.load(Ordering::Relaxed);
            if works { Ok(event) } else { Err(Error::retry("the service is down")) }
        });
        mail.retry(Retry::default().attempts(1)).await
    }

    fn retention(&self) -> Option<Duration> {
        Some(Duration::from_secs(30 * 24 * 3600))
    }
}

async fn node(server: &Server, is_mended: Arc<AtomicBool>) -> Node {
    let digest = Digest { url: server.url(), is_mended };
    ready(Count::default().builder("a", &server.url()).await.task(digest), None).await
}

async fn days_left(server: &Server, pattern: &str) -> i64 {
    let days = "round(extract(epoch from delete_after - now()) / 86400)::bigint";
    server.number(&format!("select {days} from handover.tasks where name like '{pattern}'")).await
}

#[needs::postgres]
#[tokio::test]
async fn each_cancel_keeps_a_row_for_the_retention_of_its_own_kind() {
    let server = Server::new().await;
    let node = node(&server, Arc::default()).await;
    let start = |name: &str, kind: &str| {
        format!("handover.start({name}, '{kind}', not_before => now() + interval '1 day')")
    };
    server.execute(&format!("select {}", start("'filter'", "digest"))).await;
    node.bulk(BulkCommand::Cancel, &TaskQuery::default()).await.unwrap();
    node.close().await;
    for level in ["read committed", "serializable"] {
        let start = start(&format!("'{level}'"), "digest");
        let cancel = format!("select {start}, handover.cancel('{level}')");
        server.execute(&format!("begin isolation level {level}; {cancel}; commit")).await;
    }
    let child = format!("'parent~' || handover.tag({}) || '/child'", start("'parent'", "unknown"));
    server.execute(&format!("select {}, handover.cancel('parent')", start(&child, "digest"))).await;
    for name in ["filter", "read committed", "serializable", "%/child"] {
        assert_eq!(days_left(&server, name).await, 30, "{name}");
    }
    assert_eq!(days_left(&server, "parent").await, 7);
}

#[needs::postgres]
#[tokio::test]
async fn replaced_failures_keep_their_events_and_their_retention() {
    let (server, is_mended) = (Server::new().await, Arc::<AtomicBool>::default());
    let node = node(&server, is_mended.clone()).await;
    let until_rows = async |stage: &str, rows| {
        let sql = format!("select count(*) from handover.tasks where stage = '{stage}'");
        until(stage, async || server.number(&sql).await == rows).await;
    };
    let mut names = Vec::new();
    for event in [1, 3] {
        node.get::<Digest>("t").signal(EVENT, event).or_follow_up(()).await.unwrap();
        until_rows("failed", i64::from(event / 2 + 1)).await;
        let name = "select 't.failed-' || handover.tag(run) from handover.tasks where name = 't'";
        let row = server.client().await.query_one(name, &[]).await.unwrap();
        names.push((row.get::<_, String>(0), event));
    }
    server
        .execute("select handover.signal_or_follow_up('t', 'event', '2', kind => 'digest')")
        .await;
    until_rows("finished", 1).await;
    is_mended.store(true, Ordering::Relaxed);
    for (name, event) in names {
        assert_eq!(days_left(&server, &name).await, 30);
        node.task(&name).retry().await.unwrap();
        assert_eq!(soon(node.get::<Digest>(&name).output()).await.unwrap(), event);
    }
}

/// Moves the rows' expiry into the past, and returns the names that a poll then leaves.
async fn left_after_days(server: &Server, days: u32) -> Vec<String> {
    let age =
        format!("update handover.tasks set delete_after = delete_after - interval '{days} days'");
    server.execute(&age).await;
    let due = "select count(*) from handover.tasks where delete_after <= now()";
    until("a poll has handled the expired rows", async || server.number(due).await == 0).await;
    let rows =
        server.client().await.query("select name from handover.tasks order by name", &[]).await;
    rows.unwrap().iter().map(|row| row.get(0)).collect()
}

#[needs::postgres]
#[tokio::test]
async fn failures_stay_until_a_week_after_their_dismissal_unless_their_kind_sets_a_retention() {
    let server = Server::new().await;
    server.execute(&MIGRATIONS[..4].concat()).await;
    let rows_of_version_4 = "
        insert into handover.tasks (name, run, kind, stage, error, dismissed, delete_after)
        select name, gen_random_uuid(), kind, stage, 'no', name = 'old dismissed', now() + interval '1 day' from (values
            ('old', 'count', 'failed'), ('old dismissed', 'count', 'failed'), ('old finished', 'count', 'finished'),
            ('own retention', 'digest', 'failed'), ('unknown kind', 'gone', 'failed')) it (name, kind, stage)";
    server.execute(rows_of_version_4).await;
    let node = node(&server, Arc::default()).await;
    for name in ["dismissed", "retried"] {
        let task = node.run::<Count>(name, Order { fails_at: Some(2), ..Order::of(3) }).await;
        soon(task.unwrap().output()).await.unwrap_err();
    }
    for days in [30, 6] {
        let left = left_after_days(&server, days).await;
        assert_eq!(left, ["dismissed", "old", "retried", "unknown kind"]);
    }
    node.task("dismissed").dismiss().await.unwrap();
    node.task("retried").retry().await.unwrap();
    assert_eq!(soon(node.get::<Count>("retried").output()).await.unwrap(), 3);
    assert_eq!(left_after_days(&server, 6).await.len(), 4);
    assert_eq!(left_after_days(&server, 2).await, ["old", "unknown kind"]);
}
