//! Signals that race with the end of their run, and sleepers that meet a new build.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use handover::prelude::*;
use handover_postgres::Call;

use crate::cluster::{Count, ready, soon};
use crate::sql::error_of;
use crate::support::{Server, until};

const EVENT: Signal<u32> = Signal::new("event");
const LATE: Signal<u32> = Signal::new("late");

/// Each run reads one event, in its last step.
#[derive(Clone, Default)]
struct One {
    read: Arc<Mutex<Vec<u32>>>,
    reads_late: bool,
}

impl Flow for One {
    const KIND: &'static str = "one";
    type Args = ();
    type Output = u32;

    async fn run(&self, f: &mut FlowCx, (): &()) -> Result<u32> {
        let events = EVENT.map(|it| it);
        let event = f.signal("event", if self.reads_late { events.or(LATE) } else { events });
        let event = event.within(Duration::from_secs(3600)).await?;
        self.read.lock().unwrap().push(event);
        Ok(event)
    }
}

impl One {
    async fn has_read(&self, server: &Server, events: impl IntoIterator<Item = u32>) {
        let events = Vec::from_iter(events);
        let open = "select (select count(*) from handover.tasks where delete_after is null) + (select count(*) from handover.signalled)";
        let is_over = async || {
            self.read.lock().unwrap().len() >= events.len() && server.number(open).await == 0
        };
        until("the runs have ended", is_over).await;
        assert_eq!(*self.read.lock().unwrap(), events);
    }
}

fn send(event: u32) -> String {
    format!("select handover.signal_or_follow_up('t', 'event', '{event}', '{event}', 'one')")
}

#[needs::postgres]
#[tokio::test]
async fn signal_whose_transaction_outlasts_runs_is_read_once() {
    let (server, one) = (Server::new().await, One::default());
    let node = Count::default().builder("a", &server.url()).await.task(one.clone());
    let (node, db) = (ready(node, None).await, server.client().await);
    let direct = |event: u32| node.get::<One>("t").signal(EVENT, event).key(event.to_string());
    direct(0).or_follow_up(()).await.unwrap();
    for (round, level) in (0..).zip(["read committed", "repeatable read", "serializable"]) {
        let first = 3 * round + 1;
        one.has_read(&server, 0..first).await;
        db.batch_execute(&format!("begin isolation level {level}; {}", send(first + 2)))
            .await
            .unwrap();
        // Two more runs come and go before the commit.
        direct(first).or_follow_up(()).await.unwrap();
        server.execute(&format!("{}; {}", send(first), send(first + 1))).await;
        one.has_read(&server, 0..first + 2).await;
        db.batch_execute("commit").await.unwrap();
    }
    one.has_read(&server, 0..10).await;
    for event in 0..30 {
        let key = event.to_string();
        let call =
            Call::signal_or_follow_up::<One, _>("t", EVENT, &event, Some(&key), &()).unwrap();
        assert_eq!(call.run(&db).await.unwrap(), event >= 10);
    }
    one.has_read(&server, 0..30).await;

    // The row expires before the commit.
    db.batch_execute(&format!("begin; {}", send(30))).await.unwrap();
    server.execute("update handover.tasks set delete_after = now()").await;
    let rows =
        "select (select count(*) from handover.tasks) + (select count(*) from handover.signals)";
    until("the run and its keys expire", async || server.number(rows).await == 0).await;
    db.batch_execute("commit").await.unwrap();
    one.has_read(&server, 0..31).await;
    assert_eq!(node.task("t").info().await.unwrap().unread_signals, 0);
    node.close().await;
}

#[needs::postgres]
#[tokio::test]
async fn call_is_refused_for_another_kind() {
    let server = Server::new().await;
    let (_store, db) = (server.store().await, server.client().await);
    let refusal = async || error_of(&db, &send(1)).await.message().to_owned();
    server.execute("select handover.start('t', 'other')").await;
    assert!(refusal().await.contains("has a run of kind other"));
}

#[needs::postgres]
#[tokio::test]
async fn sleeping_row_reads_a_signal_that_a_deploy_has_added() {
    let server = Server::new().await;
    let node = async |id, reads_late| {
        let builder = Count::default().builder(id, &server.url()).await;
        ready(builder.task(One { reads_late, ..One::default() }), None).await
    };
    let old = node("old", false).await;
    server
        .execute(
            "select handover.signal('t', 'late', '7', kind => 'one'), handover.start('u', 'one')",
        )
        .await;
    let asleep = async |awaited: &str, rows| {
        let sql = format!(
            "select count(*) from handover.tasks where wake_at > now() and '{awaited}' = any (awaits)"
        );
        until("the flows sleep", async || server.number(&sql).await == rows).await;
    };
    asleep("event", 2).await;
    old.leave().await.unwrap();
    let new = node("new", true).await;
    assert_eq!(soon(new.get::<One>("t").output()).await.unwrap(), 7);
    asleep("late", 1).await;
    new.close().await;
}
