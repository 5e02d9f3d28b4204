//! A database that has other users: other clusters, an administrator, and the service's own code.

use std::process::Command;
use std::time::Duration;

use handover::store::conformance;
use handover::{Enqueue, Key, Node, Seeds, Timing};
use handover_postgres::{Call, Error, MIGRATIONS, Postgres, Schema, Settings};

use crate::cluster::{Count, Order, ready, soon};
use crate::support::{Server, until};

async fn store_in(server: &Server, schema: &Schema) -> Postgres {
    let builder = Postgres::builder(Settings::parse(&server.url()).unwrap());
    builder.schema(schema.clone()).connect().await.unwrap()
}

#[needs::postgres]
#[tokio::test]
async fn second_cluster_is_refused_with_the_call_that_renames_the_first() {
    let server = Server::new().await;
    let start = async |cluster| {
        Node::builder(cluster).revision("r1").store(server.store().await).start().await
    };
    start("shop").await.unwrap().close().await;
    let refused = start("staging").await.unwrap_err().to_string();
    assert!(refused.contains("belongs to the cluster 'shop'"), "{refused}");
    let call = refused.split_once("run: ").unwrap().1.split_once(" (SQLSTATE").unwrap().0;
    server.execute(call).await;
    start("staging").await.unwrap().close().await;
    assert!(start("shop").await.is_err());
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn clusters_in_two_schemas_keep_to_their_own_tasks() {
    let server = Server::new().await;
    let (keyword, user) = (Schema::new("order").unwrap(), server.client().await);
    conformance::check(&store_in(&server, &Schema::new("other").unwrap()).await, 0..2)
        .await
        .unwrap();
    let (mine, theirs) = (Count::default(), Count::default());
    let a = ready(mine.without_store("a").store(store_in(&server, &keyword).await), None).await;
    assert_eq!(
        server.number("select count(*) from pg_namespace where nspname = 'handover'").await,
        0
    );
    let b = theirs.node("b", &server.url(), None).await;
    let call = Call::start::<Count>("t", &Order::of(2)).unwrap();
    call.clone().in_schema(&keyword).run(&user).await.unwrap();
    handover_postgres::start::<Count>(&user, "t", &Order::of(3)).await.unwrap();
    assert_eq!(soon(a.get::<Count>("t").output()).await, Ok(2));
    assert_eq!(soon(b.get::<Count>("t").output()).await, Ok(3));
    assert_eq!((mine.all().len(), theirs.all().len()), (2, 3));
    for bad in ["", "Shop", "a b", "a\"b", "pg_x", "1a", &"a".repeat(64)] {
        assert!(matches!(Schema::new(bad), Err(Error::SchemaName(_))), "{bad}");
    }
    tokio::join!(a.close(), b.close());
}

#[needs::postgres]
#[tokio::test]
async fn administrator_prepares_the_schema_or_applies_the_printed_sql() {
    let server = Server::new().await;
    server.execute("create role shop login; create schema handover authorization shop").await;
    let store = Postgres::connect(&server.url().replace("postgres@", "shop@")).await.unwrap();
    conformance::check(&store, 0..1).await.unwrap();

    let print = |arguments: &[&str]| {
        Command::new(env!("CARGO_BIN_EXE_handover-schema")).args(arguments).output().unwrap()
    };
    server.execute(str::from_utf8(&print(&["--schema", "billing"]).stdout).unwrap()).await;
    let version = server.number("select version::bigint from billing.meta").await;
    assert_eq!(version, MIGRATIONS.len() as i64);
    assert_eq!(print(&["--version", "0"]).status.code(), Some(2));
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn nodes_find_each_other_through_the_store() {
    let server = Server::new().await;
    let count = Count::default();
    let start = async |id| {
        // Only the store's answer, or a peer, can make such a node ready.
        let mut timing = Timing::default();
        timing.solo_after = Duration::from_secs(3600);
        ready(count.builder(id, &server.url()).await.timing(timing).seeds(Seeds::Store), None).await
    };
    let (a, b, c) = tokio::join!(start("a"), start("b"), start("c"));
    for node in [&a, &b, &c] {
        let links = || node.peers().iter().filter(|peer| peer.linked).count();
        until("the nodes are one cluster", async || links() == 2).await;
    }
    for node in [a, b, c] {
        node.leave().await.unwrap();
    }
    start("d").await.close().await;
    assert!(count.without_store("e").seeds(Seeds::Store).start().await.is_err());
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_wrong_key_waits_while_the_store_lists_another() {
    let (server, count) = (Server::new().await, Count::default());
    let node = async |id, key| {
        let node = count.builder(id, &server.url()).await.key(Key::new([key; 32]));
        node.seeds(Seeds::Store)
    };
    let old = ready(node("old", 1).await, None).await;
    let new = node("new", 2).await.start().await.unwrap();
    let blames_handshake = async || {
        let troubles = new.overview().await.unwrap().troubles;
        troubles.iter().any(|it| it.why.text.contains("the handshake fails"))
    };
    until("it says why it waits", blames_handshake).await;
    assert!(!new.is_ready());
    old.leave().await.unwrap();
    until("it is listed alone", async || new.is_ready()).await;
    new.leave().await.unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn one_statement_starts_many_tasks_in_order_and_another_cancels() {
    let server = Server::new().await;
    let (_store, mut user, how) = (server.store().await, server.client().await, Enqueue::default());
    let tasks = || (0..1000).map(|number| (format!("{number}"), Order::of(number)));
    let tx = user.transaction().await.unwrap();
    handover_postgres::enqueue_many::<Count>(&tx, tasks(), &how).await.unwrap();
    assert!(handover_postgres::cancel(&tx, "7").await.unwrap());
    assert!(!handover_postgres::cancel(&tx, "unknown").await.unwrap());
    assert_eq!(server.number("select count(*) from handover.tasks").await, 0);
    tx.commit().await.unwrap();
    let in_order =
        "select count(*) from handover.tasks where stage = 'ready' and number = name::bigint + 1";
    assert_eq!(server.number(in_order).await, 999);

    server.execute("select handover.start('it''s \"ü\"', 'other')").await;
    let clash = [("it's \"ü\"", Order::of(1))];
    let refused = handover_postgres::enqueue_many::<Count>(&user, clash, &how).await.unwrap_err();
    assert!(
        matches!(&refused, Error::OtherKind { running, .. } if running == "other"),
        "{refused}"
    );
}
