//! Signals from the user's transactions.

use std::time::Duration;

use handover::errors::SignalError;
use handover::prelude::*;
use handover::store::{Action, Command, Store};
use handover::tasks::Name;
use handover_postgres::{Error, signal};
use uuid::Uuid;

use crate::cluster::{Count, ready, soon, until_reason};
use crate::sql::error_of;
use crate::support::{Server, connect, until};

const ORDER: Signal<Uuid> = Signal::new("örder");

/// Collects as many orders as its args say.
struct Cart;

impl Task for Cart {
    const KIND: &'static str = "cart";
    type Args = usize;
    type State = Vec<Uuid>;
    type Output = Vec<u8>;

    async fn step(
        &self,
        cx: &mut Cx,
        count: &usize,
        orders: &mut Vec<Uuid>,
    ) -> Result<Step<Vec<u8>>> {
        while let Some(order) = cx.try_signal(ORDER).await? {
            orders.push(order);
        }
        Ok(match orders.len() < *count {
            true => Step::Wait(Duration::from_secs(3600)),
            false => Step::Done(orders.iter().map(|order| order.as_bytes()[15]).collect()),
        })
    }
}

#[needs::postgres]
#[tokio::test]
async fn signal_commits_with_its_transaction_and_has_one_key_in_rust_and_sql() {
    let server = Server::new().await;
    let (url, id) = (server.url(), Uuid::from_u128);
    let node = ready(Count::default().builder("a", &url).await.task(Cart), None).await;
    let (mut db, cart) = (connect(&url).await.unwrap(), node.get::<Cart>("t"));
    server
        .execute(&format!(
            "select handover.signal('t', 'örder', '\"{}\"', 'é''1', 'cart', '4')",
            id(1)
        ))
        .await;
    let tx = db.transaction().await.unwrap();
    assert!(signal(&tx, "t", ORDER, &id(9), None).await.unwrap());
    tx.rollback().await.unwrap();

    // The open transaction keeps the task neither from reading later signals nor from its sleep.
    let tx = db.transaction().await.unwrap();
    assert!(!signal(&tx, "t", ORDER, &id(9), Some("é'1")).await.unwrap());
    assert!(signal(&tx, "t", ORDER, &id(3), Some("3")).await.unwrap());
    cart.signal(ORDER, id(2)).await.unwrap();
    let is_asleep_after = async |read: i64| {
        let sql = "select count(*) from handover.signals, handover.tasks where is_consumed and wake_at > now()";
        until("the task sleeps in the store", async || server.number(sql).await == read).await;
    };
    is_asleep_after(2).await;
    assert!(until_reason(&node, "t", "waits_for_signal").await.contains("\"örder\", for at most"));
    tx.commit().await.unwrap();
    is_asleep_after(3).await;
    cart.signal(ORDER, id(9)).key("3").await.unwrap();
    cart.signal(ORDER, id(4)).await.unwrap();
    assert_eq!(soon(cart.output()).await.unwrap(), [1, 2, 3, 4]);

    assert!(!signal(&db, "t", ORDER, &id(3), Some("3")).await.unwrap());
    assert!(matches!(
        signal(&db, "t", ORDER, &id(5), None).await,
        Err(Error::Signal(SignalError::Ended))
    ));
    server.execute("update handover.tasks set delete_after = now()").await;
    let rows = "select (select count(*) from handover.signals) + (select count(*) from handover.signalled)";
    until("the signals expire with their run", async || server.number(rows).await == 0).await;
    node.close().await;
}

#[needs::postgres]
#[tokio::test]
async fn refusals_in_sql_name_their_cause_and_keys_are_bounded() {
    let server = Server::new().await;
    let (store, db) = (server.store().await, connect(&server.url()).await.unwrap());
    let refusal = async |arguments: &str| {
        error_of(&db, &format!("select handover.signal({arguments})")).await.message().to_owned()
    };
    assert!(refusal("'t', 's'").await.contains("no task is named t"));
    assert!(refusal("'t', ''").await.contains("a signal needs 1 to 255 bytes"));
    assert!(refusal("'t', 's', key => ''").await.contains("the key is empty"));
    assert!(refusal("'t', 's', to_jsonb(repeat('x', 50000))").await.contains("49152 bytes"));
    let name = Name::new("t").unwrap();
    for _ in 0..2 {
        server
            .execute("select handover.signal('t', 's', kind => 'k') from generate_series(1, 1000)")
            .await;
        assert!(refusal("'t', 's'").await.contains("the inbox of t is full"));
        let run = store.describe(&name).await.unwrap().unwrap().run;
        let ids = store.signals(&name, run, &[]).await.unwrap().iter().map(|it| it.id).collect();
        store.apply("a", &[Command::new(name.clone(), run, Action::Consume(ids))]).await.unwrap();
    }
    assert_eq!(server.number("select count(*) from handover.signals").await, 1000);
    server.execute("select handover.cancel('t')").await;
    assert!(refusal("'t', 's'").await.contains("has ended"));
    server.execute("select handover.start('t', 'k', again => true)").await;
    assert_eq!(server.number("select count(*) from handover.signals").await, 0);
}
