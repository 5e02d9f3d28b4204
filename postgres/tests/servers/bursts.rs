//! Thousands of calls at once. The tests count statements and rows, and measure no time.

use futures_util::future::{join_all, try_join_all};
use handover::controls::Rate;
use handover::store::{Ledger, Store};
use handover::tasks::{Name, Signal};
use handover::{Enqueue, Node};

use crate::cluster::{Count, Order, soon};
use crate::proxy::Proxy;
use crate::support::Server;

fn names(count: usize) -> Vec<Name> {
    (0..count).map(|n| Name::new(format!("t/{n}")).unwrap()).collect()
}

/// Enqueues tasks that are due in an hour.
async fn enqueue_later(node: &Node, names: &[Name]) {
    let later = Enqueue::default().after(std::time::Duration::from_secs(3600));
    let enqueue = |name| node.enqueue::<Count>(name, Order::of(1), later.clone());
    try_join_all(names.iter().map(Name::as_str).map(enqueue)).await.unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn concurrent_calls_share_statements() {
    let server = Server::new().await;
    let proxy = Proxy::to(server.port).await;
    let (node, names) = (Count::default().node("a", &proxy.url, None).await, names(1000));
    enqueue_later(&node, &names).await;
    let before = proxy.statements();
    let calls = names.iter().map(async |name| {
        let (task, name) = (node.get::<Count>(name.as_str()), name.as_str());
        task.signal(Signal::named("go"), 1).await.unwrap();
        assert_eq!(node.task(name).why().await.unwrap().reason, "waits_for_time");
        node.run::<Count>(name, Order::of(1)).await.unwrap();
        task.cancel().await.unwrap();
        task.output().await.unwrap_err();
    });
    soon(join_all(calls)).await;
    let statements = proxy.statements() - before;
    assert!(statements < 500, "{statements}");
    assert_eq!(server.number("select count(*) from handover.signals").await, 1000);
    node.close().await;
}

#[needs::postgres]
#[tokio::test]
async fn answer_to_a_batch_is_limited_in_size_and_a_bad_row_fails_only_its_own_read() {
    let server = Server::new().await;
    let (store, names) = (server.store().await, names(20));
    server
        .execute(
            "select handover.start('t/' || n, 'k') from generate_series(0, 19) n;
            update handover.tasks set stage = 'finished', output = repeat('x', 1 << 20)::bytea;
            update handover.tasks set kind = '' where name = 't/1'",
        )
        .await;
    let records = store.read_many(&names).await;
    assert!(records.iter().map(Result::is_ok).eq((0..8).map(|n| n != 1)));
    assert_eq!(store.describe_many(&names).await.iter().flatten().count(), 19);
}

#[needs::postgres]
#[tokio::test]
async fn nodes_reserve_the_same_keys_in_any_order_without_deadlock_or_a_shared_turn() {
    let server = Server::new().await;
    let stores = [server.store().await, server.store().await];
    let rate = Rate::per_minute(1);
    for round in 0..20 {
        let key = |n| (Name::new(format!("{round}/{n}")).unwrap(), rate, 1);
        let (up, down): (Vec<_>, Vec<_>) = (0..200).map(|n| (key(n), key(199 - n))).unzip();
        let (up, down) = tokio::join!(stores[0].reserve_many(&up), stores[1].reserve_many(&down));
        let turns = up.into_iter().chain(down).map(|permits| permits.unwrap().count);
        assert_eq!(turns.sum::<u32>(), 200);
    }
}
