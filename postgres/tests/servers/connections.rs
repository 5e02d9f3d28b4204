//! Credentials that change, hosts that hang, middleboxes, and the defaults of other people's servers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use handover::Enqueue;
use handover::store::{Filter, Store, Write};
use handover::tasks::Name;
use handover_postgres::{Error, Postgres, Settings};
use tokio::time::{sleep, timeout};

use crate::cluster::{Count, Order, ready, soon, until_reason};
use crate::faults::has_trouble;
use crate::proxy::Proxy;
use crate::sql::{claim, epoch, fence, room, write};
use crate::support::{Server, until};

const CONNECTIONS: &str = "from pg_stat_activity where application_name = 'handover'";

pub(crate) async fn disconnect(server: &Server) {
    server.execute(&format!("select pg_terminate_backend(pid) {CONNECTIONS}")).await;
    let all = format!("select count(*) {CONNECTIONS}");
    until("the connections end", async || server.number(&all).await == 0).await;
}

pub(crate) fn url_of(ports: &[u16]) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("postgres://postgres@{}/postgres", hosts.join(","))
}

pub(crate) async fn until_it_polls(store: &Postgres) {
    until("a poll succeeds", async || store.poll("a", "", &room(0), &[]).await.is_ok()).await;
}

#[needs::postgres]
#[tokio::test]
async fn callback_supplies_the_rotated_password() {
    let mut server = Server::with(&["fsync=off", "password_encryption=scram-sha-256"]).await;
    server.execute("create role shop login superuser password 'old'").await;
    server
        .authenticate("host all shop 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust")
        .await;
    let settings = Settings::parse(&server.url().replace("postgres@", "shop@")).unwrap();
    let password = Arc::new(Mutex::new(Some("old")));
    let current = password.clone();
    let builder = Postgres::builder_with(move || {
        let (settings, password) = (settings.clone(), *current.lock().unwrap());
        async move { Ok(settings.password(password.ok_or("the vault is sealed")?)) }
    });
    let store = builder.connect().await.unwrap();
    server.execute("alter role shop password 'n/e w'").await;
    let refusal = async || store.poll("a", "", &room(0), &[]).await.unwrap_err().to_string();
    assert!(refusal().await.contains("current password"));
    *password.lock().unwrap() = None;
    assert!(refusal().await.contains("the vault is sealed"));
    *password.lock().unwrap() = Some("n/e w");
    store.poll("a", "", &room(0), &[]).await.unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn host_that_hangs_is_passed_over_and_not_tried_first_again() {
    let server = Server::new().await;
    let (first, second) = (Proxy::to(server.port).await, Proxy::to(server.port).await);
    // Longer than a node waits for a call.
    let url = format!("{}?connect_timeout=600", url_of(&[first.port, second.port, server.port]));
    let store = Postgres::connect(&url).await.unwrap();
    first.lead_to(None);
    second.lead_to(None);
    let poll = async || timeout(Duration::from_secs(2), store.poll("a", "", &room(0), &[])).await;
    assert!(poll().await.is_err() && poll().await.is_err());
    until_it_polls(&store).await;
    soon(store.read(&Name::new("t").unwrap())).await.unwrap();

    Postgres::connect(&url_of(&[first.port, server.port])).await.unwrap();
    let refused = Postgres::connect(&url_of(&[first.port, second.port])).await.unwrap_err();
    assert!(matches!(refused, Error::HostTimedOut { seconds: 2, .. }), "{refused}");
}

#[needs::postgres]
#[tokio::test]
async fn idle_connections_outlast_a_gateway_that_forgets_them() {
    let server = Server::new().await;
    let proxy = Proxy::to(server.port).await;
    proxy.forget_after(Duration::from_secs(5));
    let store = Postgres::connect(&proxy.url).await.unwrap();
    epoch(write(&store, "a", claim(None)).await);
    sleep(Duration::from_secs(6)).await;
    epoch(soon(write(&store, "a", claim(None))).await);
}

#[needs::pgbouncer]
#[tokio::test]
async fn store_listens_directly_but_not_through_a_pooler_in_transaction_mode() {
    let server = Server::new().await;
    let (_pooler, url) = server.pooler(1).await;
    let mut direct = server.store().await.wakes();
    soon(direct.changed()).await.unwrap();
    server.execute("select handover.start('t', 'k')").await;
    soon(direct.changed()).await.unwrap();

    let mut pooled = Postgres::connect(&url).await.unwrap().wakes();
    assert!(soon(pooled.changed()).await.is_err(), "the listener ends without a signal");
    let other = crate::support::connect(&url).await.unwrap();
    assert!(other.query("select pg_listening_channels()", &[]).await.unwrap().is_empty());
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn strict_defaults_of_the_server_fail_no_call() {
    let defaults = [
        "fsync=off",
        "default_transaction_isolation=serializable",
        "idle_in_transaction_session_timeout=1h",
        "standard_conforming_strings=off",
    ];
    let server = Server::with(&defaults).await;
    let stores = join_all((0..4).map(|_| server.store())).await;
    let start =
        "select handover.start('t/' || i, 'k', limit_max => 3) from generate_series(1, 60) i";
    server.execute(start).await;
    for _ in 0..20 {
        let one = handover::store::Poll { beat: true, ..room(1) };
        let polled = join_all(stores.iter().map(|store| store.poll("a", "", &one, &[]))).await;
        assert_eq!(polled.into_iter().map(|it| it.unwrap().runs.len()).sum::<usize>(), 3);
        let cancel = "select handover.cancel(name) from handover.tasks where stage = 'started'";
        server.execute(cancel).await;
    }

    let mut filter = Filter::default();
    for (prefix, total) in [("t/1", 11), ("t_", 0), ("t\\", 0)] {
        filter.prefix = prefix.to_owned();
        assert_eq!(stores[0].list(&filter).await.unwrap().total, total, "{prefix}");
    }

    let (token, user) = (epoch(write(&stores[0], "a", claim(None)).await), server.client().await);
    for (own, applied) in [("default", "1min"), ("'5s'", "5s")] {
        let set = format!("begin; set local idle_in_transaction_session_timeout = {own}");
        user.batch_execute(&format!("{set}; {}", fence(token, "a"))).await.unwrap();
        let limit = user.query_one("show idle_in_transaction_session_timeout", &[]).await.unwrap();
        assert_eq!(limit.get::<_, &str>(0), applied);
        user.batch_execute("rollback").await.unwrap();
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn missing_synchronous_standby_is_an_outage_with_bounded_connections() {
    let server = Server::new().await;
    let count = Count::default();
    let node = count.builder("a", &server.url()).await.store_grace(Duration::from_secs(3));
    let a = ready(node.call_timeout(Duration::from_secs(6)), None).await;
    a.run::<Count>("t", Order::endless()).await.unwrap();
    count.goes_on("t", 3).await;
    let require = async |standby: &str| {
        server.execute(&format!("alter system set synchronous_standby_names = '{standby}'")).await;
        server.execute("select pg_reload_conf()").await;
    };
    require("gone").await;
    until_reason(&a, "t", "waits_for_store").await;
    let refused = a.enqueue::<Count>("u", Order::of(1), Enqueue::default()).await.unwrap_err();
    assert!(refused.to_string().contains("synchronous standby"), "{refused}");
    assert!(has_trouble(&a, "store_away").await);
    let stuck = format!("select count(*) {CONNECTIONS} and wait_event = 'SyncRep'");
    assert_eq!(server.number(&stuck).await, 1);

    require("").await;
    count.goes_on("t", 3).await;
    until("the trouble is gone", async || !has_trouble(&a, "store_away").await).await;
    a.close().await;
}

#[needs::postgres]
#[tokio::test]
async fn repeated_write_waits_for_the_standby_after_its_server_process_has_ended() {
    let server = Server::new().await;
    let store = server.store().await;
    server.execute("alter system set synchronous_standby_names = 'gone'").await;
    server.execute("select pg_reload_conf()").await;
    sleep(Duration::from_secs(1)).await;
    let run = uuid::Uuid::max();
    let writes = [Write { name: Name::new("t").unwrap(), run, change: claim(None) }];
    let stuck = format!("select count(*) {CONNECTIONS} and wait_event = 'SyncRep'");
    for _ in 0..2 {
        tokio::select! {
            answer = store.write("a", "", &writes) => panic!("no standby has the write: {answer:?}"),
            () = until("the commit waits", async || server.number(&stuck).await == 1) => {}
        }
        // The commit is now visible, although only the primary has it.
        disconnect(&server).await;
    }
}

#[needs::postgres]
#[tokio::test]
async fn store_works_while_logical_replication_publishes_its_tables() {
    let server = Server::with(&["fsync=off", "wal_level=logical"]).await;
    server.execute("create publication move for all tables").await;
    handover::store::conformance::check(&server.store().await, 0..1).await.unwrap();
}
