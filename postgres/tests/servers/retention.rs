//! How long the rows of cancelled runs and of replaced failures are kept.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use handover::inspect::{BulkCommand, TaskQuery};
use handover::prelude::*;
use handover::{Error, Retry};

use crate::cluster::{Count, ready, soon};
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
