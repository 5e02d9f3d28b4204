//! A poll that claims runs is as durable as a write, and holds up no heartbeat.

use std::time::Duration;

use handover::store::{Poll, Store};
use handover::tasks::Epoch;
use handover_postgres::Postgres;
use tokio::time::sleep;

use crate::cluster::{Count, Order, ready};
use crate::faults::has_trouble;
use crate::sql::room;
use crate::support::{Server, until};

const STUCK: &str = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'";

/// The epoch of each run that a poll assigns.
async fn claim_all(store: &Postgres, session: &str) -> Vec<Option<Epoch>> {
    let assigned = store.poll(session, "r1", &room(9), &[9]).await.unwrap();
    assigned.admitted.iter().map(|it| it.epoch).collect()
}

async fn require_standby(server: &Server, standby: &str) {
    server.execute(&format!("alter system set synchronous_standby_names = '{standby}'")).await;
    server.execute("select pg_reload_conf()").await;
    sleep(Duration::from_secs(1)).await;
}

#[needs::postgres]
#[tokio::test]
async fn claim_outlasts_a_crash_of_a_server_that_commits_asynchronously() {
    let settings = ["fsync=off", "synchronous_commit=off", "wal_writer_delay=10s"];
    let mut server = Server::with(&settings).await;
    let store = server.store().await;
    claim_all(&store, "a").await;
    sleep(Duration::from_millis(5)).await;
    server.execute("select handover.start('t', 'k'); checkpoint").await;
    let [Some(first)] = claim_all(&store, "a").await[..] else { panic!("no claim") };
    server.kill();
    server.start().await;
    server.execute("select handover.start('u', 'k')").await;
    let [Some(second)] = claim_all(&server.store().await, "b").await[..] else {
        panic!("the claim is lost")
    };
    assert!(second > first);
}

#[needs::postgres]
#[tokio::test]
async fn run_from_before_a_failover_is_not_claimed_because_a_node_may_have_it() {
    let mut old = Server::new().await;
    let store = old.store().await;
    claim_all(&store, "a").await;
    sleep(Duration::from_millis(5)).await;
    old.execute("select handover.start('t', 'k')").await;
    let new = old.stale_standby().await;
    let [Some(lost)] = claim_all(&store, "a").await[..] else { panic!("no claim") };
    old.kill();
    new.execute("select pg_promote()").await;
    let store = new.store().await;
    assert_eq!(claim_all(&store, "b").await, [None]);
    sleep(Duration::from_millis(5)).await;
    new.execute("select handover.start('u', 'k')").await;
    assert!(claim_all(&store, "b").await[0] > Some(lost));
}

#[needs::postgres]
#[tokio::test]
async fn poll_that_locks_the_limits_waits_for_no_standby() {
    let server = Server::new().await;
    let store = server.store().await;
    claim_all(&store, "a").await;
    sleep(Duration::from_millis(5)).await;
    server
        .execute("select handover.start('t', 'k'), handover.start('u', 'k', limit_max => 1)")
        .await;
    require_standby(&server, "gone").await;
    assert_eq!(claim_all(&store, "a").await, [None; 2]);
    let beat = Poll { beat: true, ..room(9) };
    assert_eq!(store.poll("b", "", &beat, &[]).await.unwrap().beats.len(), 2);
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn missing_standby_stops_claims_but_neither_heartbeats_nor_the_jobs_afterwards() {
    let (server, count) = (Server::new().await, Count::default());
    let a = ready(count.builder("a", &server.url()).await, None).await;
    require_standby(&server, "gone").await;
    let args = serde_json::to_string(&Order::of(1)).unwrap();
    let mut jobs = 0;
    // A heartbeat's poll may fetch a job first, whose own claim then waits.
    while server.number(STUCK).await == 0 {
        let start = format!("select handover.start('t{jobs}', 'count', '{args}')");
        server.execute(&format!("set synchronous_commit = local; {start}")).await;
        jobs += 1;
        sleep(Duration::from_millis(100)).await;
    }
    until("the node notices", async || has_trouble(&a, "store_away").await).await;
    let beats = "select max(beat) from handover.sessions";
    let before = server.number(beats).await;
    until("it beats", async || server.number(beats).await >= before + 8).await;
    assert!(server.number(STUCK).await <= 2);
    assert_eq!(count.all().len(), 0, "no standby has a claim");

    require_standby(&server, "").await;
    let finished = "select count(*) from handover.tasks where stage = 'finished'";
    until("all have finished", async || server.number(finished).await == jobs).await;
    assert_eq!(count.all().len() as i64, jobs);
    a.close().await;
}

#[needs::postgres]
#[tokio::test]
async fn poll_names_the_evicted_session_that_had_claimed_a_run() {
    let server = Server::with(&["fsync=off"]).await;
    let store = server.store().await;
    claim_all(&store, "a").await;
    sleep(Duration::from_millis(5)).await;
    server.execute("select handover.start('t', 'k')").await;
    claim_all(&store, "a").await;
    let assigned =
        store.poll("b", "", &Poll { evict: vec!["a".into()], ..room(9) }, &[]).await.unwrap();
    assert_eq!(assigned.abandoned, [(handover::tasks::Name::new("t").unwrap(), "a".to_owned())]);
}

#[needs::postgres]
#[tokio::test]
async fn poll_names_the_run_that_an_assigned_run_has_replaced() {
    let server = Server::with(&["fsync=off"]).await;
    let store = server.store().await;
    server.execute("select handover.start('t', 'k'), handover.start('new', 'k')").await;
    server.execute("select handover.cancel('t')").await;
    let name = handover::tasks::Name::new("t").unwrap();
    let cancelled = store.describe(&name).await.unwrap().unwrap().run;
    server.execute("select handover.start('t', 'k', again => true)").await;
    let assigned = store.poll("a", "", &room(9), &[]).await.unwrap();
    assert_eq!((assigned.runs.len(), assigned.replaced), (2, vec![(name, cancelled)]));
}
